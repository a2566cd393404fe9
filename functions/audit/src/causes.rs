//! Makes one finding of all that have the same cause.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

use etcd_backup_core::format::{count, short_list};
use etcd_backup_core::ids::ClusterName;
use itertools::Itertools;

use crate::finding::Finding;

/// How many further members, etcd clusters or clusters a message names.
const PLACES_MAX: usize = 10;
/// In how many clusters a finding describes its effects. A missing DLM policy has some in each cluster.
const DESCRIBED_MAX: usize = 3;
const SAME_FOR_THE_REST: &str = "Do the same for the rest. With -o json, the audit names all of them.";

/// Joins those that are alike, and adds effects to their causes. The order stays.
pub fn one_for_each(symptoms: Vec<Finding>) -> Vec<Finding> {
    let alike = grouped(symptoms, |one| Some((one.kind, one.cluster.clone(), one.effect_of, one.cause.clone()?)));
    let (effects, mut findings): (Vec<_>, Vec<_>) =
        alike.into_iter().filter_map(joined).partition(|one| one.effect_of.is_some());
    // Of several with the same key, the first one counts.
    let causes: HashMap<_, _> =
        findings.iter().enumerate().rev().map(|(index, one)| ((one.kind, one.cluster.clone()), index)).collect();
    let mut effects_by_cause: BTreeMap<usize, Vec<Finding>> = BTreeMap::new();
    for effect in effects {
        let places = [effect.cluster.clone(), None];
        match places.into_iter().filter_map(|place| causes.get(&(effect.effect_of?, place))).min() {
            Some(&index) => effects_by_cause.entry(index).or_default().push(effect),
            None => findings.push(effect),
        }
    }
    for (index, effects) in effects_by_cause {
        add_effects(&mut findings[index], &effects);
    }
    let shared = grouped(findings, |one| {
        one.shared_step.as_ref().map(|_| (one.kind, <&str>::from(one.severity), one.cause.clone()))
    });
    shared.into_iter().filter_map(joined_across_clusters).collect()
}

/// Describes the effects in the first clusters, and names the other clusters.
fn add_effects(cause: &mut Finding, effects: &[Finding]) {
    let clusters = effects.iter().filter_map(|effect| effect.cluster.clone()).unique().collect_vec();
    let (described, others) = clusters.split_at(clusters.len().min(DESCRIBED_MAX));
    let mut steps = Vec::new();
    for effect in effects {
        cause.severity = cause.severity.max(effect.severity);
        if effect.cluster.as_ref().is_none_or(|cluster| described.contains(cluster)) {
            cause.message += &format!(" So {}", effect.message);
            steps.extend(Some(effect.next_step.as_str()).filter(|step| !step.is_empty()));
        }
    }
    if !others.is_empty() {
        cause.message += &also_affects(others);
        steps.extend((!steps.is_empty()).then_some(SAME_FOR_THE_REST));
    }
    cause.next_step.extend(steps.iter().map(|step| format!("\n{step}")));
    if clusters.len() > 1 {
        cause.clusters = clusters;
    }
}

fn also_affects(others: &[ClusterName]) -> String {
    format!(" This also affects {}: {}.", count(others.len(), "other cluster"), short_list(others, PLACES_MAX))
}

/// Puts findings with the same key together, in the order of each first one. Those without a key stay alone.
fn grouped<Key: Eq + Hash>(findings: Vec<Finding>, key: impl Fn(&Finding) -> Option<Key>) -> Vec<Vec<Finding>> {
    let mut groups: Vec<Vec<Finding>> = Vec::new();
    let mut indices = HashMap::new();
    for finding in findings {
        let index = key(&finding).map_or(groups.len(), |key| *indices.entry(key).or_insert(groups.len()));
        match groups.get_mut(index) {
            Some(group) => group.push(finding),
            None => groups.push(vec![finding]),
        }
    }
    groups
}

/// The first finding, with the names and the commands of the other clusters.
fn joined_across_clusters(group: Vec<Finding>) -> Option<Finding> {
    let mut group = group.into_iter();
    let mut first = group.next()?;
    let (others, steps): (Vec<_>, Vec<_>) = group.filter_map(|other| other.cluster.zip(other.shared_step)).unzip();
    if others.is_empty() {
        return Some(first);
    }
    first.message += &also_affects(&others);
    if steps.iter().any(|step| !step.is_empty()) {
        first.next_step += &format!("\nFor the other clusters:\n{}", steps.iter().take(PLACES_MAX).join("\n"));
        if others.len() > PLACES_MAX {
            first.next_step += &format!("\n{SAME_FOR_THE_REST}");
        }
    }
    let clusters = first.cluster.take().into_iter().chain(others).collect();
    Some(Finding { clusters, etcd_cluster: None, member: None, volume_id: None, ..first })
}

/// The first finding, with the places and the next steps of the others.
fn joined(group: Vec<Finding>) -> Option<Finding> {
    let mut group = group.into_iter();
    let mut first = group.next()?;
    let heading = format!("{}\n", first.next_step.lines().next().unwrap_or_default());
    let mut places = Vec::new();
    for other in group {
        let step = other.next_step.strip_prefix(&heading).unwrap_or(&other.next_step);
        if !first.next_step.contains(step) {
            first.next_step += &format!("\n{step}");
        }
        first.member = None;
        first.volume_id = None;
        if first.etcd_cluster != other.etcd_cluster {
            first.etcd_cluster = None;
        }
        places.push(match (other.etcd_cluster, other.member, other.volume_id) {
            (Some(etcd_cluster), Some(member), _) => format!("{etcd_cluster}/{member}"),
            (Some(etcd_cluster), ..) => etcd_cluster.to_string(),
            (.., volume) => volume.map(|id| id.to_string()).unwrap_or_default(),
        });
    }
    if !places.is_empty() {
        let has_lines = first.message.contains('\n');
        first.message.push(if has_lines { '\n' } else { ' ' });
        first.message += &format!("The same applies to {}.", short_list(places, PLACES_MAX));
    }
    Some(first)
}

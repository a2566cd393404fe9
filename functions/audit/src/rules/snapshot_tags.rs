//! The rule about the tags of snapshots.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::cluster::tags::{CLUSTER, CLUSTER_OWNED, ETCD, NAME, Tags, parse_members, volume_name};
use etcd_backup_core::cluster::{Snapshot, Volume, create_tags, delete_tags};
use etcd_backup_core::dlm::{our_schedule, pairs};
use etcd_backup_core::format::{sanitize, short_list};
use etcd_backup_core::ids::{ClusterName, MemberKey};
use itertools::{Itertools, chain};

use super::apply::to_clusters;
use super::deadlines::with_effect;
use super::tag_corrections::{is_new_and_hidden, snapshot_corrections};
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::{Finding, described};
use crate::track::Context;

/// How many snapshots a message names.
const NAMED_MAX: usize = 3;
/// How many snapshots a command tags (EC2 API reference, `CreateTags`). The next audit has the rest.
const TAGGED_MAX: usize = 1_000;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(snapshot_tag_wrong(context), to_clusters(context, snapshots_disowned)))
}

/// Checks the tags of the snapshots that our DLM policy took of each volume.
///
/// The snapshots of a cluster that need the same tags have one finding.
fn snapshot_tag_wrong(context: &Context) -> Vec<Finding> {
    let mut causes: BTreeMap<(Option<ClusterName>, Vec<String>), Vec<_>> = BTreeMap::new();
    for volume in context.account.etcd_volumes() {
        for (snapshot, right) in snapshot_corrections(context, volume) {
            let cluster = volume.tags.owner().map(|(cluster, _)| cluster);
            let keys = right.keys().cloned().collect();
            causes.entry((cluster, keys)).or_default().push((volume, snapshot, right));
        }
    }
    let findings = causes.into_iter().map(|((cluster, keys), found)| {
        let snapshots = found.iter().map(|(volume, snapshot, _)| format!("{} of {}", snapshot.id, described(volume)));
        let message = format!(
            "The tag {} is missing or wrong on these snapshots: {}.",
            sanitize(&keys.join(" and ")),
            short_list(snapshots, NAMED_MAX)
        );
        let finding = Finding::warning(Cause::SnapshotTags(keys), message, how_to_tag(context, &found));
        let hidden = found.iter().filter(|(_, snapshot, _)| is_new_and_hidden(context, snapshot));
        let finding = with_effect(finding, context, hidden.map(|(volume, ..)| *volume).dedup());
        match (found.iter().map(|(volume, ..)| *volume).all_equal_value(), &cluster) {
            (Ok(volume), _) => finding.of_volume(volume),
            (_, Some(cluster)) => finding.of_cluster(cluster),
            _ => finding,
        }
    });
    findings.collect()
}

/// Promised snapshots that no longer count for the member that the ledger has, even if their volume is gone.
fn snapshots_disowned(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let name = &cluster.name;
    let promised = context
        .tracked(cluster)
        .ledger
        .promised(context.now)
        .filter_map(|(id, key)| Some((context.snapshot(id)?, key)));
    let mut disowned = promised.filter(|(snapshot, key)| !snapshot.counts_for(name, key)).collect_vec();
    if disowned.is_empty() {
        return None;
    }
    // `snapshot_tag_wrong` has some of them.
    let corrections = cluster.volumes().flat_map(|volume| snapshot_corrections(context, volume));
    let corrected = BTreeSet::from_iter(corrections.filter(|(one, _)| !one.is_found()).map(|(one, _)| &one.id));
    disowned.retain(|(snapshot, _)| !corrected.contains(&snapshot.id));
    let by_fix = disowned.iter().map(|(one, key)| (tags_for_member(cluster, one, key), &one.id)).into_group_map();
    let keys = by_fix.keys().flat_map(|(right, foreign)| right.keys().chain(foreign)).cloned().sorted().dedup();
    let cause = Cause::SnapshotTags(keys.collect());
    let commands = by_fix.into_iter().sorted().flat_map(|((right, foreign), mut ids)| {
        ids.truncate(TAGGED_MAX);
        let delete = (!foreign.is_empty()).then(|| delete_tags(context.shell, &ids, &foreign));
        delete.into_iter().chain((!right.is_empty()).then(|| create_tags(context.shell, &ids, &right)))
    });
    let message = format!(
        "A restore of {name} no longer finds these snapshots for their member, because their tags were changed: {}.",
        short_list(disowned.iter().map(|(snapshot, key)| format!("{} of {key}", snapshot.id)), NAMED_MAX)
    );
    let next_step = advice!("Correct their tags:").commands(commands);
    (!disowned.is_empty()).then(|| Finding::warning(cause, message, next_step))
}

/// The tags that a snapshot needs to count for a member, and the keys of those that it must lose.
fn tags_for_member(cluster: &AuditedCluster, snapshot: &Snapshot, key: &MemberKey) -> (Tags, Vec<String>) {
    let (name, tags) = (&cluster.name, &snapshot.tags);
    let (etcd, owned) = (format!("{ETCD}{}", key.etcd_cluster), format!("{CLUSTER_OWNED}{name}"));
    let is_foreign = |(tag, value): &(&String, &String)| {
        tag.starts_with(ETCD) && **tag != etcd || tag.starts_with(CLUSTER_OWNED) && **tag != owned && *value == "owned"
    };
    let foreign = tags.iter().filter(is_foreign).map(|(tag, _)| tag.clone()).collect();
    let mut right = Tags::from([(CLUSTER.to_owned(), name.to_string())]);
    if tags.get(&etcd).and_then(|value| parse_members(value)).is_none_or(|(member, _)| member != key.member) {
        let members = cluster.health.members(&key.etcd_cluster).iter().map(|one| &one.key.member);
        right.insert(etcd, format!("{}/{}", key.member, members.chain([&key.member]).sorted().dedup().join(",")));
    }
    if tags.get(NAME).is_some_and(|own| own.contains(".etcd-")) {
        right.insert(NAME.to_owned(), volume_name(name, key));
    }
    right.retain(|tag, value| tags.get(tag) != Some(value));
    (right, foreign)
}

/// How to correct the tags. If the DLM policy doesn't add them, it comes first.
fn how_to_tag(context: &Context, found: &[(&Volume, &Snapshot, Tags)]) -> Advice {
    let policy = context.account.adopted_policy();
    let mut schedules =
        context.schedules.iter().filter_map(|schedule| our_schedule(policy?.details.schedules(), schedule.name));
    let is_policy_wrong = schedules.any(|schedule| {
        let added = pairs(schedule.tags_to_add());
        let wanted = &context.settings.tags_to_add;
        schedule.copy_tags() != Some(true) || !wanted.iter().all(|tag| added.contains(tag))
    });
    let by_tags = found.iter().map(|(_, one, tags)| (tags, one.id.as_str())).into_group_map().into_iter().sorted();
    let commands = by_tags.map(|(tags, ids)| create_tags(context.shell, ids.iter().take(TAGGED_MAX), tags));
    if is_policy_wrong {
        return advice!("The DLM policy doesn't add these tags. Correct it first:")
            .command(context.shell.converge())
            .then("Then tag the snapshots:")
            .commands(commands);
    }
    advice!("Tag the snapshots:").commands(commands)
}

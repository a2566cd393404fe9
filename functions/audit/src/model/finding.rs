//! Findings: what is wrong, how severe it is, and what to do about it.

use std::collections::BTreeMap;

use etcd_backup_core::advice::Advice;
use etcd_backup_core::cluster::Volume;
use etcd_backup_core::format::{count, short_list};
use etcd_backup_core::ids::{ClusterName, EtcdClusterName, MemberKey, VolumeId};
use itertools::Itertools;
use jiff::Timestamp;
use smol_str::SmolStr;

use crate::model::cause::{Cause, Joined};
use crate::model::effect::Effect;
use crate::model::key::FindingKey;
use crate::model::kind::{Kind, Severity};

/// How many further places a finding names, and for how many it has the commands.
const PLACES_MAX: usize = 10;

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub cause: Cause,
    pub severity: Severity,
    /// `None` if the finding is about the account, or about several clusters.
    pub cluster: Option<ClusterName>,
    /// All clusters that it is about, if there are several.
    pub clusters: Vec<ClusterName>,
    pub etcd_cluster: Option<EtcdClusterName>,
    pub member: Option<SmolStr>,
    pub volume_id: Option<VolumeId>,
    /// What is wrong. It must be clear without the other fields.
    pub message: Advice,
    pub next_step: Advice,
    /// Whether a restore would fail because of this, whatever the latest check has found.
    pub is_obstacle: bool,
    pub effect: Option<Effect>,
    /// The time of what shows it, such as a check or a backup. `None` if the audit sees it now.
    pub evidence_at: Option<Timestamp>,
    /// If it reports events that each are news once, such as deletions, these stand in for its own key.
    pub events: Vec<FindingKey>,
}

impl Finding {
    /// See [`Severity::Critical`].
    pub fn critical(cause: Cause, message: impl Into<Advice>, next_step: impl Into<Advice>) -> Self {
        Self {
            cause,
            severity: Severity::Critical,
            cluster: None,
            clusters: Vec::new(),
            etcd_cluster: None,
            member: None,
            volume_id: None,
            message: message.into(),
            next_step: next_step.into(),
            is_obstacle: false,
            effect: None,
            evidence_at: None,
            events: Vec::new(),
        }
    }

    /// See [`Severity::Warning`].
    pub fn warning(cause: Cause, message: impl Into<Advice>, next_step: impl Into<Advice>) -> Self {
        Self { severity: Severity::Warning, ..Self::critical(cause, message, next_step) }
    }

    pub fn kind(&self) -> Kind {
        self.cause.kind()
    }

    pub fn obstacle_if(self, is_obstacle: bool) -> Self {
        Self { is_obstacle, ..self }
    }

    pub fn causing(self, effect: Effect) -> Self {
        Self { effect: Some(effect), ..self }
    }

    /// A few words for the subject of an alert.
    pub fn title(&self) -> String {
        self.effect.as_ref().map_or_else(|| self.cause.title(self.severity), Effect::to_string)
    }

    /// The order of findings of one severity in a subject. Most deletions are on purpose, so they come last.
    pub fn rank(&self) -> u8 {
        match (&self.effect, self.kind()) {
            (Some(Effect::Deleted), _) => 3,
            _ if self.cause.is_data_loss() => 0,
            (Some(Effect::Down(_) | Effect::TagsLost(_)), _)
            | (_, Kind::EtcdWarning | Kind::BackupsStopped | Kind::RestoreUnfinished) => 1,
            _ => 2,
        }
    }

    pub fn shown_at(self, evidence_at: Timestamp) -> Self {
        Self { evidence_at: Some(evidence_at), ..self }
    }

    pub fn key(&self) -> FindingKey {
        FindingKey { cause: self.cause.clone(), severity: self.severity, place: self.place() }
    }

    /// The keys by which it is news.
    pub fn keys(&self) -> Vec<FindingKey> {
        if self.events.is_empty() { vec![self.key()] } else { self.events.clone() }
    }

    /// The clusters that it is about.
    pub fn all_clusters(&self) -> impl Iterator<Item = &ClusterName> {
        self.cluster.iter().chain(&self.clusters)
    }

    /// Where it is within its cluster: `main/a`.
    fn place(&self) -> Option<String> {
        match (&self.etcd_cluster, &self.member) {
            (Some(etcd_cluster), Some(member)) => Some(format!("{etcd_cluster}/{member}")),
            (Some(etcd_cluster), None) => Some(etcd_cluster.to_string()),
            (None, _) => self.volume_id.as_ref().map(VolumeId::to_string),
        }
    }

    pub fn of_cluster(mut self, cluster: &ClusterName) -> Self {
        self.cluster = Some(cluster.clone());
        self
    }

    pub fn of_etcd_cluster(mut self, etcd_cluster: &EtcdClusterName) -> Self {
        self.etcd_cluster = Some(etcd_cluster.clone());
        self
    }

    pub fn of_member(mut self, key: &MemberKey) -> Self {
        self.member = Some(key.member.clone());
        self.of_etcd_cluster(&key.etcd_cluster)
    }

    /// Adds a volume, its cluster and its member.
    pub fn of_volume(mut self, volume: &Volume) -> Self {
        self.volume_id = Some(volume.id.clone());
        match volume.tags.owner() {
            Some((cluster, key)) => self.of_cluster(&cluster).of_member(&key),
            None => self,
        }
    }
}

/// Makes one finding of all that have the same cause. It has the worst of their effects. The order stays.
pub fn join(findings: &[Finding]) -> Vec<Finding> {
    let group =
        |one: &Finding| (one.cause.common(), one.cluster.clone().filter(|_| one.cause.joined() != Joined::InAccount));
    let mut same_cause: BTreeMap<_, Vec<_>> = BTreeMap::new();
    findings
        .iter()
        .sorted_by_key(|one| one.rank())
        .for_each(|finding| same_cause.entry(group(finding)).or_default().push(finding));
    let joined = findings.iter().filter_map(|finding| match finding.cause.joined() {
        Joined::InCluster | Joined::InAccount => Some(with_places(&same_cause.remove(&group(finding))?)),
        Joined::Never => Some(finding.clone()),
    });
    joined.collect()
}

/// The first finding, with a list of the other places, and the commands for all.
fn with_places(all: &[&Finding]) -> Finding {
    let first = all[0].clone();
    let clusters = all.iter().filter_map(|finding| finding.cluster.clone()).unique().collect_vec();
    let (others, joined) = if clusters.len() > 1 {
        let others =
            format!("{}: {}", count(clusters.len() - 1, "other cluster"), short_list(&clusters[1..], PLACES_MAX));
        (others, Finding { cluster: None, clusters, etcd_cluster: None, ..first })
    } else if all.len() > 1 {
        let etcd_cluster = all.iter().map(|finding| finding.etcd_cluster.clone()).all_equal_value().unwrap_or_default();
        (short_list(all[1..].iter().filter_map(|one| one.place()), PLACES_MAX), Finding { etcd_cluster, ..first })
    } else {
        return first;
    };
    let message = joined.message.then(format!("The same applies to {others}."));
    Finding { member: None, volume_id: None, message, next_step: next_steps(all), ..joined }
}

/// The next steps of several findings. Those with the same sentence have it once, above all their commands.
fn next_steps(all: &[&Finding]) -> Advice {
    let steps = all.iter().map(|finding| &finding.next_step).unique().collect_vec();
    let others = (steps.len() > PLACES_MAX).then_some("The next audit has the commands for the others.");
    Advice::merge(steps.into_iter().take(PLACES_MAX)).then(others)
}

/// `vol-0a (main/a of k8s.mycompany.tld)`
pub fn described(volume: &Volume) -> String {
    match volume.tags.owner() {
        Some((cluster, key)) => format!("{} ({key} of {cluster})", volume.id),
        None => volume.id.to_string(),
    }
}

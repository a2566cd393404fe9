//! The rule about members that have several volumes.
//!
//! That a node has attached a volume doesn't make it the right one, because a node takes any of them. Nor does the latest
//! change, because a single member also runs on an old copy. So the advice only rules volumes out.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::{Reason, Verification};
use etcd_backup_core::cluster::tags::{REPLACED_BY, is_findable};
use etcd_backup_core::cluster::{Snapshot, Volume, VolumeState};
use etcd_backup_core::format::{list, utc};
use etcd_backup_core::ids::{MAIN, MemberKey};
use etcd_backup_core::shell::ShellCommand;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use super::apply::to_clusters;
use super::volumes::{open_question, remove_from_cluster};
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

/// One run of kops or Terraform creates its volumes within this time (an estimate).
const CREATED_TOGETHER: SignedDuration = SignedDuration::from_mins(5);
/// After this time, a volume of another etcd cluster may be filled, although nothing shows that.
const NEW_FOR: SignedDuration = SignedDuration::from_hours(24);
/// The other members fill a blank volume within this time after its attachment (an estimate).
const FILLED_WITHIN: SignedDuration = SignedDuration::from_mins(2);
/// A snapshot without data only shows for this long that its volume is blank.
const BLANK_FOR: SignedDuration = SignedDuration::from_mins(30);

pub fn findings(context: &Context) -> Vec<Finding> {
    to_clusters(context, volume_duplicated)
}

/// What speaks against a volume, the mildest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
enum Flaw {
    #[strum(to_string = "probably still blank")]
    Blank,
    #[strum(to_string = "with another Kubernetes cluster")]
    Foreign,
    #[strum(to_string = "replaced by a restore")]
    Replaced,
    #[strum(to_string = "failed")]
    Failed,
}

/// One of a member's volumes.
struct Choice<'a> {
    volume: &'a Volume,
    flaw: Option<Flaw>,
    /// The time of the data in its newest snapshot that is known to be good.
    data_at: Option<Timestamp>,
    /// Whether etcd may have filled it, and no snapshot shows yet what it has.
    awaits_snapshot: bool,
}

fn volume_duplicated(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let duplicated = cluster.etcd.volumes.iter().filter(|(_, volumes)| volumes.len() > 1);
    let is_open = |(key, volumes): (&MemberKey, &Vec<&Volume>)| {
        volumes.iter().any(|volume| Choice::new(cluster, key, volume, context.now).awaits_snapshot)
    };
    // The volumes of a node go together, so no member gets other advice meanwhile.
    let take_backup = duplicated.clone().any(is_open).then(|| {
        advice!(
            "etcd may run on the new volumes, so change no tags and replace no node yet. To see their data, take a \
             backup, and audit again:"
        )
        .command(context.shell.etcd_backup("backup", &cluster.name))
    });
    let findings = duplicated.map(|(key, volumes)| {
        let choices = volumes.iter().map(|volume| Choice::new(cluster, key, volume, context.now)).collect_vec();
        // No control-plane node has or finds a stray volume.
        let has_stray = volumes
            .iter()
            .any(|volume| volume.attachment.is_none() && !is_findable(&cluster.name, &key.etcd_cluster, &volume.tags));
        let mut described = choices.iter().map(|choice| {
            let to = choice.volume.attachment.as_ref().map(|to| format!("attached to {}", to.instance));
            format!("{} ({}, {})", choice.volume.id, to.as_deref().unwrap_or("not attached"), choice.evidence())
        });
        let message = format!(
            "{key} of {} has several volumes: {}. Its control-plane node may attach any of them{}.",
            cluster.name,
            described.join(", "),
            if has_stray { " as soon as somebody adds a missing tag" } else { "" }
        );
        let next_step = open_question(cluster)
            .or(take_backup.clone())
            .unwrap_or_else(|| next_step(context, cluster, key, &choices));
        let finding = Finding::critical(Cause::SeveralVolumes, message, next_step);
        finding.of_member(key).obstacle_if(!has_stray)
    });
    findings.collect()
}

impl<'a> Choice<'a> {
    fn new(cluster: &AuditedCluster, key: &MemberKey, volume: &'a Volume, now: Timestamp) -> Self {
        // Terraform removes our tag when it adds its own, so the record is asked too.
        let is_replaced = volume.tags.contains_key(REPLACED_BY)
            || cluster.restores.done().any(|restore| restore.old_volumes().contains(&volume.id));
        let mut snapshots = cluster.snapshots_of(key).iter().filter(|snapshot| snapshot.volume_id == volume.id);
        let read = snapshots.find_map(|snapshot| match cluster.verification_of(snapshot)? {
            Verification::Good(metadata) => Some((snapshot.started, metadata)),
            _ => None,
        });
        let accepted = cluster.records.and_then(|records| records.accepted.as_ref());
        let is_foreign = accepted.zip(read).is_some_and(|(accepted, (_, metadata))| accepted.is_foreign(metadata));
        let flaws = [
            (volume.state == VolumeState::Error, Flaw::Failed),
            (is_replaced, Flaw::Replaced),
            (is_foreign, Flaw::Foreign),
            (is_blank(cluster, key, volume, now), Flaw::Blank),
        ];
        let data_at = read.map(|(at, metadata)| metadata.state_at(at));
        let flaw = flaws.into_iter().find_map(|(has, flaw)| has.then_some(flaw));
        let is_shown = if key.is_main() {
            read.is_some() || damage(cluster, key, volume, now).is_some_and(|reason| !reason.is_blank())
        } else {
            late_snapshots(cluster, key, volume).next().is_some()
        };
        let awaits_snapshot = flaw.is_none() && !is_shown && may_be_filled(cluster, key, volume);
        Self { volume, flaw, data_at, awaits_snapshot }
    }

    fn evidence(&self) -> String {
        let origin = if self.volume.is_from_snapshot { " from a snapshot" } else { "" };
        let created = format!("created {}{origin}", utc(self.volume.created));
        match (self.flaw, self.data_at) {
            (Some(flaw), _) => format!("{created}, {flaw}"),
            (None, Some(at)) => format!("{created}, data of {}", utc(at)),
            (None, None) => created,
        }
    }
}

/// Whether a volume was created blank beside an older one, and the other members may have filled it since.
///
/// If none of the member's volumes is attached, nothing shows which one its node had.
fn may_be_filled(cluster: &AuditedCluster, key: &MemberKey, volume: &Volume) -> bool {
    let own = &cluster.etcd.volumes[key];
    cluster.health.members(&key.etcd_cluster).len() > 1
        && !volume.is_from_snapshot
        && own.iter().any(|other| other.created < volume.created)
        && (volume.attachment.is_some() || own.iter().all(|one| one.attachment.is_none()))
}

/// The snapshots of a volume from after the time in which etcd would have filled it, newest first.
fn late_snapshots<'a>(
    cluster: &'a AuditedCluster,
    key: &MemberKey,
    volume: &'a Volume,
) -> impl Iterator<Item = &'a Snapshot> {
    let since = volume.attachment.as_ref().map_or(volume.created, |attachment| attachment.since) + FILLED_WITHIN;
    cluster.snapshots_of(key).iter().copied().filter(move |one| one.volume_id == volume.id && one.started >= since)
}

/// What is wrong with the newest of those snapshots, if that is recent.
fn damage<'a>(cluster: &AuditedCluster<'a>, key: &MemberKey, volume: &Volume, now: Timestamp) -> Option<&'a Reason> {
    let newest = late_snapshots(cluster, key, volume).next().filter(|newest| now < newest.started + BLANK_FOR)?;
    match cluster.verification_of(newest)? {
        Verification::Damaged(reason) => Some(reason),
        _ => None,
    }
}

/// Whether kops has created a volume blank while the cluster had data, and nothing shows that etcd has filled it.
///
/// Only the backups of `main` are read. So another volume counts like the one that kops has created with it for `main`.
fn is_blank(cluster: &AuditedCluster, key: &MemberKey, volume: &Volume, now: Timestamp) -> bool {
    let main = MemberKey::new(MAIN, &key.member);
    // etcd fills one volume after the other, so a blank snapshot proves nothing once it has filled another one.
    let is_filling = cluster.etcd.volumes.iter().any(|(key, all)| {
        let is_good = |one: &Snapshot| matches!(cluster.verification_of(one), Some(Verification::Good(_)));
        all.iter().any(|one| may_be_filled(cluster, key, one) && late_snapshots(cluster, key, one).any(is_good))
    });
    let is_shown_blank = |one: &Volume| {
        !is_filling
            && may_be_filled(cluster, &main, one)
            && damage(cluster, &main, one, now).is_some_and(Reason::is_blank)
    };
    let needs_proof = may_be_filled(cluster, key, volume);
    let is_unfilled = |one: &Volume| {
        cluster.health.all_members().any(|member| member.blank_volumes.contains(&one.id))
            && (!needs_proof || is_shown_blank(one))
    };
    if key.is_main() || volume.is_from_snapshot {
        return is_unfilled(volume);
    }
    let of_main = cluster.etcd.volumes.get(&main).into_iter().flatten();
    let gap = |one: &Volume| one.created.duration_since(volume.created).abs();
    let twins = of_main.filter(|one| !one.is_from_snapshot && gap(one) < CREATED_TOGETHER);
    let is_new = || {
        !needs_proof
            && now < volume.created + NEW_FOR
            && cluster.etcd.volumes[key].iter().any(|other| other.created < volume.created)
    };
    twins.min_by_key(|one| gap(one)).map_or_else(is_new, |twin| is_unfilled(twin))
}

/// A joined finding only has the message of its first member, so each line says what it is about.
fn next_step(context: &Context, cluster: &AuditedCluster, key: &MemberKey, choices: &[Choice]) -> Advice {
    let remove_all_but = |kept: Option<&Volume>| {
        let others = choices.iter().map(|choice| choice.volume).filter(|volume| Some(*volume) != kept);
        others.map(|volume| remove_from_cluster(context, volume)).reduce(ShellCommand::and)
    };
    let mildest = choices.iter().map(|choice| choice.flaw).min().flatten();
    let (offered, excluded): (Vec<_>, Vec<_>) =
        choices.iter().partition(|choice| choice.flaw == mildest && mildest <= Some(Flaw::Blank));
    let mut step = Advice::default();
    let is_in_use = |choice: &&Choice| choice.flaw == Some(Flaw::Blank) && choice.volume.attachment.is_some();
    if offered.len() > 1 || excluded.iter().any(is_in_use) {
        step = advice!(
            "Keep the volume with the right data. If etcd has filled a blank volume, the other volumes are stale. To \
             see the data on the volumes of main, take a backup, and audit again:"
        )
        .command(context.shell.etcd_backup("backup", &cluster.name));
    }
    for choice in &excluded {
        step = step.then(format!("Don't keep {} ({key}, {}).", choice.volume.id, choice.evidence()));
    }
    if offered.is_empty() {
        return step.then("Remove the tags of all of them, and audit again:").commands(remove_all_but(None));
    }
    for choice in &offered {
        let (kept, evidence) = (choice.volume, choice.evidence());
        let attached = if kept.attachment.is_some() { "attached" } else { "not attached" };
        step = step.then(format!("To keep {} ({key}, {attached}, {evidence}):", kept.id));
        step = step.commands(remove_all_but(Some(kept)));
    }
    let nodes = excluded.iter().filter_map(|choice| Some(&choice.volume.attachment.as_ref()?.instance)).collect_vec();
    step.then(
        (!nodes.is_empty()).then(|| format!("Then terminate {}, which has the wrong volume of {key}.", list(nodes))),
    )
}

//! What the newest backups show of the running etcd.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::{
    Alarm, BackupError, BackupMetadata, Fault, RENEWED_WITHIN, STALE_AFTER, TAKEN_TOGETHER, Verification,
};
use etcd_backup_core::cluster::is_quorum;
use etcd_backup_core::format::{list, utc};
use etcd_backup_core::ids::{MAIN, MemberKey};
use etcd_backup_core::restore::Problem;
use etcd_backup_core::shell::ShellCommand;
use itertools::{Itertools, chain};
use jiff::{SignedDuration, Timestamp};

use super::apply::to_clusters;
use super::volumes::remove_from_cluster;
use crate::facts::cluster::{AuditedCluster, BOOTED_WITHIN};
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

/// A member whose Leases are this much older than the others' is cut off, and the next failure costs the quorum. A
/// shorter time would report each node that is being replaced. Test: `problems_of_the_running_etcd`.
const LAG_MAX: SignedDuration = SignedDuration::from_hours(1);
/// A sound member has each change of the others after this time. Without it, a write that is on its way would look
/// lost. Test: `a_member_that_lacks_changes_is_named`.
const REPLICATED_WITHIN: SignedDuration = SignedDuration::from_secs(5);
/// No Kubernetes cluster makes more changes (an estimate). So a later snapshot of a busy etcd doesn't make an earlier
/// one look behind. Test: `a_member_that_lacks_changes_is_named`.
const REVISIONS_PER_SECOND_MAX: u64 = 5_000;
/// etcd's quota unless kops's spec has another one (<https://etcd.io/docs/v3.5/dev-guide/limit/>).
const QUOTA_BYTES: u64 = 2 << 30;
const REPLACE_NONE: &str = "The alarm CORRUPT may blame the wrong member, so don't replace any member. Compare the members' hashes, as \
     the runbook says.";

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        to_clusters(context, members_only_listed),
        to_clusters(context, |_, cluster| refuses_writes(cluster)),
        to_clusters(context, etcd_warning)
    ))
}

/// A good snapshot of a member's present volume.
#[derive(Clone, Copy)]
struct Read<'a> {
    key: &'a MemberKey,
    at: Timestamp,
    metadata: &'a BackupMetadata,
}

impl Read<'_> {
    /// How old its data was when it was taken. Without Leases, that is unknown: an idle cluster looks old.
    fn lag(&self) -> Option<SignedDuration> {
        let lag = self.at.duration_since(self.metadata.data_at);
        self.metadata.has_leases.then_some(lag)
    }

    /// Whether it lacks changes that were made while it ran. Without Leases, it may have run until its snapshot.
    ///
    /// A volume stands still while its node is away, so a rolling update would otherwise look like lost writes.
    fn has_lost_writes(&self, other: &Self) -> bool {
        let between_data = other.metadata.state_at(other.at).duration_since(self.metadata.data_at);
        self.is_behind(other) && (!self.metadata.has_leases || self.lacks_more_than(between_data, other))
    }

    /// Whether a quorum can rely on it. A member that was away at its snapshot may still be away.
    ///
    /// Test: `a_member_that_is_behind_does_not_count_for_the_repair_of_another`.
    fn is_sound(&self, all: &[Self]) -> bool {
        let was_away = |other: &Self| {
            self.metadata.has_leases && self.metadata.data_at + RENEWED_WITHIN < self.at.min(other.metadata.data_at)
        };
        self.metadata.fault.is_none() && !all.iter().any(|other| self.is_behind(other) || was_away(other))
    }

    /// Whether another member has more changes than can have been made since this snapshot.
    fn is_behind(&self, other: &Self) -> bool {
        self.lacks_more_than(other.at.duration_since(self.at), other)
    }

    /// Whether another member is ahead by more changes than can be made in this time.
    ///
    /// With the later snapshot and the later data, this member must lack no change at all. But the other's data may be
    /// later than it seems: EBS cuts a snapshot a moment after its start time, and `data_at` is clipped to that time.
    fn lacks_more_than(&self, time: SignedDuration, other: &Self) -> bool {
        let seconds = (time + REPLICATED_WITHIN).as_secs();
        let may_be_clipped = other.metadata.data_at >= other.at;
        let has_later_data = self.at >= other.at && self.metadata.data_at > other.metadata.data_at && !may_be_clipped;
        let possible = if has_later_data { 0 } else { u64::try_from(seconds).unwrap_or(0) * REVISIONS_PER_SECOND_MAX };
        other.key != self.key
            && other.metadata.is_same_etcd(self.metadata)
            && other.metadata.revision.saturating_sub(self.metadata.revision) > possible
    }
}

/// The backup with the newest data, or the one that the check has chosen, has an alarm of etcd.
///
/// kops goes on making good backups then.
fn refuses_writes(cluster: &AuditedCluster) -> Option<Finding> {
    let newest = cluster.data.last_changed.as_ref().and_then(|backup| match cluster.verification(&backup.id)? {
        Verification::Good(metadata) => Some((backup, metadata)),
        _ => None,
    });
    let plan = cluster.check().and_then(|check| check.outcome.as_ref().ok());
    let chosen = plan.and_then(|plan| Some((&plan.backup, plan.metadata()?)));
    let (backup, alarm) = chain!(newest, chosen).find_map(|(backup, metadata)| Some((backup, metadata.alarm()?)))?;
    let (name, cause, next_step) = match alarm {
        Alarm::NoSpace => {
            ("NOSPACE", Cause::EtcdFull, advice!("Free space in etcd, and disarm the alarm.").topic("etcd-is-full"))
        }
        Alarm::Corrupt => ("CORRUPT", Cause::CorruptAlarm, REPLACE_NONE.into()),
    };
    let message = format!(
        "etcd of {} refuses all writes: its backup from {} has the alarm {name}.",
        cluster.name,
        utc(backup.at)
    );
    Some(Finding::critical(cause, message, next_step).shown_at(backup.at))
}

fn etcd_warning(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let name = &cluster.name;
    let mut all = Vec::new();
    for (key, volumes) in cluster.etcd.volumes.iter().filter(|(key, _)| key.is_main()) {
        for snapshot in cluster.snapshots_of(key) {
            if snapshot.volume_id == volumes[0].id
                && let Some(Verification::Good(metadata)) = cluster.verification_of(snapshot)
            {
                all.push(Read { key, at: snapshot.started, metadata });
            }
        }
    }
    let newest = all.iter().copied().unique_by(|read| read.key).collect_vec();
    let quota_bytes = cluster.state_store.spec.as_ref().and_then(|spec| spec.main()?.quota_bytes());
    let mut findings = Vec::new();
    for (cause, warning, next_step) in problems_of_etcd(&newest, quota_bytes) {
        let message = format!("etcd of {name}: {warning}");
        findings.push(Finding::warning(cause, message, next_step));
    }
    for own in &newest {
        let finding =
            cut_off(context, cluster, own, &all, &newest).or_else(|| wrong_data(context, cluster, own, &all, &newest));
        findings.extend(finding.map(|finding| finding.of_member(own.key)));
    }
    findings.extend(damaged_by_kops(cluster));
    findings
}

/// etcd counts members for its quorum that kops has removed, and whose volumes are gone.
///
/// The backup must be from after kops's spec or an audit has shown that. Somebody may have removed them since.
fn members_only_listed(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let (name, members) = (&cluster.name, cluster.only_listed_members());
    let listed_at = cluster.data.good_at.filter(|_| !members.is_empty() && cluster.is_running())?;
    let noticed_at = context.account.memory.of(&Some(name.clone())).only_listed_since;
    let removed_at = noticed_at.into_iter().chain(cluster.state_store.spec_written_at).min();
    if listed_at < removed_at.unwrap_or(context.now - STALE_AFTER) {
        return None;
    }
    let message = format!(
        "etcd of {name} still counts {}, which kops has removed. Its backup from {} lists {} members, so it may lose \
         its quorum when a control-plane node is replaced.",
        list(members.iter().map(|member| MemberKey::new(MAIN, member))),
        utc(listed_at),
        cluster.health.listed_members().len()
    );
    let next_step = advice!(
        "If etcdctl member list shows the removed members, remove them with etcdctl from main and \
         events before the next rolling update. \
         Otherwise the database only has old entries, which do no harm."
    );
    let finding = Finding::warning(Cause::ListedMembers(members), message, next_step.topic("change-members"));
    Some(finding.of_etcd_cluster(&MAIN.into()))
}

fn cut_off(context: &Context, cluster: &AuditedCluster, own: &Read, all: &[Read], newest: &[Read]) -> Option<Finding> {
    // The hourly read only takes one member's snapshot. At an earlier time, all members may have been switched off.
    let not_later = all.iter().filter(|other| other.at <= own.at + TAKEN_TOGETHER).unique_by(|other| other.key);
    if own.lag()? - not_later.filter_map(Read::lag).min()? <= LAG_MAX {
        return None;
    }
    let (key, name, at, data_at) = (own.key, &cluster.name, utc(own.at), utc(own.metadata.data_at));
    let evidence = format!("its snapshot from {at} has data from {data_at}");
    if cluster.health.is_removed(key) {
        let message = advice!("{key} of {name} is cut off from the other members: {evidence}.")
            .and("kops's spec no longer has this member.");
        let latest = newest.iter().max_by_key(|read| read.metadata.data_at)?;
        let next_step = after_removal(context, cluster, key, latest).topic("change-members");
        return Some(Finding::warning(Cause::MemberCutOff, message, next_step));
    }
    let message = format!("{key} of {name} was switched off, or is cut off from the other members: {evidence}.");
    let next_step = match &cluster.etcd.volumes[key][0].attachment {
        None => "Find out why no control-plane node has attached its volume.".into(),
        // A snapshot only shows how the member was.
        Some(attachment) => advice!(
            "It may have caught up since. When its node {} has run for {} minutes, take a backup, and audit again. If \
             the finding then stays, follow the runbook.",
            attachment.instance,
            BOOTED_WITHIN.as_mins()
        )
        .commands([context.shell.etcd_backup("backup", name), context.shell.audit(Some(name))]),
    };
    Some(Finding::warning(Cause::MemberCutOff, message, next_step))
}

/// What to do about a member that kops's spec no longer has. `latest` is the snapshot with the newest data.
///
/// kops doesn't remove a member from etcd, so the quorum may still need its volumes.
fn after_removal(context: &Context, cluster: &AuditedCluster, removed: &MemberKey, latest: &Read) -> Advice {
    let stores = &cluster.state_store.backup_stores;
    if !cluster.is_running() || stores.iter().any(|store| cluster.is_silent(&store.etcd_cluster, context.now)) {
        return "Keep its volumes as they are until kops makes backups again, because the quorum may need them.".into();
    }
    if latest.metadata.listed_members(cluster.volumes()).iter().any(|name| *name == removed.member) {
        return advice!(
            "The snapshot of {} from {} lists the member. So at that time, etcd still counted the member for its \
             quorum. Remove the member with etcdctl.",
            latest.key,
            utc(latest.at)
        );
    }
    let own = cluster.etcd.volumes.iter().filter(|(key, _)| key.member == removed.member);
    let left_over = own.filter(|(key, _)| cluster.health.is_removed(key)).flat_map(|(_, volumes)| volumes);
    advice!(
        "If etcdctl member list lacks the member in both main and events, remove the tags of its volumes. This \
         deletes no data:"
    )
    .commands(left_over.map(|volume| remove_from_cluster(context, volume)))
}

/// Finds out whether a member's copy of the data is faulty, or lacks changes.
fn wrong_data(
    context: &Context,
    cluster: &AuditedCluster,
    own: &Read,
    all: &[Read],
    newest: &[Read],
) -> Option<Finding> {
    let key = own.key;
    // A removed member gets no more changes, and needs no repair. `refuses_writes` reports the alarm.
    if cluster.health.is_removed(key) || matches!(own.metadata.fault, Some(Fault::Corrupt | Fault::MaybeCorrupt)) {
        return None;
    }
    let name = &cluster.name;
    let at = utc(own.at);
    let message = if let Some(fault) = own.metadata.fault {
        format!("{key} of {name} has a faulty copy of the data in its snapshot from {at}: {fault}.")
    } else {
        let other = all.iter().find(|other| own.has_lost_writes(other))?;
        format!(
            "{key} of {name} has lost writes, or is cut off: its snapshot from {at} has the revision {}, but that of \
             {} from {} has {}.",
            own.metadata.revision,
            other.key,
            utc(other.at),
            other.metadata.revision
        )
    };
    if newest.iter().any(|read| read.metadata.alarm() == Some(Alarm::Corrupt)) {
        return Some(Finding::warning(Cause::WrongData, message, REPLACE_NONE));
    }
    let sound = newest.iter().filter(|read| read.is_sound(all) && !cluster.health.is_removed(read.key));
    // Without this member, the sound ones must still be a quorum.
    if !is_quorum(sound.count(), cluster.health.members(&key.etcd_cluster).len()) {
        let next_step = advice!("Too few healthy members are left to repair this member. See what a restore would do:")
            .command(context.shell.plan(name));
        return Some(Finding::warning(Cause::WrongData, message, next_step));
    }
    let next_step = advice!("Take the member's volume out of the cluster, and audit again. This deletes no data:")
        .command(remove_from_cluster(context, cluster.etcd.volumes[key][0]));
    Some(Finding::warning(Cause::WrongData, message, next_step))
}

fn damaged_by_kops(cluster: &AuditedCluster) -> Option<Finding> {
    // If there is no good snapshot either, not_restorable lists them. A lost cluster has a worse finding.
    let has_no_backup = matches!(cluster.check()?.outcome, Err(Problem::Backup(BackupError::NoBackup(_))));
    if has_no_backup || cluster.loss.is_some() || cluster.etcd.volumes.is_empty() {
        return None;
    }
    let (backup, reason) = cluster.damaged_by_kops()?;
    let message = format!(
        "kops's backups of {} are damaged, so only snapshots can be restored. The check has found no good backup by \
         kops of the last day. The backup from {}: {}",
        cluster.name,
        utc(backup.at),
        reason
    );
    let next_step = advice!("Look for the reason in the log of etcd-manager:").command(ShellCommand::new(
        "kubectl --namespace kube-system logs --tail -1 --selector k8s-app=etcd-manager-main | grep backup",
    ));
    Some(Finding::warning(Cause::KopsBackupsDamaged, message, next_step).of_etcd_cluster(&MAIN.into()))
}

/// The problems of the whole etcd, each with its next step. Usually, all members show the same.
fn problems_of_etcd(newest: &[Read], quota_bytes: Option<u64>) -> Vec<(Cause, String, &'static str)> {
    let metadata = newest.iter().map(|read| read.metadata);
    let mut problems = Vec::new();
    let which = if quota_bytes.is_some() { "its quota" } else { "etcd's default quota" };
    let quota_bytes = quota_bytes.unwrap_or(QUOTA_BYTES);
    let size_bytes = metadata.clone().map(|metadata| metadata.size_bytes).max().unwrap_or(0);
    // At 80 %, there is still time to compact before etcd refuses writes. Test: `the_spec_has_the_quota`.
    if size_bytes > quota_bytes / 10 * 8 {
        let problem = format!(
            "The database uses {} % of {which} of {} GiB. At the quota, etcd refuses all changes.",
            size_bytes * 100 / quota_bytes,
            (quota_bytes as f64 / f64::from(1 << 30) * 10.0).round() / 10.0
        );
        problems.push((Cause::Quota, problem, "Free space, as this runbook says:\netcd-backup explain etcd-is-full"));
    }
    if metadata.clone().any(|metadata| metadata.is_volume_full) {
        problems.push((
            Cause::VolumeFull,
            "The volume is full, so etcd stops at its next change.".to_owned(),
            "Enlarge the volume.",
        ));
    }
    let mut versions = metadata.filter_map(|metadata| metadata.etcd_version.as_deref());
    if let Some(version) = versions.find(|version| ["3.5.0", "3.5.1", "3.5.2"].contains(version)) {
        problems.push((
            Cause::EtcdVersion,
            format!("etcd {version} can lose changes in a crash (etcd's issue 13766)."),
            "Upgrade etcd.",
        ));
    }
    problems
}

//! The rules about snapshots.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::dlm::{Policy, our_schedule, pairs};
use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::TAKEN_TOGETHER;
use etcd_backup_core::cluster::tags::{CLUSTER, ETCD, Membership, NAME, ROLE_MASTER, Tags, owner, parse_members};
use etcd_backup_core::cluster::{Snapshot, SnapshotState, Volume, WrongTags, create_tags, has_etcd_tag, is_quorum};
use etcd_backup_core::format::{count, sanitize, short_list, utc};
use etcd_backup_core::ids::{ClusterName, MAIN, MemberKey};
use itertools::{Itertools, iproduct};
use jiff::{SignedDuration, Timestamp};

use crate::account::is_found;
use crate::cluster::{AuditedCluster, CHECKED_WITHIN};
use crate::context::Context;
use crate::finding::{Finding, Kind, Severity, described};
use crate::runs::Runs;

/// Without a snapshot for this long, a change of the DLM policy is no excuse. A policy that is changed each day would
/// otherwise hide a dead DLM for ever. Test: `missing_snapshots`.
const GAP_AFTER_POLICY_CHANGE: SignedDuration = SignedDuration::from_hours(48);
/// Nine rolling updates of three nodes leave more snapshots than this. They then cost over twice as much as the backups.
const EXPIRED_ORPHANS_MAX: usize = 1_000;
/// How many volumes or snapshots a message names.
const NAMED_MAX: usize = 3;
/// How many snapshots a command tags (EC2 API reference, `CreateTags`). The next audit has the rest.
const TAGGED_MAX: usize = 1_000;

pub fn snapshot_missing(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let name = &cluster.name;
    let mut findings = Vec::new();
    for (key, volumes) in &cluster.etcd.volumes {
        if !lacks_snapshot(context, volumes[0]) || has_other_finding(context, volumes[0]) {
            continue;
        }
        let latest = match latest_snapshot(cluster, key) {
            Some(latest) => format!("The latest is from {}.", utc(latest)),
            None => "It has none at all.".to_owned(),
        };
        let message = format!("{key} of {name} has no snapshot since the run of {}. {latest}", utc(context.due_run));
        let next_step = advice!("Take snapshots now:").command(context.shell.etcd_backup("backup", name));
        let finding = if key.is_main() { Finding::critical } else { Finding::warning };
        findings
            .push(finding(Kind::SnapshotMissing, message, next_step).of_volume(volumes[0]).with_shared_cause("run"));
    }
    findings
}

/// Whether the member that has this etcd volume should have a snapshot since the due run, and has none.
pub fn lacks_snapshot(context: &Context, volume: &Volume) -> bool {
    let member = owner(&volume.tags).and_then(|(name, key)| Some((context.clusters.get(&name)?, key)));
    // In an account where nothing was ever set up, no snapshot is due.
    let Some((cluster, key)) = member.filter(|_| !context.is_unprepared()) else {
        return false;
    };
    let latest = latest_snapshot(cluster, &key);
    latest < Some(context.due_run) && !is_explained(context, cluster, &cluster.etcd.volumes[&key], latest)
}

/// Adds to a finding about tags that they leave a member without a snapshot, if they do. For `main`, that is critical.
pub fn with_effect<'a>(
    mut finding: Finding,
    context: &Context,
    volumes: impl IntoIterator<Item = &'a Volume>,
) -> Finding {
    let affected = volumes.into_iter().filter(|one| lacks_snapshot(context, one) && tags_hide_snapshot(context, one));
    if let Some((name, key)) = affected.filter_map(|one| owner(&one.tags)).min_by_key(|(_, key)| !key.is_main()) {
        finding.message = finding
            .message
            .and(format!("So {key} of {name} has no snapshot since the run of {}.", utc(context.due_run)));
        finding.severity = if key.is_main() { Severity::Critical } else { finding.severity };
    }
    finding
}

/// The time of a member's latest completed snapshot.
pub fn latest_snapshot(cluster: &AuditedCluster, key: &MemberKey) -> Option<Timestamp> {
    let completed = cluster.snapshots_of(key).iter().find(|snapshot| snapshot.state == SnapshotState::Completed);
    completed.map(|snapshot| snapshot.started)
}

/// Whether a member can't have a snapshot since the due run, because something has changed since.
fn is_explained(context: &Context, cluster: &AuditedCluster, volumes: &[&Volume], latest: Option<Timestamp>) -> bool {
    let run = context.due_run;
    let policy = context.account.policy();
    let last_change = context.last_change(cluster, volumes.iter().copied());
    let is_run_uncertain = context.account.other_policy().is_some()
        || policy.is_some_and(|policy| !has_scheduled_due_run(context, policy, volumes[0]));
    let gap = context.now.duration_since(latest.unwrap_or(last_change));
    last_change > run || (is_run_uncertain && gap <= GAP_AFTER_POLICY_CHANGE)
}

/// Whether the DLM policy is known to have scheduled the due run for a volume.
fn has_scheduled_due_run(context: &Context, policy: &Policy, volume: &Volume) -> bool {
    if policy.is_adopted() {
        return policy.modified <= context.due_run;
    }
    // Before its adoption, another schedule or a second policy may take the volume's snapshots at another time of day.
    // Test: `a_missed_run_of_a_policy_that_is_not_adopted`.
    context.schedules.contains(&context.daily)
        && policy.targets(&volume.tags)
        && context.daily.first_run_after(policy.modified) <= context.due_run
}

/// Whether another finding says why a volume has no new snapshot.
fn has_other_finding(context: &Context, volume: &Volume) -> bool {
    context.account.is_dlm_stopped() || !context.settings.targets(&volume.tags) || tags_hide_snapshot(context, volume)
}

/// Whether wrong tags keep a volume's new snapshot from counting for its member.
fn tags_hide_snapshot(context: &Context, volume: &Volume) -> bool {
    // DLM copies the volume's tags, and nobody finds a snapshot with wrong ones.
    is_member_unclear(volume)
        || snapshot_corrections(context, volume).iter().any(|(snapshot, _)| is_new_and_hidden(context, snapshot))
}

fn is_new_and_hidden(context: &Context, snapshot: &Snapshot) -> bool {
    snapshot.started >= context.due_run && !is_found(snapshot)
}

/// Whether a volume's tags are malformed, or contradict each other or its `Name`.
fn is_member_unclear(volume: &Volume) -> bool {
    let Some(Ok(membership)) = Membership::of(&volume.tags) else {
        return has_etcd_tag(&volume.tags);
    };
    owner(&volume.tags) != Some((membership.cluster, membership.key))
}

/// Most members of `main` lack the snapshot of a daily run, or a volume lacks over a quarter of a schedule's.
pub fn retention_wrong(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let account = context.account;
    let policy = account.policy().filter(|_| !account.is_dlm_stopped() && account.other_policy().is_none())?;
    // Before its adoption, a policy may run on other days, or for other volumes. Test: `retention_before_the_adoption`.
    let owes_runs = |volume: &Volume| {
        if policy.is_adopted() {
            context.settings.targets(&volume.tags)
        } else {
            context.schedules.contains(&context.daily) && policy.targets(&volume.tags)
        }
    };
    let next_step = "Look in CloudTrail for calls of DeleteSnapshot, and for failed calls of CreateSnapshot.";
    let finding = |message| Finding::warning(Kind::RetentionWrong, message, next_step);
    // For the other volumes, snapshot_missing, volume_not_targeted or policy_unmanaged says why.
    // Test: `one_cause_is_one_finding`.
    let is_judged = |volume: &Volume| owes_runs(volume) && !lacks_snapshot(context, volume);
    let judged = cluster.etcd.volumes.iter().filter(|(_, volumes)| is_judged(volumes[0])).collect_vec();
    let judged_of_main = judged.iter().filter(|(key, _)| key.is_main()).count();
    let daily = Runs::of_main(context, cluster);
    if !daily.missing.is_empty() && is_quorum(judged_of_main, cluster.health.members(&MAIN.into()).len()) {
        return Some(finding(format!(
            "{} lacks the snapshots of {} of the last {}: {}.",
            cluster.name,
            daily.missing.len(),
            count(daily.due(), "daily run"),
            short_list(daily.missing.iter().copied().map(utc), NAMED_MAX)
        )));
    }
    context.schedules.iter().find_map(|schedule| {
        let kept = schedule.retain_count;
        let (volumes, missing): (Vec<_>, Vec<_>) = judged
            .iter()
            .map(|(key, volumes)| (volumes[0], Runs::of_member(context, cluster, schedule, key)))
            .filter(|(_, runs)| runs.lacks_too_many(schedule))
            .map(|(volume, runs)| (volume, runs.missing.len()))
            .unzip();
        let finding = finding(format!(
            "{} of the last {kept} runs of the schedule \"{}\" left no snapshot of {}.",
            missing.iter().max()?,
            schedule.name,
            short_list(volumes.iter().copied().map(described), NAMED_MAX)
        ))
        .with_cause(schedule.name);
        Some(match volumes[..] {
            [only] => finding.of_volume(only),
            _ => finding,
        })
    })
}

/// A volume has more snapshots past a schedule's retention than the settings keep.
///
/// Fewer are no finding, because one stays after each long lock.
pub fn snapshots_pile_up(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let account = context.account;
    let Some(policy) = account.adopted_policy().filter(|_| cluster.is_running() && account.locks_failure.is_none())
    else {
        return Vec::new();
    };
    // While its schedule and its volume are in use, a snapshot is only an orphan if it is past the retention.
    let schedules = context.settings.schedules().filter(|schedule| account.actual(schedule).is_some());
    let mut findings = Vec::new();
    for (schedule, volume) in iproduct!(schedules, cluster.etcd.volumes.values().flatten()) {
        let orphans = context.orphans.get(&volume.id).into_iter().flatten().map(|(snapshot, _)| snapshot);
        let overdue = orphans.filter(|one| account.has_taken(one) && one.schedule() == Some(schedule.name));
        let unlocked = overdue.filter(|one| !account.locks.contains_key(&one.id)).collect_vec();
        // After a retention is lowered, a working DLM leaves the snapshots that have the old age limit, or a lock.
        // Test: `test_a_lowered_retention_leaves_no_surplus`.
        let are_from_before_change =
            unlocked.iter().all(|one| (policy.created..policy.modified).contains(&one.started));
        if unlocked.len() <= schedule.retain_count as usize || are_from_before_change {
            continue;
        }
        let message = format!(
            "DLM hasn't deleted {} snapshots of {} that are past the retention of \"{}\". They cost money.",
            unlocked.len(),
            described(volume),
            schedule.name
        );
        let next_step = advice!("Look in CloudTrail for failed calls of DeleteSnapshot. To see what can be deleted:")
            .command(context.shell.prune(&cluster.name).words("--dry-run"));
        let cause = format!("surplus of {}", schedule.name);
        findings.push(Finding::warning(Kind::RetentionWrong, message, next_step).of_volume(volume).with_cause(cause));
    }
    findings
}

/// A cluster has many snapshots that only `prune` deletes. `others` are the findings of all other rules.
pub fn orphans_pile_up(context: &Context, others: &[Finding]) -> Vec<Finding> {
    let lost = possibly_lost(others);
    // `prune` refuses a cluster that doesn't run. For a deleted one, it would delete the last backups.
    let running = context.clusters.values().filter(|cluster| cluster.is_running() && !lost.contains(&cluster.name));
    let findings = running.filter_map(|AuditedCluster { name, .. }| {
        let number = context.expired_orphans.get(name).filter(|number| **number > EXPIRED_ORPHANS_MAX)?;
        let message = format!(
            "{name} has {number} snapshots that are past their retention, and that DLM will never delete, for example \
             of replaced nodes. They cost money, and count for the Region's quota."
        );
        let next_step = advice!("To see what can be deleted:").command(context.shell.prune(name).words("--dry-run"));
        Some(Finding::warning(Kind::RetentionWrong, message, next_step).of_cluster(name).with_cause("orphans"))
    });
    findings.collect()
}

/// The clusters that may be lost. Their orphaned snapshots are their backups, so they aren't offered for deletion.
pub fn possibly_lost(findings: &[Finding]) -> BTreeSet<&ClusterName> {
    let losses = findings.iter().filter(|found| matches!(found.kind, Kind::VolumeMissing | Kind::NotRestorable));
    losses.flat_map(Finding::all_clusters).collect()
}

/// Checks the tags of the snapshots that our DLM policy took of each volume.
///
/// The snapshots of a cluster that need the same tags have one finding.
pub fn snapshot_tag_wrong(context: &Context) -> Vec<Finding> {
    let mut causes: BTreeMap<(Option<ClusterName>, Vec<String>), Vec<_>> = BTreeMap::new();
    for volume in context.account.etcd_volumes() {
        for (snapshot, right) in snapshot_corrections(context, volume) {
            let cluster = owner(&volume.tags).map(|(cluster, _)| cluster);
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
        let finding =
            Finding::warning(Kind::SnapshotTagWrong, message, how_to_tag(context, &found)).with_cause(keys.join(" "));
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

/// A volume's snapshots whose tags should be corrected, newest first, and the right values.
///
/// Other people's schedules may add other tags. So their snapshots only count if no restore finds them and the schedule
/// is gone, as when a migration has renamed it. Test: `tags_of_snapshots_from_other_schedules`.
fn snapshot_corrections<'a>(context: &'a Context, volume: &Volume) -> Vec<(&'a Snapshot, Tags)> {
    let Some(policy) = context.account.adopted_policy() else {
        return Vec::new();
    };
    // First the volume's tags must be corrected, because DLM copies them.
    if is_member_unclear(volume) || has_changed_member(context, volume) {
        return Vec::new();
    }
    let is_ours = |one: &Snapshot| context.schedules.iter().any(|schedule| one.schedule() == Some(schedule.name));
    let is_gone = |schedule: &str| our_schedule(policy.details.schedules(), schedule).is_none();
    let is_checked = |one: &Snapshot| is_ours(one) || (one.schedule().is_some_and(is_gone) && !is_found(one));
    let checked = context.taken_of(&volume.id).iter().filter(|one| one.started <= context.now && is_checked(one));
    let mut seen_schedules = BTreeSet::new();
    let mut corrections = Vec::new();
    for (index, &snapshot) in checked.sorted_by_key(|one| one.started).rev().enumerate() {
        let (is_newest, is_found) = (index == 0, is_found(snapshot));
        let is_newest_of_schedule = seen_schedules.insert(snapshot.schedule());
        if !is_found && may_have_been_unused(context, volume, snapshot.started) {
            continue;
        }
        let mut right = tags_to_copy(volume, snapshot);
        if is_found && !is_newest {
            // Don't overwrite its member, or a `Name` such as "before the upgrade". The role tag is never such a label.
            let would_overwrite = |key: &str| key.starts_with(ETCD) || snapshot.tags.contains_key(key);
            right.retain(|key, _| key == ROLE_MASTER || !would_overwrite(key));
        }
        // The setting may have had other tags when an earlier snapshot was taken.
        if is_ours(snapshot) && is_newest_of_schedule && policy.modified <= snapshot.started {
            let added = context.settings.tags_to_add.iter();
            right.extend(added.filter(|(key, value)| snapshot.tags.get(key) != Some(value)).cloned());
        }
        if !right.is_empty() {
            corrections.push((snapshot, right));
        }
    }
    corrections
}

/// Those of kops's four tags in which a snapshot differs from its volume, if the volume's value is the right one.
fn tags_to_copy(volume: &Volume, snapshot: &Snapshot) -> Tags {
    // kops's other tags aren't compared, because an upgrade adds them to the volume.
    let is_compared = |key: &str| [CLUSTER, NAME, ROLE_MASTER].contains(&key) || key.starts_with(ETCD);
    let member = |value| parse_members(value).map(|(member, _)| member);
    let mut right = Tags::new();
    for (key, value) in volume.tags.iter().filter(|(key, _)| is_compared(key)) {
        // The volume may be the one that is wrong, and its mistake must not be copied to a good snapshot.
        let is_copied = match snapshot.tags.get(key) {
            Some(own) if own == value => false,
            // The list of members may have changed since, and `--copy` needs the snapshot's own.
            Some(own) if key.starts_with(ETCD) && member(own) == member(value) => false,
            // A schedule may have added another cluster's name. With the etcd tag, this would become that one's backup.
            Some(_) if key != NAME && !is_found(snapshot) => fit_together(&volume.tags),
            Some(_) => fit_together(&volume.tags) && !fit_together(&snapshot.tags),
            None if key == NAME || key == ROLE_MASTER => fit_together(&volume.tags),
            None => true, // `is_member_unclear` has checked the cluster and the etcd tag.
        };
        if is_copied {
            right.insert(key.clone(), value.clone());
        }
    }
    right
}

/// Whether a volume may have been out of use at a time, because its member had another one then or later.
///
/// With its snapshot of that time tagged, a plan could take the data that a restore by hand has discarded.
/// Test: `test_no_command_brings_back_the_data_that_a_restore_by_hand_has_discarded`.
fn may_have_been_unused(context: &Context, volume: &Volume, at: Timestamp) -> bool {
    let of_member = owner(&volume.tags).and_then(|(name, key)| Some(context.clusters.get(&name)?.snapshots_of(&key)));
    let mut of_others = of_member.into_iter().flatten().filter(|other| other.volume_id != volume.id);
    of_others.any(|other| other.started + TAKEN_TOGETHER >= at)
}

/// Whether the tags of a volume or snapshot show no mistake by themselves.
fn fit_together(tags: &Tags) -> bool {
    WrongTags::find(tags, Vec::new()).is_none()
}

/// Whether a volume names another member or cluster than its newest snapshot whose tags fit together.
///
/// With the volume's tags, a restore would no longer find a snapshot for the member whose data it has.
fn has_changed_member(context: &Context, volume: &Volume) -> bool {
    let newest_first = context.taken_of(&volume.id).iter().sorted_by_key(|one| one.started).rev();
    let before = newest_first.filter(|one| fit_together(&one.tags)).find_map(|one| owner(&one.tags));
    before.is_some() && before != owner(&volume.tags)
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

pub fn lock_failed(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    context.settings.snapshot_lock?;
    let run = cluster.records?.daily_run.latest().filter(|run| context.now <= run.began_at + CHECKED_WITHIN)?;
    let why = run.lock_failure.as_ref()?;
    let message = format!("The check of {} could not lock a snapshot of {}:\n{why}", utc(run.began_at), cluster.name);
    Some(Finding::warning(Kind::LockFailed, message, "When that is solved, the next daily check locks one."))
}

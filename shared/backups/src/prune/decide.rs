//! Decides what `prune` deletes and what it keeps. This makes no calls and doesn't look at the clock.
//!
//! Only tags say what a restore has left, because its record may be on another computer, or gone.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::backup::{Backup, BackupMetadata, BackupSource, Backups, Next, RENEWED_WITHIN};
use etcd_backup_core::cluster::tags::{DLM_POLICY, REPLACED_BY, RESTORE, RESTORE_MEMBER, WRITTEN_FOR};
use etcd_backup_core::cluster::{Snapshot, SnapshotState, Volume, by_member, has_etcd_tag};
use etcd_backup_core::dlm::{LEFTOVERS_KEPT, Orphan, Policies};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, ClusterName, SnapshotId, VolumeId};
use etcd_backup_core::lock::Locks;
use etcd_backup_core::state::ClusterState;
use itertools::Itertools;
use jiff::Timestamp;
use serde::Serialize;

use super::roots::{Roots, SAME_CLUSTER_WITHIN};
use crate::catalog::is_rollback_of_main;

/// What a person or the daily run has asked for.
pub struct Request {
    pub cluster: ClusterName,
    pub now: Timestamp,
    /// The time of `--older-than`. Nothing newer is deleted.
    pub before: Option<Timestamp>,
    /// Whether the person has said that the cluster was deleted.
    pub is_deleted: bool,
    /// The daily run only asks about these.
    pub only: Option<BTreeSet<Resource>>,
}

impl Request {
    /// Whether the snapshots in the audit's ledger stay. If a person asks for more, the audit reports their deletion.
    pub fn keeps_promises(&self) -> bool {
        self.before.is_none() && !self.is_deleted
    }
}

/// What was read of a cluster.
pub struct Facts<'a> {
    pub state: ClusterState,
    /// Whether a record has a restore that isn't over.
    pub has_unfinished_restore: bool,
    /// The backup that a plan would choose now. `None` if there is no good one, or if it is doubtful.
    pub chosen: Option<&'a Backup>,
    pub backups: &'a Backups,
    pub policies: &'a Policies,
    /// The cluster's volumes, and all others of which it has a snapshot, whatever their tags are now.
    pub volumes: &'a [Volume],
    /// The cluster's snapshots, and those that its restores have written.
    pub snapshots: &'a [Snapshot],
    pub locks: &'a Locks,
    /// The snapshots that the audit would miss.
    pub promised: &'a BTreeSet<SnapshotId>,
    /// See [`super::keys_written_at`].
    pub keys_written_at: Result<Option<Timestamp>, &'a AwsError>,
    /// The answers to [`Decision::Search`].
    pub searched: &'a BTreeMap<(BackupId, BackupId), bool>,
}

pub enum Decision {
    /// Read this backup, and then decide again.
    Read(Backup),
    /// Find out whether this snapshot's trashcan has later changes than the last backup of an etcd. Then decide again.
    Search { snapshot: Backup, last: Backup },
    /// Delete nothing.
    Refuse(Refusal),
    /// What happens to each snapshot and replaced volume, in the order of deletion.
    Prune(Vec<Item>),
}

/// Why nothing is deleted. The text follows "because".
#[derive(Debug, PartialEq, Eq, strum::Display)]
pub enum Refusal {
    #[strum(to_string = "its backups may be needed.")]
    NotInUse,
    /// The cluster was deleted, and the person hasn't said so.
    #[strum(to_string = "only its last backups are left.")]
    Deleted,
    /// The person has said so, but it isn't true.
    #[strum(to_string = "--deleted is only for a cluster of which no etcd volume and no autoscaling group is left.")]
    NotDeleted,
    #[strum(to_string = "a restore is unfinished.")]
    RestoreUnfinished,
    #[strum(to_string = "a restore has neither used nor deleted its volume {0}.")]
    VolumeWaits(VolumeId),
    #[strum(to_string = "the record of the data that it should have can't be read.")]
    AcceptedUnreadable,
    #[strum(to_string = "it has no good backup.")]
    NoGoodBackup,
    /// With the time of the data in the chosen backup.
    #[strum(to_string = "that would delete data newer than its last good backup.")]
    BackupTooOld(Timestamp),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Item {
    pub id: Resource,
    /// When a snapshot was taken. For a volume, when it was replaced, or when it was created if it is kept.
    #[serde(skip)]
    pub at: Timestamp,
    pub reason: PruneReason,
    /// Whether it has the keys for snapshots that go before it. It must stay if one of them can't be deleted.
    #[serde(skip)]
    pub waits_for_others: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, strum::Display)]
#[serde(untagged)]
pub enum Resource {
    #[strum(to_string = "{0}")]
    Snapshot(SnapshotId),
    #[strum(to_string = "{0}")]
    Volume(VolumeId),
}

/// Why something is deleted or kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, strum::Display)]
#[serde(rename_all = "snake_case")]
pub enum PruneReason {
    #[strum(to_string = "taken by DLM, which will never delete them")]
    Orphaned,
    #[strum(to_string = "replaced by a restore")]
    Replaced,
    #[strum(to_string = "taken by a restore for its rollback")]
    Rollback,
    #[strum(to_string = "written by a restore to create its volumes")]
    Written,

    #[strum(to_string = "the volume is in use, or no restore has replaced it")]
    InUse,
    #[strum(to_string = "within the retention of their schedule")]
    Retained,
    #[strum(to_string = "not as old as --older-than")]
    Recent,
    #[strum(to_string = "locked")]
    Locked,
    #[strum(to_string = "manual, copied, archived or somebody else's")]
    NotOurs,
    #[strum(to_string = "the newest of a root volume, with the cluster's keys")]
    NewestRoot,
    #[strum(to_string = "the last good backup of an earlier Kubernetes cluster, and its keys")]
    OtherCluster,
    #[strum(to_string = "has the keys for a snapshot of main")]
    Keys,
    #[strum(to_string = "may have the last copy of old keys")]
    KeysUnknown,
    #[strum(to_string = "a backup of the volume can't be read")]
    Unreadable,
}

impl Item {
    pub fn is_deleted(&self) -> bool {
        matches!(
            self.reason,
            PruneReason::Orphaned | PruneReason::Replaced | PruneReason::Rollback | PruneReason::Written
        )
    }
}

pub fn decide(request: &Request, facts: &Facts) -> Decision {
    if let Some(refusal) = refusal(request, facts) {
        return Decision::Refuse(refusal);
    }
    let mut items = items(request, facts);
    items.retain(|item| request.only.as_ref().is_none_or(|only| only.contains(&item.id)));
    let roots = Roots::new(facts.snapshots, facts.policies);
    if request.is_deleted {
        return keep_keys(&mut items, &roots, facts).map_or_else(Decision::Read, |()| Decision::Prune(items));
    }
    if request.keeps_promises() {
        keep(&mut items, PruneReason::Retained, facts.promised.iter().cloned().map(Resource::Snapshot));
    }

    let Some((chosen, present)) = facts.chosen.and_then(|chosen| Some((chosen, facts.backups.metadata(chosen)?)))
    else {
        return Decision::Refuse(Refusal::NoGoodBackup);
    };
    keep(&mut items, PruneReason::NewestRoot, resources(roots.at(request.now)));
    let data_at = present.state_at(chosen.at);
    if items.iter().any(|item| item.is_deleted() && item.at >= data_at) {
        return Decision::Refuse(Refusal::BackupTooOld(data_at));
    }

    let deleted = deleted(&items);
    let going = facts.backups.filter(|backup| resource(backup).is_some_and(|id| deleted.contains(&id)));
    if let Some(unread) = next_to_read(&going) {
        return Decision::Read(unread.clone());
    }
    // The last backup of an earlier cluster may stay for another reason, such as its lock.
    for last in [&going, facts.backups].into_iter().flat_map(|backups| last_of_other_clusters(backups, present)) {
        keep(&mut items, PruneReason::OtherCluster, resource(&last).into_iter().chain(resources(roots.at(last.at))));
        // Each later snapshot of a volume has the same trashcan.
        for snapshot in going.all.iter().unique_by(|one| &one.source).filter(|one| one.at > last.at) {
            match facts.searched.get(&(snapshot.id.clone(), last.id.clone())) {
                None => return Decision::Search { snapshot: snapshot.clone(), last },
                Some(true) => keep(&mut items, PruneReason::OtherCluster, resource(snapshot)),
                Some(false) => {}
            }
        }
    }
    // A cluster that was deleted, created again and restored has its old data, but may have new keys.
    if let Ok(Some(at)) = facts.keys_written_at {
        keep(&mut items, PruneReason::OtherCluster, resources(roots.before(at)));
    }
    keep(&mut items, PruneReason::Unreadable, of_unreadable_volumes(&going, facts.snapshots));
    if let Err(unread) = keep_keys(&mut items, &roots, facts) {
        return Decision::Read(unread);
    }
    if facts.keys_written_at.is_err() {
        keep(&mut items, PruneReason::KeysUnknown, resources(roots.all()));
    }
    Decision::Prune(items)
}

/// Why the state of the cluster forbids to delete anything.
fn refusal(request: &Request, facts: &Facts) -> Option<Refusal> {
    if facts.has_unfinished_restore {
        return Some(Refusal::RestoreUnfinished);
    }
    // This shows the restores whose records are on other computers. The volumes of a drill lack the tag.
    if let Some(waiting) = facts.volumes.iter().find(|volume| volume.tags.contains_key(RESTORE_MEMBER)) {
        return Some(Refusal::VolumeWaits(waiting.id.clone()));
    }
    match (&facts.state, request.is_deleted) {
        // An etcd that was emptied would pass for the cluster's own.
        (ClusterState::InUse { .. }, false) if facts.backups.is_accepted_unreadable() => {
            Some(Refusal::AcceptedUnreadable)
        }
        (ClusterState::InUse { .. }, false) | (ClusterState::Deleted(_), true) => None,
        (ClusterState::Deleted(_), false) => Some(Refusal::Deleted),
        (_, true) => Some(Refusal::NotDeleted),
        (_, false) => Some(Refusal::NotInUse),
    }
}

/// Judges each snapshot and each replaced volume by its tags and its age.
///
/// The order lets an interrupted run be repeated. Written snapshots are first, because they are no trace by which a
/// deleted cluster is found. Then the oldest are first, because a later volume shows when they were replaced.
fn items(request: &Request, facts: &Facts) -> Vec<Item> {
    let cluster = &request.cluster;
    let before = request.before.unwrap_or(request.now - LEFTOVERS_KEPT);
    let volumes = BTreeMap::from_iter(facts.volumes.iter().map(|volume| (&volume.id, volume)));
    let newest_snapshots = facts.snapshots.iter().map(|one| (&one.volume_id, one.started)).into_grouping_map().max();
    let last_created = by_member(cluster, facts.volumes).into_values().flatten().map(|volume| volume.created).max();
    let orphans = facts.policies.orphans(facts.snapshots, |id| volumes.get(id).copied());
    let orphans = BTreeMap::from_iter(orphans.into_iter().map(|(snapshot, orphan)| (&snapshot.id, orphan)));

    // When a volume stopped being needed, at the latest. The error says why its snapshots and it must stay.
    let left_at = |id: &VolumeId| {
        let replaced_at = match volumes.get(id) {
            Some(volume) if !volume.is_retired(cluster) => return Err(PruneReason::InUse),
            Some(volume) => {
                let successor = volumes.get(&VolumeId::from(&volume.tags[REPLACED_BY]));
                let last_trace = || newest_snapshots.values().copied().chain([volume.created]).max();
                successor.map(|successor| successor.created).or(last_created).or_else(last_trace)
            }
            None => None,
        };
        let at = replaced_at.max(newest_snapshots.get(id).copied());
        at.filter(|at| *at < before).ok_or(PruneReason::Recent)
    };
    let reason_for = |snapshot: &Snapshot| match origin(snapshot, cluster, facts.policies) {
        None => PruneReason::NotOurs,
        Some(_) if facts.locks.contains_key(&snapshot.id) => PruneReason::Locked,
        Some(_) if snapshot.state == SnapshotState::Pending => PruneReason::Recent,
        // No restore has finished since, so it belongs to a drill, or to a restore that runs elsewhere.
        Some(PruneReason::Written) if !request.is_deleted && last_created < Some(snapshot.started) => {
            PruneReason::NotOurs
        }
        Some(PruneReason::Written) if snapshot.started >= before => PruneReason::Recent,
        Some(PruneReason::Written) => PruneReason::Written,
        Some(PruneReason::Orphaned) if !request.is_deleted => {
            orphans.get(&snapshot.id).map_or(PruneReason::InUse, |orphan| by_retention(snapshot, orphan, request))
        }
        Some(origin) => left_at(&snapshot.volume_id).err().unwrap_or(origin),
    };

    let mut items = Vec::from_iter(facts.snapshots.iter().map(|snapshot| Item {
        id: Resource::Snapshot(snapshot.id.clone()),
        at: snapshot.started,
        reason: reason_for(snapshot),
        waits_for_others: false,
    }));
    for volume in volumes.values().filter(|volume| volume.tags.contains_key(REPLACED_BY)) {
        let (at, reason) =
            left_at(&volume.id).map_or_else(|why| (volume.created, why), |at| (at, PruneReason::Replaced));
        items.push(Item { id: Resource::Volume(volume.id.clone()), at, reason, waits_for_others: false });
    }
    items.sort_by_key(|item| (item.reason != PruneReason::Written, item.at, item.id.clone()));
    items
}

/// Judges a snapshot that DLM will never delete. `--older-than` can only shorten its retention if its schedule is gone.
fn by_retention(snapshot: &Snapshot, orphan: &Orphan, request: &Request) -> PruneReason {
    let is_retained = request.now.duration_since(snapshot.started) <= orphan.retention;
    if is_retained && orphan.has_schedule {
        PruneReason::Retained
    } else if request.before.map_or(is_retained, |before| snapshot.started >= before) {
        PruneReason::Recent
    } else {
        PruneReason::Orphaned
    }
}

/// Why a snapshot may be deleted one day. `None` unless our DLM policy or a restore has made it for this cluster.
fn origin(snapshot: &Snapshot, cluster: &ClusterName, policies: &Policies) -> Option<PruneReason> {
    let tag = |key: &str| snapshot.tags.get(key).map(String::as_str);
    let owner = snapshot.tags.cluster();
    if snapshot.state == SnapshotState::Archived {
        None
    } else if snapshot.is_copy() {
        // A written snapshot has no volume either. If it names an owner, somebody has tagged it to restore from it.
        let is_written = tag(WRITTEN_FOR) == Some(cluster.as_str()) && tag(RESTORE).is_some() && owner.is_none();
        is_written.then_some(PruneReason::Written)
    } else if owner.as_ref() != Some(cluster) {
        None
    } else if tag(DLM_POLICY).is_some() {
        policies.owns(snapshot).then_some(PruneReason::Orphaned)
    } else {
        let is_rollback = tag(RESTORE).is_some() && tag(RESTORE_MEMBER).is_some() && !has_etcd_tag(&snapshot.tags);
        is_rollback.then_some(PruneReason::Rollback)
    }
}

/// Keeps the keys of each volume of `main` of which a snapshot stays. Those of the other volumes go last.
///
/// A node that couldn't boot has no keys, so the run in which etcd last worked stays too. `Err` is a backup to read.
fn keep_keys<'a>(items: &mut [Item], roots: &Roots<'a>, facts: &Facts<'a>) -> Result<(), Backup> {
    let is_of_main = |one: &&Snapshot| one.may_be_of_main() || is_rollback_of_main(one);
    let with_data =
        facts.snapshots.iter().filter(is_of_main).filter(|one| !one.is_copy() && one.state != SnapshotState::Error);
    let going = deleted(items);
    let staying = with_data.clone().filter(|one| !going.contains(&Resource::Snapshot(one.id.clone())));
    keep(items, PruneReason::Keys, resources(roots.of_volumes(staying.clone())));
    // A rollback lacks the tag by which a person may read it, so the volume's other snapshots stand in for it.
    let rolled_back =
        BTreeSet::from_iter(staying.clone().filter(|one| is_rollback_of_main(one)).map(|one| &one.volume_id));
    let standing_in = with_data.clone().filter(|one| rolled_back.contains(&one.volume_id));
    for last in last_with_data(staying.chain(standing_in), facts) {
        let earlier = roots.until(last.at + SAME_CLUSTER_WITHIN);
        match facts.backups.metadata(&last) {
            Some(data) => keep(items, PruneReason::Keys, resources(roots.last_run(worked_until(&last, data, facts)))),
            None if facts.backups.is_unreadable(&last) => keep(items, PruneReason::KeysUnknown, resources(earlier)),
            None if !deleted(items).is_disjoint(&resources(earlier).collect()) => return Err(last),
            None => {}
        }
    }
    let mut of_all = BTreeSet::from_iter(resources(roots.of_volumes(with_data.clone())));
    for last in last_with_data(with_data, facts) {
        let run = facts.backups.metadata(&last).map(|data| roots.last_run(worked_until(&last, data, facts)));
        of_all.extend(resources(run.unwrap_or_default()));
    }
    for item in items.iter_mut() {
        item.waits_for_others = item.is_deleted() && of_all.contains(&item.id);
    }
    items.sort_by_key(|item| item.waits_for_others);
    Ok(())
}

/// For each volume of these snapshots, the backup that shows when etcd last worked on it.
///
/// That is its newest one that isn't damaged. For a volume that is in use, the chosen backup saves a read.
fn last_with_data<'a>(snapshots: impl Iterator<Item = &'a Snapshot>, facts: &Facts) -> Vec<Backup> {
    let completed = snapshots.filter(|one| one.may_be_of_main() && one.state == SnapshotState::Completed);
    let undamaged = completed.map(Backup::of_snapshot).filter(|one| !facts.backups.is_damaged(one));
    let last = undamaged.sorted_by_key(|one| Reverse(one.at)).unique_by(|one| one.source.clone());
    let is_in_use = |one: &Backup| matches!((&facts.state, &one.source), (ClusterState::InUse { volumes, .. }, BackupSource::Volume(id)) if volumes.contains(id));
    last.map(|one| facts.chosen.filter(|_| is_in_use(&one)).cloned().unwrap_or(one)).collect()
}

/// The latest time at which a node's snapshot may have begun while etcd worked. Those of a run begin one by one.
fn worked_until(backup: &Backup, data: &BackupMetadata, facts: &Facts) -> Timestamp {
    let changed_at = facts.backups.changed_at(backup, data);
    if changed_at + RENEWED_WITHIN < backup.at { changed_at } else { backup.at + SAME_CLUSTER_WITHIN }
}

fn resources(snapshots: Vec<&Snapshot>) -> impl Iterator<Item = Resource> {
    snapshots.into_iter().map(|one| Resource::Snapshot(one.id.clone()))
}

/// The next backup to read until the last good one of each Kubernetes cluster on each volume is known.
///
/// That needs the newest and the oldest good one. If they differ, a binary search finds the change.
fn next_to_read(going: &Backups) -> Option<&Backup> {
    let by_volume = going.all.iter().into_group_map_by(|backup| &backup.source);
    by_volume.into_iter().sorted().find_map(|(_, mut backups)| {
        if backups.iter().any(|backup| going.is_unreadable(backup)) {
            return None;
        }
        backups.retain(|backup| !going.is_damaged(backup));
        let mut ends = [*backups.first()?, *backups.last()?].into_iter();
        let is_change = |later: &Backup, earlier: &Backup| {
            going.metadata(later).zip(going.metadata(earlier)).is_some_and(|(one, other)| one.is_other_cluster(other))
        };
        ends.find(|backup| going.metadata(backup).is_none()).or_else(|| going.bisect(&backups, is_change))
    })
}

/// The backup with the newest data of each Kubernetes cluster, except the present one.
///
/// Nothing else protects these after `accept`, or after a loss from before the first check.
fn last_of_other_clusters(going: &Backups, present: &BackupMetadata) -> Vec<Backup> {
    let other_than = |backups: &Backups, own: &BackupMetadata| {
        backups.filter(|backup| backups.metadata(backup).is_some_and(|metadata| own.is_other_cluster(metadata)))
    };
    let mut last = Vec::new();
    let mut others = other_than(going, present);
    while let Next::Take(backup, metadata) = others.newest() {
        last.push(backup.clone());
        others = other_than(&others, metadata);
    }
    last
}

/// The volumes with a backup that can't be read, and all their snapshots. It is unknown whose data they have.
fn of_unreadable_volumes(going: &Backups, snapshots: &[Snapshot]) -> Vec<Resource> {
    let mut found = Vec::new();
    for backup in going.all.iter().filter(|backup| going.is_unreadable(backup)) {
        if let BackupSource::Volume(volume) = &backup.source {
            let of_volume = snapshots.iter().filter(|snapshot| snapshot.volume_id == *volume);
            found.extend(of_volume.map(|snapshot| Resource::Snapshot(snapshot.id.clone())));
            found.push(Resource::Volume(volume.clone()));
        }
    }
    found
}

fn resource(backup: &Backup) -> Option<Resource> {
    backup.id.snapshot().cloned().map(Resource::Snapshot)
}

fn deleted(items: &[Item]) -> BTreeSet<Resource> {
    items.iter().filter(|item| item.is_deleted()).map(|item| item.id.clone()).collect()
}

/// Keeps those of these resources that would be deleted.
fn keep(items: &mut [Item], reason: PruneReason, ids: impl IntoIterator<Item = Resource>) {
    let ids = BTreeSet::from_iter(ids);
    for item in items.iter_mut().filter(|item| item.is_deleted() && ids.contains(&item.id)) {
        item.reason = reason;
    }
}

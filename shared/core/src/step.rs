//! The steps of a restore, and how people are told about them.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;

use serde::{Deserialize, Serialize};

use crate::answer::Progress;
use crate::backup::Backup;
use crate::ids::{EtcdClusterName, InstanceId, MemberKey, SnapshotId, VolumeId};
use crate::restore::{Restore, Stage};
use crate::text::{count, list};

/// A step of a restore, in their usual order. Every step can be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Count these volumes of an earlier restore among the old ones.
    TakeOver(BTreeMap<VolumeId, MemberKey>),
    /// Write snapshots with the new data of these members.
    Write(BTreeSet<MemberKey>),
    /// Read the written snapshot of this member, and compare it with what was sent.
    ReadBack(MemberKey),
    /// Create the volumes of these members.
    Create(BTreeSet<MemberKey>),
    /// Give up the failed snapshots or volumes of these members, and report that.
    ReportFailed(BTreeSet<MemberKey>),
    /// Remove the tag from these new volumes that allows to delete them.
    Keep(BTreeSet<VolumeId>),
    /// Add the `Name` to these new volumes. From now on, `kops update cluster` finds two volumes with the same name, and
    /// stops with an error.
    AddName(BTreeSet<VolumeId>),
    /// Remove the tags from these old volumes by which masters find them.
    Untag(BTreeSet<VolumeId>),
    /// Write to the record which masters to terminate.
    RecordMasters(BTreeSet<InstanceId>),
    /// Terminate these masters. Their autoscaling groups replace them.
    Terminate(BTreeSet<InstanceId>),
    /// Take snapshots of these old volumes, which nobody writes to any more.
    Snapshot(BTreeSet<VolumeId>),
    /// Add all tags to these new volumes. Masters attach them, and etcd starts.
    Tag(BTreeSet<VolumeId>),
    /// Remove the `Name` from these old volumes, and note on them by what they were replaced.
    Retire(BTreeSet<VolumeId>),
    /// Read this backup that kops has made of the restored etcd, to see whether it has the new revision. Then finish.
    Confirm(Backup),
    /// End as done.
    Finish {
        /// The etcd clusters that kops should have backed up by now, but hasn't. If there are none, nobody can tell whether etcd serves.
        silent: BTreeSet<EtcdClusterName>,
    },
    /// End, because a later restore has taken the place of this one.
    GiveUp,
    /// Delete what a cancelled restore has created.
    Delete(Leftovers),
    /// End a cancelled restore. These things could not be deleted.
    End(Leftovers),
    /// Wait for this, and then decide again.
    Wait(Wait),
}

/// What a restore waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// EC2 completes the snapshots of these members.
    Snapshots(BTreeSet<MemberKey>),
    /// EC2 creates the volumes of these members.
    Volumes(BTreeSet<MemberKey>),
    /// EC2 terminates these masters.
    Termination(BTreeSet<InstanceId>),
    /// New masters attach the volumes of these members.
    Attachment(BTreeSet<MemberKey>),
    /// kops backs up these etcd clusters.
    Backups(BTreeSet<EtcdClusterName>),
}

/// The volumes and snapshots of a cancelled restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftovers {
    /// The volumes that it has created.
    pub volumes: BTreeSet<VolumeId>,
    /// The snapshots that it has written.
    pub snapshots: BTreeSet<SnapshotId>,
}

impl Leftovers {
    /// Whether nothing is left.
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.snapshots.is_empty()
    }
}

impl Step {
    /// Whether the step changes something that the cluster uses, or prepares that.
    pub fn touches_cluster(&self) -> bool {
        matches!(
            self.stage(),
            Some(Stage::ReplacingMasters | Stage::StartingEtcd)
        )
    }

    /// The stage that the step belongs to. `None` for the current one.
    pub fn stage(&self) -> Option<Stage> {
        match self {
            Self::Write(_) | Self::ReadBack(_) | Self::Create(_) => Some(Stage::CreatingVolumes),
            Self::Keep(_)
            | Self::AddName(_)
            | Self::Untag(_)
            | Self::RecordMasters(_)
            | Self::Terminate(_)
            | Self::Snapshot(_) => Some(Stage::ReplacingMasters),
            Self::Tag(_) | Self::Retire(_) => Some(Stage::StartingEtcd),
            _ => None,
        }
    }
}

/// Says what a restore is doing.
pub fn progress(restore: &Restore) -> Progress {
    let volumes = restore.volumes.len();
    let masters = restore
        .masters
        .as_ref()
        .unwrap_or(&restore.plan.masters)
        .len();
    let etcd_clusters = restore.plan.etcd_clusters().len();
    let of = |what: &str, left: usize, total: usize| Progress {
        what: what.to_owned(),
        done: total.saturating_sub(left) as u64,
        total: total as u64,
    };
    let transfer = |what: String| {
        let (done, total) = restore.transferred.unwrap_or((0, 1));
        Progress {
            what,
            done: done.min(total),
            total,
        }
    };
    if restore.cancelled.is_some() {
        return of("deleting the new volumes and their snapshots", 1, 1);
    }
    match &restore.step {
        None | Some(Step::TakeOver(_) | Step::Write(_)) => {
            transfer("writing the data to new snapshots".to_owned())
        }
        Some(Step::ReadBack(key)) => transfer(format!("reading back the snapshot of {key}")),
        Some(Step::Create(left) | Step::ReportFailed(left)) => {
            of("asking EC2 for the volumes", left.len(), volumes)
        }
        Some(Step::Keep(_) | Step::AddName(_) | Step::Untag(_) | Step::RecordMasters(_)) => {
            of("hiding the old volumes from the masters", masters, masters)
        }
        Some(Step::Terminate(left)) => of("terminating the old masters", left.len(), masters),
        Some(Step::Snapshot(_)) => of("taking snapshots of the old volumes", 0, masters),
        Some(Step::Tag(_) | Step::Retire(_)) => of("tagging the new volumes", volumes, volumes),
        Some(Step::Confirm(_)) => of(
            "reading kops's backup of the restored etcd",
            0,
            etcd_clusters,
        ),
        Some(Step::Finish { .. } | Step::GiveUp | Step::Delete(_) | Step::End(_)) => {
            of("finishing", 0, 1)
        }
        Some(Step::Wait(Wait::Snapshots(left))) => {
            let done = volumes - left.len();
            let what = format!(
                "EC2 has completed {done} of {volumes} new snapshots. This usually takes a few minutes"
            );
            of(&what, left.len(), volumes)
        }
        Some(Step::Wait(Wait::Volumes(left))) => {
            let what = format!(
                "EC2 has created {} of {volumes} new volumes",
                volumes - left.len()
            );
            of(&what, left.len(), volumes)
        }
        Some(Step::Wait(Wait::Termination(left))) => {
            let what = format!("EC2 is terminating the old masters {}", list(left));
            of(&what, left.len(), masters)
        }
        Some(Step::Wait(Wait::Attachment(left))) => {
            let zones = left.iter().map(|key| &restore.plan.members[key].zone);
            let what = format!(
                "new masters have attached {} of {}. Those in {} usually follow within 5 minutes",
                volumes - left.len(),
                count(volumes, "volume"),
                list(zones.sorted().dedup())
            );
            of(&what, left.len(), volumes)
        }
        Some(Step::Wait(Wait::Backups(left))) => {
            let what = format!(
                "waiting for kops's first backup of {}, which shows that etcd serves",
                list(left)
            );
            of(&what, left.len(), etcd_clusters)
        }
    }
}

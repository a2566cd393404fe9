//! What is remembered about the restores of a cluster.
//!
//! A restore writes each step to the record before it asks AWS to do it, so that another invocation can go on. Records
//! outlive releases: after the first release, a new field needs `#[serde(default)]`.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::backup::{Backup, Facts};
use crate::cluster::{Encryption, Volume, VolumeKind};
use crate::error::{Error, ErrorKind};
use crate::ids::{ClusterName, InstanceId, MemberKey, RestoreId, SnapshotId, VolumeId};
use crate::restore_event::{Action, Event};
use crate::tags::{Tags, is_findable};

/// The number of restores or plans that a record keeps.
const RESTORES_KEPT: usize = 20;

/// What a record is about. Each cluster has one of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Purpose {
    /// The latest restores.
    Restores,
    /// The latest plans that people asked for.
    Plan,
    /// The latest daily check. It is a plan that nobody carries out.
    Check,
}

/// The latest restores or plans of a cluster, or its latest check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub cluster: ClusterName,
    pub purpose: Purpose,
    /// Changes with each write. A write succeeds only if nobody else has written since.
    pub version: Uuid,
    /// Until then, only the invocation that wrote this may work on it.
    pub locked_until: Option<Timestamp>,
    /// Oldest first.
    pub restores: Vec<Restore>,
}

impl Record {
    pub fn new(cluster: ClusterName, purpose: Purpose) -> Self {
        Self {
            cluster,
            purpose,
            version: Uuid::nil(),
            locked_until: None,
            restores: Vec::new(),
        }
    }

    /// The latest restore, plan or check.
    pub fn latest(&self) -> Option<&Restore> {
        self.restores.last()
    }

    /// The latest restore that has got as far as its plan, if it was never done.
    pub fn incomplete(&self) -> Option<&Restore> {
        let mut restores = self.restores.iter();
        let latest = restores.rfind(|restore| !restore.members.is_empty());
        latest.filter(|latest| latest.stage != Stage::Done)
    }

    /// The ids of the Kubernetes clusters that its restores have brought back.
    pub fn restored_clusters(&self) -> BTreeSet<String> {
        let restores = self.restores.iter();
        let done = restores.filter(|restore| restore.stage == Stage::Done);
        done.filter_map(|restore| restore.facts.as_ref()?.kubernetes_id.clone())
            .collect()
    }

    /// Whether an invocation works on it.
    pub fn is_locked(&self, now: Timestamp) -> bool {
        self.locked_until.is_some_and(|until| now < until)
    }

    /// Adds a restore or a plan, which replaces an unfinished one. Earlier checks, and what has found no backup, are dropped.
    pub fn add(&mut self, restore: Restore, now: Timestamp) {
        match self.restores.last_mut() {
            // The lock stays, because an invocation may be in the middle of a step.
            Some(latest) if latest.is_unfinished() => latest.begin(Stage::Replaced, now),
            _ => self.locked_until = None,
        }
        let is_check = self.purpose == Purpose::Check;
        self.restores
            .pop_if(|latest| is_check || latest.stage == Stage::Reading);
        // Without these, the record stays smaller than DynamoDB's limit of 400 KB. The new restore may need the latest ones.
        let planned = self
            .restores
            .iter_mut()
            .filter(|older| !older.members.is_empty());
        for older in planned.rev().skip(1) {
            older.repairs.clear();
            for new in older
                .members
                .values_mut()
                .flat_map(|member| &mut member.new)
            {
                new.tags.clear();
            }
        }
        self.restores.push(restore);
        if self.restores.len() > RESTORES_KEPT {
            self.restores.remove(0);
        }
    }

    pub fn find(&self, id: &RestoreId) -> Option<&Restore> {
        self.restores.iter().find(|restore| restore.id == *id)
    }

    /// The error if neither a restore nor a plan has this id.
    pub fn not_found(&self, id: &RestoreId) -> Error {
        let message = format!(
            "{} has no restore or plan {id}. Only the last {RESTORES_KEPT} restores and plans are kept. To see the \
             latest:\n{}",
            self.cluster,
            Event::new(Action::Status, &self.cluster).command()
        );
        Error::new(ErrorKind::RestoreNotFound, message)
    }
}

/// A restore, or a plan, which is a restore that ends early.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    pub id: RestoreId,
    /// The event that asked for it. For a plan, this is the event that would restore the same without the plan.
    pub event: Event,
    pub started_at: Timestamp,
    pub stage: Stage,
    pub stage_began_at: Timestamp,
    /// Whether it has ever begun to replace the masters.
    pub has_touched_cluster: bool,
    /// What a person must do before it can go on.
    pub problem: Option<Error>,
    /// A temporary error of AWS, and since when it lasts.
    pub failing: Option<(Timestamp, String)>,
    /// Whether people were told that it is overdue.
    pub is_delay_announced: bool,
    /// The backup. `None` until it is chosen. If volumes are copied, this is the newest of their snapshots.
    pub backup: Option<Backup>,
    /// What is in the backup. `None` if volumes are copied.
    pub facts: Option<Facts>,
    /// If volumes are copied: the snapshot of each member.
    pub copies: BTreeMap<MemberKey, SnapshotId>,
    /// The new revision of etcd, and the ids of its members. It is the time of the restore in microseconds since 1970, so
    /// that it is higher than that of any earlier restore.
    pub revision: u64,
    /// The version of etcd that masters start.
    pub etcd_version: String,
    /// Whether new volumes are encrypted. `None` leaves this to the account's settings.
    pub encryption: Option<Encryption>,
    /// The members that get new volumes, or lose theirs. Empty until the restore is planned.
    pub members: BTreeMap<MemberKey, Replacement>,
    /// The masters to terminate. `None` until the old volumes are untagged.
    pub masters: Option<BTreeSet<InstanceId>>,
    /// The snapshots of the old volumes, which were taken when nobody wrote to these any more. `None` if it gets none.
    pub saved: BTreeMap<VolumeId, Option<SnapshotId>>,
    /// What a person must do afterwards about nodes and volumes that have changed since the backup.
    pub repairs: Vec<String>,
    pub warnings: Vec<String>,
}

impl Restore {
    /// A restore or a plan that begins now.
    pub fn new(event: Event, now: Timestamp) -> Self {
        Self {
            id: format!("r-{}", &Uuid::new_v4().simple().to_string()[..12]).into(),
            event,
            started_at: now,
            stage_began_at: now,
            ..Self::default()
        }
    }

    /// The command that goes on with it, or asks about it.
    pub fn command(&self, action: Action) -> String {
        Event::with_id(action, &self.event.cluster, &self.id).command()
    }

    /// Begins a stage, unless it is the current one.
    pub fn begin(&mut self, stage: Stage, now: Timestamp) {
        if self.stage != stage {
            (self.stage, self.stage_began_at) = (stage, now);
        }
        self.has_touched_cluster |= stage == Stage::ReplacingMasters;
    }

    /// The temporary error of AWS, if it has lasted for 5 minutes.
    pub fn long_failure(&self, now: Timestamp) -> Option<&(Timestamp, String)> {
        let failing = self.failing.as_ref();
        failing.filter(|(since, _)| now.duration_since(*since) >= SignedDuration::from_mins(5))
    }

    /// When it was done.
    pub fn finished_at(&self) -> Option<Timestamp> {
        (self.stage == Stage::Done).then_some(self.stage_began_at)
    }

    /// Whether it goes on, or would if it had no problem. If no backup could be chosen, it is over.
    pub fn is_unfinished(&self) -> bool {
        match self.stage {
            Stage::Reading => self.problem.is_none(),
            Stage::CreatingVolumes | Stage::ReplacingMasters | Stage::StartingEtcd => true,
            Stage::Planned | Stage::Done | Stage::Replaced => false,
        }
    }

    /// Whether it goes on by itself.
    pub fn is_running(&self) -> bool {
        self.is_unfinished() && self.problem.is_none()
    }

    /// Whether it is unfinished after 30 minutes. Most restores take 10.
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        self.is_unfinished() && now >= self.started_at + SignedDuration::from_mins(30)
    }

    /// The volumes that members had before.
    pub fn old_volumes(&self) -> impl Iterator<Item = &VolumeId> {
        self.members.values().flat_map(|member| &member.old)
    }

    /// The volumes that it has created.
    pub fn new_volumes(&self) -> impl Iterator<Item = &VolumeId> {
        self.members.values().filter_map(Replacement::new_id)
    }

    /// The volumes that it has created or will create, by member.
    pub fn planned_volumes(&self) -> impl Iterator<Item = (&MemberKey, &NewVolume)> {
        let members = self.members.iter();
        members.filter_map(|(key, member)| Some((key, member.new.as_ref()?)))
    }

    /// Whether this is one of its old or new volumes.
    pub fn has_volume(&self, id: &VolumeId) -> bool {
        self.old_volumes().chain(self.new_volumes()).contains(id)
    }

    /// Whether masters would attach a volume for one of the restored etcd clusters.
    pub fn masters_find(&self, volume: &Volume) -> bool {
        let mut members = self.members.keys();
        members.any(|key| is_findable(&self.event.cluster, &key.etcd_cluster, &volume.tags))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// A backup is being chosen and read.
    #[default]
    Reading,
    /// It is a plan, and ends here.
    Planned,
    /// The data is written, and EC2 creates volumes with it.
    CreatingVolumes,
    /// The old volumes are untagged and the masters terminated.
    ReplacingMasters,
    /// The new volumes get the tags by which masters find them.
    StartingEtcd,
    /// The cluster uses the new volumes.
    Done,
    /// Another restore has begun before this one was done.
    Replaced,
}

/// The replacement of a member's volume by another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The availability zone of the new volume, or of the old one if there is no new one.
    pub zone: String,
    /// The volume that the member had. There are several if this restore replaces an unfinished one.
    pub old: Vec<VolumeId>,
    /// The volume that the member gets. `None` if it gets none.
    pub new: Option<NewVolume>,
}

impl Replacement {
    /// The id of the new volume, if it exists.
    pub fn new_id(&self) -> Option<&VolumeId> {
        self.new.as_ref()?.id.as_ref()
    }
}

/// A volume that a restore creates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVolume {
    /// The snapshot from which it is created. `None` until that is written.
    pub snapshot: Option<SnapshotId>,
    /// `None` until it is created.
    pub id: Option<VolumeId>,
    pub kind: VolumeKind,
    /// Its tags while the cluster uses it.
    pub tags: Tags,
    /// The rate at which EC2 loads the volume from the snapshot, in MiB/s.
    pub initialization_rate: Option<i32>,
    /// EC2 returns the same volume for the same token, however often the call is repeated.
    pub client_token: Uuid,
    /// When it or its snapshot was last asked for. EC2 may not show them at once.
    pub changed_at: Timestamp,
}

//! A restore: a plan, and how far it has been applied.
//!
//! An event asks for a [`Plan`]. A [`Restore`] applies one, [`Step`] by step. What people must know is a
//! [`Warning`] or a [`Problem`].

mod check;
mod hold;
mod idle;
mod keysets;
mod obstacle;
mod plan;
mod problem;
mod step;
mod warning;

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::check::Check;
pub use self::hold::Hold;
pub use self::idle::IdleEnd;
pub use self::keysets::Keysets;
pub use self::obstacle::{Duplicate, Obstacle};
pub use self::plan::{DataToWrite, Drift, MovedVolume, NewVolume, Plan, Replacement};
pub use self::problem::{Outdated, Problem};
pub use self::step::{Leftovers, Stage, Step, Wait};
pub use self::warning::Warning;
use crate::backup::{Accepted, Backup};
use crate::error::AwsError;
use crate::format::Truncated;
use crate::ids::{InstanceId, MemberKey, RestoreId, SnapshotId, VolumeId};
use crate::record::Record;
use crate::state::ClusterState;

/// A restore ends after this time without progress. Otherwise it could overwrite a working cluster a month later.
pub const IDLE_MAX: SignedDuration = SignedDuration::from_hours(2);
/// Most restores take 10 minutes.
const OVERDUE_AFTER: SignedDuration = SignedDuration::from_mins(30);
/// After this time, a temporary error of AWS is shown, and a restore does without what it doesn't need.
const LONG_OUTAGE: SignedDuration = SignedDuration::from_mins(5);

/// A plan and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    pub plan: Plan,
    /// Whether it is cancelled just before it would touch the cluster.
    pub is_drill: bool,
    /// When it began. Of two restores of a cluster, the later one wins.
    pub started_at: Timestamp,
    /// The ARN of whoever has begun it, as the caller has reported it.
    pub started_by: Option<String>,
    pub stage: Stage,
    /// When the stage began. If the restore is over, this is its end.
    pub stage_began_at: Timestamp,
    /// When it began the stage `starting_etcd`. The old etcd had stopped by then.
    pub etcd_started_at: Option<Timestamp>,
    /// The step that it is taking. It is saved before AWS is asked to do anything.
    pub step: Option<Step>,
    /// When it last began another step, or when a transfer last moved on.
    pub progressed_at: Timestamp,
    /// The bytes that the step has sent or received, and the number of all.
    pub transferred: Option<(u64, u64)>,
    /// Whether it has ever begun to replace the control-plane nodes.
    pub has_touched_cluster: bool,
    /// Why and when it was cancelled. It is only over when it has deleted what it has created.
    pub cancelled: Option<(CancelReason, Timestamp)>,
    /// The ARN of whoever has cancelled it, as the caller has reported it.
    pub cancelled_by: Option<String>,
    /// What a person must solve before it can resume.
    pub problem: Option<Problem>,
    /// Since when AWS answers with a temporary error, and the latest one.
    pub outage: Option<(Timestamp, AwsError)>,
    /// Whether people were told that it is overdue.
    pub is_delay_announced: bool,
    /// The new revision of etcd.
    ///
    /// It is a time in microseconds since 1970, so it is higher than that of any earlier restore.
    pub revision: u64,
    /// How far the new volume of each member is.
    pub volumes: BTreeMap<MemberKey, Creation>,
    /// Old volumes that aren't in the plan: those of earlier restores, and its own that have failed.
    pub taken_over: BTreeMap<VolumeId, MemberKey>,
    /// The control-plane nodes to terminate. `None` until the old volumes are untagged.
    pub control_plane_nodes: Option<BTreeSet<InstanceId>>,
    /// The autoscaling groups that had no control-plane node when it last waited for new ones.
    pub empty_groups: Truncated<String, 10>,
    /// The snapshot of each old volume of `main`. `None` if EC2 has refused it.
    pub rollback: BTreeMap<VolumeId, Option<SnapshotId>>,
    /// What has changed in EC2 since the backup, as of the time when the data was written.
    pub drift: Drift,
    /// Whether kops has backed up the restored etcd. `None` until that is known, and if nobody can tell.
    pub healthy: Option<bool>,
    /// Whether it has read kops's first backup of the restored etcd, or has tried to.
    pub has_read_backup: bool,
    /// The warnings beside those of the plan.
    pub warnings: Vec<Warning>,
}

/// Why a restore was cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CancelReason {
    /// A person has asked for it.
    Asked,
    /// It has made no progress for two hours.
    Idle,
    /// It is a drill, and its next step would touch the cluster.
    DrillPassed,
    /// It is a drill, and has a problem.
    DrillFailed,
}

/// How far a new volume is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Creation {
    /// The snapshot from which it is created. `None` until that is written.
    pub snapshot: Option<SnapshotId>,
    /// What was written to the snapshot, until it has been read back.
    pub unverified: Option<Checksums>,
    /// `None` until the volume is created.
    pub id: Option<VolumeId>,
    /// Whether to ask EC2 to load the volume at a high rate. The account's quota for that may be used up.
    pub has_initialization_rate: bool,
    /// Makes `CreateVolume` idempotent: EC2 returns the same volume for the same token.
    pub client_token: Uuid,
    /// When it or its snapshot was last asked for. EC2 may not show them at once.
    pub asked_at: Timestamp,
    /// When EC2 last showed the volume while the restore waited for the new volumes.
    pub shown_at: Option<Timestamp>,
    /// How many snapshots were begun for it since a write last succeeded or stopped the restore.
    pub writes: u32,
}

/// The SHA-256 checksums of a written snapshot, in hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksums {
    /// That of etcd's database.
    pub database: String,
    /// That of all blocks.
    pub blocks: String,
}

fn revision_at(time: Timestamp) -> u64 {
    time.as_microsecond().unsigned_abs()
}

/// The drills that a record keeps: the latest conclusive one, and those that the journal may still lack at a time.
///
/// Each scan reads all records, so the others would only cost money.
pub fn reported_drills(drills: Vec<Restore>, at: Timestamp) -> Vec<Restore> {
    let mut kept = Vec::from_iter(drills.into_iter().filter(Restore::is_conclusive));
    let latest = kept.pop();
    kept.retain(|drill| at < drill.stage_began_at + SignedDuration::from_hours(1));
    kept.into_iter().chain(latest).collect()
}

impl Restore {
    pub fn new(plan: Plan, now: Timestamp) -> Self {
        let volumes = plan.new_volumes().map(|(key, new)| {
            let creation = Creation {
                snapshot: new.copy_of.clone(),
                unverified: None,
                id: None,
                has_initialization_rate: true,
                client_token: Uuid::new_v4(),
                asked_at: now,
                shown_at: None,
                writes: 0,
            };
            (key.clone(), creation)
        });
        let of_backup = plan.metadata().map_or(0, |metadata| metadata.revision);
        Self {
            is_drill: false,
            started_at: now,
            started_by: None,
            stage: Stage::CreatingVolumes,
            stage_began_at: now,
            etcd_started_at: None,
            step: None,
            progressed_at: now,
            transferred: None,
            has_touched_cluster: false,
            cancelled: None,
            cancelled_by: None,
            problem: None,
            outage: None,
            is_delay_announced: false,
            revision: revision_at(now).max(of_backup.saturating_add(1)),
            volumes: volumes.collect(),
            taken_over: BTreeMap::new(),
            control_plane_nodes: None,
            empty_groups: Truncated::default(),
            rollback: BTreeMap::new(),
            drift: Drift::default(),
            healthy: None,
            has_read_backup: false,
            warnings: Vec::new(),
            plan,
        }
    }

    /// The id of its plan.
    pub fn id(&self) -> &RestoreId {
        &self.plan.id
    }

    /// Notes the step that it takes next. A step that is only repeated is no progress.
    pub fn begin_step(&mut self, step: &Step, now: Timestamp) {
        if self.step.as_ref() != Some(step) {
            self.step = Some(step.clone());
            self.progressed_at = now;
        }
        // If somebody tags an old volume after etcd has started, removing those tags doesn't repeat the stage.
        if !(self.stage == Stage::StartingEtcd && step.touches_cluster()) {
            self.begin_stage(step.stage().unwrap_or(self.stage), now);
        }
    }

    /// Begins a stage, unless it is the current one.
    pub fn begin_stage(&mut self, stage: Stage, now: Timestamp) {
        if self.stage != stage {
            self.stage = stage;
            self.stage_began_at = now;
            self.etcd_started_at = (stage == Stage::StartingEtcd).then_some(now).or(self.etcd_started_at);
        }
        self.has_touched_cluster |= stage == Stage::ReplacingControlPlane;
    }

    /// Cancels it. Unless it has touched the cluster, its next steps delete what it has created.
    pub fn cancel(&mut self, reason: CancelReason, now: Timestamp) {
        self.cancelled.get_or_insert((reason, now));
        if self.has_touched_cluster {
            self.begin_stage(Stage::Cancelled, now);
        }
    }

    /// Gives up failed snapshots and volumes, so that the next attempt creates new ones.
    ///
    /// If etcd has started, all members begin anew. One that has lost its data would confuse the others.
    pub fn give_up_volumes(&mut self, failed: &BTreeSet<MemberKey>, now: Timestamp) {
        let has_started = self.stage == Stage::StartingEtcd;
        let is_affected = |key: &MemberKey| has_started || failed.contains(key);
        for (key, new) in self.volumes.iter_mut().filter(|(key, _)| is_affected(key)) {
            if self.plan.data.is_some() && (has_started || new.id.is_none()) {
                new.snapshot = None;
            }
            if let Some(id) = new.id.take() {
                self.taken_over.insert(id, key.clone());
            }
            new.client_token = Uuid::new_v4();
            new.shown_at = None;
        }
        // A control-plane node that had such a volume doesn't look for another one.
        self.control_plane_nodes = None;
        if has_started {
            self.revision = self.revision.max(revision_at(now));
            self.healthy = None;
            self.has_read_backup = false;
        }
    }

    /// Ends a cancelled restore. `error` says why something is left.
    pub fn end(&mut self, left: Leftovers, error: Option<AwsError>, now: Timestamp) {
        if !left.is_empty() {
            self.warnings.push(Warning::NotDeleted(left, error));
        }
        match self.cancelled {
            Some((CancelReason::DrillPassed, _)) => self.begin_stage(Stage::Done, now),
            _ => self.begin_stage(Stage::Cancelled, now),
        }
    }

    /// Whether it has begun, and isn't over.
    pub fn is_unfinished(&self) -> bool {
        self.stage.is_unfinished()
    }

    /// Whether it continues by itself.
    pub fn is_running(&self) -> bool {
        self.is_unfinished() && (self.problem.is_none() || self.cancelled.is_some())
    }

    /// Whether a drill shows if a restore would work. One that somebody has cancelled doesn't.
    ///
    /// Nor does one with options: with `copy`, for example, it passes although no volume can be written.
    pub fn is_conclusive(&self) -> bool {
        !self.is_unfinished()
            && !matches!(self.cancelled, Some((CancelReason::Asked, _)))
            && self.plan.event.options().is_empty()
    }

    /// Whether it has ended without deleting all that it has created.
    pub fn has_leftovers(&self) -> bool {
        self.warnings.iter().any(|warning| matches!(warning, Warning::NotDeleted(..)))
    }

    /// Whether it has made no progress for two hours, so that it must take no further step.
    pub fn is_idle(&self, now: Timestamp) -> bool {
        self.is_unfinished() && now >= self.progressed_at + IDLE_MAX
    }

    /// Whether it is unfinished after 30 minutes.
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        self.is_unfinished() && now >= self.started_at + OVERDUE_AFTER
    }

    /// The temporary error of AWS, if it has lasted for 5 minutes.
    pub fn long_outage(&self, now: Timestamp) -> Option<&(Timestamp, AwsError)> {
        self.outage.as_ref().filter(|(since, _)| now >= *since + LONG_OUTAGE)
    }

    pub fn done_at(&self) -> Option<Timestamp> {
        (self.stage == Stage::Done).then_some(self.stage_began_at)
    }

    /// Whether it has gone back on purpose, to a time before this backup.
    pub fn has_discarded(&self, backup: &Backup) -> bool {
        let went_back_to = self.plan.event.selector().at().unwrap_or(self.plan.backup.at);
        !self.plan.event.wants_newest() && went_back_to < backup.at && backup.at < self.started_at
    }

    /// How long a drill has taken until all volumes were available. `None` unless it has passed.
    pub fn drill_seconds(&self) -> Option<i64> {
        let (reason, at) = self.cancelled?;
        (reason == CancelReason::DrillPassed).then(|| at.duration_since(self.plan.began_at).as_secs())
    }

    /// The volumes that it replaces.
    pub fn old_volumes(&self) -> impl Iterator<Item = &VolumeId> {
        self.plan.old_volumes().chain(self.taken_over.keys())
    }

    /// The volumes that it has created.
    pub fn new_volumes(&self) -> impl Iterator<Item = &VolumeId> {
        self.volumes.values().filter_map(|new| new.id.as_ref())
    }

    /// The new volume of a member, if it exists.
    pub fn new_volume(&self, key: &MemberKey) -> Option<&VolumeId> {
        self.volumes.get(key)?.id.as_ref()
    }

    /// The new volumes of these members: what the plan says about each, and how far it is.
    pub fn creations(&mut self, members: &BTreeSet<MemberKey>) -> Vec<(&MemberKey, &NewVolume, &mut Creation)> {
        let all = self.volumes.iter_mut();
        let planned = |key| self.plan.members.get(key)?.new.as_ref();
        all.filter(|(key, _)| members.contains(key))
            .filter_map(|(key, creation)| Some((key, planned(key)?, creation)))
            .collect()
    }

    /// Ends it as done, because the cluster has come back on the new volumes while nobody worked on it.
    pub fn finish_late(&mut self) {
        self.problem = None;
        self.stage = Stage::Done;
        self.stage_began_at = self.progressed_at;
    }

    /// Whether the cluster runs on the volumes that it has created.
    pub fn is_in_use(&self, state: &ClusterState) -> bool {
        matches!(state, ClusterState::InUse { volumes, .. } if volumes.iter().all(|id| self.new_volumes().contains(id)))
    }

    /// Whether this is one of its old or new volumes.
    pub fn has_volume(&self, id: &VolumeId) -> bool {
        self.old_volumes().chain(self.new_volumes()).contains(id)
    }
}

impl Record<Restore> {
    pub fn find(&self, id: &RestoreId) -> Option<&Restore> {
        self.entries.iter().find(|restore| restore.id() == id)
    }

    /// The restore that has begun and isn't over. Only the latest one can be unfinished.
    pub fn unfinished(&self) -> Option<&Restore> {
        self.latest().filter(|latest| latest.is_unfinished())
    }

    /// The restores that are done, the oldest first.
    pub fn done(&self) -> impl DoubleEndedIterator<Item = &Restore> {
        self.entries.iter().filter(|restore| restore.stage == Stage::Done)
    }

    /// The accepted cluster: that of the last finished restore of known data, unless the stored choice is later.
    ///
    /// Whoever restores wants that data, whatever was there before. With `copy`, nobody knows which data it is.
    pub fn accepted(&self, stored: Option<Accepted>) -> Option<Accepted> {
        let chosen = |restore: &Restore| {
            Some(Accepted::new(restore.etcd_started_at.or(restore.done_at())?, restore.plan.metadata()?))
        };
        match self.done().rev().find_map(chosen) {
            Some(restored) if stored.as_ref().is_none_or(|stored| stored.since < restored.since) => {
                Some(restored.replacing(stored))
            }
            _ => stored,
        }
    }

    /// Adds a restore, which replaces an unfinished one.
    pub fn begin(&mut self, restore: Restore, now: Timestamp) {
        if let Some(unfinished) = self.entries.last_mut().filter(|last| last.is_unfinished()) {
            // The lease stays, because an invocation may be in the middle of a step.
            unfinished.begin_stage(Stage::Replaced, now);
        }
        self.add(restore);
    }

    /// Whether the unfinished restore must end, because it has made no progress for two hours.
    pub fn is_idle(&self, now: Timestamp) -> bool {
        !self.is_leased(now) && self.latest().is_some_and(|latest| latest.is_idle(now))
    }

    /// Whether the schedule must work on it: to resume it, or to end it.
    pub fn needs_work(&self, now: Timestamp) -> bool {
        self.is_idle(now) || !self.is_leased(now) && self.latest().is_some_and(Restore::is_running)
    }
}

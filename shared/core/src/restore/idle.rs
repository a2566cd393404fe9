//! How a restore ends that has made no progress for two hours. It starts nothing any more.
//!
//! Without a stack, only the next restore writes that end to the record. So `status`, `prune`, `accept` and the audit all ask here.

use std::collections::BTreeSet;

use itertools::Itertools;
use jiff::Timestamp;

use super::{CancelReason, Leftovers, Restore, Stage, Step};
use crate::cluster::Volume;
use crate::cluster::tags::{RESTORE, WRITTEN_FOR, owner};
use crate::state::{ClusterState, Uncertainty};

pub enum IdleEnd {
    /// The cluster has come back on the new volumes meanwhile.
    Done,
    /// The same, but this step must still retire the old volumes.
    DoneAfter(Step),
    Cancelled,
}

impl Restore {
    /// Changes an idle restore to how it will end. This saves nothing. `volumes` are those of its cluster.
    pub fn foresee_end(&mut self, volumes: &[Volume], state: &ClusterState, now: Timestamp) {
        // While etcd starts, only the cluster shows how it ends.
        if self.stage == Stage::StartingEtcd && matches!(state, ClusterState::Unknown(Uncertainty::Aws(_))) {
            return;
        }
        match self.idle_end(volumes, state) {
            IdleEnd::Done => self.finish_late(),
            // It stays unfinished, because somebody must resume it for that step.
            IdleEnd::DoneAfter(_) => self.problem = None,
            IdleEnd::Cancelled => {
                self.cancel(CancelReason::Idle, now);
                self.end(Leftovers::default(), None, now);
            }
        }
    }

    pub fn idle_end(&self, volumes: &[Volume], state: &ClusterState) -> IdleEnd {
        if self.stage != Stage::StartingEtcd || !self.is_in_use(state) {
            return IdleEnd::Cancelled;
        }
        match self.start_etcd(volumes) {
            None => IdleEnd::Done,
            Some(retire @ Step::Retire(_)) => IdleEnd::DoneAfter(retire),
            Some(_) => IdleEnd::Cancelled,
        }
    }

    /// The next step until control-plane nodes and kops only find the new volumes.
    pub fn start_etcd(&self, volumes: &[Volume]) -> Option<Step> {
        let ids_where = |condition: &dyn Fn(&&Volume) -> bool| {
            let ids = BTreeSet::from_iter(volumes.iter().filter(condition).map(|volume| volume.id.clone()));
            (!ids.is_empty()).then_some(ids)
        };
        let is_hidden = |new: &Volume| !self.plan.control_plane_finds(new) || new.tags.contains_key(RESTORE);
        if let Some(hidden) = ids_where(&|one| self.new_volumes().contains(&one.id) && is_hidden(one)) {
            return Some(Step::Tag(hidden));
        }
        // Only a `Name` in kops's format counts. Otherwise a tool that names every volume would keep this from ending.
        let is_found = |old: &Volume| {
            owner(&old.tags).is_some() || [RESTORE, WRITTEN_FOR].iter().any(|key| old.tags.contains_key(*key))
        };
        ids_where(&|one| self.old_volumes().contains(&one.id) && is_found(one)).map(Step::Retire)
    }
}

//! The option `copy`: if the data can't be read or written, each member gets a volume from its own snapshot.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::backup::{Backup, Backups};
use etcd_backup_core::cluster::{Snapshot, SnapshotState, clusters};
use etcd_backup_core::event::Event;
use etcd_backup_core::ids::MemberKey;
use etcd_backup_core::problem::Problem;
use etcd_backup_core::warning::{Doubtful, Warning};
use itertools::Itertools;

use crate::tags::Origin;

type Copies = BTreeMap<MemberKey, Snapshot>;

/// Each member's newest completed snapshot that the event allows.
pub fn newest(event: &Event, snapshots: &[Snapshot]) -> Copies {
    let allowed = snapshots.iter().filter(|snapshot| {
        let is_early_enough = event.at.is_none_or(|at| snapshot.started <= at);
        is_early_enough && snapshot.state == SnapshotState::Completed
    });
    let etcd = clusters(&[], allowed)
        .remove(&event.cluster)
        .unwrap_or_default();
    let of_members = etcd.snapshots.into_iter();
    of_members
        .map(|(key, newest_first)| (key, newest_first[0].clone()))
        .collect()
}

/// The snapshots that a restore has taken of the old volumes, by member. It takes that of a member's original volume first.
pub fn of_way_back(snapshots: Vec<Snapshot>) -> Copies {
    let first_last = snapshots
        .into_iter()
        .sorted_by_key(|snapshot| snapshot.started)
        .rev();
    first_last
        .filter_map(|snapshot| Some((Origin::of(&snapshot.tags)?.member, snapshot)))
        .collect()
}

/// What is known against these snapshots, because somebody has read them before.
pub fn warnings(copies: &Copies, backups: &Backups) -> Vec<Warning> {
    let of_main = backups_of_main(copies);
    let unusable = backups
        .filter(|backup| of_main.contains(backup))
        .unusable(None);
    let not_good = (!unusable.is_empty()).then_some(Warning::CopiesNotGood(unusable));
    let doubtful = of_main
        .into_iter()
        .find(|backup| backups.is_doubtful(backup));
    let doubtful = doubtful.map(|backup| {
        Warning::Doubtful(Doubtful {
            backup,
            earlier: None,
            is_rival: false,
        })
    });
    not_good.into_iter().chain(doubtful).collect()
}

/// Checks that most members of `main` have a snapshot. Returns the newest of these, which counts as the backup, and warnings.
pub fn check(
    copies: &Copies,
    members: &BTreeSet<MemberKey>,
) -> Result<(Backup, Vec<Warning>), Problem> {
    let (with, without): (Vec<_>, Vec<_>) = members
        .iter()
        .cloned()
        .partition(|key| copies.contains_key(key));
    let of_main = |keys: &[MemberKey]| keys.iter().filter(|key| key.is_main()).count();
    let newest = backups_of_main(copies)
        .into_iter()
        .max_by_key(|backup| backup.at);
    let Some(backup) = newest.filter(|_| of_main(&with) > of_main(&without)) else {
        return Err(Problem::TooFewCopies(without));
    };
    let incomplete = (!without.is_empty()).then_some(Warning::NoCopy(without));
    Ok((
        backup,
        [Warning::Copies].into_iter().chain(incomplete).collect(),
    ))
}

fn backups_of_main(copies: &Copies) -> Vec<Backup> {
    let of_main = copies.iter().filter(|(key, _)| key.is_main());
    of_main
        .map(|(_, snapshot)| Backup::of_snapshot(snapshot))
        .collect()
}

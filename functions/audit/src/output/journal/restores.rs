//! Brings the journal's restores of a cluster up to date.
//!
//! A restore is in the entry of the day on which it began, and of each later day until its result is known.

use std::collections::BTreeMap;

use etcd_backup_core::restore::Stage;
use jiff::civil::Date;

use crate::facts::cluster::AuditedCluster;
use crate::memory::journal::{RestoreEntry, RestoreResult};
use crate::model::source::Source::Records;
use crate::rules::Results;
use crate::rules::evidence::is_back;
use crate::track::Context;
use etcd_backup_core::day::day_of;

/// A restore, and the last day that must have it.
pub type Dated = (RestoreEntry, Date);

/// The restores in the records, and one that only the volumes show.
///
/// One is done if it has seen a healthy etcd, or if the cluster is back on its volumes, as for RESOLVED.
pub fn of_cluster(context: &Context, results: &Results, cluster: &AuditedCluster) -> Vec<RestoreEntry> {
    let (all, is_back) = (&cluster.restores.entries, || is_back(context, results, cluster));
    let recorded = all.iter().map(|restore| RestoreEntry {
        id: Some(restore.id().to_string()),
        started_at: restore.started_at,
        result: match restore.stage {
            Stage::Done if restore.healthy == Some(true) => RestoreResult::Done,
            Stage::Done if restore.is_in_use(cluster.health.state()) && is_back() => RestoreResult::Done,
            Stage::Done => RestoreResult::Unproven,
            _ if restore.is_unfinished() => RestoreResult::Unfinished,
            _ => RestoreResult::GivenUp,
        },
        started_by: restore.started_by.clone(),
        data_at: Some(
            restore.plan.metadata().map_or(restore.plan.backup.at, |data| data.state_at(restore.plan.backup.at)),
        ),
        ended_at: (!restore.is_unfinished()).then_some(restore.stage_began_at),
    });
    let is_recorded = all.iter().flat_map(|restore| restore.new_volumes()).any(|id| {
        let mut volumes = cluster.etcd.volumes_of_main();
        volumes.any(|volume| volume.id == *id)
    });
    let other = cluster.etcd.restored_at().filter(|_| context.account.has(Records) && !is_recorded);
    let other = other.map(|started_at| {
        let result = if is_back() { RestoreResult::Done } else { RestoreResult::Unproven };
        RestoreEntry { started_at, result, ..RestoreEntry::default() }
    });
    recorded.chain(other).collect()
}

/// The restores that this audit sees, except those that the journal knows to be done. `recorded` has the oldest day first.
pub fn update<'a>(
    recorded: impl Iterator<Item = &'a RestoreEntry>,
    seen: Vec<RestoreEntry>,
    today: Date,
) -> Vec<Dated> {
    let results = BTreeMap::from_iter(recorded.map(|one| (one.started_at, one.result)));
    let has_new_volumes = |one: &&RestoreEntry| matches!(one.result, RestoreResult::Done | RestoreResult::Unproven);
    let finished = Vec::from_iter(seen.iter().filter(has_new_volumes).map(|one| one.started_at));
    let listed = seen.into_iter().filter_map(|one| {
        // Nothing can prove a restore once a later one has replaced its volumes.
        let replaced_at = finished.iter().copied().filter(|at| *at > one.started_at).min();
        let until = match results.get(&one.started_at) {
            Some(RestoreResult::Done) => return None,
            Some(RestoreResult::Unfinished | RestoreResult::Unproven) => replaced_at.map_or(today, day_of),
            Some(RestoreResult::GivenUp) | None => day_of(one.started_at),
        };
        Some((one, until))
    });
    listed.collect()
}

pub fn add_to_day(restores: &mut Vec<RestoreEntry>, all: &[Dated], day: Date) {
    let of_day = all.iter().filter(|(one, until)| (day_of(one.started_at)..=*until).contains(&day));
    *restores = RestoreEntry::joined(restores.iter().chain(of_day.map(|(one, _)| one)));
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;
    use etcd_backup_core::day::{days, start_of};

    #[test]
    fn a_later_restore_ends_an_unproven_one() {
        let [first, second, today] = [1, 2, 9].map(|day| jiff::civil::date(2026, 11, day));
        let restore = |day, result| RestoreEntry { started_at: start_of(day), result, ..RestoreEntry::default() };
        let unproven = restore(first, RestoreResult::Unproven);
        for (result, expected) in [(RestoreResult::Done, second), (RestoreResult::GivenUp, today)] {
            let listed = update([&unproven].into_iter(), vec![unproven.clone(), restore(second, result)], today);
            assert_eq!(listed[0], (unproven.clone(), expected));
        }
    }

    /// Each word is a day, and each letter an audit that sees the restore of the first day as `d`one, `g`iven up,
    /// `u`nfinished or un`p`roven, or doesn't see it: `-`. An audit may change its own day, and the one before.
    #[test]
    fn a_restore_is_recorded_until_its_result_is_known() {
        let first = jiff::civil::date(2026, 11, 1);
        for (audits, expected) in [
            ("ud d", "done; "),
            ("ug g", "given up; "),
            ("u u u d d", "unfinished; unfinished; done; done; "),
            ("p -p pd", "unproven; done; done"),
            // The cluster is down again, also long after its restore.
            ("pdp p p p", "done; ; ; "),
            // Its volumes are lost before an audit has seen it work.
            ("p - -", "unproven; ; "),
            ("- d", "done; "),
        ] {
            let mut journal: Vec<(Date, Vec<RestoreEntry>)> = Vec::new();
            for (today, letters) in days(first, Date::MAX).zip(audits.split(' ')) {
                journal.push((today, Vec::new()));
                let yesterday = journal.len().saturating_sub(2);
                let open = &mut journal[yesterday..];
                for letter in letters.chars() {
                    let result = match letter {
                        'd' => RestoreResult::Done,
                        'g' => RestoreResult::GivenUp,
                        'u' => RestoreResult::Unfinished,
                        _ => RestoreResult::Unproven,
                    };
                    let seen = (letter != '-').then(|| RestoreEntry {
                        started_at: start_of(first),
                        result,
                        ..RestoreEntry::default()
                    });
                    let all = update(open.iter().flat_map(|(_, own)| own), Vec::from_iter(seen), today);
                    open.iter_mut().for_each(|(day, own)| add_to_day(own, &all, *day));
                }
            }
            let found = journal.iter().map(|(_, own)| own.iter().map(|one| one.result).join(",")).join("; ");
            assert_eq!(found, expected, "{audits}");
        }
    }
}

//! Tests the choice of a backup, and which backups are doubtful.

use std::collections::BTreeMap;

use itertools::Itertools;
use jiff::ToSpan;

use super::*;

const NOW: Timestamp = Timestamp::constant(1_795_332_600, 0);

/// Daily backups, newest first, of several sources that are separated by spaces.
///
/// `A`, `B` and `C` are good and belong to the Kubernetes cluster with this id. `a` is the same with data that is 10
/// days old, and `f` is a faulty `A`. `x` is damaged, `!` can't be read, `?` was never read, `p` is pending, and
/// `-` doesn't exist. `e` has no `kube-system`.
fn backups(sources: &str) -> Backups {
    let mut all = Vec::new();
    let mut known = BTreeMap::new();
    for (source, backups) in (0_i64..).zip(sources.split(' ')) {
        for (day, backup) in (0_i64..).zip(backups.chars()) {
            let id = BackupId::Snapshot(format!("{source}-{day}").into());
            let at = NOW - (24 * day).hours() - source.minutes();
            let metadata = |age: i64| {
                let cluster = if matches!(backup, 'B' | 'C') { u64::from(backup) } else { 1 };
                let data_at = at - (24 * age).hours() - 5.seconds();
                Verification::Good(BackupMetadata {
                    data_at,
                    has_leases: true,
                    revision: data_at.as_second() as u64,
                    kubernetes_id: Some(cluster.to_string()),
                    member_ids: vec![cluster],
                    fault: (backup == 'f').then_some(Fault::Corrupt),
                    ..BackupMetadata::default()
                })
            };
            let verification = match backup {
                '-' => continue,
                '?' | 'p' => None,
                'e' => Some(Verification::Damaged(Reason::NoKubernetes(Vec::new()))),
                'x' => Some(Verification::Damaged("a reason".to_owned().into())),
                '!' => Some(Verification::Unreadable("a reason".to_owned().into())),
                'a' => Some(metadata(10)),
                _ => Some(metadata(0)),
            };
            known.extend(verification.map(|verification| (id.clone(), verification)));
            let member = Some(source.to_string().into());
            let source = BackupSource::Volume(source.to_string().into());
            let is_pending = backup == 'p';
            all.push(Backup { id, at, source, member, is_pending });
        }
    }
    let mut backups = Backups { known, ..Backups::default() };
    backups.add(all);
    backups
}

#[test]
fn the_good_backup_with_the_newest_data_is_chosen() {
    for (sources, expected) in [
        ("AAA", "take 0-0"),
        ("?AA", "read 0-0"),
        // The next older one of the same source is a candidate.
        ("xAA", "take 0-1"),
        ("xx!A", "take 0-3"),
        ("!?A", "read 0-1"),
        // A member was cut off. The others were lost two days ago.
        ("aaa --A", "take 1-2"),
        ("aaa --?", "read 1-2"),
        ("aaa", "take 0-0"),
        // No clock is trusted, so all members are read.
        ("A ?? ??", "read 1-0"),
        ("A A? A?", "take 0-0"),
        ("A xxx?", "take 0-0"),
        ("a xxx?", "read 1-3"),
        // A faulty copy only wins if all sound ones are much older.
        ("f A", "take 1-0"),
        ("f a", "take 0-0"),
        ("fA", "take 0-0"),
        // Nobody waits for a snapshot that EC2 is still writing.
        ("pA", "take 0-1"),
        ("ppA", "take 0-2"),
        ("-pA", "take 0-2"),
        ("xx", "nothing"),
        ("-", "nothing"),
    ] {
        assert_eq!(next(&backups(sources)), expected, "{sources}");
    }
}

fn next(backups: &Backups) -> String {
    match backups.newest() {
        Next::Read(backup) => format!("read {}", backup.id),
        Next::Take(backup, _) => format!("take {}", backup.id),
        Next::Nothing => "nothing".to_owned(),
    }
}

fn metadata<'a>(backups: &'a mut Backups, id: &str) -> &'a mut BackupMetadata {
    match backups.known.get_mut(&BackupId::Snapshot(id.into())) {
        Some(Verification::Good(metadata)) => metadata,
        other => panic!("{id} is {other:?}"),
    }
}

#[test]
fn within_one_etcd_no_clock_is_asked() {
    let mut backups = backups("a A");
    metadata(&mut backups, "0-0").data_at = NOW;
    assert_eq!(next(&backups), "take 1-0");
    metadata(&mut backups, "0-0").member_ids = vec![7];
    assert_eq!(next(&backups), "take 0-0");
}

/// Copies of old snapshots are the same etcd, with a lower revision.
#[test]
fn a_restore_discards_what_was_before_it() {
    let has_run = |sources| {
        let mut backups = backups(sources);
        metadata(&mut backups, "0-0").data_at = NOW;
        backups
    };
    let mut copied = has_run("a -A");
    assert_eq!(next(&copied), "take 1-1");
    copied.volumes_restored_at = Some(NOW - 1.hour());
    assert_eq!(next(&copied), "take 0-0");
    // No node has attached the copies.
    assert_eq!(next(&Backups { volumes_restored_at: copied.volumes_restored_at, ..backups("a -A") }), "take 1-1");
    copied.known.insert(copied.all[0].id.clone(), Verification::Damaged(String::new().into()));
    assert_eq!(next(&copied), "take 1-1");

    // The copies are lost, too. Only the tags of their snapshots show that the member had a new volume.
    let mut lost = has_run("a -A");
    lost.all[1].member = lost.all[0].member.clone();
    assert_eq!(next(&lost), "take 0-0");
    // The first snapshot of the copy was taken right after the last one of the old volume.
    let mut soon = has_run("aa -A");
    soon.all.iter_mut().for_each(|one| one.member = Some("a".into()));
    assert_eq!(next(&soon), "take 0-0");
    // Only the restore itself has left a trace.
    let recorded = Backups { restores: vec![NOW - 1.hour()], ..backups("a -A") };
    assert_eq!(next(&recorded), "take 0-0");
    // A second volume with the member's tags doesn't hide the first one.
    let mut duplicated = backups("aa AA");
    duplicated.all.iter_mut().for_each(|one| one.member = Some("a".into()));
    assert_eq!(next(&duplicated), "take 1-0");
}

#[test]
fn candidates_of_different_kubernetes_clusters_are_rivals() {
    for (sources, expected) in [("BB AA", true), ("AA AA", false), ("B --------A", false)] {
        let backups = backups(sources);
        assert_eq!(backups.rival(&backups.all[0]).is_some(), expected, "{sources}");
    }
}

#[test]
fn an_encrypted_etcd_that_has_begun_anew_is_another_cluster() {
    let encrypted = |member, revision, keys| BackupMetadata {
        member_ids: vec![member],
        revision,
        keys,
        ..BackupMetadata::default()
    };
    for (later, expected) in [
        (encrypted(2, 222, 200), true),
        // Somebody has deleted much.
        (encrypted(1, 222, 200), false),
        // etcd-manager has restored it.
        (encrypted(2, 5000, 4900), false),
    ] {
        assert_eq!(later.is_other_cluster(&encrypted(1, 9_000_000, 5000)), expected, "{later:?}");
    }
}

#[test]
fn without_a_record_the_last_week_is_compared() {
    for (sources, expected) in [
        ("AAAA", "no"),
        ("A", "no"),
        ("A??A", "no"),
        ("A???", "read 0-3"),
        ("A??x", "read 0-2"),
        ("BAAA", "yes, 0-1"),
        ("BBxA", "yes, 0-3"),
        // Half of the unread ones are left each time.
        ("B?????A", "read 0-3"),
        ("B??B??A", "read 0-4"),
        ("B??B?AA", "read 0-4"),
        ("B??BAAA", "yes, 0-4"),
        // Somebody has restored the cluster since.
        ("ABBA", "no"),
        // The loss was over a week ago.
        ("BBBBBBBBBA", "no"),
        ("BBBBBBBBA", "no"),
        ("BBBBBBBA", "yes, 0-7"),
        // Before the loss, kops has made a backup as well.
        ("BB --A", "yes, 1-2"),
    ] {
        let backups = backups(sources);
        assert_eq!(doubt(&backups), expected, "{sources}");
    }
}

fn doubt(backups: &Backups) -> String {
    match backups.search_for_loss(&backups.all[0]) {
        Doubt::Read(backup) => format!("read {}", backup.id),
        Doubt::No => "no".to_owned(),
        Doubt::Yes(None) => "yes".to_owned(),
        Doubt::Yes(Some(earlier)) => format!("yes, {}", earlier.id),
    }
}

/// The backups of `sources`, if `cluster` was accepted so many days and an hour ago. `-` is an accepted deletion.
fn with_accepted(sources: &str, cluster: &str, days: i64) -> Backups {
    let since = NOW - (24 * days + 1).hours();
    let accepted = match backups(cluster).good().next() {
        Some((_, data)) => Accepted::new(since, data),
        None => Accepted::deletion(since),
    };
    Backups { accepted: Some(accepted), ..backups(sources) }
}

/// For each backup, `d` means doubtful, `h` history, and `.` neither.
#[test]
fn a_later_backup_of_another_cluster_is_doubtful_and_an_earlier_one_is_history() {
    for (sources, cluster, days, expected) in [
        ("AAAA", "A", 1, "...."),
        ("BBAA", "A", 9, "dd.."),
        // No time ends the doubt, nor does the expiry of the last good backup.
        ("BBBBBBBBBBA", "A", 30, "dddddddddd."),
        ("BBB", "A", 30, "ddd"),
        // The data has come back.
        ("ABBBBBBBBBBA", "A", 30, ".dddddddddd."),
        ("CBA", "A", 9, "dd."),
        // A person has accepted the new cluster.
        ("BBAA", "B", 1, "..hh"),
        ("CBAA", "B", 1, "d.hh"),
        ("ABAA", "B", 1, "d.hh"),
        // The stack has restored the earlier one, and there is no backup of that yet.
        ("-BBA", "A", 0, "hh."),
        // An unread or damaged backup counts like the next good one of its source.
        ("B?A?xB?", "B", 0, "..hhh.."),
        ("?BA", "A", 9, ".d."),
        // After an accepted deletion, only the new cluster's own backups are compared.
        ("BA?", "-", 0, ".hh"),
        ("AA", "-", 0, ".h"),
        ("CBA", "-", 1, "d.h"),
    ] {
        let backups = with_accepted(sources, cluster, days);
        let present = backups.without_history();
        let letter = |backup: &Backup| match (backups.is_doubtful(backup), present.all.contains(backup)) {
            (true, true) => 'd',
            (false, false) => 'h',
            (false, true) => '.',
            (true, false) => panic!("{} is doubtful and history", backup.id),
        };
        assert_eq!(backups.all.iter().map(letter).join(""), expected, "{sources}, {cluster} since {days} days");
    }
}

#[test]
fn the_last_backup_of_the_accepted_cluster_is_found_with_few_reads() {
    for (sources, days, expected) in [
        ("A??????", 2, "no"),
        ("B????????????A", 30, "read 0-7"),
        ("B??????B?????A", 30, "read 0-10"),
        ("CBBA", 30, "yes, 0-3"),
        ("B??????B?????", 9, "read 0-10"),
        ("B??????B?????", 30, "read 0-12"),
        ("BBBC??", 2, "yes"),
    ] {
        assert_eq!(doubt(&with_accepted(sources, "A", days)), expected, "{sources}, since {days} days");
    }
}

#[test]
fn a_doubtful_member_counts_until_all_backups_of_the_accepted_cluster_are_later() {
    for (sources, expected) in [("AA BA", true), ("AB -B", false), ("AA AA", false)] {
        let backups = with_accepted(sources, "A", 9);
        assert_eq!(backups.doubtful_candidate().is_some(), expected, "{sources}");
    }
}

#[test]
fn the_data_is_lost_if_kops_or_most_members_show_that() {
    // The first source is kops.
    let of = |sources: &str, days| {
        let mut backups = with_accepted(sources, "A", days);
        for one in backups.all.iter_mut().filter(|one| one.member.as_deref() == Some("0")) {
            (one.source, one.member) = (BackupSource::StateStore, None);
        }
        backups
    };
    let loss = |backups: Backups| backups.loss(NOW).map_or_default(|loss| loss.backup.id.to_string());
    for (sources, days, expected) in [
        ("A A A A", 9, ""),
        ("e A A A", 9, "0-0"),
        ("B -A -A -A", 9, "0-0"),
        ("?xe --A", 9, "0-2"),
        ("Ae", 9, ""),
        ("x! xA", 9, ""),
        ("- e", 9, "1-0"),
        ("- e B A", 9, "1-0"),
        ("- A A B", 9, ""),
        ("- x x e", 9, ""),
        ("- xe xe A", 9, "1-1"),
        ("a e e a", 9, "1-0"),
        // The data has come back.
        ("A -e -e -e", 9, ""),
        ("-e A A -e", 9, ""),
        ("-e a a -e", 9, "0-1"),
        // The cluster was chosen since.
        ("-e -e", 0, ""),
    ] {
        assert_eq!(loss(of(sources, days)), expected, "{sources}");
    }
    assert_eq!(loss(Backups { accepted: None, ..of("e e", 9) }), "");
    assert_eq!(loss(Backups { volumes_restored_at: Some(NOW - 1.hour()), ..of("-e -e", 9) }), "");
    assert_eq!(loss(Backups { volumes_restored_at: Some(NOW - 1.hour()), ..of("e -e", 9) }), "0-0");
    assert_eq!(loss(of("- B -A -A", 9)), "");
    assert_eq!(loss(Backups { volumes_created_at: Some(NOW - 1.hour()), ..of("- B -A -A", 9) }), "1-0");
    let mut shrunk = of("- e a a", 9);
    shrunk.accepted.as_mut().unwrap().data.as_mut().unwrap().members = vec!["1".to_owned()];
    assert_eq!(loss(shrunk), "1-0");
    for (sources, expected) in [("B B", true), ("e -B", false), ("A A A B", false)] {
        assert_eq!(of(sources, 9).has_new_cluster(NOW), expected, "{sources}");
    }
}

#[test]
fn within_one_etcd_an_encrypted_kube_system_is_known_by_its_revision() {
    let encrypted = |member, revision, installed_at_revision| BackupMetadata {
        member_ids: vec![member],
        revision,
        installed_at_revision,
        ..BackupMetadata::default()
    };
    for (earlier, later, expected) in [
        (Some(5), encrypted(1, 2_000, Some(5)), false),
        (Some(5), encrypted(1, 2_000, Some(1_500)), true),
        (Some(5), encrypted(2, 2_000, Some(1_500)), false),
        // The record is from before this field.
        (None, encrypted(1, 2_000, Some(5)), false),
        (None, encrypted(1, 2_000, Some(1_500)), true),
    ] {
        assert_eq!(later.is_other_cluster(&encrypted(1, 1_000, earlier)), expected, "{later:?}");
    }
}

#[test]
fn zombies_are_no_members() {
    for (stored, listed, count) in [("abc", "abc", 3), ("aabbcc", "abc", 3), ("aabc", "a", 3), ("aa", "a", 1)] {
        let members = stored.chars().map(String::from).collect_vec();
        let data = BackupMetadata { member_ids: vec![0; members.len()], members, ..BackupMetadata::default() };
        assert_eq!((data.listed_members([].into_iter()).concat().as_str(), data.member_count()), (listed, count));
    }
}

#[test]
fn only_the_first_check_accepts_a_cluster() {
    let first = backups("BA");
    let (emptied, good) = (&first.all[0], &first.all[1]);
    let accepted = first.accepted_after_check(Some(good), Some(emptied)).unwrap();
    assert_eq!((accepted.since, accepted.data.as_ref()), (good.at, first.metadata(good)));

    let later = with_accepted("BA", "A", 9);
    let refreshed = later.accepted_after_check(Some(good), Some(emptied)).unwrap();
    assert_eq!((refreshed.since, refreshed.data_seen_at), (later.accepted.as_ref().unwrap().since, good.at));
    assert_eq!(later.accepted_after_check(None, Some(emptied)), later.accepted);
}

#[test]
fn an_encrypted_etcd_stays_foreign_however_it_grows() {
    let encrypted = |member, revision, keys| BackupMetadata {
        member_ids: vec![member],
        revision,
        keys,
        ..BackupMetadata::default()
    };
    let mut accepted = Accepted::new(NOW, &encrypted(1, 100, 300));
    assert!(!accepted.is_foreign(&encrypted(2, 222, 200)));
    accepted.refresh(NOW + 1.hour(), &encrypted(1, 9_000, 5_000));
    assert!(accepted.is_foreign(&encrypted(2, 222, 200)));
    accepted.add_foreign(&encrypted(2, 222, 200));
    assert!(accepted.is_foreign(&encrypted(2, 99_000, 6_000)));
    // etcd-manager has restored the data into a third etcd.
    assert!(!accepted.is_foreign(&encrypted(3, 5_100, 5_000)));
}

#[test]
fn after_a_second_loss_the_backups_since_the_restore_are_read() {
    let backups = Backups { restores: vec![NOW - 25.hours()], ..backups("B?BA") };
    assert_eq!(backups.search_for_loss(&backups.all[0]), Doubt::Read(backups.all[1].clone()));
}

#[test]
fn a_restored_etcd_is_only_compared_with_itself() {
    for (restored_days_ago, is_same_etcd, expected) in [(365, true, true), (0, true, false), (1, false, false)] {
        let mut backups = backups("BA");
        let restored_at = NOW - (24 * restored_days_ago + 1_i64).hours();
        let newest = metadata(&mut backups, "0-0");
        newest.revision = restored_at.as_microsecond().unsigned_abs();
        newest.member_ids = vec![if is_same_etcd { 1 } else { 2 }];
        assert_eq!(backups.search_for_loss(&backups.all[0]) != Doubt::No, expected, "{restored_days_ago}");
    }
}

#[test]
fn unusable_backups_are_listed_with_the_reason() {
    let backups = backups("xx!xxA");
    insta::assert_snapshot!(backups.unusable(Some(&backups.all[5])), @r"
    0-0 of 2026-11-22T07:30:00Z: a reason
    0-1 of 2026-11-21T07:30:00Z: a reason
    0-2 of 2026-11-20T07:30:00Z: a reason
    and 2 more
    ");
    assert!(backups.unusable(Some(&backups.all[0])).is_empty());
}

/// The data of an etcd whose objects are all encrypted.
fn encrypted(etcd: u64, revision: u64, keys: usize) -> BackupMetadata {
    BackupMetadata { member_ids: vec![etcd], revision, keys, installed_at_revision: Some(2), ..Default::default() }
}

/// Two backups, newest first, from after the etcd 1 was accepted with 100 keys.
fn after_encrypted(found: [Verification; 2]) -> Backups {
    let accepted = Some(Accepted::new(NOW - 48.hours(), &encrypted(1, 9_000, 100)));
    let mut backups = Backups { accepted, ..backups("??") };
    backups.known.extend(backups.all.iter().map(|backup| backup.id.clone()).zip(found));
    backups
}

#[test]
fn an_encrypted_cluster_that_begins_anew_in_an_emptied_etcd_is_doubtful_however_large_it_is() {
    for (before, etcd, is_doubtful) in [
        (Reason::NoKubernetes(vec![2]), 2, true),
        // `etcd-manager-ctl` has restored the data, in the second case after a loss.
        (Reason::Quarantined, 2, false),
        (Reason::NoKubernetes(vec![2]), 3, false),
        (Reason::NoKubernetes(vec![1]), 1, false),
    ] {
        let data = Verification::Good(encrypted(etcd, 9_500, 90));
        let mut backups = after_encrypted([data, Verification::Damaged(before.clone())]);
        backups.note_emptied_etcds();
        assert_eq!(backups.is_doubtful(&backups.all[0]), is_doubtful, "{before:?} {etcd}");
    }
}

#[test]
fn only_the_same_etcd_refreshes_the_figures_of_an_encrypted_cluster() {
    let installed_anew = BackupMetadata { installed_at_revision: Some(9_100), ..encrypted(1, 9_500, 500) };
    for (data, expected) in [
        (encrypted(1, 9_500, 500), Some(500)),
        (encrypted(2, 9_500, 500), None),
        (encrypted(1, 8_000, 500), None),
        (installed_anew, None),
    ] {
        let backups = after_encrypted([data.clone(), data].map(Verification::Good));
        assert_eq!(backups.accepted_after_read(&backups.all[0]).map(|it| it.data.unwrap().keys), expected);
    }
    let mut readable = backups("AA");
    readable.accepted = Some(Accepted::new(readable.all[1].at, readable.metadata(&readable.all[1]).unwrap()));
    assert!(readable.accepted_after_read(&readable.all[0]).is_none());
}

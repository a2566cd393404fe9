//! Gaps in the ledger, and snapshots that nobody deletes.

use super::*;

#[test]
fn retention_wrong() {
    let daily =
        |before: &'static str| move |account: &mut Account| remove_before(account, "vol-main-a", SCHEDULE_NAME, before);
    let hourly = |before: &'static str| {
        move |account: &mut Account| remove_before(account, "vol-main-a", HOURLY_SCHEDULE_NAME, before)
    };
    // 3 and 4 of 14 are missing, and then 6 and 7 of 24.
    assert_snapshot!(found(daily("11T12:00")), @"");
    assert_snapshot!(found(daily("12T12:00")), @"retention_wrong main/a");
    assert_snapshot!(found(hourly("21T13:00")), @"");
    assert_snapshot!(found(hourly("21T14:00")), @"retention_wrong main/a");

    // The first of the last 14 runs was on the 9th. No run was due before a change.
    let changes: [fn(&mut Account, &str); 3] = [
        |account, at| volume_of(account, "vol-main-a").created = time(at),
        |account, at| account.policies.ours[0].modified = time(at),
        |account, at| restored(account, &[(Stage::CreatingVolumes, "01T00:00"), (Stage::Done, at)]),
    ];
    // DLM may skip the first run after a modification.
    for (change, last_harmless) in changes.into_iter().zip(["09T04:59", "08T05:59", "09T04:59"]) {
        for (at, expected) in [(last_harmless, "retention_wrong main/a"), ("09T06:00", "")] {
            let found = found(|account| {
                daily("12T12:00")(account);
                change(account, at);
            });
            assert_eq!(found, expected);
        }
    }
    // DLM has begun the hourly schedule at its next start time.
    assert_snapshot!(found(|account| {
        account.policies.ours[0].modified = time("21T06:45");
        account.snapshots.retain(|one| one.schedule() == Some(SCHEDULE_NAME) || one.started >= time("22T06:30"));
    }), @"");
}

#[test]
fn retention_before_the_adoption() {
    let with_gap = |change: Damage| {
        found(|account| {
            account.policies.ours[0].tags.clear();
            account.snapshots.retain(|one| one.started != time("15T06:00"));
            change(account);
        })
    };
    assert_snapshot!(with_gap(|_| {}), @"policy_unmanaged, retention_wrong");
    assert_snapshot!(with_gap(|a| schedules(a)[0].name = Some("Weekdays".to_owned())), @"policy_unmanaged");
    assert_snapshot!(with_gap(target_other_volumes), @"policy_unmanaged");
}

#[test]
fn a_hidden_snapshot_of_another_schedule_is_no_run() {
    for (schedule, removed_tag, expected) in [
        ("Nightly", "", ""),
        ("Nightly", "k8s.io/etcd/main", "retention_wrong"),
        (SCHEDULE_NAME, "k8s.io/etcd/main", "snapshot_tag_wrong"),
    ] {
        let found = found(|account| {
            schedules(account).push(Schedule::builder().name("Nightly").build());
            for one in account.snapshots.iter_mut().filter(|one| one.started == time("15T06:00")) {
                one.tags.insert(DLM_SCHEDULE.to_owned(), schedule.to_owned());
                retag(one, removed_tag);
            }
        });
        assert_eq!(found, expected, "{schedule} {removed_tag}");
    }
}

#[test]
fn retention_by_age() {
    // The age of the daily snapshots, the day that has none, and what is found.
    for (number, unit, day, expected) in [
        (14, "DAYS", "09", ""),
        (14, "DAYS", "10", "retention_wrong"),
        (2, "WEEKS", "10", "retention_wrong"),
        (1, "MONTHS", "09", "retention_wrong"),
        (1, "YEARS", "08", ""),
        (13, "DAYS", "10", "policy_unmanaged"),
        (1, "WEEKS", "17", "policy_unmanaged, retention_wrong"),
        (1, "DAYS", "21", "policy_unmanaged, lock_failed"),
    ] {
        let found = found(|account| {
            let rule = RetainRule::builder().interval(number).interval_unit(unit.into()).build();
            schedules(account)[0].retain_rule = Some(rule);
            account.snapshots.retain(|one| one.started != time(&format!("{day}T06:00")));
        });
        assert_eq!(found, expected, "{number} {unit} {day}");
    }
}

#[test]
fn snapshots_that_pile_up() {
    let with = |surplus, change: Damage| {
        found(|account| {
            for hour in 0..surplus {
                let started = time("20T00:30") - SignedDuration::from_hours(hour);
                account.snapshots.push(snapshot(&account.volumes[0], HOURLY_SCHEDULE_NAME, started));
            }
            change(account);
        })
    };
    assert_snapshot!(with(24, |_| {}), @"");
    assert_snapshot!(with(25, |_| {}), @"retention_wrong main/a");
    assert_snapshot!(with(25, |a| a.policies.ours[0].modified = time("20T00:00")), @"retention_wrong main/a");
    assert_snapshot!(with(25, |a| a.policies.ours[0].modified = time("20T01:00")), @"");
    assert_snapshot!(with(25, |a| retag(a.snapshots.last_mut().unwrap(), &format!("{DLM_POLICY}=policy-deleted"))), @"");
    assert_snapshot!(with(25, |a| drop(a.failures.insert(crate::model::source::Source::Locks, AwsError::permanent("ec2:DescribeLockedSnapshots", "no")))), @"");
    assert_snapshot!(with(25, |a| a.policies.ours[0].tags.clear()), @"policy_unmanaged");
    assert_snapshot!(with(0, |a| schedules(a).truncate(1)), @"");
    assert!(!with(25, |a| lose(a, &["vol-main-b", "vol-main-c"])).contains("retention_wrong"));
}

/// Adds snapshots of a volume that is gone. They are past their retention.
fn add_orphans(account: &mut Account, number: i64) {
    let gone = Volume { id: "vol-gone".into(), ..volume("events", "a", "a,b,c") };
    let times = (0..number).map(|minute| time("03T00:00") - SignedDuration::from_mins(minute));
    account.snapshots.extend(times.map(|started| snapshot(&gone, SCHEDULE_NAME, started)));
}

#[test]
fn orphans_that_pile_up() {
    let with = |number, change: Damage| {
        found(|account| {
            add_orphans(account, number);
            change(account);
        })
    };
    assert_snapshot!(with(1_000, |_| {}), @"");
    assert_snapshot!(with(1_001, |_| {}), @"retention_wrong");
    assert_snapshot!(with(1_001, |a| a.snapshots.last_mut().unwrap().started = time("10T00:00")), @"");
    assert_snapshot!(with(1_001, |account| {
        let lock = Lock { mode: LockMode::Governance, since: time("22T00:00"), until: time("29T00:00") };
        account.locks.insert(account.snapshots.last().unwrap().id.clone(), lock);
    }), @"");
    assert_snapshot!(with(1_001, |a| lose(a, &["vol-main-b"])), @"volume_missing main/b");
    assert_snapshot!(with(1_001, has_no_backup), @"not_restorable");
    assert_snapshot!(with(1_001, |a| restored(a, &[(Stage::StartingEtcd, "22T07:20")])), @"");
    assert_snapshot!(with(1_001, |account| {
        account.with_control_plane.insert("k8s".into(), 0);
        account.volumes.iter_mut().for_each(|volume| volume.attachment = None);
    }), @"");
    assert_snapshot!(with(1_001, |account| {
        account.policies = Policies::default();
        drop(account.failures.insert(crate::model::source::Source::Dlm, AwsError::permanent("dlm:GetLifecyclePolicies", "no")));
    }), @"");
    // It is another finding than that about missing runs, so each is sent.
    let audit = audit_after(|account| {
        add_orphans(account, 1_001);
        account.snapshots.retain(|snapshot| snapshot.started != time("20T06:00"));
    });
    assert_eq!(BTreeSet::from_iter(audit.findings.iter().map(Finding::key)).len(), 2);
    assert_snapshot!(text("a,b,c", |account| add_orphans(account, 1_026)), @"
    WARNING  k8s  retention_wrong
    k8s has 1026 snapshots that are past their retention, and that DLM will never delete, for example of replaced nodes. They cost money, and count for the Region's quota.
    To see what can be deleted:
    etcd-backup prune k8s --region eu-west-2 --dry-run
    More: etcd-backup explain retention_wrong
    ");
}

#[test]
fn a_daily_run_that_most_members_lack_is_a_finding() {
    // The members and the days that lack their snapshot, and the last change of the policy.
    for (members, days, modified, cell, worst) in [
        ("abc", "12 15 16", "01T00:00", "11/14", "warning"),
        ("abc", "12 15 16", "21T12:00", "11/14", "warning"),
        ("ab", "22", "01T00:00", "13/14", "warning"),
        ("a", "12 15 16", "01T00:00", "14/14", "ok"),
        ("abc", "08 09 10", "01T00:00", "12/14", "warning"),
        // Somebody may have raised the retention.
        ("abc", "08 09 10", "21T12:00", "12/12", "ok"),
    ] {
        let audit = audit_after(|account| {
            account.policies.ours[0].modified = time(modified);
            for (member, day) in itertools::iproduct!(members.chars(), days.split(' ')) {
                account.snapshots.retain(|one| one.id.as_str() != format!("snap-main-{member}-{day}-06-00"));
            }
        });
        assert!(
            audit.worst.as_str() == worst && audit.text.contains(cell),
            "{members} {days} {modified}: {}",
            audit.text
        );
    }
}

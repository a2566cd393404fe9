//! The deadlines of snapshots.

use super::*;

#[test]
fn missing_snapshots() {
    let without_main_b = |account: &mut Account| remove_since(account, "vol-main-b", "22T06:00");
    assert_snapshot!(found(without_main_b), @"snapshot_missing main/b");
    assert_snapshot!(found_at("22T07:29", without_main_b), @"");
    assert_snapshot!(found(|account| remove_since(account, "vol-main-b", "22T06:30")), @"");
    assert_snapshot!(found(|account| {
        remove_since(account, "vol-main-b", "22T06:30");
        snapshot_of(account, "snap-main-b-22-06-00").state = SnapshotState::Error;
    }), @"snapshot_missing main/b");
    assert_snapshot!(found(|account| {
        remove_since(account, "vol-main-b", "22T06:30");
        snapshot_of(account, "snap-main-b-22-06-00").state = SnapshotState::Pending;
    }), @"snapshot_missing main/b");
    let events = audit_after(|account| remove_since(account, "vol-events", "22T06:00"));
    assert_eq!((events.worst.as_str(), events.findings.len()), ("warning", 1));

    // These changes explain it.
    let changes: [Damage; 5] = [
        |account| account.policies.ours[0].created = time("22T06:01"),
        |account| account.policies.ours[0].modified = time("22T06:01"),
        |account| volume_of(account, "vol-main-b").created = time("22T06:01"),
        |account| restored(account, &[(Stage::CreatingVolumes, "22T05:50"), (Stage::Done, "22T06:01")]),
        |account| restored(account, &[(Stage::CreatingVolumes, "22T07:10")]),
    ];
    for change in changes {
        assert_eq!(
            found(|account| {
                without_main_b(account);
                change(account);
            }),
            ""
        );
    }
    // These don't.
    assert_snapshot!(found(|account| {
        without_main_b(account);
        restored(account, &[(Stage::CreatingVolumes, "21T07:00")]);
        records(account).restores.entries[0].progressed_at = time("22T07:00");
    }), @"snapshot_missing main/b, restore_unfinished");
    assert_snapshot!(found(|account| {
        without_main_b(account);
        lose(account, &["vol-main-b"]);
    }), @"volume_missing main/b");

    // A changed policy doesn't explain a gap of more than 48 hours.
    let with_changed_policy = |since: &str| {
        found(|account| {
            account.policies.ours[0].modified = time("22T06:01");
            remove_since(account, "vol-main-b", since);
        })
    };
    assert_snapshot!(with_changed_policy("21T07:00"), @"");
    assert_snapshot!(with_changed_policy("21T06:00"), @"snapshot_missing main/b");
}

#[test]
fn a_missed_run_of_a_policy_that_is_not_adopted() {
    let pages = |since: &str, change: Damage| {
        let audit = audit_after(|account| {
            account.policies.ours[0].tags.clear();
            remove_since(account, "vol", since);
            change(account);
        });
        audit.text.contains("CRITICAL  k8s  snapshot_missing")
    };
    assert!(pages("22T06:00", |_| {}));
    assert!(pages("22T06:00", |account| account.policies.ours[0].modified = time("22T04:29")));
    // With these, only a gap of 48 hours matters.
    let changes: [Damage; 4] = [
        |account| account.policies.ours[0].modified = time("22T04:30"),
        |account| schedules(account)[0].name = Some("Nightly".to_owned()),
        |account| schedules(account)[0].create_rule.as_mut().unwrap().times = None,
        target_other_volumes,
    ];
    for change in changes {
        assert_eq!((pages("21T07:00", change), pages("21T06:00", change)), (false, true));
    }
    // The hourly snapshot of 05:30 shows that the policy has run since its change.
    assert_snapshot!(found(|account| {
        account.policies.ours[0].modified = time("22T04:29");
        remove_since(account, "vol", "22T06:00");
    }), @"snapshot_missing");
}

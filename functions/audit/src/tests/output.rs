//! The texts, the calendar, the metrics and the events.

use super::*;

#[test]
fn one_cause_is_one_finding() {
    fn all(account: &mut Account, change: fn(&mut Volume)) {
        account.volumes.iter_mut().for_each(change);
    }
    let cases: [(Damage, &str); 8] = [
        (|account| remove_since(account, "vol", "19T00:00"), "snapshot_missing"),
        (|account| lose(account, &["vol-main-b", "vol-events-b"]), "volume_missing"),
        (|account| all(account, |one| drop(one.tags.remove(NAME))), "volume_tag_wrong"),
        (
            |account| all(account, |one| one.attachment.as_mut().unwrap().delete_on_termination = true),
            "volume_would_be_deleted",
        ),
        (
            |account| {
                account.policies.ours[0].state = "ERROR".to_owned();
                remove_since(account, "vol", "19T00:00");
            },
            "policy_missing",
        ),
        (
            |account| {
                all(account, |one| drop(one.tags.remove(ROLE_MASTER)));
                remove_since(account, "vol", "19T00:00");
            },
            "volume_not_targeted",
        ),
        (
            |account| {
                remove_before(account, "vol-main-a", SCHEDULE_NAME, "20T00:00");
                remove_before(account, "vol-main-a", HOURLY_SCHEDULE_NAME, "22T00:00");
            },
            "retention_wrong main/a",
        ),
        // These have two.
        (
            |account| {
                untag(account, "vol-main-a", ROLE_MASTER);
                remove_since(account, "vol-main", "22T00:00");
            },
            "snapshot_missing main, volume_not_targeted main/a",
        ),
    ];
    for (change, expected) in cases {
        assert_eq!(found(change), expected);
    }
}

#[test]
fn the_text_names_what_is_no_finding() {
    let mut account = healthy("a");
    account.records.entry("x".into()).or_default().are_restores_unreadable = true;
    let old = Volume { id: "vol-old".into(), ..volume("main", "a", "a") };
    account.snapshots.push(snapshot(&old, SCHEDULE_NAME, time("01T06:00")));
    account.snapshots.push(snapshot(&account.volumes[0], "Renamed", time("01T06:00")));
    account.snapshots.push(snapshot(&account.volumes[0], "Renamed", time("02T06:00")));
    let mut by_hand = snapshot(&old, SCHEDULE_NAME, time("02T06:00"));
    by_hand.tags = old.tags.clone();
    account.snapshots.push(by_hand);
    let audit = audit(&account, NOW);
    assert_eq!((audit.orphaned_snapshots.count, audit.orphaned_snapshots.gib), (3, 60));
    assert_snapshot!(audit.text, @"
    OK: 1 cluster can be restored (eu-west-2, account 123456789012)

    CLUSTER  RESTORABLE  NEWEST BACKUP  DAILY   LAST DRILL   SNAPSHOT LOCK  OLDEST
    k8s      yes         60 min ago     14/14   never        -              21 days
    Checked at 2026-11-22 07:00 UTC.

    kops's backups weren't searched, and its control files weren't checked, because no state store is set. Name it with --state, or in the stack's parameter StateStore.
    A record of x can't be read, so findings may ignore its restores.

    DLM will never delete 3 snapshots, for example because a volume is gone. To see what can be deleted:
    etcd-backup prune k8s --region eu-west-2 --dry-run
    ");
}

#[test]
fn the_subject_says_how_bad_and_where() {
    let subject = |change: Damage| alert(&audit_after(change)).subject;
    assert_snapshot!(subject(|account| remove_since(account, "vol", "22T06:00")), @"CRITICAL: snapshot missing for k8s in eu-west-2, account 123456789012");
    assert_snapshot!(subject(|account| {
        account.policies.ours[0].state = "DISABLED".to_owned();
        lose(account, &["vol-main-b"]);
    }), @"CRITICAL: one of three members lost for k8s; policy missing in eu-west-2, account 123456789012");
    // The words of a warning are mild, too.
    assert_snapshot!(subject(has_no_backup), @"CRITICAL: not restorable for k8s in eu-west-2, account 123456789012");
    assert_snapshot!(subject(|account| records(account).check = None), @"WARNING: restore check needs attention for k8s in eu-west-2, account 123456789012");
}

#[test]
fn an_alert_has_the_findings_first_and_no_table() {
    let audit = audit_after(|account| remove_since(account, "vol-main-b", "22T06:00"));
    assert_snapshot!(alert(&audit).plain_text(), @"
    CRITICAL  k8s  snapshot_missing
    main/b of k8s has no snapshot since the run of 2026-11-22 06:00 UTC. The latest is from 2026-11-22 05:30 UTC. DLM has stopped taking its snapshots.
    To find the cause, look in CloudTrail for failed calls of CreateSnapshot. Only a snapshot by DLM ends this finding. Take snapshots now:
    etcd-backup backup k8s --region eu-west-2
    More: etcd-backup explain snapshot_missing

    k8s: restorable, checked 2026-11-22 07:00 UTC; newest backup 60 min ago; no drill yet

    kops's backups weren't searched, and its control files weren't checked, because no state store is set. Name it with --state, or in the stack's parameter StateStore.

    Audited at 2026-11-22 07:30 UTC in eu-west-2, account 123456789012.
    ");
}

#[test]
fn the_table_fits_80_columns_whatever_the_name_is() {
    for name in ["k8s", "dev.mycompany.tld", "k8s.eu-west-2.production.platform.mycompany.tld"] {
        let mut account = healthy("a");
        account.with_control_plane.insert(name.into(), 3);
        let mut audit = audit(&account, NOW);
        audit.fit(80);
        let table = audit.text.split("\n\n").nth(1).unwrap();
        assert!(table.contains(name) && table.lines().all(|line| line.len() <= 80), "{table}");
    }
}

/// The calendar with a line for each row of the table and each finding.
fn calendar_as_text(context: &Context) -> String {
    let html = calendar::html(context, &rules::run(context), false);
    let rows = html.split("</style>").nth(1).unwrap();
    let text = ["</p>", "</tr>", "</li>"].iter().fold(rows.to_owned(), |rows, end| rows.replace(end, "\n<"));
    let text = text.split('<').map(|part| part.split_once('>').map_or(part, |(_, text)| text));
    let text = text.collect::<Vec<_>>().join(" ");
    let lines = text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn the_calendar() {
    let mut account = healthy("a,b,c");
    remove_since(&mut account, "vol-main-b", "22T06:00");
    lose(&mut account, &["vol-events-c"]);
    let known = &mut records(&mut account).verifications;
    for member in ["a", "b", "c"] {
        let verification = Verification::Damaged("It is blank.".to_owned().into());
        known.insert(BackupId::Snapshot(format!("snap-main-{member}-20-06-00").into()), verification);
        let verification =
            Verification::Good(BackupMetadata { data_at: time("19T06:00"), ..BackupMetadata::default() });
        known.insert(BackupId::Snapshot(format!("snap-main-{member}-19-06-00").into()), verification);
    }
    let settings = Settings::read(&|_| None).unwrap();
    let context = Context::new(Facts::new(&settings, &SHELL, time(NOW), &account));
    assert_snapshot!(calendar_as_text(&context), @"
    critical Audited at 2026-11-22 07:30 UTC.
    hourly Nov 22 Nov 21 Nov 20 Nov 19 Nov 18 Nov 17 Nov 16 Nov 15 Nov 14 Nov 13 Nov 12 Nov 11 Nov 10 Nov 9
    k8s critical restorable, checked 2026-11-22 07:00 UTC; newest backup 60 min ago; no drill yet 115 backups
    main/a 24/24 ✓✓ ✓ ✗ ✓✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    main/b snapshot missing 23/23 ! ✓ ✗ ✓✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    main/c 24/24 ✓✓ ✓ ✗ ✓✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    events/a 24/24 ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    events/b 24/24 ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    events/c volume missing 24/24 ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓ ✓
    ✓✓ good backup ✓ snapshot … snapshot in progress ✗ damaged backup ! snapshot missing · none expected
    critical events/c of k8s has no volume.
    critical main/b of k8s has no snapshot since the run of 2026-11-22 06:00 UTC. The latest is from 2026-11-22 05:30 UTC. DLM has stopped taking its snapshots.
    To see what to do: etcd-backup audit --region eu-west-2
    ");
}

#[test]
fn the_calendar_has_a_row_for_the_backups_of_kops() {
    let mut account = healthy("a");
    let name = |at| format!("{}-000042", time(at));
    let damaged = Verification::Damaged("It is cut off.".to_owned().into());
    records(&mut account).verifications.insert(BackupId::Kops(name("19T12:00").into()), damaged);
    let settings = Settings::read(&|_| None).unwrap();
    // A day of the calendar begins at 06:00.
    let backups = ["22T06:00", "22T07:15", "21T05:59", "19T12:00", "18T12:00"];
    let files = backups.map(|at| format!("{}/_etcd_backup.meta", name(at)));
    add_backup_store(&mut account, files.into());
    let context = Context::new(Facts::new(&settings, &SHELL, time(NOW), &account));
    let text = calendar_as_text(&context);
    assert_snapshot!(text.lines().nth(3).unwrap(), @"by kops ✓ · ✓ · ✓ · · · · · · · · ·");
    assert!(calendar::html(&context, &rules::run(&context), false).contains("2 backups by kops"));
}

#[test]
fn metrics_are_in_the_embedded_metric_format() {
    let audit = audit(&healthy("a"), NOW);
    assert_snapshot!(metrics::lines(&audit, true, Some(&[]), time(NOW)).join("\n"), @r#"
    {"BackupAgeHours":1.0,"Cluster":"k8s","FindingsCritical":0,"FindingsWarning":0,"_aws":{"CloudWatchMetrics":[{"Dimensions":[["Cluster"]],"Metrics":[{"Name":"BackupAgeHours"},{"Name":"FindingsCritical"},{"Name":"FindingsWarning"}],"Namespace":"EtcdBackup"}],"Timestamp":1795332600000}}
    {"FindingsCritical":0,"FindingsWarning":0,"NewFindingsCritical":0,"_aws":{"CloudWatchMetrics":[{"Dimensions":[[]],"Metrics":[{"Name":"FindingsCritical"},{"Name":"FindingsWarning"},{"Name":"NewFindingsCritical"}],"Namespace":"EtcdBackup"}],"Timestamp":1795332600000}}
    "#);
    assert_eq!(metrics::lines(&audit, false, Some(&[]), time(NOW)).len(), 1);
}

#[test]
fn sample_events_are_accepted() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../events/audit");
    let samples = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    for path in samples {
        let event = serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
        assert!(Value::get(&event, "action").is_some() || parse(&event).is_ok(), "{}", path.display());
    }
}

#[test]
fn wrong_events_are_refused() {
    let error = |event: Value| parse(&event).unwrap_err().to_string();
    assert_snapshot!(error(json!({"cluster": "k8s"})), @"cluster: unknown field `cluster`, expected one of `now`, `clusters`, `alert`, `widgetContext`");
}

fn alert(audit: &Audit) -> etcd_backup_aws::sns::Alert {
    crate::output::messages::alert(audit, &audit.findings, false, &invocation())
}

fn invocation() -> Invocation {
    Invocation {
        event: json!({}),
        now: time(NOW),
        deadline: Timestamp::MAX,
        is_nondestructive: false,
        partition: "aws".to_owned(),
        shell: SHELL.clone(),
        account: "123456789012".to_owned(),
        caller_arn: None,
    }
}

//! Checks, and the state store.

use etcd_backup_core::schedule::Outcome;
use etcd_backup_core::state_store::{Keys, ListedKeys};

use super::*;
use crate::account::replica::Replica;

#[test]
fn clusters_that_could_not_be_restored() {
    let severity = |problem: Problem| {
        let audit = audit_after(|account| check(account).outcome = Err(problem));
        let kinds: Vec<&str> = audit.findings.iter().map(|finding| finding.kind().into()).collect();
        format!("{} {}", audit.worst.as_str(), kinds.join(", "))
    };
    let doubtful = Doubtful::new(&plan(NOW).backup);
    assert_snapshot!(severity(Problem::Backup(BackupError::NoBackup(Box::default()))), @"critical not_restorable");
    assert_snapshot!(severity(Problem::Backup(BackupError::Doubtful(doubtful.into()))), @"critical not_restorable");
    assert_snapshot!(severity(Problem::ControlPlane([Obstacle::NoGroup].into_iter().collect())), @"critical not_restorable");
    assert_snapshot!(severity(Problem::Aws(AwsError::transient("ec2:DescribeVolumes", "throttled"))), @"warning not_restorable");
    assert_snapshot!(severity(Problem::CreationRefused(AwsError::permanent("ec2:CreateVolume", "denied"))), @"critical not_restorable");
    // Only a new check shows that the cause is gone.
    assert_snapshot!(severity(Problem::Duplicates(Default::default())), @"critical not_restorable");

    // A new cluster has no backup yet.
    assert_snapshot!(found(|account| {
        has_no_backup(account);
        account.snapshots.clear();
        account.volumes.iter_mut().for_each(|volume| volume.created = time("22T06:30"));
    }), @"");
    // The daily run has begun after the check. It has crashed if its lease has run out.
    let lease = |account: &mut Account, until: &str| {
        let mut run = DailyRun { began_at: time("22T07:10"), ..DailyRun::default() };
        run.jobs[Job::Check].begin(run.began_at);
        records(account).daily_run.add(run);
        records(account).daily_run.leased_until = Some(time(until));
    };
    assert_snapshot!(found(|account| lease(account, "22T07:31")), @"");
    assert_snapshot!(found(|account| lease(account, "22T07:25")), @"not_restorable");
    assert_snapshot!(found(|account| {
        lease(account, "22T07:31");
        records(account).daily_run.entries[0].jobs[Job::Review].begin(time("22T07:29"));
    }), @"not_restorable");
    // A crash doesn't hide that the check before it has failed.
    let after_refusal = audit_after(|account| {
        has_no_backup(account);
        lease(account, "22T07:25");
    });
    assert_eq!(after_refusal.clusters[0].restorable, Some(false));

    let last_check = |at: &str| found(|account| check(account).began_at = time(at));
    assert_snapshot!(last_check("20T07:30"), @"");
    assert_snapshot!(last_check("20T07:29"), @"not_restorable");
    assert_snapshot!(found(|account| records(account).check = None), @"not_restorable");
}

#[test]
fn bad_backups_are_a_finding_and_an_old_backup_is_none() {
    let mut old = plan("19T06:00");
    assert_snapshot!(found(|account| check(account).outcome = Ok(old.clone())), @"");
    old.bad_backups = [(plan(NOW).backup, Verification::Unreadable("denied".to_owned().into()))].into_iter().collect();
    assert_snapshot!(found(|account| check(account).outcome = Ok(old)), @"not_restorable");
}

#[test]
fn a_key_that_may_not_be_used_is_critical_although_there_is_a_plan() {
    let audit = audit_after(|account| {
        let error = AwsError::permanent("kms:Decrypt", "denied");
        let plan = check(account).outcome.as_mut().unwrap();
        plan.warnings = vec![Warning::KeyUnusable("key-1".to_owned(), error)];
    });
    assert_eq!(audit.worst.as_str(), "critical");
    assert_eq!(audit.clusters[0].restorable, Some(false));
    assert!(audit.findings[0].message.to_string().contains("the KMS key key-1: kms:Decrypt failed"));
}

/// The findings if `main` has lost the volumes of these members, and has these files in the state store.
fn with_files(lost: &str, files: &[&str]) -> Vec<Finding> {
    let mut account = healthy("a,b,c");
    for member in lost.split(',') {
        lose(&mut account, &[&format!("vol-main-{member}")]);
    }
    add_backup_store(&mut account, files.iter().map(|file| (*file).to_owned()).collect());
    audit(&account, NOW).findings
}

#[test]
fn nothing_else_may_be_done_while_the_state_store_is_unsafe() {
    for lost in ["b", "a,b,c"] {
        let findings = with_files(lost, &["2026-11-22T07:15:00Z-000042/_etcd_backup.meta"]);
        let kinds: Vec<&str> = findings.iter().map(|finding| finding.kind().into()).collect();
        assert_eq!(kinds, ["state_store_unsafe", "volume_missing"]);
        assert_eq!(
            findings[1].next_step.to_string(),
            "First solve state_store_unsafe of k8s, because anything else could empty etcd. Then ask again:\n\
             etcd-backup audit k8s --region eu-west-2"
        );
    }
}

/// Without a quorum, etcd-manager makes no backups. Only a restore can solve that.
#[test]
fn old_backups_of_kops_do_not_hide_the_advice_to_restore() {
    let backup = "2026-11-20T07:15:00Z-000042/_etcd_backup.meta";
    let findings = with_files("a,b", &[backup, CREATED, SPEC]);
    assert_eq!(findings.len(), 1);
    assert!(findings[0].next_step.to_string().starts_with("Restore the cluster."));
}

#[test]
fn advice_on_backups() {
    assert_snapshot!(text("a,b,c", |account| remove_since(account, "vol-main", "22T06:00")), @"
    CRITICAL  k8s  snapshot_missing
    main/a of k8s has no snapshot since the run of 2026-11-22 06:00 UTC. The latest is from 2026-11-22 05:30 UTC. DLM has stopped taking its snapshots.
    The same applies to main/b, main/c.
    To find the cause, look in CloudTrail for failed calls of CreateSnapshot. Only a snapshot by DLM ends this finding. Take snapshots now:
    etcd-backup backup k8s --region eu-west-2
    More: etcd-backup explain snapshot_missing
    ");
    assert_snapshot!(text("a", |account| remove_before(account, "vol-main-a", HOURLY_SCHEDULE_NAME, "22T00:00")), @r#"
    WARNING  k8s  retention_wrong
    17 of the last 24 runs of the schedule "Hourly etcd snapshots" left no snapshot of vol-main-a (main/a of k8s).
    Look in CloudTrail for calls of DeleteSnapshot, and for failed calls of CreateSnapshot.
    More: etcd-backup explain retention_wrong
    "#);
    assert_snapshot!(text("a", has_no_backup), @"
    CRITICAL  k8s  not_restorable
    The check of 2026-11-22 07:00 UTC found that k8s can't be restored:
    k8s has no good backup.
    Look for snapshots in other Regions and accounts, and in the Recycle Bin.
    When that is solved, check again:
    etcd-backup audit k8s --region eu-west-2
    More: etcd-backup explain not_restorable
    ");
    assert_snapshot!(text("a", |account| records(account).check = None), @"
    WARNING  k8s  not_restorable
    k8s has no check of the last two days, although one is due each day.
    Check it now:
    etcd-backup audit k8s --region eu-west-2
    More: etcd-backup explain not_restorable
    ");
    assert_snapshot!(text("a,b,c", |account| metadata(account, "b").data_at = time("20T06:00")), @"
    WARNING  k8s  etcd_warning
    main/b of k8s was switched off, or is cut off from the other members: its snapshot from 2026-11-22 06:30 UTC has data from 2026-11-20 06:00 UTC.
    It may have caught up since. When its node i-b has run for 10 minutes, take a backup, and audit again. If the finding then stays, follow the runbook.
    etcd-backup backup k8s --region eu-west-2
    etcd-backup audit k8s --region eu-west-2
    More: etcd-backup explain etcd_warning
    ");
    // One tag is missing on six snapshots.
    assert_snapshot!(text("a,b,c", |account| tag_snapshots(account, "22T06:30", "SnapshotCreator", None)), @r#"
    WARNING  k8s  snapshot_tag_wrong
    The tag SnapshotCreator is missing or wrong on these snapshots: snap-main-a-22-06-30 of vol-main-a (main/a of k8s), snap-events-a-22-06-30 of vol-events-a (events/a of k8s), snap-main-b-22-06-30 of vol-main-b (main/b of k8s) and 3 more.
    Tag the snapshots:
    aws ec2 create-tags --region eu-west-2 --resources snap-main-a-22-06-30 snap-events-a-22-06-30 snap-main-b-22-06-30 snap-events-b-22-06-30 snap-main-c-22-06-30 snap-events-c-22-06-30 --tags '[{"Key":"SnapshotCreator","Value":"DLM"}]'
    More: etcd-backup explain snapshot_tag_wrong
    "#);
}

#[test]
fn a_temporary_failure_to_lock_is_a_finding_after_two_hours() {
    for (since, is_temporary, expected) in
        [("22T05:30", true, ""), ("22T05:29", true, "lock_failed"), ("22T07:20", false, "lock_failed")]
    {
        let found = found(|account| {
            let mut run = DailyRun { began_at: time("22T05:00"), ..DailyRun::default() };
            run.jobs[Job::Lock].begin(time(since));
            run.jobs[Job::Lock].end(Outcome::Failed { why: "no".to_owned(), is_temporary }, time(since));
            records(account).daily_run.add(run);
        });
        assert_eq!(found, expected, "{since}");
    }
}

#[test]
fn the_replica_may_be_two_hours_behind() {
    for (latest, expected) in [(Some("22T05:15"), ""), (Some("22T05:14"), "replica_stale"), (None, "replica_stale")] {
        let found = found(|account| {
            let files = ["2026-11-22T07:15:00Z-000042/_etcd_backup.meta", CREATED, SPEC];
            let folder = S3Prefix::parse("s3://replica/k8s").unwrap();
            add_backup_store(account, files.map(str::to_owned).into()).found_in =
                vec![S3Prefix::parse("s3://store").unwrap()];
            let replica = Replica { folder, latest_backup: latest.map(time), files: Some(Vec::new()) };
            account.replicas.insert("k8s".into(), Ok(replica));
        });
        assert_eq!(found, expected, "{latest:?}");
    }
}

#[test]
fn a_missing_keyset_may_not_be_accepted_while_the_cluster_lacks_its_data() {
    for (lost, is_offered) in [(&[][..], true), (&["vol-main"], false)] {
        let audit = audit_after(|account| {
            lose(account, lost);
            let store = add_backup_store(account, [CREATED, SPEC].map(str::to_owned).into());
            let folders = BTreeSet::from(["kubernetes-ca".to_owned()]);
            store.found_in = vec![S3Prefix::parse("s3://store").unwrap()];
            store.keys =
                Keys::Listed(ListedKeys { folders, written_at: Some(time("01T00:00")), ..ListedKeys::default() });
            records(account).stored_keysets.folders = ["kubernetes-ca", "old-ca"].map(str::to_owned).into();
        });
        let finding = audit.findings.iter().find(|finding| matches!(finding.cause, Cause::Keyset(_))).unwrap();
        assert_eq!(finding.next_step.to_string().contains("etcd-backup accept"), is_offered, "{lost:?}");
    }
}

//! The audit says what is the case now, and what it hasn't looked at. No line contradicts another.

use etcd_backup_core::cluster::ResourceTags;
use etcd_backup_core::cluster::tags::RESTORE;
use etcd_backup_core::settings::RecordsPlace;
use etcd_backup_core::state_store::StateStoreWarning;

use super::*;
use crate::model::kind::Severity;

/// Holds for each audit of all tests.
pub fn assert_consistent(audit: &Audit) {
    let text = &audit.text;
    let first_line = text.lines().next().unwrap();
    assert!(audit.unchecked.iter().all(|line| text.contains(&line.text)), "{text}");
    assert!(audit.findings.is_empty() || first_line.starts_with(&audit.worst.as_str().to_uppercase()), "{text}");
    for cluster in &audit.clusters {
        let mut own =
            audit.findings.iter().filter(|finding| finding.all_clusters().any(|name| *name == cluster.cluster));
        assert!(cluster.restorable != Some(false) || own.any(|one| one.severity == Severity::Critical), "{text}");
        if first_line.starts_with("OK") {
            assert!(cluster.restorable == Some(true) && cluster.backups > 0 && cluster.down.is_none(), "{text}");
        }
    }
}

/// The audit after a change, with a stack or without one, and with what was read of the state store.
fn audited(has_stack: bool, store: StateStore, change: impl FnOnce(&mut Account)) -> Audit {
    let mut account = healthy("a,b,c");
    change(&mut account);
    let place = if has_stack { RecordsPlace::Table("restores".into()) } else { RecordsPlace::File("file".into()) };
    let settings = Settings { records: Some(place), ..Settings::read(&|_| None).unwrap() };
    account.state_stores.entry("k8s".into()).or_insert(store);
    audit_in(&Context::new(Facts::new(&settings, &SHELL, time(NOW), &account)))
}

/// The first word, whether the cluster can be restored, and the kinds of the findings.
fn outline(audit: &Audit) -> String {
    let word = audit.text.split([':', ',']).next().unwrap();
    let restorable = audit.clusters[0].restorable.map_or("unknown", |yes| if yes { "yes" } else { "no" });
    let kinds = audit.findings.iter().map(|finding| format!(", {}", <&str>::from(finding.kind())));
    format!("{word}, {restorable}{}", String::from_iter(kinds))
}

fn of_main(account: &mut Account) -> impl Iterator<Item = &mut Volume> {
    account.volumes.iter_mut().filter(|volume| volume.id.as_str().starts_with("vol-main"))
}

/// kops has created blank volumes for these members at this time. DLM has taken the later snapshots of them.
fn blank(account: &mut Account, members: &str, at: &str) {
    for member in members.split(',') {
        let old = format!("vol-main-{member}");
        let volume = volume_of(account, &old);
        volume.id = format!("{old}-new").into();
        volume.created = time(at);
        for snapshot in account.snapshots.iter_mut().filter(|one| one.volume_id.as_str() == old) {
            if snapshot.started > time(at) {
                snapshot.volume_id = format!("{old}-new").into();
                snapshot.id = format!("{}-new", snapshot.id).into();
            }
        }
    }
}

/// A restore has untagged the old volumes and terminated the control-plane nodes. The new volumes have no tags yet.
fn between_volumes(account: &mut Account) {
    for volume in &mut account.volumes {
        volume.tags.retain(|key, _| key.contains("Cluster"));
        volume.tags.insert(RESTORE.to_owned(), "r-1".to_owned());
        volume.attachment = None;
    }
}

fn paused_between_volumes(account: &mut Account) {
    between_volumes(account);
    restored(account, &[(Stage::ReplacingControlPlane, "22T07:25")]);
}

/// kops has backed up `main` at this time. etcd-manager has created that etcd cluster at the other.
fn backed_up(account: &mut Account, at: &str, created_at: &str) {
    let files = [CREATED.to_owned(), SPEC.to_owned(), format!("{}-000042/_etcd_backup.meta", time(at))];
    add_backup_store(account, files.into()).backup_stores[0].created_at = Some(time(created_at));
}

fn detach_two_restored_volumes(account: &mut Account) {
    restored(account, &[(Stage::CreatingVolumes, "21T06:35"), (Stage::Done, "21T06:40")]);
    of_main(account).for_each(|one| (one.is_from_snapshot, one.created) = (true, time("21T06:36")));
    of_main(account).skip(1).for_each(|one| one.attachment = None);
}

#[test]
fn with_a_stack() {
    let cases: [(Damage, &str, &str); 25] = [
        (|_| {}, "OK, yes", "60 min ago"),
        // The first audits after the deployment
        (
            |account| {
                account.policies.ours[0].created = time("22T06:50");
                account.policies.ours[0].modified = time("22T06:50");
                account.snapshots.clear();
                account.records.clear();
            },
            "No findings, unknown",
            "because there is no recent check",
        ),
        (
            |account| {
                account.policies.ours[0].created = time("22T06:50");
                account.policies.ours[0].modified = time("22T06:50");
                account.snapshots.clear();
                has_no_backup(account);
            },
            "No findings, unknown",
            "the first snapshots aren't due yet",
        ),
        // The check is outdated.
        (|account| account.snapshots.clear(), "CRITICAL, no, not_restorable, snapshot_missing", "no good backup"),
        (
            |account| {
                has_no_backup(account);
                check(account).began_at = time("22T06:10");
            },
            "CRITICAL, no, not_restorable",
            "The check of 2026-11-22 06:10 UTC found",
        ),
        (
            |account| of_main(account).for_each(|one| one.attachment.as_mut().unwrap().delete_on_termination = true),
            "CRITICAL, no, volume_would_be_deleted",
            "can't be restored",
        ),
        // Volumes
        (|account| blank(account, "a,b,c", "22T04:35"), "CRITICAL, yes, volume_missing", "3 h ago"),
        (|account| blank(account, "b,c", "22T04:35"), "CRITICAL, yes, volume_missing", "so etcd has lost its quorum"),
        (|account| blank(account, "b", "22T04:35"), "No findings, yes", "no backup shows yet that it has data"),
        (|account| lose(account, &["vol-main-b", "vol-main-c"]), "CRITICAL, yes, volume_missing", "so etcd has lost"),
        (
            |account| {
                // The cluster grows from one member to three.
                "abc".chars().for_each(|member| metadata(account, &member.to_string()).member_ids = vec![1]);
                blank(account, "b,c", "22T06:40");
                remove_since(account, "vol-main-b", "01T00:00");
                remove_since(account, "vol-main-c", "01T00:00");
            },
            "No findings, yes",
            "",
        ),
        (
            |account| {
                of_main(account).for_each(|one| one.tags.retain(|key, _| !key.to_lowercase().contains("cluster")))
            },
            "WARNING, yes, volume_tag_wrong",
            "the tag KubernetesCluster is missing",
        ),
        (
            |account| of_main(account).for_each(|one| one.tags.retain(|key, _| !key.starts_with(ETCD))),
            "CRITICAL, yes, volume_tag_wrong",
            r#"vol-main-b --tags '[{"Key":"k8s.io/etcd/main","Value":"b/a,b,c"}]'"#,
        ),
        (
            |account| {
                add_copy(account);
                untag(account, "vol-copy", ROLE_MASTER);
            },
            "CRITICAL, yes, volume_duplicated",
            "vol-copy (not attached",
        ),
        // Restores
        (between_volumes, "CRITICAL, yes, restore_unfinished", "r-1 of k8s is unfinished, and the stack doesn't work"),
        (paused_between_volumes, "No findings, yes", "k8s is down"),
        (
            |account| {
                between_volumes(account);
                restored(account, &[(Stage::ReplacingControlPlane, "22T07:20"), (Stage::Cancelled, "22T07:25")]);
            },
            "CRITICAL, yes, restore_unfinished",
            "between its old volumes and the new ones",
        ),
        (detach_two_restored_volumes, "CRITICAL, yes, etcd_warning", "main/c has a volume that isn't attached"),
        // etcd may have begun anew, which only a backup can show. Or it stops.
        (|account| backed_up(account, "22T07:15", "22T06:50"), "OK, yes", ""),
        (|account| backed_up(account, "22T07:15", "22T07:10"), "OK, yes", ""),
        (
            |account| {
                blank(account, "a,b,c", "22T07:05");
                backed_up(account, "22T07:15", "01T00:00");
            },
            "No findings, unknown",
            "no backup of its new etcd has been read yet",
        ),
        (|account| backed_up(account, "22T06:45", "01T00:00"), "OK, yes", ""),
        (|account| backed_up(account, "22T06:44", "01T00:00"), "CRITICAL, yes, backups_stopped", "has stopped"),
        (
            |account| {
                backed_up(account, "22T04:30", "01T00:00");
                let store = account.state_stores.values_mut().next().unwrap();
                store.backup_stores[0].backup_interval = Some(SignedDuration::from_hours(1));
            },
            "OK, yes",
            "",
        ),
        (|account| lose(account, &["vol"]), "CRITICAL, no, volume_missing", "explain deleted-cluster"),
    ];
    for (change, expected, words) in cases {
        let audit = audited(true, StateStore::default(), change);
        assert_eq!(outline(&audit), expected, "{}", audit.text);
        assert!(audit.text.contains(words), "{}", audit.text);
    }
}

#[test]
fn without_a_stack() {
    let cases: [(Damage, &str, &str); 5] = [
        (|account| account.policies.ours.clear(), "WARNING, yes, policy_missing", "Nothing takes snapshots"),
        (
            |account| {
                account.policies.ours[0].state = "DISABLED".to_owned();
                remove_since(account, "vol", "19T00:00");
            },
            "WARNING, yes, policy_missing",
            "No snapshot since the run",
        ),
        (
            |account| {
                account.policies.ours.clear();
                has_no_backup(account);
            },
            "CRITICAL, no, not_restorable, policy_missing",
            "",
        ),
        (
            |account| {
                account.with_control_plane.insert("k8s".into(), 3);
                account.policies.ours.clear();
                account.volumes.clear();
                account.snapshots.clear();
                has_no_backup(account);
            },
            "CRITICAL, no, volume_missing, policy_missing",
            "kops's backups weren't searched",
        ),
        (paused_between_volumes, "CRITICAL, yes, restore_unfinished", "etcd-backup status k8s"),
    ];
    for (change, expected, words) in cases {
        let audit = audited(false, StateStore::default(), change);
        assert_eq!(outline(&audit), expected, "{}", audit.text);
        assert!(audit.text.contains(words), "{}", audit.text);
    }
}

#[test]
fn the_state_store_overrules_a_good_check() {
    let denied = AwsError::permanent("s3:GetObject", "denied");
    let outage = AwsError::transient("s3:ListBucket", "no answer");
    let elsewhere = StateStoreWarning::BackupsElsewhere("main".into(), "s3://other".to_owned());
    let searched = vec![S3Prefix::parse("s3://store").unwrap()];
    for (store, expected, words) in [
        (
            StateStore { failure: Some(denied), ..StateStore::default() },
            "WARNING, yes, state_store_unsafe",
            "k8s, state store: not checked, because s3:GetObject",
        ),
        (StateStore { failure: Some(outage), ..StateStore::default() }, "No findings, yes", "s3:ListBucket"),
        (
            StateStore { warnings: vec![elsewhere], ..StateStore::default() },
            "WARNING, yes, state_store_unsafe",
            "s3://other",
        ),
        (StateStore { searched, ..StateStore::default() }, "CRITICAL, no, state_store_unsafe", "has no files"),
    ] {
        let audit = audited(true, store, |_| {});
        assert_eq!(outline(&audit), expected, "{}", audit.text);
        assert!(audit.text.contains(words), "{}", audit.text);
    }
}

#[test]
fn a_cluster_that_was_deleted_days_ago_leaves_no_doubt() {
    let mut account = healthy("a");
    account.volumes.clear();
    let text = audit(&account, "27T07:30").text;
    assert!(text.starts_with("OK") && text.contains("etcd-backup prune k8s --region eu-west-2 --deleted"), "{text}");
}

#[test]
fn without_a_cluster_nobody_is_told_to_create_a_policy() {
    let audit = audited(false, StateStore::default(), |account| *account = Account::default());
    assert_eq!(Vec::from_iter(audit.findings.iter().map(|one| <&str>::from(one.kind()))), ["cluster_missing"]);
}

/// A rule may leave its finding to another one, but that one must then exist, and be as severe.
#[test]
fn no_fault_excuses_another() {
    let faults: [Damage; 16] = [
        |account| lose(account, &["vol-main-c"]),
        |account| lose(account, &["vol-events"]),
        |account| remove_since(account, "vol-main", "19T00:00"),
        |account| account.snapshots.retain(|one| one.started < time("13T00:00") || one.started > time("22T06:10")),
        |account| account.policies.ours[0].state = "DISABLED".to_owned(),
        |account| account.policies.ours[0].tags.clear(),
        |account| of_main(account).for_each(|one| one.attachment = None),
        |account| of_main(account).for_each(|one| drop(one.tags.remove(ROLE_MASTER))),
        |account| of_main(account).for_each(|one| drop(one.tags.remove(NAME))),
        |account| of_main(account).for_each(|one| one.tags.retain(|key, _| !key.starts_with(ETCD))),
        |account| backed_up(account, "22T05:00", "01T00:00"),
        |account| metadata(account, "c").has_nospace_alarm = true,
        |account| restored(account, &[(Stage::CreatingVolumes, "22T06:00")]),
        add_copy,
        has_no_backup,
        between_volumes,
    ];
    let severity = |faults: &[Damage]| {
        let audit = audited(true, StateStore::default(), |account| faults.iter().for_each(|fault| fault(account)));
        audit.findings.first().map(|worst| worst.severity)
    };
    for ((i, a), (j, b)) in itertools::iproduct!(faults.into_iter().enumerate(), faults.into_iter().enumerate()) {
        assert!(
            severity(&[a]).is_some() && (i <= j || severity(&[a, b]) >= severity(&[a]).max(severity(&[b]))),
            "{i} {j}"
        );
    }
}

/// 300 clusters whose snapshots of today are missing.
fn without_the_last_run() -> Account {
    let mut account = healthy("a");
    let volumes = std::mem::take(&mut account.volumes);
    account.snapshots.clear();
    let remembered = account.records.pop_first().unwrap().1;
    for name in (0..300).map(|number| format!("k{number:03}")) {
        for volume in &volumes {
            let tags = volume.tags.iter().filter(|(key, _)| *key != NAME && !key.starts_with(CLUSTER_OWNED));
            let mut tags: Tags = tags.map(|(key, value)| (key.clone(), value.replace("k8s", &name))).collect();
            tags.insert(NAME.to_owned(), volume.tags[NAME].replace("k8s", &name));
            let volume =
                Volume { id: format!("{}-{name}", volume.id).into(), tags: ResourceTags::from(tags), ..volume.clone() };
            account.snapshots.push(snapshot(&volume, SCHEDULE_NAME, time("21T06:00")));
            account.volumes.push(volume);
        }
        account.records.insert(name.as_str().into(), remembered.clone());
    }
    account
}

#[test]
fn a_disabled_policy_names_all_clusters_that_lack_snapshots() {
    let mut account = without_the_last_run();
    let policy = &mut account.policies.ours[0];
    (policy.state, policy.status_message) = ("DISABLED".into(), "DISABLED".into());
    let audit = audit(&account, NOW);
    assert_eq!(Vec::from_iter(audit.findings.iter().map(|finding| finding.clusters.len())), [300]);
    for words in ["its state is DISABLED.\nNo snapshot since", "k000, k001, ", " and 290 more"] {
        assert!(audit.text.contains(words), "{words}: {}", audit.text);
    }
    assert!(audit.text.lines().count() < 70, "{}", audit.text);
}

#[test]
fn one_failure_of_dlm_is_one_finding_for_all_clusters() {
    let audit = audit(&without_the_last_run(), NOW);
    assert_eq!(Vec::from_iter(audit.findings.iter().map(|finding| finding.clusters.len())), [300]);
    assert!(audit.text.contains("CRITICAL  300 clusters  snapshot_missing"), "{}", audit.text);
    assert_eq!(audit.text.matches("Take snapshots now").count(), 1);
    assert!(audit.text.lines().count() < 70, "{}", audit.text);
}

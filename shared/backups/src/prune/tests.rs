//! Each case starts from a healthy cluster with one member, and changes one thing.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_dlm::types::{ArchiveRule, CreateRule, PolicyDetails, RetainRule, Schedule, Tag};
use etcd_backup_core::backup::{Backup, BackupMetadata, BackupSource, Backups, Verification};
use etcd_backup_core::cluster::tags::{DLM_SCHEDULE, Tags};
use etcd_backup_core::cluster::{Attachment, Cluster, Snapshot, SnapshotState, Volume, VolumeKind, VolumeState};
use etcd_backup_core::dlm::{Policies, Policy, SCHEDULE_NAME};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::lock::{Lock, LockMode, Locks, days};
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store::{Deletion, Files};
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use super::decide::{Decision, Facts, PruneReason, Request, decide};

const NOW: Timestamp = Timestamp::constant(1_795_332_600, 0);
const MEMBER: &str = "KubernetesCluster=k8s k8s.io/etcd/main=a/a k8s.io/role/master=1";
const RETIRED: &str = "KubernetesCluster=k8s etcd-backup/replaced-by=live";
const DLM: &str = "KubernetesCluster=k8s k8s.io/etcd/main=a/a k8s.io/role/master=1 aws:dlm:lifecycle-policy-id=ours";
const ROOT: &str = "KubernetesCluster=k8s k8s.io/role/master=1 aws:dlm:lifecycle-policy-id=ours";
const ROLLBACK: &str = "KubernetesCluster=k8s etcd-backup/restore=r-1 etcd-backup/member=main/a";
const WRITTEN: &str = "etcd-backup/cluster=k8s etcd-backup/restore=r-1 etcd-backup/unused=r-1";
const COPY: &str = "vol-ffffffff";

/// A cluster whose volume `live` is 20 days old, and has the good snapshot `newest` of today.
struct World {
    request: Request,
    state: ClusterState,
    has_unfinished_restore: bool,
    chosen: Option<&'static str>,
    policies: Policies,
    volumes: Vec<Volume>,
    snapshots: Vec<Snapshot>,
    locks: Locks,
    keys_written_at: Result<Option<Timestamp>, AwsError>,
    /// What reading finds in each snapshot.
    contents: BTreeMap<String, Verification>,
    /// The volume whose trashcan has the last changes of each earlier cluster.
    with_trashcan: &'static str,
}

fn tags(text: &str) -> Tags {
    let pairs = text.split(' ').filter_map(|tag| tag.split_once('='));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// A capital letter is a Kubernetes cluster, and `a` is `A` on a member that was cut off. `x` is damaged, `!` unreadable.
fn contents(letter: char, at: Timestamp) -> Verification {
    let data_at = at - days(if letter == 'a' { 30 } else { 0 });
    match letter.to_ascii_uppercase() {
        'X' => Verification::Damaged(String::new().into()),
        '!' => Verification::Unreadable(String::new().into()),
        cluster => Verification::Good(BackupMetadata {
            data_at,
            has_leases: true,
            revision: data_at.as_second().unsigned_abs(),
            kubernetes_id: Some(cluster.to_string()),
            member_ids: vec![cluster.into()],
            ..BackupMetadata::default()
        }),
    }
}

impl World {
    fn new() -> Self {
        let daily = Schedule::builder().name(SCHEDULE_NAME).create_rule(CreateRule::builder().interval(24).build());
        let target = Tag::builder().key("k8s.io/role/master").value("1");
        let policy = Policy {
            id: "ours".to_owned(),
            description: String::new(),
            state: String::new(),
            status_message: String::new(),
            created: NOW,
            modified: NOW,
            role_arn: String::new(),
            tags: Tags::new(),
            details: PolicyDetails::builder().target_tags(target.build()).schedules(daily.build()).build(),
        };
        let mut world = Self {
            request: Request { cluster: "k8s".into(), now: NOW, before: None, is_deleted: false, only: None },
            state: ClusterState::InUse { volumes: BTreeSet::new(), backed_up_at: None },
            has_unfinished_restore: false,
            chosen: Some("newest"),
            policies: Policies { ours: vec![policy], ids: ["ours".to_owned()].into(), others: Vec::new() },
            volumes: Vec::new(),
            snapshots: Vec::new(),
            locks: Locks::new(),
            keys_written_at: Ok(None),
            contents: BTreeMap::new(),
            with_trashcan: "",
        };
        world.keeping(14).volume("live", 20, MEMBER).attach().snapshot("newest", "live", 0, DLM);
        world
    }

    fn volume(&mut self, id: &str, age_days: i32, text: &str) -> &mut Self {
        self.volumes.push(Volume {
            id: id.into(),
            state: VolumeState::Usable,
            created: NOW - days(age_days),
            is_from_snapshot: true,
            zone: String::new(),
            kind: VolumeKind::default(),
            encryption: None,
            attachment: None,
            tags: tags(text).into(),
        });
        self
    }

    /// Attaches the last volume.
    fn attach(&mut self) -> &mut Self {
        let attachment = Attachment {
            instance: "i-1".into(),
            device: String::new(),
            delete_on_termination: false,
            since: Timestamp::UNIX_EPOCH,
        };
        self.volumes.last_mut().unwrap().attachment = Some(attachment);
        self
    }

    fn snapshot(&mut self, id: &str, volume: &str, age_days: i32, text: &str) -> &mut Self {
        let mut tags = tags(text);
        if text.contains("aws:dlm") {
            tags.entry(DLM_SCHEDULE.to_owned()).or_insert(SCHEDULE_NAME.to_owned());
        }
        self.snapshots.push(Snapshot {
            id: id.into(),
            volume_id: volume.into(),
            state: SnapshotState::Completed,
            started: NOW - days(age_days),
            size_gib: 1,
            encryption: None,
            tags: tags.into(),
        });
        self.having('A')
    }

    /// Sets the contents of the last snapshot.
    fn having(&mut self, letter: char) -> &mut Self {
        let last = self.snapshots.last().unwrap();
        self.contents.insert(last.id.to_string(), contents(letter, last.started));
        self
    }

    /// Sets the state of the last snapshot.
    fn being(&mut self, state: SnapshotState) -> &mut Self {
        self.snapshots.last_mut().unwrap().state = state;
        self
    }

    fn schedule(&mut self, change: impl FnOnce(&mut Schedule)) -> &mut Self {
        self.set(|it| change(&mut it.policies.ours[0].details.schedules.as_mut().unwrap()[0]))
    }

    fn keeping(&mut self, count: i32) -> &mut Self {
        self.schedule(|it| it.retain_rule = Some(RetainRule::builder().count(count).build()))
    }

    fn keeping_for(&mut self, number: i32, unit: &str) -> &mut Self {
        let rule = RetainRule::builder().interval(number).interval_unit(unit.into());
        self.schedule(|it| it.retain_rule = Some(rule.build()))
    }

    fn with_new_policy(&mut self) -> &mut Self {
        self.policies.ours[0].id = "new".to_owned();
        self.set(|it| it.policies.ids = ["new".to_owned()].into())
    }

    fn older_than(&mut self, age_days: i32) -> &mut Self {
        self.set(|it| it.request.before = Some(NOW - days(age_days)))
    }

    fn lock(&mut self, id: &str) -> &mut Self {
        self.locks.insert(id.into(), Lock { mode: LockMode::Governance, since: NOW, until: NOW + days(1) });
        self
    }

    /// A snapshot that is deleted unless something prevents it.
    fn orphan(&mut self) -> &mut Self {
        self.snapshot("orphan", "gone", 21, DLM)
    }

    /// What a restore of 20 days ago has left. The old volume is the last one.
    fn restored(&mut self) -> &mut Self {
        self.snapshot("dlm", "old", 21, DLM).snapshot("written", COPY, 20, WRITTEN);
        self.snapshot("rollback", "old", 20, ROLLBACK).volume("old", 99, RETIRED)
    }

    fn deleted(&mut self) -> &mut Self {
        self.volumes.clear();
        self.snapshots.clear();
        self.chosen = None;
        self.set(|it| it.state = ClusterState::Deleted(Box::new(Deletion { files: Files::Present, has_backup: true })))
    }

    fn with_flag_deleted(&mut self) -> &mut Self {
        self.set(|it| it.request.is_deleted = true)
    }

    fn set(&mut self, change: impl FnOnce(&mut Self)) -> &mut Self {
        change(self);
        self
    }

    /// Reads what the decision asks for. Returns the decision, and how many backups it has asked for.
    fn decide(&self) -> (Decision, usize) {
        let mut backups = Backups::default();
        backups.add(Backup::of_cluster(&Cluster::find(&"k8s".into(), &self.volumes, &self.snapshots), &[]));
        let chosen = backups.all.iter().find(|backup| Some(backup.id.to_string().as_str()) == self.chosen).cloned();
        let (mut next, mut searched, mut reads) = (chosen.clone(), BTreeMap::new(), 0);
        for _ in 0..100 {
            backups
                .known
                .extend(next.take().map(|backup| (backup.id.clone(), self.contents[&backup.id.to_string()].clone())));
            let facts = Facts {
                state: self.state.clone(),
                has_unfinished_restore: self.has_unfinished_restore,
                chosen: chosen.as_ref(),
                backups: &backups,
                policies: &self.policies,
                volumes: &self.volumes,
                snapshots: &self.snapshots,
                locks: &self.locks,
                promised: &Default::default(),
                keys_written_at: self.keys_written_at.as_ref().copied(),
                searched: &searched,
            };
            match decide(&self.request, &facts) {
                Decision::Read(backup) => (next, reads) = (Some(backup), reads + 1),
                Decision::Search { snapshot, last } => {
                    let is_found = snapshot.source == BackupSource::Volume(self.with_trashcan.into());
                    searched.insert((snapshot.id, last.id), is_found);
                }
                decision => return (decision, reads),
            }
        }
        panic!("it never stops reading");
    }

    /// The refusal, or all ids in their order except `newest`. Those that are kept have their reason.
    fn outcome(&self) -> String {
        match self.decide().0 {
            Decision::Prune(items) => items
                .iter()
                .filter(|item| item.id.to_string() != "newest" || item.is_deleted())
                .map(
                    |item| {
                        if item.is_deleted() { item.id.to_string() } else { format!("{}:{:?}", item.id, item.reason) }
                    },
                )
                .join(" "),
            Decision::Refuse(refusal) => format!("{refusal:?}").split('(').next().unwrap().to_owned(),
            Decision::Read(_) | Decision::Search { .. } => unreachable!(),
        }
    }
}

type Case = (fn(&mut World) -> &mut World, &'static str);

fn check(cases: &[Case]) {
    for (row, (change, expected)) in cases.iter().enumerate() {
        assert_eq!(change(&mut World::new()).outcome(), *expected, "row {row}");
    }
}

#[test]
fn only_old_snapshots_by_our_policy_of_volumes_that_are_gone_are_deleted() {
    check(&[
        (|it| it, ""),
        (|it| it.orphan(), "orphan"),
        (|it| it.orphan().having('x'), "orphan"),
        (|it| it.orphan().being(SnapshotState::Error), "orphan"),
        (|it| it.orphan().being(SnapshotState::Pending), "orphan:Recent"),
        (|it| it.orphan().being(SnapshotState::Archived), "orphan:NotOurs"),
        (|it| it.orphan().lock("orphan"), "orphan:Locked"),
        (|it| it.orphan().set(|it| it.policies.ours[0].id = "another".to_owned()), "orphan:NotOurs"),
        (|it| it.orphan().set(|it| it.policies.ours.clear()), "orphan:NotOurs"),
        (|it| it.orphan().snapshot("last", "gone", 15, DLM), "orphan last"),
        (|it| it.orphan().snapshot("last", "gone", 14, DLM), "orphan last:Retained"),
        // The volume exists. DLM abandons its snapshots if it is no longer targeted.
        (|it| it.orphan().volume("gone", 99, "k8s.io/role/master=1"), "orphan:InUse"),
        (|it| it.orphan().volume("gone", 99, ""), "orphan"),
        (|it| it.snapshot("old", "live", 19, DLM), "old:InUse"),
        (|it| it.snapshot("manual", "gone", 21, MEMBER), "manual:NotOurs"),
        (|it| it.snapshot("manual", "gone", 21, MEMBER).set(|it| it.policies.ours.clear()), "manual:NotOurs"),
        (|it| it.snapshot("copy", COPY, 21, DLM), "copy:NotOurs"),
        (|it| it.snapshot("other", "gone", 21, &DLM.replace("=k8s", "=dev")), "other:NotOurs"),
        (|it| it.snapshot("both", "gone", 21, &format!("{DLM} kubernetes.io/cluster/dev=owned")), "both:NotOurs"),
    ]);
}

#[test]
fn a_snapshot_stays_for_the_retention_of_its_schedule() {
    check(&[
        (|it| it.orphan().keeping(20), "orphan"),
        (|it| it.orphan().keeping(21), "orphan:Retained"),
        (|it| it.orphan().keeping(30).older_than(0), "orphan:Retained"),
        (|it| it.orphan().older_than(30), "orphan:Recent"),
        (|it| it.orphan().keeping_for(2, "WEEKS"), "orphan"),
        (|it| it.orphan().keeping_for(1, "YEARS"), "orphan:Retained"),
        (|it| it.snapshot("last", "gone", 31, DLM).keeping_for(1, "MONTHS"), "last:Retained"),
        (|it| it.snapshot("last", "gone", 4, DLM).keeping(3), "last"),
        // A cron expression has no interval.
        (|it| it.orphan().schedule(|it| it.create_rule = Some(CreateRule::builder().build())), "orphan:Retained"),
        (|it| it.orphan().schedule(|it| it.archive_rule = Some(ArchiveRule::builder().build())), "orphan:Retained"),
        (|it| it.restored().keeping(30), "written dlm:Retained rollback old"),
        (|it| it.deleted().with_flag_deleted().orphan().keeping(30), "orphan"),
    ]);
}

#[test]
fn the_snapshots_of_a_schedule_that_is_gone_are_deleted_by_their_age() {
    fn weekly(world: &mut World, age_days: i32) -> &mut World {
        world.snapshot("weekly", "live", age_days, &format!("{DLM} {DLM_SCHEDULE}=Weekly"))
    }
    check(&[
        (|it| weekly(it, 15), "weekly"),
        (|it| weekly(it, 13), "weekly:Recent"),
        (|it| weekly(it, 13).older_than(1), "weekly"),
        (|it| it.snapshot("old", "live", 19, DLM).with_new_policy(), "old"),
        (|it| it.orphan().with_new_policy().keeping(30), "orphan:Recent"),
        (|it| it.orphan().with_new_policy().keeping(30).older_than(1), "orphan"),
        (|it| it.orphan().set(|it| it.policies = Policies::default()), "orphan:Recent"),
        // Nothing shows that the deleted policy was ours.
        (|it| weekly(it, 15).with_new_policy(), "weekly:NotOurs"),
    ]);
}

#[test]
fn the_keys_of_each_earlier_cluster_stay_beside_its_backup() {
    let mut world = World::new();
    world.snapshot("b", "of-b", 30, DLM).having('B').snapshot("c", "of-c", 40, DLM).having('C');
    for age_days in [43, 42, 39, 30, 29, 1] {
        world.snapshot(&age_days.to_string(), "root", age_days, ROOT);
    }
    assert_eq!(
        world.outcome(),
        "43 42:OtherCluster c:OtherCluster 39:Keys 30:OtherCluster b:OtherCluster 29 1:Retained"
    );
}

#[test]
fn the_snapshot_with_the_trashcan_of_an_earlier_cluster_stays() {
    fn emptied(world: &mut World) -> &mut World {
        world.snapshot("b", "old", 32, DLM).having('B').snapshot("31", "old", 31, DLM).snapshot("30", "old", 30, DLM)
    }
    check(&[
        (|it| emptied(it), "b:OtherCluster 31 30"),
        (|it| emptied(it).set(|it| it.with_trashcan = "old"), "b:OtherCluster 31 30:OtherCluster"),
    ]);
}

#[test]
fn the_newest_snapshot_of_a_root_volume_stays() {
    check(&[
        (|it| it.snapshot("1", "root", 22, ROOT).snapshot("2", "root", 21, ROOT), "1 2:NewestRoot"),
        (|it| it.snapshot("1", "root", 22, ROOT).snapshot("2", "next", 1, ROOT), "1 2:Retained"),
        (|it| it.snapshot("1", "root", 22, ROOT).snapshot("2", COPY, 1, ROOT), "1:NewestRoot 2:NotOurs"),
        (
            |it| it.snapshot("1", "root", 22, ROOT).snapshot("2", "root", 21, ROOT).being(SnapshotState::Error),
            "1:NewestRoot 2",
        ),
    ]);
}

#[test]
fn keys_stay_with_their_data() {
    fn roots(world: &mut World) -> &mut World {
        for age_days in [23, 22, 21, 20] {
            world.snapshot(&age_days.to_string(), "root", age_days, ROOT);
        }
        world.snapshot("1", "next", 0, ROOT)
    }
    fn disk<'a>(world: &'a mut World, id: &str, age_days: i32) -> &'a mut World {
        world.snapshot(id, "second", age_days, ROOT)
    }
    check(&[
        (|it| roots(it), "23 22 21 20 1:Retained"),
        (|it| roots(it).orphan(), "23 22 orphan 20 1:Retained 21"),
        (|it| roots(it).orphan().lock("orphan"), "23 22 21:Keys orphan:Locked 20 1:Retained"),
        (|it| roots(it).orphan().being(SnapshotState::Error), "23 22 21 orphan 20 1:Retained"),
        (|it| roots(it).snapshot("own", "gone", 22, MEMBER), "23 22:Keys own:NotOurs 21 20 1:Retained"),
        // No root snapshot is from the time of the volume, so either neighbour may have its keys.
        (|it| roots(it).snapshot("own", "gone", 19, MEMBER), "23 22 21 20:Keys own:NotOurs 1:Retained"),
        (|it| roots(it).snapshot("own", "gone", 30, MEMBER), "own:NotOurs 23:Keys 22 21 20 1:Retained"),
        (|it| disk(disk(roots(it), "b22", 22), "b21", 21).orphan(), "23 22 b22 orphan 20 1:Retained 21 b21"),
        (|it| disk(roots(it), "b22", 22).orphan(), "23 orphan 20 1:Retained 22 b22 21"),
        (|it| roots(it).snapshot("x", "other", 21, &format!("{ROOT} Name=b")).orphan(), {
            "23 22 orphan 20 1:Retained 21 x"
        }),
        (|it| roots(it).set(|it| it.keys_written_at = Ok(Some(NOW - days(21)))), "23 22:OtherCluster 21 20 1:Retained"),
        (|it| roots(it).orphan().set(|it| it.keys_written_at = Err(AwsError::transient("s3:ListBucket", "503"))), {
            "23:KeysUnknown 22:KeysUnknown orphan 20:KeysUnknown 1:Retained 21:KeysUnknown"
        }),
        (
            |it| roots(it.deleted()).with_flag_deleted().orphan().lock("orphan"),
            "23 22 21:Keys orphan:Locked 20 1:Recent",
        ),
    ]);
}

#[test]
fn all_nodes_of_the_last_run_in_which_etcd_worked_stay() {
    /// The node `b` has been replaced by `c`, which couldn't boot. etcd has stopped 51 days ago in `a`.
    fn nodes(world: &mut World, letter: char) -> &mut World {
        for (node, age_days) in [("a", 52), ("b", 52), ("a", 51), ("b", 51), ("c", 22), ("c", 21)] {
            world.snapshot(&format!("{node}{age_days}"), node, age_days, &format!("{ROOT} Name={node}"));
        }
        world.snapshot("1", "next", 0, ROOT).orphan().having(letter)
    }
    const KEPT: &str = "a52 b52 a51:Keys b51:Keys c22 c21:Keys orphan:Locked 1:Retained";
    check(&[
        (|it| nodes(it, 'a').lock("orphan"), KEPT),
        (|it| nodes(it, 'A').lock("orphan"), "a52 b52 a51 b51 c22 c21:Keys orphan:Locked 1:Retained"),
        (|it| nodes(it, 'a'), "a52 b52 c22 orphan 1:Retained a51 b51 c21"),
        (|it| nodes(it, 'x').lock("orphan").snapshot("own", "gone", 51, MEMBER), {
            "a52 b52 a51:Keys b51:Keys own:NotOurs c22 c21:Keys orphan:Locked 1:Retained"
        }),
        (|it| nodes(it, '!').lock("orphan"), {
            "a52:KeysUnknown b52:KeysUnknown a51:KeysUnknown b51:KeysUnknown c22:KeysUnknown c21:Keys orphan:Locked 1:Retained"
        }),
        (|it| nodes(it.deleted(), 'a').with_flag_deleted().lock("orphan"), {
            "a52 b52 a51:Keys b51:Keys c22 c21:Keys orphan:Locked 1:Recent"
        }),
    ]);
}

#[test]
fn what_a_restore_has_left_goes_together() {
    // The policy doesn't target the old volume, so DLM has abandoned its snapshot.
    const IN_USE: &str = "written old:InUse dlm rollback:InUse";
    check(&[
        (|it| it.restored(), "written dlm rollback old"),
        (|it| it.restored().lock("rollback"), "written dlm rollback:Locked old"),
        (|it| it.restored().older_than(20), "old:Recent dlm rollback:Recent written:Recent"),
        (|it| it.restored().attach(), IN_USE),
        // Somebody has gone back by hand.
        (|it| it.restored().set(|it| it.volumes[1].tags.extend(tags(MEMBER))), {
            "written old:InUse dlm:InUse rollback:InUse"
        }),
        (|it| it.restored().set(|it| it.volumes[1].tags.extend(tags("k8s.io/etcd/main=broken"))), IN_USE),
        (|it| it.restored().set(|it| it.volumes[1].tags.extend(tags("Name=a.etcd-main.k8s"))), IN_USE),
        (|it| it.restored().set(|it| it.volumes[1].tags.extend(tags("KubernetesCluster=dev"))), IN_USE),
        (|it| it.restored().set(|it| it.volumes.truncate(1)), "written dlm rollback"),
        // Without a snapshot, the volume that took its place shows when. If that is gone, the present one does.
        (|it| it.volume("old", 99, RETIRED), "old"),
        (|it| it.volume("old", 99, RETIRED).set(|it| it.volumes[0].created = NOW - days(2)), "old:Recent"),
        (|it| it.volume("old", 99, &RETIRED.replace("live", "gone")), "old"),
        (
            |it| it.volume("old", 99, &RETIRED.replace("live", "gone")).set(|it| it.volumes[0].created = NOW - days(2)),
            "old:Recent",
        ),
        (|it| it.volume("pod", 99, "KubernetesCluster=k8s"), ""),
        (|it| it.snapshot("drill", COPY, 19, WRITTEN), "drill:NotOurs"),
        (|it| it.snapshot("other", COPY, 21, &WRITTEN.replace("=k8s", "=dev")), "other:NotOurs"),
        (|it| it.snapshot("tagged", COPY, 21, &format!("{WRITTEN} KubernetesCluster=k8s")), "tagged:NotOurs"),
        (|it| it.snapshot("copy", COPY, 21, ROLLBACK), "copy:NotOurs"),
        (|it| it.restored().snapshot("unreadable", "old", 22, DLM).having('!'), {
            "written unreadable:Unreadable dlm:Unreadable rollback:Unreadable old:Unreadable"
        }),
    ]);
}

#[test]
fn nothing_is_deleted_unless_the_cluster_is_safe() {
    check(&[
        (|it| it.orphan().set(|it| it.state = ClusterState::Lost), "NotInUse"),
        (|it| it.orphan().set(|it| it.state = ClusterState::NoQuorum(BTreeMap::new())), "NotInUse"),
        (|it| it.orphan().set(|it| it.state = ClusterState::BetweenVolumes { are_old_attached: true }), "NotInUse"),
        (|it| it.orphan().set(|it| it.has_unfinished_restore = true), "RestoreUnfinished"),
        (|it| it.orphan().volume("new", 0, ROLLBACK), "VolumeWaits"),
        (|it| it.orphan().volume("drill", 0, "KubernetesCluster=k8s etcd-backup/restore=r-1"), "orphan"),
        (|it| it.orphan().set(|it| it.chosen = None), "NoGoodBackup"),
        (|it| it.orphan().set(|it| it.chosen = Some("orphan")), "BackupTooOld"),
        (|it| it.restored().set(|it| it.chosen = Some("dlm")).lock("dlm"), "BackupTooOld"),
        // Today's snapshot has the data of a month ago.
        (|it| it.having('a').orphan(), "BackupTooOld"),
    ]);
}

#[test]
fn the_last_backups_only_go_if_the_cluster_was_deleted_and_the_person_says_so() {
    check(&[
        (|it| it.deleted().orphan(), "Deleted"),
        (|it| it.orphan().with_flag_deleted(), "NotDeleted"),
        (|it| it.orphan().with_flag_deleted().set(|it| it.state = ClusterState::Lost), "NotDeleted"),
        (|it| it.deleted().with_flag_deleted().orphan().snapshot("root", "root", 20, ROOT), "orphan root"),
        (|it| it.deleted().with_flag_deleted().restored(), "written dlm rollback old"),
        (|it| it.deleted().with_flag_deleted().orphan().lock("orphan"), "orphan:Locked"),
        (|it| it.deleted().with_flag_deleted().snapshot("manual", "gone", 21, MEMBER), "manual:NotOurs"),
        (|it| it.deleted().with_flag_deleted().snapshot("last", "gone", 13, DLM), "last:Recent"),
        (|it| it.deleted().with_flag_deleted().set(|it| it.has_unfinished_restore = true), "RestoreUnfinished"),
    ]);
}

/// Each word is a volume that is gone, with a letter for each snapshot, newest first. `P` is the present cluster.
#[test]
fn the_last_good_backup_of_each_earlier_kubernetes_cluster_stays() {
    for (volumes, expected, expected_reads) in [
        ("PPPPPPPP", "", 2),
        ("AAAAAAAA", "0-0", 2),
        ("xxAA", "0-2", 4),
        ("xxxx", "", 4),
        // etcd was emptied on this volume, and nobody noticed.
        ("PPPPPAAAAAAAAAAAA", "0-5", 6),
        ("PPPxAAAAA", "0-4", 5),
        ("PBBAA", "0-3 0-1", 5),
        // A restore has brought the present cluster back.
        ("BBPP", "0-0", 4),
        ("AA AA", "0-0", 4),
        ("aa AA", "1-0", 4),
        ("PP AA BB", "2-0 1-0", 6),
        ("!AA PP", "0-2 0-1 0-0", 3),
    ] {
        let mut world = World::new();
        world.having('P');
        for (volume, letters) in (0..).zip(volumes.split(' ')) {
            for (day, letter) in (0..).zip(letters.chars()) {
                world.snapshot(&format!("{volume}-{day}"), &volume.to_string(), 21 + day, DLM);
                world.snapshots.last_mut().unwrap().started -= SignedDuration::from_secs(volume);
                world.having(letter);
            }
        }
        let kept = |world: &World| {
            let (Decision::Prune(items), reads) = world.decide() else { panic!("{volumes}") };
            let kept = items.iter().filter(|item| !item.is_deleted() && item.reason != PruneReason::InUse);
            (kept.map(|item| &item.id).join(" "), reads, items.into_iter().find(|item| item.is_deleted()))
        };
        assert_eq!(kept(&world).1, expected_reads, "{volumes}");
        // Wherever a run is interrupted, the next one keeps the same.
        loop {
            let (ids, _, next) = kept(&world);
            assert_eq!(ids, expected, "{volumes}");
            let Some(next) = next else { break };
            world.snapshots.retain(|snapshot| snapshot.id.to_string() != next.id.to_string());
        }
    }
}

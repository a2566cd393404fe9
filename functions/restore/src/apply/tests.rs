//! Each case is the state of a restore as data, and the step that follows from it.

use etcd_backup_core::advice::Advice;
use etcd_backup_core::cluster::tags::{NAME, Tags, UNUSED};
use etcd_backup_core::cluster::{ControlPlaneNode, SnapshotState, Volume, VolumeState};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::event::Action;
use etcd_backup_core::ids::{MAIN, MemberKey};
use etcd_backup_core::restore::{Checksums, Stage, Step};
use etcd_backup_core::shell::Shell;
use insta::assert_snapshot;
use jiff::ToSpan;

use super::*;
use crate::example::{
    self, MEMBERS, NODE, attached_to, brief, kops_backup, member_tags, restore_tags, snapshot, time, volume,
};
use crate::plan::decide;
use crate::report::Report;

/// The last thing that has happened to a restore.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum After {
    Start,
    Write,
    Completion,
    ReadBack,
    Create,
    Creation,
    Keep,
    AddName,
    Untag,
    RecordControlPlane,
    Terminate,
    Termination,
    Snapshot,
    Tag,
    Retire,
    Attachment,
    Backup,
}

struct State {
    restore: Restore,
    cluster: Inventory,
    now: Timestamp,
}

/// The plan `r-5` of 07:00, for a cluster that only has `main`.
fn plan() -> Plan {
    let event = example::event();
    let settings = example::settings();
    let situation = example::situation(&event, &settings, example::cluster(&[MAIN]));
    Plan { id: "r-5".into(), ..decide(&situation, time("07:00"), time("07:00")).unwrap() }
}

fn unused(restore: &str) -> Tags {
    [(UNUSED.into(), restore.into())].into()
}

fn written(id: &str, tags: Tags) -> Snapshot {
    Snapshot { volume_id: "vol-ffffffff".into(), ..snapshot(id, tags) }
}

impl State {
    /// A restore that began at 07:30, and replaces `main-a` by `new-a`, and so on.
    fn new(after: After) -> Self {
        let now = time("07:30");
        let has = |step| after >= step;
        let mut restore = Restore::new(plan(), now);
        let mut cluster = example::cluster(&[MAIN]);
        restore.control_plane_nodes = has(After::RecordControlPlane).then(|| restore.plan.control_plane_nodes.clone());
        cluster.snapshots.clear();
        cluster.control_plane_nodes.clear();
        for member in MEMBERS {
            let [old, new, data, node, new_node] =
                ["main", "new", "snap", "i", "i-new"].map(|kind| format!("{kind}-{member}"));
            let creation = restore.volumes.get_mut(&MemberKey::new(MAIN, member)).unwrap();
            creation.snapshot = has(After::Write).then(|| data.as_str().into());
            creation.unverified = (has(After::Write) && !has(After::ReadBack))
                .then(|| Checksums { database: "1".into(), blocks: "2".into() });
            creation.id = has(After::Create).then(|| new.as_str().into());
            if has(After::Snapshot) {
                restore.rollback.insert(old.as_str().into(), None);
            }

            if has(After::Termination) {
                cluster.control_plane_nodes.insert(new_node.as_str().into(), NODE);
            } else {
                let is_terminating = has(After::Terminate);
                cluster.control_plane_nodes.insert(node.into(), ControlPlaneNode { is_terminating, ..NODE });
            }
            let state = if has(After::Completion) { SnapshotState::Completed } else { SnapshotState::Pending };
            if has(After::Write) {
                cluster.snapshots.push(Snapshot { state, ..written(&data, unused("r-5")) });
            }

            let old = cluster.volume_mut(&old);
            old.tags.retain(|key, _| !has(if key == NAME { After::Retire } else { After::Untag }));
            if has(After::Termination) {
                old.attachment = None;
            }

            let mut tags = member_tags(MAIN, member);
            tags.retain(|key, _| has(if key == NAME { After::AddName } else { After::Tag }));
            if !has(After::Keep) {
                tags.extend(unused("r-5"));
            }
            if !has(After::Tag) {
                tags.extend(restore_tags("r-5", "07:30", member));
            }
            if has(After::Create) {
                cluster.volumes.push(Volume {
                    state: if has(After::Creation) { VolumeState::Usable } else { VolumeState::Creating },
                    is_from_snapshot: true,
                    attachment: if has(After::Attachment) { attached_to(&new_node) } else { None },
                    ..volume(&new, tags)
                });
            }
        }
        if has(After::Backup) {
            cluster.state_store.backup_stores[0].files.extend(kops_backup("07:31"));
        }
        Self { restore, cluster, now }
    }

    fn step(&self) -> Result<Step, Problem> {
        step::next(&self.restore, &self.cluster, &example::settings(), self.now)
    }

    /// The record has had the current step for this time.
    fn stay(&mut self, minutes: i64) {
        self.restore.begin_step(&self.step().unwrap(), self.now);
        self.now += minutes.minutes();
    }

    fn add(&mut self, id: &str, tags: Tags) {
        self.cluster.volumes.push(volume(id, tags));
    }
}

/// The next step after a change, or the kind of the problem.
fn next(after: After, change: impl FnOnce(&mut State)) -> String {
    let mut state = State::new(after);
    change(&mut state);
    state.step().map_or_else(|problem| <&str>::from(problem.kind()).to_owned(), brief)
}

#[test]
fn the_steps_of_a_restore() {
    use After::*;
    let all = [
        Start,
        Write,
        Completion,
        ReadBack,
        Create,
        Creation,
        Keep,
        AddName,
        Untag,
        RecordControlPlane,
        Terminate,
        Termination,
        Snapshot,
        Tag,
        Retire,
        Attachment,
        Backup,
    ];
    assert_snapshot!(all.map(|after| format!("{after:?} -> {}", next(after, |_| {}))).join("\n"), @"
    Start -> Write:[main/a,main/b,main/c]
    Write -> Wait:Snapshots:[main/a,main/b,main/c]
    Completion -> ReadBack:main/a
    ReadBack -> Create:[main/a,main/b,main/c]
    Create -> Wait:Volumes:[main/a,main/b,main/c]
    Creation -> RemoveUnusedTag:[new-a,new-b,new-c]
    Keep -> AddName:[new-a,new-b,new-c]
    AddName -> Untag:[main-a,main-b,main-c]
    Untag -> RecordControlPlane:[i-a,i-b,i-c]
    RecordControlPlane -> Terminate:[i-a,i-b,i-c]
    Terminate -> Wait:Termination:[i-a,i-b,i-c]
    Termination -> Snapshot:[main-a,main-b,main-c]
    Snapshot -> Tag:[new-a,new-b,new-c]
    Tag -> Retire:[main-a,main-b,main-c]
    Retire -> Wait:Attachment:[main/a,main/b,main/c]
    Attachment -> Wait:Backups:[main]
    Backup -> Confirm:id:2026-11-22T07:31:00Z-000001,at:2026-11-22T07:31:00Z,source:StateStore,member:null,is_pending:false
    ");
}

#[test]
fn no_volume_is_created_before_all_snapshots_are_read_back() {
    assert_snapshot!(next(After::Completion, |s| s.restore.volumes.values_mut().take(2).for_each(|new| new.unverified = None)), @"ReadBack:main/c");
}

#[test]
fn unexpected_changes_lead_to_another_step() {
    assert_snapshot!(next(After::Creation, |s| s.cluster.volume_mut("new-a").state = VolumeState::Creating), @"Wait:Volumes:[main/a]");
    assert_snapshot!(next(After::Creation, |s| s.cluster.volume_mut("new-a").state = VolumeState::Error), @"ReportFailed:[main/a]");
    assert_snapshot!(next(After::ReadBack, |s| s.cluster.snapshots[0].state = SnapshotState::Error), @"ReportFailed:[main/a]");
    assert_snapshot!(next(After::ReadBack, |s| { s.cluster.snapshots.remove(0); s.stay(6) }), @"ReportFailed:[main/a]");
    // The old volume had too many tags for a name.
    assert_snapshot!(next(After::Keep, |s| {
        s.restore.plan.members.values_mut().next().unwrap().new.as_mut().unwrap().tags.remove(NAME);
    }), @"AddName:[new-b,new-c]");
    // EC2 may not show a new volume at once. After five minutes, the volume no longer exists.
    for after in [After::Creation, After::Backup] {
        let not_shown_for = |minutes| {
            next(after, |s| {
                s.cluster.lose("new-a");
                s.stay(minutes)
            })
        };
        assert_eq!(not_shown_for(5), "Wait:Volumes:[main/a]");
        assert_eq!(not_shown_for(6), "ReportFailed:[main/a]");
    }
    // Somebody tags an old volume, untags a new one, or creates one.
    assert_snapshot!(next(After::RecordControlPlane, |s| s.cluster.volume_mut("main-a").tags = member_tags(MAIN, "a").into()), @"Untag:[main-a]");
    assert_snapshot!(next(After::Backup, |s| s.cluster.volume_mut("new-b").tags.clear()), @"AddName:[new-b]");
    assert_snapshot!(next(After::RecordControlPlane, |s| s.add("other", member_tags(MAIN, "a"))), @"MemberDuplicated");
    // A control-plane node was launched just before the old volumes were untagged.
    assert_snapshot!(next(After::Snapshot, |s| s.cluster.volume_mut("main-a").attachment = attached_to("i-new-a")), @"Terminate:[i-new-a]");
}

#[test]
fn the_later_of_two_restores_wins() {
    let meets = |id, at| next(After::Creation, |s| s.add("other", restore_tags(id, at, "a")));
    assert_snapshot!(meets("r-1", "07:31"), @"GiveUp");
    assert_snapshot!(meets("r-9", "07:29"), @"TakeOver:other:main/a");
    assert_snapshot!(meets("r-9", "07:30"), @"GiveUp");
    assert_snapshot!(meets("r-1", "07:30"), @"TakeOver:other:main/a");
    // The other restore has already started etcd.
    assert_snapshot!(next(After::Creation, |s| {
        s.add("other", member_tags(MAIN, "a"));
        s.cluster.volume_mut("other").is_from_snapshot = true;
    }), @"GiveUp");
    // A drill is in nobody's way.
    assert_snapshot!(next(After::ReadBack, |s| { s.restore.is_drill = true; s.add("other", restore_tags("r-1", "07:31", "a")) }), @"Create:[main/a,main/b,main/c]");
    // An answer of EC2 was lost. The volume is only left over if the next attempt has got another one.
    assert_snapshot!(next(After::ReadBack, |s| s.add("other", restore_tags("r-5", "07:30", "a"))), @"Create:[main/a,main/b,main/c]");
    assert_snapshot!(meets("r-5", "07:30"), @"TakeOver:other:main/a");
    // A volume that was taken over needs no snapshot, and is retired with the old ones.
    let taken_over = |s: &mut State| {
        s.add("other", restore_tags("r-1", "07:00", "a"));
        s.restore.taken_over.insert("other".into(), MemberKey::new(MAIN, "a"));
    };
    assert_snapshot!(next(After::Termination, taken_over), @"Snapshot:[main-a,main-b,main-c]");
    assert_snapshot!(next(After::Tag, taken_over), @"Retire:[main-a,main-b,main-c,other]");
}

#[test]
fn a_restore_ends_without_the_last_control_plane_node_after_ten_minutes() {
    let without = |missing: &[&str], minutes| {
        next(After::Attachment, |s| {
            s.cluster.state_store.backup_stores.clear();
            missing.iter().for_each(|id| s.cluster.volume_mut(id).attachment = None);
            s.stay(minutes);
        })
    };
    assert_snapshot!(without(&[], 0), @"Finish:silent:[]");
    assert_snapshot!(without(&["new-a"], 9), @"Wait:Attachment:[main/a]");
    assert_snapshot!(without(&["new-a"], 10), @"Finish:silent:[]");
    // Without a quorum, etcd doesn't work.
    assert_snapshot!(without(&["new-a", "new-b"], 60), @"Wait:Attachment:[main/a,main/b]");
}

#[test]
fn a_restore_waits_ten_minutes_for_the_backups_of_kops() {
    assert_snapshot!(next(After::Attachment, |s| s.stay(9)), @"Wait:Backups:[main]");
    assert_snapshot!(next(After::Attachment, |s| s.stay(10)), @"Finish:silent:[main]");
    assert_snapshot!(next(After::Retire, |s| s.stay(10)), @"Finish:silent:[main]");
    // The control-plane nodes come and go, so what it waits for has only just changed.
    let flapping = |s: &mut State| {
        s.stay(150);
        s.restore.progressed_at = s.now;
    };
    assert_snapshot!(next(After::Attachment, flapping), @"Finish:silent:[main]");
    // Copies have no new revision that a backup could show.
    assert_snapshot!(next(After::Attachment, |s| s.restore.plan.data = None), @"Finish:silent:[]");
    let s3_is_down = |minutes| {
        next(After::Attachment, |s| {
            s.cluster.state_store.backup_stores.clear();
            s.cluster.state_store.failure = Some(AwsError::transient("s3:ListBucket", "down"));
            s.stay(minutes);
        })
    };
    assert_snapshot!(s3_is_down(9), @"Wait:Backups:[main]");
    assert_snapshot!(s3_is_down(10), @"Finish:silent:[]");
}

#[test]
fn a_cancelled_restore_only_deletes_its_own_unused_things() {
    let cancelled = |after, minutes| {
        next(after, |s| {
            s.restore.cancel(CancelReason::Asked, s.now);
            s.add("of-other", unused("r-1"));
            s.add("kept", restore_tags("r-5", "07:30", "a"));
            s.cluster.snapshots.push(written("snap-of-other", unused("r-1")));
            s.cluster.snapshots.push(snapshot("snap-of-volume", unused("r-5")));
            s.stay(minutes);
        })
    };
    assert_snapshot!(cancelled(After::Creation, 9), @"Delete:volumes:[new-a,new-b,new-c],snapshots:[snap-a,snap-b,snap-c]");
    assert_snapshot!(cancelled(After::Creation, 10), @"End:volumes:[new-a,new-b,new-c],snapshots:[snap-a,snap-b,snap-c]");
    // EC2 may not show yet what was created last.
    assert_snapshot!(cancelled(After::Start, 0), @"Delete:volumes:[],snapshots:[]");
    assert_snapshot!(cancelled(After::Start, 1), @"End:volumes:[],snapshots:[]");
}

/// What the status says that a restore is doing, and its warnings.
fn status_of(state: &State) -> String {
    let record = Record { leased_until: Some(state.now), ..Record::default() };
    let report = Report {
        action: Action::Status,
        shell: &Shell::new("z1".into()),
        account: "1",
        now: state.now,
        has_schedule: true,
        is_replaced: false,
    };
    let status = report.of_restore(&record, &state.restore, None);
    Advice::from(status.progress.unwrap().what).then(Advice::from_iter(status.warnings)).to_string()
}

#[test]
fn after_ten_minutes_every_step_says_what_to_look_at() {
    use After::*;
    for (after, advice) in [
        (Start, "--local"),
        (Write, "AWS Health Dashboard"),
        (Completion, "--local"),
        (ReadBack, "CloudTrail"),
        (Create, "AWS Health Dashboard"),
        (Creation, "CloudTrail"),
        (AddName, "CloudTrail"),
        (RecordControlPlane, "CloudTrail"),
        (Terminate, "--force"),
        (Snapshot, "CloudTrail"),
        (Retire, "/var/log/etcd.log"),
        (Attachment, "/var/log/etcd.log"),
        (Backup, "--local"),
    ] {
        let mut state = State::new(after);
        state.stay(4);
        assert!(!status_of(&state).contains('\n'), "{after:?}");
        state.now += 6.minutes();
        // Control-plane nodes that are replaced again and again, or tags that come back, look like progress.
        state.restore.progressed_at = state.now;
        let status = status_of(&state);
        assert!(status.contains(advice), "{after:?}: {status}");

        let error = AwsError::transient("ec2:DescribeVolumes", "no answer in time");
        state.restore.outage = Some((state.now, error));
        let status = status_of(&state);
        assert!(status.contains("no answer in time\nIt is tried again."), "{status}");
    }
}

#[test]
fn people_are_told_what_a_restore_waits_for() {
    let told = |after, minutes| {
        let mut state = State::new(after);
        state.stay(minutes);
        status_of(&state)
    };
    assert_snapshot!(told(After::Write, 0), @"EC2 has completed 0 of 3 new snapshots. This usually takes a few minutes");
    assert_snapshot!(told(After::Create, 0), @"EC2 has created 0 of 3 new volumes");
    assert_snapshot!(told(After::Retire, 0), @"new control-plane nodes have attached 0 of 3 volumes. Those in z1a, z1b, z1c usually follow within 5 minutes");
    assert_snapshot!(told(After::Terminate, 10), @"
    EC2 is terminating the old control-plane nodes i-a, i-b, i-c
    This takes unusually long. To speed it up:
    aws ec2 terminate-instances --region z1 --force --instance-ids i-a i-b i-c
    More: etcd-backup explain lost-cluster
    ");
}

#[test]
fn a_plan_is_current_for_an_hour_unless_another_restore_comes_between() {
    use Outdated::{Expired, OtherRestore};
    use Stage::{Cancelled, CreatingVolumes, Done, StartingEtcd};
    for (other, now, expected) in [
        (None, "08:00", None),
        (None, "08:01", Some(Expired)),
        (Some(("r-1", "06:40", Done, "06:50")), "07:30", None),
        (Some(("r-1", "06:40", Done, "07:10")), "07:30", Some(OtherRestore)),
        (Some(("r-1", "07:10", Done, "07:20")), "07:30", Some(OtherRestore)),
        (Some(("r-1", "07:10", CreatingVolumes, "07:10")), "07:30", Some(OtherRestore)),
        // A new plan is the way out of a restore that is stuck.
        (Some(("r-1", "06:40", StartingEtcd, "06:50")), "07:30", None),
        (Some(("r-1", "06:40", Cancelled, "07:10")), "07:30", None),
        // The same event is sent again.
        (Some(("r-5", "07:10", CreatingVolumes, "07:10")), "07:30", None),
        (Some(("r-5", "07:10", Done, "07:20")), "09:30", None),
    ] {
        let mut record = Record::default();
        record.entries.extend(other.map(|(id, started_at, stage, since)| Restore {
            stage,
            stage_began_at: time(since),
            ..Restore::new(Plan { id: id.into(), ..plan() }, time(started_at))
        }));
        let expected = expected.map(|why| outdated(&plan(), why));
        assert_eq!(check_current(&plan(), &record, time(now)).err(), expected, "{other:?} {now}");
    }
}

/// Otherwise the earlier restore could tag them a moment later, and both would end as replaced.
#[test]
fn a_restore_begins_with_the_volumes_of_earlier_ones() {
    let mut cluster = example::cluster(&[MAIN]);
    let earlier = Restore::new(Plan { id: "r-4".into(), ..plan() }, time("08:00"));
    let key = MemberKey::new(MAIN, "a");
    let settings = example::settings();
    let mut theirs = cluster.volumes[0].clone();
    theirs.id = "theirs".into();
    theirs.tags = crate::tags::at_creation(&theirs.tags, &key, &earlier, &settings).into();
    cluster.volumes.push(theirs);
    let restore = after_other_restores(&plan(), &cluster, time("07:30"));
    assert!(restore.has_volume(&"theirs".into()));
    assert!(restore.started_at > earlier.started_at);
}

#[test]
fn untagging_an_old_volume_again_does_not_leave_the_last_stage() {
    let State { mut restore, now, .. } = State::new(After::Attachment);
    restore.begin_stage(Stage::StartingEtcd, now);
    restore.begin_step(&Step::Untag(["main-a".into()].into()), now);
    assert_eq!(restore.stage, Stage::StartingEtcd);
}

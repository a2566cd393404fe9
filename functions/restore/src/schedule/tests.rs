//! What the schedule does for a cluster, as tables.

use std::collections::BTreeMap;

use etcd_backup_core::backup::{Accepted, BackupError};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::restore::{Check, Plan, Stage, Warning};
use etcd_backup_core::schedule::Outcome;
use etcd_backup_core::settings::Settings;

use super::ec2::ClusterInEc2;
use super::next::Ended;
use super::*;
use crate::example::{self, time};
use crate::plan::decide;
use crate::stale::{Sign, is_stale};

const MINUTE: SignedDuration = SignedDuration::from_mins(1);
const DAY: SignedDuration = SignedDuration::from_hours(24);

/// A cluster, and how its jobs end.
struct Example {
    cluster: ScheduledCluster,
    settings: Settings,
    now: Timestamp,
    failing: Vec<Job>,
    /// Those that ask for a check.
    surprised: Vec<Job>,
    refusal: Option<Problem>,
    newest_backup_at: Option<Timestamp>,
}

fn plan() -> Plan {
    let (event, settings) = (example::event(), example::settings());
    decide(&example::situation(&event, &settings, example::cluster(&["main"])), time("07:00"), time("07:00")).unwrap()
}

fn no_backup() -> Option<Problem> {
    Some(BackupError::NoBackup(Box::default()).into())
}

fn denied() -> Option<Problem> {
    Some(AwsError::permanent("ec2:CreateVolume", "denied").into())
}

impl Example {
    /// It is 07:00, and the stack has never seen the cluster.
    fn new() -> Self {
        let in_ec2 = ClusterInEc2 { volumes: example::cluster(&["main"]).volumes, ..ClusterInEc2::default() };
        let settings = Settings { drill_interval_days: 7, deletes_root_snapshots: true, ..example::settings() };
        let cluster = ScheduledCluster::new("k8s".into(), Remembered::default(), Some(in_ec2));
        let (failing, surprised) = (Vec::new(), Vec::new());
        Self { cluster, settings, now: time("07:00"), failing, surprised, refusal: None, newest_backup_at: None }
    }

    /// It is 08:00, and the first hour has passed without a problem. The last review was at 07:52.
    fn running() -> Self {
        let mut example = Self::new();
        example.until(time("08:00"));
        example
    }

    fn in_ec2(&mut self) -> &mut ClusterInEc2 {
        self.cluster.in_ec2.as_mut().unwrap()
    }

    fn run(&mut self) -> &mut DailyRun {
        &mut self.cluster.records.daily_run.entries[0]
    }

    /// The work of one invocation.
    fn invoke(&mut self) -> String {
        let (cluster, now) = (&mut self.cluster, self.now);
        (cluster.done, cluster.newest_backup_at) = (Vec::new(), None);
        while let Some(Due { work, mut run, .. }) = next(cluster, &self.settings, now) {
            cluster.done.push(work);
            assert!(cluster.done.len() < 20, "{:?}", cluster.done);
            let records = &mut cluster.records;
            match work {
                Work::Attempt(job) => {
                    let outcome = match job {
                        _ if self.failing.contains(&job) => Outcome::Failed { why: String::new(), is_temporary: true },
                        Job::Check => {
                            let outcome = self.refusal.clone().map_or_else(|| Ok(plan()), Err);
                            records.check = Some(Check { event: example::event(), began_at: now, outcome });
                            Outcome::Done
                        }
                        Job::Read => Outcome::Until(now + MINUTE * 60),
                        Job::Drill => {
                            records.drills.entries = vec![Restore { is_drill: true, ..Restore::new(plan(), now) }];
                            Outcome::Done
                        }
                        _ => Outcome::Done,
                    };
                    after_attempt(
                        job,
                        Ended { outcome, needs_check: self.surprised.contains(&job) },
                        records,
                        &mut run,
                        now,
                    );
                    (records.daily_run.entries, records.has_records) = (vec![run], true);
                }
                Work::FollowDrill => records.drills.entries[0].stage = Stage::Done,
                Work::LookForBackup => cluster.newest_backup_at = self.newest_backup_at,
                Work::DropJobs => records.daily_run.entries = vec![run],
                Work::DeleteRecords => *records = Remembered::default(),
            }
        }
        let name = |work: &Work| if let Work::Attempt(job) = work { format!("{job:?}") } else { format!("{work:?}") };
        cluster.done.iter().map(name).join(" ")
    }

    /// The work of each minute that has some, from now until before a time.
    fn until(&mut self, end: Timestamp) -> BTreeMap<Timestamp, String> {
        let mut all = BTreeMap::new();
        while self.now < end {
            all.insert(self.now, self.invoke());
            self.now += MINUTE;
        }
        all.retain(|_, work| !work.is_empty());
        all
    }

    /// The days and times at which some work is done in the next days.
    fn times_of(&mut self, work: &str, days: i32) -> String {
        let all = self.until(self.now + DAY * days).into_iter();
        all.filter(|(_, done)| done.split(' ').contains(work)).map(|(at, _)| at.strftime("%dT%R")).join(" ")
    }

    fn detach(&mut self, count: usize) {
        self.in_ec2().volumes[..count].iter_mut().for_each(|volume| volume.attachment = None);
    }

    fn leave_volumes(&mut self) {
        self.cluster.records.drills.entries[0].warnings.push(Warning::NotDeleted(Default::default(), None));
    }

    fn postpone_read_and_review(&mut self) {
        (self.run().reviewed_at, self.run().jobs[Job::Read].wanted_at) = (self.now, Some(self.now + MINUTE));
    }

    fn restore(&mut self, stage: Stage) {
        self.cluster.records.restores.entries = vec![Restore { stage, ..Restore::new(plan(), self.now) }];
    }

    fn accept(&mut self, change: impl FnOnce(&mut Accepted)) {
        let accepted = Accepted { is_unreadable: false, data_seen_at: time("07:00"), ..Accepted::unreadable() };
        change(self.cluster.records.accepted.insert(accepted));
    }

    /// Somebody else has created its volumes from snapshots at 07:50, and the daily run has followed that.
    fn restored_elsewhere(&mut self) {
        self.accept(|_| {});
        for volume in &mut self.in_ec2().volumes {
            (volume.is_from_snapshot, volume.created) = (true, time("07:50"));
            volume.attachment.as_mut().unwrap().since = time("07:51");
        }
        self.run().began_at = time("07:52");
    }
}

type Change = fn(&mut Example);

#[test]
fn the_first_invocation() {
    let cases: [(Change, &str); _] = [
        (|_| {}, "Check Lock CleanUp Review Drill FollowDrill"),
        (|it| it.settings.drill_interval_days = 0, "Check Lock CleanUp Review"),
        (|it| it.settings.deletes_root_snapshots = false, "Check Lock Review Drill FollowDrill"),
        (|it| it.in_ec2().is_off = true, "Check Lock Review"),
        (|it| it.in_ec2().is_stopped = true, "Check Lock Review Drill FollowDrill"),
        (|it| it.refusal = denied(), "Check Lock CleanUp Review"),
        // The other jobs would fail with the check, but the lock doesn't wait for it.
        (|it| it.failing = vec![Job::Check], "Check Lock Review"),
        (|it| it.failing = vec![Job::Lock, Job::CleanUp, Job::Drill], "Check Lock CleanUp Review Drill"),
        (|it| it.restore(Stage::CreatingVolumes), ""),
        (|it| it.restore(Stage::Done), "Check Lock CleanUp Review Drill FollowDrill"),
        (|it| it.cluster.records.daily_run.leased_until = Some(time("07:01")), ""),
        (|it| it.cluster.in_ec2 = None, ""),
    ];
    for (number, (change, expected)) in cases.into_iter().enumerate() {
        let mut example = Example::new();
        change(&mut example);
        assert_eq!(example.invoke(), expected, "{number}");
    }
}

#[test]
fn every_minute_of_a_morning() {
    let all = Example::new().until(time("08:30")).into_iter().map(|(at, work)| format!("{} {work}", at.strftime("%R")));
    let expected = [
        "07:00 Check Lock CleanUp Review Drill FollowDrill",
        "07:13 Read Review",
        "07:26 Review",
        "07:39 Review",
        "07:52 Review",
        "08:05 Review",
        "08:13 Read Review",
        "08:26 Review",
    ];
    assert_eq!(all.collect_vec(), expected);
}

#[test]
fn a_change_between_two_reviews() {
    let cases: [(Change, &str); _] = [
        (|_| {}, ""),
        (|it| it.in_ec2().volumes[0].created = time("07:59"), "Check Lock CleanUp Review"),
        (|it| it.accept(|accepted| accepted.by_person_at = Some(time("07:59"))), "Check Lock CleanUp Review"),
        (|it| it.accept(|accepted| accepted.by_person_at = Some(time("06:59"))), ""),
        (|it| it.in_ec2().is_off = true, "Review"),
        (|it| it.cluster.in_ec2 = None, "DropJobs"),
        (|it| it.cluster.records.drills.entries[0].stage = Stage::CreatingVolumes, "FollowDrill"),
        // Only a new backup of kops can show that etcd works with the members that are left.
        (|it| it.detach(1), ""),
        (|it| it.detach(3), ""),
        (|it| it.detach(2), "LookForBackup"),
        (|it| (it.detach(2), it.newest_backup_at = Some(time("07:45"))).1, "LookForBackup"),
        (|it| (it.detach(2), it.newest_backup_at = Some(time("07:59"))).1, "LookForBackup Read Review"),
        (|it| (it.detach(2), it.run().listed_members = vec!["c".to_owned()]).1, ""),
        (Example::restored_elsewhere, "LookForBackup"),
        (|it| (it.restored_elsewhere(), it.newest_backup_at = Some(time("07:59"))).1, "LookForBackup Review"),
        (|it| (it.restored_elsewhere(), it.now = time("08:04"), it.run().reviewed_at = it.now).2, "LookForBackup"),
        (|it| (it.restored_elsewhere(), it.now = time("08:22"), it.postpone_read_and_review()).2, ""),
        // A read or a review asks for a check.
        (|it| (it.now, it.surprised) = (time("08:05"), vec![Job::Review]), "Review Check"),
        (|it| (it.now, it.surprised) = (time("08:13"), vec![Job::Read]), "Read Check Review"),
        // A parked cluster is only read while its check has a finding about its backups.
        (|it| (it.now, it.in_ec2().is_stopped) = (time("08:13"), true), "Review"),
        (
            |it| {
                (it.now, it.in_ec2().is_stopped) = (time("08:13"), true);
                it.cluster.records.check.as_mut().unwrap().outcome = Err(no_backup().unwrap());
            },
            "Read Review",
        ),
    ];
    for (number, (change, expected)) in cases.into_iter().enumerate() {
        let mut example = Example::running();
        change(&mut example);
        assert_eq!(example.invoke(), expected, "{number}");
    }
}

#[test]
fn the_times_of_the_next_days() {
    let cases: [(Change, &str, i32, &str); _] = [
        (|_| {}, "Check", 2, "23T07:00 24T07:00"),
        // Ten daily runs begin in each minute.
        (|it| it.in_ec2().position = 9, "Lock", 1, "23T07:00"),
        (|it| it.in_ec2().position = 499, "Lock", 1, "23T07:49"),
        (|it| it.settings.daily.interval_hours = 6, "Lock", 1, "23T07:00"),
        (|it| it.settings.drill_interval_days = 2, "Drill", 4, "24T07:00 26T07:00"),
        (|it| it.cluster.records.drills.entries.clear(), "Drill", 2, "23T07:00"),
        (|it| (it.settings.drill_interval_days, it.refusal) = (1, denied()), "Drill", 2, ""),
        (|it| (it.settings.drill_interval_days, it.in_ec2().is_off) = (1, true), "Drill", 2, ""),
        (|it| (it.settings.drill_interval_days = 1, it.leave_volumes()).1, "Drill", 2, ""),
        (|it| it.in_ec2().is_stopped = true, "CleanUp", 1, ""),
        (|it| it.failing = vec![Job::Lock], "Lock", 1, "23T07:00 23T07:10 23T07:20 23T07:30 23T07:45"),
        // A cluster that is gone gets one long lock.
        (|it| it.cluster.in_ec2 = None, "Lock", 5, "25T07:52"),
        (|it| (it.cluster.in_ec2, it.run().is_off) = (None, true), "Lock", 5, ""),
        (
            |it| (it.cluster.in_ec2, it.cluster.records.accepted) = (None, Some(Accepted::deletion(it.now))),
            "Lock",
            5,
            "",
        ),
        (|it| (it.cluster.in_ec2, it.now) = (None, it.now + DAY * 89), "DeleteRecords", 2, "20T07:53"),
        (
            |it| {
                (it.cluster.in_ec2, it.now, it.cluster.records.are_restores_unreadable) =
                    (None, it.now + DAY * 89, true)
            },
            "DeleteRecords",
            2,
            "",
        ),
    ];
    for (number, (change, work, days, expected)) in cases.into_iter().enumerate() {
        let mut example = Example::running();
        change(&mut example);
        assert_eq!(example.times_of(work, days), expected, "{number}");
    }
}

#[test]
fn only_the_first_drill_waits_for_a_backup() {
    for (refusal, expected) in [(no_backup(), "Read Check Review Drill FollowDrill"), (denied(), "Read Check Review")] {
        let mut example = Example { refusal, ..Example::new() };
        example.invoke();
        (example.now, example.refusal, example.surprised) = (time("07:13"), None, vec![Job::Read]);
        assert_eq!(example.invoke(), expected);
    }
}

#[test]
fn a_check_by_a_person_ends_a_pause_and_a_review_does_not() {
    let mut example = Example { failing: vec![Job::Check], surprised: vec![Job::Review], ..Example::new() };
    let checks = example.until(time("08:00")).into_values().filter(|work| work.contains("Check"));
    assert_eq!((checks.count(), example.invoke().as_str()), (5, ""));
    example.cluster.records.check =
        Some(Check { event: example::event(), began_at: time("07:59"), outcome: Ok(plan()) });
    assert_eq!(example.invoke(), "Check Review");
}

#[test]
fn a_review_asks_for_a_check_until_a_backup_shows_a_new_etcd_or_member() {
    for (began_anew_at, other_created_at, has_unfilled_member, now, expected) in [
        (None, None, false, time("08:00"), false),
        (Some("07:30"), None, false, time("08:00"), true),
        (Some("05:00"), None, false, time("08:00"), false),
        (Some("07:30"), None, false, time("08:00") + DAY, false),
        (None, Some("07:30"), false, time("08:00"), true),
        (None, Some("06:30"), false, time("08:00"), false),
        (None, None, true, time("08:00"), true),
        (None, None, true, time("08:00") + DAY, false),
    ] {
        let mut plan = Plan { has_unfilled_member, ..plan() };
        plan.data.as_mut().unwrap().metadata.data_at = plan.backup.at;
        let check = Check { event: example::event(), began_at: time("07:00"), outcome: Ok(plan) };
        let sign = Sign::Changes {
            volumes: &Example::new().cluster.in_ec2.unwrap().volumes,
            other_created_at: other_created_at.map(time),
            began_anew_at: began_anew_at.map(time),
        };
        let found = is_stale(&check, sign, now);
        assert_eq!(found, expected, "{began_anew_at:?} {other_created_at:?} {has_unfilled_member} {now}");
    }
}

//! Reads the record of a daily run. One without `jobs` has a few fields for each job instead.

use etcd_backup_aws::dynamodb::Item;
use etcd_backup_core::record::Record;
use etcd_backup_core::schedule::{DailyRun, Failure, Job, Jobs};
use jiff::Timestamp;
use serde::Deserialize;

use crate::readable;

#[derive(Default, Deserialize)]
#[serde(default)]
struct WithoutJobs {
    has_no_backup: bool,
    lock_failure: Option<String>,
    lock_again_at: Option<Timestamp>,
    next_read_at: Option<Timestamp>,
    awaits_clean_up: bool,
    awaits_drill: bool,
    clean_up_failure: Option<String>,
}

pub fn read(key: &str, item: &Item) -> Record<DailyRun> {
    let mut record = readable::<DailyRun>(key, item);
    if let Some(run) = record.entries.last_mut().filter(|run| run.jobs == Jobs::default()) {
        let stored = readable::<WithoutJobs>(key, item).entries.pop().unwrap_or_default();
        let (at, jobs) = (run.began_at, &mut run.jobs);
        // A run has only left its lease if it hasn't ended.
        jobs[Job::Check].wanted_at = record.leased_until.map(|_| at);
        jobs[Job::Lock].wanted_at = stored.lock_again_at;
        jobs[Job::CleanUp].wanted_at = stored.awaits_clean_up.then_some(at);
        jobs[Job::Read].wanted_at = stored.next_read_at;
        jobs[Job::Drill].wanted_at = (stored.awaits_drill || stored.has_no_backup).then_some(at);
        for (job, why) in [(Job::Lock, stored.lock_failure), (Job::CleanUp, stored.clean_up_failure)] {
            jobs[job].failure = why.map(|why| Failure { at, why, is_temporary: false });
        }
    }
    record
}

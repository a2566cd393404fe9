//! What the function does every minute: it goes on with unfinished restores and plans, and begins the daily checks.

use etcd_backup_aws::{dynamodb, ec2};
use etcd_backup_core::cluster::clusters;
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::restore_event::{Action, Event};
use etcd_backup_core::restore_record::{Purpose, Record, Restore, Stage};
use etcd_backup_core::schedule::SnapshotSchedule;
use etcd_backup_core::tags::ETCD;
use futures::future::{join, join_all};
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::run::Runner;

/// DLM starts within an hour of each run. The audit, half an hour later, reports what the checks have found.
const CHECKED_AFTER: SignedDuration = SignedDuration::from_hours(1);

/// Handles an invocation by the schedule.
pub async fn continue_all(runner: Runner<'_>) -> Result<Value, Error> {
    let now = Timestamp::now();
    let mut records = dynamodb::read_table(runner.aws, runner.table)
        .await?
        .records;
    if let Err(error) = add_due_checks(runner, &mut records, now).await {
        tracing::warn!("{error}. Restores go on, but no check begins.");
    }
    records.retain(|record| {
        record.latest().is_some_and(Restore::is_running) && !record.is_locked(now)
    });
    let is_check = |record: &Record| record.purpose == Purpose::Check;
    let (checks, restores): (Vec<_>, Vec<_>) = records.into_iter().partition(is_check);
    let run = async |mut record: Record| {
        if let Err(error) = runner.run(&mut record, Stage::Done).await {
            tracing::warn!("{}: {error}", record.cluster);
        }
    };
    let restores = join_all(restores.into_iter().map(run));
    // One after the other, because each backup takes room on the disk.
    let checks = async {
        for check in checks {
            run(check).await;
        }
    };
    join(restores, checks).await;
    Ok(json!({"text": "Nothing more to do for now."}))
}

/// Begins a check of each cluster once a day after the daily snapshots, and as soon as `main` has new volumes.
///
/// The first step of a check saves its record. That fails if another invocation has begun one meanwhile.
async fn add_due_checks(
    runner: Runner<'_>,
    records: &mut Vec<Record>,
    now: Timestamp,
) -> Result<(), AwsError> {
    let etcd_tag = format!("{ETCD}{MAIN}");
    let volumes = ec2::volumes(runner.aws, ec2::has_tag_key([etcd_tag.as_str()])).await?;
    let once_a_day = SnapshotSchedule {
        interval_hours: 24,
        ..runner.settings.daily
    };
    let due_at = once_a_day.latest_run(now - CHECKED_AFTER) + CHECKED_AFTER;
    for (cluster, etcd) in clusters(&volumes, []) {
        let created = etcd.volumes.values().flatten().map(|volume| volume.created);
        let due_at = created.fold(due_at, Timestamp::max);
        let is = |record: &Record, purpose| record.cluster == cluster && record.purpose == purpose;
        let latest = |purpose| records.iter().find(|record| is(record, purpose))?.latest();
        let is_current = |check: &Restore| check.is_unfinished() || check.started_at >= due_at;
        if latest(Purpose::Check).is_some_and(is_current)
            || latest(Purpose::Restores).is_some_and(Restore::is_unfinished)
        {
            continue;
        }
        let check = Restore::new(Event::new(Action::Restore, &cluster), now);
        let earlier = records
            .extract_if(.., |record| is(record, Purpose::Check))
            .next();
        let mut record = earlier.unwrap_or(Record::new(cluster, Purpose::Check));
        record.add(check, now);
        records.push(record);
    }
    Ok(())
}

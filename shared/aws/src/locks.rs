//! EC2: the locks of snapshots.

use aws_sdk_ec2::types::{LockState, LockedSnapshotsInfo};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::SnapshotId;
use etcd_backup_core::lock::{Lock, LockMode, Locks};

use crate::Aws;
use crate::ec2::{PAGE_SIZE, timestamp};
use crate::error::aws_error;

const DESCRIBE: &str = "ec2:DescribeLockedSnapshots";

/// The locks of all snapshots in the Region. EC2 can't filter them by tags.
pub async fn all(aws: &Aws) -> Result<Locks, AwsError> {
    let mut locks = Locks::new();
    let mut token = None;
    // The SDK has no paginator for this call.
    loop {
        let describe = aws.ec2().describe_locked_snapshots().max_results(PAGE_SIZE).set_next_token(token);
        let page = describe.send().await.map_err(aws_error(DESCRIBE))?;
        locks.extend(page.snapshots().iter().filter_map(read_lock));
        token = page.next_token.filter(|token| !token.is_empty());
        if token.is_none() {
            return Ok(locks);
        }
    }
}

/// The lock of one snapshot. AWS doesn't document its answer if there is none, so after another refusal this lists all.
pub async fn of(aws: &Aws, snapshot: &SnapshotId) -> Result<Option<Lock>, AwsError> {
    let answer = aws.ec2().describe_locked_snapshots().snapshot_ids(snapshot.as_str()).send().await;
    match answer.map_err(aws_error(DESCRIBE)) {
        Ok(page) => Ok(page.snapshots().iter().filter_map(read_lock).collect::<Locks>().remove(snapshot)),
        Err(error) if error.is("InvalidSnapshot.NotFound") => Ok(None),
        Err(error) if error.is_transient => Err(error),
        Err(_) => Ok(all(aws).await?.remove(snapshot)),
    }
}

/// `None` if the lock has ended, or if it hasn't begun because the snapshot is pending.
fn read_lock(lock: &LockedSnapshotsInfo) -> Option<(SnapshotId, Lock)> {
    let mode = match lock.lock_state()? {
        LockState::Governance => LockMode::Governance,
        LockState::Compliance | LockState::ComplianceCooloff => LockMode::Compliance,
        _ => return None,
    };
    let since = timestamp(lock.lock_duration_start_time().or(lock.lock_created_on())?)?;
    Some((lock.snapshot_id()?.into(), Lock { mode, since, until: timestamp(lock.lock_expires_on()?)? }))
}

/// Locks a snapshot, without a cooling-off period. This replaces an existing lock, and may shorten it
/// (<https://docs.aws.amazon.com/AWSEC2/latest/APIReference/API_LockSnapshot.html>).
///
/// It sends a duration and no date, because IAM can only limit that (`ec2:SnapshotLockDuration` in `template.yaml`).
/// Without the limit, a bug could lock a snapshot for years.
pub async fn lock(aws: &Aws, snapshot: &SnapshotId, mode: LockMode, days: i32) -> Result<(), AwsError> {
    aws.ec2()
        .lock_snapshot()
        .snapshot_id(snapshot.as_str())
        .lock_mode(mode.to_string().as_str().into())
        .lock_duration(days)
        .send()
        .await
        .map(drop)
        .map_err(aws_error("ec2:LockSnapshot"))
}

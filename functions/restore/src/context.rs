//! What all parts of an invocation share: its clients, its deadline, and how it repeats calls that fail.

use std::pin::pin;
use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use etcd_backup_aws::Aws;
use etcd_backup_aws::function::Invocation;
use etcd_backup_backups::Catalog;
use etcd_backup_core::backup::BackupError;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::event::Action;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::Problem;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state::{ClusterState, Uncertainty};
use etcd_backup_records::Records;
use futures::{TryFuture, TryFutureExt};
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;
use tokio::time::timeout;

use crate::inventory::Inventory;
use crate::report::Report;

/// The time that an invocation keeps in reserve for its last write.
const RESERVE: SignedDuration = SignedDuration::from_secs(10);
/// A plan can be applied for this time after it was finished.
pub const PLAN_VALID_FOR: SignedDuration = SignedDuration::from_hours(1);
/// Temporary failures of AWS are repeated for at least 5 minutes.
const RETRY: ConstantBuilder = ConstantBuilder::new().with_delay(Duration::from_secs(10)).with_max_times(30);

/// What all parts of an invocation need.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub aws: &'a Aws,
    pub settings: &'a Settings,
    pub records: Records<'a>,
    pub shell: &'a Shell,
    pub account: &'a str,
    /// See [`Invocation::caller_arn`].
    pub caller_arn: Option<&'a str>,
    /// When the invocation must be over.
    pub deadline: Timestamp,
}

impl<'a> Context<'a> {
    pub fn new(aws: &'a Aws, settings: &'a Settings, invocation: &'a Invocation) -> Self {
        Self {
            aws,
            settings,
            records: Records::new(aws, settings),
            shell: &invocation.shell,
            account: &invocation.account,
            caller_arn: invocation.caller_arn.as_deref(),
            deadline: invocation.deadline - RESERVE,
        }
    }

    pub fn time_left(self) -> Duration {
        Duration::try_from(self.deadline.duration_since(Timestamp::now())).unwrap_or_default()
    }

    pub fn report(self, action: Action) -> Report<'a> {
        Report {
            action,
            shell: self.shell,
            account: self.account,
            has_schedule: !self.settings.is_local(),
            is_replaced: false,
            now: Timestamp::now(),
        }
    }

    /// Looks in which state a cluster is now. The inventory has only its volumes.
    pub async fn current_state(self, cluster: &ClusterName) -> (ClusterState, Inventory) {
        let began = Timestamp::now();
        let mut listed = Catalog::new(self.aws, self.settings, cluster).await;
        // The computer has slept meanwhile.
        if Timestamp::now() > began + PLAN_VALID_FOR {
            listed = Catalog::new(self.aws, self.settings, cluster).await;
        }
        match listed {
            Ok(mut catalog) => {
                let unknown = |error| ClusterState::Unknown(Uncertainty::Aws(error));
                let state = catalog.health().await.map_or_else(unknown, |health| health.state().clone());
                (state, Inventory { volumes: catalog.volumes, ..Inventory::default() })
            }
            Err(error) => (state_without_catalog(error), Inventory::default()),
        }
    }

    /// Repeats work while AWS fails temporarily, for longer than the SDK does.
    pub async fn with_retry<T, Work: TryFuture<Ok = T, Error: Into<Problem>>>(
        self,
        mut work: impl FnMut() -> Work,
    ) -> Result<T, Problem> {
        let may_repeat = |problem: &Problem| problem.outage().is_some() && self.time_left() > Duration::from_secs(60);
        let attempt = || work().err_into();
        attempt.retry(RETRY).when(may_repeat).await
    }

    /// Saves a record for the last time. Returns `false` if somebody else has written it.
    pub async fn save_with_retry<T: Serialize + Clone>(self, record: &Record<T>) -> Result<bool, Problem> {
        let save = || async { self.records.save(&mut record.clone()).await };
        self.with_retry(save).await
    }
}

/// The state of a cluster whose backups can't be listed. It is never `Lost`, because that state needs no consent.
fn state_without_catalog(error: BackupError) -> ClusterState {
    let cause = match error {
        BackupError::ClusterNotFound(_, deletion) => return ClusterState::Deleted(deletion),
        BackupError::Aws(error) => error,
        other => AwsError::permanent("listing its backups", <&str>::from(other.kind())),
    };
    ClusterState::Unknown(Uncertainty::Aws(cause))
}

/// Does work that a plan relies on, however slowly. Fails if it stands still for as long as a plan is valid.
///
/// A Lambda function never sleeps, but a laptop does. This asks the wall clock, because timers stop meanwhile.
pub async fn unless_asleep<T>(work: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
    let mut work = pin!(work);
    loop {
        let awake_at = Timestamp::now();
        let done = timeout(Duration::from_secs(60), &mut work).await;
        if Timestamp::now() > awake_at + PLAN_VALID_FOR {
            return Err(Problem::Asleep);
        }
        if let Ok(done) = done {
            return done;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unexpected_error_leaves_the_state_unknown() {
        let state = state_without_catalog(BackupError::DiskFailed("why".to_owned()));
        assert_eq!(state.text(), "The state of the cluster is unknown, because listing its backups failed: FileError");
    }
}

//! Carries out a restore: takes one step after the other, and writes each to the record before.

use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::pin;
use std::time::Duration;

use etcd_backup_aws::backups::Listing;
use etcd_backup_aws::sns::{self, Alert};
use etcd_backup_aws::{Aws, dynamodb};
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore_record::{Purpose, Record, Restore, Stage};
use etcd_backup_core::settings::Settings;
use jiff::{SignedDuration, Timestamp};
use tokio::time::{sleep, timeout};

use crate::answer::Report;
use crate::inventory::Inventory;
use crate::step::{Step, next};

/// How long a write to the record locks it. If an invocation is killed, the next one goes on within a minute.
const LOCK: SignedDuration = SignedDuration::from_secs(50);
const LOCK_RENEWED_EVERY: Duration = Duration::from_secs(20);
/// EC2 may need some seconds to show a change.
const PAUSE: Duration = Duration::from_secs(10);
/// If EC2 takes longer, an answer doesn't say what the restore waits for.
const LOOKED_UP_WITHIN: Duration = Duration::from_secs(7);

/// What the steps of a restore need.
#[derive(Clone, Copy)]
pub struct Runner<'a> {
    pub aws: &'a Aws,
    pub settings: &'a Settings,
    pub table: &'a str,
    /// When the invocation must be over.
    pub deadline: Timestamp,
}

impl<'a> Runner<'a> {
    /// Lists the backups of the cluster that has this record of restores.
    pub async fn listing(self, restores: &Record) -> Result<Listing<'a>, Error> {
        let mut listing = Listing::new(self.aws, self.settings, &restores.cluster).await?;
        listing.backups.accepted = restores.restored_clusters();
        Ok(listing)
    }

    pub async fn record(self, cluster: &ClusterName, purpose: Purpose) -> Result<Record, AwsError> {
        dynamodb::record(self.aws, self.table, cluster, purpose).await
    }

    /// Reads the two records that people can ask about.
    pub async fn restores_and_plans(
        self,
        cluster: &ClusterName,
    ) -> Result<(Record, Record), AwsError> {
        let record = |purpose| self.record(cluster, purpose);
        tokio::try_join!(record(Purpose::Restores), record(Purpose::Plan))
    }

    /// Writes a record. Returns `false` if another invocation has written it since it was read.
    pub async fn save(self, record: &mut Record) -> Result<bool, AwsError> {
        dynamodb::save(self.aws, self.table, record).await
    }

    pub fn time_left(self) -> Duration {
        let time_left = self.deadline.duration_since(Timestamp::now());
        Duration::try_from(time_left).unwrap_or_default()
    }

    /// Continues the latest restore of a record until `last_stage` is over, the time is up, or another invocation has taken
    /// over.
    ///
    /// # Errors
    ///
    /// If a person must solve a problem. The record has it, too.
    pub async fn run(self, record: &mut Record, last_stage: Stage) -> Result<(), Error> {
        while !self.time_left().is_zero() {
            let step = Box::pin(self.take_step(record, last_stage));
            let Ok(result) = timeout(self.time_left(), step).await else {
                break;
            };
            match result {
                Ok(Break(())) => return Ok(()),
                Ok(Continue(())) => {}
                Err(error) if error.is_transient => self.note_failure(record, error).await,
                Err(error) => {
                    latest(record).problem = Some(error.clone());
                    self.unlock(record).await?;
                    self.announce(record, "has a problem").await;
                    return Err(error);
                }
            }
            if !latest(record).is_unfinished() {
                self.announce(record, "is done").await;
                return Ok(());
            }
            self.announce_if_overdue(record).await;
            sleep(PAUSE.min(self.time_left())).await;
        }
        Ok(self.unlock(record).await?)
    }

    /// Decides and takes one step. Breaks if another invocation has taken over, or should.
    async fn take_step(
        self,
        record: &mut Record,
        last_stage: Stage,
    ) -> Result<ControlFlow<()>, Error> {
        let restore = latest(record);
        let inventory = Inventory::read(self.aws, restore).await?;
        let step = next(restore, &inventory, self.settings, Timestamp::now())?;
        tracing::info!(restore = %restore.id, ?step, "next step");
        let has_chosen_masters = restore.masters.is_some();
        if restore.problem.is_some() && !has_chosen_masters {
            // The masters and their groups may have changed while the restore was stopped.
            self.check_masters(restore, &inventory).await?;
        }
        restore.problem = None;
        let stage = step.stage().unwrap_or(restore.stage);
        if stage > last_stage {
            self.unlock(record).await?;
            return Ok(Break(()));
        }
        restore.begin(stage, Timestamp::now());

        // The step works on a copy, because the record is saved before it and during it.
        let mut changed = restore.clone();
        let act = self.act(step, &mut changed, &inventory, record.purpose);
        let Some(result) = self.while_locked(record, act).await? else {
            return Ok(Break(()));
        };
        if result.is_ok() {
            changed.failing = None;
        }
        // Even if the step has failed, some of its volumes may exist.
        if changed != *latest(record) {
            *latest(record) = changed;
            if !self.save(record).await? {
                return Ok(Break(()));
            }
        }
        result.map(Continue)
    }

    /// Saves the record, and then keeps it locked during some work. Returns `None` if another invocation has taken over.
    async fn while_locked<T>(
        self,
        record: &mut Record,
        work: impl Future<Output = T>,
    ) -> Result<Option<T>, AwsError> {
        let mut work = pin!(work);
        loop {
            record.locked_until = Some(Timestamp::now() + LOCK);
            if !self.save(record).await? {
                return Ok(None);
            }
            if let Ok(done) = timeout(LOCK_RENEWED_EVERY, &mut work).await {
                return Ok(Some(done));
            }
        }
    }

    /// Lets another invocation continue at once.
    async fn unlock(self, record: &mut Record) -> Result<(), AwsError> {
        record.locked_until = Some(Timestamp::now());
        self.save(record).await.map(drop)
    }

    /// Writes to the record since when AWS fails, so that the status can show it.
    async fn note_failure(self, record: &mut Record, error: Error) {
        tracing::warn!("{error}. This may be temporary, so the restore continues.");
        let failing = &mut latest(record).failing;
        let since = failing.take().map_or(Timestamp::now(), |(since, _)| since);
        *failing = Some((since, error.message));
        if let Err(error) = self.save(record).await {
            tracing::warn!("{error}");
        }
    }

    /// Tells people once that a restore takes unusually long.
    async fn announce_if_overdue(self, record: &mut Record) {
        let restore = latest(record);
        if restore.is_overdue(Timestamp::now()) && !restore.is_delay_announced {
            restore.is_delay_announced = true;
            if let Ok(true) = self.save(record).await {
                self.announce(record, "takes unusually long").await;
            }
        }
    }

    /// Sends the status of a restore to the alert topic. Whoever began it may no longer look.
    async fn announce(self, record: &Record, what: &str) {
        if let Some(topic) = &self.settings.alert_topic_arn
            && let Some(restore) = record.latest()
            && record.purpose == Purpose::Restores
        {
            let alert = Alert {
                subject: format!("The restore of {} {what}", record.cluster),
                text: self.report(record, restore).await.text(),
                next_steps: Vec::new(),
            };
            if let Err(error) = sns::publish(self.aws, topic, &alert).await {
                tracing::warn!("{error}");
            }
        }
    }

    /// Finds out how far a restore is, and what it waits for.
    pub async fn report<'r>(self, record: &'r Record, restore: &'r Restore) -> Report<'r> {
        let (now, mut waits_for) = (Timestamp::now(), None);
        if restore.is_running()
            && restore.stage != Stage::Reading
            && let Ok(Ok(inventory)) =
                timeout(LOOKED_UP_WITHIN, Inventory::read(self.aws, restore)).await
            && let Ok(Step::Wait(what)) = next(restore, &inventory, self.settings, now)
        {
            waits_for = Some(what);
        }
        Report {
            record,
            restore,
            waits_for,
            now,
        }
    }
}

/// The restore or plan that is being worked on.
fn latest(record: &mut Record) -> &mut Restore {
    record.restores.last_mut().expect("it is unfinished")
}

//! The loop of a restore: read, decide, save the record, take the step.
//!
//! [`step::next`] chooses the step. This file decides when to take none: a drill has passed or failed, a restore has
//! made no progress for too long, or a check before a dangerous step has found a problem.

use std::pin::pin;
use std::time::Duration;

use etcd_backup_aws::{Aws, ec2, log};
use etcd_backup_backups::{OpenBackup, state_store};
use etcd_backup_core::cluster::tags::UNUSED;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{CancelReason, IdleEnd, Leftovers, Problem, Restore, Stage, Step};
use jiff::{SignedDuration, Timestamp};
use tokio::time::{sleep, timeout};
use tracing::Instrument;

use super::alerts::announce;
use super::{act, step, write};
use crate::context::Context;
use crate::inventory::Inventory;
use crate::{keysets, obstacles};

/// How long the lease lasts after each write. If an invocation is killed, the next one resumes within a minute.
const LEASE: SignedDuration = SignedDuration::from_secs(50);
const LEASE_RENEWED_EVERY: Duration = Duration::from_secs(10);
/// A step only changes the cluster for this time after it was decided. Then it is decided again.
const READ_VALID_FOR: SignedDuration = SignedDuration::from_mins(5);
/// The time before a step is repeated. EC2 may need some seconds to show a change.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// A long wait makes fewer calls. This must stay well below [`LEASE`].
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// Works on the unfinished restore of a record, until it is over or has a problem, the time is up, or another
/// invocation writes the record.
///
/// `backup` is the data of its backup, if that is at hand.
///
/// # Errors
///
/// Only if the record can't be saved. All other problems are in the record.
pub async fn work(
    context: Context<'_>,
    mut record: Record<Restore>,
    backup: Option<OpenBackup>,
) -> Result<(), Problem> {
    let Some(restore) = record.entries.pop() else {
        return Ok(());
    };
    let span = log::about(None, Some(restore.id()));
    let worker = Worker { context, restore, rest_of_record: record, backup };
    Box::pin(worker.run()).instrument(span).await
}

struct Worker<'a> {
    context: Context<'a>,
    restore: Restore,
    /// The version, the lease and the earlier restores.
    rest_of_record: Record<Restore>,
    backup: Option<OpenBackup>,
}

/// Why a step has ended early.
enum Interruption {
    /// Another invocation has written the record: it has cancelled or replaced the restore, or resumes it.
    TakenOver,
    Problem(Problem),
}

impl<T: Into<Problem>> From<T> for Interruption {
    fn from(problem: T) -> Self {
        Self::Problem(problem.into())
    }
}

impl Worker<'_> {
    fn record(&self) -> Record<Restore> {
        let mut record = self.rest_of_record.clone();
        record.entries.push(self.restore.clone());
        record
    }

    async fn run(mut self) -> Result<(), Problem> {
        if self.is_idle() {
            self.end_idle().await;
        } else if self.restore.cancelled.is_none() {
            self.restore.problem = None;
        }
        while self.restore.is_running() {
            match timeout(self.context.time_left(), Box::pin(self.advance())).await {
                Ok(Ok(())) => self.restore.outage = None,
                Ok(Err(Interruption::TakenOver)) => return Ok(()),
                Ok(Err(Interruption::Problem(problem))) => self.note(problem).await,
                Err(_time_is_up) => break,
            }
        }
        self.rest_of_record.leased_until = Some(Timestamp::now());
        let record = self.record();
        if self.restore.stage == Stage::Done
            && !self.restore.is_drill
            && let Err(error) = self.context.records.repair_accepted(&record).await
        {
            tracing::warn!("{error}");
        }
        if self.context.save_with_retry(&record).await? && !self.restore.is_running() {
            announce(self.context, &record).await;
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        self.restore.is_idle(Timestamp::now()) && self.restore.cancelled.is_none()
    }

    /// Ends a restore that has made no progress for two hours: as done if the cluster runs on its volumes.
    async fn end_idle(&mut self) {
        if self.restore.stage == Stage::StartingEtcd && self.wrap_up().await.unwrap_or(false) {
            self.restore.finish_late();
        } else {
            self.restore.cancel(CancelReason::Idle, Timestamp::now());
        }
    }

    async fn wrap_up(&mut self) -> Result<bool, Problem> {
        let aws = &self.context.aws.clone().with_changes_until(Timestamp::now() + READ_VALID_FOR);
        let context = Context { aws, ..self.context };
        let (state, inventory) = context.current_state(self.restore.plan.cluster()).await;
        match self.restore.idle_end(&inventory.volumes, &state) {
            IdleEnd::Done => Ok(true),
            IdleEnd::DoneAfter(step) => {
                act::take(context, step, &mut self.restore, &inventory, None).await.map(|()| true)
            }
            IdleEnd::Cancelled => Ok(false),
        }
    }

    /// Decides the next step, writes it to the record, and takes it.
    async fn advance(&mut self) -> Result<(), Interruption> {
        if self.is_idle() {
            self.end_idle().await;
            return Ok(());
        }
        self.save().await?;
        self.announce_if_overdue().await?;
        let context = self.context;
        let restore = self.restore.clone();
        let read_at = Timestamp::now();
        let decided = self.keep_leased(decide(context, &restore), || None).await?;
        let (step, inventory) = decided?;
        // The computer may have slept during any call. Then the next step must not count as progress.
        if self.is_idle() {
            return Ok(());
        }
        if restore.is_drill && step.touches_cluster() {
            self.restore.cancel(CancelReason::DrillPassed, Timestamp::now());
            return Ok(());
        }

        let is_repeated = restore.step.as_ref() == Some(&step);
        if !is_repeated {
            tracing::info!(?step, "next step");
            self.restore.begin_step(&step, Timestamp::now());
            self.save().await?;
        }
        let must_pause = is_repeated || matches!(step, Step::Wait(_));
        self.take(step, &inventory, read_at).await?;
        if must_pause && self.restore.is_running() {
            sleep(pause(&self.restore)).await;
        }
        Ok(())
    }

    /// Takes a step. It works on a copy of the restore, because the record is saved meanwhile.
    async fn take(&mut self, step: Step, inventory: &Inventory, read_at: Timestamp) -> Result<(), Interruption> {
        let aws = &self.context.aws.with_own_count().with_changes_until(read_at + READ_VALID_FOR);
        let context = Context { aws, ..self.context };
        let backup = self.backup.take();
        let mut copy = self.restore.clone();
        let expected = write::bytes_to_transfer(&step, &copy, backup.is_some());
        let transferred = || (expected > 0).then(|| (aws.transferred_bytes(), expected));
        let work = act::take(context, step, &mut copy, inventory, backup);
        let result = self.keep_leased(work, transferred).await?;
        // Even if the step has failed, some of its volumes may exist.
        self.restore = Restore { progressed_at: self.restore.progressed_at, ..copy };
        Ok(result?)
    }

    /// Notes a problem. A temporary one only delays the restore.
    async fn note(&mut self, problem: Problem) {
        let (restore, now) = (&mut self.restore, Timestamp::now());
        if let Some(error) = problem.outage() {
            tracing::warn!("{error}. This may be temporary, so the restore continues.");
            let since = restore.outage.take().map_or(now, |(since, _)| since);
            restore.outage = Some((since, error.clone()));
            // A drill, and the deletion after a cancellation, give up after 5 minutes.
            let may_give_up = restore.is_drill || restore.cancelled.is_some();
            if !(may_give_up && restore.long_outage(now).is_some()) {
                return sleep(pause(restore).min(self.context.time_left())).await;
            }
        }
        restore.outage = None;
        if restore.cancelled.is_some() {
            let error = match problem {
                Problem::Aws(error) => Some(error),
                _ => None,
            };
            return restore.end(leftovers_in_record(restore), error, now);
        }
        restore.problem = Some(problem);
        if restore.is_drill {
            restore.cancel(CancelReason::DrillFailed, now);
        }
    }

    /// Saves the record, and renews its lease.
    async fn save(&mut self) -> Result<(), Interruption> {
        self.rest_of_record.leased_until = Some(Timestamp::now() + LEASE);
        let mut record = self.record();
        if !self.context.records.save(&mut record).await? {
            return Err(Interruption::TakenOver);
        }
        self.rest_of_record.version = record.version;
        Ok(())
    }

    /// Renews the lease during some work. If the work is a transfer, this also saves its progress.
    async fn keep_leased<T>(
        &mut self,
        work: impl Future<Output = T>,
        transferred: impl Fn() -> Option<(u64, u64)>,
    ) -> Result<T, Interruption> {
        let mut work = pin!(work);
        loop {
            if let Ok(done) = timeout(LEASE_RENEWED_EVERY, &mut work).await {
                return Ok(done);
            }
            let transferred = transferred();
            // Moved bytes only count as progress in the command. In Lambda, a slow transfer begins anew every
            // 15 minutes, and never ends.
            if self.context.settings.is_local()
                && transferred.is_some()
                && transferred != self.restore.transferred
                && !self.is_idle()
            {
                self.restore.progressed_at = Timestamp::now();
            }
            self.restore.transferred = transferred;
            // A transfer takes long and doesn't touch the cluster.
            let needs_lease = self.restore.transferred.is_none();
            match self.save().await {
                Err(Interruption::Problem(problem)) if !needs_lease && problem.outage().is_some() => {}
                saved => saved?,
            }
        }
    }

    /// Tells people once that a restore takes unusually long.
    async fn announce_if_overdue(&mut self) -> Result<(), Interruption> {
        let restore = &mut self.restore;
        if restore.is_overdue(Timestamp::now()) && !restore.is_delay_announced && restore.cancelled.is_none() {
            restore.is_delay_announced = true;
            self.save().await?;
            announce(self.context, &self.record()).await;
        }
        Ok(())
    }
}

/// The time before the current step is repeated: a fifth of what it has taken so far, within limits.
fn pause(restore: &Restore) -> Duration {
    let taken = Timestamp::now().duration_since(restore.progressed_at);
    (taken.unsigned_abs() / 5).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Reads the state in AWS, and decides the next step. Checks that a step that changes the cluster is still safe.
async fn decide(context: Context<'_>, restore: &Restore) -> Result<(Step, Inventory), Problem> {
    let inventory = read(context, restore).await?;
    let step = step::next(restore, &inventory, context.settings, Timestamp::now())?;
    let gives_up_nodes = matches!(step, Step::RemoveUnusedTag(_) | Step::Untag(_) | Step::Terminate(_));
    if restore.is_drill || !gives_up_nodes && !matches!(step, Step::Tag(_)) {
        return Ok((step, inventory));
    }
    if gives_up_nodes {
        obstacles::check_control_plane(context, &restore.plan, &inventory, |id| restore.has_volume(id)).await?;
    }
    let plan = &restore.plan;
    let now = Timestamp::now();
    let store = state_store::list(context.aws, context.settings, plan.cluster()).await;
    let store = state_store::of_nodes(context.aws, store).await;
    store.check(|name| plan.etcd_clusters().contains(name), now)?;
    if gives_up_nodes {
        keysets::check_as_planned(context, plan, &store.keys).await?;
    }
    match store.outage() {
        Some(error) if restore.long_outage(now).is_none() => Err(error.clone().into()),
        _ => Ok((step, inventory)),
    }
}

/// Reads what the next step depends on.
async fn read(context: Context<'_>, restore: &Restore) -> Result<Inventory, AwsError> {
    let aws = context.aws;
    let cluster = restore.plan.cluster();
    if restore.cancelled.is_some() {
        return read_unused(aws, restore).await;
    }
    let uncreated = restore.volumes.values().filter(|new| new.id.is_none());
    let snapshots = Vec::from_iter(uncreated.filter_map(|new| new.snapshot.clone()));
    let (mut inventory, snapshots) =
        tokio::try_join!(Inventory::read(aws, cluster), ec2::snapshots_by_id(aws, &snapshots))?;
    inventory.snapshots = snapshots;
    // Without its etcd tag, a volume that has lost the tags of its cluster isn't listed.
    let unlisted = restore.old_volumes().filter(|id| inventory.volume(id).is_none()).collect();
    inventory.volumes.extend(ec2::volumes_by_id(aws, &unlisted).await?);
    if restore.stage == Stage::StartingEtcd {
        inventory.state_store = state_store::list(aws, context.settings, cluster).await;
    }
    Ok(inventory)
}

/// What a cancelled restore has created and never used, as EC2 shows it.
pub async fn leftovers(aws: &Aws, restore: &Restore) -> Leftovers {
    match read_unused(aws, restore).await {
        Ok(inventory) => step::leftovers(restore, &inventory),
        Err(_) if restore.has_touched_cluster => Leftovers::default(),
        Err(_) => leftovers_in_record(restore),
    }
}

async fn read_unused(aws: &Aws, restore: &Restore) -> Result<Inventory, AwsError> {
    let own = || ec2::has_tag(UNUSED, restore.id().as_str());
    let (volumes, snapshots) = tokio::try_join!(ec2::volumes(aws, own()), ec2::snapshots(aws, own(), None))?;
    Ok(Inventory { volumes, snapshots, ..Inventory::default() })
}

/// What a cancelled restore may have left, if EC2 can't be asked or refuses to delete it.
fn leftovers_in_record(restore: &Restore) -> Leftovers {
    if let Some(Step::Delete(leftovers)) = &restore.step {
        return leftovers.clone();
    }
    let mut left = Leftovers { volumes: restore.new_volumes().cloned().collect(), ..Leftovers::default() };
    let writes_snapshots = restore.plan.data.is_some();
    if writes_snapshots {
        left.snapshots.extend(restore.volumes.values().filter_map(|new| new.snapshot.clone()));
    }
    left
}

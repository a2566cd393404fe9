//! `restore` brings the etcd of a kops cluster back from a backup.
//!
//! [`decide`] says what an event means, given earlier restores. [`run`] carries a restore out: it reads the state in AWS, lets
//! [`step`] decide the next step, takes it with [`act`], and starts again.
//!
//! The first step is [`prepare`]: it reads a backup with [`choose`], gives members new volumes with [`plan`], and finds
//! obstacles with [`refuse`]. A plan ends there. A restore goes on with [`write`], unless the event asks for a [`copy`].
//!
//! A schedule invokes the function every minute and goes on from there. It also plans a restore of every cluster once a day,
//! which is the check of its backups.

mod act;
mod answer;
mod choose;
mod copy;
mod decide;
mod inventory;
mod nodes;
mod plan;
mod prepare;
mod refuse;
mod run;
mod scheduled;
mod step;
mod tags;
#[cfg(test)]
mod tests;
mod write;
mod zones;

use std::iter::repeat;

use etcd_backup_aws::function::{Invocation, is_from_aws};
use etcd_backup_aws::{Aws, ec2};
use etcd_backup_core::bail;
use etcd_backup_core::cluster::{VolumeState, clusters};
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore_event::{Action, Event};
use etcd_backup_core::restore_record::{Purpose, Stage};
use etcd_backup_core::settings::Settings;
use futures::future::join_all;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use tokio::time::timeout;

use crate::decide::Decision;
use crate::inventory::Inventory;
use crate::run::Runner;

/// A person gets an answer within this time. The AWS CLI waits for a minute.
const ANSWER_WITHIN: SignedDuration = SignedDuration::from_secs(30);
/// The time that a scheduled invocation keeps in reserve for its last write.
const RESERVE: SignedDuration = SignedDuration::from_secs(10);

/// Handles one invocation.
pub async fn handle(aws: Aws, settings: Settings, invocation: Invocation) -> Result<Value, Error> {
    let Some(table) = &settings.restores_table else {
        bail!(
            InvalidSetting,
            "RESTORES_TABLE=\"\": expected the name of the DynamoDB table for the records of restores"
        );
    };
    let is_scheduled = is_from_aws(&invocation.event);
    let runner = Runner {
        aws: &aws,
        settings: &settings,
        table,
        deadline: if is_scheduled {
            invocation.deadline - RESERVE
        } else {
            invocation.now + ANSWER_WITHIN
        },
    };
    if is_scheduled {
        return scheduled::continue_all(runner).await;
    }
    let event = Event::read(&invocation.event)?;
    match event.action {
        Action::List => list(runner, &event.cluster).await,
        Action::Status => status(runner, &event).await,
        Action::Backup => back_up(runner, &event.cluster).await,
        Action::Plan => plan_or_restore(runner, &event, Purpose::Plan).await,
        Action::Restore => plan_or_restore(runner, &event, Purpose::Restores).await,
    }
}

async fn list(runner: Runner<'_>, cluster: &ClusterName) -> Result<Value, Error> {
    let restores = runner.record(cluster, Purpose::Restores).await?;
    Ok(answer::backups(cluster, &runner.listing(&restores).await?))
}

/// Takes a snapshot of each etcd volume, with the volume's tags.
async fn back_up(runner: Runner<'_>, cluster: &ClusterName) -> Result<Value, Error> {
    let restores = runner.record(cluster, Purpose::Restores).await?;
    let mut volumes = ec2::cluster_volumes(runner.aws, cluster).await?;
    volumes.retain(|volume| volume.state == VolumeState::Usable);
    // An incomplete restore may have removed the tags of the old volumes, although etcd still runs on them.
    for member in restores
        .incomplete()
        .iter()
        .flat_map(|restore| restore.members.values())
    {
        let old = volumes
            .iter_mut()
            .find(|old| member.old.first() == Some(&old.id));
        if let Some((old, new)) = old.zip(member.new.as_ref()) {
            old.tags.clone_from(&new.tags);
        }
    }
    let Some(etcd) = clusters(&volumes, []).remove(cluster) else {
        // This fails if the name of the cluster is wrong.
        runner.listing(&restores).await?;
        bail!(
            InvalidEvent,
            "{cluster} has no etcd volumes any more, so there is nothing to back up. To see what a restore of its newest \
             backup would do:\n{}",
            Action::Plan.command(cluster)
        );
    };
    let members = etcd.volumes.iter();
    let volumes = members.flat_map(|(key, volumes)| repeat(key).zip(volumes));
    let snapshots = volumes.map(async |(key, volume)| {
        let mut tags = volume.tags.clone();
        tags.retain(|key, _| !key.starts_with("aws:"));
        let snapshot = ec2::create_snapshot(runner.aws, &volume.id, &tags).await?;
        Ok::<_, AwsError>((key.clone(), snapshot))
    });
    // If EC2 refuses one, it still takes the others.
    let snapshots: Vec<_> = join_all(snapshots).await.into_iter().try_collect()?;
    Ok(answer::taken_snapshots(cluster, &snapshots))
}

async fn status(runner: Runner<'_>, event: &Event) -> Result<Value, Error> {
    let (restores, plans) = runner.restores_and_plans(&event.cluster).await?;
    let (record, restore) = decide::status(event, &restores, &plans)?;
    let mut restore = restore.clone();
    if restore.stage == Stage::Planned {
        restore.problem = decide::carry_out(&restore, &restores, Timestamp::now()).err();
    }
    Ok(runner.report(record, &restore).await.answer(event))
}

/// Plans or restores. Other invocations may change the records, so each round reads them again.
async fn plan_or_restore(
    runner: Runner<'_>,
    event: &Event,
    purpose: Purpose,
) -> Result<Value, Error> {
    // Until the volumes exist, nothing that the cluster uses has changed. So it costs no downtime if the schedule goes on
    // a minute later. If somebody names an unfinished restore, the schedule is possibly broken.
    let mut last_stage = match event.restore_id {
        Some(_) => Stage::Done,
        None => Stage::CreatingVolumes,
    };
    loop {
        let (restores, plans) = runner.restores_and_plans(&event.cluster).await?;
        let now = Timestamp::now();
        let (decision, mut record) = match purpose {
            Purpose::Restores => (
                decide::restore(event, &restores, &plans, now)?,
                restores.clone(),
            ),
            Purpose::Plan | Purpose::Check => (decide::plan(event, &plans, now), plans.clone()),
        };
        let id = match decision {
            Decision::Answer(restore) => restore.id.clone(),
            Decision::Continue(restore) if record.is_locked(now) => restore.id.clone(),
            Decision::Continue(restore) => {
                runner.run(&mut record, last_stage).await?;
                // Another invocation may have taken over.
                record = runner.record(&event.cluster, purpose).await?;
                restore.id.clone()
            }
            Decision::Start(mut restore) => {
                // The id may be that of a plan, which is no sign of a broken schedule.
                last_stage = Stage::CreatingVolumes;
                // Nothing is written before the restore is possible, unless that takes too long to find out.
                // Then it is the first step of the loop.
                let prepare = async {
                    let inventory = Inventory::read(runner.aws, &restore).await?;
                    runner.prepare(&mut restore, &inventory, purpose).await
                };
                if let Ok(Err(error)) = timeout(runner.time_left(), prepare).await
                    && !error.is_transient
                {
                    return Err(error);
                }
                let (id, goes_on) = (restore.id.clone(), restore.is_unfinished());
                record.add(*restore, now);
                if !runner.save(&mut record).await? || goes_on {
                    // The next round finds it, or the one that was faster, in the record.
                    continue;
                }
                id
            }
        };
        let restore = record.find(&id).ok_or_else(|| record.not_found(&id))?;
        return Ok(runner.report(&record, restore).await.answer(event));
    }
}

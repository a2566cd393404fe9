//! Finds the restores that aren't in the records: those with `--file` or `--local`, and those by hand.
//!
//! The person may not be allowed to reach the stack, so only the volumes show such a restore. kops creates blank
//! volumes, and a restore creates them from snapshots.

use etcd_backup_aws::sns::{self, Alert, Matter, MessageType};
use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::{Volume, has_etcd_tag};
use etcd_backup_core::format::{short_list, utc};
use etcd_backup_core::ids::{ClusterName, RestoreId};
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{IDLE_MAX, Problem, Restore};
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use crate::context::Context;
use crate::tags::Origin;

/// Without this limit, a new stack would announce the restores of past years.
const NEWS_FOR: SignedDuration = SignedDuration::from_hours(24);

/// Whether a later restore has replaced the volumes of this one. `volumes` are all of the cluster.
pub fn have_replaced(restore: &Restore, volumes: &[Volume]) -> bool {
    let (own, others): (Vec<_>, Vec<_>) = volumes.iter().partition(|volume| restore.new_volumes().contains(&volume.id));
    // Its volumes may be lost or pruned, and their tags with them.
    let is_successor =
        |other: &&Volume| other.is_from_snapshot && has_etcd_tag(&other.tags) && other.created > restore.started_at;
    restore.done_at().is_some()
        && !restore.is_drill
        && !own.iter().any(|own| has_etcd_tag(&own.tags))
        && (own.iter().any(|own| own.is_retired(restore.plan.cluster())) || others.iter().any(is_successor))
}

/// The unfinished restores that the record lacks, unless their volumes are so old that they must have ended as idle.
pub fn at_work(volumes: &[Volume], record: &Record<Restore>) -> Vec<RestoreId> {
    let recent = volumes.iter().filter(|volume| Timestamp::now() < volume.created + IDLE_MAX);
    let ids = recent.filter_map(|volume| Some(Origin::of(&volume.tags)?.restore));
    ids.filter(|id| record.find(id).is_none()).unique().collect()
}

/// Tells the topic once of a restore that isn't in the records. `volumes` are those that have the etcd tag of `main`.
pub async fn announce(context: Context<'_>, cluster: &ClusterName, volumes: &[Volume]) -> Result<(), Problem> {
    let now = Timestamp::now();
    let mut new =
        volumes.iter().filter(|volume| volume.is_from_snapshot && now < volume.created + NEWS_FOR).collect_vec();
    let Some(topic) = context.settings.alert_topic_arn.as_ref().filter(|_| !new.is_empty()) else {
        return Ok(());
    };
    // These are read after the volumes, so they have every restore of the stack that has created one.
    let (restores, mut announced) =
        tokio::try_join!(context.records.restores(cluster), context.records.announced_volumes(cluster))?;
    new.retain(|volume| !restores.entries.iter().any(|restore| restore.new_volumes().contains(&volume.id)));
    // A restore tags its volumes one by one, so an earlier run may have seen only some of them.
    if new.is_empty() || new.iter().any(|volume| announced.entries.contains(&volume.id)) {
        return Ok(());
    }
    announced.entries = new.iter().map(|volume| volume.id.clone()).collect();
    let lookup = context
        .shell
        .aws("cloudtrail lookup-events")
        .option("--lookup-attributes", format!("AttributeKey=ResourceName,AttributeValue={}", new[0].id));
    let alert = Alert {
        subject: format!("A restore of {cluster} was made without the stack"),
        matter: Matter::of_cluster(MessageType::Restore, cluster),
        text: format!(
            "Somebody has restored {cluster} with --file, with --local or by hand, in {} of account {}. The stack has no \
             record of that restore.\n\nThe etcd cluster main has new volumes, which were created from snapshots at {}: {}",
            context.shell.region,
            context.account,
            utc(new[0].created),
            short_list(&announced.entries, 5)
        ),
        next_steps: vec![advice!("To see who has created them:").command(lookup).topic("security")],
    };
    // An alert may come twice, but is never lost.
    sns::publish(context.aws, topic, &alert).await?;
    context.records.save(&mut announced).await?;
    Ok(())
}

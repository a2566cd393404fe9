//! The calls with which an audit reads. A call that fails is data, so that the other sources are still judged.
//!
//! [`Account`] says which calls are needed.

pub mod bounded;
pub mod journal;
mod notes;

use std::collections::BTreeSet;

use etcd_backup_aws::{Aws, control_plane, dlm, ec2, locks, s3, sns};
use etcd_backup_backups::state_store;
use etcd_backup_core::cluster::tags::{DLM_POLICY, ETCD, REPLACED_BY, RESTORE, WRITTEN_FOR};
use etcd_backup_core::dlm::target_keys;
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::{S3Prefix, StateStore};
use etcd_backup_records::{CHANNEL, Records, RecordsError};
use futures::future::try_join_all;
use itertools::{Itertools, chain, izip};
use jiff::Timestamp;

use self::bounded::each;
use crate::account::channel::Channel;
use crate::account::replica::{self, Replica};
use crate::account::{Account, Lists};
use crate::memory::Memory;
use crate::model::request::Request;
use crate::model::source::Source;

pub async fn account(aws: &Aws, settings: &Settings, request: &Request) -> Result<Account, Error> {
    let now = request.now;
    let (account, channel) = tokio::join!(list(aws, settings, now), channel(aws, settings));
    let mut account = Account { channel, ..account? };
    account.narrow(request);
    account.add_unlisted_snapshots(ec2::snapshots_by_id(aws, &account.unlisted_snapshots(now)).await);

    let wanted = account.wanted(now);
    let ids = BTreeSet::from_iter(&wanted.last_volumes);
    let state_store =
        async |name: &ClusterName| (name.clone(), state_store::read_with_specs(aws, settings, name).await);
    let nodes = async |name: &ClusterName| (name.clone(), control_plane::read_by_cluster_tags(aws, name).await);
    let (last_volumes, state_stores, control_planes) = tokio::join!(
        ec2::volumes_by_id(aws, &ids),
        each(wanted.state_stores.iter().map(state_store)),
        each(wanted.control_planes.iter().map(nodes)),
    );
    account.state_stores = state_stores.into_iter().collect();
    account.add_control_planes(wanted, control_planes.into_iter().collect(), last_volumes);

    for store in account.buckets() {
        account.versioning.insert(store.bucket.to_string(), s3::keeps_versions(aws, &store).await);
    }
    let replicas = settings.replicas().unwrap_or_default();
    let read = account.state_stores.iter().map(async |(name, store)| {
        // The replica matters most if the state store has lost the cluster's files.
        let (_, replica) = replicas.iter().find(|(of, _)| store.found_in.first().is_none_or(|found| found == *of))?;
        Some((name.clone(), read_replica(aws, replica, name, store, now).await))
    });
    account.replicas = each(read).await.into_iter().flatten().collect();
    Ok(account)
}

/// Reads what isn't about a single cluster.
async fn list(aws: &Aws, settings: &Settings, now: Timestamp) -> Result<Account, Error> {
    let etcd = format!("{ETCD}*");
    let policies = dlm::policies(aws).await;
    let all = policies.iter().flat_map(|policies| chain!(&policies.ours, &policies.others));
    let of_policies = all.flat_map(|policy| target_keys(&policy.details));
    let of_settings = settings.target_tags.iter().map(|(key, _)| key.as_str());
    let volumes =
        ec2::has_tag_key(chain!(of_settings, of_policies, [etcd.as_str(), REPLACED_BY, RESTORE, WRITTEN_FOR]).unique());
    // A snapshot may have lost its etcd tag, but nobody can remove the tags of DLM.
    let snapshots = ec2::has_tag_key([&etcd, DLM_POLICY]);
    let table = Records::new(aws, settings);
    let (volumes, snapshots, locks, with_control_plane, records, memory) = tokio::join!(
        ec2::volumes(aws, volumes),
        ec2::snapshots(aws, snapshots, Some(ec2::PAGE_SIZE)),
        locks::all(aws),
        control_plane::clusters(aws),
        table.all_with_alerts(),
        Memory::read(table),
    );
    // A loss must also be told while the table can't be read.
    let (records, alerts) = match records {
        Err(RecordsError::Aws(error)) => (Err(error), Default::default()),
        records => records.map(|(records, alerts)| (Ok(records), alerts))?,
    };
    let mut account = Account::new(Lists { policies, volumes, snapshots, locks, with_control_plane, records });
    let alerts = if account.has(Source::Records) || memory.is_err() {
        Ok(alerts)
    } else {
        Memory::read_each(table, account.clusters(now).into_keys().collect()).await
    };
    match memory.and_then(|memory| Ok(memory.with_clusters(alerts?))) {
        Ok(memory) => account.memory = memory,
        Err(error) => account.memory_failure = Some(error),
    }
    if account.wants_all_policies() {
        account.add_all_policies(dlm::all_policies(aws).await);
    }
    Ok(account)
}

async fn channel(aws: &Aws, settings: &Settings) -> Channel {
    let Some(topic) = &settings.alert_topic_arn else { return Channel::default() };
    let (subscribers, failures) = tokio::join!(sns::subscribers(aws, topic), Records::new(aws, settings).read(CHANNEL));
    Channel::new(settings, subscribers, failures)
}

async fn read_replica(
    aws: &Aws,
    replica: &S3Prefix,
    cluster: &ClusterName,
    store: &StateStore,
    now: Timestamp,
) -> Result<Replica, AwsError> {
    let folder = replica.join(cluster.as_str());
    let backups = s3::list(aws, &folder.join("backups/etcd/main"), "").await?;
    let (latest_backup, latest_name) = replica::latest_backup(&backups, store, now).unzip();
    let parts = replica::parts(cluster, store, latest_name);
    // The replica is listed first, so that a file that changes meanwhile can't be newer there.
    let copies = parts.iter().map(async |part| s3::list(aws, &folder, &part.path_of_copy()).await);
    let copies = match try_join_all(copies).await {
        Err(error) if error.is_denied() => return Ok(Replica { folder, latest_backup, files: None }),
        copies => copies?,
    };
    let originals = try_join_all(parts.iter().map(|part| s3::list(aws, &part.source, &part.name))).await?;
    let files = izip!(&parts, originals, &copies).flat_map(|(part, originals, copies)| part.files(originals, copies));
    Ok(Replica { folder, latest_backup, files: Some(files.collect()) })
}

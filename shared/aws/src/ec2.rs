//! EC2: volumes and snapshots.

use std::collections::{BTreeSet, HashMap};
use std::mem;
use std::time::Duration;

use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_sdk_ec2::operation::create_volume::builders::CreateVolumeFluentBuilder;
use aws_sdk_ec2::operation::describe_snapshots::builders::DescribeSnapshotsFluentBuilder;
use aws_sdk_ec2::types;
use aws_sdk_ec2::types::VolumeState::{Deleted, Deleting};
use aws_smithy_types::DateTime;
use etcd_backup_core::cluster::ResourceTags;
use etcd_backup_core::cluster::tags::{CLUSTER, CLUSTER_OWNED, ETCD, OURS, ROLE_CONTROL_PLANE, ROLE_MASTER, Tags};
use etcd_backup_core::cluster::{Attachment, Encryption, Snapshot, SnapshotState, Volume, VolumeKind, VolumeState};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, SnapshotId, VolumeId};
use etcd_backup_core::restore::{Creation, NewVolume};
use jiff::Timestamp;

use crate::Aws;
use crate::error::{aws_error, incomplete, is_throttling, none_if};

const CREATE_VOLUME: &str = "ec2:CreateVolume";
/// The largest page that EC2 returns.
pub const PAGE_SIZE: i32 = 1000;
/// The most values that a filter can have.
const FILTER_VALUES_MAX: usize = 200;

/// The rate in MiB/s at which EC2 loads a new volume from its snapshot. This is the highest rate that EC2 offers.
const INITIALIZATION_RATE: i32 = 300;
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(3);

/// An EC2 filter: its name, and values of which one must match. Values may have wildcards.
pub type Filter = (String, Vec<String>);

/// The filter for resources that have any of these tags. Keys may have wildcards.
pub fn has_tag_key<'a>(keys: impl IntoIterator<Item = &'a str>) -> Filter {
    ("tag-key".to_owned(), keys.into_iter().map(str::to_owned).collect())
}

/// The filter for resources that have this tag with this value.
pub fn has_tag(key: &str, value: &str) -> Filter {
    (format!("tag:{key}"), vec![value.to_owned()])
}

/// Lists the resources of a cluster, which may have only one of its two tags.
///
/// EC2 combines filters with "and", so each tag needs its own call.
async fn of_cluster<T, Id: Ord>(
    cluster: &ClusterName,
    list: impl AsyncFn(Filter) -> Result<Vec<T>, AwsError>,
    id: impl Fn(&T) -> &Id,
) -> Result<Vec<T>, AwsError> {
    let by_name = list(has_tag(CLUSTER, cluster.as_str()));
    let by_owner = list(has_tag(&format!("{CLUSTER_OWNED}{cluster}"), "owned"));
    let (mut found, by_owner) = tokio::try_join!(by_name, by_owner)?;
    found.extend(by_owner);
    found.sort_by(|a, b| id(a).cmp(id(b)));
    found.dedup_by(|a, b| id(a) == id(b));
    Ok(found)
}

/// All volumes that have a tag of a cluster, including those without etcd tags.
pub async fn cluster_volumes(aws: &Aws, cluster: &ClusterName) -> Result<Vec<Volume>, AwsError> {
    of_cluster(cluster, |filter| volumes(aws, filter), |found| &found.id).await
}

/// The snapshots of a cluster that have an etcd tag or one of ours.
///
/// Velero copies the cluster's tags to the snapshots of pods' volumes, of which an account can have 200,000. So EC2
/// must leave those out. This first asks for no pages, because EC2 would cut all snapshots into pages before it filters them.
pub async fn cluster_snapshots(aws: &Aws, cluster: &ClusterName) -> Result<Vec<Snapshot>, AwsError> {
    snapshots_with_any_tag(aws, cluster, [&format!("{ETCD}*"), &format!("{OURS}*")]).await
}

/// The snapshots of a cluster that have a role tag of the control plane. They include those of root volumes.
pub async fn control_plane_snapshots(aws: &Aws, cluster: &ClusterName) -> Result<Vec<Snapshot>, AwsError> {
    snapshots_with_any_tag(aws, cluster, [ROLE_MASTER, ROLE_CONTROL_PLANE]).await
}

async fn snapshots_with_any_tag(aws: &Aws, cluster: &ClusterName, keys: [&str; 2]) -> Result<Vec<Snapshot>, AwsError> {
    let has_key = sdk_filter(has_tag_key(keys));
    let list = |filter| at_once_or_by_pages(own_snapshots(aws, filter).filters(has_key.clone()));
    of_cluster(cluster, list, |found| &found.id).await
}

/// Searches all snapshots with a tag of a cluster for those that may be of `main`. This can take minutes.
///
/// Of all others, only the first one is kept. It shows that the cluster has existed.
pub async fn search_snapshots(aws: &Aws, cluster: &ClusterName) -> Result<Vec<Snapshot>, AwsError> {
    let list = |filter| {
        let mut is_first = true;
        let keep = move |snapshot: &Snapshot| mem::take(&mut is_first) || snapshot.may_be_of_main();
        read_snapshots(own_snapshots(aws, filter).max_results(PAGE_SIZE), keep)
    };
    of_cluster(cluster, list, |found| &found.id).await
}

/// The volumes with these IDs. IDs that don't exist are ignored.
pub async fn volumes_by_id(aws: &Aws, ids: &BTreeSet<&VolumeId>) -> Result<Vec<Volume>, AwsError> {
    // Each call goes through the pages of all volumes anyway.
    let values = match ids.len() {
        0 => return Ok(Vec::new()),
        1..=FILTER_VALUES_MAX => ids.iter().map(ToString::to_string).collect(),
        _ => vec!["vol-*".to_owned()],
    };
    let mut found = volumes(aws, ("volume-id".to_owned(), values)).await?;
    found.retain(|volume| ids.contains(&volume.id));
    Ok(found)
}

pub async fn volumes(aws: &Aws, filter: Filter) -> Result<Vec<Volume>, AwsError> {
    const OPERATION: &str = "ec2:DescribeVolumes";
    let mut pages =
        aws.ec2().describe_volumes().filters(sdk_filter(filter)).into_paginator().page_size(PAGE_SIZE).send();
    let mut volumes = Vec::new();
    while let Some(page) = pages.next().await {
        for volume in page.map_err(aws_error(OPERATION))?.volumes() {
            if !matches!(volume.state(), Some(Deleting | Deleted)) {
                volumes.push(read_volume(volume).ok_or_else(|| incomplete(OPERATION))?);
            }
        }
    }
    Ok(volumes)
}

/// The snapshots of this account that match a filter.
///
/// With a page size, EC2 cuts the account's snapshots into pages first, and filters each page afterwards (aws-sdk-php,
/// issue 699). This is better if most of them match.
pub async fn snapshots(aws: &Aws, filter: Filter, page_size: Option<i32>) -> Result<Vec<Snapshot>, AwsError> {
    match page_size {
        Some(size) => read_snapshots(own_snapshots(aws, filter).max_results(size), |_| true).await,
        None => at_once_or_by_pages(own_snapshots(aws, filter)).await,
    }
}

/// A list without pages is the fastest, but EC2's API reference warns that it can time out.
async fn at_once_or_by_pages(describe: DescribeSnapshotsFluentBuilder) -> Result<Vec<Snapshot>, AwsError> {
    match read_snapshots(describe.clone(), |_| true).await {
        Err(error) if error.is_transient && !is_throttling(&error) && error.cause.is_none() => {
            tracing::warn!("{error}. Listing by pages.");
            read_snapshots(describe.max_results(PAGE_SIZE), |_| true).await
        }
        listed => listed,
    }
}

fn own_snapshots(aws: &Aws, filter: Filter) -> DescribeSnapshotsFluentBuilder {
    aws.ec2().describe_snapshots().owner_ids("self").filters(sdk_filter(filter))
}

/// The snapshots with these IDs, from any account. IDs that don't exist are ignored.
pub async fn snapshots_by_id(aws: &Aws, ids: &[SnapshotId]) -> Result<Vec<Snapshot>, AwsError> {
    let mut found = Vec::new();
    for ids in ids.chunks(FILTER_VALUES_MAX) {
        let filter = sdk_filter(("snapshot-id".to_owned(), ids.iter().map(SnapshotId::to_string).collect()));
        found.extend(at_once_or_by_pages(aws.ec2().describe_snapshots().filters(filter)).await?);
    }
    Ok(found)
}

async fn read_snapshots(
    describe: DescribeSnapshotsFluentBuilder,
    mut keep: impl FnMut(&Snapshot) -> bool,
) -> Result<Vec<Snapshot>, AwsError> {
    const OPERATION: &str = "ec2:DescribeSnapshots";
    let mut snapshots = Vec::new();
    // The snapshots of a volume usually have the same tags. They share them, to save memory and time.
    let mut known_tags: HashMap<String, ResourceTags> = HashMap::new();
    let mut pages = describe.into_paginator().send();
    while let Some(page) = pages.next().await {
        for snapshot in page.map_err(aws_error(OPERATION))?.snapshots() {
            let text = text_of_tags(snapshot.tags());
            let tags = known_tags.get(&text).cloned().unwrap_or_else(|| read_tags(snapshot.tags()).into());
            let snapshot = read_snapshot(snapshot, tags).ok_or_else(|| incomplete(OPERATION))?;
            if keep(&snapshot) {
                known_tags.entry(text).or_insert_with(|| snapshot.tags.clone());
                snapshots.push(snapshot);
            }
        }
    }
    Ok(snapshots)
}

/// The same text for the same tags, in any order. No tag has the separator, because XML can't carry it.
fn text_of_tags(tags: &[types::Tag]) -> String {
    let mut pairs = Vec::from_iter(tags.iter().map(|tag| [&tag.key, &tag.value].map(|it| it.as_deref().unwrap_or(""))));
    pairs.sort_unstable();
    pairs.as_flattened().join("\0")
}

/// Starts a snapshot of a volume.
pub async fn create_snapshot(aws: &Aws, volume: &VolumeId, tags: &Tags) -> Result<SnapshotId, AwsError> {
    const OPERATION: &str = "ec2:CreateSnapshot";
    let created = aws
        .ec2()
        .create_snapshot()
        .volume_id(volume.as_str())
        .tag_specifications(sdk_specification(types::ResourceType::Snapshot, tags))
        .send()
        .await
        .map_err(aws_error(OPERATION))?;
    created.snapshot_id().map(SnapshotId::from).ok_or_else(|| incomplete(OPERATION))
}

/// Creates a volume with these tags. A repeated call with the same client token returns the same volume.
///
/// Returns `None` if a call with a new token and without the initialization rate may succeed: the token's volume was
/// deleted, the account's quota for the rate may be used up, or EC2 may lack the capacity.
pub async fn create_volume(
    aws: &Aws,
    new: &NewVolume,
    creation: &Creation,
    zone: &str,
    tags: &Tags,
) -> Result<Option<VolumeId>, AwsError> {
    let has_rate = creation.has_initialization_rate;
    let create = volume_request(aws, new, zone, tags)
        .set_snapshot_id(creation.snapshot.as_ref().map(SnapshotId::to_string))
        .set_volume_initialization_rate(has_rate.then_some(INITIALIZATION_RATE))
        .client_token(creation.client_token.to_string());
    let id = match create.send().await.map_err(aws_error(CREATE_VOLUME)) {
        Err(error) if error.is("IdempotentParameterMismatch") => {
            tracing::warn!("{error}. Trying with a new client token.");
            return Ok(None);
        }
        Err(error) if has_rate && error.code.is_some() && !is_throttling(&error) => {
            tracing::warn!("{error}. Trying without a volume initialization rate.");
            return Ok(None);
        }
        answer => answer?.volume_id,
    };
    Ok(Some(id.ok_or_else(|| incomplete(CREATE_VOLUME))?.into()))
}

/// Asks whether EC2 would create a volume with these tags, without creating it. It is no error if EC2 can't tell now.
///
/// This leaves out the initialization rate: it needs a snapshot, which may not be written yet, and it is optional.
pub async fn may_create_volume(aws: &Aws, new: &NewVolume, zone: &str, tags: &Tags) -> Result<(), AwsError> {
    let create = volume_request(aws, new, zone, tags).set_snapshot_id(new.copy_of.as_ref().map(SnapshotId::to_string));
    let answer = create.dry_run(true).customize().config_override(one_short_attempt()).send().await;
    match answer.map_err(aws_error(CREATE_VOLUME)) {
        // `IncorrectState` is about a pending snapshot, for which a restore waits.
        Err(error) if error.is_transient || error.is("DryRunOperation") || error.is("IncorrectState") => Ok(()),
        answer => answer.map(drop),
    }
}

/// Asks whether a snapshot with these tags would be allowed, without taking it.
pub async fn may_create_snapshot(aws: &Aws, volume: &VolumeId, tags: &Tags) -> Result<(), AwsError> {
    let tags = sdk_specification(types::ResourceType::Snapshot, tags);
    let create = aws.ec2().create_snapshot().volume_id(volume.as_str()).tag_specifications(tags);
    let answer = create.dry_run(true).customize().config_override(one_short_attempt()).send().await;
    unless_forbidden(answer.map_err(aws_error("ec2:CreateSnapshot")))
}

/// Asks whether the tags of a volume may be changed, without changing them.
pub async fn may_change_tags(aws: &Aws, volume: &VolumeId, deleted: &[&str], added: &Tags) -> Result<(), AwsError> {
    // The volume is in use. With a value that no tag has, even a real call would delete nothing.
    let deleted = deleted.iter().map(|key| ((*key).to_owned(), "dry run".to_owned())).collect();
    let delete = aws.ec2().delete_tags().resources(volume.as_str()).set_tags(Some(sdk_tags(&deleted)));
    let answer = delete.dry_run(true).customize().config_override(one_short_attempt()).send().await;
    unless_forbidden(answer.map_err(aws_error("ec2:DeleteTags")))?;
    let create = aws.ec2().create_tags().resources(volume.as_str()).set_tags(Some(sdk_tags(added)));
    let answer = create.dry_run(true).customize().config_override(one_short_attempt()).send().await;
    unless_forbidden(answer.map_err(aws_error("ec2:CreateTags")))
}

/// The configuration for a dry run, which must not delay a restore if EC2 throttles it or doesn't answer.
fn one_short_attempt() -> aws_sdk_ec2::config::Builder {
    let timeouts = TimeoutConfig::builder().operation_attempt_timeout(DRY_RUN_TIMEOUT).build();
    aws_sdk_ec2::Config::builder().retry_config(RetryConfig::disabled()).timeout_config(timeouts)
}

/// A dry run for tags or a snapshot only stands in for the real calls, so only these errors say something about them.
fn unless_forbidden<T>(answer: Result<T, AwsError>) -> Result<(), AwsError> {
    match answer {
        Err(error) if is_forbidden(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Whether IAM or a policy of the organization has refused a call. With other tags, it may be allowed.
pub fn is_forbidden(error: &AwsError) -> bool {
    error.is_denied() || error.is("TagPolicyViolation")
}

fn volume_request(aws: &Aws, new: &NewVolume, zone: &str, tags: &Tags) -> CreateVolumeFluentBuilder {
    // EC2 may show the performance of a volume whose type doesn't accept it in a request.
    let (iops, throughput) = match new.kind.volume_type.as_str() {
        "gp2" | "standard" | "st1" | "sc1" => (None, None),
        "io1" | "io2" => (new.kind.iops, None),
        _ => (new.kind.iops, new.kind.throughput),
    };
    let encryption = new.encryption.as_ref();
    aws.ec2()
        .create_volume()
        .availability_zone(zone)
        .volume_type(new.kind.volume_type.as_str().into())
        .size(new.kind.size_gib)
        .set_iops(iops)
        .set_throughput(throughput)
        .set_encrypted(encryption.map(|_| true))
        .set_kms_key_id(encryption.and_then(|encryption| encryption.kms_key_arn.clone()))
        .tag_specifications(sdk_specification(types::ResourceType::Volume, tags))
}

/// Deletes a volume.
///
/// It is no error if it is gone already. EC2 refuses if it is attached.
pub async fn delete_volume(aws: &Aws, volume: &VolumeId) -> Result<(), AwsError> {
    let answer =
        aws.ec2().delete_volume().volume_id(volume.as_str()).send().await.map_err(aws_error("ec2:DeleteVolume"));
    none_if("InvalidVolume.NotFound", answer).map(drop)
}

/// Deletes a snapshot. It is no error if it is gone already.
pub async fn delete_snapshot(aws: &Aws, snapshot: &SnapshotId) -> Result<(), AwsError> {
    let answer = aws
        .ec2()
        .delete_snapshot()
        .snapshot_id(snapshot.as_str())
        .send()
        .await
        .map_err(aws_error("ec2:DeleteSnapshot"));
    none_if("InvalidSnapshot.NotFound", answer).map(drop)
}

fn sdk_specification(resource: types::ResourceType, tags: &Tags) -> types::TagSpecification {
    types::TagSpecification::builder().resource_type(resource).set_tags(Some(sdk_tags(tags))).build()
}

/// Deletes the tags of a volume that have these keys, and then adds others. A volume can have only 50 tags.
///
/// EC2 may not find a new volume at first (EC2 developer guide, "Eventual consistency"), so that error is temporary.
pub async fn change_tags(aws: &Aws, volume: &VolumeId, deleted: &[&str], added: &Tags) -> Result<(), AwsError> {
    let may_be_new =
        |error: AwsError| AwsError { is_transient: error.is_transient || error.is("InvalidVolume.NotFound"), ..error };
    if !deleted.is_empty() {
        let tag = |key: &&str| types::Tag::builder().key(*key).build();
        aws.ec2()
            .delete_tags()
            .resources(volume.as_str())
            .set_tags(Some(deleted.iter().map(tag).collect()))
            .customize()
            .interceptor(aws.changes_until)
            .send()
            .await
            .map_err(aws_error("ec2:DeleteTags"))
            .map_err(may_be_new)?;
    }
    if !added.is_empty() {
        aws.ec2()
            .create_tags()
            .resources(volume.as_str())
            .set_tags(Some(sdk_tags(added)))
            .customize()
            .interceptor(aws.changes_until)
            .send()
            .await
            .map_err(aws_error("ec2:CreateTags"))
            .map_err(may_be_new)?;
    }
    Ok(())
}

pub(crate) fn sdk_filter((name, values): Filter) -> types::Filter {
    types::Filter::builder().name(name).set_values(Some(values)).build()
}

fn sdk_tags(tags: &Tags) -> Vec<types::Tag> {
    let tag = |(key, value)| types::Tag::builder().key(key).value(value).build();
    tags.iter().map(tag).collect()
}

fn read_tags(tags: &[types::Tag]) -> Tags {
    let text = |text: Option<&str>| text.unwrap_or_default().to_owned();
    let pair = |tag: &types::Tag| (text(tag.key()), text(tag.value()));
    tags.iter().map(pair).collect()
}

/// Drops fractions of a second, because AWS services return the same time with different precision.
pub(crate) fn timestamp(time: &DateTime) -> Option<Timestamp> {
    Timestamp::from_second(time.secs()).ok()
}

fn read_encryption(is_encrypted: Option<bool>, key: Option<&str>) -> Option<Encryption> {
    let kms_key_arn = key.map(str::to_owned);
    is_encrypted?.then_some(Encryption { kms_key_arn })
}

fn read_volume(volume: &types::Volume) -> Option<Volume> {
    Some(Volume {
        id: volume.volume_id()?.into(),
        state: match volume.state()? {
            types::VolumeState::Creating => VolumeState::Creating,
            types::VolumeState::Error => VolumeState::Error,
            _ => VolumeState::Usable,
        },
        created: timestamp(volume.create_time()?)?,
        is_from_snapshot: volume.snapshot_id().is_some_and(|id| !id.is_empty()),
        zone: volume.availability_zone()?.to_owned(),
        kind: VolumeKind {
            size_gib: volume.size()?,
            volume_type: volume.volume_type()?.as_str().to_owned(),
            iops: volume.iops(),
            throughput: volume.throughput(),
        },
        encryption: read_encryption(volume.encrypted(), volume.kms_key_id()),
        attachment: volume.attachments().first().and_then(|attachment| {
            Some(Attachment {
                instance: attachment.instance_id()?.into(),
                device: attachment.device().unwrap_or_default().to_owned(),
                delete_on_termination: attachment.delete_on_termination().unwrap_or(false),
                since: attachment.attach_time().and_then(timestamp).unwrap_or_default(),
            })
        }),
        tags: read_tags(volume.tags()).into(),
    })
}

fn read_snapshot(snapshot: &types::Snapshot, tags: ResourceTags) -> Option<Snapshot> {
    let is_archived = snapshot.storage_tier() == Some(&types::StorageTier::Archive);
    Some(Snapshot {
        id: snapshot.snapshot_id()?.into(),
        volume_id: snapshot.volume_id()?.into(),
        state: match snapshot.state()? {
            // A snapshot recovers for a short time when it comes back from the Recycle Bin.
            types::SnapshotState::Pending | types::SnapshotState::Recovering => SnapshotState::Pending,
            types::SnapshotState::Completed if !is_archived => SnapshotState::Completed,
            types::SnapshotState::Error => SnapshotState::Error,
            _ => SnapshotState::Archived,
        },
        started: timestamp(snapshot.start_time()?)?,
        size_gib: snapshot.volume_size()?,
        encryption: read_encryption(snapshot.encrypted(), snapshot.kms_key_id()),
        tags,
    })
}

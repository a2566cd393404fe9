//! S3: kops's state store.
//!
//! It also has the clusters' private keys. Therefore the functions may only list and read what is in `*/backups/etcd/*`.
//! With such permissions, S3 may answer 403 instead of 404 for a missing file. So this module lists the files first, and only
//! asks about those that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek, Write};
use std::time::Duration;

use aws_sdk_s3::Client;
use aws_sdk_s3::config::Region;
use aws_sdk_s3::error::SdkError;
use aws_sdk_s3::operation::list_objects_v2::ListObjectsV2Error;
use backon::{ConstantBuilder, Retryable};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, EtcdClusterName};
use etcd_backup_core::settings::StateStore;
use etcd_backup_core::state_store::{CREATED, Folder, SPEC};
use futures::future::{join_all, try_join_all};
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tokio::time::timeout;

use crate::Aws;
use crate::ec2::timestamp;
use crate::error::{aws_error, transient_error};

const LIST: &str = "s3:ListBucket";
const GET: &str = "s3:GetObject";
/// If S3 can't be reached, there are still the snapshots.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The folders of these etcd clusters in the state stores. A folder may be empty.
///
/// # Errors
///
/// If a state store can't be read, and the cluster isn't in any other. The caller should say so, and go on.
pub async fn folders(
    aws: &Aws,
    stores: &[StateStore],
    cluster: &ClusterName,
    etcd_clusters: &BTreeSet<EtcdClusterName>,
) -> Result<Vec<Folder>, AwsError> {
    let answers = stores.iter().map(async |store| {
        let names = etcd_clusters.iter();
        let folders = try_join_all(names.map(|name| folder(aws, store, cluster, name)));
        let folders = timeout(TIMEOUT, folders).await;
        let folders = folders.unwrap_or_else(|_| Err(transient_error(LIST, "no answer in time")));
        folders.map_err(|error| AwsError {
            message: format!("s3://{}: {}", store.bucket, error.message),
            ..error
        })
    });
    // The cluster's store is the one with the newest backup. Others may have old copies.
    let rank = |folders: &[Folder]| {
        let ranks = folders.iter().map(|folder| {
            let newest = folder.newest_backup().map(|(time, _)| time);
            (folder.exists(), newest)
        });
        ranks.max()
    };
    let (mut found, mut failure) = (Vec::new(), None);
    for answer in join_all(answers).await {
        match answer {
            Ok(folders) if rank(&folders) > rank(&found) => found = folders,
            Ok(_) => {}
            Err(error) => failure = Some(error),
        }
    }
    match failure {
        Some(error) if rank(&found) < Some((true, None)) => Err(error),
        _ => Ok(found),
    }
}

async fn folder(
    aws: &Aws,
    store: &StateStore,
    cluster: &ClusterName,
    etcd_cluster: &EtcdClusterName,
) -> Result<Folder, AwsError> {
    let StateStore { bucket, prefix } = store;
    let path = format!("{prefix}{cluster}/backups/etcd/{etcd_cluster}");
    let (mut region, prefix) = (aws.region(), format!("{path}/"));
    let mut files = list(aws.s3(), bucket, &prefix).await;
    // kops recommends us-east-1, wherever the clusters are. If S3 refuses a listing, it names the bucket's Region.
    if let Some(refusal) = files.as_ref().err().and_then(SdkError::raw_response)
        && let Some(other) = refusal.headers().get("x-amz-bucket-region")
        && other != region
    {
        region = other.to_owned();
        files = list(&client(aws, &region), bucket, &prefix).await;
    }
    let mut folder = Folder {
        cluster: cluster.clone(),
        etcd_cluster: etcd_cluster.clone(),
        bucket: bucket.clone(),
        path,
        region,
        files: files.map_err(aws_error(LIST))?,
        created: None,
        expirations: BTreeMap::new(),
    };
    read_dates(aws, &mut folder).await?;
    Ok(folder)
}

/// Whether the state store has the keys without which a new master can't boot.
pub async fn has_private_keys(aws: &Aws, folder: &Folder) -> Result<bool, AwsError> {
    let (cluster, _) = folder
        .path
        .rsplit_once("/backups/etcd/")
        .unwrap_or_default();
    let (s3, keys) = (
        client(aws, &folder.region),
        format!("{cluster}/pki/private/"),
    );
    let keys = list(&s3, &folder.bucket, &keys)
        .await
        .map_err(aws_error(LIST))?;
    Ok(!keys.is_empty())
}

/// The version of etcd in a JSON file of etcd-manager: the spec of an etcd cluster, or the description of a backup.
pub async fn etcd_version(
    aws: &Aws,
    folder: &Folder,
    file: &str,
) -> Result<Option<String>, AwsError> {
    let file = download(aws, folder, file).await?;
    let json: Value = serde_json::from_reader(file).unwrap_or_default();
    let spec = json.get("clusterSpec").unwrap_or(&json);
    Ok(spec["etcdVersion"].as_str().map(str::to_owned))
}

/// Downloads a file of a folder to a temporary file.
pub async fn download(aws: &Aws, folder: &Folder, file: &str) -> Result<File, AwsError> {
    let Folder { bucket, path, .. } = folder;
    let get = client(aws, &folder.region).get_object();
    let get = get.bucket(bucket).key(format!("{path}/{file}"));
    let attempt = || async {
        let mut body = get.clone().send().await.map_err(aws_error(GET))?.body;
        let download = async {
            let mut file = tempfile::tempfile()?;
            while let Some(bytes) = body.try_next().await? {
                file.write_all(&bytes)?;
            }
            file.rewind()?;
            io::Result::Ok(file)
        };
        download
            .await
            .map_err(|error| transient_error(GET, error.to_string()))
    };
    // The SDK doesn't try again if the connection breaks in the middle of a file.
    let is_broken = |error: &AwsError| error.code.is_none();
    attempt.retry(ConstantBuilder::new()).when(is_broken).await
}

fn client(aws: &Aws, region: &str) -> Client {
    let config = aws.s3().config().to_builder();
    Client::from_conf(config.region(Region::new(region.to_owned())).build())
}

/// The paths of all files in a folder.
async fn list(
    s3: &Client,
    bucket: &str,
    folder: &str,
) -> Result<BTreeSet<String>, SdkError<ListObjectsV2Error>> {
    let mut pages = s3
        .list_objects_v2()
        .bucket(bucket)
        .prefix(folder)
        .into_paginator()
        .send();
    let mut files = BTreeSet::new();
    while let Some(page) = pages.try_next().await? {
        let keys = page.contents().iter().filter_map(|object| object.key());
        files.extend(keys.filter_map(|key| Some(key.strip_prefix(folder)?.to_owned())));
    }
    Ok(files)
}

/// Reads when the control files were written, and when a lifecycle rule will delete them. This needs no KMS key.
async fn read_dates(aws: &Aws, folder: &mut Folder) -> Result<(), AwsError> {
    let (s3, bucket, path) = (client(aws, &folder.region), &folder.bucket, &folder.path);
    for file in [CREATED, SPEC] {
        if !folder.files.contains(file) {
            continue;
        }
        let key = format!("{path}/{file}");
        let answer = s3.head_object().bucket(bucket).key(key).send().await;
        let answer = answer.map_err(aws_error(GET))?;
        if file == CREATED {
            folder.created = answer.last_modified().and_then(timestamp);
        }
        if let Some(expiration) = answer.expiration() {
            let expiration = percent_decode_str(expiration).decode_utf8_lossy();
            folder.expirations.insert(file, expiration.into_owned());
        }
    }
    Ok(())
}

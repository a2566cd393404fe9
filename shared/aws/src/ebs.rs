//! The EBS direct APIs: they read and write the blocks of a snapshot.
//!
//! The SDK doesn't retry if the body of an answer is lost or damaged, and hundreds of parallel calls soon use up its
//! retry quota. Therefore this module disables the SDK's retries and repeats whole calls itself.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::time::Duration;

use aws_config::retry::RetryConfig;
use aws_config::stalled_stream_protection::StalledStreamProtectionConfig;
use aws_sdk_ebs::Client;
use aws_sdk_ebs::types::{Block, ChecksumAlgorithm, Tag};
use aws_smithy_runtime_api::box_error::BoxError;
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_runtime_api::client::result::SdkError;
use aws_smithy_types::base64;
use aws_smithy_types::error::metadata::ProvideErrorMetadata;
use etcd_backup_core::cluster::Encryption;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::SnapshotId;
use etcd_backup_core::tags::Tags;
use futures::TryFutureExt;
use futures::stream::{self, StreamExt, TryStreamExt};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::Aws;
use crate::error::{aws_error, incomplete, lasting_error, transient_error};

const LIST: &str = "ebs:ListSnapshotBlocks";
const GET: &str = "ebs:GetSnapshotBlock";
const START: &str = "ebs:StartSnapshot";
const PUT: &str = "ebs:PutSnapshotBlock";
const COMPLETE: &str = "ebs:CompleteSnapshot";
/// How many blocks of a snapshot are sent at the same time.
const SENT_AT_ONCE: usize = 16;
/// With the waits between them, ten attempts take about 30 seconds.
const ATTEMPTS_MAX: u32 = 10;
const WAIT_MAX: Duration = Duration::from_secs(6);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes in a block.
pub(crate) const BLOCK_BYTES: u64 = 512 * 1024;
/// A longer list would take more than 50 MiB of memory. The volumes of etcd have 20 GiB, which is a tenth of this.
const BLOCKS_MAX: usize = 400_000;

/// A client that doesn't repeat calls.
pub(crate) fn client(aws: &Aws) -> Client {
    let config = aws_sdk_ebs::config::Builder::from(&aws.0.config)
        .retry_config(RetryConfig::disabled())
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled());
    Client::from_conf(config.build())
}

/// Lists the blocks of a snapshot that have data, in ascending order. All other blocks have only zeros.
///
/// Also returns the size of its volume in bytes.
pub(crate) async fn list_blocks(
    ebs: &Client,
    snapshot: &SnapshotId,
) -> Result<(Vec<Block>, u64), AwsError> {
    let list = ebs.list_snapshot_blocks().snapshot_id(snapshot.as_str());
    let mut list = list.max_results(10_000);
    let mut blocks = Vec::new();
    loop {
        let page = retry(LIST, || list.clone().send().map_err(ebs_error(LIST))).await?;
        blocks.extend(page.blocks.into_iter().flatten());
        if blocks.len() > BLOCKS_MAX {
            return Err(lasting_error(
                LIST,
                "the snapshot has too much data to be read",
            ));
        }
        match page.next_token.filter(|token| !token.is_empty()) {
            Some(token) => list = list.next_token(token),
            None => {
                let size_gib = page.volume_size.ok_or_else(|| incomplete(LIST))?;
                return Ok((blocks, size_gib.unsigned_abs() << 30));
            }
        }
    }
}

/// Reads a block of [`BLOCK_BYTES`] bytes.
pub(crate) async fn get_block(
    ebs: Client,
    snapshot: SnapshotId,
    block: Block,
) -> Result<Vec<u8>, AwsError> {
    let get = ebs
        .get_snapshot_block()
        .snapshot_id(snapshot.as_str())
        .set_block_index(block.block_index)
        .set_block_token(block.block_token);
    let attempt = || async {
        let answer = get.clone().send().await.map_err(ebs_error(GET))?;
        let body = answer.block_data.collect().await;
        let contents = body
            .map_err(|error| transient_error(GET, error.to_string()))?
            .to_vec();
        if contents.len() as u64 != BLOCK_BYTES || answer.checksum != Some(checksum(&contents)) {
            return Err(transient_error(GET, "a block has a wrong size or checksum"));
        }
        Ok(contents)
    };
    retry(GET, attempt).await
}

fn checksum(block: &[u8]) -> String {
    base64::encode(Sha256::digest(block))
}

/// Receives the index and the contents of a block.
type SendBlock<'a> = dyn FnMut(u64, Vec<u8>) -> io::Result<()> + 'a;

/// Writes a new snapshot that has no volume. `write` passes the index and the contents of each block that isn't empty.
///
/// EC2 completes the snapshot some minutes later.
pub async fn write_snapshot(
    aws: &Aws,
    size_gib: i32,
    encryption: Option<&Encryption>,
    tags: &Tags,
    write: impl FnOnce(&mut SendBlock) -> Result<(), BoxError> + Send + 'static,
) -> Result<SnapshotId, AwsError> {
    let ebs = &client(aws);
    let snapshot = &start_snapshot(ebs, size_gib, encryption, tags).await?;
    let (sender, mut receiver) = mpsc::channel(1);
    let writing = spawn_blocking(move || {
        write(&mut |index, block| {
            let sent = sender.blocking_send((index, block));
            sent.map_err(|_| io::Error::other("nobody sends the blocks any more"))
        })
    });
    let blocks = stream::poll_fn(|context| receiver.poll_recv(context));
    let count = blocks
        .map(|(index, block)| put_block(ebs, snapshot, index, block))
        .buffer_unordered(SENT_AT_ONCE)
        .try_fold(0, async |count, ()| Ok(count + 1))
        .await?;
    let written = writing.await.map_err(BoxError::from).flatten();
    written.map_err(|error| lasting_error(PUT, format!("the data can't be written: {error}")))?;
    let complete = ebs.complete_snapshot().snapshot_id(snapshot.as_str());
    let complete = complete.changed_blocks_count(count);
    match retry(COMPLETE, || {
        complete.clone().send().map_err(ebs_error(COMPLETE))
    })
    .await
    {
        // An answer was lost, so the snapshot is complete.
        Err(error) if !error.is("ResourceNotFoundException") => Err(error),
        _ => Ok(snapshot.clone()),
    }
}

async fn start_snapshot(
    ebs: &Client,
    size_gib: i32,
    encryption: Option<&Encryption>,
    tags: &Tags,
) -> Result<SnapshotId, AwsError> {
    let tags = tags.iter();
    let tags = tags.map(|(key, value)| Tag::builder().key(key).value(value).build());
    // The same token returns the same snapshot, even if it has failed. So each attempt to write needs another one.
    let token = Uuid::new_v4();
    let start = ebs
        .start_snapshot()
        .volume_size(size_gib.into())
        .set_tags(Some(tags.collect()))
        .set_encrypted(encryption.map(|_| true))
        .set_kms_key_arn(encryption.and_then(|encryption| encryption.kms_key_arn.clone()))
        .client_token(token.to_string());
    let started = retry(START, || start.clone().send().map_err(ebs_error(START)));
    let id = started.await?.snapshot_id;
    Ok(id.ok_or_else(|| incomplete(START))?.into())
}

async fn put_block(
    ebs: &Client,
    snapshot: &SnapshotId,
    index: u64,
    block: Vec<u8>,
) -> Result<(), AwsError> {
    let attempt = || async {
        let answer = ebs
            .put_snapshot_block()
            .snapshot_id(snapshot.as_str())
            .block_index(index as i32)
            .data_length(block.len() as i32)
            .checksum(checksum(&block))
            .checksum_algorithm(ChecksumAlgorithm::ChecksumAlgorithmSha256)
            .block_data(block.clone().into())
            .send()
            .await;
        answer.map(drop).map_err(|error| {
            let mut error = ebs_error(PUT)(error);
            // EBS may not know a new snapshot at once.
            error.is_transient |= error.is("ResourceNotFoundException");
            error
        })
    };
    retry(PUT, attempt).await
}

async fn retry<T, Attempt>(
    operation: &'static str,
    attempt: impl Fn() -> Attempt,
) -> Result<T, AwsError>
where
    Attempt: Future<Output = Result<T, AwsError>>,
{
    let mut attempts = 0;
    loop {
        let answer = timeout(ATTEMPT_TIMEOUT, attempt())
            .await
            .unwrap_or_else(|_| Err(transient_error(operation, "no answer in time")));
        attempts += 1;
        match answer {
            Err(error) if error.is_transient && attempts < ATTEMPTS_MAX => {
                sleep(wait(attempts)).await
            }
            answer => return answer,
        }
    }
}

/// The wait doubles with each attempt. Half of it is random, so that throttled calls aren't all repeated at once.
fn wait(attempts: u32) -> Duration {
    let longest = WAIT_MAX.min(Duration::from_millis(100) * 2_u32.pow(attempts));
    let random = RandomState::new().hash_one(attempts) % 1000;
    longest.mul_f64(0.5 + random as f64 / 2000.0)
}

/// Converts an SDK error. If the KMS key is the reason, the message says what to do.
fn ebs_error<E>(operation: &'static str) -> impl FnOnce(SdkError<E, HttpResponse>) -> AwsError
where
    E: ProvideErrorMetadata + std::error::Error + Send + Sync + 'static,
{
    move |error| {
        let body = error
            .raw_response()
            .and_then(|response| response.body().bytes());
        let body: Value = body
            .and_then(|body| serde_json::from_slice(body).ok())
            .unwrap_or_default();
        let is_caused_by_key = matches!(
            body["Reason"].as_str(),
            Some("DEPENDENCY_ACCESS_DENIED" | "INVALID_CUSTOMER_KEY")
        );
        let mut error = aws_error(operation)(error);
        if is_caused_by_key {
            error.message += " The function's role can't use the KMS key. Name the key in the stack's parameter KmsKeyArns, and check its policy.";
        }
        error
    }
}

//! The EBS direct APIs: they read and write the blocks of a snapshot.
//!
//! The SDK doesn't retry if the body of an answer is lost or damaged, and hundreds of parallel calls soon use up its
//! retry quota. Therefore this module disables the SDK's retries and repeats whole calls itself.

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
use backon::{ExponentialBuilder, Retryable};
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
use tokio::time::timeout;
use uuid::Uuid;

use crate::Aws;
use crate::error::{aws_error, incomplete, lasting_error, none_if, transient_error};

const LIST: &str = "ebs:ListSnapshotBlocks";
const GET: &str = "ebs:GetSnapshotBlock";
const START: &str = "ebs:StartSnapshot";
const PUT: &str = "ebs:PutSnapshotBlock";
const COMPLETE: &str = "ebs:CompleteSnapshot";
/// How many blocks of a snapshot are sent at the same time.
const SENT_AT_ONCE: usize = 16;
/// Ten attempts in 15 to 30 seconds. The waits are random, so that throttled calls aren't all repeated at once.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_secs(3))
    .with_max_times(9)
    .with_jitter();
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
    let attempt = || complete.clone().send().map_err(ebs_error(COMPLETE));
    // If an answer was lost, the snapshot is complete already.
    none_if("ResourceNotFoundException", retry(COMPLETE, attempt).await)?;
    Ok(snapshot.clone())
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

async fn retry<T, Call: Future<Output = Result<T, AwsError>>>(
    operation: &'static str,
    call: impl Fn() -> Call,
) -> Result<T, AwsError> {
    let attempt = || async {
        let answer = timeout(ATTEMPT_TIMEOUT, call()).await;
        answer.unwrap_or_else(|_| Err(transient_error(operation, "no answer in time")))
    };
    attempt
        .retry(BACKOFF)
        .when(|error| error.is_transient)
        .await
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

//! The EBS direct APIs: they read and write the blocks of a snapshot.
//!
//! The SDK doesn't retry if the body of an answer is lost or damaged, and hundreds of parallel calls soon use up its
//! retry quota. Therefore this module disables the SDK's retries and repeats whole calls itself.

use std::pin::pin;
use std::slice;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use aws_config::retry::RetryConfig;
use aws_config::stalled_stream_protection::StalledStreamProtectionConfig;
use aws_config::timeout::TimeoutConfig;
use aws_lc_rs::digest::{Digest, SHA256, digest};
use aws_sdk_ebs::Client;
use aws_sdk_ebs::types::{ChecksumAlgorithm, Status, Tag};
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_runtime_api::client::result::SdkError;
use aws_smithy_types::base64;
use aws_smithy_types::error::metadata::ProvideErrorMetadata;
use backon::{BackoffBuilder, ConstantBuilder, ExponentialBuilder, Retryable};
use etcd_backup_core::cluster::tags::Tags;
use etcd_backup_core::cluster::{Encryption, Snapshot};
use etcd_backup_core::error::{AwsError, Cause};
use etcd_backup_core::ids::SnapshotId;
use futures::TryFutureExt;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use crate::error::{aws_error, incomplete};
use crate::{Aws, ec2};

const LIST: &str = "ebs:ListSnapshotBlocks";
const GET: &str = "ebs:GetSnapshotBlock";
const START: &str = "ebs:StartSnapshot";
const PUT: &str = "ebs:PutSnapshotBlock";
const COMPLETE: &str = "ebs:CompleteSnapshot";
/// Ten attempts in 15 to 30 seconds. The waits are random, so that throttled calls aren't all repeated at once.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_max_delay(Duration::from_secs(3))
    .with_max_times(9)
    .with_jitter();
/// For each of these APIs, a new snapshot may not exist for two minutes (coldsnap, issues 43 and 141).
const UNTIL_IT_EXISTS: ConstantBuilder = ConstantBuilder::new().with_delay(Duration::from_secs(5)).with_max_times(30);
/// The permissions for a written snapshot depend on its tags. AWS doesn't say how soon those count, so this waits a minute.
pub const UNTIL_TAGS_COUNT: ConstantBuilder =
    ConstantBuilder::new().with_delay(Duration::from_secs(5)).with_max_times(12);
/// A call fails if none at all has been answered for this time. With 5 Mbit/s, 32 blocks take half of it.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A read gives up after so many silences, so that its caller has time left for kops's backups.
const SILENT_READS_MAX: usize = 2;
const NO_ANSWER: &str = "no answer in time";
/// EC2 gives up a snapshot that gets no block for this time. It is the lowest value that EC2 accepts.
const WRITE_TIMEOUT_MINUTES: i32 = 10;
/// A longer list would take more than 50 MiB of memory. The volumes of etcd have 20 GiB, which is a tenth of this.
const BLOCKS_MAX: usize = 400_000;

pub const BLOCK_BYTES: u64 = 512 * 1024;
/// How many calls a process makes at the same time. More aren't faster with the network of a Lambda function.
pub const CALLS_MAX: usize = 32;

static CALLS: Semaphore = Semaphore::const_new(CALLS_MAX);
/// How many calls have ended. While this grows, the connection is only slow.
static ANSWERS: AtomicU64 = AtomicU64::new(0);

/// A block of a snapshot that has data.
#[derive(Clone, Debug)]
pub struct Block {
    /// Its offset in the volume, divided by [`BLOCK_BYTES`].
    pub index: u64,
    token: String,
}

/// The [`BLOCK_BYTES`] bytes of a block, with their checksum. Computing that is most of the work of a transfer.
#[derive(Debug)]
pub struct Contents {
    bytes: Vec<u8>,
    sha256: Digest,
}

impl Contents {
    pub fn new(bytes: Vec<u8>) -> Self {
        Self { sha256: digest(&SHA256, &bytes), bytes }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn sha256(&self) -> Digest {
        self.sha256
    }
}

/// A client for the blocks of snapshots. Its errors are temporary only after ten attempts.
#[derive(Clone, Debug)]
pub struct Ebs {
    aws: Aws,
    client: Client,
}

impl Ebs {
    /// A client without the SDK's retries and time limits.
    pub fn new(aws: &Aws) -> Self {
        let config = aws_sdk_ebs::config::Builder::from(aws.config())
            .retry_config(RetryConfig::disabled())
            .timeout_config(TimeoutConfig::disabled())
            .stalled_stream_protection(StalledStreamProtectionConfig::disabled());
        Self { aws: aws.clone(), client: Client::from_conf(config.build()) }
    }

    /// Lists the blocks of a snapshot that have data, in ascending order. Also returns the size of its volume in bytes.
    ///
    /// # Errors
    ///
    /// Also if the snapshot has over 200 GB of data.
    pub async fn list_blocks(&self, snapshot: &SnapshotId) -> Result<(Vec<Block>, u64), AwsError> {
        let mut list = self.client.list_snapshot_blocks().snapshot_id(snapshot.as_str()).max_results(10_000);
        let mut blocks = Vec::new();
        loop {
            let page = self.read(LIST, snapshot, || list.clone().send().map_err(ebs_error(LIST))).await?;
            for block in page.blocks.into_iter().flatten() {
                let (index, token) = block.block_index.zip(block.block_token).ok_or_else(|| incomplete(LIST))?;
                blocks.push(Block { index: index.unsigned_abs().into(), token });
            }
            if blocks.len() > BLOCKS_MAX {
                return Err(AwsError::permanent(LIST, "the snapshot has too much data to be read"));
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

    /// Reads a block, and checks its checksum.
    pub async fn get_block(self, snapshot: SnapshotId, block: Block) -> Result<Contents, AwsError> {
        let get = self
            .client
            .get_snapshot_block()
            .snapshot_id(snapshot.as_str())
            .block_index(block.index as i32)
            .block_token(block.token);
        let attempt = || async {
            let answer = get.clone().send().await.map_err(ebs_error(GET))?;
            let contents = answer
                .block_data
                .collect()
                .await
                .map_err(|error| AwsError::transient(GET, error.to_string()))?
                .to_vec();
            let contents = Contents::new(contents);
            if contents.bytes.len() as u64 != BLOCK_BYTES || answer.checksum != Some(base64::encode(contents.sha256)) {
                return Err(AwsError::transient(GET, "a block has a wrong size or checksum"));
            }
            self.aws.count_transferred(contents.bytes.len());
            Ok(contents)
        };
        self.read(GET, &snapshot, attempt).await
    }

    /// Reads the first block of a snapshot. Listing the blocks isn't enough to find out whether its KMS key works.
    pub async fn try_reading(self, snapshot: &SnapshotId) -> Result<(), AwsError> {
        let (blocks, _) = self.list_blocks(snapshot).await?;
        if let Some(first) = blocks.into_iter().next() {
            self.get_block(snapshot.clone(), first).await?;
        }
        Ok(())
    }

    /// Makes a call that reads a snapshot. EC2 tells whether a missing one is worth waiting for, and which key it has.
    async fn read<T, Call: Future<Output = Result<T, AwsError>>>(
        &self,
        operation: &'static str,
        snapshot: &SnapshotId,
        call: impl Fn() -> Call,
    ) -> Result<T, AwsError> {
        let mut pauses = UNTIL_IT_EXISTS.build();
        loop {
            let error = match retry(operation, &call).await {
                Err(error) if error.cause.is_some() => error,
                answer => return answer,
            };
            let shown = ec2::snapshots_by_id(&self.aws, slice::from_ref(snapshot)).await;
            if error.is_about_key() {
                return Err(error.with_key(shown.iter().flatten().find_map(Snapshot::key_arn)));
            }
            let is_deleted = shown.is_ok_and(|shown| shown.is_empty());
            match pauses.next() {
                Some(pause) if !is_deleted => sleep(pause).await,
                _ => return Err(error),
            }
        }
    }

    /// Begins a snapshot that has no volume. It fails if it gets no block for 10 minutes.
    pub async fn start_snapshot(
        &self,
        size_gib: i32,
        encryption: Option<&Encryption>,
        tags: &Tags,
    ) -> Result<SnapshotId, AwsError> {
        let tags = tags.iter().map(|(key, value)| Tag::builder().key(key).value(value).build());
        let start = self
            .client
            .start_snapshot()
            .volume_size(size_gib.into())
            .timeout(WRITE_TIMEOUT_MINUTES)
            .set_tags(Some(tags.collect()))
            .set_encrypted(encryption.map(|_| true))
            .set_kms_key_arn(encryption.and_then(|encryption| encryption.kms_key_arn.clone()))
            // The same token returns the same snapshot, even if it has failed. So each attempt to write needs another
            // one.
            .client_token(Uuid::new_v4().to_string());
        let started = retry(START, || start.clone().send().map_err(ebs_error(START))).await?;
        Ok(started.snapshot_id.ok_or_else(|| incomplete(START))?.into())
    }

    /// Writes a block to a snapshot that was started.
    pub async fn put_block(&self, snapshot: &SnapshotId, index: u64, contents: Contents) -> Result<(), AwsError> {
        let (block, checksum) = (contents.bytes, base64::encode(contents.sha256));
        // The SDK's request can't be cloned, because it has a stream.
        let attempt = || {
            self.client
                .put_snapshot_block()
                .snapshot_id(snapshot.as_str())
                .block_index(index as i32)
                .data_length(block.len() as i32)
                .checksum(&checksum)
                .checksum_algorithm(ChecksumAlgorithm::ChecksumAlgorithmSha256)
                .block_data(block.clone().into())
                .send()
                .map_err(ebs_error(PUT))
        };
        write(PUT, attempt).await?;
        self.aws.count_transferred(block.len());
        Ok(())
    }

    /// Says that a snapshot has all its blocks. EC2 completes it some minutes later.
    pub async fn complete_snapshot(&self, snapshot: &SnapshotId, blocks: i32) -> Result<(), AwsError> {
        let complete = self.client.complete_snapshot().snapshot_id(snapshot.as_str()).changed_blocks_count(blocks);
        let attempt = || complete.clone().send().map_err(ebs_error(COMPLETE));
        match write(COMPLETE, attempt).await?.status {
            Some(Status::Error) => Err(AwsError::permanent(COMPLETE, format!("the snapshot {snapshot} has failed"))),
            _ => Ok(()),
        }
    }
}

/// Makes a call that writes to a snapshot that was just started, and repeats it until that and its tags exist.
async fn write<T, Call: Future<Output = Result<T, AwsError>>>(
    operation: &'static str,
    call: impl Fn() -> Call,
) -> Result<T, AwsError> {
    let attempts = || retry(operation, &call);
    let once_it_exists = || attempts.retry(UNTIL_IT_EXISTS).when(|error| error.cause == Some(Cause::SnapshotMissing));
    once_it_exists
        .retry(UNTIL_TAGS_COUNT)
        .when(|error| error.is("AccessDeniedException") && !error.is_about_key())
        .await
}

/// Repeats a call after temporary errors.
async fn retry<T, Call: Future<Output = Result<T, AwsError>>>(
    operation: &'static str,
    call: impl Fn() -> Call,
) -> Result<T, AwsError> {
    let attempt = || unless_silent(operation, call());
    // EBS may refuse a block and accept it a moment later. If it keeps refusing, another snapshot won't help.
    let may_pass = |error: &AwsError| operation == PUT && error.is("ValidationException") && !error.is_about_key();
    let mut silences = 0;
    let may_repeat = |error: &AwsError| {
        silences += usize::from([LIST, GET].contains(&operation) && error.message == NO_ANSWER);
        silences < SILENT_READS_MAX && (error.is_transient || may_pass(error))
    };
    attempt.retry(BACKOFF).when(may_repeat).await
}

/// Makes a call when it is its turn. Limits the time without any answer, and not the time of this transfer.
async fn unless_silent<T>(
    operation: &'static str,
    call: impl Future<Output = Result<T, AwsError>>,
) -> Result<T, AwsError> {
    let _turn = CALLS.acquire().await;
    let mut call = pin!(call);
    loop {
        let answers = ANSWERS.load(Relaxed);
        match timeout(SILENCE_MAX, &mut call).await {
            Ok(answer) => {
                ANSWERS.fetch_add(1, Relaxed);
                return answer;
            }
            Err(_) if ANSWERS.load(Relaxed) == answers => {
                return Err(AwsError::transient(operation, NO_ANSWER));
            }
            Err(_) => {}
        }
    }
}

/// Converts an SDK error. Its `Reason` becomes the [`Cause`].
fn ebs_error<E>(operation: &'static str) -> impl FnOnce(SdkError<E, HttpResponse>) -> AwsError
where
    E: ProvideErrorMetadata + std::error::Error + Send + Sync + 'static,
{
    move |error| {
        let body: Value = error
            .raw_response()
            .and_then(|response| response.body().bytes())
            .and_then(|body| serde_json::from_slice(body).ok())
            .unwrap_or_default();
        let mut error = aws_error(operation)(error);
        error.cause = match body["Reason"].as_str() {
            Some(
                "DEPENDENCY_RESOURCE_NOT_FOUND"
                | "INVALID_DEPENDENCY_REQUEST"
                | "DEPENDENCY_ACCESS_DENIED"
                | "INVALID_CUSTOMER_KEY",
            ) => Some(Cause::KeyUnusable),
            // The reason is optional.
            Some("SNAPSHOT_NOT_FOUND") | None if error.is("ResourceNotFoundException") => Some(Cause::SnapshotMissing),
            _ => None,
        };
        error.is_transient |= error.is("ConcurrentLimitExceededException");
        error
    }
}

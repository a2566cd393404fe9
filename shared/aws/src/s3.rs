//! S3: kops's state store.
//!
//! It also has the clusters' private keys, so the functions may only list and read some paths. With such permissions,
//! S3 may answer 403 instead of 404 for a missing file. So callers list the files first, and only ask about those that
//! exist.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::time::Duration;

use aws_sdk_s3::Client;
use aws_sdk_s3::config::Region;
use aws_sdk_s3::types::{BucketVersioningStatus, Object, ObjectStorageClass};
use backon::{ConstantBuilder, Retryable};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::state_store::S3Prefix;
use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use tokio::time::timeout;

use crate::ec2::timestamp;
use crate::error::aws_error;
use crate::{ATTEMPT_TIMEOUT, Aws};

const LIST: &str = "s3:ListBucket";
const GET: &str = "s3:GetObject";
/// The time for one page of a listing, with its retries. If S3 can't be reached, there are still the snapshots.
const PAGE_TIMEOUT: Duration = Duration::from_secs(15);

/// What a listing shows of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedFile {
    /// Whether it is in a storage class from which nobody can read it before it is restored.
    pub is_archived: bool,
    pub written_at: Option<Timestamp>,
    pub size_bytes: Option<i64>,
    pub etag: String,
}

/// The files under a prefix whose paths begin with `beginning`, by their paths under the prefix.
///
/// # Errors
///
/// The message names the bucket. The code is `NoSuchBucket` if it doesn't exist.
pub async fn list(aws: &Aws, location: &S3Prefix, beginning: &str) -> Result<BTreeMap<String, ListedFile>, AwsError> {
    let mut files = BTreeMap::new();
    let mut token = None;
    loop {
        let page = timeout(PAGE_TIMEOUT, list_page(aws, location, beginning, token)).await;
        let page = page.unwrap_or_else(|_| Err(AwsError::transient(LIST, "no answer in time")));
        let (objects, next) = page
            .map_err(|error| AwsError { message: format!("s3://{}: {}", location.bucket, error.message), ..error })?;
        files.extend(objects.iter().filter_map(|object| {
            let path = object.key()?.strip_prefix(&location.prefix)?.to_owned();
            let is_archived =
                matches!(object.storage_class(), Some(ObjectStorageClass::Glacier | ObjectStorageClass::DeepArchive));
            let written_at = object.last_modified().and_then(timestamp);
            let etag = object.e_tag().unwrap_or_default().trim_matches('"').into();
            Some((path, ListedFile { is_archived, written_at, size_bytes: object.size(), etag }))
        }));
        if next.is_none() {
            return Ok(files);
        }
        token = next;
    }
}

/// The objects of a page, and the token for the next one.
async fn list_page(
    aws: &Aws,
    location: &S3Prefix,
    beginning: &str,
    token: Option<String>,
) -> Result<(Vec<Object>, Option<String>), AwsError> {
    let send = |s3: &Client| {
        s3.list_objects_v2()
            .bucket(&location.bucket)
            .prefix(format!("{}{beginning}", location.prefix))
            .set_continuation_token(token.clone())
            .send()
    };
    let s3 = client(aws, location);
    let mut answer = send(&s3).await;
    // kops recommends us-east-1, wherever the clusters are. If S3 refuses a listing, it names the bucket's Region.
    if let Some(refusal) = answer.as_ref().err().and_then(|error| error.raw_response())
        && let Some(region) = refusal.headers().get("x-amz-bucket-region")
        && s3.config().region().is_none_or(|tried| tried.as_ref() != region)
    {
        aws.bucket_regions().insert(location.bucket.clone(), region.to_owned());
        answer = send(&client(aws, location)).await;
    }
    let page = answer.map_err(aws_error(LIST))?;
    Ok((page.contents.unwrap_or_default(), page.next_continuation_token))
}

/// Whether the bucket of a prefix keeps the old versions of files that are changed or deleted.
pub async fn keeps_versions(aws: &Aws, location: &S3Prefix) -> Result<bool, AwsError> {
    let answer = client(aws, location).get_bucket_versioning().bucket(&location.bucket).send().await;
    let status = answer.map_err(aws_error("s3:GetBucketVersioning"))?.status;
    Ok(status == Some(BucketVersioningStatus::Enabled))
}

/// S3's header `x-amz-expiration`, which says when and by which lifecycle rule a file will be deleted.
///
/// This needs no KMS key.
pub async fn expiration(aws: &Aws, location: &S3Prefix, file: &str) -> Result<Option<String>, AwsError> {
    let answer = client(aws, location)
        .head_object()
        .bucket(&location.bucket)
        .key(format!("{}{file}", location.prefix))
        .send()
        .await;
    let header = answer.map_err(aws_error(GET))?.expiration;
    Ok(header.map(|header| percent_decode_str(&header).decode_utf8_lossy().into_owned()))
}

/// Reads a small file. Its bytes after the first `bytes_max` are left out.
pub async fn read(aws: &Aws, location: &S3Prefix, file: &str, bytes_max: usize) -> Result<Vec<u8>, AwsError> {
    let append = |contents: &mut Vec<u8>, bytes: &[u8]| {
        contents.extend(bytes.iter().take(bytes_max - contents.len()));
        contents.len() < bytes_max
    };
    receive(aws, location, file, Vec::new, append).await
}

/// Downloads a file to a temporary file without a name.
///
/// The inner error is one of the disk, for example that it is full.
pub async fn download(aws: &Aws, location: &S3Prefix, file: &str) -> Result<io::Result<File>, AwsError> {
    let append = |target: &mut io::Result<File>, bytes: &[u8]| {
        if let Ok(file) = target
            && let Err(error) = file.write_all(bytes)
        {
            *target = Err(error);
        }
        target.is_ok()
    };
    let file = receive(aws, location, file, tempfile::tempfile, append).await?;
    Ok(file.and_then(|mut file| file.rewind().map(|()| file)))
}

/// Passes the parts of a file to `append`, as long as that returns `true`. Each attempt begins with a new target.
async fn receive<T>(
    aws: &Aws,
    location: &S3Prefix,
    file: &str,
    new_target: impl Fn() -> T,
    append: impl Fn(&mut T, &[u8]) -> bool,
) -> Result<T, AwsError> {
    let get = client(aws, location).get_object().bucket(&location.bucket).key(format!("{}{file}", location.prefix));
    let attempt = || async {
        // With the SDK's retries inside ours, Lambda would end the function before a plan turns to the snapshots. The
        // body may take any time.
        let answer = timeout(ATTEMPT_TIMEOUT, get.clone().send()).await;
        let answer = answer.map_err(|_| AwsError::transient(GET, "no answer in time"))?;
        let mut body = answer.map_err(aws_error(GET))?.body;
        let mut target = new_target();
        while let Some(bytes) = body.next().await {
            let bytes = bytes.map_err(|error| AwsError::transient(GET, error.to_string()))?;
            aws.count_transferred(bytes.len());
            if !append(&mut target, &bytes) {
                break;
            }
        }
        Ok(target)
    };
    // The SDK doesn't try again if the connection breaks in the middle of a file.
    let is_broken = |error: &AwsError| error.code.is_none() && error.is_transient;
    attempt.retry(ConstantBuilder::new()).when(is_broken).await
}

/// A client for the Region of a prefix's bucket, if an earlier listing has shown it.
fn client(aws: &Aws, location: &S3Prefix) -> Client {
    let Some(region) = aws.bucket_regions().get(&location.bucket).cloned() else {
        return aws.s3().clone();
    };
    Client::from_conf(aws.s3().config().to_builder().region(Region::new(region)).build())
}

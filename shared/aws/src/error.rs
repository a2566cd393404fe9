//! Converts errors of the AWS SDK to [`AwsError`].

use std::error::Error;
use std::iter;

use aws_runtime::retries::classifiers::{THROTTLING_ERRORS, TRANSIENT_ERRORS};
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_runtime_api::client::result::SdkError;
use aws_smithy_types::error::metadata::ProvideErrorMetadata;
use etcd_backup_core::error::{AwsError, Cause};

/// The codes with which EC2 limits how fast snapshots are taken. The SDK doesn't know that they end by themselves.
const SNAPSHOT_RATE_ERRORS: &[&str] = &["ConcurrentSnapshotLimitExceeded", "SnapshotCreationPerVolumeRateExceeded"];

/// Converts an SDK error: `.map_err(aws_error("ec2:CreateVolume"))`.
pub(crate) fn aws_error<E>(operation: &'static str) -> impl FnOnce(SdkError<E, HttpResponse>) -> AwsError
where
    E: ProvideErrorMetadata + Error + Send + Sync + 'static,
{
    move |error| {
        let response = error.raw_response();
        let status = response.map(|response| response.status().as_u16());
        let header = |name| response.and_then(|response| response.headers().get(name));
        let refusal = error.as_service_error();
        // EC2, IAM and SNS return the request ID in the body. The other services return it in a header.
        let request_id =
            refusal.and_then(|refusal| refusal.meta().extra("aws_request_id")).or_else(|| header("x-amzn-requestid"));
        let code = refusal
            .and_then(|refusal| refusal.code().map(str::to_owned))
            .or_else(|| status.map(|status| format!("HTTP {status}")));
        // Some services return these with HTTP status 400.
        let passing = [THROTTLING_ERRORS, TRANSIENT_ERRORS, SNAPSHOT_RATE_ERRORS].concat();
        let is_passing = code.as_deref().is_some_and(|code| passing.contains(&code));
        AwsError {
            operation: operation.into(),
            message: match refusal {
                Some(refusal) => readable(refusal.message().unwrap_or("no message")).to_owned(),
                None => reason(&error),
            },
            request_id: request_id.map(Box::from),
            is_transient: is_passing
                || status.map_or(!matches!(error, SdkError::ConstructionFailure(_)), |status| status >= 500),
            code,
            advice: None,
            cause: has_no_connection(&error).then_some(Cause::NoConnection),
        }
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = String> + 'a {
    iter::successors(Some(error), |&error| error.source()).map(ToString::to_string)
}

/// The SDK hides the error type of its HTTP client, so only the text tells.
fn has_no_connection(error: &(dyn Error + 'static)) -> bool {
    causes(error).any(|cause| cause == "client error (Connect)")
}

/// The innermost cause of an error. The others only name layers of the SDK.
pub(crate) fn reason(error: &(dyn Error + 'static)) -> String {
    let cause = causes(error).last().unwrap_or_default();
    if !has_no_connection(error) {
        return cause;
    }
    let advice = if cause.contains("certificate") {
        ". If a proxy opens TLS connections, set SSL_CERT_FILE to the file with its certificate. AWS_CA_BUNDLE isn't \
         read"
    } else if cause.contains("failed to lookup address") {
        ". Check the name of the Region, which is part of the address"
    } else {
        ""
    };
    format!("There is no connection to AWS: {cause}{advice}.")
}

/// Drops the long code at the end of a refusal by EC2. The words before it name the action, the resource and the kind
/// of policy.
fn readable(message: &str) -> &str {
    message.split_once("Encoded authorization failure message:").map_or(message, |(words, _)| words).trim()
}

/// Whether AWS has only asked the caller to slow down.
pub(crate) fn is_throttling(error: &AwsError) -> bool {
    THROTTLING_ERRORS.iter().any(|code| error.is(code))
}

/// Turns the error with this code into `None`.
pub(crate) fn none_if<T>(code: &str, answer: Result<T, AwsError>) -> Result<Option<T>, AwsError> {
    match answer {
        Err(error) if error.is(code) => Ok(None),
        answer => answer.map(Some),
    }
}

/// The error for an answer without a field that AWS always returns.
pub(crate) fn incomplete(operation: &'static str) -> AwsError {
    AwsError::transient(operation, "a field is missing in the answer")
}

//! Converts errors of the AWS SDK to [`AwsError`].

use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_runtime_api::client::result::SdkError;
use aws_smithy_types::error::display::DisplayErrorContext;
use aws_smithy_types::error::metadata::ProvideErrorMetadata;
use etcd_backup_core::error::AwsError;

/// The error codes for throttling. Some services return them with HTTP status 400.
const THROTTLING: [&str; 7] = [
    "ConcurrentSnapshotLimitExceeded",
    "SnapshotCreationPerVolumeRateExceeded",
    "RequestLimitExceeded",
    "Throttling",
    "ThrottlingException",
    "RequestThrottledException",
    "ProvisionedThroughputExceededException",
];

/// Converts an SDK error: `.map_err(aws_error("ec2:CreateVolume"))`.
pub(crate) fn aws_error<E>(
    operation: &'static str,
) -> impl FnOnce(SdkError<E, HttpResponse>) -> AwsError
where
    E: ProvideErrorMetadata + std::error::Error + Send + Sync + 'static,
{
    move |error| {
        let response = error.raw_response();
        let status = response.map(|response| response.status().as_u16());
        let header = |name| response.and_then(|response| response.headers().get(name));
        let refusal = error.as_service_error();
        // EC2, IAM and SNS return the request ID in the body. The other services return it in a header.
        let request_id = refusal
            .and_then(|refusal| refusal.meta().extra("aws_request_id"))
            .or_else(|| header("x-amzn-requestid"));
        let code = refusal
            .and_then(|refusal| refusal.code().map(str::to_owned))
            .or_else(|| status.map(|status| format!("HTTP {status}")));
        let is_throttled = code
            .as_deref()
            .is_some_and(|code| THROTTLING.contains(&code));
        AwsError {
            operation,
            message: match refusal {
                Some(refusal) => refusal.message().unwrap_or("no message").trim().to_owned(),
                None => DisplayErrorContext(&error).to_string(),
            },
            request_id: request_id.map(str::to_owned),
            is_transient: is_throttled
                || status.map_or(
                    !matches!(error, SdkError::ConstructionFailure(_)),
                    |status| status >= 500,
                ),
            code,
        }
    }
}

/// Turns the error with this code into `None`.
pub(crate) fn none_if<T>(code: &str, answer: Result<T, AwsError>) -> Result<Option<T>, AwsError> {
    match answer {
        Err(error) if error.is(code) => Ok(None),
        answer => answer.map(Some),
    }
}

/// The error for an answer that didn't arrive or is damaged.
pub(crate) fn transient_error(operation: &'static str, message: impl Into<String>) -> AwsError {
    AwsError {
        operation,
        code: None,
        message: message.into(),
        request_id: None,
        is_transient: true,
    }
}

/// The error for an answer that can't be used, however often the call is repeated.
pub(crate) fn lasting_error(operation: &'static str, message: impl Into<String>) -> AwsError {
    AwsError {
        is_transient: false,
        ..transient_error(operation, message)
    }
}

/// The error for an answer without a field that AWS always returns.
pub(crate) fn incomplete(operation: &'static str) -> AwsError {
    transient_error(operation, "a field is missing in the answer")
}

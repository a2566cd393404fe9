//! Lambda: invokes the functions of the stack.

use std::time::Duration;

use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_sdk_lambda::Client;
use aws_smithy_types::Blob;
use etcd_backup_core::error::AwsError;
use serde_json::Value;

use crate::Aws;
use crate::error::{aws_error, incomplete, none_if};
use crate::log::LogCalls;

const INVOKE: &str = "lambda:InvokeFunction";
const TOO_MANY_REQUESTS: u16 = 429;
/// Lambda ends a function after 900 seconds.
const ANSWERED_WITHIN: Duration = Duration::from_secs(920);
const CONNECTED_WITHIN: Duration = Duration::from_secs(10);

/// What has come of an invocation.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The function has returned this.
    Response(Value),
    /// The function has failed. This usually has the fields `errorType` and `errorMessage`.
    Error(Value),
    /// Lambda says that the function doesn't exist.
    NoSuchFunction,
}

/// Invokes a function, and waits for its response. The call is never repeated, because the function may have run.
pub async fn invoke(aws: &Aws, function: &str, event: &Value) -> Result<Outcome, AwsError> {
    let timeouts = TimeoutConfig::builder().connect_timeout(CONNECTED_WITHIN);
    let config = aws_sdk_lambda::config::Builder::from(aws.config())
        .interceptor(LogCalls)
        .retry_config(RetryConfig::disabled())
        .timeout_config(timeouts.operation_attempt_timeout(ANSWERED_WITHIN).build());
    let payload = Blob::new(event.to_string());
    let client = Client::from_conf(config.build());
    let answer = client.invoke().function_name(function).payload(payload).send().await.map_err(|error| {
        let status = error.raw_response().map(|answer| answer.status().as_u16());
        let error = aws_error(INVOKE)(error);
        if status != Some(TOO_MANY_REQUESTS) {
            return error;
        }
        AwsError { is_transient: true, ..error }.with_advice(format!(
            "Lambda has not run {function}. Try again, or check the concurrency of the function and of the account."
        ))
    });
    let Some(answer) = none_if("ResourceNotFoundException", answer)? else {
        return Ok(Outcome::NoSuchFunction);
    };
    let payload = answer
        .payload
        .and_then(|payload| serde_json::from_slice(payload.as_ref()).ok())
        .ok_or_else(|| incomplete(INVOKE))?;
    Ok(if answer.function_error.is_some() { Outcome::Error(payload) } else { Outcome::Response(payload) })
}

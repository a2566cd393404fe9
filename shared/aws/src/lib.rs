//! The calls to AWS as plain functions, and the code that runs a Lambda function.
//!
//! If AWS refuses a call, a function returns an [`AwsError`](etcd_backup_core::error::AwsError). Other crates don't see
//! SDK types, except DLM's `PolicyDetails`. The endpoint, the Region and the credentials come from the SDK's
//! standard environment variables, so the tests run the same binaries as Lambda.

pub mod backups;
pub mod dlm;
pub mod dynamodb;
pub mod ebs;
pub mod ec2;
pub mod function;
pub mod iam;
pub mod kms;
pub mod masters;
pub mod s3;
pub mod sns;

mod error;
mod snapshot_volume;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, SdkConfig};

/// With these values, the SDK retries for about 20 seconds. That is enough if other tools have used up the rate limit.
const ATTEMPTS_MAX: u32 = 8;
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// A page of 1,000 snapshots takes a few seconds at worst.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// The clients for the AWS account that a function runs in.
#[derive(Clone, Debug)]
pub struct Aws(Arc<Clients>);

macro_rules! clients {
    ($($service:ident: $sdk:ident),+ $(,)?) => {
        /// Each client is created when it is first used. Therefore a function's binary has no code for services that
        /// the function doesn't use.
        #[derive(Debug)]
        struct Clients {
            config: SdkConfig,
            $($service: OnceLock<$sdk::Client>,)+
        }

        impl Aws {
            /// Reads the endpoint, the Region and the credentials from the environment.
            pub async fn from_environment() -> Self {
                let config = aws_config::defaults(BehaviorVersion::latest())
                    .retry_config(RetryConfig::standard().with_max_attempts(ATTEMPTS_MAX).with_max_backoff(BACKOFF_MAX))
                    .timeout_config(TimeoutConfig::builder().operation_attempt_timeout(ATTEMPT_TIMEOUT).build())
                    .load()
                    .await;
                Self(Arc::new(Clients { config, $($service: OnceLock::new(),)+ }))
            }

            pub fn region(&self) -> String {
                self.0.config.region().map(ToString::to_string).unwrap_or_default()
            }

            $(pub(crate) fn $service(&self) -> &$sdk::Client {
                self.0.$service.get_or_init(|| $sdk::Client::new(&self.0.config))
            })+
        }
    };
}

clients! {
    autoscaling: aws_sdk_autoscaling,
    dlm: aws_sdk_dlm,
    dynamodb: aws_sdk_dynamodb,
    ec2: ec2_sdk,
    iam: aws_sdk_iam,
    kms: aws_sdk_kms,
    s3: aws_sdk_s3,
    sns: aws_sdk_sns,
    sts: aws_sdk_sts,
}

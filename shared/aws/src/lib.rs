//! The calls to AWS as plain functions, and the code that runs a Lambda function.
//!
//! If AWS refuses a call or doesn't answer, a function returns an [`AwsError`](etcd_backup_core::error::AwsError). The
//! SDK has then retried throttling for about 13 seconds, and other temporary errors for about 3. A function only has a
//! section on errors if it can fail in another way.
//!
//! Other crates don't see SDK types, except DLM's `PolicyDetails`. The endpoint, the Region and the credentials come
//! from the SDK's standard environment variables, so the tests run the same binaries as Lambda.

pub mod control_plane;
pub mod dlm;
pub mod dynamodb;
pub mod ebs;
pub mod ec2;
pub mod function;
pub mod iam;
pub mod kms;
pub mod lambda;
pub mod locks;
pub mod log;
pub mod profile;
pub mod s3;
pub mod sns;
pub mod sts;

mod error;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use aws_config::provider_config::ProviderConfig;
use aws_config::retry::RetryConfig;
use aws_config::timeout::TimeoutConfig;
use aws_config::{BehaviorVersion, Region, SdkConfig};
use aws_credential_types::provider::SharedCredentialsProvider;
use aws_smithy_runtime_api::box_error::BoxError;
use aws_smithy_runtime_api::client::interceptors::Intercept;
use aws_smithy_runtime_api::client::interceptors::context::BeforeTransmitInterceptorContextRef;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
use aws_smithy_types::config_bag::ConfigBag;
use etcd_backup_core::shell::Shell;
use jiff::Timestamp;

/// With these values, the SDK retries throttling for about 13 seconds. That is enough if other tools have used up the
/// rate limit. Other temporary errors get about 3 seconds, since the SDK's behaviour version of 2026-11-10.
const ATTEMPTS_MAX: u32 = 8;
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// A page of 1,000 snapshots takes a few seconds at worst.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// The clients for one AWS account and Region.
#[derive(Clone, Debug)]
pub struct Aws {
    clients: Arc<Clients>,
    transferred_bytes: Arc<AtomicU64>,
    changes_until: Deadline,
    /// The profile that the person has named, who may have invoked a function with it.
    profile: Option<String>,
}

impl Aws {
    /// Reads the endpoint, the Region and the credentials from the environment, unless these arguments say otherwise.
    pub async fn load(region: Option<String>, profile: Option<&str>) -> Self {
        let retries = RetryConfig::standard().with_max_attempts(ATTEMPTS_MAX).with_max_backoff(BACKOFF_MAX);
        let timeouts = TimeoutConfig::builder().operation_attempt_timeout(ATTEMPT_TIMEOUT).build();
        let mut loader = aws_config::defaults(BehaviorVersion::latest())
            .retry_config(retries.clone())
            .timeout_config(timeouts.clone());
        if let Some(region) = region {
            loader = loader.region(Region::new(region));
        }
        if let Some(name) = profile::name(profile) {
            loader = loader.profile_name(name);
        }
        let mut config = loader.load().await;
        if let Some(name) = profile {
            let of_providers = ProviderConfig::without_region()
                .with_region(config.region().cloned())
                .with_behavior_version(config.behavior_version())
                .with_retry_config(retries)
                .with_timeout_config(timeouts);
            let credentials = SharedCredentialsProvider::new(profile::credentials(name, &of_providers));
            config = config.into_builder().credentials_provider(credentials).build();
        }
        Self {
            clients: Arc::new(Clients::new(config)),
            transferred_bytes: Arc::default(),
            changes_until: Deadline(Timestamp::MAX),
            profile: profile.map(str::to_owned),
        }
    }

    /// Makes commands for the same account and Region.
    pub fn shell(&self) -> Shell {
        Shell { profile: self.profile.clone(), ..Shell::new(self.region()) }
    }

    /// The Region. It is empty if none is configured.
    pub fn region(&self) -> String {
        self.config().region().map_or_default(ToString::to_string)
    }

    /// The same clients, with a count of transferred bytes that begins at 0.
    pub fn with_own_count(&self) -> Self {
        Self { transferred_bytes: Arc::default(), ..self.clone() }
    }

    /// The same clients, but after this time they change no tags and terminate no instances.
    ///
    /// Such a call then fails with a temporary error. That includes the SDK's retries, which may be sent days after the
    /// first attempt if the computer was asleep.
    pub fn with_changes_until(self, time: Timestamp) -> Self {
        Self { changes_until: Deadline(time), ..self }
    }

    /// The bytes of backups and snapshots that were sent and received so far.
    pub fn transferred_bytes(&self) -> u64 {
        self.transferred_bytes.load(Relaxed)
    }

    fn count_transferred(&self, bytes: usize) {
        self.transferred_bytes.fetch_add(bytes as u64, Relaxed);
    }

    fn config(&self) -> &SdkConfig {
        &self.clients.config
    }

    /// The Regions of the buckets that are known to be in another one, by name.
    fn bucket_regions(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.clients.bucket_regions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Asks the wall clock just before each attempt of a call. Timers don't count the time in which a computer sleeps.
#[derive(Clone, Copy, Debug)]
struct Deadline(Timestamp);

impl Intercept for Deadline {
    fn name(&self) -> &'static str {
        "Deadline"
    }

    fn read_before_transmit(
        &self,
        _: &BeforeTransmitInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if Timestamp::now() > self.0 { Err("not sent, because what was read before is too old".into()) } else { Ok(()) }
    }
}

macro_rules! clients {
    ($($service:ident: $sdk:ident),+ $(,)?) => {
        /// Each client is created when it is first used. Therefore a function's binary has no code for services that
        /// the function doesn't use.
        #[derive(Debug)]
        struct Clients {
            config: SdkConfig,
            bucket_regions: Mutex<BTreeMap<String, String>>,
            $($service: OnceLock<$sdk::Client>,)+
        }

        impl Clients {
            fn new(config: SdkConfig) -> Self {
                Self { config, bucket_regions: Mutex::default(), $($service: OnceLock::new(),)+ }
            }
        }

        impl Aws {
            $(fn $service(&self) -> &$sdk::Client {
                self.clients.$service.get_or_init(|| {
                    let config = $sdk::config::Builder::from(self.config()).interceptor(log::LogCalls);
                    $sdk::Client::from_conf(config.build())
                })
            })+
        }
    };
}

clients! {
    autoscaling: aws_sdk_autoscaling,
    dlm: aws_sdk_dlm,
    dynamodb: aws_sdk_dynamodb,
    ec2: aws_sdk_ec2,
    iam: aws_sdk_iam,
    kms: aws_sdk_kms,
    s3: aws_sdk_s3,
    sns: aws_sdk_sns,
    sts: aws_sdk_sts,
}

//! The log of a function, and that of `etcd-backup --verbose`.
//!
//! Only our own crates write to it, whatever `RUST_LOG` says. The SDKs would log credentials and whole requests.

use std::{env, io};

use aws_smithy_runtime_api::box_error::BoxError;
use aws_smithy_runtime_api::client::interceptors::Intercept;
use aws_smithy_runtime_api::client::interceptors::context::FinalizerInterceptorContextRef;
use aws_smithy_runtime_api::client::orchestrator::Metadata;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
use aws_smithy_types::config_bag::ConfigBag;
use etcd_backup_core::ids::{ClusterName, RestoreId};
use lambda_runtime::tracing::subscriber::filter::{LevelFilter, Targets};
use lambda_runtime::tracing::subscriber::prelude::*;
use lambda_runtime::tracing::subscriber::{fmt, registry};
use serde::Deserialize;
use serde_json::Value;
use tracing::Span;

/// The beginnings of the names of our crates.
const OURS: [&str; 4] = ["etcd_backup", "audit", "converge", "restore"];

fn only_ours(level: LevelFilter) -> Targets {
    Targets::new().with_targets(OURS.map(|name| (name, level)))
}

/// Logs everything to standard error, including the calls to AWS.
pub fn to_stderr() {
    registry().with(only_ours(LevelFilter::DEBUG)).with(fmt::layer().with_target(false).with_writer(io::stderr)).init();
}

/// Logs with the level and in the format of the function's logging configuration. CloudWatch adds the time.
pub(crate) fn to_cloudwatch() {
    let level = env::var("AWS_LAMBDA_LOG_LEVEL").or_else(|_| env::var("RUST_LOG"));
    let level = level.ok().and_then(|level| level.parse().ok()).unwrap_or(LevelFilter::INFO);
    // The runtime adds the ID of the request, and reports panics. With more detail, it would log whole events.
    let log = registry().with(only_ours(level).with_target("lambda_runtime", LevelFilter::INFO));
    let lines = fmt::layer().with_target(false).without_time();
    if env::var("AWS_LAMBDA_LOG_FORMAT").is_ok_and(|format| format.eq_ignore_ascii_case("json")) {
        log.with(lines.json()).init();
    } else {
        log.with(lines).init();
    }
}

/// A span that adds these names to each line within it, at any level.
pub fn about(cluster: Option<&ClusterName>, restore: Option<&RestoreId>) -> Span {
    if cluster.is_none() && restore.is_none() {
        return Span::none();
    }
    tracing::error_span!("about", cluster = cluster.map(display), restore = restore.map(display))
}

/// The span for the cluster and the restore that an event names, if these are valid.
pub fn about_event(event: &Value) -> Span {
    let cluster = ClusterName::deserialize(&event["cluster"]).ok();
    about(cluster.as_ref(), RestoreId::deserialize(&event["restore_id"]).ok().as_ref())
}

/// Logs each attempt of a call to AWS, with its HTTP status if there is an answer.
#[derive(Debug)]
pub(crate) struct LogCalls;

impl Intercept for LogCalls {
    fn name(&self) -> &'static str {
        "LogCalls"
    }

    fn read_after_attempt(
        &self,
        attempt: &FinalizerInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if let Some(call) = config.load::<Metadata>() {
            let status = attempt.response().map(|answer| answer.status().as_u16());
            tracing::debug!(status, "called {} {}", call.service(), call.name());
        }
        Ok(())
    }
}

//! The rules about the sources that the audit lacks. A long lack is critical, and a refusal is a warning until then.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::utc;
use itertools::chain;

use super::apply::to_clusters;
use super::verdict::check_again;
use crate::facts::cluster::AuditedCluster;
use crate::model::Subject;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::source::Source::{Checks, StateStore};
use crate::model::source::{Source, Watched};
use crate::track::Context;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        Watched::OF_ACCOUNT.iter().filter_map(|it| blind(context, &None, it.source()).or_else(|| refused(context, it))),
        to_clusters(context, |context, cluster| blind(context, &Some(cluster.name.clone()), Checks)),
        to_clusters(context, |context, cluster| blind(context, &Some(cluster.name.clone()), StateStore)
            .or_else(|| state_store_refused(context, cluster)))
    ))
}

fn blind(context: &Context, subject: &Subject, source: Source) -> Option<Finding> {
    let lack = context.sources.lack(subject, source)?;
    let (watched, since) = lack.long.clone()?;
    let of = subject.as_ref().map_or_default(|name| format!(" of {name}"));
    let message = format!(
        "The stack has not read {}{of} since before {}, so it may miss a loss:\n{}",
        watched.described(),
        utc(since),
        lack.why
    );
    let first = (source == Checks).then_some(
        "Check that the schedule of etcd-backup-restore is enabled in EventBridge Scheduler, and read that function's log.",
    );
    let next_step = first.map_or_default(Advice::from).and(audit_again(context));
    Some(Finding::critical(Cause::Blind(watched), message, next_step))
}

/// A temporary failure is only a note, unless it hides all checks.
fn refused(context: &Context, watched: &Watched) -> Option<Finding> {
    let error = context.sources.lack(&None, watched.source())?.error.as_ref()?;
    let message = match watched {
        Watched::Records => format!("The checks, drills and restores of all clusters are unknown, because {error}"),
        Watched::Dlm => error.is_denied().then(|| {
            format!("The DLM policy can't be read, so its state and its retention aren't checked:\n{error}")
        })?,
        _ if error.is_transient => return None,
        _ => format!("The audit can't list {}, so it may miss a loss:\n{error}", watched.described()),
    };
    let cause = match watched {
        Watched::Records => Cause::CheckUnknown,
        Watched::Dlm => Cause::DlmDenied,
        _ => Cause::Blind(watched.clone()),
    };
    Some(Finding::warning(cause, message, audit_again(context)))
}

fn state_store_refused(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let (name, store) = (&cluster.name, &cluster.state_store);
    // `nodes_cannot_boot` reports a state store whose bucket doesn't exist.
    let is_refusal = |error: &&AwsError| !error.is_transient && (store.failure.is_none() || !error.is("NoSuchBucket"));
    let error = store.errors().find(is_refusal)?;
    let message = match store.warnings.iter().find(|part| part.aws_error() == Some(error)) {
        Some(part) => advice!("A part of the state store of {name} can't be read.").and(part.text(context.shell)),
        None => advice!(
            "The state store of {name} can't be read, so its control files and kops's backups aren't checked:\n{error}"
        ),
    };
    Some(Finding::warning(Cause::StateStoreDenied(error.operation.clone()), message, check_again(context, cluster)))
}

fn audit_again(context: &Context) -> Advice {
    advice!("When that is solved, audit again:").command(context.shell.audit(None))
}

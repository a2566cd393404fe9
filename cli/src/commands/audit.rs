//! `etcd-backup audit`
//!
//! The function `audit` only reports checks, because it may not invoke `restore`. So this asks for them first.

use audit::{Audit, Worst};
use clap::Args;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::response::{CheckStatus, ClusterList};
use futures::{StreamExt, stream};
use serde_json::json;

use crate::args::cluster_name;
use crate::client::{Client, Function};
use crate::error::{Exit, Failure};

/// A new account may only run 10 invocations at a time, and a restore must still get one.
const CHECKS_AT_ONCE: usize = 4;

#[derive(Args)]
pub struct Arguments {
    /// The clusters to audit, instead of all
    #[arg(value_parser = cluster_name)]
    cluster: Vec<ClusterName>,
    /// Also check this replica of the state store. A stack uses its own parameter Replica instead
    #[arg(long, value_name = "URL")]
    pub replica: Option<String>,
}

pub async fn run(arguments: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    let failures = check(&arguments.cluster, client).await;
    let event = json!({"clusters": arguments.cluster, "alert": false});
    let mut response: Audit = client.during("Auditing the backups", client.call(Function::Audit, event)).await?;
    client.ui.audit(&mut response);
    if arguments.replica.is_some() && !client.is_local() {
        client
            .ui
            .warning("--replica is ignored, because the stack uses its parameter Replica. To use it, add --local.");
    }
    for (what, failure) in &failures {
        let why = failure.message.beginning();
        client.ui.warning(&format!("{what} could not be checked now, so the audit shows the last stored check: {why}"));
    }
    if response.worst == Worst::Critical {
        return Ok(Exit::NeedsAttention);
    }
    // A check that has crashed or can't start is a failure. A missing permission to invoke the check is not.
    Ok(Exit::Failed.when(failures.iter().any(|(_, failure)| failure.is_unanswered())))
}

/// Checks the named clusters, or all. Returns what could not be checked, and why.
async fn check(named: &[ClusterName], client: &Client<'_>) -> Vec<(String, Failure)> {
    let mut clusters = named.to_vec();
    if clusters.is_empty() {
        match client.call::<ClusterList>(Function::Restore, json!({"action": Action::List})).await {
            Ok(list) => clusters = list.clusters,
            Err(failure) => return vec![("The clusters".to_owned(), failure)],
        }
    }
    let mut failures = Vec::new();
    let mut numbers = 1..;
    // The first call shows whether there is a stack. Here, each check would need room on the same disk.
    let (first, others) = clusters.split_at(clusters.len().min(1));
    for part in [first, others] {
        let send = async |cluster| client.send::<CheckStatus>(&Event::new(Action::Check, cluster)).await;
        let mut checks = stream::iter(part).map(send).buffered(if client.is_local() { 1 } else { CHECKS_AT_ONCE });
        for (cluster, number) in part.iter().zip(&mut numbers) {
            client.ui.begin(&format!("Checking {cluster} ({number} of {})", clusters.len()));
            let failure = checks.next().await.and_then(Result::err);
            client.ui.end_line(false);
            // The audit itself reports an unknown cluster.
            let failure = failure.filter(|failure| !failure.is(ErrorKind::ClusterNotFound));
            failures.extend(failure.map(|failure| (cluster.to_string(), failure)));
        }
    }
    failures
}

//! Remembers the keysets that the state store has of a cluster, so that the loss of one is noticed.

use etcd_backup_aws::sns::{Alert, Matter, MessageType};
use etcd_backup_backups::Catalog;
use etcd_backup_core::advice::advice;
use etcd_backup_core::format::{sanitize, short_list};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{Keysets, Plan, Problem, Restore};
use etcd_backup_core::state_store::{ENCRYPTION_CONFIG, KEYSET, Keys, PRIVATE_KEYS, StateStore, StateStoreError};
use etcd_backup_records::Outbox;
use jiff::Timestamp;

use crate::context::Context;

/// How many files a notice names.
const NAMED_MAX: usize = 30;

/// Those of the stored keysets that the state store should have.
pub fn expected(stored: Keysets, restores: &Record<Restore>, catalog: &Catalog) -> Keysets {
    stored.still_expected(restores, catalog.backups.accepted.as_ref())
}

/// Notes what a listing shows of the keysets. If that fails, the next review does it.
pub async fn note(context: Context<'_>, cluster: &ClusterName, expected: &Keysets, store: &StateStore) {
    // Of several state stores, the listed one may be another cluster's.
    let Some(next) = expected.with(&store.keys, Timestamp::now()).filter(|_| store.found_in.len() < 2) else { return };
    // A notice may come twice, but is never lost. If SNS doesn't take it, it waits in the outbox.
    if let Some(notice) = notice(context, cluster, &expected.overwritten_in(&next))
        && let Err(error) = Outbox::of_restores(context.aws, context.settings, cluster).send(&notice).await
    {
        tracing::warn!(%cluster, %error, "the notice about overwritten keys isn't sent yet");
    }
    // A person may have accepted the loss of one since the record was read.
    let change = |stored: Keysets| if stored.noted_at == expected.noted_at { next.clone() } else { stored };
    if let Err(error) = context.records.change_keysets(cluster, change).await {
        tracing::warn!(%cluster, %error, "the keysets aren't remembered");
    }
}

/// A planned rotation looks the same as an accident, so this is no finding.
fn notice(context: Context<'_>, cluster: &ClusterName, overwritten: &[&String]) -> Option<Alert> {
    let files = overwritten.iter().map(|name| match name.as_str() {
        ENCRYPTION_CONFIG => ENCRYPTION_CONFIG.to_owned(),
        name => format!("{PRIVATE_KEYS}/{}{KEYSET}", sanitize(name)),
    });
    let text = format!(
        "These files of {cluster} in kops's state store were overwritten: {}.\n\nIf you are rotating keys, there is \
         nothing to do. The cluster is in {} of account {}.",
        short_list(files, NAMED_MAX),
        context.shell.region,
        context.account
    );
    let way_back = advice!(
        "If this wasn't planned, replace no control-plane node, because a new one would get the new keys. If the bucket \
         has versioning, bring back the old version of each file. Otherwise take it from a replica."
    );
    (!overwritten.is_empty()).then(|| Alert {
        subject: format!("Keys of {cluster} were overwritten"),
        matter: Matter::of_cluster(MessageType::Notice, cluster),
        text,
        next_steps: vec![way_back.topic("state_store_unsafe")],
    })
}

/// Fails if a keyset is missing that the plan hasn't named. Nobody has agreed to replace the nodes without it.
pub async fn check_as_planned(context: Context<'_>, plan: &Plan, keys: &Keys) -> Result<(), Problem> {
    let (records, cluster) = (context.records, plan.cluster());
    let (stored, (restores, accepted)) =
        tokio::try_join!(records.keysets(cluster), records.restores_and_accepted(cluster))?;
    let mut missing = stored.still_expected(&restores, accepted.as_ref()).missing(keys).unwrap_or_default();
    if let Some(named) = plan.missing_keysets() {
        missing.gone.retain(|name| !named.gone.contains(name));
        missing.replaced.retain(|name, etag| named.replaced.get(name) != Some(etag));
    }
    missing.if_any().map_or(Ok(()), |missing| Err(StateStoreError::KeysetsMissing(missing).into()))
}

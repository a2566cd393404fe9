//! The rules about days of which kops's backups are gone before the end of their retention, or will be.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::format::{count, duration, short_list};
use etcd_backup_core::ids::MAIN;
use etcd_backup_core::state_store::{Days, KopsDays};
use itertools::{Itertools, chain};

use super::apply::to_clusters;
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::key::FindingKey;
use crate::model::kind::Severity;
use crate::track::Context;

/// How many ranges of days a message names.
const RANGES_MAX: usize = 10;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        to_clusters(context, days_deleted),
        to_clusters(context, retention_lowered),
        to_clusters(context, days_expire_early)
    ))
}

/// A deleted cluster has one finding, which says so.
fn ledger<'a>(context: &'a Context, cluster: &AuditedCluster) -> Option<&'a KopsDays> {
    context.tracked(cluster).kops_days.as_ref().filter(|_| cluster.deletion().is_none())
}

/// Each deletion is news once. It is critical while a purge lasts.
fn days_deleted(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let ledger = ledger(context, cluster)?;
    let found_at = *ledger.deleted.values().max()?;
    let message = format!(
        "{} has lost kops's backups of {}, although its spec keeps them for {}: {}.",
        cluster.name,
        count(ledger.deleted.len(), "day"),
        duration(ledger.retention),
        named(&ledger.deleted.keys().copied().collect())
    );
    let cause = if ledger.lost_with_cluster == Some(found_at) {
        advice!("They went with the cluster's volumes, as they do in kops delete cluster.")
    } else {
        advice!("Find what has deleted them, such as a script or a lifecycle rule, and stop it.")
    };
    let next_step = cause.and(way_back(context, cluster)).then(offer_accept(context, cluster));
    let finding = Finding::warning(Cause::KopsDaysDeleted(found_at), message, next_step);

    let key = |at, severity| FindingKey::new(Cause::KopsDaysDeleted(at), severity);
    let each = ledger.deleted.values().unique().map(|at| key(*at, Severity::Warning));
    let events = chain!(each, ledger.purge.map(|purge| key(purge.began_at, Severity::Critical))).collect_vec();
    let severity = if ledger.purge.is_some() { Severity::Critical } else { Severity::Warning };
    Some(Finding { severity, events, ..finding }.shown_at(found_at))
}

fn retention_lowered(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let ledger = ledger(context, cluster)?;
    let (name, lowered) = (&cluster.name, ledger.lowered.as_ref()?);
    let (now, before) = (duration(ledger.retention), duration(lowered.from));
    let what = if ledger.retention < lowered.from {
        format!("The spec of {name} keeps kops's backups for {now}, instead of {before}.")
    } else {
        format!("The spec of {name} has had a lower retention for kops's backups.")
    };
    let at_risk = (!lowered.at_risk.is_empty()).then(|| {
        format!(
            "kops deletes the backups of {} for good as soon as the control-plane nodes are replaced: {}.",
            count(lowered.at_risk.len(), "day"),
            named(&lowered.at_risk)
        )
    });
    let gone = (!lowered.gone.is_empty()).then(|| {
        let (days, named) = (count(lowered.gone.len(), "day"), named(&lowered.gone));
        format!("The backups of {days} are gone, and only a replica can still have them: {named}.")
    });
    let set_back = (ledger.retention < lowered.from)
        .then(|| advice!("If that is a mistake, set the retention back before any control-plane node is replaced."));
    let next_step = set_back.unwrap_or_default().then(offer_accept(context, cluster)).topic("retention");
    let cause = Cause::KopsRetentionLowered((ledger.retention < lowered.from).then_some(ledger.retention));
    Some(Finding::warning(cause, Advice::from(what).and(at_risk).and(gone), next_step))
}

fn days_expire_early(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let ledger = ledger(context, cluster)?;
    let day = ledger.shorter.as_ref()?.last_expired?;
    let message = format!(
        "kops's oldest backups of {} go too early. Those up to {day} are gone, although its spec keeps them for {}.",
        cluster.name,
        duration(ledger.retention)
    );
    let next_step = advice!(
        "Look for a lifecycle rule of the bucket that deletes them. If you have raised the retention, replace the \
         control-plane nodes, because they keep the old retention."
    );
    let next_step = next_step.and(way_back(context, cluster)).then(offer_accept(context, cluster));
    Some(Finding::warning(Cause::KopsDaysExpireEarly, message, next_step))
}

fn named(days: &Days) -> String {
    short_list(days.ranges(), RANGES_MAX)
}

/// `accept` takes the days last.
fn offer_accept(context: &Context, cluster: &AuditedCluster) -> Option<Advice> {
    (cluster.has_accepted_data() && cluster.missing_keysets().is_none())
        .then(|| context.shell.offer_accept(&cluster.name))
}

fn way_back(context: &Context, cluster: &AuditedCluster) -> Advice {
    let bucket = cluster.state_store.backup_store(&MAIN.into()).map(|main| &main.location.bucket);
    if bucket.and_then(|bucket| context.account.versioning.get(bucket)) == Some(&Ok(false)) {
        return "The bucket has no versioning, so only a replica can still have them.".into();
    }
    "If the bucket has versioning, and they have delete markers, remove those. etcd-manager deletes all versions, so \
     only a replica has what a control-plane node has deleted."
        .into()
}

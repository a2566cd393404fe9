//! The rules about days of which kops's backups are gone before the end of the retention in its spec.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::format::{count, duration, short_list};
use etcd_backup_core::ids::MAIN;
use itertools::{Itertools, chain};

use super::apply::to_clusters;
use crate::facts::cluster::AuditedCluster;
use crate::memory::journal::DAY;
use crate::memory::kops_days::ranges_of;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::key::FindingKey;
use crate::model::kind::Severity;
use crate::track::Context;

/// How many ranges of days a message names.
const RANGES_MAX: usize = 10;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(to_clusters(context, days_deleted), to_clusters(context, days_expire_early)))
}

/// Each deletion is news once. If it takes most days, it is critical for a day.
fn days_deleted(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let ledger = context.tracked(cluster).kops_days.as_ref()?;
    let found_at = *ledger.deleted.values().max()?;
    let ranges = ranges_of(ledger.deleted.keys().copied());
    let named = ranges.map(|(from, to)| if from == to { from.to_string() } else { format!("{from} to {to}") });
    let message = format!(
        "{} has lost kops's backups of {}, although its spec keeps them for {}: {}.",
        cluster.name,
        count(ledger.deleted.len(), "day"),
        duration(ledger.retention),
        short_list(named, RANGES_MAX)
    );
    let next_step = advice!("Find what has deleted them, such as a script or a lifecycle rule, and stop it.");
    let finding =
        Finding::warning(Cause::KopsDaysDeleted(found_at), message, next_step.and(way_back(context, cluster)));

    let times = ledger.deleted.values().copied().unique();
    let mut events = times.map(|at| FindingKey::new(Cause::KopsDaysDeleted(at), Severity::Warning)).collect_vec();
    let at_once = ledger.deleted.values().filter(|at| found_at < **at + DAY).count();
    let is_critical = at_once > ledger.kept().count().max(1) && context.now < found_at + DAY;
    // A later deletion on the same day belongs to the same incident.
    let first_at = ledger.deleted.values().copied().filter(|at| found_at < *at + DAY).min()?;
    events.extend(is_critical.then(|| FindingKey::new(Cause::KopsDaysDeleted(first_at), Severity::Critical)));
    let severity = if is_critical { Severity::Critical } else { Severity::Warning };
    Some(Finding { severity, events, ..finding }.shown_at(found_at))
}

fn days_expire_early(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let ledger = context.tracked(cluster).kops_days.as_ref()?;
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
    Some(Finding::warning(Cause::KopsDaysExpireEarly, message, next_step.and(way_back(context, cluster))))
}

fn way_back(context: &Context, cluster: &AuditedCluster) -> Advice {
    let bucket = cluster.state_store.backup_store(&MAIN.into()).map(|main| &main.location.bucket);
    if bucket.and_then(|bucket| context.account.versioning.get(bucket)) == Some(&Ok(false)) {
        return "The bucket has no versioning, so only a replica can still have them.".into();
    }
    "If the bucket has versioning, remove their delete markers to bring them back.".into()
}

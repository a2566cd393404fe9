//! Finds the days of kops's backups that a person can accept as lost.

use etcd_backup_backups::Catalog;
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::format::{count, duration};
use etcd_backup_core::restore::Problem;
use etcd_backup_core::state_store::{Days, KopsDays, Listing};
use itertools::{Itertools, chain};
use jiff::Timestamp;

use super::Change;
use crate::context::Context;

/// Compares the audit's ledger with the backups as they are now, because the last audit may be from before the change.
pub async fn find(context: Context<'_>, catalog: &Catalog<'_>) -> Result<Option<Change>, Problem> {
    let (cluster, now) = (&catalog.cluster, Timestamp::now());
    let (Some(stored), accepted) = context.records.kops_days(cluster).await? else { return Ok(None) };
    if let Some(error) = catalog.state_store.errors().find(|error| error.is_transient) {
        return Err(error.clone().into());
    }
    let good_at = catalog.backups.newest_accepted(now).map(|(backup, data)| data.state_at(backup.at));
    let listing = Listing::new(&catalog.state_store, &Cluster::find(cluster, &catalog.volumes, []), good_at);
    let ledger =
        listing.map_or(stored.unlisted(&accepted, now), |it| KopsDays::after(Some(&stored), it, &accepted, now));
    let Some(lost) = ledger.lost() else { return Ok(None) };

    let line =
        |what: &str, days: &Days| (!days.is_empty()).then(|| format!("{what} {}: {days}.", count(days.len(), "day")));
    let retention =
        lost.retention.map(|kept| format!("The spec of {cluster} keeps kops's backups for {}.", duration(kept)));
    let lines = chain!(
        retention,
        line(&format!("{cluster} has lost kops's backups of"), &lost.gone),
        line("When the control-plane nodes are replaced, kops deletes for good the backups of", &lost.at_risk)
    );
    let summary = format!("{}\n\nAccepting means that the audit no longer expects these backups.", lines.format("\n"));
    let all = Days::from_iter(chain!(lost.gone.iter(), lost.at_risk.iter()));
    let kept = lost.retention.map_or_default(|kept| format!(" with {} hours", kept.as_hours()));
    Ok(Some(Change {
        fingerprint: format!("without {}{kept}", all.ranges().format(",")),
        title: format!("the loss of kops's backups of {} of {cluster}", count(all.len(), "day")),
        summary,
        days: Some((lost, stored)),
        ..Change::default()
    }))
}

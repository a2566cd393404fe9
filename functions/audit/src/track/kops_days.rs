//! Brings the days on which kops had a backup up to date.

use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::state_store::{AcceptedDays, KopsDays, Listing};

use crate::facts::Facts;
use crate::facts::cluster::AuditedCluster;
use crate::model::source::Source::Records;

/// Without a listing and a spec, the ledger stays as it is. So does that of a deleted cluster, which may come back.
pub fn update(facts: &Facts, cluster: &AuditedCluster, stored: Option<&KopsDays>) -> Option<KopsDays> {
    // Only the records show what a person has accepted.
    let is_comparable = cluster.deletion().is_none() && facts.account.has(Records);
    match Listing::new(&cluster.state_store, &cluster.etcd, cluster.data.good_at).filter(|_| is_comparable) {
        Some(listing) => Some(KopsDays::after(stored, listing, &accepted(facts, &cluster.name), facts.now)),
        None => carry_over(facts, &cluster.name, stored),
    }
}

/// The ledger of a cluster whose backups weren't listed. It ends if the stack no longer looks at them.
pub fn carry_over(facts: &Facts, name: &ClusterName, stored: Option<&KopsDays>) -> Option<KopsDays> {
    let is_watched = !facts.settings.state_stores.is_empty() && !facts.off.contains(name);
    stored.filter(|_| is_watched).map(|stored| stored.unlisted(&accepted(facts, name), facts.now))
}

fn accepted(facts: &Facts, name: &ClusterName) -> AcceptedDays {
    facts.account.records.get(name).map_or_default(|records| records.accepted_days.clone())
}

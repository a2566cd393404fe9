//! Brings the days on which kops had a backup up to date.

use etcd_backup_core::ids::MAIN;

use crate::facts::Facts;
use crate::facts::cluster::AuditedCluster;
use crate::memory::kops_days::{KopsDays, Listing, Origin};
use crate::model::source::Source::Records;

/// Without a listing and a spec, the ledger stays as it is. That of a deleted cluster ends.
pub fn update(facts: &Facts, cluster: &AuditedCluster, stored: Option<&KopsDays>) -> Option<KopsDays> {
    if cluster.deletion().is_some() || facts.settings.state_stores.is_empty() {
        return None;
    }
    match listing(facts, cluster, stored.map(|stored| &stored.origin)) {
        Some(listing) => Some(KopsDays::after(stored, listing, facts.now)),
        None => stored.map(|stored| stored.expired(facts.now)),
    }
}

fn listing(facts: &Facts, cluster: &AuditedCluster, old: Option<&Origin>) -> Option<Listing> {
    // Only the records show that a person has accepted a rebuild.
    let store = Some(&cluster.state_store).filter(|store| store.found_in.len() == 1 && facts.account.has(Records))?;
    let main = store.backup_store(&MAIN.into())?;
    let origin = Origin {
        url: main.location.url(),
        keys_written_at: store.keys.written_at().ok().flatten().or(old.and_then(|old| old.keys_written_at)),
        accepted_at: facts.accepted_at(&cluster.name).max(old.and_then(|old| old.accepted_at)),
    };
    Some(Listing { origin, retention: store.retention()?, days: main.days() })
}

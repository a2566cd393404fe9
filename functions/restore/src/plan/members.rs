//! Decides which members a restore has, and which of their volumes it replaces.
//!
//! `main` gets the data of the backup. All other etcd clusters begin anew: what is in them belongs to the time after the
//! backup, or is filled again.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::cluster::{Volume, clusters, has_etcd_tag};
use etcd_backup_core::ids::{EtcdClusterName, MAIN, MemberKey};
use etcd_backup_core::plan::Replacement;
use etcd_backup_core::problem::Problem;
use etcd_backup_core::tags::{Membership, RESTORE};
use etcd_backup_core::warning::Warning;
use etcd_data::member::Member;
use itertools::Itertools;
use smol_str::SmolStr;

use super::{Situation, Source, volumes, zones};

/// The members of all etcd clusters that are restored.
pub fn keys(situation: &Situation) -> Result<BTreeSet<MemberKey>, Problem> {
    let mut main = members_of(situation, &MAIN.into());
    if let Source::Backup { data, .. } = &situation.source
        && main.is_empty()
    {
        main.extend(
            data.facts
                .members
                .iter()
                .map(|name| MemberKey::new(MAIN, name)),
        );
    }
    if main.is_empty() {
        return Err(Problem::MembersUnknown);
    }
    let mut keys = main.clone();
    for name in other_etcd_clusters(situation)
        .iter()
        .filter(|name| has_data_for(situation, name))
    {
        let own = members_of(situation, name);
        if own.is_empty() {
            keys.extend(
                main.iter()
                    .map(|key| MemberKey::new(name.as_str(), &key.member)),
            );
        }
        keys.extend(own);
    }
    Ok(keys)
}

/// The etcd clusters beside `main`: those in kops's spec, or else those that have left a trace.
fn other_etcd_clusters(situation: &Situation) -> BTreeSet<EtcdClusterName> {
    let (cluster, inventory) = (&situation.event.cluster, &situation.inventory);
    let mut names: BTreeSet<EtcdClusterName>;
    if let Some(spec) = situation.spec() {
        names = spec
            .etcd_clusters
            .iter()
            .map(|etcd| etcd.name.clone())
            .collect();
    } else {
        let etcd = clusters(&inventory.volumes, &inventory.snapshots)
            .remove(cluster)
            .unwrap_or_default();
        let folders = inventory
            .state_store
            .folders
            .iter()
            .filter(|folder| folder.exists());
        let stored: BTreeSet<_> = folders.map(|folder| folder.etcd_cluster.clone()).collect();
        names = etcd.etcd_clusters();
        if !etcd.members.is_empty() {
            // kops always creates `events`. If there is no trace of it, somebody has changed that.
            names.retain(|name| etcd.members.contains_key(name) || stored.contains(name));
        } else if !stored.is_empty() {
            names = stored;
        }
        names.extend(keys_of_volumes(situation).map(|key| key.etcd_cluster));
    }
    names.remove(&MAIN.into());
    names
}

/// Whether the new volumes of another etcd cluster can be written, or copied.
fn has_data_for(situation: &Situation, name: &EtcdClusterName) -> bool {
    match situation.copies() {
        Some(copies) => copies.keys().any(|key| key.etcd_cluster == *name),
        None => Member::new("", name.as_str(), "").is_some(),
    }
}

/// The members that have a volume, be it only by its `Name` or from an unfinished restore.
fn keys_of_volumes(situation: &Situation) -> impl Iterator<Item = MemberKey> {
    let owners = situation
        .inventory
        .volumes_by_member(&situation.event.cluster)
        .into_keys();
    owners.chain(situation.origins().map(|origin| origin.member))
}

/// The members of an etcd cluster. Its snapshots may be from a time when it had others, so they only count without a spec.
fn members_of(situation: &Situation, name: &EtcdClusterName) -> BTreeSet<MemberKey> {
    let (cluster, inventory) = (&situation.event.cluster, &situation.inventory);
    let in_spec = situation.spec().and_then(|spec| spec.etcd_cluster(name));
    let in_spec = in_spec.iter().flat_map(|etcd| &etcd.etcd_members);
    let mut members: BTreeSet<_> = in_spec
        .map(|member| MemberKey::new(name.as_str(), &member.name))
        .collect();
    let snapshots = if members.is_empty() {
        &inventory.snapshots[..]
    } else {
        &[]
    };
    let mut in_tags = clusters(&inventory.volumes, snapshots)
        .remove(cluster)
        .unwrap_or_default()
        .members;
    members.extend(in_tags.remove(name).unwrap_or_default());
    members.extend(keys_of_volumes(situation).filter(|key| key.etcd_cluster == *name));
    members
}

/// Gives each member a zone and a new volume, unless it has no master or nothing to copy.
pub fn replacements(
    situation: &Situation,
    keys: &BTreeSet<MemberKey>,
) -> Result<(BTreeMap<MemberKey, Replacement>, Vec<Warning>), Problem> {
    let zones = zones_of(situation, keys)?;
    let with_master = zones.keys().collect_vec();
    let replacements = keys.iter().map(|key| {
        let old = old_volumes(situation, key);
        let gets_volume = zones.contains_key(key)
            && situation
                .copies()
                .is_none_or(|copies| copies.contains_key(key));
        let replacement = Replacement {
            zone: zones
                .get(key)
                .or(old.first().map(|old| &old.zone))
                .cloned()
                .unwrap_or_default(),
            old: old.iter().map(|old| old.id.clone()).collect(),
            new: gets_volume
                .then(|| volumes::new_volume(situation, key, old.first().copied(), &with_master)),
        };
        (key.clone(), replacement)
    });
    Ok((replacements.collect(), warnings(situation, keys, &zones)))
}

/// The zone of each member that gets a master. `main` comes first, and the other etcd clusters follow it.
fn zones_of(
    situation: &Situation,
    keys: &BTreeSet<MemberKey>,
) -> Result<BTreeMap<MemberKey, String>, Problem> {
    let (mut zones, groups) = (BTreeMap::new(), &situation.inventory.groups);
    for name in keys
        .iter()
        .map(|key| &key.etcd_cluster)
        .dedup()
        .sorted_by_key(|name| !name.is_main())
    {
        let members = keys.iter().filter(|key| key.etcd_cluster == *name);
        let names: BTreeSet<SmolStr> = members.clone().map(|key| key.member.clone()).collect();
        let mut requested = situation.event.zones.clone();
        requested.retain(|member, _| name.is_main() || names.contains(member.as_str()));
        let earlier = members.filter_map(|key| {
            let like_main = zones.get(&MemberKey::new(MAIN, &key.member)).cloned();
            Some((
                key.member.clone(),
                like_main.or_else(|| earlier_zone(situation, key))?,
            ))
        });
        let assigned = zones::assign(&names, &requested, &earlier.collect(), groups)?;
        zones.extend(
            assigned
                .into_iter()
                .map(|(member, zone)| (MemberKey::new(name.as_str(), &member), zone)),
        );
    }
    Ok(zones)
}

/// The zone of a volume of the member, also in another etcd cluster, or else that of its instance group in kops's spec.
fn earlier_zone(situation: &Situation, key: &MemberKey) -> Option<String> {
    let volumes = situation
        .inventory
        .volumes_by_member(&situation.event.cluster);
    let namesake = volumes
        .iter()
        .find(|(other, _)| other.member == key.member)
        .map(|(_, volumes)| volumes[0]);
    if let Some(volume) = old_volumes(situation, key).first().copied().or(namesake) {
        return Some(volume.zone.clone());
    }
    let name = format!(
        "{}.masters.",
        situation.spec()?.member(key)?.instance_group.as_ref()?
    );
    let group = situation
        .inventory
        .groups
        .iter()
        .find(|group| group.name.starts_with(&name))?;
    group.zones.iter().exactly_one().ok().cloned()
}

/// The volume that masters find for a member, and those that only have its `Name`. One on which etcd has run comes first.
///
/// If masters find several, this has the attached one. The plan is then refused because of the others.
fn old_volumes<'a>(situation: &'a Situation, key: &MemberKey) -> Vec<&'a Volume> {
    let volumes = situation
        .inventory
        .volumes_by_member(&situation.event.cluster)
        .remove(key);
    let (tagged, named): (Vec<_>, Vec<_>) = volumes
        .into_iter()
        .flatten()
        .partition(|volume| has_etcd_tag(&volume.tags));
    let well_tagged = tagged
        .into_iter()
        .filter(|volume| matches!(Membership::of(&volume.tags), Some(Ok(_))));
    let current = well_tagged.max_by_key(|volume| volume.attachment.is_some());
    let named = named
        .into_iter()
        .sorted_by_key(|volume| (volume.tags.contains_key(RESTORE), volume.created));
    current.into_iter().chain(named).collect()
}

fn warnings(
    situation: &Situation,
    keys: &BTreeSet<MemberKey>,
    zones: &BTreeMap<MemberKey, String>,
) -> Vec<Warning> {
    let (groups, mut warnings) = (&situation.inventory.groups, Vec::new());
    let without_master = keys
        .iter()
        .filter(|key| !zones.contains_key(key))
        .cloned()
        .collect_vec();
    if !without_master.is_empty() {
        warnings.push(Warning::NoMaster(without_master));
    }
    let of_main = zones
        .keys()
        .filter(|key| key.is_main())
        .map(|key| key.member.clone())
        .collect_vec();
    if zones::of_masters(groups).len() > of_main.len() {
        warnings.push(Warning::MoreMasters(of_main));
    }
    let stopped = groups
        .iter()
        .filter(|group| group.runs_etcd && group.desired_capacity == 0);
    warnings.extend(stopped.map(|group| Warning::NoCapacity(group.name.clone())));
    if situation.copies().is_none() {
        let unknown = other_etcd_clusters(situation)
            .into_iter()
            .filter(|name| !has_data_for(situation, name));
        warnings.extend(unknown.map(Warning::UnknownEtcdCluster));
    }
    warnings
}

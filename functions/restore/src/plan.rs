//! Plans a restore: which members get a new volume, and where.

use std::collections::BTreeSet;

use etcd_backup_aws::backups::Listing;
use etcd_backup_core::bail;
use etcd_backup_core::cluster::{Cluster, Encryption, Volume, VolumeKind, VolumeState};
use etcd_backup_core::error::Error;
use etcd_backup_core::ids::{EtcdClusterName, MAIN, MemberKey};
use etcd_backup_core::restore_record::{NewVolume, Replacement, Restore};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::tags::{Membership, Tags, is_findable};
use etcd_backup_core::text::list;
use etcd_data::member::Node;
use itertools::Itertools;
use jiff::Timestamp;
use uuid::Uuid;

use crate::inventory::Inventory;
use crate::{copy, tags, zones};

/// The size of a volume if nothing shows what is usual.
const SIZE_GIB: i32 = 20;
/// The rate in MiB/s at which EC2 loads a new volume from its snapshot. This is the highest rate that EC2 offers.
const INITIALIZATION_RATE: i32 = 300;

/// What a plan depends on, except the restore itself.
pub struct Planner<'a> {
    pub inventory: &'a Inventory,
    pub listing: &'a Listing<'a>,
    pub settings: &'a Settings,
    /// The volumes and snapshots that have the tags of a member.
    pub etcd: Cluster<'a>,
    /// The unfinished restore that this one replaces. It may have removed these tags, so its record counts as well.
    pub replaced: Option<&'a Restore>,
}

impl Planner<'_> {
    /// Plans a restore whose backup is chosen.
    ///
    /// # Errors
    ///
    /// If the members or their zones are unknown, or if there are too few copies.
    pub fn plan(&self, restore: &mut Restore, now: Timestamp) -> Result<(), Error> {
        let members = self.members(restore)?;
        if restore.event.copy {
            copy::check(restore, &members)?;
        }
        let event = &restore.event;
        let old_zones = self.etcd.volumes.keys().chain(&members).filter_map(|key| {
            let zone = self.old_volumes(key).first()?.zone.clone();
            Some((key.member.clone(), zone))
        });
        let names = members.iter().map(|key| key.member.clone()).collect();
        let groups = &self.inventory.groups;
        let zones = zones::assign(&names, &event.zones, &old_zones.collect(), groups)?;
        let has_master = |key: &&MemberKey| zones.contains_key(&key.member);
        let (with_master, without_master): (Vec<_>, Vec<_>) = members.iter().partition(has_master);
        if !without_master.is_empty() {
            restore.warnings.push(format!(
                "No autoscaling group launches a master for {}, so etcd starts without them.",
                list(without_master)
            ));
        }
        if zones::of_masters(groups).len() > zones.len() {
            restore.warnings.push(format!(
                "Only the etcd members {} are known, but there are more masters. To add members after the restore:\nkops update \
                 cluster --name {} --yes",
                list(zones.keys()),
                event.cluster
            ));
        }
        for key in &members {
            let old = self.old_volumes(key);
            let zone = zones.get(&key.member).or(old.first().map(|old| &old.zone));
            let gets_volume = has_master(&key) && (!event.copy || restore.copies.contains_key(key));
            let replacement = Replacement {
                zone: zone.cloned().unwrap_or_default(),
                old: old.iter().map(|old| old.id.clone()).collect(),
                new: gets_volume.then(|| self.new_volume(restore, key, &with_master, now)),
            };
            restore.members.insert(key.clone(), replacement);
        }
        restore.encryption = self.encryption(restore);
        let revision = restore.facts.as_ref().map_or(0, |facts| facts.revision);
        restore.revision = now.as_microsecond().unsigned_abs().max(revision + 1);
        Ok(())
    }

    /// The members that need new volumes: all of `main`, and those of other etcd clusters that begin anew.
    fn members(&self, restore: &Restore) -> Result<BTreeSet<MemberKey>, Error> {
        let cluster = &restore.event.cluster;
        let in_tags = self.etcd.members.get(&MAIN.into()).into_iter().flatten();
        let taken_over = self.replaced.iter().flat_map(|other| other.members.keys());
        let mut members: BTreeSet<MemberKey> = in_tags.chain(taken_over).cloned().collect();
        if let Some(facts) = restore.facts.as_ref().filter(|_| members.is_empty()) {
            members.extend(facts.members.iter().map(|name| MemberKey::new(MAIN, name)));
        }
        if members.is_empty() {
            bail!(
                NoBackup,
                "It is unknown which etcd members {cluster} has. Create blank volumes, and try again:\n\
                 kops update cluster --name {cluster} --yes"
            );
        }
        for name in self.other_etcd_clusters() {
            let main = members.iter().filter(|key| key.is_main());
            let like_main = main.map(|key| MemberKey::new(name.as_str(), &key.member));
            let own = self.etcd.members.get(&name).cloned();
            let own = own.unwrap_or_else(|| like_main.collect());
            let intact = own.iter().filter(|key| self.has_volume(key, restore));
            let has_quorum = intact.count() * 2 > own.len();
            let can_be_written = Node::new("", name.as_str(), "").is_some();
            if !has_quorum && (can_be_written || restore.event.copy) {
                members.extend(own);
            }
        }
        Ok(members)
    }

    /// The etcd clusters that the cluster has beside `main`.
    fn other_etcd_clusters(&self) -> BTreeSet<EtcdClusterName> {
        let mut names = self.etcd.etcd_clusters();
        let folders = self.listing.folders.iter().filter(|folder| folder.exists());
        let stored = folders.map(|folder| &folder.etcd_cluster).collect_vec();
        if !self.etcd.members.is_empty() {
            // kops always creates `events`. If there is no trace of it, somebody has changed that.
            names.retain(|name| self.etcd.members.contains_key(name) || stored.contains(&name));
        } else if !stored.is_empty() {
            names = stored.into_iter().cloned().collect();
        }
        names.remove(&MAIN.into());
        names
    }

    /// Whether a member has a volume with data that a master can attach.
    fn has_volume(&self, key: &MemberKey, restore: &Restore) -> bool {
        let zones = zones::of_masters(&self.inventory.groups);
        let mut volumes = self.etcd.volumes.get(key).into_iter().flatten();
        volumes.any(|volume| {
            is_findable(&restore.event.cluster, &key.etcd_cluster, &volume.tags)
                && volume.state != VolumeState::Error
                && zones.contains(&volume.zone.as_str())
                && !self.is_blank(key, volume, restore)
        })
    }

    /// Whether kops has put a blank volume in the place of a lost one since the backup. etcd-manager starts nothing on it.
    fn is_blank(&self, key: &MemberKey, volume: &Volume, restore: &Restore) -> bool {
        let is_newer_than = |at: Option<Timestamp>| at.is_some_and(|at| volume.created > at);
        let mut snapshots = self.etcd.snapshots.get(key).into_iter().flatten();
        let mut folders = self.listing.folders.iter();
        let folder = folders.find(|folder| folder.etcd_cluster == key.etcd_cluster);
        let is_replacement = is_newer_than(folder.and_then(|folder| folder.created))
            || snapshots.any(|old| self.inventory.volume(&old.volume_id).is_none());
        let backup_at = restore.backup.as_ref().map(|backup| backup.at);
        is_replacement && !volume.is_from_snapshot && is_newer_than(backup_at)
    }

    /// The volumes that the replaced restore has handled, and the one that the member has now. The original comes first.
    ///
    /// If several volumes have the tags of the member, this is the attached one. The restore is then refused.
    fn old_volumes(&self, key: &MemberKey) -> Vec<&Volume> {
        let tagged = self.etcd.volumes.get(key).into_iter().flatten().copied();
        let current = tagged
            .filter(|volume| matches!(Membership::of(&volume.tags), Some(Ok(_))))
            .max_by_key(|volume| volume.attachment.is_some());
        let member = self.replaced.and_then(|other| other.members.get(key));
        let handled = member
            .into_iter()
            .flat_map(|member| member.old.iter().chain(member.new_id()))
            .filter_map(|id| self.inventory.volume(id));
        let old = handled.chain(current);
        old.unique_by(|volume| &volume.id).collect()
    }

    /// A member's new volume is like the old one. If that is lost, its snapshot shows its size and its tags.
    fn new_volume(
        &self,
        restore: &Restore,
        key: &MemberKey,
        all: &[&MemberKey],
        now: Timestamp,
    ) -> NewVolume {
        let mut tags = Tags::new();
        let mut kind = VolumeKind {
            volume_type: "gp3".to_owned(),
            size_gib: SIZE_GIB,
            ..VolumeKind::default()
        };
        if let Some(old) = self.old_volumes(key).first() {
            (kind, tags) = (old.kind.clone(), old.tags.clone());
        } else if let Some(snapshots) = self.etcd.snapshots.get(key) {
            (kind.size_gib, tags) = (snapshots[0].size_gib, (*snapshots[0].tags).clone());
            for (added_by_dlm, _) in &self.settings.tags_to_add {
                tags.remove(added_by_dlm);
            }
        }
        let is_peer = |other: &&&MemberKey| other.etcd_cluster == key.etcd_cluster;
        let peers = all.iter().filter(is_peer).map(|key| &key.member).join(",");
        NewVolume {
            snapshot: restore.copies.get(key).cloned(),
            id: None,
            kind,
            tags: tags::complete(tags, &restore.event.cluster, key, &peers, self.settings),
            initialization_rate: Some(INITIALIZATION_RATE),
            client_token: Uuid::new_v4(),
            changed_at: now,
        }
    }

    /// If an etcd volume or a snapshot of one is encrypted, so are the new volumes. The key of `main` comes first.
    fn encryption(&self, restore: &Restore) -> Option<Encryption> {
        let members = restore.members.keys().chain(self.etcd.volumes.keys());
        let members = members.sorted_by_key(|key| !key.is_main());
        let volumes = members.clone().flat_map(|key| self.old_volumes(key));
        let chosen = restore.backup.as_ref()?.id.as_str();
        let all = self.listing.snapshots.iter();
        let snapshots = members
            .filter_map(|key| self.etcd.snapshots.get(key))
            .flatten()
            .copied()
            .chain(all.filter(|snapshot| snapshot.id.as_str() == chosen));
        let of_volumes = volumes.map(|volume| &volume.encryption);
        let mut all = of_volumes.chain(snapshots.map(|snapshot| &snapshot.encryption));
        all.find_map(Clone::clone)
    }
}

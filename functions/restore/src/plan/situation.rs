//! What a plan is decided from, as plain data.

use std::collections::BTreeMap;

use etcd_backup_core::backup::{Backup, Backups};
use etcd_backup_core::cluster::{Cluster, Snapshot, Volume, by_member};
use etcd_backup_core::dlm::Policy;
use etcd_backup_core::event::Event;
use etcd_backup_core::health::{Health, Observation};
use etcd_backup_core::ids::MemberKey;
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{DataToWrite, Plan, Restore, Warning};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::{MemberSpec, Spec};
use jiff::Timestamp;

use super::copy::Copies;
use crate::inventory::Inventory;
use crate::tags::Origin;

/// Everything that a plan depends on.
pub struct Situation<'a> {
    pub event: &'a Event,
    pub settings: &'a Settings,
    pub inventory: Inventory,
    /// The volumes that the snapshots of `main` are of, if they still exist, whatever their tags are.
    pub snapshotted_volumes: Vec<Volume>,
    /// The snapshots that restores have written. They are only listed for a plan that may be applied.
    pub written: Vec<Snapshot>,
    pub restores: Record<Restore>,
    /// They are only read if `main` has [survivors](Health::survivors).
    pub earlier_plans: Vec<Plan>,
    /// All backups, and what was found in them.
    pub backups: Backups,
    pub source: DataSource,
    /// What people should know about that source.
    pub warnings: Vec<Warning>,
    /// The ARNs of the KMS keys that the event and kops's spec name in another way.
    pub key_arns: BTreeMap<String, String>,
    /// The DLM policies of the Region. Empty if they can't be read.
    pub dlm_policies: Vec<Policy>,
}

/// Where the data of the new volumes comes from.
pub enum DataSource {
    /// It is written from this backup.
    Backup(Backup, Box<DataToWrite>),
    /// Each member gets a copy of its snapshot.
    Copies(Copies),
}

impl Situation<'_> {
    pub fn spec(&self) -> Option<&Spec> {
        self.inventory.state_store.spec.as_ref()
    }

    pub fn member_spec(&self, key: &MemberKey) -> Option<&MemberSpec> {
        self.spec()?.member(key)
    }

    /// The snapshot of each member, if volumes are copied.
    pub fn copies(&self) -> Option<&Copies> {
        match &self.source {
            DataSource::Backup(..) => None,
            DataSource::Copies(copies) => Some(copies),
        }
    }

    /// The volumes and snapshots that have an etcd tag.
    pub fn cluster(&self) -> Cluster<'_> {
        let inventory = &self.inventory;
        Cluster::find(&self.event.cluster, &inventory.volumes, &inventory.snapshots)
    }

    pub fn health(&self, now: Timestamp) -> Health {
        let inventory = &self.inventory;
        Health::of(&Observation {
            name: &self.event.cluster,
            volumes: inventory.volumes.iter().collect(),
            etcd: &self.cluster(),
            nodes: &inventory.control_plane_nodes,
            last_members: &[],
            has_groups: inventory.groups.iter().any(|group| group.runs_etcd),
            state_store: &inventory.state_store,
            backups: &self.backups,
            now,
        })
    }

    /// The volumes that have the etcd tag or the `Name` of a member.
    pub fn volumes(&self) -> BTreeMap<MemberKey, Vec<&Volume>> {
        by_member(&self.event.cluster, &self.inventory.volumes)
    }

    /// The volumes that unfinished restores have created.
    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.inventory.volumes.iter().filter_map(|volume| Origin::of(&volume.tags))
    }
}

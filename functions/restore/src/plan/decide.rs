//! Decides what a restore will do, from plain data.

use std::collections::BTreeMap;

use etcd_backup_core::backup::{Backup, Facts};
use etcd_backup_core::cluster::{Snapshot, clusters};
use etcd_backup_core::event::Event;
use etcd_backup_core::ids::{BackupId, MemberKey, RestoreId};
use etcd_backup_core::plan::{Data, Plan, Remains};
use etcd_backup_core::problem::Problem;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::{Spec, minor_version, version};
use etcd_backup_core::warning::{Upgrade, Warning};
use itertools::Itertools;
use jiff::Timestamp;

use super::{copy, members, volumes};
use crate::inventory::Inventory;
use crate::obstacles::check_duplicates;
use crate::tags::Origin;

/// Everything that a plan depends on.
pub struct Situation<'a> {
    pub event: &'a Event,
    pub settings: &'a Settings,
    pub inventory: Inventory,
    pub source: Source,
    /// The ARNs of the KMS keys that the event and kops's spec name in another way.
    pub key_arns: BTreeMap<String, String>,
}

/// Where the data of the new volumes comes from, and what people should know about that.
pub enum Source {
    /// It is written from this backup.
    Backup {
        backup: Backup,
        data: Box<Data>,
        warnings: Vec<Warning>,
    },
    /// Each member gets a copy of this snapshot.
    Copies {
        snapshots: BTreeMap<MemberKey, Snapshot>,
        warnings: Vec<Warning>,
    },
}

impl Situation<'_> {
    pub fn spec(&self) -> Option<&Spec> {
        self.inventory.state_store.spec.as_ref()
    }

    /// The snapshot of each member, if volumes are copied.
    pub fn copies(&self) -> Option<&BTreeMap<MemberKey, Snapshot>> {
        match &self.source {
            Source::Backup { .. } => None,
            Source::Copies { snapshots, .. } => Some(snapshots),
        }
    }

    /// The volumes that unfinished restores have created.
    pub fn origins(&self) -> impl Iterator<Item = Origin> {
        self.inventory
            .volumes
            .iter()
            .filter_map(|volume| Origin::of(&volume.tags))
    }
}

/// Makes the plan for a situation.
///
/// # Errors
///
/// If the members or their zones are unknown, if there are too few copies, if masters would find a volume that the plan
/// doesn't know, or if the state store is unsafe.
pub fn decide(situation: &Situation, began_at: Timestamp, now: Timestamp) -> Result<Plan, Problem> {
    let Situation {
        event,
        inventory,
        settings,
        ..
    } = situation;
    let keys = members::keys(situation)?;
    let (backup, data, mut warnings) = match &situation.source {
        Source::Backup {
            backup,
            data,
            warnings,
        } => (
            backup.clone(),
            Some(data.as_ref().clone()),
            warnings.clone(),
        ),
        Source::Copies {
            snapshots,
            warnings,
        } => {
            let (backup, of_members) = copy::check(snapshots, &keys)?;
            (backup, None, [warnings.clone(), of_members].concat())
        }
    };
    let (members, of_members) = members::replacements(situation, &keys)?;
    warnings.extend(of_members);
    warnings.extend(volumes::encryption_warning(situation, &members));
    warnings.extend(
        data.as_ref()
            .and_then(|data| upgrade_warning(&data.facts, situation.spec()?)),
    );
    warnings.extend(
        situation
            .origins()
            .map(|origin| origin.restore)
            .unique()
            .take(3)
            .map(Warning::TakesOver),
    );
    let is_restored = |name: &_| keys.iter().any(|key| key.etcd_cluster == *name);
    warnings.extend(inventory.state_store.check(is_restored, now)?);
    let plan = Plan {
        id: RestoreId::random(),
        event: (*event).clone(),
        began_at,
        made_at: now,
        remains: remains(situation, &backup, began_at),
        backup,
        data,
        members,
        masters: inventory.masters.keys().cloned().collect(),
        warnings,
    };
    if !plan.fits_into_record() {
        return Err(Problem::PlanTooLarge);
    }
    check_duplicates(
        &plan,
        inventory,
        |id| plan.old_volumes().contains(id),
        settings,
    )?;
    Ok(plan)
}

/// What may have newer data than the backup: a volume, or a snapshot that could not be read when the plan began.
fn remains(
    Situation {
        event, inventory, ..
    }: &Situation,
    backup: &Backup,
    began_at: Timestamp,
) -> Option<Remains> {
    let mut volumes = inventory.volumes_by_member(&event.cluster).into_iter();
    if let Some((_, of_member)) = volumes.find(|(key, _)| key.is_main()) {
        return Some(Remains::Volume(of_member[0].id.clone()));
    }
    let etcd = clusters(&[], &inventory.snapshots).remove(&event.cluster)?;
    Backup::of_cluster(&etcd, &[])
        .into_iter()
        .find_map(|other| match other.id {
            BackupId::Snapshot(id)
                if other.at >= backup.at && (other.is_pending || other.at >= began_at) =>
            {
                Some(Remains::PendingSnapshot(id))
            }
            _ => None,
        })
}

/// A warning if the backup has another minor version of Kubernetes or etcd than the masters will start.
fn upgrade_warning(facts: &Facts, spec: &Spec) -> Option<Warning> {
    let upgrade = |in_backup: &Option<String>, in_spec: &Option<String>| {
        let (from, to) = (in_backup.clone()?, version(in_spec.as_ref()?)?);
        (minor_version(&from) != minor_version(&to)).then_some(Upgrade { from, to })
    };
    let kubernetes = upgrade(&facts.kubernetes_version, &spec.kubernetes_version);
    let etcd = upgrade(&facts.etcd_version, &spec.main()?.version);
    (kubernetes.is_some() || etcd.is_some()).then_some(Warning::BeforeUpgrade { kubernetes, etcd })
}

//! Decides what a restore will do, from plain data.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use etcd_backup_core::backup::{Backup, BackupMetadata, BackupSource, BackupWarning, TAKEN_TOGETHER};
use etcd_backup_core::cluster::tags::REPLACED_BY;
use etcd_backup_core::cluster::{Snapshot, Volume, VolumeState, has_etcd_tag, is_optional};
use etcd_backup_core::health::Health;
use etcd_backup_core::ids::{MemberKey, RestoreId};
use etcd_backup_core::record::fits;
use etcd_backup_core::restore::{DataToWrite, Plan, Problem, Warning};
use etcd_backup_core::state::{ClusterState, VolumeFault};
use etcd_backup_core::state_store::{BackupStore, Spec, StateStoreError, minor_version, version};
use itertools::{Itertools, chain};
use jiff::Timestamp;

use super::situation::{DataSource, Situation};
use super::{copy, hold, members, repeat, volumes};
use crate::obstacles::check_duplicates;

/// Makes the plan for a situation.
///
/// # Errors
///
/// If the members or their zones are unknown, if there are too few copies, if control-plane nodes would find a volume
/// that the plan doesn't know, or if the state store is unsafe.
pub fn decide(situation: &Situation, began_at: Timestamp, now: Timestamp) -> Result<Plan, Problem> {
    let inventory = &situation.inventory;
    let mut warnings = situation.warnings.clone();
    let keys = members::keys(situation)?;
    let (backup, data) = match &situation.source {
        DataSource::Backup(backup, data) => (backup.clone(), Some(DataToWrite::clone(data))),
        DataSource::Copies(copies) => (copy::check(copies, &keys, &mut warnings)?, None),
    };
    if let (BackupSource::File, Some(data)) = (&backup.source, &data)
        && let Some(of_file) = &data.metadata.etcd_version
        && minor_version(of_file) > minor_version(&data.etcd_version)
    {
        return Err(Problem::NewerEtcd { of_file: of_file.clone(), of_cluster: data.etcd_version.clone() });
    }
    let members = members::replacements(situation, &keys, &mut warnings)?;
    warnings.extend(volumes::encryption_warning(situation, &members));
    if let (Some(data), Some(spec)) = (&data, situation.spec()) {
        warnings.extend(version_warnings(&data.metadata, spec));
    }
    let is_new = is_created_again(situation, &backup);
    if is_new || warnings.iter().any(|warning| matches!(warning, Warning::Backup(BackupWarning::OtherCluster { .. }))) {
        warnings.extend(encryption_config_warning(situation, &backup, data.as_ref()));
    }
    warnings.extend(is_new.then_some(Warning::NewKeys));
    let loss = situation.backups.loss(now).filter(|_| situation.event.wants_newest() && data.is_some());
    warnings.extend(loss.filter(|loss| !loss.has_kubernetes).map(|loss| Warning::Emptied(loss.backup.at)));
    warnings.extend(situation.backups.is_accepted_unreadable().then_some(Warning::AcceptedUnreadable));
    if situation.event.wants_newest() && has_older_copies(situation) {
        warnings.push(Warning::OlderCopies);
    }
    let recorded = situation.warnings.iter().find_map(Warning::unfinished_restore);
    let unfinished = situation.origins().map(|origin| origin.restore).filter(|id| Some(id) != recorded).unique();
    warnings.extend(unfinished.take(3).map(Warning::TakesOver));
    if awaits_first_start(situation, now) {
        return Err(StateStoreError::EtcdNotStarted.into());
    }
    let is_restored = |name: &_| keys.iter().any(|key| key.etcd_cluster == *name);
    warnings.extend(inventory.state_store.check(is_restored, now)?.into_iter().map(Warning::StateStore));
    let health = situation.health(now);
    let state = health.state().clone();
    if !matches!(state, ClusterState::InUse { .. }) {
        warnings.extend(untagged_volumes(situation, &keys).iter().map(|volume| Warning::Untagged(volume.id.clone())));
    }
    let mut plan = Plan {
        id: RestoreId::random(),
        event: situation.event.clone(),
        began_at,
        made_at: now,
        hold: None,
        preventable_holds: Vec::new(),
        has_old_data: has_old_data(situation, &health),
        lost_etcd_clusters: health
            .etcd_clusters()
            .filter(|name| !name.is_main() && health.needs_restore(name))
            .cloned()
            .collect(),
        kept_tags: volumes::kept_tags(situation, &members),
        state,
        bad_backups: health.bad_backups(),
        is_other_cluster: is_other_cluster(situation, data.as_ref()),
        has_unfilled_member: health.unfilled().next().is_some(),
        backup,
        data,
        members,
        control_plane_nodes: inventory.control_plane_nodes.keys().cloned().collect(),
        warnings,
        unchecked: inventory.state_store.unchecked(),
    };
    plan.warnings.extend(repeat::warning(&plan, situation));
    plan.hold = hold::first(&plan, situation, &health);
    plan.preventable_holds = hold::preventable(&plan, situation);
    // A plan must fit into a record, and its lists of members, tags and control-plane nodes can't be truncated.
    if !fits(&plan) {
        return Err(Problem::PlanTooLarge);
    }
    check_duplicates(&plan, inventory, |id| plan.has_volume(id), situation.settings)?;
    Ok(plan)
}

/// The volumes that members of `main` have had last, if they exist, but no tag names them any more.
///
/// The newest snapshot may be of a blank volume that kops has created since, so the newest undamaged one counts too.
fn untagged_volumes<'a>(situation: &'a Situation, keys: &BTreeSet<MemberKey>) -> Vec<&'a Volume> {
    let snapshots = situation.cluster().snapshots;
    let of_members = keys.iter().filter(|key| key.is_main()).filter_map(|key| snapshots.get(key));
    let is_sound = |snapshot: &&&Snapshot| !situation.backups.is_damaged(&Backup::of_snapshot(snapshot));
    // A member that has got another volume has joined with a new id.
    let has_left = |snapshot: &&Snapshot| {
        let mut good = situation.backups.good();
        let newest = good.next().map(|(_, data)| data);
        let then = good.find(|(backup, _)| backup.at <= snapshot.started).map(|(_, data)| data);
        newest.zip(then).is_some_and(|(newest, then)| newest.is_same_etcd(then) && newest.member_ids != then.member_ids)
    };
    let last = of_members.flat_map(|all| chain!(all.first(), all.iter().find(is_sound)));
    let last = last.copied().filter(|snapshot| !has_left(snapshot)).collect_vec();
    let is_untagged = |volume: &&Volume| {
        last.iter().any(|snapshot| snapshot.volume_id == volume.id)
            && volume.tags.owner().is_none_or(|(cluster, _)| cluster != situation.event.cluster)
            && !volume.tags.contains_key(REPLACED_BY)
            && volume.state != VolumeState::Error
    };
    situation.snapshotted_volumes.iter().filter(is_untagged).collect()
}

/// Whether a volume of `main` may have newer data than any backup.
fn has_old_data(situation: &Situation, health: &Health) -> bool {
    let is_blank = |volume: &Volume| {
        let mut blank = health.all_members().filter(|member| member.fault == Some(VolumeFault::Blank));
        blank.any(|member| member.volume.as_ref() == Some(&volume.id))
    };
    let may_be_filled = matches!(health.state(), ClusterState::Unknown(_));
    let mut of_main = situation.volumes().into_iter().filter(|(key, _)| key.is_main()).flat_map(|(_, all)| all);
    of_main.any(|volume| !volume.is_staged() && (may_be_filled || !is_blank(volume)))
}

/// Whether the data is known to be of another Kubernetes cluster than the newest good backup, or than those before it.
fn is_other_cluster(situation: &Situation, data: Option<&DataToWrite>) -> bool {
    let says_so = |warning: &Warning| {
        matches!(warning, Warning::Backup(BackupWarning::OtherCluster { .. } | BackupWarning::Doubtful(_)))
    };
    let newest = situation.backups.good().next().map(|(_, metadata)| metadata);
    situation.warnings.iter().any(says_so)
        || newest.zip(data).is_some_and(|(newest, data)| newest.is_other_cluster(&data.metadata))
}

/// Whether kops has written all private keys, and has created blank volumes, since a backup.
fn is_created_again(situation: &Situation, backup: &Backup) -> bool {
    let inventory = &situation.inventory;
    let is_etcd = |volume: &&Volume| has_etcd_tag(&volume.tags) || volume.tags.contains_key(REPLACED_BY);
    inventory.state_store.keys.written_at().is_ok_and(|at| at > Some(backup.at))
        && inventory.volumes.iter().filter(is_etcd).any(|volume| !volume.is_from_snapshot && volume.created > backup.at)
}

/// Whether kops has just created the cluster, and etcd-manager hasn't started one of its etcd clusters yet.
fn awaits_first_start(situation: &Situation, now: Timestamp) -> bool {
    let inventory = &situation.inventory;
    let volumes = inventory.volumes.iter().filter(|volume| has_etcd_tag(&volume.tags)).collect_vec();
    let Some(created_at) = volumes.iter().map(|volume| volume.created).min() else { return false };
    // An etcd cluster that was added later waits for a rolling update.
    let was_added = |store: &BackupStore| {
        let is_own =
            |volume: &Volume| volume.tags.owner().is_some_and(|(_, key)| key.etcd_cluster == store.etcd_cluster);
        is_optional(&store.etcd_cluster)
            && volumes.iter().all(|volume| !is_own(volume) || volume.created > created_at + TAKEN_TOGETHER)
    };
    let is_unstarted =
        |store: &BackupStore| store.is_unused() && store.awaits_first_start(volumes.iter().copied(), now);
    inventory.state_store.backup_stores.iter().any(|store| is_unstarted(store) && !was_added(store))
}

/// Whether the oldest snapshot of a cluster that was never restored is a copy, as DLM makes them for a second Region.
fn has_older_copies(situation: &Situation) -> bool {
    let of_main = situation.inventory.snapshots.iter().filter(|snapshot| snapshot.may_be_of_main());
    let oldest = of_main.min_by_key(|snapshot| (snapshot.started, snapshot.is_copy()));
    oldest.is_some_and(Snapshot::is_copy) && situation.cluster().restored_at().is_none()
}

/// A warning if a backup of another cluster has encrypted objects. A key with the same name may have another value.
fn encryption_config_warning(situation: &Situation, backup: &Backup, data: Option<&DataToWrite>) -> Option<Warning> {
    let metadata = data.map(|data| &data.metadata).or(situation.backups.metadata(backup))?;
    let names = Some(metadata.encryption_keys.clone()).filter(|names| !names.is_empty())?;
    let has_no_key = situation.spec().is_some_and(|spec| !spec.has_encryption());
    Some(if has_no_key { Warning::NoEncryptionConfig(names) } else { Warning::OldEncryptionKey(names) })
}

/// Warnings if the backup has another minor version of Kubernetes or etcd than the control-plane nodes will start.
fn version_warnings(metadata: &BackupMetadata, spec: &Spec) -> Vec<Warning> {
    let of_etcd = spec.main().and_then(|main| main.version.as_ref());
    let versions = [
        ("Kubernetes", &metadata.kubernetes_version, spec.kubernetes_version.as_ref()),
        ("etcd", &metadata.etcd_version, of_etcd),
    ];
    let differences = |order: Ordering| {
        let differing = versions.iter().filter_map(|(name, in_backup, in_spec)| {
            let (in_backup, in_spec) = (in_backup.as_ref()?, version(in_spec.as_ref()?)?);
            (minor_version(in_backup).cmp(&minor_version(&in_spec)) == order)
                .then(|| format!("the backup has {name} {in_backup}, but kops's spec has {in_spec}"))
        });
        differing.reduce(|a, b| format!("{a}; {b}"))
    };
    let older = differences(Ordering::Less).map(Warning::OlderThanSpec);
    older.into_iter().chain(differences(Ordering::Greater).map(Warning::NewerThanSpec)).collect()
}

//! The detached volumes that seem lost, because they have lost all their tags. Only their snapshots name them.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::{Reason, Verification};
use etcd_backup_core::cluster::tags::{REPLACED_BY, is_needed_by_kops};
use etcd_backup_core::cluster::{Snapshot, Volume, VolumeState, create_tags, is_quorum};
use etcd_backup_core::format::list;
use etcd_backup_core::ids::MemberKey;
use itertools::Itertools;

use crate::account::listing::last_run;
use crate::facts::cluster::AuditedCluster;
use crate::track::Context;

struct Untagged<'a> {
    key: &'a MemberKey,
    volume: &'a Volume,
    last: &'a Snapshot,
    /// Whether its member had no other volume at that time. Otherwise this may be the one that a person has rejected.
    was_only: bool,
}

/// Those of the etcd clusters that would need a restore.
///
/// While etcd has a quorum, people remove tags on purpose, to replace a member.
fn volumes<'a>(context: &'a Context, cluster: &'a AuditedCluster) -> Vec<Untagged<'a>> {
    let health = &cluster.health;
    let lost = health.all_members().filter(|one| one.volume.is_none() && health.needs_restore(&one.key.etcd_cluster));
    let all = lost.flat_map(|member| {
        let run = last_run(cluster.snapshots_of(&member.key));
        let was_only = run.len() == 1;
        run.into_iter().filter_map(move |last| {
            let volume = context.account.untagged.iter().find(|volume| volume.id == last.volume_id)?;
            let is_usable = volume.attachment.is_none()
                && volume.state != VolumeState::Error
                && volume.tags.owner().is_none()
                && !volume.tags.contains_key(REPLACED_BY)
                && Some(last.started) > cluster.restored_at().max(cluster.deleted_at())
                && !matches!(cluster.verification_of(last), Some(Verification::Damaged(why)) if *why != Reason::Quarantined);
            is_usable.then_some(Untagged { key: &member.key, volume, last, was_only })
        })
    });
    all.collect()
}

/// Whether their tags would give each etcd cluster the volumes for a quorum.
pub fn are_enough(context: &Context, cluster: &AuditedCluster) -> bool {
    let health = &cluster.health;
    let keys = volumes(context, cluster).iter().filter(|one| one.was_only).map(|one| one.key).collect_vec();
    let would_run = |name| {
        let members = health.members(name);
        is_quorum(members.iter().filter(|one| one.has_data() || keys.contains(&&one.key)).count(), members.len())
    };
    !keys.is_empty() && health.etcd_clusters().filter(|name| health.needs_restore(name)).all(would_run)
}

/// Names them before the advice to restore, with the commands that tag them again if that is enough.
pub fn before(restore: Advice, context: &Context, cluster: &AuditedCluster) -> Advice {
    let all = volumes(context, cluster);
    if all.is_empty() {
        return restore;
    }
    let commands = all.iter().filter(|one| one.was_only).map(|Untagged { volume, last, .. }| {
        let mut tags = (*last.tags).clone();
        tags.retain(|key, _| is_needed_by_kops(key) || context.settings.is_service_tag(key));
        create_tags(context.shell, [&volume.id], &tags)
    });
    let named = list(all.iter().map(|one| format!("{} ({})", one.volume.id, one.key)));
    let mut found = advice!("These volumes still exist, but have lost their tags: {named}.");
    for key in all.iter().filter(|one| !one.was_only).map(|one| one.key).dedup() {
        found = found.and(format!("{key} had several volumes, so one of them may have old data."));
    }
    if !are_enough(context, cluster) {
        return found.and("Adding their tags again isn't enough to start etcd safely.").then(restore);
    }
    let tag = "Unless that was on purpose, add the tags again, so that etcd starts with its newest data:";
    found.and(tag).commands(commands).then("Otherwise:").and(restore)
}

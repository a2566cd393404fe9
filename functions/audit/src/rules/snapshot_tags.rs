//! The rule about the tags of snapshots.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::dlm::{our_schedule, pairs};
use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::TAKEN_TOGETHER;
use etcd_backup_core::cluster::tags::{
    CLUSTER, CLUSTER_OWNED, ETCD, NAME, ROLE_MASTER, Tags, parse_members, volume_name,
};
use etcd_backup_core::cluster::{Snapshot, Volume, WrongTags, create_tags, delete_tags, has_etcd_tag};
use etcd_backup_core::format::{sanitize, short_list};
use etcd_backup_core::ids::{ClusterName, MemberKey};
use itertools::Itertools;
use jiff::Timestamp;

use super::deadlines::{has_effect, with_effect};
use super::rule::{EC2, Rule};
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::{Finding, Kind, described};
use crate::model::source::Source::Dlm;
use crate::track::Context;

/// How many snapshots a message names.
const NAMED_MAX: usize = 3;
/// How many snapshots a command tags (EC2 API reference, `CreateTags`). The next audit has the rest.
const TAGGED_MAX: usize = 1_000;

pub fn rules() -> Vec<Rule> {
    vec![
        Rule::of_all(Kind::SnapshotTagWrong, EC2, snapshot_tag_wrong).cleared_with(&[Dlm]).hidden_if(has_effect),
        Rule::of_cluster(Kind::SnapshotTagWrong, EC2, snapshots_disowned),
    ]
}

/// Checks the tags of the snapshots that our DLM policy took of each volume.
///
/// The snapshots of a cluster that need the same tags have one finding.
fn snapshot_tag_wrong(context: &Context) -> Vec<Finding> {
    let mut causes: BTreeMap<(Option<ClusterName>, Vec<String>), Vec<_>> = BTreeMap::new();
    for volume in context.account.etcd_volumes() {
        for (snapshot, right) in snapshot_corrections(context, volume) {
            let cluster = volume.tags.owner().map(|(cluster, _)| cluster);
            let keys = right.keys().cloned().collect();
            causes.entry((cluster, keys)).or_default().push((volume, snapshot, right));
        }
    }
    let findings = causes.into_iter().map(|((cluster, keys), found)| {
        let snapshots = found.iter().map(|(volume, snapshot, _)| format!("{} of {}", snapshot.id, described(volume)));
        let message = format!(
            "The tag {} is missing or wrong on these snapshots: {}.",
            sanitize(&keys.join(" and ")),
            short_list(snapshots, NAMED_MAX)
        );
        let finding = Finding::warning(Kind::SnapshotTagWrong, message, how_to_tag(context, &found))
            .with_cause(Cause::tag_keys(keys));
        let hidden = found.iter().filter(|(_, snapshot, _)| is_new_and_hidden(context, snapshot));
        let finding = with_effect(finding, context, hidden.map(|(volume, ..)| *volume).dedup());
        match (found.iter().map(|(volume, ..)| *volume).all_equal_value(), &cluster) {
            (Ok(volume), _) => finding.of_volume(volume),
            (_, Some(cluster)) => finding.of_cluster(cluster),
            _ => finding,
        }
    });
    findings.collect()
}

/// Promised snapshots that no longer count for the member that the ledger has, even if their volume is gone.
fn snapshots_disowned(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let name = &cluster.name;
    let promised = context
        .tracked(cluster)
        .ledger
        .promised(context.now)
        .filter_map(|(id, key)| Some((context.snapshot(id)?, key)));
    let mut disowned = promised.filter(|(snapshot, key)| !snapshot.counts_for(name, key)).collect_vec();
    if disowned.is_empty() {
        return None;
    }
    // `snapshot_tag_wrong` has some of them.
    let corrections = cluster.volumes().flat_map(|volume| snapshot_corrections(context, volume));
    let corrected = BTreeSet::from_iter(corrections.filter(|(one, _)| !one.is_found()).map(|(one, _)| &one.id));
    disowned.retain(|(snapshot, _)| !corrected.contains(&snapshot.id));
    let by_fix = disowned.iter().map(|(one, key)| (tags_for_member(cluster, one, key), &one.id)).into_group_map();
    let keys = by_fix.keys().flat_map(|(right, foreign)| right.keys().chain(foreign)).cloned().sorted().dedup();
    let cause = Cause::tag_keys(keys);
    let commands = by_fix.into_iter().sorted().flat_map(|((right, foreign), mut ids)| {
        ids.truncate(TAGGED_MAX);
        let delete = (!foreign.is_empty()).then(|| delete_tags(context.shell, &ids, &foreign));
        delete.into_iter().chain((!right.is_empty()).then(|| create_tags(context.shell, &ids, &right)))
    });
    let message = format!(
        "A restore of {name} no longer finds these snapshots for their member, because their tags were changed: {}.",
        short_list(disowned.iter().map(|(snapshot, key)| format!("{} of {key}", snapshot.id)), NAMED_MAX)
    );
    let next_step = advice!("Correct their tags:").commands(commands);
    (!disowned.is_empty()).then(|| Finding::warning(Kind::SnapshotTagWrong, message, next_step).with_cause(cause))
}

/// The tags that a snapshot needs to count for a member, and the keys of those that it must lose.
fn tags_for_member(cluster: &AuditedCluster, snapshot: &Snapshot, key: &MemberKey) -> (Tags, Vec<String>) {
    let (name, tags) = (&cluster.name, &snapshot.tags);
    let (etcd, owned) = (format!("{ETCD}{}", key.etcd_cluster), format!("{CLUSTER_OWNED}{name}"));
    let is_foreign = |(tag, value): &(&String, &String)| {
        tag.starts_with(ETCD) && **tag != etcd || tag.starts_with(CLUSTER_OWNED) && **tag != owned && *value == "owned"
    };
    let foreign = tags.iter().filter(is_foreign).map(|(tag, _)| tag.clone()).collect();
    let mut right = Tags::from([(CLUSTER.to_owned(), name.to_string())]);
    if tags.get(&etcd).and_then(|value| parse_members(value)).is_none_or(|(member, _)| member != key.member) {
        let members = cluster.health.members(&key.etcd_cluster).iter().map(|one| &one.key.member);
        right.insert(etcd, format!("{}/{}", key.member, members.chain([&key.member]).sorted().dedup().join(",")));
    }
    if tags.get(NAME).is_some_and(|own| own.contains(".etcd-")) {
        right.insert(NAME.to_owned(), volume_name(name, key));
    }
    right.retain(|tag, value| tags.get(tag) != Some(value));
    (right, foreign)
}

/// Whether wrong tags keep a volume's new snapshot from counting for its member.
pub fn tags_hide_snapshot(context: &Context, volume: &Volume) -> bool {
    // DLM copies the volume's tags, and nobody finds a snapshot with wrong ones.
    is_member_unclear(volume)
        || snapshot_corrections(context, volume).iter().any(|(snapshot, _)| is_new_and_hidden(context, snapshot))
}

fn is_new_and_hidden(context: &Context, snapshot: &Snapshot) -> bool {
    snapshot.started >= context.due_run && !snapshot.is_found()
}

/// Whether a volume's tags are malformed, or contradict each other or its `Name`.
fn is_member_unclear(volume: &Volume) -> bool {
    let Some(Ok(membership)) = volume.tags.membership() else {
        return has_etcd_tag(&volume.tags);
    };
    volume.tags.owner() != Some((membership.cluster.clone(), membership.key.clone()))
}

/// A volume's snapshots whose tags should be corrected, newest first, and the right values.
///
/// Other people's schedules may add other tags. So their snapshots only count if no restore finds them and the schedule
/// is gone, as when a migration has renamed it. Test: `tags_of_snapshots_from_other_schedules`.
fn snapshot_corrections<'a>(context: &'a Context, volume: &Volume) -> Vec<(&'a Snapshot, Tags)> {
    let Some(policy) = context.account.adopted_policy() else {
        return Vec::new();
    };
    // First the volume's tags must be corrected, because DLM copies them.
    if is_member_unclear(volume) || has_changed_member(context, volume) {
        return Vec::new();
    }
    let is_ours = |one: &Snapshot| context.schedules.iter().any(|schedule| one.schedule() == Some(schedule.name));
    let is_gone = |schedule: &str| our_schedule(policy.details.schedules(), schedule).is_none();
    let is_checked = |one: &Snapshot| is_ours(one) || (one.schedule().is_some_and(is_gone) && !one.is_found());
    let checked = context.taken_of(&volume.id).iter().filter(|one| one.started <= context.now && is_checked(one));
    let mut seen_schedules = BTreeSet::new();
    let mut corrections = Vec::new();
    for (index, &snapshot) in checked.sorted_by_key(|one| one.started).rev().enumerate() {
        let (is_newest, is_found) = (index == 0, snapshot.is_found());
        let is_newest_of_schedule = seen_schedules.insert(snapshot.schedule());
        if !is_found && may_have_been_unused(context, volume, snapshot.started) {
            continue;
        }
        let mut right = tags_to_copy(volume, snapshot);
        if is_found && !is_newest {
            // Don't overwrite its member, or a `Name` such as "before the upgrade". The role tag is never such a label.
            let would_overwrite = |key: &str| key.starts_with(ETCD) || snapshot.tags.contains_key(key);
            right.retain(|key, _| key == ROLE_MASTER || !would_overwrite(key));
        }
        // The setting may have had other tags when an earlier snapshot was taken.
        if is_ours(snapshot) && is_newest_of_schedule && policy.modified <= snapshot.started {
            let added = context.settings.tags_to_add.iter();
            right.extend(added.filter(|(key, value)| snapshot.tags.get(key) != Some(value)).cloned());
        }
        if !right.is_empty() {
            corrections.push((snapshot, right));
        }
    }
    corrections
}

/// Those of kops's four tags in which a snapshot differs from its volume, if the volume's value is the right one.
fn tags_to_copy(volume: &Volume, snapshot: &Snapshot) -> Tags {
    // kops's other tags aren't compared, because an upgrade adds them to the volume.
    let is_compared = |key: &str| [CLUSTER, NAME, ROLE_MASTER].contains(&key) || key.starts_with(ETCD);
    let member = |value| parse_members(value).map(|(member, _)| member);
    let mut right = Tags::new();
    for (key, value) in volume.tags.iter().filter(|(key, _)| is_compared(key)) {
        // The volume may be the one that is wrong, and its mistake must not be copied to a good snapshot.
        let is_copied = match snapshot.tags.get(key) {
            Some(own) if own == value => false,
            // The list of members may have changed since, and `--copy` needs the snapshot's own.
            Some(own) if key.starts_with(ETCD) && member(own) == member(value) => false,
            // A schedule may have added another cluster's name. With the etcd tag, this would become that one's backup.
            Some(_) if key != NAME && !snapshot.is_found() => fit_together(&volume.tags),
            Some(_) => fit_together(&volume.tags) && !fit_together(&snapshot.tags),
            None if key == NAME || key == ROLE_MASTER => fit_together(&volume.tags),
            None => true, // `is_member_unclear` has checked the cluster and the etcd tag.
        };
        if is_copied {
            right.insert(key.clone(), value.clone());
        }
    }
    right
}

/// Whether a volume may have been out of use at a time, because its member had another one then or later.
///
/// With its snapshot of that time tagged, a plan could take the data that a restore by hand has discarded.
/// Test: `test_no_command_brings_back_the_data_that_a_restore_by_hand_has_discarded`.
fn may_have_been_unused(context: &Context, volume: &Volume, at: Timestamp) -> bool {
    let of_member = volume.tags.owner().and_then(|(name, key)| Some(context.clusters.get(&name)?.snapshots_of(&key)));
    let mut of_others = of_member.into_iter().flatten().filter(|other| other.volume_id != volume.id);
    of_others.any(|other| other.started + TAKEN_TOGETHER >= at)
}

/// Whether the tags of a volume or snapshot show no mistake by themselves.
fn fit_together(tags: &Tags) -> bool {
    WrongTags::find(tags, Vec::new(), &Tags::new()).is_none()
}

/// Whether a volume names another member or cluster than its newest snapshot whose tags fit together.
///
/// With the volume's tags, a restore would no longer find a snapshot for the member whose data it has.
fn has_changed_member(context: &Context, volume: &Volume) -> bool {
    let newest_first = context.taken_of(&volume.id).iter().sorted_by_key(|one| one.started).rev();
    let before = newest_first.filter(|one| fit_together(&one.tags)).find_map(|one| one.tags.owner());
    before.is_some() && before != volume.tags.owner()
}

/// How to correct the tags. If the DLM policy doesn't add them, it comes first.
fn how_to_tag(context: &Context, found: &[(&Volume, &Snapshot, Tags)]) -> Advice {
    let policy = context.account.adopted_policy();
    let mut schedules =
        context.schedules.iter().filter_map(|schedule| our_schedule(policy?.details.schedules(), schedule.name));
    let is_policy_wrong = schedules.any(|schedule| {
        let added = pairs(schedule.tags_to_add());
        let wanted = &context.settings.tags_to_add;
        schedule.copy_tags() != Some(true) || !wanted.iter().all(|tag| added.contains(tag))
    });
    let by_tags = found.iter().map(|(_, one, tags)| (tags, one.id.as_str())).into_group_map().into_iter().sorted();
    let commands = by_tags.map(|(tags, ids)| create_tags(context.shell, ids.iter().take(TAGGED_MAX), tags));
    if is_policy_wrong {
        return advice!("The DLM policy doesn't add these tags. Correct it first:")
            .command(context.shell.converge())
            .then("Then tag the snapshots:")
            .commands(commands);
    }
    advice!("Tag the snapshots:").commands(commands)
}

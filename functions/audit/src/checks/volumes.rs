//! The checks of volumes, and advice on how to replace those that are lost.

use std::collections::BTreeSet;

use etcd_backup_core::backup::{Backup, Verdict};
use etcd_backup_core::cluster::{Snapshot, Volume, VolumeState};
use etcd_backup_core::command::Command;
use etcd_backup_core::corrections::{
    WrongTags, create_tags, delete_tags, keep_volume, member_tag_keys,
};
use etcd_backup_core::event::Action;
use etcd_backup_core::ids::{MAIN, MemberKey};
use etcd_backup_core::schedule::utc;
use etcd_backup_core::tags::{Tags, owner};
use etcd_backup_core::text::NO_KOPS;
use itertools::Itertools;

use super::described;
use crate::ClusterSummary;
use crate::account::Context;
use crate::alert::backups;
use crate::cluster::{ClusterBackups, Loss};
use crate::finding::{Finding, Kind};

pub fn volume_missing(context: &Context, cluster: &ClusterBackups) -> Vec<Finding> {
    let (name, etcd, losses) = (&cluster.name, &cluster.etcd, cluster.losses());
    if !cluster.exists(context.now) {
        return Vec::new();
    }
    let next_step = if losses.iter().all(|loss| loss.has_quorum) && !losses.is_empty() {
        create_blank_volumes(context, cluster, &losses)
    } else {
        restore(context, cluster)
    };
    let finding =
        |message: String| Finding::new(Kind::VolumeMissing, message, &next_step).of_cluster(name);
    if losses.is_empty() {
        let emptied = emptied(context, cluster).map(finding);
        return Vec::from_iter(emptied.map(|finding| finding.of_etcd_cluster(&MAIN.into())));
    }
    if etcd.volumes.is_empty() {
        let backups = backups(&ClusterSummary::new(cluster, context.now));
        let message = format!("{name} has no etcd volumes any more. It has {backups}.");
        return vec![finding(message)];
    }
    let mut findings = Vec::new();
    for loss in &losses {
        let etcd_cluster = &loss.etcd_cluster;
        if cluster.volumes_of(etcd_cluster.as_str()).is_empty() {
            let message = format!("The etcd cluster {etcd_cluster} of {name} has no volumes.");
            findings.push(finding(message).of_etcd_cluster(etcd_cluster));
            continue;
        }
        for key in &loss.members {
            let message = match etcd.volumes.get(key).map(|failed| &failed[0].id) {
                Some(id) => format!("{id}, the volume of {key} of {name}, has failed."),
                None => format!("{key} of {name} has no volume."),
            };
            findings.push(finding(message).of_member(key));
        }
    }
    findings
}

/// Finds out whether blank volumes have taken the place of those with the data.
fn emptied(context: &Context, cluster: &ClusterBackups) -> Option<String> {
    let (etcd, volumes) = (&cluster.etcd, cluster.volumes_of(MAIN));
    let snapshots = etcd.snapshots.iter().filter(|(key, _)| key.is_main());
    let snapshots = Vec::from_iter(snapshots.flat_map(|(_, all)| all).copied());
    let blank = volumes
        .iter()
        .filter(|volume| appears_blank(cluster, volume, &snapshots));
    let blank = BTreeSet::from_iter(blank.map(|volume| &volume.id));
    let with_data = snapshots
        .iter()
        .filter(|snapshot| !blank.contains(&snapshot.volume_id));
    let latest = with_data.max_by_key(|snapshot| snapshot.started)?;
    let mut existing = context.account.volumes.iter();
    let is_lost = volumes.iter().all(|volume| volume.created > latest.started)
        && !existing.any(|volume| volume.id == latest.volume_id)
        && cluster.restored_at() < Some(latest.started);
    is_lost.then(|| {
        format!(
            "All volumes of {MAIN} of {} are new, and those with the data are gone. The latest snapshot is from {}.",
            cluster.name,
            utc(latest.started)
        )
    })
}

/// Whether the snapshots of a volume don't show that it has data. DLM takes snapshots of blank volumes, too.
fn appears_blank(cluster: &ClusterBackups, volume: &Volume, snapshots: &[&Snapshot]) -> bool {
    let mut own = snapshots
        .iter()
        .filter(|found| found.volume_id == volume.id);
    let verdicts = own
        .clone()
        .filter_map(|found| cluster.verdict(&Backup::of_snapshot(found).id));
    let verdicts = Vec::from_iter(verdicts);
    if verdicts.is_empty() {
        // The latest check has seen the volume, and only the next one can read its snapshots.
        let checked_at = cluster.check.as_ref().map(|check| check.began_at);
        return checked_at > Some(volume.created)
            && own.all(|found| checked_at < Some(found.started));
    }
    !verdicts
        .iter()
        .any(|found| matches!(found, Verdict::Good(_)))
}

/// What to do if an etcd cluster has lost most of its volumes.
fn restore(context: &Context, cluster: &ClusterBackups) -> String {
    let name = &cluster.name;
    let unless = if cluster.etcd.volumes.is_empty() {
        ", unless it was deleted on purpose (then this finding ends 4 days after the last snapshot)"
    } else {
        ""
    };
    format!(
        "Restore the cluster{unless}. Until that is done, {NO_KOPS}, because they would create blank volumes. First see what a \
         restore would do:\n{}",
        context.command(Action::Plan, name)
    )
}

/// What to do if most volumes of each etcd cluster are left, so that etcd still works.
fn create_blank_volumes(context: &Context, cluster: &ClusterBackups, losses: &[Loss]) -> String {
    let (name, volumes) = (&cluster.name, &cluster.etcd.volumes);
    let lost: Vec<&MemberKey> = losses.iter().flat_map(|loss| &loss.members).collect();
    let mut steps = String::new();
    for failed in lost.iter().filter_map(|key| volumes.get(*key)).flatten() {
        steps += &format!(
            "Remove the tags of {}, because kops takes it for a working volume:\n{}\n",
            failed.id,
            remove_from_cluster(context, failed)
        );
    }
    steps += &format!(
        "Create blank volumes, with terraform apply if Terraform manages them. etcd fills them from the other members:\n{}\n",
        Command::kops_update(name)
    );
    let of_same_master = |key: &MemberKey| lost.iter().any(|lost| lost.member == key.member);
    let volumes = volumes.iter().filter(|(key, _)| of_same_master(key));
    let attachments = volumes.flat_map(|(_, volumes)| volumes);
    let attachments = attachments.filter_map(|volume| volume.attachment.as_ref());
    let masters = attachments.map(|attachment| &attachment.instance);
    let masters: BTreeSet<_> = masters.chain(&cluster.idle_masters).collect();
    if !masters.is_empty() {
        steps += "Then replace the master that had the lost volume. If there are several, wait until a new one is Ready before you \
             terminate the next:\n";
    }
    for master in masters {
        steps += &format!("{}\n", context.commands.terminate([master]));
    }
    steps += &format!(
        "If etcd doesn't fill a blank volume within 10 minutes, which happens before kops 1.35.2, restore the cluster:\n{}",
        context.command(Action::Plan, name)
    );
    steps
}

/// The command after which masters, kops and DLM don't find a volume any more.
fn remove_from_cluster(context: &Context, volume: &Volume) -> Command {
    delete_tags(
        context.commands,
        &volume.id,
        &member_tag_keys(volume, context.settings),
    )
}

pub fn volume_would_be_deleted(context: &Context, volume: &Volume) -> Option<Finding> {
    let attachment = volume.attachment.as_ref()?;
    if !attachment.delete_on_termination {
        return None;
    }
    let message = format!(
        "EC2 deletes {} together with its master {}, for example when somebody replaces the master.",
        described(volume),
        attachment.instance
    );
    let next_step = format!(
        "Change that:\n{}",
        keep_volume(context.commands, attachment)
    );
    Some(Finding::new(Kind::VolumeWouldBeDeleted, message, next_step).of_volume(volume))
}

pub fn volume_duplicated(context: &Context, cluster: &ClusterBackups) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (key, volumes) in &cluster.etcd.volumes {
        if volumes.len() == 1 {
            continue;
        }
        let mut described = volumes.iter().map(|volume| {
            let (id, created) = (&volume.id, utc(volume.created));
            match &volume.attachment {
                Some(to) => format!("{id} (attached to {}, created {created})", to.instance),
                None => format!("{id} (not attached, created {created})"),
            }
        });
        let message = format!(
            "{key} of {} has several volumes: {}. Its master may attach any of them.",
            cluster.name,
            described.join(", ")
        );
        let mut next_step = format!(
            "Keep the volume of {key} with the right data, which is usually the attached one. If you keep another one, \
             terminate the master afterwards."
        );
        for kept in volumes
            .iter()
            .filter(|volume| volume.state != VolumeState::Error)
        {
            let others = volumes.iter().filter(|volume| volume.id != kept.id);
            let mut commands = others.map(|volume| remove_from_cluster(context, volume));
            next_step += &format!("\nTo keep {}:\n{}", kept.id, commands.join(" && "));
        }
        let finding = Finding::new(Kind::VolumeDuplicated, message, next_step);
        findings.push(finding.of_cluster(&cluster.name).of_member(key));
    }
    findings
}

pub fn volume_not_targeted(context: &Context, volume: &Volume) -> Option<Finding> {
    if context.settings.targets(&volume.tags) {
        return None;
    }
    let targets = &context.settings.target_tags;
    let mut names = targets.iter().map(|(key, value)| format!("{key}={value}"));
    let message = format!(
        "DLM takes no snapshots of {}, because it lacks the tag {}.",
        described(volume),
        names.join(" or ")
    );
    // kops removes tags that it doesn't write itself.
    let others = tags_of_others(context, volume);
    let is_usual = |(key, value): &&(String, String)| {
        let mut tags = others.iter();
        tags.any(|tags| tags.get(key) == Some(value))
    };
    let next_step = match context.settings.neutral_target_tags().find(is_usual) {
        Some(tag) => {
            let command = create_tags(context.commands, [&volume.id], &[tag.clone()].into());
            format!("Correct the volume's tags:\n{command}")
        }
        None => {
            "Add a tag that all etcd volumes have to the stack's parameter TargetTags.".to_owned()
        }
    };
    Some(Finding::new(Kind::VolumeNotTargeted, message, next_step).of_volume(volume))
}

/// The tags of the cluster's other etcd volumes.
fn tags_of_others<'a>(context: &'a Context, volume: &Volume) -> Vec<&'a Tags> {
    let cluster = owner(&volume.tags).and_then(|(name, _)| context.clusters.get(&name));
    let volumes = cluster.into_iter().flat_map(ClusterBackups::volumes);
    let others = volumes.filter(|other| other.id != volume.id);
    others.map(|other| &other.tags).collect()
}

pub fn volume_tag_wrong(context: &Context, volume: &Volume) -> Option<Finding> {
    let others = tags_of_others(context, volume);
    let wrong = WrongTags::find(&volume.tags, others)?;
    let (problem, next_step) = (
        wrong.problem(),
        wrong.next_step(&volume.id, context.commands),
    );
    let message = format!(
        "Masters or kops may not find {}: {problem}.",
        described(volume)
    );
    Some(Finding::new(Kind::VolumeTagWrong, message, next_step).of_volume(volume))
}

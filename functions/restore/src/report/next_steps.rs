//! What people should do before, during and after a restore.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::cluster::tags::volume_name;
use etcd_backup_core::cluster::{create_tags, is_quorum};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::format::{NO_KOPS, list, sanitize};
use etcd_backup_core::ids::{BackupId, MAIN, MemberKey, VolumeId};
use etcd_backup_core::restore::{Drift, Hold, IDLE_MAX, MovedVolume, Plan, Restore, Stage};
use etcd_backup_core::shell::{Shell, ShellCommand};
use etcd_backup_core::state::{ClusterState, VolumeFault};
use etcd_backup_core::state_store::Deletion;
use jiff::SignedDuration;

use super::Report;

/// For this time after its start, a cancelled restore is offered again with its options. The newest backup may have the
/// state that the person wanted to leave. But after a later loss, an old `--at` would discard weeks of changes.
const OFFERED_AGAIN_WITHIN: SignedDuration = SignedDuration::from_hours(24);

/// A sentence, and the command that applies a plan or resumes a restore, unless the caller is about to do that.
fn offer_to_apply(sentence: &str, command: Advice, shell: &Shell) -> Advice {
    if shell.will_apply { advice!("{sentence}.") } else { advice!("{sentence}:").command(command) }
}

/// The steps after a plan that can be applied.
pub fn of_plan(plan: &Plan, state: &ClusterState, shell: &Shell) -> Vec<Advice> {
    if let ClusterState::Deleted(deletion) = state {
        return vec![after_deletion(deletion, plan, shell)];
    }
    let mut steps = Vec::new();
    if plan.event.wants_newest() {
        // These come before the backup below. If a namespace was deleted, the next plan would otherwise lack it.
        steps.extend(other_remedies(plan, state, shell));
    }
    if plan.has_old_data && plan.event.wants_newest() {
        steps.push(
            advice!(
                "The old volumes may have newer data. If you have just taken a backup, skip this step. Otherwise, \
                 to keep that data, first take a backup, and then plan again:"
            )
            .command(shell.etcd_backup("backup", plan.cluster())),
        );
    }
    steps.extend(kept_tags(plan));
    if plan.hold == Some(Hold::UnreadBackups) {
        steps.push(
            "Newer backups may exist. To lose less, first solve the warning's cause, and then plan again.".into(),
        );
    }
    let is_rollback = plan.event.named_restore().is_some();
    if matches!(state, ClusterState::InUse { .. }) && !plan.event.wants_newest() && !is_rollback {
        // Their next sync would repeat a deletion. The restore also undoes the `Retain` that has saved a pod's disk.
        steps.push(
            "If Argo CD or Flux has made the mistake, pause it, and revert the wrong commit in Git. Restore to just \
             before the wrong commit reached the deployed branch. If you only sync by hand, restore to \
             just before you synced that commit. \
             The restore may end the pause, and resume a sync that had begun."
                .into(),
        );
    }
    steps.push("Pause kops and Terraform until the restore has ended.".into());
    let apply = Event::with_id(Action::Restore, plan.cluster(), &plan.id).command(shell);
    steps.push(offer_to_apply("Apply this plan within an hour. All changes since the backup are lost", apply, shell));
    steps
}

/// The steps that may lead to a better remedy than a restore.
///
/// There are none unless each etcd cluster has the volumes for a quorum, attached or not.
fn other_remedies(plan: &Plan, state: &ClusterState, shell: &Shell) -> Vec<Advice> {
    // A plain "don't restore" would be false for an emptied etcd, and for a runbook's last resort.
    let audit_first = |why: &str| {
        advice!("{why} Unless the audit or a runbook has sent you here, audit first:")
            .command(shell.audit(Some(plan.cluster())))
            .then("The audit can say OK while etcd is down or empty, so also read the runbook.")
            .topic("lost-cluster")
    };
    let still_exist = "The volumes of main still exist, so a restore may not help.";
    match state {
        _ if !plan.lost_etcd_clusters.is_empty() => Vec::new(),
        ClusterState::InUse { volumes, .. } => {
            let lacking = list(members_without(volumes, plan));
            let may_lack =
                format!("{lacking} may lack a working volume. That alone needs no restore while kubectl works.");
            let undo = advice!("If only some namespaces or objects were added, changed or deleted, undo that instead.");
            vec![audit_first(if lacking.is_empty() { still_exist } else { &may_lack }), undo.topic("undo-a-deletion")]
        }
        ClusterState::NoQuorum(down) if down.values().all(|fault| *fault == VolumeFault::Detached) => {
            vec![audit_first(still_exist)]
        }
        _ => Vec::new(),
    }
}

/// The members of `main` that have none of these volumes.
fn members_without<'a>(volumes: &BTreeSet<VolumeId>, plan: &'a Plan) -> Vec<&'a MemberKey> {
    // The plan may also have members that kops has removed. They get no new volume.
    let current = plan.members.iter().filter(|(key, member)| key.is_main() && member.new.is_some());
    current.filter(|(_, member)| !member.old.iter().any(|id| volumes.contains(id))).map(|(key, _)| key).collect()
}

/// The steps for the latest restore of a record.
pub fn of_restore(restore: &Restore, state: Option<&ClusterState>, report: Report) -> Vec<Advice> {
    let Report { shell, now, .. } = report;
    if let Some(ClusterState::Deleted(deletion)) = state {
        return vec![after_deletion(deletion, &restore.plan, shell)];
    }
    let keeps_options = restore.stage == Stage::Cancelled && now < restore.started_at + OFFERED_AGAIN_WITHIN;
    let new_plan = if keeps_options { restore.plan.event.command(shell) } else { shell.plan(restore.plan.cluster()) };
    let is_in_use = state.is_some_and(|state| restore.is_in_use(state));
    let needs_restore = match state {
        Some(ClusterState::Lost | ClusterState::BetweenVolumes { .. }) => true,
        // If a restore is done, detached volumes are no reason for another restore. Its warnings name the cause.
        Some(ClusterState::NoQuorum(down)) => {
            let members = restore.plan.members_of(&MAIN.into()).count();
            let useless = down.values().filter(|fault| **fault != VolumeFault::Detached).count();
            restore.stage != Stage::Done || !is_quorum(members.saturating_sub(useless), members)
        }
        Some(ClusterState::Unknown(_)) => restore.stage != Stage::Done && restore.has_touched_cluster,
        _ => false,
    };
    match restore.stage {
        // The later restore has its record elsewhere. The cluster is down for a while even if all goes well.
        Stage::Replaced if now < restore.stage_began_at + IDLE_MAX && state != Some(&ClusterState::Lost) => vec![
            advice!(
                "Another restore is at work, unless it has ended since. Look first, and ask who has begun it, before \
                 you start a third one. To see the state of the cluster:"
            )
            .command(shell.etcd_backup("status", restore.plan.cluster())),
        ],
        Stage::Done | Stage::Cancelled | Stage::Replaced if needs_restore => {
            vec![advice!("Apply a new plan, unless somebody has done that. Until then, {NO_KOPS}:").command(new_plan)]
        }
        // Its steps would import volumes into Terraform that another restore has replaced, or may have replaced.
        Stage::Done if report.is_replaced => Vec::new(),
        Stage::Done if !is_in_use && matches!(state, Some(ClusterState::InUse { .. })) => Vec::new(),
        Stage::Done => after_restore(restore, shell),
        Stage::Cancelled if is_in_use => after_restore(restore, shell),
        Stage::Cancelled => {
            vec![advice!("If you still want to restore the cluster, make a new plan:").command(new_plan)]
        }
        Stage::Replaced => Vec::new(),
        _ if restore.cancelled.is_some() => Vec::new(),
        _ if is_in_use && restore.problem.is_none() => {
            let mut steps = vec![advice!("Resume the restore, so that it can finish. Until then, {NO_KOPS}.")];
            steps.extend(after_restore(restore, shell));
            steps
        }
        _ => during_restore(restore, state, shell),
    }
}

fn after_deletion(deletion: &Deletion, plan: &Plan, shell: &Shell) -> Advice {
    deletion.next_step(plan.cluster(), shell).topic("deleted-cluster")
}

fn during_restore(restore: &Restore, state: Option<&ClusterState>, shell: &Shell) -> Vec<Advice> {
    let command = |name| shell.etcd_backup(name, restore.plan.cluster());
    let mut steps = vec![advice!("Until it is done, {NO_KOPS}.")];
    let may_have_newer_data = match restore.stage {
        Stage::CreatingVolumes => matches!(state, Some(ClusterState::InUse { .. })),
        Stage::ReplacingControlPlane => true,
        _ => false,
    };
    if may_have_newer_data && restore.problem.is_some() {
        steps.push(
            advice!(
                "If the API server still works, resuming loses the changes since the backup. To keep them, first take \
                 a new backup, and then apply a new plan instead:"
            )
            .command(command("backup")),
        );
    } else if may_have_newer_data && state.is_some() {
        steps.push("When it resumes, all changes since the backup are lost.".into());
    }
    // This comes after the step above, which says what resuming loses.
    if restore.problem.is_some() {
        let resume = shell.resume(restore.plan.cluster(), restore.id());
        steps.push(offer_to_apply("Solve the problem within two hours. Then resume the restore", resume, shell));
    }
    if !restore.has_touched_cluster {
        steps.push(advice!("To end it without changing the cluster:").command(command("cancel")));
    }
    steps
}

fn after_restore(restore: &Restore, shell: &Shell) -> Vec<Advice> {
    let plan = &restore.plan;
    let cluster = restore.plan.cluster();
    let mut steps = vec![
        advice!("Check that the control-plane nodes are ready:").command(ShellCommand::new("kubectl get nodes")),
        terraform_step(restore),
    ];
    if plan.event.copy {
        steps.push(
            advice!("Replace the other nodes, because they ignore changes until etcd's revision is as high as before:")
                .command(
                    ShellCommand::new("kops rolling-update cluster")
                        .option("--name", cluster)
                        .words("--instance-group-roles Node --cloudonly --node-interval 3m --force --yes"),
                ),
        );
    }
    steps.extend(repairs(&restore.drift, shell));
    steps.extend(dropped_tags(restore, shell));
    steps.extend(kept_tags(plan));
    let members = plan.members.keys();
    let left_out = list(members.filter(|key| !restore.volumes.contains_key(key)));
    if !left_out.is_empty() {
        steps.push(advice!("If the cluster should have {left_out} again:").command(ShellCommand::kops_update(cluster)));
    }
    // A rollback to blank volumes would be refused.
    if plan.has_old_data && restore.rollback.values().any(Option::is_some) {
        let back = Event {
            backup: Some(BackupId::Restore(plan.id.clone())),
            copy: plan.event.copy,
            ..Event::new(Action::Plan, cluster)
        };
        steps.push(advice!("To go back to the state from before this restore:").command(back.command(shell)));
    }
    if shell.is_local && plan.is_other_cluster {
        let of_stack = Shell { is_local: false, state: None, ..shell.clone() };
        steps.push(
            advice!("If there is a stack, tell it that the cluster has this data on purpose:")
                .command(of_stack.etcd_backup("accept", cluster)),
        );
    }
    steps
}

fn kept_tags(plan: &Plan) -> Option<Advice> {
    (!plan.kept_tags.is_empty()).then(|| {
        advice!(
            "Without kops's spec, the new volumes also get these tags: {}. If a tag is a mark for deletion, remove it \
             from the new volumes right after the restore.",
            list(plan.kept_tags.iter().map(|key| sanitize(key)))
        )
    })
}

/// One command for each tag, so that a person can leave out a line.
fn dropped_tags(restore: &Restore, shell: &Shell) -> Option<Advice> {
    let mut volumes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (key, new) in restore.plan.new_volumes() {
        for tag in &new.dropped_tags {
            volumes.entry(tag).or_default().push(restore.new_volume(key));
        }
    }
    let commands = volumes.into_iter().filter_map(|((key, value), ids)| {
        let ids = Vec::from_iter(ids.into_iter().flatten());
        (!ids.is_empty()).then(|| create_tags(shell, ids, &[(key.clone(), value.clone())].into()))
    });
    let commands = Vec::from_iter(commands);
    (!commands.is_empty()).then(|| {
        advice!(
            "Add those tags of the old volumes that you need, such as Terraform's default_tags or an exemption from a \
             clean-up. Leave out any mark for deletion:"
        )
        .commands(commands)
    })
}

/// What to do about nodes and volumes that have changed since the backup.
fn repairs(drift: &Drift, shell: &Shell) -> Vec<Advice> {
    let unknown_nodes = &drift.unknown_nodes;
    let moved = &drift.moved_volumes;
    let created = &drift.created_volumes;
    let deleted = &drift.deleted_volumes;
    let mut steps = Vec::new();
    if !unknown_nodes.is_empty() {
        let more = unknown_nodes.total - unknown_nodes.items.len();
        let more =
            (more > 0).then(|| format!("There are {more} more: all instances that kubectl get nodes doesn't list."));
        steps.push(
            advice!(
                "These nodes were launched since the backup, so the cluster doesn't know them. Replace them, or \
                 restart their kubelet:"
            )
            .command(shell.terminate(&unknown_nodes.items))
            .then(more),
        );
    }
    if !moved.is_empty() {
        steps.push(
            advice!(
                "These volumes of pods have moved since the backup. Detach them, so that Kubernetes attaches them \
                 again. Do this only once, because they are in use afterwards:"
            )
            .then(moved.lines(|volume| detach(volume, shell))),
        );
    }
    if !deleted.is_empty() {
        steps.push(advice!(
            "These volumes of pods were deleted, or are in another Region or account, so their pods can't start. \
             Create them again from your own snapshots. Or, if no other cluster uses them, delete their claims:\n{}",
            deleted.lines(|(id, name)| format!("  {id} of the PersistentVolume {name}"))
        ));
    }
    if !created.is_empty() {
        steps.push(advice!(
            "These volumes of pods were created since the backup, so the cluster doesn't know them, and their claims \
             would get blank volumes. To keep the data, first create a PersistentVolume for each:\n{}",
            created.lines(|(id, claim)| match claim {
                Some(claim) => format!("  {id} of the claim {claim}"),
                None => format!("  {id}"),
            })
        ));
    }
    steps
}

/// The command that makes EC2 and Kubernetes forget the attachment of a volume.
fn detach(volume: &MovedVolume, shell: &Shell) -> Advice {
    let in_ec2 = volume.instance.iter().map(|instance| shell.detach(&volume.id, instance));
    let delete = |name| ShellCommand::new("kubectl delete volumeattachment").arg(name);
    let in_kubernetes = volume.attachment.iter().map(delete);
    match in_ec2.chain(in_kubernetes).reduce(ShellCommand::and) {
        Some(command) => command.into(),
        None => advice!("  {} is detached already", volume.id),
    }
}

/// Without this step, `terraform apply` would move the tags from the new volumes back to the old ones.
fn terraform_step(restore: &Restore) -> Advice {
    let mut step = advice!("If Terraform manages the etcd volumes, import these before its next apply:");
    for key in restore.plan.members.keys() {
        let name = volume_name(restore.plan.cluster(), key).replace('.', "-");
        // Names in Terraform can't begin with a digit, so kops adds a prefix.
        let is_prefixed = name.starts_with(|c: char| c.is_ascii_digit());
        let prefix = if is_prefixed { "ebs-" } else { "" };
        let address = format!("aws_ebs_volume.{prefix}{name}");
        let mut command = ShellCommand::new("terraform state rm").arg(&address);
        if let Some(id) = restore.new_volume(key) {
            // `state rm` fails if a refresh has already dropped the lost volume from the state.
            command = command.then(ShellCommand::new("terraform import").arg(&address).arg(id));
        }
        step = step.command(command);
    }
    step.then(
        "If kops's Terraform is a module, put module.NAME. before each address. Never apply a Terraform plan that \
         replaces an etcd volume, because that destroys the restored data.",
    )
}

//! Says what a running restore is doing, and what to look at if it makes no progress.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::{count, list, utc};
use etcd_backup_core::response::Progress;
use etcd_backup_core::restore::{Restore, Step, Wait};
use etcd_backup_core::shell::Shell;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

/// After this time in one wait, the status says what to look at.
const WAIT_IS_LONG: SignedDuration = SignedDuration::from_mins(5);
/// It also does after this time in one stage, because steps that undo each other look like progress.
const STAGE_IS_LONG: SignedDuration = SignedDuration::from_mins(10);

/// What a restore is doing, and how much of that is done.
pub fn of(restore: &Restore) -> Progress {
    let volumes = restore.volumes.len();
    let nodes = node_count(restore);
    let transfer = |what: String| {
        let (done, total) = restore.transferred.unwrap_or((0, 1));
        let done = done.min(total);
        Progress { what, done, total }
    };
    match &restore.step {
        _ if restore.cancelled.is_some() => with_left("deleting the new volumes and their snapshots", 1, 1),
        None | Some(Step::TakeOver(_) | Step::Write(_)) => transfer("writing the data to new snapshots".to_owned()),
        Some(Step::ReadBack(key)) => transfer(format!("reading back the snapshot of {key}")),
        Some(Step::Create(left) | Step::ReportFailed(left)) => {
            with_left("asking EC2 for the volumes", left.len(), volumes)
        }
        Some(Step::RemoveUnusedTag(_) | Step::AddName(_) | Step::Untag(_) | Step::RecordControlPlane(_)) => {
            with_left("hiding the old volumes from the control-plane nodes", nodes, nodes)
        }
        Some(Step::Terminate(left)) => with_left("terminating the old control-plane nodes", left.len(), nodes),
        Some(Step::Snapshot(_)) => with_left("taking snapshots of the old volumes", 0, nodes),
        Some(Step::Tag(_) | Step::Retire(_)) => with_left("tagging the new volumes", volumes, volumes),
        Some(Step::Confirm(_)) => {
            let etcd_clusters = restore.plan.etcd_clusters().len();
            with_left("reading kops's backup of the restored etcd", 0, etcd_clusters)
        }
        Some(Step::Finish { .. } | Step::GiveUp | Step::Delete(_) | Step::End(_)) => with_left("finishing", 0, 1),
        Some(Step::Wait(wait)) => of_wait(restore, wait),
    }
}

fn of_wait(restore: &Restore, wait: &Wait) -> Progress {
    let (left, total) = match wait {
        Wait::Snapshots(left) | Wait::Volumes(left) | Wait::Attachment(left) => (left.len(), restore.volumes.len()),
        Wait::Termination(left) => (left.len(), node_count(restore)),
        Wait::Backups(left) => (left.len(), restore.plan.etcd_clusters().len()),
    };
    let done = total.saturating_sub(left);
    let what = match wait {
        Wait::Snapshots(_) => {
            format!("EC2 has completed {done} of {total} new snapshots. This usually takes a few minutes")
        }
        Wait::Volumes(_) => format!("EC2 has created {done} of {total} new volumes"),
        Wait::Termination(left) => format!("EC2 is terminating the old control-plane nodes {}", list(left)),
        Wait::Attachment(left) => {
            let zones = left.iter().map(|key| &restore.plan.members[key].zone);
            let all = count(total, "volume");
            let zones = list(zones.sorted().dedup());
            format!(
                "new control-plane nodes have attached {done} of {all}. Those in {zones} usually follow within 5 \
                 minutes"
            )
        }
        Wait::Backups(left) => {
            let names = list(left);
            format!("waiting for kops's first backup of {names}, which shows that etcd is healthy")
        }
    };
    let health = if restore.healthy == Some(true) { "etcd is healthy already; " } else { "" };
    with_left(&format!("{health}{what}"), left, total)
}

fn with_left(what: &str, left: usize, total: usize) -> Progress {
    Progress { what: what.to_owned(), done: total.saturating_sub(left) as u64, total: total as u64 }
}

fn node_count(restore: &Restore) -> usize {
    restore.control_plane_nodes.as_ref().unwrap_or(&restore.plan.control_plane_nodes).len()
}

/// A warning that says why a running restore makes no progress. `has_schedule` is false if it runs in the command.
pub fn delay(restore: &Restore, shell: &Shell, has_schedule: bool, now: Timestamp) -> Option<Advice> {
    let waits = matches!(restore.step, Some(Step::Wait(_)));
    let is_slow = waits && now >= restore.progressed_at + WAIT_IS_LONG || now >= restore.stage_began_at + STAGE_IS_LONG;
    let outage = restore.outage.as_ref().filter(|_| is_slow);
    if let Some((since, error)) = restore.long_outage(now).or(outage) {
        // Each attempt has another request ID, which is in the log. Without it, the warning stays the same.
        let error = AwsError { request_id: None, ..error.clone() };
        let what = if error.code.is_some() { "refused" } else { "not answered" };
        return Some(
            advice!("Since {}, AWS has {what} this: {error}\nIt is tried again.", utc(*since)).topic("AwsError"),
        );
    }
    let advice: Advice = match &restore.step {
        Some(Step::Wait(Wait::Snapshots(_) | Wait::Volumes(_))) => "Look at the AWS Health Dashboard.".into(),
        Some(Step::Wait(Wait::Termination(nodes))) => {
            let force = shell.aws("ec2 terminate-instances").words("--force");
            advice!("To speed it up:").command(force.list("--instance-ids", nodes))
        }
        Some(Step::Wait(Wait::Attachment(_))) if !restore.empty_groups.is_empty() => advice!(
            "These autoscaling groups have no control-plane node. See why they launch none:"
        )
        .then(restore.empty_groups.lines(|name| shell.scaling_activities().option("--auto-scaling-group-name", name))),
        Some(Step::Wait(_)) => "Read /var/log/etcd.log on a new control-plane node.".into(),
        None | Some(Step::Write(_) | Step::ReadBack(_) | Step::Confirm(_)) if has_schedule => {
            "If the progress starts over every 15 minutes, the database is too large for Lambda. Then make a new plan \
             with --local."
                .into()
        }
        None | Some(Step::Write(_) | Step::ReadBack(_) | Step::Confirm(_)) => {
            "A large database or a slow connection needs this time.".into()
        }
        Some(_) => "EC2 doesn't show a change. See in CloudTrail whether another program undoes it.".into(),
    };
    is_slow.then(|| advice!("This takes unusually long.").and(advice).topic("lost-cluster"))
}

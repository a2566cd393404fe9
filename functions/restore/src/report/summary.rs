//! The beginning of a response: a sentence, and a table with the backup, the volumes, the control-plane nodes and the
//! nodes.

use etcd_backup_core::advice::Advice;
use etcd_backup_core::backup::{BackupMetadata, BackupSource};
use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::format::{count, duration, list, reported, sanitize, to_the_second, utc, with_age};
use etcd_backup_core::ids::{EtcdClusterName, MAIN};
use etcd_backup_core::restore::{CancelReason, Drift, Hold, Plan, Restore, Stage, Warning};
use etcd_backup_core::state::ClusterState;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use super::Report;

/// For this time after its end, kops has no newer backup than the one that a restore has read.
const JUST_NOW: SignedDuration = SignedDuration::from_mins(5);

/// The summary of a plan. `hold` is why an event that asked for a restore has only got a plan.
pub fn of_plan(plan: &Plan, state: &ClusterState, hold: Option<&Hold>, report: Report) -> String {
    let id = &plan.id;
    let cluster = plan.cluster();
    let mut headline = match plan.event.named_restore() {
        Some(earlier) => format!("Plan {id} to roll back the restore {earlier} of {cluster}."),
        None => format!("Plan {id} to restore {cluster}."),
    };
    if let Some(other) = plan.warnings.iter().find_map(Warning::unfinished_restore) {
        headline += &format!(" It would replace the unfinished restore {other}.");
    }
    // Another restore may be the reason why the cluster is down.
    if !matches!(state, ClusterState::BetweenVolumes { .. } | ClusterState::NoQuorum(_)) {
        headline += " Nothing has been changed.";
    }
    headline.extend(hold.map(|why| format!("\nThe restore has not begun, because {why}.")));
    let mut rows = plan_rows(plan, report.now);
    // The rows about the volumes say that the old ones are gone.
    if matches!(state, ClusterState::InUse { .. }) && !plan.lost_etcd_clusters.is_empty() {
        let lost = list(&plan.lost_etcd_clusters);
        rows.insert(0, ("Now", format!("The cluster needs a restore, because too few volumes of {lost} are left.")));
    } else if *state != ClusterState::Lost || plan.state != ClusterState::Lost {
        rows.insert(0, ("Now", state.text()));
    }
    rows.insert(0, account_row(report));
    format!("{headline}\n{}", table(&rows))
}

/// The summary of a restore or a drill. If it is paused, `resume` is the command that resumes it.
pub fn of_restore(restore: &Restore, state: Option<&ClusterState>, resume: Option<&Advice>, report: Report) -> String {
    let plan = &restore.plan;
    let mut rows = vec![backup_row(plan, &to_the_second(plan.backup.at))];
    if restore.is_unfinished() {
        rows.insert(0, account_row(report));
    }
    rows.extend(contents_row(plan));
    if restore.stage == Stage::Done && !restore.is_drill && !report.is_replaced {
        for (key, member) in plan.members.iter().sorted_by_key(|(key, _)| !key.is_main()) {
            let mut text = match restore.new_volume(key) {
                Some(new) => format!("{new} in {}", member.zone),
                None => "no volume".to_owned(),
            };
            text.extend(member.old.first().map(|old| format!(", instead of {old}")));
            rows.push(("Volumes", format!("{:9} {text}", key.to_string())));
        }
    }
    for (label, arn) in [("Begun by", &restore.started_by), ("Ended by", &restore.cancelled_by)] {
        rows.extend(arn.as_deref().map(|arn| (label, reported(arn))));
    }
    let mut headline = progress_of(restore, resume.is_some());
    if report.is_replaced {
        headline += " A later restore has replaced its volumes since.";
    }
    if let Some(state) = state {
        headline += &format!(" {}", cluster_after(restore, state, report.now));
    }
    if let Some(resume) = resume.filter(|_| !report.shell.will_apply) {
        headline += &format!("\nTo resume it:\n{resume}");
    }
    format!("{}\n{}", headline.trim_end(), table(&rows))
}

/// What the record says of a restore.
fn progress_of(restore: &Restore, is_paused: bool) -> String {
    let kind = if restore.is_drill { "drill" } else { "restore" };
    let it = format!("The {kind} {} of {}", restore.id(), restore.plan.cluster());
    let ended = utc(restore.stage_began_at);
    match (restore.stage, restore.cancelled.map(|(reason, _)| reason)) {
        (Stage::Done, Some(_)) => {
            let took = duration(SignedDuration::from_secs(restore.drill_seconds().unwrap_or_default()));
            format!("{it} has passed. It took {took} to write the data, read it back and create the volumes.")
        }
        (Stage::Done, _) if restore.warnings.contains(&Warning::OtherData) => {
            format!("{it} is done, but etcd started with other data. It ended at {ended}.")
        }
        (Stage::Done, _) if restore.healthy == Some(false) => {
            format!("{it} is done, but it could not be confirmed that etcd is healthy. It ended at {ended}.")
        }
        (Stage::Done, _) => format!("{it} is done. It ended at {ended}."),
        (Stage::Replaced, _) => format!("{it} was replaced by a later one."),
        (Stage::Cancelled, Some(CancelReason::Idle)) => {
            format!("{it} was cancelled, because it made no progress for two hours.")
        }
        (Stage::Cancelled, Some(CancelReason::DrillFailed)) => format!("{it} has failed."),
        (Stage::Cancelled, _) => format!("{it} was cancelled."),
        _ if is_paused => format!("{it} is paused."),
        _ if restore.is_running() => format!("{it} has been running since {}.", utc(restore.started_at)),
        _ => format!("{it} has stopped."),
    }
}

/// What EC2 and the state store show of the cluster now, and what that has to do with a restore.
pub fn cluster_after(restore: &Restore, state: &ClusterState, now: Timestamp) -> String {
    let has_just_ended = restore.done_at().is_some_and(|at| now < at + JUST_NOW);
    match state {
        ClusterState::InUse { .. } if !restore.has_touched_cluster && restore.stage != Stage::Replaced => {
            "It has not changed anything that the cluster uses.".to_owned()
        }
        ClusterState::InUse { backed_up_at, .. } if restore.is_in_use(state) => match backed_up_at {
            _ if has_just_ended && restore.healthy == Some(true) => {
                "etcd was healthy then, and had the restored data.".to_owned()
            }
            Some(at) if *at > restore.started_at => {
                format!("The cluster runs on the new volumes. kops's last backup is from {}.", utc(*at))
            }
            _ => "The cluster uses the new volumes.".to_owned(),
        },
        _ => state.text(),
    }
}

/// A line of the table in a summary: its label and its text.
type Row = (&'static str, String);

/// Writes rows below each other. A label is left out if the row before has the same.
fn table(rows: &[Row]) -> String {
    let mut table = String::new();
    let mut before = "";
    for &(label, ref text) in rows {
        let shown = if label == before { "" } else { label };
        table += &format!("\n  {shown:8}  {text}");
        before = label;
    }
    table
}

fn plan_rows(plan: &Plan, now: Timestamp) -> Vec<Row> {
    // A member that was cut off, or an etcd that was no longer healthy, has much older data than its backup.
    let is_stale =
        |metadata: &&BackupMetadata| metadata.has_leases && metadata.data_at + CLOCK_SKEW_MAX < plan.backup.at;
    let stale = plan.metadata().filter(is_stale);
    let time = match stale {
        Some(_) => to_the_second(plan.backup.at),
        None => with_age(plan.backup.at, now),
    };
    let mut rows = vec![backup_row(plan, &time)];
    rows.extend(why_earlier(plan).map(|why| ("Backup", why)));
    rows.extend(contents_row(plan));
    if let Some(metadata) = stale {
        let age = with_age(metadata.data_at, now);
        let text = format!("{age}. The data is older than the backup's time, and all later changes are lost");
        rows.push(("Data", text));
    }
    let main_first = plan.etcd_clusters().into_iter().sorted_by_key(|name| !name.is_main());
    rows.extend(main_first.map(|name| ("Volumes", planned_volumes(plan, name))));
    rows.push(("Nodes", control_plane_nodes(plan.control_plane_nodes.len())));
    match &plan.data {
        Some(data) => rows.extend(drift_rows(&data.drift)),
        None => rows.push(("Nodes", "All must be replaced afterwards".to_owned())),
    }
    rows
}

/// Clusters in several accounts may have the same name.
fn account_row(report: Report) -> Row {
    ("Account", format!("{}, Region {}", report.account, report.shell.region))
}

fn backup_row(plan: &Plan, time: &str) -> Row {
    let id = &plan.backup.id;
    let source = match &plan.backup.source {
        BackupSource::Volume(_) => format!("snapshot {id}"),
        BackupSource::StateStore => format!("by kops ({id})"),
        BackupSource::File => format!("file {}", sanitize(&id.to_string())),
        BackupSource::Trashcan(_) => format!("from etcd-manager's trashcan ({id})"),
        BackupSource::Replay { log, .. } => format!("replayed from {id} with the log in {}", log.id),
    };
    ("Backup", format!("{time}, {source}"))
}

/// Why the backup is from before the time that the event names, unless a warning says that.
fn why_earlier(plan: &Plan) -> Option<String> {
    let asked = plan.event.at?;
    let explains = |warning: &Warning| matches!(warning, Warning::Backup(warning) if warning.explains_earlier_time());
    if plan.backup.at.as_second() >= asked.as_second() || plan.warnings.iter().any(explains) {
        return None;
    }
    let why = if plan.event.copy {
        "A copy has the time of its snapshot, and this is the last one before that"
    } else {
        "This is the last known state before that"
    };
    Some(format!("You asked for {}. {why}", to_the_second(asked)))
}

fn contents_row(plan: &Plan) -> Option<Row> {
    Some(("Contents", plan.metadata()?.contents(plan.backup.at)))
}

/// What happens to the volumes of an etcd cluster. What is the same as for `main` isn't repeated.
fn planned_volumes(plan: &Plan, name: &EtcdClusterName) -> String {
    let zones_of = |name: &EtcdClusterName| {
        plan.members_of(name)
            .filter(|(_, member)| member.new.is_some())
            .map(|(_, member)| member.zone.clone())
            .collect_vec()
    };
    let zones = zones_of(name);
    let place = if name.is_main() || zones != zones_of(&MAIN.into()) {
        format!(", in {}", list(zones.iter().unique()))
    } else {
        String::new()
    };
    let (what, why) = match name.as_str() {
        _ if plan.event.copy => ("new, copied", ""),
        MAIN => ("new", ""),
        "events" => ("new and empty", ". It only holds Kubernetes Events"),
        "leases" => ("new and empty", ". It only holds short-lived Leases"),
        _ => ("new and empty", ". It is filled again"),
    };
    let kept = |name: &EtcdClusterName| plan.members_of(name).filter(|(_, member)| !member.old.is_empty()).count();
    let old = match kept(name) {
        same if !name.is_main() && same == kept(&MAIN.into()) => String::new(),
        0 if matches!(plan.state, ClusterState::Unknown(_)) => ". No tags show an old one".to_owned(),
        0 => ". The old ones are gone".to_owned(),
        1 => ". 1 old one is kept, but no longer used".to_owned(),
        kept => format!(". {kept} old ones are kept, but no longer used"),
    };
    format!("{name:6}  {} {what}{place}{why}{old}", zones.len())
}

fn control_plane_nodes(running: usize) -> String {
    let what = match running {
        0 => "No control-plane node runs".to_owned(),
        1 => "1 control-plane node is replaced".to_owned(),
        all => format!("{all} control-plane nodes are replaced"),
    };
    format!("{what}. API downtime: about 10 minutes")
}

/// What a restore means for the nodes, and for the volumes of pods.
fn drift_rows(drift: &Drift) -> Vec<Row> {
    let nodes = match (drift.known_nodes, drift.unknown_nodes.total) {
        _ if drift.are_nodes_unread => {
            "Nodes keep running, unless they are newer than the backup. The backup's records of nodes are \
             encrypted or damaged, so such nodes can't be counted"
                .to_owned()
        }
        (_, 0) => "All other nodes keep running, and so do the pods in the backup".to_owned(),
        (known, unknown) => format!(
            "{known} keep running. The backup doesn't know {}, which must be replaced. Karpenter terminates such \
             nodes without draining them",
            count(unknown, "newer node")
        ),
    };
    let mut rows = vec![("Nodes", nodes)];

    for (number, what, effect) in [
        (drift.created_volumes.total, "created since the backup", "which the cluster won't know"),
        (drift.deleted_volumes.total, "deleted or elsewhere", "whose pods can't start"),
        (drift.moved_volumes.total, "moved since the backup", "which must be detached"),
    ] {
        if number > 0 {
            rows.push(("Pods", format!("{} {what}, {effect}", count(number, "volume"))));
        }
    }
    if drift.are_volumes_unread {
        let unread = "The backup's records of volumes are encrypted or damaged, so it is unknown which volumes have \
                      changed since";
        rows.push(("Pods", unread.to_owned()));
    }
    rows
}

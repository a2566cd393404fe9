//! The answers, as JSON for programs and as text for people.

use etcd_backup_aws::backups::Listing;
use etcd_backup_core::backup::{Backup, Verdict};
use etcd_backup_core::ids::{ClusterName, MemberKey, SnapshotId};
use etcd_backup_core::restore_event::{Action, Event};
use etcd_backup_core::restore_record::{Purpose, Record, Restore, Stage};
use etcd_backup_core::schedule::utc;
use etcd_backup_core::tags::volume_name;
use etcd_backup_core::text::{NO_KOPS, list};
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

/// How many lines with backups the text of `list` has.
const LINES_MAX: usize = 25;
/// Snapshots of different volumes within this time are shown together.
const TAKEN_TOGETHER: SignedDuration = SignedDuration::from_mins(30);
/// The schedule goes on with each restore every minute.
const WORKED_ON_EVERY: SignedDuration = SignedDuration::from_mins(3);

/// The answer of `list`.
pub fn backups(cluster: &ClusterName, listing: &Listing) -> Value {
    let backups = &listing.backups;
    let items = backups.all.iter().map(|backup| {
        let verdict = backups.known.get(&backup.id);
        let (good, contents) = match verdict {
            Some(Verdict::Good(facts)) => (Some(true), Some(&facts.contents)),
            Some(Verdict::Damaged(reason)) => (Some(false), Some(reason)),
            _ => (None, None),
        };
        json!({
            "id": backup.id,
            "kind": backup.source.kind(),
            "at": backup.at,
            "good": good,
            "doubtful": backups.is_doubtful(backup),
            "contents": contents,
        })
    });
    json!({
        "action": "list",
        "cluster": cluster,
        "backups": items.collect::<Vec<_>>(),
        "text": list_text(cluster, listing),
    })
}

fn list_text(cluster: &ClusterName, listing: &Listing) -> String {
    let mut text = format!("The backups of {cluster}, newest first:");
    let groups = taken_together(&listing.backups.all);
    for group in groups.iter().take(LINES_MAX) {
        let ids = group.iter().map(|backup| &backup.id).join(" ");
        let mut remarks = group
            .iter()
            .filter_map(|backup| remark(backup, listing))
            .unique();
        let (at, kind) = (utc(group[0].at), group[0].source.kind());
        text += format!("\n  {at}  {kind}: {ids}  {}", remarks.join("; ")).trim_end();
    }
    if groups.len() > LINES_MAX {
        let (more, oldest) = (groups.len() - LINES_MAX, groups[groups.len() - 1][0]);
        text += &format!("\n  and {more} older ones, back to {}", oldest.at);
    }
    if groups.is_empty() {
        text += "\n  none yet. DLM takes the first snapshots within two hours.";
    }
    format!(
        "{text}{}\nTo see what a restore of the newest good one would do:\n{}\n\
         For another one, add \"backup\":\"<id>\" or \"at\":\"<time>\".",
        listing.failure_note(),
        Action::Plan.command(cluster)
    )
}

/// What is known about a backup.
fn remark(backup: &Backup, listing: &Listing) -> Option<String> {
    match listing.backups.known.get(&backup.id) {
        Some(Verdict::Good(_)) if listing.backups.is_doubtful(backup) => {
            Some("doubtful: another Kubernetes cluster than before".to_owned())
        }
        Some(Verdict::Good(facts)) => Some(facts.contents.clone()),
        Some(Verdict::Damaged(reason)) => Some(format!("not good: {reason}")),
        _ => backup.is_pending.then(|| "EC2 is still writing it".into()),
    }
}

/// Groups the snapshots of different volumes that were taken at nearly the same time.
fn taken_together(backups: &[Backup]) -> Vec<Vec<&Backup>> {
    let mut groups: Vec<Vec<&Backup>> = Vec::new();
    for backup in backups {
        let fits = |other: &&Backup| {
            other.at.duration_since(backup.at) <= TAKEN_TOGETHER
                && other.source.kind() == backup.source.kind()
                && other.source != backup.source
        };
        match groups.iter_mut().rfind(|group| group.iter().all(fits)) {
            Some(group) => group.push(backup),
            None => groups.push(vec![backup]),
        }
    }
    groups
}

/// The answer of `backup`.
pub fn taken_snapshots(cluster: &ClusterName, snapshots: &[(MemberKey, SnapshotId)]) -> Value {
    let backups = snapshots.iter().map(|(key, id)| {
        json!({"id": id, "etcd_cluster": key.etcd_cluster, "member": key.member.as_str()})
    });
    let lines = snapshots.iter().map(|(key, id)| format!("\n  {key}: {id}"));
    let text = format!(
        "EC2 takes a snapshot of each etcd volume of {cluster} as it is now:{}\nEC2 completes them within some minutes. To \
         see what a restore would do, then:\n{}",
        lines.collect::<String>(),
        Action::Plan.command(cluster)
    );
    json!({
        "action": "backup",
        "cluster": cluster,
        "backups": backups.collect::<Vec<_>>(),
        "text": text,
    })
}

/// How far a plan or a restore is.
pub struct Report<'a> {
    pub record: &'a Record,
    pub restore: &'a Restore,
    /// What it waits for, if it is running.
    pub waits_for: Option<String>,
    pub now: Timestamp,
}

impl Report<'_> {
    pub fn answer(&self, event: &Event) -> Value {
        let restore = self.restore;
        let members = restore.members.iter().map(|(key, member)| {
            json!({
                "etcd_cluster": key.etcd_cluster,
                "member": key.member.as_str(),
                "zone": member.zone,
                "old_volume_id": member.old.first(),
                "new_volume_id": member.new_id(),
            })
        });
        let contents = restore.facts.as_ref().map(|facts| &facts.contents);
        let backup = restore.backup.as_ref().map(|backup| {
            json!({"id": backup.id, "kind": backup.source.kind(), "at": backup.at, "contents": contents})
        });
        json!({
            "action": event.action,
            "cluster": event.cluster,
            "restore_id": restore.id,
            "stage": restore.stage,
            "problem": restore.problem.as_ref().map(|problem| &problem.message),
            "backup": backup,
            "members": members.collect::<Vec<_>>(),
            "masters": restore.masters.clone().unwrap_or_default(),
            "text": self.text(),
            "next_steps": self.next_steps(),
            "warnings": restore.warnings,
        })
    }

    /// The answer for a person to read. It only changes when something has happened.
    pub fn text(&self) -> String {
        let (restore, mut text) = (self.restore, self.headline());
        if let Some(Backup { at, id, source, .. }) = &restore.backup {
            text += &format!("\nBackup: {at}, {} {id}", source.kind());
        }
        if let Some(facts) = &restore.facts {
            text += &format!("\nContents: {}", facts.contents);
        }
        if matches!(restore.stage, Stage::Planned | Stage::Done) {
            for (key, member) in &restore.members {
                let old = member.old.first().map_or("no volume", |old| old.as_str());
                let new = match member.new_id() {
                    Some(new) => format!("{new} in {}", member.zone),
                    None if member.new.is_none() => "no volume".to_owned(),
                    None if key.is_main() || restore.event.copy => {
                        format!("a new volume in {}", member.zone)
                    }
                    None => format!("a new volume in {}, without old data", member.zone),
                };
                text += &format!("\n  {key}: {old} -> {new}");
            }
        }
        for warning in &restore.warnings {
            text += &format!("\nWarning: {warning}");
        }
        if let Some(problem) = &restore.problem {
            text += &format!("\nProblem: {problem}");
        } else if restore.is_unfinished() {
            text += &self.progress();
        }
        for (number, step) in (1..).zip(self.next_steps()) {
            text += &format!("\n{number}. {step}");
        }
        text
    }

    fn is_plan(&self) -> bool {
        self.record.purpose != Purpose::Restores
    }

    /// The first line of the text. The shell function in the runbook reads its first words.
    fn headline(&self) -> String {
        let restore = self.restore;
        let (cluster, id) = (&restore.event.cluster, &restore.id);
        let plan = format!("{id} to restore {cluster}");
        let it = format!("The restore {id} of {cluster}");
        // The masters may have been terminated by a restore that this one has replaced.
        let newest_first = self.record.restores.iter().rev();
        let is_down = newest_first
            .take_while(|restore| restore.stage != Stage::Done)
            .any(|restore| restore.has_touched_cluster);
        let (began, ended) = (utc(restore.started_at), utc(restore.stage_began_at));
        match (restore.stage, self.is_plan(), &restore.problem) {
            (Stage::Planned, ..) => format!("Plan {plan}. Nothing has been changed."),
            (Stage::Done, ..) => format!("{it} is done. It ended at {ended}."),
            (Stage::Replaced, true, _) => format!("The plan {plan} was replaced by a later one."),
            (Stage::Replaced, ..) => format!("{it} was replaced by a later one."),
            (_, true, None) => format!("The plan {plan} isn't ready yet. It goes on by itself."),
            (_, true, _) => format!("The plan {plan} has failed. Nothing has been changed."),
            (.., None) => format!("{it} has been running since {began}. It goes on by itself."),
            _ if is_down => {
                format!("{it} has stopped. The API server is probably down until it is done.")
            }
            _ => format!("{it} has stopped. It has not changed anything that the cluster uses."),
        }
    }

    /// The lines that say what a running restore or plan waits for, and why it makes no progress.
    fn progress(&self) -> String {
        let restore = self.restore;
        let mut text = match restore.stage {
            Stage::CreatingVolumes => "\nNow: creating volumes",
            Stage::ReplacingMasters => "\nNow: replacing masters",
            Stage::StartingEtcd => "\nNow: starting etcd",
            _ => "\nNow: reading the backup, or waiting until EC2 has completed it",
        }
        .to_owned();
        text.extend(self.waits_for.iter().map(|what| format!(", {what}")));
        if let Some((since, error)) = restore.long_failure(self.now) {
            text += &format!("\nSince {}, AWS has refused this: {error}", utc(*since));
        }
        let worked_until = self.record.locked_until.unwrap_or_default();
        if self.now >= worked_until.max(restore.started_at) + WORKED_ON_EVERY {
            let go_on = if self.is_plan() {
                restore.event.as_plan().command()
            } else {
                restore.command(Action::Restore)
            };
            text += &format!(
                "\nNobody has worked on it for 3 minutes, so the schedule of the function is possibly switched off. This works on it:\n{go_on}"
            );
        }
        text
    }

    /// What the user should do next, in order.
    fn next_steps(&self) -> Vec<String> {
        let (restore, has_problem) = (self.restore, self.restore.problem.is_some());
        match restore.stage {
            Stage::Planned if !has_problem => before_restore(restore),
            Stage::Done if self.record.latest() == Some(restore) => after_restore(restore),
            Stage::Reading if has_problem => {
                let plan = restore.event.as_plan().command();
                vec![format!("Solve the problem. Then make a new plan:\n{plan}")]
            }
            _ if restore.is_unfinished() && !self.is_plan() => during_restore(restore),
            _ => Vec::new(),
        }
    }
}

fn before_restore(restore: &Restore) -> Vec<String> {
    let (cluster, go_on) = (&restore.event.cluster, restore.command(Action::Restore));
    let mut main = restore.members.iter().filter(|(key, _)| key.is_main());
    let has_volumes = main.any(|(_, member)| !member.old.is_empty());
    let nodes = if restore.event.copy {
        "Afterwards, all other nodes must be replaced."
    } else {
        "All other nodes go on running, and so do the pods that are in the backup."
    };
    let mut steps = Vec::new();
    if has_volumes && restore.event.wants_newest() {
        steps.push(format!(
            "The etcd volumes still exist. To lose nothing, first take a backup, and then plan again:\n{}",
            Action::Backup.command(cluster)
        ));
    }
    steps.push(format!(
        "Carry out this plan within a day. It replaces all masters. The API server is down for about 10 minutes, and changes \
         since the backup are lost. {nodes}\n{go_on}"
    ));
    steps
}

fn during_restore(restore: &Restore) -> Vec<String> {
    let (cluster, go_on) = (&restore.event.cluster, restore.command(Action::Restore));
    let mut steps = vec![format!("Until it is done, {NO_KOPS}.")];
    if restore.problem.is_some() {
        steps.push(format!("Solve the problem. Then go on:\n{go_on}"));
    }
    if restore.problem.is_some() && restore.stage == Stage::ReplacingMasters {
        steps.push(format!(
            "If the API server still works, going on loses the changes since the backup. To keep them, first take a new \
             backup, and then carry out a new plan instead:\n{}",
            Action::Backup.command(cluster)
        ));
    }
    let plan = Action::Plan.command(cluster);
    steps.push(format!(
        "To restore another backup instead, carry out a new plan:\n{plan}"
    ));
    steps
}

fn after_restore(restore: &Restore) -> Vec<String> {
    let cluster = &restore.event.cluster;
    let mut steps = vec![
        "Check that the masters are ready:\nkubectl get nodes".to_owned(),
        terraform_step(restore),
    ];
    if restore.event.copy {
        steps.push(format!(
            "Replace the other nodes, because they ignore changes until etcd's revision is as high as before:\nkops \
             rolling-update cluster --name {cluster} --instance-group-roles Node --cloudonly --node-interval 3m --force \
             --yes"
        ));
    }
    steps.extend(restore.repairs.clone());
    let members = restore.members.iter();
    let left_out = members.filter(|(_, member)| member.new.is_none());
    let left_out: Vec<_> = left_out.map(|(key, _)| key).collect();
    if !left_out.is_empty() {
        steps.push(format!(
            "If the cluster should have {} again:\nkops update cluster --name {cluster} --yes",
            list(left_out)
        ));
    }
    if restore.event.kms_key_id.is_some() {
        steps.push(
            "If the etcd volumes were not encrypted before, set encryptedVolume: true for the etcd members with kops edit \
             cluster. Otherwise kops update cluster fails."
                .to_owned(),
        );
    }
    if restore.saved.values().any(Option::is_some) {
        let back = Event {
            backup: Some(restore.id.as_str().into()),
            copy: restore.event.copy,
            ..Event::new(Action::Plan, cluster)
        };
        steps.push(format!(
            "To go back to the state from before this restore:\n{}",
            back.command()
        ));
    }
    steps
}

/// Without this step, `terraform apply` would move the tags from the new volumes back to the old ones.
fn terraform_step(restore: &Restore) -> String {
    let mut text = "Only if Terraform manages the etcd volumes: import the new ones before anybody runs terraform apply:"
        .to_owned();
    for (key, member) in &restore.members {
        let name = volume_name(&restore.event.cluster, key).replace('.', "-");
        // Names in Terraform can't begin with a digit, so kops adds a prefix.
        let prefix = if name.starts_with(|c: char| c.is_ascii_digit()) {
            "ebs-"
        } else {
            ""
        };
        let address = format!("aws_ebs_volume.{prefix}{name}");
        text += &format!("\nterraform state rm {address}");
        if let Some(id) = member.new_id() {
            text += &format!(" && terraform import {address} {id}");
        }
    }
    text
}

//! Describes a plan or a restore: how far it is, and what people should do next.

mod next_steps;
mod progress;
mod summary;

use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::record::Record;
use etcd_backup_core::response::{CheckStatus, ChosenBackup, MemberStatus, Status};
use etcd_backup_core::restore::{Check, Plan, Problem, Restore, Stage, Warning};
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state::ClusterState;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

/// Makes the responses about plans and restores.
#[derive(Clone, Copy, Debug)]
pub struct Report<'a> {
    pub action: Action,
    /// Makes the commands that the response offers.
    pub shell: &'a Shell,
    /// The id of the AWS account.
    pub account: &'a str,
    /// Whether a schedule resumes restores. Without a stack, only the command does.
    pub has_schedule: bool,
    /// Whether EC2 shows that a later restore has replaced the volumes of the one that it is about.
    pub is_replaced: bool,
    /// The time of the response.
    pub now: Timestamp,
}

impl Report<'_> {
    /// The response about a plan. `problem` says why it can't be applied any more.
    pub fn of_plan(self, plan: &Plan, state: &ClusterState, problem: Option<&Problem>) -> Status {
        let hold = if self.action == Action::Restore { plan.hold.as_ref() } else { None };
        let mut status = self.status(plan, Some(state), problem, &plan.warnings);
        status.summary = summary::of_plan(plan, state, hold, self);
        status.held_because = plan.hold.as_ref().filter(|hold| !hold.only_stops_event()).map(ToString::to_string);
        status.unchecked.extend(self.shell.offer_local(|shell| plan.event.command(shell)).map(String::from));
        for unchecked in &status.unchecked {
            status.summary += &format!("\n\n{unchecked}");
        }
        if problem.is_some() {
            return with_text(status);
        }
        status.next_steps = next_steps::of_plan(plan, state, self.shell);
        status.next_event = Some(Event::with_id(Action::Restore, plan.cluster(), &plan.id));
        with_text(status)
    }

    /// The response to an event that may be a repetition, because the response about this restore was lost.
    pub fn of_plan_after(self, restore: &Restore, mut plan: Plan) -> Status {
        // The text begins with that restore, so the warning would say the same twice.
        plan.warnings.retain(|warning| !matches!(warning, Warning::AlreadyRestored(_, Some(_))));
        let done = summary::of_restore(restore, Some(&plan.state), None, self);
        let show = self.shell.etcd_backup("status", plan.cluster());
        let first = format!(
            "{done}\n\nTo see its next steps:\n{show}\n\nYou only need the plan below to restore the cluster again."
        );
        let status = Self { action: Action::Plan, ..self }.of_plan(&plan, &plan.state, None);
        let [summary, text] = [&status.summary, &status.text].map(|rest| format!("{first}\n\n{rest}"));
        Status { action: self.action, summary, text, ..status }
    }

    /// The response about a check.
    pub fn of_check(self, check: &Check) -> CheckStatus {
        let cluster = &check.event.cluster;
        let loss = check.loss().map(|warning| warning.text(&check.event, self.shell));
        let restorable = check.is_restorable().map(|is_restorable| is_restorable && loss.is_none());
        let problem = check.failure_text(self.shell).or(loss);
        let problem_type = check.outcome.as_ref().err().map(Problem::kind);
        let text = match (&problem, restorable) {
            (None, _) => format!("{cluster} can be restored."),
            (Some(problem), _) if problem_type == Some(ErrorKind::BackupDoubtful) => {
                format!("{cluster} may have lost its data.\n{problem}")
            }
            (Some(problem), _) if matches!(check.loss(), Some(Warning::Emptied(_))) => format!("{cluster}: {problem}"),
            (Some(problem), Some(_)) => format!("{cluster} can't be restored.\n{problem}"),
            (Some(problem), None) => format!("The check of {cluster} has failed.\n{problem}"),
        };
        CheckStatus {
            action: self.action,
            cluster: cluster.clone(),
            checked_at: check.began_at,
            restorable,
            problem,
            problem_type,
            text,
        }
    }

    /// The response about a restore or a drill of this record. `state` is only `None` while somebody works on it.
    pub fn of_restore(self, record: &Record<Restore>, restore: &Restore, state: Option<&ClusterState>) -> Status {
        let resume = self.is_paused(record, restore).then(|| self.shell.resume(restore.plan.cluster(), restore.id()));
        let has_stopped = !restore.is_running() && restore.stage != Stage::Replaced;
        let problem = if has_stopped { restore.problem.as_ref() } else { None };
        let of_plan =
            restore.plan.warnings.iter().filter_map(|warning| warning.in_stage(restore.stage, restore.is_drill));
        let warnings = of_plan.chain(restore.warnings.clone()).collect_vec();
        let mut status = Status {
            is_drill: restore.is_drill,
            stage: restore.stage,
            healthy: restore.healthy,
            seconds: restore.drill_seconds(),
            started_by: restore.started_by.clone(),
            cancelled_by: restore.cancelled_by.clone(),
            control_plane_nodes: restore.control_plane_nodes.iter().flatten().cloned().collect(),
            summary: summary::of_restore(restore, state, resume.as_ref(), self),
            cluster_state_text: state.map(|state| summary::cluster_after(restore, state, self.now)),
            ..self.status(&restore.plan, state, problem, &warnings)
        };
        if let Some(problem) = problem.filter(|_| !restore.is_unfinished()) {
            status.problem = Some(problem.stored_text(&restore.plan.event, self.shell).topic(problem.topic()));
        }
        // Whoever has only sent the cluster's name has seen no plan.
        if self.action == Action::Restore && restore.stage == Stage::Done {
            let replaced = restore.plan.warnings.iter().filter_map(Warning::unfinished_restore);
            status
                .warnings
                .splice(..0, replaced.map(|id| format!("It has taken the place of the restore {id}.").into()));
        }
        for (member, key) in status.members.iter_mut().zip(restore.plan.members.keys()) {
            member.new_volume_id = restore.new_volume(key).cloned();
        }
        // Without a stack, a paused restore only makes progress when a person resumes it.
        if restore.is_running() && (self.has_schedule || resume.is_none()) {
            self.add_progress(&mut status, record, restore);
        }
        if record.latest().map(Restore::id) == Some(restore.id()) && !restore.is_drill {
            status.next_steps = next_steps::of_restore(restore, state, self);
        }
        with_text(status)
    }

    /// The fields that plans and restores have in common.
    fn status(
        self,
        plan: &Plan,
        state: Option<&ClusterState>,
        problem: Option<&Problem>,
        warnings: &[Warning],
    ) -> Status {
        let members = plan.members.iter().map(|(key, member)| MemberStatus {
            etcd_cluster: key.etcd_cluster.clone(),
            member: key.member.clone(),
            zone: member.zone.clone(),
            old_volume_id: member.old.first().cloned(),
            new_volume_id: None,
        });
        Status {
            action: self.action,
            cluster: plan.cluster().clone(),
            account: self.account.to_owned(),
            region: self.shell.region.clone(),
            restore_id: plan.id.clone(),
            options: plan.event.options(),
            is_drill: false,
            stage: Stage::Planned,
            cluster_state: state.map(ClusterState::name),
            cluster_state_text: state.map(ClusterState::text),
            problem: problem.map(|problem| problem.text(&plan.event, self.shell).topic(problem.topic())),
            problem_type: problem.map(Problem::kind),
            progress: None,
            healthy: None,
            seconds: None,
            started_by: None,
            cancelled_by: None,
            backup: ChosenBackup::new(&plan.backup, plan.metadata()),
            members: members.collect(),
            control_plane_nodes: plan.control_plane_nodes.iter().cloned().collect(),
            other_restores: Vec::new(),
            already_restored_at: warnings.iter().find_map(|warning| match warning {
                Warning::AlreadyRestored(at, _) => Some(*at),
                _ => None,
            }),
            held_because: None,
            summary: String::new(),
            warnings: warnings.iter().map(|warning| warning.text(&plan.event, self.shell)).collect(),
            unchecked: plan.unchecked.iter().map(ToString::to_string).collect(),
            next_steps: Vec::new(),
            next_event: None,
            text: String::new(),
        }
    }

    /// Adds what a running restore is doing, and why it makes no progress.
    fn add_progress(self, status: &mut Status, record: &Record<Restore>, restore: &Restore) {
        let progress = status.progress.insert(progress::of(restore));
        status.summary += &format!("\n\nNow: {}", progress.what);
        status.warnings.extend(progress::delay(restore, self.shell, self.has_schedule, self.now));
        if self.is_paused(record, restore) {
            status.warnings.push("The schedule should have resumed it by now. Resume it yourself.".into());
        } else if self.has_schedule {
            status.summary += "\nIt continues by itself, whether or not you resume it.";
        }
    }

    /// Whether the schedule should have resumed a running restore by now, or the command that worked on it has ended.
    pub fn is_paused(self, record: &Record<Restore>, restore: &Restore) -> bool {
        let leased_until = record.leased_until.unwrap_or_default();
        let usual_gap = match (self.has_schedule, leased_until < restore.started_at) {
            (true, _) => 180,
            // It has just begun, and its first step will lease the record.
            (false, true) => 30,
            (false, false) => 0,
        };
        let is_left = self.now >= leased_until.max(restore.started_at) + SignedDuration::from_secs(usual_gap);
        is_left && restore.is_running() && !restore.is_drill
    }
}

fn with_text(mut status: Status) -> Status {
    let mut parts = vec![status.summary.clone()];
    parts.extend(status.warnings.iter().map(|warning| format!("Warning: {warning}")));
    parts.extend(status.problem.iter().map(|problem| format!("Problem: {problem}")));
    let steps = (1..).zip(&status.next_steps);
    parts.push(steps.map(|(number, step)| format!("{number}. {step}")).join("\n"));
    status.text = parts.iter().filter(|part| !part.is_empty()).join("\n\n");
    status
}

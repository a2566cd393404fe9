//! The time that `history` and `undelete` look at: its options, the walk through it, and what that has missed.

use std::cell::Cell;

use clap::Args;
use etcd_backup_backups::timeline::{LastState, Timeline, TimelineStep};
use etcd_backup_core::backup::NoReplay;
use etcd_backup_core::format::{short_list, to_the_second, with_age};
use etcd_backup_core::shell::ShellCommand;
use etcd_data::ReadError;
use jiff::Timestamp;

use crate::args::{time, wrong_usage};
use crate::error::Failure;
use crate::reader::Cluster;

/// How many times without a log a note lists.
const GAPS_MAX: usize = 3;

#[derive(Args)]
pub struct Span {
    /// Begin at this time. The default is an hour before the end
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub since: Option<Timestamp>,
    /// End at this time. The default is the newest backup
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    pub until: Option<Timestamp>,
}

impl Span {
    /// Ends the program after wrong usage.
    pub fn check(&self) {
        if self.since > Some(self.end().unwrap_or_else(Timestamp::now)) {
            wrong_usage("--since must be in the past, and before --until");
        }
    }

    fn end(&self) -> Option<Timestamp> {
        self.until.map(|until| until.min(Timestamp::now()))
    }

    /// Adds these options to a command.
    pub fn add_to(&self, command: ShellCommand) -> ShellCommand {
        command.optional("--since", self.since).optional("--until", self.until)
    }

    /// Passes each step of this time to `visit`, while a bar counts the backups.
    pub async fn walk(
        &self,
        cluster: &mut Cluster<'_>,
        visit: impl FnMut(TimelineStep) -> Result<(), ReadError>,
    ) -> Result<(Timeline, LastState), Failure> {
        let mut timeline = Timeline::new(&cluster.catalog, self.since, self.end());
        let (total, left) = (Cell::new(0), Cell::new(0));
        let progress = |count: usize| {
            total.set(total.get().max(count));
            left.set(count);
        };
        let walk = timeline.walk(&mut cluster.catalog, progress, visit);
        let counts = || (total.get() - left.get(), total.get());
        let last = cluster.client.ui.counting("Reading the backups", counts, walk).await;
        Ok((timeline, last.map_err(|error| cluster.failure(error))?))
    }

    /// Says which changes a timeline may lack, and why.
    pub fn explain(&self, timeline: &Timeline, cluster: &Cluster) {
        let (ui, catalog) = (cluster.client.ui, &cluster.catalog);
        if !timeline.gaps.is_empty() {
            let gaps = short_list(timeline.gaps.iter().map(|gap| format!("from {gap}")), GAPS_MAX);
            ui.note(&format!(
                "Without etcd's log, backups were compared {gaps}. An object that was created and deleted \
                 between two of them isn't shown."
            ));
        }
        if let Some(why) = &timeline.no_replay {
            ui.note(&cluster.explain(why));
        }
        if !timeline.unusable.is_empty() {
            ui.warning(&format!("These backups can't be used:\n{}", timeline.unusable));
        }
        if let Some(failure) = &catalog.state_store.failure {
            ui.warning(&format!("kops's own backups can't be read: {failure}"));
        }
        if let Some(end) = self.end_of_logs(timeline)
            && let Some(pending) = catalog.backups.all.iter().find(|backup| backup.is_pending && backup.at > end)
        {
            let why = cluster.explain(&NoReplay::Pending(pending.id.clone()));
            ui.warning(&format!("Changes after {end:.0} may be missing. {why}"));
        }
    }

    /// The time after which no log has the changes. `None` if the person doesn't ask for later ones.
    pub fn end_of_logs(&self, timeline: &Timeline) -> Option<Timestamp> {
        let last_gap = timeline.gaps.last().filter(|gap| gap.latest() >= timeline.to);
        let end = last_gap.map_or(timeline.to, |gap| gap.at);
        self.until.is_none_or(|until| until > end).then_some(end)
    }
}

/// `from 2026-11-22 13:02:13 UTC to 2026-11-22 14:02:13 UTC, 5 minutes ago`
pub fn covered(timeline: &Timeline) -> String {
    format!("from {} to {}", to_the_second(timeline.from), with_age(timeline.to, Timestamp::now()))
}

/// The sentence that says why a timeline begins too late, if it does.
pub fn late_start(timeline: &Timeline, cluster: &Cluster) -> Option<String> {
    let hint: String = cluster.catalog.state_store.unchecked().iter().map(|note| format!(" {note}")).collect();
    (timeline.from > timeline.since).then(|| {
        format!(
            "Changes before {:.0} are unknown, because there is no good backup from before then.{hint}",
            timeline.from
        )
    })
}

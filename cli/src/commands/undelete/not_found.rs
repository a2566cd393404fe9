//! The errors of `undelete` if it has nothing to print, or lacks an object that the person has named.

use etcd_backup_core::advice::Advice;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::format::{list, sanitize};
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_kubernetes::selection::Asked;
use etcd_backup_kubernetes::undelete::{LeftOutReason, namespace_key};
use itertools::Itertools;
use jiff::SignedDuration;

use super::objects::{AtEnd, ObjectOrigin};
use super::report::{Report, under};
use crate::error::Failure;
use crate::span::{covered, late_start};

const DAY: SignedDuration = SignedDuration::from_hours(24);

impl Report<'_> {
    pub fn failure(&self) -> Option<Failure> {
        let found = self.found;
        let offers = found.offers.iter().chain(&found.later);
        let is_lacking =
            |asked: &&Asked| asked.name.is_some() && !offers.clone().any(|one| asked.matches(&one.key, &one.kind));
        let lacking = self.selection.asked().iter().filter(is_lacking).collect_vec();
        let left_out = |asked: &Asked| found.left_out.iter().find(|one| asked.matches(&one.key, &one.kind));
        let (refused, missing): (Vec<&Asked>, Vec<&Asked>) = lacking.iter().partition(|one| left_out(one).is_some());

        if !missing.is_empty() || offers.count() + found.left_out.len() == 0 {
            return Some(Failure::new(ErrorKind::ObjectNotFound, self.not_found(&missing)));
        }
        let kind = match left_out(refused.first()?)?.reason {
            LeftOutReason::Unreadable(_) => ErrorKind::ObjectUnreadable,
            _ => ErrorKind::ObjectNotFound,
        };
        let first = format!("Nothing is printed, because {} can't be created again.", sanitize(&list(refused)));
        Some(Failure::new(kind, [vec![first], self.left_out(), self.begin_earlier()].concat().join("\n")))
    }

    /// `missing` are the named objects that weren't found. Without any, nothing at all was found.
    fn not_found(&self, missing: &[&Asked]) -> Advice {
        let names = sanitize(&missing.iter().join(" and no "));
        let first = match &self.objects.origin {
            ObjectOrigin::State(state) if missing.is_empty() => {
                format!("{} has no matching objects to bring back.", state.name)
            }
            ObjectOrigin::State(state) => format!("{} has no {names}.", state.name),
            ObjectOrigin::Span(deletions) if missing.is_empty() => {
                format!("Found nothing to undelete {}.", covered(&deletions.timeline))
            }
            ObjectOrigin::Span(deletions) => {
                format!("No {names} was deleted {}, as far as the backups show.", covered(&deletions.timeline))
            }
        };
        let lines = [vec![first], self.left_to_kubernetes(), self.restores(), self.next_step()].concat();
        Advice::from_iter(lines).topic("undo-a-deletion")
    }

    /// The command for a namespace that hangs or that the data lacks, for a later deletion, or else for an earlier one.
    fn next_step(&self) -> Vec<String> {
        let (Some(deletions), Some(cluster)) = (self.objects.deletions(), self.cluster) else { return Vec::new() };
        let (timeline, catalog, shell) = (&deletions.timeline, &cluster.catalog, cluster.client.shell());
        // First a day, and then all backups.
        let oldest = catalog.backups.all.last().filter(|_| timeline.until.duration_since(timeline.since) >= DAY);
        let day_before = timeline.from.checked_sub(DAY).unwrap_or(timeline.from);
        let since = oldest.map_or(day_before, |oldest| oldest.at.min(day_before));
        let earlier = self.with_place(self.arguments.command("undelete").option("--since", since));
        let is_unknown = |name: &&String| {
            let key = namespace_key(name);
            self.objects.at_end(&key) == Some(AtEnd::Gone) && !deletions.by_key.contains_key(key.as_slice())
        };
        let step = if !deletions.terminating.is_empty() {
            [self.disks_to_save(), self.not_yet_deleted()].concat()
        } else if let Some(name) = self.selection.namespace.as_ref().filter(is_unknown) {
            let name = sanitize(name);
            under(&format!("The backups have no namespace {name}. If the name is right, look further back:"), [earlier])
        } else if catalog.has_volumes && timeline.newest_at <= Some(timeline.to) {
            let mut what = "--since looks further back".to_owned();
            // A named object may have been overwritten, and that time would give its new value.
            if !self.selection.has_names() {
                what += &format!(", and --at {} prints the objects that still existed then", timeline.to);
            }
            what += ". For a later deletion, take a snapshot, and try again:";
            under(&what, [shell.etcd_backup("backup", &catalog.cluster)])
        } else {
            under("To look further back:", [earlier])
        };
        let history = self.arguments.which.add_to(ShellCommand::new("etcd-backup history").arg(&catalog.cluster));
        let history = self.with_place(history.option("--since", timeline.from));
        let overwritten = under(
            "If it was overwritten, find the time of that change, and pass it to undelete with --at:",
            self.selection.has_names().then_some(history),
        );
        late_start(timeline, cluster).into_iter().chain(step).chain(overwritten).collect()
    }
}

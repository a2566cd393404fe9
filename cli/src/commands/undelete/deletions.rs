//! What `undelete` says about the deletions in some time: when they were, and which other versions there are.

use std::collections::{BTreeMap, HashMap};

use etcd_backup_backups::timeline::Timeline;
use etcd_backup_core::format::{count, list, sanitize, short_list};
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::undelete::{Deletion, LeftOutReason, OtherVersion};
use itertools::Itertools;
use jiff::SignedDuration;

use super::objects::{AtEnd, Place, Terminating};
use super::report::{NAMES_MAX, Report, under};

/// Deletions within this time share a line.
const TOGETHER: SignedDuration = SignedDuration::from_secs(60);
/// An offered `--since` is this much earlier than a deletion, because the times in a log may be a little early.
const MARGIN: SignedDuration = SignedDuration::from_mins(1);

/// A deleted object that the person asks for.
pub struct AskedFor<'a> {
    pub key: Key<'a>,
    pub kind: &'a String,
    pub at_end: AtEnd,
    deletion: &'a Deletion<Place>,
    /// `None` if it can be created again.
    reason: Option<&'a LeftOutReason>,
}

impl Report<'_> {
    /// The deleted objects, except those that Kubernetes brings back. One state has none.
    pub fn listed(&self) -> Vec<AskedFor<'_>> {
        let offers = self.found.offers.iter().chain(&self.found.later).map(|one| (one.key, (&one.kind, None)));
        let left_out = self.found.left_out.iter().map(|one| (one.key, (&one.kind, Some(&one.reason))));
        let found: HashMap<_, _> = offers.chain(left_out).collect();
        let deletions = self.objects.deletions().into_iter().flat_map(|deletions| &deletions.by_key);
        let listed = deletions.filter_map(|(stored_key, deletion)| {
            let key = Key::parse(stored_key)?;
            let &(kind, reason) = found.get(&key)?;
            Some(AskedFor { key, kind, at_end: self.objects.at_end(stored_key)?, deletion, reason })
        });
        listed.collect()
    }

    /// `2026-11-22 14:02:13  deleted 1 Namespace (shop), 2 ConfigMaps (prices, settings)`
    pub fn deleted_when(&self) -> Vec<String> {
        let listed = self.listed();
        let mut groups = Vec::<Vec<&AskedFor>>::new();
        for one in listed.iter().sorted_by_key(|one| one.deletion.when) {
            let when = one.deletion.when;
            let is_together = |group: &&mut Vec<&AskedFor>| {
                let first = group[0].deletion.when;
                first.until == when.until && when.at.duration_since(first.at) <= TOGETHER
            };
            match groups.last_mut().filter(is_together) {
                Some(group) => group.push(one),
                None => groups.push(vec![one]),
            }
        }
        let line = |group: &Vec<&AskedFor>| {
            let by_kind = BTreeMap::from_iter(group.iter().into_group_map_by(|one| one.kind));
            let kinds = by_kind.into_iter().map(|(kind, objects)| {
                let names = short_list(objects.iter().map(|one| sanitize(&self.name(&one.key))).sorted(), NAMES_MAX);
                format!("{} ({names})", sanitize(&count_of_kind(objects.len(), kind)))
            });
            format!("{}  deleted {}", group[0].deletion.when, list(kinds))
        };
        groups.iter().map(line).collect()
    }

    /// What a restore has removed is no deletion.
    pub fn restores(&self) -> Vec<String> {
        let restores = self.objects.deletions().into_iter().flat_map(|deletions| &deletions.restores);
        restores
            .map(|when| {
                format!(
                    "{when}  restored the cluster. What the restore has removed isn't listed. To get them: --at {}",
                    when.at
                )
            })
            .collect()
    }

    /// The objects that `kubectl create` is going to refuse.
    pub fn in_the_way(&self) -> Vec<String> {
        let listed = self.listed();
        let texts = [
            (AtEnd::Exists, "kubectl create refuses each object that exists again"),
            (AtEnd::Going, "These objects were still being deleted at the end, so wait until they are gone"),
        ];
        let lines = texts.into_iter().filter_map(|(at_end, text)| {
            let objects = listed.iter().filter(|one| one.at_end == at_end && one.reason.is_none());
            let names = objects.map(|one| self.kind_and_name(&one.key, one.kind)).collect_vec();
            (!names.is_empty()).then(|| format!("{text}: {}.", short_list(names, NAMES_MAX)))
        });
        lines.collect()
    }

    pub fn other_versions(&self) -> Vec<String> {
        let Some(deletions) = self.objects.deletions() else { return Vec::new() };
        let mut names = BTreeMap::<_, Vec<_>>::new();
        for one in self.listed().iter().filter(|one| one.reason.is_none()) {
            for other in &one.deletion.others {
                names.entry(*other).or_default().push(self.kind_and_name(&one.key, one.kind));
            }
        }
        let lines = names.into_iter().map(|(other, names)| {
            let (what, at) = match other {
                OtherVersion::DeletedBefore(at) => ("deleted more than once. The earlier version", at),
                OtherVersion::BeforeEdit(at) => ("changed in the minute before the deletion. The earlier version", at),
                OtherVersion::Dropped(at) => {
                    let at = at.unwrap_or(deletions.timeline.to);
                    ("changed after the deletion began. That change is left out. The later version", at)
                }
            };
            format!("  {}: {what}: --at {at}", list(names))
        });
        under("For another version, run undelete with the object's name and only this --at:", lines)
    }

    /// The objects that Kubernetes will delete as soon as their namespace no longer hangs.
    pub fn not_yet_deleted(&self) -> Vec<String> {
        let (Some(deletions), Some(cluster)) = (self.objects.deletions(), self.cluster) else { return Vec::new() };
        let namespaces = deletions.terminating.iter();
        let lines = namespaces.take(NAMES_MAX).flat_map(|Terminating { name, since, .. }| {
            // `--at` would see the old reclaim policy, and give the claims empty disks instead of the saved ones.
            let what = format!(
                "The namespace {} is still Terminating. This leaves out what Kubernetes hasn't deleted yet. When the \
                 namespace is gone, take a new backup, and repeat undelete:",
                sanitize(name)
            );
            let backup = cluster.client.shell().etcd_backup("backup", &cluster.catalog.cluster);
            let before = since.checked_sub(MARGIN).unwrap_or(*since).min(deletions.timeline.from);
            let again = self.with_place(self.arguments.command("undelete").option("--since", before));
            under(&what, [backup, again.into()])
        });
        lines.collect()
    }

    /// The command for the objects that were already being deleted when the time began.
    pub fn begin_earlier(&self) -> Vec<String> {
        let Some(deletions) = self.objects.deletions() else { return Vec::new() };
        let Timeline { from, to, .. } = deletions.timeline;
        let listed = self.listed();
        let left_out = listed.iter().filter(|one| matches!(one.reason, Some(LeftOutReason::BeingDeleted)));
        let since = left_out.filter_map(|one| one.deletion.began_earlier?.min(from).checked_sub(MARGIN).ok()).min();
        let command = since.map(|since| {
            self.with_place(self.arguments.command("undelete").option("--since", since).option("--until", to))
        });
        under("Some deletions began before that time. To get those objects too, begin earlier:", command)
    }
}

/// `1 Ingress`, `2 Ingresses`, `2 NetworkPolicies`
fn count_of_kind(number: usize, kind: &str) -> String {
    match kind.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o'])) {
        _ if number == 1 => count(number, kind),
        Some(stem) => format!("{number} {stem}ies"),
        None if kind.ends_with("ss") => format!("{number} {kind}es"),
        None => count(number, kind.trim_end_matches('s')),
    }
}

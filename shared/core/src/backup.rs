//! Backups, and the choice of the one to restore.
//!
//! Everything that Kubernetes stores is in the etcd cluster `main`. A backup is one copy of its database: a snapshot of a
//! member's volume, or one of the backups that kops makes itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::cluster::{Cluster, Snapshot, SnapshotState};
use crate::folder::Folder;
use crate::ids::{BackupId, VolumeId};
use crate::text::{Limited, shown};

/// A backup is compared with those from this time before it.
const COMPARED_WITHIN: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Only a restore by this project gives etcd such a revision, which is then a time in microseconds since 1970.
const RESTORED_REVISION_MIN: u64 = 1_000_000_000_000_000;

/// A backup, whether or not anybody has read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The id by which people name it.
    pub id: BackupId,
    /// When it was taken.
    pub at: Timestamp,
    /// Where it is.
    pub source: Source,
    /// Whether EC2 is still writing it.
    pub is_pending: bool,
}

impl Backup {
    /// A snapshot as a backup.
    pub fn of_snapshot(snapshot: &Snapshot) -> Self {
        Self {
            id: BackupId::Snapshot(snapshot.id.clone()),
            at: snapshot.started,
            source: Source::Volume(snapshot.volume_id.clone()),
            is_pending: snapshot.state == SnapshotState::Pending,
        }
    }

    /// Whether its time is later than now, by more than clocks usually differ.
    pub fn is_from_future(&self, now: Timestamp) -> bool {
        self.at > now + SignedDuration::from_mins(15)
    }

    /// The backups of a cluster. Copies of snapshots aren't among them, because nobody knows how old their data is.
    pub fn of_cluster(etcd: &Cluster, folders: &[Folder]) -> Vec<Self> {
        let mut backups = Vec::new();
        for (_, snapshots) in etcd.snapshots.iter().filter(|(key, _)| key.is_main()) {
            backups.extend(snapshots.iter().copied().map(Self::of_snapshot));
        }
        let main = folders
            .iter()
            .filter(|folder| folder.etcd_cluster.is_main());
        backups.extend(main.flat_map(Folder::backups));
        backups
    }
}

/// Where a backup is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Source {
    /// It is a snapshot of this volume, which may no longer exist.
    Volume(VolumeId),
    /// kops has written it to its state store.
    StateStore,
}

impl Source {
    /// The kind of backup, as answers name it.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Volume(_) => "snapshot",
            Self::StateStore => "kops",
        }
    }
}

/// What somebody has found in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// It can be restored.
    Good(Facts),
    /// It can't be restored for this reason.
    Damaged(String),
    /// It can't be read for this reason, for example because a permission is missing. This may change.
    Unreadable(String),
}

/// What is in a good backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// When something was last written to the data. If that is unknown, it is the time of the backup.
    pub data_at: Timestamp,
    /// etcd's revision.
    pub revision: u64,
    /// The UID of the namespace `kube-system`, which identifies the Kubernetes cluster.
    pub kubernetes_id: Option<String>,
    /// The version of the masters' kubelets, for example `1.34.3`.
    pub kubernetes_version: Option<String>,
    /// The number of namespaces.
    pub namespaces: usize,
    /// The number of pods.
    pub pods: usize,
    /// The names of etcd's members, for example `a`.
    pub members: Vec<String>,
    /// The version of etcd that ran.
    pub etcd_version: Option<String>,
    /// The size of the database.
    pub size_bytes: u64,
    /// Whether the member's volume is full, so that etcd stops at its next write.
    pub is_volume_full: bool,
    /// The SHA-256 of the database, in hexadecimal digits.
    pub sha256: String,
}

impl Facts {
    /// What is in a backup of this time, for a person to recognize it: `14 namespaces, 212 pods, data of 06:14`.
    pub fn contents(&self, taken_at: Timestamp) -> String {
        let day = |time: Timestamp| time.as_second().div_euclid(86_400);
        let format = if day(self.data_at) == day(taken_at) {
            "%H:%M"
        } else {
            "%F %H:%M"
        };
        let version = self
            .kubernetes_version
            .as_ref()
            .map(|version| format!(", Kubernetes {version}"));
        let (namespaces, pods, time) = (self.namespaces, self.pods, self.data_at.strftime(format));
        format!(
            "{namespaces} namespaces, {pods} pods, data of {time}{}",
            version.unwrap_or_default()
        )
    }

    /// Whether this project has restored the etcd that the backup is from.
    pub fn is_restored(&self) -> bool {
        self.revision >= RESTORED_REVISION_MIN
    }
}

/// Backups that can't be used, each with what was found in it. That is `None` if EC2 is still writing it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unusable(Limited<(Backup, Option<Verdict>), 3>);

impl Unusable {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            &self
                .0
                .lines(|(Backup { id, at, .. }, verdict)| match verdict {
                    Some(Verdict::Damaged(reason) | Verdict::Unreadable(reason)) => {
                        format!("{id} of {at}: {}", shown(reason))
                    }
                    _ => format!("{id} of {at}: EC2 is still writing it."),
                }),
        )
    }
}

/// The backups of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Backups {
    /// All of them, newest first.
    pub all: Vec<Backup>,
    /// Those that somebody has read.
    pub known: BTreeMap<BackupId, Verdict>,
}

/// What to do next to choose a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next<'a> {
    /// Read this one, and then choose again.
    Read(&'a Backup),
    /// This one has the newest data.
    Take(&'a Backup, &'a Facts),
    /// There is no good one.
    Nothing,
}

/// Whether a backup belongs to the same Kubernetes cluster as those before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt<'a> {
    /// Read this one first.
    Unknown(&'a Backup),
    /// It does, or there is nothing to compare it with.
    No,
    /// It doesn't. This is the last good backup of the earlier cluster.
    Yes(Option<&'a Backup>),
}

impl Backups {
    /// Adds backups, and puts them in the right order.
    pub fn add(&mut self, backups: Vec<Backup>) {
        self.all.extend(backups);
        self.all.sort_by(|a, b| (b.at, &b.id).cmp(&(a.at, &a.id)));
    }

    /// Those that meet a condition.
    pub fn filter(&self, condition: impl Fn(&Backup) -> bool) -> Self {
        let mut backups = self.clone();
        backups.all.retain(condition);
        backups
    }

    /// What is in a backup, if it is known to be good.
    pub fn facts(&self, backup: &Backup) -> Option<&Facts> {
        match self.known.get(&backup.id)? {
            Verdict::Good(facts) => Some(facts),
            _ => None,
        }
    }

    /// Whether an attempt to read a backup has failed.
    pub fn has_unreadable(&self) -> bool {
        let mut verdicts = self.known.values();
        verdicts.any(|verdict| matches!(verdict, Verdict::Unreadable(_)))
    }

    /// Finds the good backup with the newest data.
    ///
    /// The time of a backup doesn't tell how old its data is: a member that was cut off on Monday has Monday's data in
    /// today's snapshot. So the newest good backup of each source is a candidate. It isn't read if its data can't be newer.
    pub fn newest(&self) -> Next<'_> {
        let mut seen = BTreeSet::new();
        let mut best: Option<(&Backup, &Facts)> = None;
        for backup in &self.all {
            if best.is_some_and(|(_, best)| best.data_at >= backup.at) {
                break;
            }
            if seen.contains(&backup.source) {
                continue;
            }
            match self.known.get(&backup.id) {
                Some(Verdict::Good(facts)) => {
                    seen.insert(&backup.source);
                    let is_newer = |(_, best): &(&Backup, &Facts)| {
                        (facts.data_at, facts.revision) > (best.data_at, best.revision)
                    };
                    if best.as_ref().is_none_or(is_newer) {
                        best = Some((backup, facts));
                    }
                }
                Some(_) => {}
                None if !backup.is_pending => return Next::Read(backup),
                None => {}
            }
        }
        best.map_or(Next::Nothing, |(backup, facts)| Next::Take(backup, facts))
    }

    /// Finds out whether another Kubernetes cluster was there before this backup.
    ///
    /// This is the case after etcd lost its data and began anew, or after the cluster was deleted and created again with the
    /// same name. If the oldest backup of the week shows another cluster, each further one that is read halves the time in
    /// which the loss happened.
    pub fn doubt(&self, backup: &Backup) -> Doubt<'_> {
        let Some(own) = self.unaccepted_id(backup) else {
            return Doubt::No;
        };
        // If a backup was read and its cluster is still unknown, it doesn't help.
        let helps = |older: &&Backup| {
            let is_unread = !older.is_pending && !self.known.contains_key(&older.id);
            older.at < backup.at && (is_unread || self.kubernetes_id(older).is_some())
        };
        let older: Vec<&Backup> = self.all.iter().filter(helps).collect();
        let is_near = |older: &&&Backup| backup.at.duration_since(older.at) <= COMPARED_WITHIN;
        if let Some(oldest) = older.iter().take_while(is_near).last()
            && self.kubernetes_id(oldest).is_none()
        {
            return Doubt::Unknown(oldest);
        }
        if !self.is_doubtful(backup) {
            return Doubt::No;
        }
        let is_earlier = |older: &&Backup| {
            let id = self.kubernetes_id(older);
            id.is_some_and(|id| id != own) && !self.is_doubtful(older)
        };
        let earlier = older.iter().position(is_earlier).unwrap_or(older.len());
        let unread = older[..earlier].iter().rev();
        let unread = unread.take_while(|older| self.kubernetes_id(older).is_none());
        let unread: Vec<_> = unread.collect();
        match unread.get(unread.len() / 2) {
            Some(middle) => Doubt::Unknown(middle),
            None => Doubt::Yes(older.get(earlier).copied()),
        }
    }

    /// Whether a good backup of the 7 days before belongs to another Kubernetes cluster, and none older than that one
    /// belongs to its own. After a restore, this isn't the case.
    pub fn is_doubtful(&self, backup: &Backup) -> bool {
        let Some(own) = self.unaccepted_id(backup) else {
            return false;
        };
        let older = self.all.iter().filter(|older| older.at < backup.at);
        let ids = older.filter_map(|older| Some((older.at, self.kubernetes_id(older)?)));
        let ids: Vec<_> = ids.collect();
        let last_own = ids.iter().rposition(|(_, id)| *id == own);
        let after_last_own = last_own.map_or(0, |last| last + 1);
        ids[after_last_own..]
            .first()
            .is_some_and(|(at, _)| backup.at.duration_since(*at) <= COMPARED_WITHIN)
    }

    /// The Kubernetes cluster that a backup belongs to, if it is known.
    pub fn kubernetes_id(&self, backup: &Backup) -> Option<&str> {
        self.facts(backup)?.kubernetes_id.as_deref()
    }

    /// Somebody who has restored a Kubernetes cluster wants it, so its later backups aren't doubtful.
    fn unaccepted_id(&self, backup: &Backup) -> Option<&str> {
        let facts = self.facts(backup).filter(|facts| !facts.is_restored());
        facts?.kubernetes_id.as_deref()
    }

    /// The unusable backups that are newer than `than`.
    pub fn unusable(&self, than: Option<&Backup>) -> Unusable {
        let newer = self.all.iter();
        let newer = newer.take_while(|backup| than.is_none_or(|than| backup.id != than.id));
        let unusable = newer.filter_map(|backup| match self.known.get(&backup.id) {
            Some(Verdict::Good(_)) => None,
            None if !backup.is_pending => None,
            verdict => Some((backup.clone(), verdict.cloned())),
        });
        Unusable(unusable.collect())
    }
}

#[cfg(test)]
mod tests {
    use jiff::ToSpan;

    use super::*;

    const NOW: Timestamp = Timestamp::constant(1_795_332_600, 0);

    /// Daily backups, newest first, of several sources that are separated by spaces.
    ///
    /// `A` and `B` are good and belong to the Kubernetes cluster with this id. `a` is the same with data that is 10 days
    /// old. `x` is damaged, `!` can't be read, `?` was never read, `p` is pending, and `-` doesn't exist.
    fn backups(sources: &str) -> Backups {
        let (mut all, mut known) = (Vec::new(), BTreeMap::new());
        for (source, backups) in (0_i64..).zip(sources.split(' ')) {
            for (day, backup) in (0_i64..).zip(backups.chars()) {
                let id = BackupId::Snapshot(format!("{source}-{day}").into());
                let at = NOW - (24 * day).hours() - source.minutes();
                let facts = |age: i64| {
                    let id = backup.to_ascii_uppercase().to_string();
                    Verdict::Good(Facts {
                        data_at: at - (24 * age).hours() - 5.seconds(),
                        kubernetes_id: Some(id),
                        ..Facts::default()
                    })
                };
                let verdict = match backup {
                    '-' => continue,
                    '?' | 'p' => None,
                    'x' => Some(Verdict::Damaged("a reason".to_owned())),
                    '!' => Some(Verdict::Unreadable("a reason".to_owned())),
                    'a' => Some(facts(10)),
                    _ => Some(facts(0)),
                };
                known.extend(verdict.map(|verdict| (id.clone(), verdict)));
                let source = Source::Volume(source.to_string().into());
                let is_pending = backup == 'p';
                all.push(Backup {
                    id,
                    at,
                    source,
                    is_pending,
                });
            }
        }
        let mut backups = Backups {
            known,
            ..Backups::default()
        };
        backups.add(all);
        backups
    }

    #[test]
    fn the_good_backup_with_the_newest_data_is_chosen() {
        for (sources, expected) in [
            ("AAA", "take 0-0"),
            ("?AA", "read 0-0"),
            // The next older one of the same source is a candidate.
            ("xAA", "take 0-1"),
            ("xx!A", "take 0-3"),
            ("!?A", "read 0-1"),
            // A member was cut off. The others were lost two days ago.
            ("aaa --A", "take 1-2"),
            ("aaa --?", "read 1-2"),
            ("aaa", "take 0-0"),
            // These can't have newer data.
            ("A ?? ??", "take 0-0"),
            // Nobody waits for a snapshot that EC2 is still writing.
            ("pA", "take 0-1"),
            ("ppA", "take 0-2"),
            ("-pA", "take 0-2"),
            ("xx", "nothing"),
            ("-", "nothing"),
        ] {
            let backups = backups(sources);
            let next = match backups.newest() {
                Next::Read(backup) => format!("read {}", backup.id),
                Next::Take(backup, _) => format!("take {}", backup.id),
                Next::Nothing => "nothing".to_owned(),
            };
            assert_eq!(next, expected, "{sources}");
        }
    }

    #[test]
    fn a_backup_of_another_kubernetes_cluster_is_doubtful() {
        for (sources, expected) in [
            ("AAAA", "no"),
            ("A", "no"),
            ("A??A", "no"),
            ("A???", "read 0-3"),
            ("A??x", "read 0-2"),
            ("BAAA", "yes, 0-1"),
            ("BBxA", "yes, 0-3"),
            // Half of the unread ones are left each time.
            ("B?????A", "read 0-3"),
            ("B??B??A", "read 0-4"),
            ("B??B?AA", "read 0-4"),
            ("B??BAAA", "yes, 0-4"),
            // Somebody has restored the cluster since.
            ("ABBA", "no"),
            // The loss was over a week ago.
            ("BBBBBBBBBA", "no"),
            ("BBBBBBBBA", "no"),
            ("BBBBBBBA", "yes, 0-7"),
            // Before the loss, kops has made a backup as well.
            ("BB --A", "yes, 1-2"),
        ] {
            let backups = backups(sources);
            let doubt = match backups.doubt(&backups.all[0]) {
                Doubt::Unknown(backup) => format!("read {}", backup.id),
                Doubt::No => "no".to_owned(),
                Doubt::Yes(earlier) => format!("yes, {}", earlier.unwrap().id),
            };
            assert_eq!(doubt, expected, "{sources}");
        }
    }

    #[test]
    fn unusable_backups_are_listed_with_the_reason() {
        let backups = backups("xx!xxA");
        insta::assert_snapshot!(backups.unusable(Some(&backups.all[5])), @r"
        0-0 of 2026-11-22T07:30:00Z: a reason
        0-1 of 2026-11-21T07:30:00Z: a reason
        0-2 of 2026-11-20T07:30:00Z: a reason
        and 2 more
        ");
        assert!(backups.unusable(Some(&backups.all[0])).is_empty());
    }
}

//! What people want to know first about a cluster.

use etcd_backup_core::format::{duration, utc};
use etcd_backup_core::ids::{ClusterName, MAIN};
use jiff::Timestamp;
use serde::Serialize;

use crate::cluster::ClusterBackups;
use crate::context::{Context, Gap, Verdict};

/// An item of `clusters` in the response.
#[derive(Debug, Serialize)]
pub struct ClusterSummary {
    pub cluster: ClusterName,
    pub volumes: usize,
    pub backups: usize,
    pub latest_backup: Option<Timestamp>,
    pub oldest_backup: Option<Timestamp>,
    /// `None` if that is unknown.
    pub restorable: Option<bool>,
    last_drill: Option<LastDrill>,
    /// The latest end of a lock on a good snapshot.
    locked_until: Option<Timestamp>,
    #[serde(skip)]
    gap: Option<Gap>,
    /// Whether `backups` counts those of kops.
    #[serde(skip)]
    has_searched_kops: bool,
    #[serde(skip)]
    is_newest_unread: bool,
    /// Its state as a sentence, if it exists and is down.
    #[serde(skip)]
    pub down: Option<String>,
}

#[derive(Debug, Serialize)]
struct LastDrill {
    at: Timestamp,
    /// How long it took until all volumes were available. `None` if it has failed.
    seconds: Option<i64>,
}

impl ClusterSummary {
    pub fn new(context: &Context, cluster: &ClusterBackups) -> Self {
        let backups = cluster.backups(context.now);
        let verdict = context.verdict(&cluster.name);
        let state = cluster.state();
        let unfinished = cluster.last_restore.filter(|restore| restore.is_unfinished());
        Self {
            cluster: cluster.name.clone(),
            volumes: cluster.volumes().count(),
            backups: backups.len(),
            latest_backup: backups.iter().map(|backup| backup.at).max(),
            oldest_backup: backups.iter().map(|backup| backup.at).min(),
            restorable: verdict.and_then(Verdict::is_restorable),
            gap: if let Some(Verdict::Unknown(gap)) = verdict { Some(*gap) } else { None },
            has_searched_kops: cluster.state_store.backup_store(&MAIN.into()).is_some(),
            down: (state.is_down() && cluster.exists(context.now)).then(|| match unfinished {
                Some(restore) => format!("{} The restore {} has begun.", state.text(), restore.id()),
                None => state.text(),
            }),
            is_newest_unread: cluster.is_newest_unread(),
            last_drill: cluster
                .last_drill()
                .map(|drill| LastDrill { at: drill.started_at, seconds: drill.drill_seconds() }),
            locked_until: cluster.locked_until(context.now),
        }
    }

    /// Whether the cluster can be restored, how much would be lost, and when the last drill was.
    pub fn status(&self, now: Timestamp) -> String {
        let age = |time| duration(now.duration_since(time));
        let or_more = if self.is_newest_unread { " or more" } else { "" };
        let restorable = match (self.restorable, self.latest_backup) {
            (Some(true), Some(at)) => &format!("can be restored, which would lose the last {}{or_more}", age(at)),
            (Some(true), None) => "can be restored",
            (Some(false), _) => "can't be restored",
            (None, _) if self.gap == Some(Gap::NoCheck) => "no recent check shows whether it can be restored",
            (None, _) => "it is unknown whether it can be restored",
        };
        let restorable = match self.locked_until {
            Some(until) => &format!("{restorable}. A good snapshot is locked until {}", utc(until)),
            None => restorable,
        };
        let Some(LastDrill { at, seconds }) = self.last_drill else {
            return format!("{restorable}. No drill yet");
        };
        let result = if seconds.is_some() { "passed" } else { "failed" };
        format!("{restorable}. The last drill {result} {} ago", age(at))
    }

    /// `13 backups, the latest from 2026-11-22 06:04 UTC`
    pub fn latest(&self) -> String {
        match (self.backups, self.latest_backup) {
            (_, None) if self.has_searched_kops => "no backup".to_owned(),
            (_, None) => "no snapshot, and it is unknown whether kops has backups".to_owned(),
            (1, Some(only)) => format!("1 backup, from {}", utc(only)),
            (count, Some(latest)) => format!("{count} backups, the latest from {}", utc(latest)),
        }
    }
}

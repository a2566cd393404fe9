//! What people want to know first about a cluster.

use etcd_backup_core::format::utc;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::state::ClusterState;
use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize};

use crate::facts::cluster::AuditedCluster;
use crate::model::source::Source::{Nodes, Volumes};
use crate::rules::verdict::Verdict;
use crate::track::Context;

/// How many clusters a text lists.
pub const CLUSTERS_MAX: usize = 20;
use crate::track::runs::Runs;

pub struct Column {
    pub heading: &'static str,
    /// The width of its usual cells.
    pub width: usize,
}

/// An item of `clusters` in the response.
#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterSummary {
    pub cluster: ClusterName,
    pub volumes: usize,
    pub backups: usize,
    pub latest_backup: Option<Timestamp>,
    pub oldest_backup: Option<Timestamp>,
    /// The time of the newest backup in the replica, if it has any. Without the setting `Replica`, the field is left out.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    latest_replica: Option<Option<Timestamp>>,
    #[serde(skip)]
    is_replica_unknown: bool,
    /// `None` if that is unknown.
    pub restorable: Option<bool>,
    last_drill: Option<LastDrill>,
    /// The latest end of a lock on a good snapshot.
    locked_until: Option<Timestamp>,
    #[serde(skip)]
    pub checked_at: Option<Timestamp>,
    #[serde(skip)]
    pub daily: Runs,
    #[serde(skip)]
    is_stopped: bool,
    /// A word for a cluster that has lost its volumes.
    #[serde(skip)]
    loss: Option<&'static str>,
    /// Its state as a sentence, if it is down because a restore is at work or its nodes are starting.
    #[serde(skip)]
    pub down: Option<String>,
}

/// Keeps a field that is `null` apart from one that is missing.
fn present<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Option<Timestamp>>, D::Error> {
    Option::deserialize(field).map(Some)
}

#[derive(Debug, Serialize, Deserialize)]
struct LastDrill {
    at: Timestamp,
    /// How long it took until all volumes were available. `None` if it has failed.
    seconds: Option<i64>,
}

impl ClusterSummary {
    pub fn new(context: &Context, cluster: &AuditedCluster, verdict: Verdict) -> Self {
        let now = context.now;
        let state = cluster.health.state();
        let restore = cluster.last_restore().filter(|restore| restore.is_unfinished() && state.is_down());
        let backups = &cluster.backups;
        let replica = context.account.replicas.get(&cluster.name);
        Self {
            cluster: cluster.name.clone(),
            volumes: cluster.volumes().count(),
            backups: backups.len(),
            latest_backup: match cluster.bad_new_backup() {
                Some(_) => cluster.data.good_at,
                None => backups.first().map(|backup| backup.at),
            },
            oldest_backup: backups.last().map(|backup| backup.at),
            latest_replica: context.settings.replica.is_some().then(|| replica?.as_ref().ok()?.latest_backup),
            is_replica_unknown: replica.map_or(context.settings.replicas().is_err(), Result::is_err),
            restorable: verdict.is_restorable(),
            last_drill: cluster
                .last_drill()
                .map(|drill| LastDrill { at: drill.started_at, seconds: drill.drill_seconds() }),
            locked_until: cluster.locked_until(now),
            checked_at: cluster.check().map(|check| check.began_at),
            daily: Runs::of_main(context, cluster),
            is_stopped: cluster.is_stopped,
            loss: match state {
                ClusterState::Deleted(_) => Some("deleted"),
                ClusterState::Lost | ClusterState::NoQuorum(_) if !cluster.is_stopped => Some("DOWN"),
                _ => None,
            }
            .filter(|_| context.sources.has_all(&Some(cluster.name.clone()), &[Volumes, Nodes])),
            down: match restore {
                Some(restore) => Some(format!("{} The restore {} has begun.", state.text(), restore.id())),
                None => cluster.is_starting(now).then(|| "Its control-plane nodes are starting.".to_owned()),
            },
        }
    }

    /// The cells of its row in the table, after its name.
    pub fn row(&self, now: Timestamp) -> Vec<(Column, String)> {
        let restorable = match self.restorable {
            Some(false) => "NO",
            _ if self.is_stopped => "stopped",
            Some(true) => "yes",
            None => "unknown",
        };
        let drill = match &self.last_drill {
            None => "never".to_owned(),
            Some(LastDrill { seconds: None, .. }) => "FAILED".to_owned(),
            Some(LastDrill { at, .. }) => ago(*at, now),
        };
        let unreplicated = if self.is_replica_unknown { "unknown" } else { "none" };
        let cells = [
            ("RESTORABLE", 10, Some(restorable.to_owned())),
            ("NEWEST BACKUP", 13, Some(self.latest_backup.map_or("none".to_owned(), |at| ago(at, now)))),
            ("REPLICA", 7, self.latest_replica.map(|at| at.map_or(unreplicated.to_owned(), |at| age(at, now)))),
            ("DAILY", 6, Some(self.daily.to_string())),
            ("LAST DRILL", 11, Some(drill)),
            (
                "SNAPSHOT LOCK",
                13,
                Some(self.locked_until.map_or("-".to_owned(), |at| at.strftime("to %F").to_string())),
            ),
            ("OLDEST", 0, Some(self.oldest_backup.map_or("-".to_owned(), |at| age(at, now)))),
        ];
        cells.into_iter().filter_map(|(heading, width, cell)| Some((Column { heading, width }, cell?))).collect()
    }

    /// The same without a table: `restorable, checked 2026-11-22 07:00 UTC; newest backup 56 s ago; no drill yet`
    pub fn line(&self, now: Timestamp) -> String {
        let verdict = self.restorable.map_or("unknown", |yes| if yes { "restorable" } else { "NOT restorable" });
        let checked = self.checked_at.map_or_default(|at| format!(", checked {}", utc(at)));
        let backup = self.latest_backup.map_or("no backup".to_owned(), |at| format!("newest backup {}", ago(at, now)));
        let drill = self.last_drill.as_ref().map_or("no drill yet".to_owned(), |drill| {
            format!("drill {} {}", if drill.seconds.is_some() { "passed" } else { "failed" }, ago(drill.at, now))
        });
        let lock = self.locked_until.map_or_default(|until| format!("; a snapshot is locked until {}", utc(until)));
        let state = self.loss.or(self.is_stopped.then_some("stopped")).map(|word| format!("{word}, "));
        let state = state.unwrap_or_default();
        format!("{state}{verdict}{checked}; {backup}; {drill}{lock}")
    }
}

/// A short form that fits a column: `12 min ago`.
pub fn ago(time: Timestamp, now: Timestamp) -> String {
    format!("{} ago", age(time, now))
}

fn age(time: Timestamp, now: Timestamp) -> String {
    match now.duration_since(time).as_secs().max(0) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

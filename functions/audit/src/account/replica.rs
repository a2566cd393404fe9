//! A cluster's files in kops's state store and in its replica. A listing has the name, size and time of each file.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_aws::s3;
use etcd_backup_backups::state_store::CLUSTER_SPEC;
use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::ids::{ClusterName, MAIN, time_of_kops_backup};
use etcd_backup_core::state_store::{BACKUP, BACKUP_DATA, CREATED, S3Prefix, SPEC, StateStore};
use jiff::{SignedDuration, Timestamp};

/// The files and folders that a cluster needs to boot, beside the control files. `template.yaml` and `replica.yaml`
/// allow listing them.
const NEEDED: [&str; 5] = ["config", CLUSTER_SPEC, "instancegroup/", "pki/", "secrets/"];

/// A cluster's folder in the replica.
#[derive(Debug)]
pub struct Replica {
    pub folder: S3Prefix,
    /// The time of its newest backup of `main`.
    pub latest_backup: Option<Timestamp>,
    /// The files that the cluster needs to boot, and those of that backup. `None` if only backups may be listed.
    pub files: Option<Vec<File>>,
}

/// A file of the state store, and its copy in the replica.
#[derive(Debug)]
pub struct File {
    /// The path in the cluster's folder.
    pub path: String,
    pub original: s3::ListedFile,
    pub copy: Option<s3::ListedFile>,
}

/// A file or a folder that is listed in the state store and in the replica.
pub struct Part {
    /// The folder of the state store that has it.
    pub source: S3Prefix,
    /// The path of that folder's copy in [`Replica::folder`].
    path: String,
    pub name: String,
}

impl Part {
    pub fn path_of_copy(&self) -> String {
        format!("{}{}", self.path, self.name)
    }

    pub fn files(&self, originals: Files, copies: &Files) -> impl Iterator<Item = File> {
        originals.into_iter().filter(|(file, _)| is_needed(&self.name, file)).map(|(file, original)| {
            let path = format!("{}{file}", self.path);
            File { copy: copies.get(&path).cloned(), path, original }
        })
    }
}

type Files = BTreeMap<String, s3::ListedFile>;

/// The time and the name of the replica's newest backup, from its listing of `main`'s backup store.
pub fn latest_backup<'a>(backups: &'a Files, store: &StateStore, now: Timestamp) -> Option<(Timestamp, &'a str)> {
    // S3 replicates each file on its own, so a backup's description may arrive without its data.
    let complete = backups.keys().filter_map(|file| file.strip_suffix(BACKUP));
    let complete = complete.filter(|name| backups.contains_key(&format!("{name}{BACKUP_DATA}")));
    let dated = complete.filter_map(|name| Some((time_of_kops_backup(name)?, name)));
    newest_genuine(dated.filter(|(at, _)| *at <= now + CLOCK_SKEW_MAX).collect(), store)
}

/// What the cluster needs to boot, and the backup with this name.
pub fn parts(cluster: &ClusterName, store: &StateStore, latest_name: Option<&str>) -> Vec<Part> {
    let home = store.found_in.first().map(|found| found.join(cluster.as_str()));
    let in_home =
        |home: &S3Prefix| NEEDED.map(|name| Part { source: home.clone(), path: String::new(), name: name.into() });
    let mut parts = Vec::from_iter(home.iter().flat_map(in_home));
    for etcd in store.backup_stores.iter().filter(|etcd| etcd.exists()) {
        let path = format!("backups/etcd/{}/", etcd.etcd_cluster);
        let backup = latest_name.filter(|_| etcd.etcd_cluster.is_main()).map(|name| format!("{name}/"));
        let names = backup.into_iter().chain(["control/".into()]);
        parts.extend(names.map(|name| Part { source: etcd.location.clone(), path: path.clone(), name }));
    }
    parts
}

/// The newest backup in the replica, without those that an intruder may have made up to hide an outage.
///
/// kops thins out its backups to one an hour. So the state store may lack a backup, but has one of the hour before.
fn newest_genuine<'a>(copies: Vec<(Timestamp, &'a str)>, store: &StateStore) -> Option<(Timestamp, &'a str)> {
    let main = store.backup_store(&MAIN.into());
    let originals =
        BTreeSet::from_iter(main.iter().flat_map(|main| main.backups()).map(|backup| backup.id.to_string()));
    let last_in_both = copies.iter().filter(|(_, name)| originals.contains(*name)).map(|(at, _)| *at).max();
    let limit = last_in_both.map(|at| at + SignedDuration::from_hours(1));
    copies.into_iter().filter(|(at, _)| originals.is_empty() || Some(*at) <= limit).max()
}

/// Whether a file in the listing of `name` matters. `config.bak` doesn't, nor does a folder that the console has made.
fn is_needed(name: &str, file: &str) -> bool {
    match name {
        "control/" => [CREATED, SPEC].contains(&file),
        _ if name.ends_with('/') => !file.ends_with('/'),
        _ => file == name,
    }
}

//! Lists a cluster's files in kops's state store and in its replica. A listing has the name, size and time of each file.

use std::collections::BTreeSet;

use etcd_backup_aws::{Aws, s3};
use etcd_backup_backups::state_store::CLUSTER_SPEC;
use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{ClusterName, MAIN, time_of_kops_backup};
use etcd_backup_core::state_store::{BACKUP, BACKUP_DATA, CREATED, S3Prefix, SPEC, StateStore};
use futures::future::try_join_all;
use itertools::izip;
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
    pub original: s3::Listed,
    pub copy: Option<s3::Listed>,
}

impl Replica {
    pub async fn read(
        aws: &Aws,
        replica: &S3Prefix,
        cluster: &ClusterName,
        store: &StateStore,
        now: Timestamp,
    ) -> Result<Self, AwsError> {
        let folder = replica.join(cluster.as_str());
        let backups = s3::list(aws, &folder.join("backups/etcd/main"), "").await?;
        // S3 replicates each file on its own, so a backup's description may arrive without its data.
        let complete = backups.keys().filter_map(|file| file.strip_suffix(BACKUP));
        let complete = complete.filter(|name| backups.contains_key(&format!("{name}{BACKUP_DATA}")));
        let dated = complete.filter_map(|name| Some((time_of_kops_backup(name)?, name)));
        let dated = Vec::from_iter(dated.filter(|(at, _)| *at <= now + CLOCK_SKEW_MAX));
        let (latest_backup, latest_name) = newest_genuine(dated, store).unzip();

        // Each part is a folder of the state store, the path of its copy, and a file or a folder in both.
        let home = store.found_in.first().map(|found| found.join(cluster.as_str()));
        let mut parts =
            Vec::from_iter(home.iter().flat_map(|home| NEEDED.map(|name| (home, String::new(), name.into()))));
        for etcd in store.backup_stores.iter().filter(|etcd| etcd.exists()) {
            let path = format!("backups/etcd/{}/", etcd.etcd_cluster);
            let backup = latest_name.filter(|_| etcd.etcd_cluster.is_main()).map(|name| format!("{name}/"));
            parts
                .extend(backup.into_iter().chain(["control/".into()]).map(|name| (&etcd.location, path.clone(), name)));
        }
        // The replica is listed first, so that a file that changes meanwhile can't be newer there.
        let copies = parts.iter().map(async |(_, path, name)| s3::list(aws, &folder, &format!("{path}{name}")).await);
        let copies = match try_join_all(copies).await {
            Err(error) if error.is_denied() => return Ok(Self { folder, latest_backup, files: None }),
            copies => copies?,
        };
        let originals = try_join_all(parts.iter().map(|(source, _, name)| s3::list(aws, source, name))).await?;
        let mut files = Vec::new();
        for ((_, path, name), originals, copies) in izip!(&parts, originals, copies) {
            for (file, original) in originals.into_iter().filter(|(file, _)| is_needed(name, file)) {
                let path = format!("{path}{file}");
                files.push(File { copy: copies.get(&path).cloned(), path, original });
            }
        }
        Ok(Self { folder, latest_backup, files: Some(files) })
    }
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

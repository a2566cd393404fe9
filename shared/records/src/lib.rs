//! Where records and verifications are kept: in the stack's DynamoDB table, or in a file if there is no stack.
//!
//! Each cluster has up to five items: its restores, plans, checks and drills, and the backups that somebody has read.
//! The last one has an attribute for each backup, so that several invocations can write to it at the same time.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use etcd_backup_aws::Aws;
use etcd_backup_aws::dynamodb::{self, Item, KEY, VERSION};
use etcd_backup_core::backup::Verification;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{BackupId, ClusterName};
use etcd_backup_core::restore::{Check, Plan, Record, Restore};
use etcd_backup_core::settings::{RecordsPlace, Settings};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use uuid::Uuid;

/// The attribute with the record as JSON.
const RECORD: &str = "record";
// The ends of the keys. That of the restores is only the cluster's name, which has no slash.
const PLANS: &str = "/plan";
const REFUSALS: &str = "/refusal";
const CHECKS: &str = "/check";
const DRILLS: &str = "/drill";
const BACKUPS: &str = "/backups";

/// Access to the records. Without a place for them in the settings, all are empty, and nothing is remembered.
#[derive(Clone, Copy, Debug)]
pub struct Records<'a> {
    aws: &'a Aws,
    place: Option<&'a RecordsPlace>,
}

/// Everything that is remembered about a cluster.
#[derive(Clone, Debug, Default)]
pub struct Remembered {
    pub restores: Record<Restore>,
    /// The latest plans that people have asked for.
    pub plans: Record<Plan>,
    /// The latest plan without options that was refused.
    pub refusals: Record<Check>,
    /// The latest daily check.
    pub checks: Record<Check>,
    pub drills: Record<Restore>,
    /// The backups that somebody has read.
    pub verifications: BTreeMap<BackupId, Verification>,
    /// Whether one of these records can't be read. That must not hide the others.
    pub is_incomplete: bool,
}

impl<'a> Records<'a> {
    /// The records at the place that the settings name.
    pub fn new(aws: &'a Aws, settings: &'a Settings) -> Self {
        let place = settings.records.as_ref();
        Self { aws, place }
    }

    /// The latest restores of a cluster.
    pub async fn restores(self, cluster: &ClusterName) -> Result<Record<Restore>, AwsError> {
        self.read(cluster.as_str()).await
    }

    /// The latest plans that people have asked for.
    pub async fn plans(self, cluster: &ClusterName) -> Result<Record<Plan>, AwsError> {
        self.read(&format!("{cluster}{PLANS}")).await
    }

    /// The latest plan without options that was refused.
    pub async fn refusals(self, cluster: &ClusterName) -> Result<Record<Check>, AwsError> {
        self.read(&format!("{cluster}{REFUSALS}")).await
    }

    /// The latest daily check of a cluster.
    pub async fn checks(self, cluster: &ClusterName) -> Result<Record<Check>, AwsError> {
        self.read(&format!("{cluster}{CHECKS}")).await
    }

    /// The latest drills of a cluster.
    pub async fn drills(self, cluster: &ClusterName) -> Result<Record<Restore>, AwsError> {
        self.read(&format!("{cluster}{DRILLS}")).await
    }

    /// Reads a record by its key. It is empty if it doesn't exist.
    ///
    /// # Errors
    ///
    /// Also if the record is damaged. The message then says how to delete it.
    pub async fn read<T: DeserializeOwned>(self, key: &str) -> Result<Record<T>, AwsError> {
        let Some(item) = self.get(key).await? else {
            return Ok(Record { key: key.to_owned(), ..Record::default() });
        };
        parse(&item).ok_or_else(|| self.damaged(key))
    }

    /// Writes a record with a new version. Returns `false` if somebody else has written it since it was read.
    pub async fn save<T: Serialize + Clone>(self, record: &mut Record<T>) -> Result<bool, AwsError> {
        let expected = record.version.to_string();
        let version = Uuid::new_v4();
        let json = to_json(&Record { version, ..record.clone() });
        let item = [(KEY, record.key.clone()), (VERSION, version.to_string()), (RECORD, json)];
        let item = Item::from(item.map(|(name, value)| (name.to_owned(), value)));
        let is_saved = match self.place {
            None => true,
            Some(RecordsPlace::Table(table)) => dynamodb::put_if(self.aws, table, &item, &expected).await?,
            Some(RecordsPlace::File(path)) => change_file(path, |items| {
                let is_unchanged = items.get(&record.key).is_none_or(|old| old.get(VERSION) == Some(&expected));
                if is_unchanged {
                    items.insert(record.key.clone(), item);
                }
                is_unchanged
            })?,
        };
        if is_saved {
            record.version = version;
        }
        Ok(is_saved)
    }

    /// Everything that is remembered about all clusters.
    pub async fn all(self) -> Result<BTreeMap<ClusterName, Remembered>, AwsError> {
        let items = match self.place {
            None => Vec::new(),
            Some(RecordsPlace::Table(table)) => dynamodb::scan(self.aws, table).await?,
            Some(RecordsPlace::File(path)) => read_file(path)?.into_values().collect(),
        };
        let mut all: BTreeMap<ClusterName, Remembered> = BTreeMap::new();
        for (key, item) in items.iter().filter_map(|item| Some((item.get(KEY)?, item))) {
            let (cluster, topic) = key.split_at(key.find('/').unwrap_or(key.len()));
            let of_cluster = all.entry(cluster.into()).or_default();
            let read = match topic {
                "" => parse(item).map(|record| of_cluster.restores = record),
                PLANS => parse(item).map(|record| of_cluster.plans = record),
                REFUSALS => parse(item).map(|record| of_cluster.refusals = record),
                CHECKS => parse(item).map(|record| of_cluster.checks = record),
                DRILLS => parse(item).map(|record| of_cluster.drills = record),
                _ => {
                    of_cluster.verifications = verifications(item);
                    continue;
                }
            };
            of_cluster.is_incomplete |= read.is_none();
        }
        Ok(all)
    }

    /// The backups of a cluster that somebody has read. This only saves time, so it is empty if it can't be read.
    pub async fn verifications(self, cluster: &ClusterName) -> BTreeMap<BackupId, Verification> {
        let item = self.get(&format!("{cluster}{BACKUPS}")).await;
        verifications(&item.ok().flatten().unwrap_or_default())
    }

    /// Remembers what somebody has found in a backup, if anything, and forgets what is known about others.
    pub async fn remember(
        self,
        cluster: &ClusterName,
        found: Option<(&BackupId, &Verification)>,
        forgotten: &[BackupId],
    ) -> Result<(), AwsError> {
        let key = format!("{cluster}{BACKUPS}");
        let set = found.map(|(id, verification)| (id.to_string(), to_json(verification)));
        let removed = Vec::from_iter(forgotten.iter().map(BackupId::to_string));
        match self.place {
            None => Ok(()),
            Some(RecordsPlace::Table(table)) => dynamodb::update(self.aws, table, &key, set, &removed).await,
            Some(RecordsPlace::File(path)) => change_file(path, |items| {
                let item = items.entry(key.clone()).or_default();
                item.retain(|name, _| !removed.contains(name));
                item.extend(set.into_iter().chain([(KEY.to_owned(), key)]));
            }),
        }
    }

    async fn get(self, key: &str) -> Result<Option<Item>, AwsError> {
        match self.place {
            None => Ok(None),
            Some(RecordsPlace::Table(table)) => dynamodb::get(self.aws, table, key).await,
            Some(RecordsPlace::File(path)) => Ok(read_file(path)?.remove(key)),
        }
    }

    fn damaged(self, key: &str) -> AwsError {
        let table = match self.place {
            Some(RecordsPlace::Table(table)) => table,
            Some(RecordsPlace::File(path)) => {
                return file_error(path, io::ErrorKind::InvalidData.into());
            }
            None => unreachable!("there are no records"),
        };
        let delete = self.aws.shell().aws("dynamodb delete-item").option("--table-name", table);
        AwsError::permanent("dynamodb:GetItem", format!("the record {key} is unreadable")).with_advice(format!(
            "To continue without it, delete it:\n{}",
            delete.option("--key", json!({KEY: {"S": key}}))
        ))
    }
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("records have only texts as keys")
}

fn parse<T: DeserializeOwned>(item: &Item) -> Option<Record<T>> {
    serde_json::from_str(item.get(RECORD)?).ok()
}

fn verifications(item: &Item) -> BTreeMap<BackupId, Verification> {
    let verification = |(id, json): (&String, &String)| Some((id.parse().ok()?, serde_json::from_str(json).ok()?));
    item.iter().filter_map(verification).collect()
}

/// The items in the file, by key. There are none if it doesn't exist.
fn read_file(path: &Path) -> Result<BTreeMap<String, Item>, AwsError> {
    let items = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
        json => json.and_then(|json| Ok(serde_json::from_slice(&json)?)),
    };
    items.map_err(|error| file_error(path, error))
}

/// Changes the file while no other process can.
///
/// It is replaced as a whole, so that a crash leaves the old or the new one.
fn change_file<T>(path: &Path, change: impl FnOnce(&mut BTreeMap<String, Item>) -> T) -> Result<T, AwsError> {
    let folder = path.parent().unwrap_or(Path::new("."));
    let lock = || {
        fs::create_dir_all(folder)?;
        let lock = File::create(path.with_extension("lock"))?;
        lock.lock().map(|()| lock)
    };
    let _lock = lock().map_err(|error| file_error(path, error))?;
    let mut items = read_file(path)?;
    let result = change(&mut items);
    let replace = || {
        let mut new = tempfile::NamedTempFile::new_in(folder)?;
        new.write_all(to_json(&items).as_bytes())?;
        new.as_file().sync_all()?;
        new.persist(path).map_err(io::Error::from)
    };
    replace().map_err(|error| file_error(path, error))?;
    Ok(result)
}

fn file_error(path: &Path, error: io::Error) -> AwsError {
    AwsError::permanent("Using the file of state", format!("{}: {error}", path.display())).with_advice(
        "You can delete the file, or set XDG_STATE_HOME to another folder. A new plan needs nothing from it.",
    )
}

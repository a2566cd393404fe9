//! Where records and verifications are kept: in the stack's DynamoDB table, or in a file if there is no stack.
//!
//! Each cluster has an item for its restores, its plans, its check, its daily run, its drills, its accepted
//! Kubernetes cluster, its accepted days, its keysets, and the backups that somebody has read. The last one has an attribute
//! for each backup, so that invocations can write to it at the same time. The audit has one more item for each cluster.
//! The keys of the items that are about the whole account begin with a slash.
//!
//! Another version may have written an entry. One that can't be read is dropped, unless it is an unfinished restore or
//! the accepted cluster.
//! Each record names its format, and one in another format is never read, even if its fields would fit.

mod daily_run;
mod error;
mod file;
mod outbox;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use etcd_backup_aws::Aws;
use etcd_backup_aws::dynamodb::{self, Item, KEY, Scan, VERSION};
use etcd_backup_core::backup::{Accepted, Verification};
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::dlm::ledger::Ledger;
use etcd_backup_core::ids::{BackupId, ClusterName, VolumeId};
use etcd_backup_core::record::Record;
use etcd_backup_core::restore::{Check, Keysets, Plan, Restore, Stage, reported_drills};
use etcd_backup_core::schedule::{Command, DailyRun};
use etcd_backup_core::settings::{RecordsPlace, Settings};
use etcd_backup_core::state_store::{AcceptedDays, KopsDays};
use futures::future::try_join_all;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use uuid::Uuid;

pub use self::error::RecordsError;
pub use self::outbox::{Outbox, Unsent};

/// The format of the records that this version reads and writes.
///
/// Raise it if an earlier version would misread them, and convert the earlier formats in [`readable`].
const FORMAT: u64 = 1;
/// The format of the audit's records. The audit converts the earlier ones.
const ALERTS_FORMAT: u64 = 3;
/// The attribute with the record as JSON.
const RECORD: &str = "record";
// The ends of the keys. That of the restores is only the cluster's name, which has no slash.
const PLANS: &str = "/plan";
const CHECK: &str = "/check";
const DAILY_RUN: &str = "/daily";
const DRILLS: &str = "/drill";
const ANNOUNCED: &str = "/announced";
const ACCEPTED: &str = "/accepted";
const KEYSETS: &str = "/keysets";
const ACCEPTED_DAYS: &str = "/days";
const BACKUPS: &str = "/backups";
const OUTBOX: &str = "/outbox";
/// The key of converge's record, and the beginning of that of its outbox. template.yaml lets it use no other keys.
pub const CONVERGE: &str = "/converge";
/// The audit's record of its last weekly report, and that of its last message that SNS hasn't taken.
pub const REPORT: &str = "/report/alerts";
pub const CHANNEL: &str = "/channel/alerts";
/// The audit's record. That of the account has no name before it. template.yaml lets the audit write no other keys.
const ALERTS: &str = "/alerts";

/// Access to the records. Without a place for them in the settings, all are empty, and nothing is remembered.
#[derive(Clone, Copy, Debug)]
pub struct Records<'a> {
    aws: &'a Aws,
    place: Option<&'a RecordsPlace>,
}

/// Everything that is remembered about a cluster.
#[derive(Clone, Debug, Default)]
pub struct Remembered {
    /// Whether the function restore has any record of it.
    pub has_records: bool,
    pub restores: Record<Restore>,
    /// Whether the record of its restores can't be read. `restores` is then empty.
    pub are_restores_unreadable: bool,
    /// If that record may have an unfinished restore, it stops each plan. This says so, and how to clear it.
    pub blocked_by: Option<String>,
    pub check: Option<Check>,
    pub daily_run: Record<DailyRun>,
    /// The latest drill, and those of [`reported_drills`].
    pub drills: Record<Restore>,
    /// With the choice of the last finished restore: see [`Record::accepted`].
    pub accepted: Option<Accepted>,
    pub stored_keysets: Keysets,
    pub accepted_days: AcceptedDays,
    /// The messages about its restores that SNS hasn't taken yet.
    pub unsent: Vec<Unsent>,
    /// The backups that somebody has read.
    pub verifications: BTreeMap<BackupId, Verification>,
}

impl Remembered {
    /// The time of the deletion that a person has accepted.
    pub fn deleted_at(&self) -> Option<Timestamp> {
        self.accepted.as_ref()?.deleted_at()
    }

    /// When `--file`, `--local` or `copy` has given the cluster its volumes, if no check has seen its data since.
    pub fn unknown_restore_at(&self, etcd: &Cluster) -> Option<Timestamp> {
        let seen_at = self.accepted.as_ref().filter(|accepted| !accepted.is_unreadable)?.data_seen_at;
        etcd.restored_at().filter(|at| *at > seen_at)
    }

    /// The command of `etcd-manager-ctl` that has waited, unless a person has accepted or restored data since.
    pub fn command(&self, etcd: &Cluster) -> Option<&Command> {
        let chosen_at = self.accepted.as_ref().and_then(|accepted| accepted.by_person_at).max(etcd.restored_at());
        self.daily_run.latest()?.command.as_ref().filter(|command| Some(command.seen_at) > chosen_at)
    }

    /// The keysets that the state store should have.
    pub fn keysets(&self) -> Keysets {
        self.stored_keysets.clone().still_expected(&self.restores, self.accepted.as_ref())
    }

    /// Leaves out the check and the drills of a deleted cluster, because they say nothing about a new one.
    fn start_afresh(&mut self) {
        let deleted_at = self.deleted_at();
        self.check.take_if(|check| Some(check.began_at) <= deleted_at);
        let needs_work = |drill: &Restore| drill.is_unfinished() || drill.has_leftovers();
        self.drills.entries.retain(|drill| Some(drill.started_at) > deleted_at || needs_work(drill));
    }
}

impl<'a> Records<'a> {
    /// The records at the place that the settings name.
    pub fn new(aws: &'a Aws, settings: &'a Settings) -> Self {
        let place = settings.records.as_ref();
        Self { aws, place }
    }

    /// The latest restores of a cluster.
    pub async fn restores(self, cluster: &ClusterName) -> Result<Record<Restore>, RecordsError> {
        self.read(cluster.as_str()).await
    }

    /// The latest restores of a cluster, and its accepted Kubernetes cluster.
    pub async fn restores_and_accepted(
        self,
        cluster: &ClusterName,
    ) -> Result<(Record<Restore>, Option<Accepted>), RecordsError> {
        let restores = self.restores(cluster).await?;
        let key = format!("{cluster}{ACCEPTED}");
        let stored = self.get(&key).await?.map(|item| accepted(&key, &item));
        let accepted = self.with_restores(stored, &restores);
        Ok((restores, accepted))
    }

    /// A file may be months out of date, so its restores only count if it has an accepted cluster, too.
    fn with_restores(self, stored: Option<Accepted>, restores: &Record<Restore>) -> Option<Accepted> {
        match (self.place, stored) {
            (Some(RecordsPlace::File(_)), None) => None,
            // A person may have accepted other data since the last restore.
            (_, Some(stored)) if stored.is_unreadable => Some(stored),
            (_, stored) => restores.accepted(stored),
        }
    }

    /// The latest plans that people have asked for.
    pub async fn plans(self, cluster: &ClusterName) -> Result<Record<Plan>, RecordsError> {
        self.read(&format!("{cluster}{PLANS}")).await
    }

    /// The latest check of a cluster.
    pub async fn check(self, cluster: &ClusterName) -> Result<Option<Check>, RecordsError> {
        Ok(self.read(&format!("{cluster}{CHECK}")).await?.entries.pop())
    }

    /// The keysets of a cluster, before [`Keysets::still_expected`].
    pub async fn keysets(self, cluster: &ClusterName) -> Result<Keysets, RecordsError> {
        Ok(self.read(&format!("{cluster}{KEYSETS}")).await?.entries.pop().unwrap_or_default())
    }

    pub async fn change_keysets(
        self,
        cluster: &ClusterName,
        change: impl Fn(Keysets) -> Keysets,
    ) -> Result<(), RecordsError> {
        self.change_only_entry(&format!("{cluster}{KEYSETS}"), change).await
    }

    /// The audit's ledger of the days of kops's backups, and what people have accepted of them.
    pub async fn kops_days(self, cluster: &ClusterName) -> Result<(Option<KopsDays>, AcceptedDays), RecordsError> {
        #[derive(Deserialize)]
        struct Part {
            kops_days: Option<KopsDays>,
        }
        let ledger = self.alerts::<Part>(Some(cluster)).await?.entries.pop().and_then(|part| part.kops_days);
        Ok((ledger, self.read(&format!("{cluster}{ACCEPTED_DAYS}")).await?.entries.pop().unwrap_or_default()))
    }

    pub async fn change_accepted_days(
        self,
        cluster: &ClusterName,
        change: impl Fn(AcceptedDays) -> AcceptedDays,
    ) -> Result<(), RecordsError> {
        self.change_only_entry(&format!("{cluster}{ACCEPTED_DAYS}"), change).await
    }

    async fn change_only_entry<T>(self, key: &str, change: impl Fn(T) -> T) -> Result<(), RecordsError>
    where
        T: Default + Serialize + DeserializeOwned,
    {
        self.update(key, |record: &mut Record<T>| {
            record.entries = vec![change(record.entries.pop().unwrap_or_default())]
        })
        .await
    }

    /// The latest drills of a cluster.
    pub async fn drills(self, cluster: &ClusterName) -> Result<Record<Restore>, RecordsError> {
        self.read(&format!("{cluster}{DRILLS}")).await
    }

    /// The volumes of the latest restore that the topic was told of although the records don't have it.
    pub async fn announced_volumes(self, cluster: &ClusterName) -> Result<Record<VolumeId>, RecordsError> {
        self.read(&format!("{cluster}{ANNOUNCED}")).await
    }

    /// The audit's record of a cluster, or of the account.
    pub async fn alerts<T: DeserializeOwned>(self, cluster: Option<&ClusterName>) -> Result<Record<T>, RecordsError> {
        self.read(&alerts_key(cluster)).await
    }

    /// The ledger in the audit's record of a cluster. It is only empty if the audit has promised nothing.
    pub async fn ledger(self, cluster: &ClusterName) -> Result<Ledger, RecordsError> {
        #[derive(Deserialize)]
        struct Part {
            #[serde(default)]
            ledger: Ledger,
        }
        let key = alerts_key(Some(cluster));
        let Some(item) = self.get(&key).await? else { return Ok(Ledger::default()) };
        let part = readable::<Part>(&key, &item).entries.pop();
        part.map(|part| part.ledger).ok_or_else(|| RecordsError::UnreadableLedger(cluster.clone()))
    }

    /// Whether the audit has an open alert about a command that waits in the state store of a cluster.
    ///
    /// `None` until an audit has converted a record of an earlier format.
    pub async fn has_alert_about_command(self, cluster: &ClusterName) -> Result<Option<bool>, RecordsError> {
        #[derive(Deserialize)]
        struct Part {
            has_alert_about_command: Option<bool>,
        }
        let part = self.alerts::<Part>(Some(cluster)).await?.entries.pop();
        Ok(part.map_or(Some(false), |part| part.has_alert_about_command))
    }

    /// Reads a record by its key. It is empty if it doesn't exist.
    ///
    /// # Errors
    ///
    /// Also if it has an unfinished restore that can't be read.
    pub async fn read<T: DeserializeOwned>(self, key: &str) -> Result<Record<T>, RecordsError> {
        let item = self.get(key).await?.unwrap_or_default();
        parse(key, &item).map_err(|why| self.unreadable(key, why))
    }

    /// Writes a record with a new version. Returns `false` if somebody else has written it since it was read.
    pub async fn save<T: Serialize>(self, record: &mut Record<T>) -> Result<bool, RecordsError> {
        let expected = &record.version;
        let version = Uuid::new_v4().to_string();
        let json = with_format(&record.key, json!({"leased_until": record.leased_until, "entries": record.entries}));
        let item = [(KEY, record.key.clone()), (VERSION, version.clone()), (RECORD, json)];
        let item = Item::from(item.map(|(name, value)| (name.to_owned(), value)));
        let is_saved = match self.place {
            None => true,
            Some(RecordsPlace::Table(table)) => dynamodb::put_if(self.aws, table, &item, expected).await?,
            Some(RecordsPlace::File(path)) => file::change(path, |items| {
                let is_unchanged =
                    items.get(&record.key).and_then(|old| old.get(VERSION)).is_none_or(|v| v == expected);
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

    /// Keeps a plan, so that somebody can apply it.
    pub async fn add_plan(self, plan: &Plan) -> Result<(), RecordsError> {
        let add = |plans: &mut Record<Plan>| {
            plans.entries.retain(|kept| kept.id != plan.id);
            plans.add(plan.clone());
        };
        self.update(&format!("{}{PLANS}", plan.cluster()), add).await
    }

    /// Records a check, unless one that began later is recorded already.
    pub async fn set_check(self, check: &Check) -> Result<(), RecordsError> {
        let set = |checks: &mut Record<Check>| {
            if checks.latest().is_none_or(|other| other.began_at <= check.began_at) {
                checks.entries = vec![check.clone()];
            }
        };
        self.update(&format!("{}{CHECK}", check.event.cluster), set).await
    }

    /// Records the accepted cluster, unless a later choice is recorded already. So a slow check can't undo `accept`.
    pub async fn set_accepted(self, cluster: &ClusterName, accepted: &Accepted) -> Result<(), RecordsError> {
        let set = |record: &mut Record<Accepted>| {
            if record.latest().is_none_or(|stored| accepted.supersedes(stored)) {
                record.entries = vec![accepted.clone()];
            }
        };
        self.update(&format!("{cluster}{ACCEPTED}"), set).await
    }

    /// Creates the record without an entry, unless it exists. Only `accept` or a finished restore replaces that.
    pub async fn mark_accepted_as_lost(self, cluster: &ClusterName) -> Result<(), RecordsError> {
        self.update(&format!("{cluster}{ACCEPTED}"), |_: &mut Record<Accepted>| {}).await
    }

    /// Lets a finished restore choose the accepted cluster, if the record of that can't be read.
    pub async fn repair_accepted(self, restores: &Record<Restore>) -> Result<(), RecordsError> {
        let cluster = restores.cluster();
        let (_, stored) = self.restores_and_accepted(&cluster).await?;
        let latest = Record { entries: Vec::from_iter(restores.latest().cloned()), ..Record::default() };
        match latest.accepted(None).filter(|_| stored.is_some_and(|stored| stored.is_unreadable)) {
            Some(restored) => self.set_accepted(&cluster, &restored).await,
            None => Ok(()),
        }
    }

    /// Changes a record, and begins again if somebody else has written it meanwhile.
    pub async fn update<T>(self, key: &str, change: impl Fn(&mut Record<T>)) -> Result<(), RecordsError>
    where
        T: Serialize + DeserializeOwned,
    {
        loop {
            let mut record = self.read(key).await?;
            change(&mut record);
            if self.save(&mut record).await? {
                return Ok(());
            }
        }
    }

    /// What [`Self::of_cluster`] has of each cluster. It may lack the writes of the last second, which halves its price.
    pub async fn all_for_schedule(self) -> Result<BTreeMap<ClusterName, Remembered>, RecordsError> {
        self.all_and_others(Scan::Quick(&[KEY, VERSION, RECORD]), |_, _| {}).await
    }

    /// Everything that is remembered about all clusters except their plans, and the audit's record of each.
    pub async fn all_with_alerts<T: DeserializeOwned>(
        self,
    ) -> Result<(BTreeMap<ClusterName, Remembered>, BTreeMap<ClusterName, Record<T>>), RecordsError> {
        let mut alerts = BTreeMap::new();
        let add = |key: &str, item: &Item| {
            let cluster = key.strip_suffix(ALERTS).filter(|_| !key.starts_with('/'));
            alerts.extend(cluster.map(|cluster| (cluster.into(), readable(key, item))));
        };
        Ok((self.all_and_others(Scan::Latest, add).await?, alerts))
    }

    /// `other` gets the items of the audit and of the account. Each item is dropped as soon as it is read.
    async fn all_and_others(
        self,
        scan: Scan,
        mut other: impl FnMut(&str, &Item),
    ) -> Result<BTreeMap<ClusterName, Remembered>, RecordsError> {
        let mut all: BTreeMap<ClusterName, Remembered> = BTreeMap::new();
        let mut visit = |key: &str, item: &Item| {
            if key.ends_with(ALERTS) || key.starts_with('/') {
                return other(key, item);
            }
            let (cluster, topic) = key.split_at(key.find('/').unwrap_or(key.len()));
            self.add(all.entry(cluster.into()).or_default(), topic, key, item);
        };
        match self.place {
            None => {}
            Some(RecordsPlace::Table(table)) => {
                dynamodb::scan(self.aws, table, scan, |item| {
                    item.get(KEY).into_iter().for_each(|key| visit(key, &item))
                })
                .await?;
            }
            Some(RecordsPlace::File(path)) => file::read(path)?.iter().for_each(|(key, item)| visit(key, item)),
        }
        all.values_mut().for_each(|remembered| self.complete(remembered));
        Ok(all)
    }

    /// The records of a cluster, without its plans, its accepted days, and the verifications, which are most of them.
    pub async fn of_cluster(self, cluster: &ClusterName) -> Result<Remembered, RecordsError> {
        let items = ["", CHECK, DAILY_RUN, DRILLS, ACCEPTED, KEYSETS, OUTBOX].map(async |topic| {
            let key = format!("{cluster}{topic}");
            Ok::<_, RecordsError>(self.get(&key).await?.map(|item| (topic, key, item)))
        });
        let mut remembered = Remembered::default();
        for (topic, key, item) in try_join_all(items).await?.into_iter().flatten() {
            self.add(&mut remembered, topic, &key, &item);
        }
        self.complete(&mut remembered);
        Ok(remembered)
    }

    fn complete(self, remembered: &mut Remembered) {
        remembered.accepted = self.with_restores(remembered.accepted.take(), &remembered.restores);
        remembered.start_afresh();
    }

    fn add(self, remembered: &mut Remembered, topic: &str, key: &str, item: &Item) {
        remembered.has_records = true;
        match topic {
            "" => {
                match parse(key, item) {
                    Ok(restores) => remembered.restores = restores,
                    Err(why) => remembered.blocked_by = Some(self.unreadable(key, why).to_string()),
                }
                remembered.are_restores_unreadable = remembered.restores.entries.is_empty();
            }
            CHECK => remembered.check = readable(key, item).entries.pop(),
            DAILY_RUN => remembered.daily_run = daily_run::read(key, item),
            DRILLS => remembered.drills = latest_drills(readable(key, item)),
            ACCEPTED => remembered.accepted = Some(accepted(key, item)),
            KEYSETS => remembered.stored_keysets = readable(key, item).entries.pop().unwrap_or_default(),
            ACCEPTED_DAYS => remembered.accepted_days = readable(key, item).entries.pop().unwrap_or_default(),
            OUTBOX => remembered.unsent = readable(key, item).entries,
            BACKUPS => remembered.verifications = verifications(item),
            _ => {}
        }
    }

    /// Deletes all records of a cluster from the table.
    pub async fn delete(self, cluster: &ClusterName) -> Result<(), RecordsError> {
        if let Some(RecordsPlace::Table(table)) = self.place {
            for end in [
                ALERTS,
                BACKUPS,
                PLANS,
                CHECK,
                DRILLS,
                ANNOUNCED,
                OUTBOX,
                KEYSETS,
                ACCEPTED_DAYS,
                ACCEPTED,
                "",
                DAILY_RUN,
            ] {
                dynamodb::delete(self.aws, table, &format!("{cluster}{end}")).await?;
            }
        }
        Ok(())
    }

    /// The backups of a cluster that somebody has read.
    pub async fn verifications(self, cluster: &ClusterName) -> Result<BTreeMap<BackupId, Verification>, RecordsError> {
        Ok(verifications(&self.get(&format!("{cluster}{BACKUPS}")).await?.unwrap_or_default()))
    }

    /// Records the result of reading a backup, if there is one, and forgets what is known about others.
    pub async fn remember(
        self,
        cluster: &ClusterName,
        found: Option<(&BackupId, &Verification)>,
        forgotten: &[BackupId],
    ) -> Result<(), RecordsError> {
        let key = format!("{cluster}{BACKUPS}");
        let set = found.map(|(id, verification)| (id.to_string(), with_format(&key, json!(verification))));
        let removed = Vec::from_iter(forgotten.iter().map(BackupId::to_string));
        match self.place {
            None => Ok(()),
            Some(RecordsPlace::Table(table)) => Ok(dynamodb::update(self.aws, table, &key, set, &removed).await?),
            Some(RecordsPlace::File(path)) => file::change(path, |items| {
                let item = items.entry(key.clone()).or_default();
                item.retain(|name, _| !removed.contains(name));
                item.extend(set.into_iter().chain([(KEY.to_owned(), key)]));
            }),
        }
    }

    async fn get(self, key: &str) -> Result<Option<Item>, RecordsError> {
        match self.place {
            None => Ok(None),
            Some(RecordsPlace::Table(table)) => Ok(dynamodb::get(self.aws, table, key).await?),
            Some(RecordsPlace::File(path)) => Ok(file::read(path)?.remove(key)),
        }
    }

    fn unreadable(self, key: &str, why: Unreadable) -> RecordsError {
        let source = match why {
            Unreadable::OtherFormat => return RecordsError::OtherFormat(key.into()),
            Unreadable::Invalid(source) => source,
        };
        match self.place {
            Some(RecordsPlace::File(path)) => RecordsError::File { path: path.clone(), source: source.into() },
            Some(RecordsPlace::Table(table)) => {
                let delete = self.aws.shell().aws("dynamodb delete-item").option("--table-name", table);
                let delete = delete.option("--key", json!({KEY: {"S": key}}));
                RecordsError::UnreadableRestore { cluster: key.into(), delete, source }
            }
            None => unreachable!("there are no records"),
        }
    }
}

enum Unreadable {
    OtherFormat,
    Invalid(serde_json::Error),
}

/// The key of the audit's record of a cluster, or of the account.
pub fn alerts_key(cluster: Option<&ClusterName>) -> String {
    format!("{}{ALERTS}", cluster.map_or("", ClusterName::as_str))
}

pub fn daily_run_key(cluster: &ClusterName) -> String {
    format!("{cluster}{DAILY_RUN}")
}

fn format_of(key: &str) -> u64 {
    if key.ends_with(ALERTS) { ALERTS_FORMAT } else { FORMAT }
}

fn with_format(key: &str, mut stored: Value) -> String {
    stored["format"] = format_of(key).into();
    stored.to_string()
}

/// Like [`readable`], but fails if that would drop what may be an unfinished restore.
fn parse<T: DeserializeOwned>(key: &str, item: &Item) -> Result<Record<T>, Unreadable> {
    let has_restores = !key.contains('/');
    if has_restores && let Some(json) = item.get(RECORD) {
        let stored: Value = serde_json::from_str(json).map_err(Unreadable::Invalid)?;
        // Only the latest one can be unfinished.
        let latest = stored["entries"].as_array().and_then(|entries| entries.last()).unwrap_or(&Value::Null);
        let stage = Stage::deserialize(&latest["stage"]).ok();
        if stored["format"] != FORMAT && stage.is_none_or(Stage::is_unfinished) {
            return Err(Unreadable::OtherFormat);
        }
        if stage.is_some_and(Stage::is_unfinished) {
            T::deserialize(latest).map_err(Unreadable::Invalid)?;
        }
    }
    Ok(readable(key, item))
}

/// The record in an item, with those of its entries that can be read.
fn readable<T: DeserializeOwned>(key: &str, item: &Item) -> Record<T> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Stored<'a> {
        format: Value,
        leased_until: Value,
        #[serde(borrow)]
        entries: Vec<&'a RawValue>,
    }
    let stored: Stored = item.get(RECORD).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    let is_known = stored.format.as_u64().is_some_and(|format| (1..=format_of(key)).contains(&format));
    let entries = stored.entries.iter().filter(|_| is_known);
    let mut entries = Vec::from_iter(entries.filter_map(|entry| serde_json::from_str(entry.get()).ok()));
    entries.shrink_to_fit();
    Record {
        key: key.to_owned(),
        version: item.get(VERSION).cloned().unwrap_or_default(),
        leased_until: Deserialize::deserialize(stored.leased_until).ok(),
        entries,
    }
}

fn latest_drills(mut drills: Record<Restore>) -> Record<Restore> {
    let at = drills.latest().map_or_default(|latest| latest.started_at);
    let other = drills.entries.pop_if(|latest| !latest.is_conclusive());
    Record { entries: reported_drills(drills.entries, at).into_iter().chain(other).collect(), ..drills }
}

fn accepted(key: &str, item: &Item) -> Accepted {
    readable(key, item).entries.pop().unwrap_or_else(Accepted::unreadable)
}

fn verifications(item: &Item) -> BTreeMap<BackupId, Verification> {
    #[derive(Deserialize)]
    struct Stored {
        format: u64,
        #[serde(flatten)]
        verification: Verification,
    }
    let verification = |(id, json): (&String, &String)| {
        let Stored { format, verification } = serde_json::from_str(json).ok()?;
        (format == FORMAT).then_some((id.parse().ok()?, verification))
    };
    item.iter().filter_map(verification).collect()
}

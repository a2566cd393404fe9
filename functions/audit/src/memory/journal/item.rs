//! An entry of the journal as an item in DynamoDB.

use etcd_backup_aws::dynamodb::{Item, KEY};
use etcd_backup_core::day::start_of;
use jiff::civil::Date;
use jiff::{Timestamp, ToSpan};
use serde::{Deserialize, Serialize};

use super::{Entry, KEPT_DAYS};
use crate::model::Subject;

pub const DAY_KEY: &str = "day";
const RECORD: &str = "record";
/// The sort key of the account. No cluster has a slash in its name.
const ACCOUNT: &str = "/account";
/// The format that is written. Format 1 has other keys of findings. An entry in a later format is unreadable.
const FORMAT: u64 = 2;

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u64,
    entry: Entry,
}

pub fn of_entry(day: Date, subject: Subject, entry: Entry) -> Item {
    let key = subject.map_or(ACCOUNT.to_owned(), |name| name.to_string());
    let record = serde_json::json!(Stored { format: FORMAT, entry }).to_string();
    [(DAY_KEY, day.to_string()), (KEY, key), (RECORD, record)].map(|(name, value)| (name.to_owned(), value)).into()
}

pub fn kept_until(day: Date) -> Timestamp {
    start_of(day + (KEPT_DAYS + 1).days())
}

pub fn entry_in(item: &Item) -> Option<(Subject, Entry)> {
    let stored = item.get(RECORD).and_then(|record| serde_json::from_str::<Stored>(record).ok());
    let entry = stored.filter(|stored| stored.format <= FORMAT).map(|stored| stored.entry);
    let key = item.get(KEY)?;
    Some(((key != ACCOUNT).then(|| key.into()), entry.unwrap_or(Entry { is_unreadable: true, ..Entry::default() })))
}

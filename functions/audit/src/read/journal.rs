//! Reads and writes the journal. Its partition key is the day, so a day of all clusters is one query.

use std::collections::BTreeMap;

use etcd_backup_aws::Aws;
use etcd_backup_aws::dynamodb::{self, Item, KEY};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::settings::Settings;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use jiff::ToSpan;
use jiff::civil::Date;
use serde::{Deserialize, Serialize};

use super::bounded::CLUSTERS_AT_ONCE;
use crate::memory::journal::{Entry, KEPT_DAYS, Page};
use crate::model::Subject;
use etcd_backup_core::day::{days, start_of};

const DAY_KEY: &str = "day";
const RECORD: &str = "record";
/// The sort key of the account. No cluster has a slash in its name.
const ACCOUNT: &str = "/account";
/// The format that is written. Format 1 has other keys of findings. An entry in a later format is unreadable.
const FORMAT: u64 = 2;
/// A day of 500 clusters needs about 2 MB while it is read.
const DAYS_AT_ONCE: usize = 16;

#[derive(Serialize, Deserialize)]
struct Stored {
    format: u64,
    entry: Entry,
}

#[derive(Clone, Copy)]
pub struct Journal<'a> {
    aws: &'a Aws,
    table: &'a str,
}

impl<'a> Journal<'a> {
    /// `None` without a stack.
    pub fn new(aws: &'a Aws, settings: &'a Settings) -> Option<Self> {
        Some(Self { aws, table: settings.journal_table.as_deref()? })
    }

    /// The pages of these days, in their order.
    pub fn pages(self, from: Date, to: Date) -> impl Stream<Item = Result<(Date, Page), AwsError>> {
        let read = move |day: Date| async move {
            let items = dynamodb::query(self.aws, self.table, DAY_KEY, &day.to_string()).await?;
            Ok((day, items.iter().filter_map(entry_in).collect()))
        };
        stream::iter(days(from, to)).map(read).buffered(DAYS_AT_ONCE)
    }

    /// The pages that an audit may still change: today's, and that of the last earlier day with an audit.
    pub async fn open_pages(self, today: Date) -> Result<BTreeMap<Date, Page>, AwsError> {
        let mut pages: BTreeMap<_, _> = self.pages(today - 1.day(), today).try_collect().await?;
        if pages.values().all(Page::is_empty) {
            let earlier: Vec<_> = self.pages(today - 7.days(), today - 2.days()).try_collect().await?;
            pages.extend(earlier.into_iter().rfind(|(_, page)| !page.is_empty()));
        }
        pages.values_mut().for_each(|page| page.retain(|_, entry| !entry.is_unreadable));
        Ok(pages)
    }

    /// Writes these entries, those of the account last.
    pub async fn save(self, entries: Vec<(Date, Subject, Entry)>) -> Result<(), AwsError> {
        let put = |(day, subject, entry): (Date, Subject, Entry)| {
            let key = subject.map_or(ACCOUNT.to_owned(), |name| name.to_string());
            let record = serde_json::json!(Stored { format: FORMAT, entry }).to_string();
            let item = [(DAY_KEY, day.to_string()), (KEY, key), (RECORD, record)];
            let item = Item::from(item.map(|(name, value)| (name.to_owned(), value)));
            dynamodb::put_until(self.aws, self.table, item, start_of(day + (KEPT_DAYS + 1).days()))
        };
        let (of_clusters, of_account): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| entry.1.is_some());
        for part in [of_clusters, of_account] {
            // One entry that fails must not keep the others out.
            let results: Vec<_> = stream::iter(part).map(put).buffer_unordered(CLUSTERS_AT_ONCE).collect().await;
            results.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }
}

fn entry_in(item: &Item) -> Option<(Subject, Entry)> {
    let stored = item.get(RECORD).and_then(|record| serde_json::from_str::<Stored>(record).ok());
    let entry = stored.filter(|stored| stored.format <= FORMAT).map(|stored| stored.entry);
    let key = item.get(KEY)?;
    Some(((key != ACCOUNT).then(|| key.into()), entry.unwrap_or(Entry { is_unreadable: true, ..Entry::default() })))
}

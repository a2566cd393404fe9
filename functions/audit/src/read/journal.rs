//! Reads the journal. Its partition key is the day, so a day of all clusters is one query.

use std::collections::BTreeMap;

use etcd_backup_aws::Aws;
use etcd_backup_aws::dynamodb;
use etcd_backup_core::day::days;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::settings::Settings;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use jiff::ToSpan;
use jiff::civil::Date;

use crate::memory::journal::Page;
use crate::memory::journal::item::{self, DAY_KEY};

/// A day of 500 clusters needs about 2 MB while it is read.
const DAYS_AT_ONCE: usize = 16;

#[derive(Clone, Copy)]
pub struct Journal<'a> {
    aws: &'a Aws,
    pub table: &'a str,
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
            Ok((day, items.iter().filter_map(item::entry_in).collect()))
        };
        stream::iter(days(from, to)).map(read).buffered(DAYS_AT_ONCE)
    }

    /// The pages that an audit may still change: today's, and that of the last earlier day with an audit.
    pub async fn open_pages(self, today: Date, last_audit_on: Option<Date>) -> Result<BTreeMap<Date, Page>, AwsError> {
        let mut pages: BTreeMap<_, _> = self.pages(today - 1.day(), today).try_collect().await?;
        if pages.values().all(Page::is_empty) {
            // If SNS has failed, later audits haven't saved their time.
            let long_ago = last_audit_on.filter(|day| *day < today - 7.days()).map(|day| self.pages(day, day));
            let earlier = stream::iter(long_ago).flatten().chain(self.pages(today - 7.days(), today - 2.days()));
            let earlier: Vec<_> = earlier.try_collect().await?;
            pages.extend(earlier.into_iter().rfind(|(_, page)| !page.is_empty()));
        }
        pages.values_mut().for_each(|page| page.retain(|_, entry| !entry.is_unreadable));
        Ok(pages)
    }
}

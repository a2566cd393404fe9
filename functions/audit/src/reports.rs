//! The action `report`. It only reads the audit's own records, because EC2 only shows the present.

use std::collections::BTreeSet;
use std::pin::pin;

use etcd_backup_aws::Aws;
use etcd_backup_aws::function::Invocation;
use etcd_backup_core::bail;
use etcd_backup_core::error::{Error, read_event};
use etcd_backup_core::format::sanitize;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::settings::Settings;
use etcd_backup_records::Records;
use futures::TryStreamExt;
use itertools::Itertools;
use jiff::civil::Date;
use jiff::{Timestamp, ToSpan};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::memory::journal::KEPT_DAYS;
use crate::output::report::{Origin, Report};
use crate::read::journal::Journal;
use etcd_backup_core::day::{day_of, days};

const DAYS_BY_DEFAULT: i64 = 30;
const SIMILAR_MAX: usize = 10;
/// Lambda returns at most 6 MB.
const BYTES_MAX: usize = 4_000_000;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Event {
    action: Action,
    from: Option<Date>,
    to: Option<Date>,
    #[serde(default)]
    clusters: BTreeSet<ClusterName>,
    /// Whether it is a `next_event`. Its clusters are known, even if its days lack them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    continued: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Report,
}

/// The report on as many of the event's days as a response has room for.
pub async fn handle(aws: &Aws, settings: &Settings, invocation: &Invocation) -> Result<Report, Error> {
    let (event, today): (Event, _) = (read_event(&invocation.event)?, day_of(invocation.now));
    let (journal, (from, to)) = (journal(aws, settings)?, period(event.from, event.to, today)?);
    let named = BTreeSet::from_iter(event.clusters.iter().map(ToString::to_string));
    let (mut until, last_audit_at) = (to, last_audit_at(aws, settings).await?);
    let mut report = loop {
        let report = read(journal, (from, until), &named, BYTES_MAX, last_audit_at, invocation).await?;
        // The rows without a record only come with the last day.
        if report.to == from || bytes_of(&report) <= BYTES_MAX * 5 / 4 {
            break report;
        }
        until = from + ((report.to - from).get_days() / 2).days();
    };
    let is_recorded =
        |name: &&ClusterName| report.days.iter().any(|day| day.cluster == name.as_str() && day.state.is_some());
    let unrecorded = Vec::from_iter(event.clusters.iter().filter(|name| !event.continued && !is_recorded(name)));
    if !unrecorded.is_empty() {
        check_names(journal, &unrecorded, [(from, to), (today - 1.day(), today)]).await?;
    }
    let rest = Event { from: Some(report.to + 1.day()), to: Some(to), continued: true, ..event };
    report.next_event = (report.to < to).then(|| json!(rest));
    Ok(report)
}

/// The report on all clusters, however large it is.
pub async fn read_whole(
    aws: &Aws,
    settings: &Settings,
    days: (Date, Date),
    last_audit_at: Option<Timestamp>,
    invocation: &Invocation,
) -> Result<Report, Error> {
    read(journal(aws, settings)?, days, &BTreeSet::new(), usize::MAX, last_audit_at, invocation).await
}

async fn last_audit_at(aws: &Aws, settings: &Settings) -> Result<Option<Timestamp>, Error> {
    #[derive(Deserialize)]
    struct Part {
        last_audit_at: Option<Timestamp>,
    }
    Ok(Records::new(aws, settings).alerts::<Part>(None).await?.entries.pop().and_then(|part| part.last_audit_at))
}

fn journal<'a>(aws: &'a Aws, settings: &'a Settings) -> Result<Journal<'a>, Error> {
    let Some(journal) = Journal::new(aws, settings) else {
        bail!(InvalidSetting, "Only a stack keeps a journal, and JOURNAL_TABLE names none. To see today, use audit.");
    };
    Ok(journal)
}

/// The report on these days. It ends with the first one at which its records have more than `bytes_max`.
async fn read(
    journal: Journal<'_>,
    (from, to): (Date, Date),
    named: &BTreeSet<String>,
    bytes_max: usize,
    last_audit_at: Option<Timestamp>,
    invocation: &Invocation,
) -> Result<Report, Error> {
    let origin = Origin {
        account: invocation.account.clone(),
        region: invocation.shell.region.clone(),
        made_at: Timestamp::from_second(invocation.now.as_second()).unwrap_or(invocation.now),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let (mut report, mut counted, mut bytes) = (Report::new(from, origin, last_audit_at), BTreeSet::new(), 0);
    let mut stored = pin!(journal.pages(from, to));
    while bytes <= bytes_max
        && let Some((day, mut page)) = stored.try_next().await?
    {
        page.retain(|name, _| name.as_ref().is_none_or(|name| named.is_empty() || named.contains(name.as_str())));
        let earlier = report.days.len();
        report.add(day, page, &mut counted);
        bytes += bytes_of(&report.days[earlier..]);
    }
    Ok(report.completed(named))
}

fn bytes_of(value: &(impl Serialize + ?Sized)) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// Fails if the journal has clusters in these periods, and none with one of these names.
async fn check_names(journal: Journal<'_>, names: &[&ClusterName], periods: [(Date, Date); 2]) -> Result<(), Error> {
    let mut known = BTreeSet::new();
    for (from, to) in periods {
        let mut pages = pin!(journal.pages(from, to));
        while let Some((_, page)) = pages.try_next().await? {
            known.extend(page.into_keys());
        }
    }
    if let Some(name) = names.iter().find(|name| !known.is_empty() && !known.contains(&Some((**name).clone()))) {
        let similar = known.iter().flatten().filter(|other| name.may_mean(other)).take(SIMILAR_MAX).join(" or ");
        let step = if similar.is_empty() {
            "Check the name and the days.".to_owned()
        } else {
            format!("Did you mean {}?", sanitize(&similar))
        };
        bail!(ClusterNotFound, "The journal has no cluster {name}, neither on these days nor today. {step}");
    }
    Ok(())
}

/// The first and the last day of a report. The future is left out, so that people can ask for this quarter.
fn period(from: Option<Date>, to: Option<Date>, today: Date) -> Result<(Date, Date), Error> {
    let to = to.map_or(today, |to| to.min(today));
    let from = from.unwrap_or(to.saturating_sub((DAYS_BY_DEFAULT - 1).days()));
    if from > to {
        bail!(InvalidEvent, "from: {from} is after the last day of the report, {to}");
    }
    if days(from, to).nth(KEPT_DAYS as usize + 1).is_some() {
        bail!(InvalidEvent, "from: the journal keeps {KEPT_DAYS} days, so a report can't have more");
    }
    Ok((from, to))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_ends_today_at_the_latest() {
        let read = |text: &str| text.parse::<Date>().ok();
        for (from, to, expected) in [
            ("", "", "2026-10-24 2026-11-22"),
            ("", "2026-06-30", "2026-06-01 2026-06-30"),
            ("2026-10-01", "2026-12-31", "2026-10-01 2026-11-22"),
            ("2026-11-22", "", "2026-11-22 2026-11-22"),
            ("2025-10-18", "", "2025-10-18 2026-11-22"),
            ("2025-10-17", "", "refused"),
            ("2026-11-23", "", "refused"),
            ("2026-11-02", "2026-11-01", "refused"),
        ] {
            let found = period(read(from), read(to), jiff::civil::date(2026, 11, 22));
            assert_eq!(found.map_or("refused".to_owned(), |(from, to)| format!("{from} {to}")), expected);
        }
    }
}

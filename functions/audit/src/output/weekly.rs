//! The weekly report. It is also sent if all is well, so its absence shows that alerts don't arrive.

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::{Alert, Matter, MessageType, Urgency};
use etcd_backup_core::advice::advice;
use etcd_backup_core::format::{count, short_list};
use itertools::{Itertools, chain};
use jiff::civil::{Date, Weekday};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ToSpan};

use crate::model::finding::Finding;
use crate::model::kind::Severity;
use crate::output::report::{PROOF, Report, Verdict};
use crate::output::response::Audit;
use crate::output::text::headline;
use etcd_backup_core::day::day_of;

/// A message of SNS has room for so many.
const CLUSTERS_MAX: usize = 150;
const NAMED_MAX: usize = 10;

/// The report is due once from each Monday on. So a failed one, or a schedule without Mondays, only delays it.
pub fn is_due(last: Option<Timestamp>, now: Timestamp) -> bool {
    let today = TimeZone::UTC.to_datetime(now).date();
    let days = SignedDuration::from_hours(24 * i64::from(today.weekday().since(Weekday::Monday)));
    last.map_or(days.is_zero(), |last| TimeZone::UTC.to_datetime(last + days).date() < today)
}

/// The seven days before today. With a part of today, the rest of it would be in no report.
pub fn days(now: Timestamp) -> (Date, Date) {
    (day_of(now) - 7.days(), day_of(now) - 1.day())
}

/// `report` is an error if the journal can't be read. `is_confirmed` is false if the audit only has critical findings
/// that no second one has confirmed.
pub fn message(audit: &Audit, report: Result<Report, String>, is_confirmed: bool, invocation: &Invocation) -> Alert {
    let (verdict, heading, paragraphs, clusters) = match report {
        Ok(report) => {
            let clusters = report.days.iter().map(|day| &day.cluster).dedup().cloned().collect();
            (report.verdict, report.heading(), report.paragraphs(CLUSTERS_MAX), clusters)
        }
        Err(why) => (Verdict::Incomplete, format!("The journal can't be read: {why}"), Vec::new(), Vec::new()),
    };
    let critical = audit.findings.iter().filter(|finding| is_confirmed && finding.severity == Severity::Critical);
    let is_critical = critical.clone().next().is_some();
    let names = short_list(critical.flat_map(Finding::all_clusters).unique(), NAMED_MAX);
    let state = match (is_confirmed, names.as_str()) {
        (false, _) => "A new finding waits for a second audit".to_owned(),
        (true, "") => headline(audit),
        (true, names) => format!("{} ({names})", headline(audit)),
    };
    let orphans = Some(&audit.orphaned_snapshots)
        .filter(|orphans| !is_critical && !orphans.clusters.is_empty())
        .map_or_default(|orphans| {
            let number = count(orphans.count, "snapshot");
            advice!("DLM will never delete {number}, for example because a volume is gone.").topic("costs").to_string()
        });
    let each_day = advice!("The journal has each day, also as CSV.").topic("report").to_string();
    let parts = chain!([format!("{heading}\nNow: {state}")], paragraphs, [orphans, each_day, PROOF.to_owned()]);
    let severity = if verdict == Verdict::Good && !is_critical { Urgency::Info } else { Urgency::Warning };
    let matter = Matter { r#type: MessageType::Report, severity, clusters, ..Matter::default() };
    // A good week must not read like the end of an incident that has begun today.
    let today = if is_critical { "CRITICAL now; the week was " } else { "" };
    let subject = invocation.subject(&format!("Weekly report of the etcd backups: {today}{verdict}"));
    Alert::new(matter, subject, parts.filter(|part| !part.is_empty()).join("\n\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_due_once_from_each_monday_on() {
        // The 23rd is a Monday.
        let at = |day: u8| format!("2026-11-{day}T08:00:00Z").parse().unwrap();
        for (last, today, expected) in [
            (None, 22, false),
            (None, 23, true),
            (Some(23), 23, false),
            (Some(23), 29, false),
            (Some(23), 30, true),
            (Some(16), 24, true),
            (Some(22), 23, true),
        ] {
            assert_eq!(is_due(last.map(at), at(today)), expected, "{last:?} {today}");
        }
    }
}

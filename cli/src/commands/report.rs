//! `etcd-backup report`

use audit::{Day, Report};
use clap::Args;
use etcd_backup_core::format::sanitize;
use etcd_backup_core::ids::ClusterName;
use itertools::{Itertools, chain};
use jiff::civil::Date;
use serde_json::{Value, json};

use crate::args::{Format, cluster_name};
use crate::client::{Client, Function};
use crate::error::{Exit, Failure};
use crate::ui::print_data;

/// The fields of a day that are columns as they are.
const FIELDS: [&str; 12] = [
    "day",
    "cluster",
    "verdict",
    "state",
    "daily_run",
    "runs_taken",
    "runs_due",
    "check",
    "drill",
    "locked_until",
    "lost_snapshots",
    "deleted_root_snapshots",
];
/// Those that follow the lists.
const LATER_FIELDS: [&str; 14] = [
    "warnings",
    "critical_findings",
    "snapshot_retention_days",
    "kops_retention_days",
    "oldest_backup",
    "checked_backup",
    "checked_backup_bytes",
    "encrypted",
    "replica_age_minutes",
    "longest_backup_gap_minutes",
    "longest_audit_gap_minutes",
    "deletion_accepted_at",
    "deletion_accepted_by",
    "unrecorded_because",
];

#[derive(Args)]
pub struct Arguments {
    /// The clusters to report on, instead of all
    #[arg(value_parser = cluster_name)]
    cluster: Vec<ClusterName>,
    /// The first day, in UTC. By default, the report has 30 days
    #[arg(long, value_name = "DATE", value_parser = date)]
    from: Option<Date>,
    /// The last day. By default, it is today
    #[arg(long, value_name = "DATE", value_parser = date)]
    to: Option<Date>,
}

fn date(text: &str) -> Result<Date, &'static str> {
    let date = Date::strptime("%F", text.trim()).ok();
    date.filter(|date| date.year() >= 1000).ok_or("expected a date like 2026-11-22")
}

pub async fn run(Arguments { cluster, from, to }: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    let mut event = json!({"action": "report", "clusters": cluster});
    for (field, day) in [("from", from), ("to", to)].into_iter().filter(|(_, day)| day.is_some()) {
        event[field] = json!(day);
    }
    let read = async {
        let mut report: Report = client.call(Function::Audit, event).await?;
        while let Some(event) = report.next_event.take() {
            report.join(client.call(Function::Audit, event).await?);
        }
        Ok::<_, Failure>(report.completed(&cluster.iter().map(ToString::to_string).collect()))
    };
    let report = client.during("Reading the journal", read).await?;
    if client.ui.format == Format::Csv {
        client.ui.end_line(false);
        print_data(as_csv(&report).trim_end());
    } else {
        client.ui.result(&report, &report.text);
    }
    Ok(Exit::Success)
}

fn as_csv(report: &Report) -> String {
    let row = |day: &Day| {
        let fields = json!(day);
        let cell = |name: &str| text_of(&fields[name]);
        let of_account = report.account_incidents.iter().filter(|incident| incident.was_open_on(day.day));
        let lists =
            [day.restores.iter().join(" | "), day.incidents.iter().join(" | "), of_account.format(" | ").to_string()];
        let whose = [report.origin.account.clone(), report.origin.region.clone()];
        let (drills, schedules) = (day.drills.iter().join(" | "), day.other_schedules.iter().join(" | "));
        let last = [drills, cell("lost_kops_days"), cell("stopped"), schedules];
        let cells = chain!(FIELDS.map(cell), lists, whose, LATER_FIELDS.map(cell), last);
        cells.map(|cell| without_formula(&cell)).collect_vec()
    };
    let others = ["restores", "incidents", "account_incidents", "account", "region"];
    let heading = chain!(FIELDS, others, LATER_FIELDS, ["drills", "lost_kops_days", "stopped", "other_schedules"])
        .map(str::to_owned)
        .collect_vec();
    let mut table = csv::Writer::from_writer(Vec::new());
    for row in chain!([heading], report.days.iter().map(row)) {
        table.write_record(row).expect("all rows have the same length, and memory takes any write");
    }
    String::from_utf8_lossy(&table.into_inner().unwrap_or_default()).into_owned()
}

fn text_of(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(text_of).join(" | "),
        other => other.to_string(),
    }
}

/// A spreadsheet would compute a cell that begins with one of these characters. Some also split a cell at a semicolon.
fn without_formula(cell: &str) -> String {
    let guarded = |part: &str| {
        let is_formula = part.trim_start_matches([' ', '"']).starts_with(['=', '+', '-', '@']);
        format!("{}{part}", if is_formula { "'" } else { "" })
    };
    sanitize(cell).split(';').map(guarded).join(";")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_cell_is_a_formula() {
        for (cell, expected) in [
            ("k8s-1.tld", "k8s-1.tld"),
            ("=1+1", "'=1+1"),
            (" @SUM(A1)", "' @SUM(A1)"),
            ("-a;+b", "'-a;'+b"),
            ("\t=1", "\\t=1"),
        ] {
            assert_eq!(without_formula(cell), expected);
        }
    }
}

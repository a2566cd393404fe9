//! Publishes and saves what the audit has decided. The journal comes last, so that it stops no alert.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use etcd_backup_aws::{Aws, dynamodb, sns};
use etcd_backup_core::day::day_of;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::record::Record;
use etcd_backup_records::{REPORT, Records, RecordsError};
use futures::{StreamExt, stream};
use tokio::time::{sleep, timeout};

use crate::decision::{Decision, Outcomes};
use crate::memory::journal::item;
use crate::memory::{Memory, Notes};
use crate::model::Subject;
use crate::model::request::Mode;
use crate::output::weekly;
use crate::read::bounded::CLUSTERS_AT_ONCE;
use crate::read::journal::Journal;
use crate::reports;

/// The audit's metrics, and the weekly report, wait no longer for the journal.
const JOURNAL_AWAITED: Duration = Duration::from_secs(60);
/// Later ones are sent with a pause.
const MESSAGES_AT_ONCE: usize = 4;
const NO_ANSWER: &str = "DynamoDB has not answered in time";

pub async fn all(aws: &Aws, decision: &mut Decision<'_>) -> Outcomes {
    let (account, settings, now) = (decision.context.account, decision.context.settings, decision.context.now);
    let (records, mut outcomes) = (Records::new(aws, settings), Outcomes::default());
    if decision.mode() == Mode::Nothing {
        return outcomes;
    }
    let mut of_report = None;
    if publish(aws, decision, &mut outcomes).await {
        outcomes.unsaved = save_notes(records, &account.memory, mem::take(&mut decision.notes)).await;
        if decision.may_send_report()
            && let sent = records.read(REPORT).await.ok()
            && decision.is_report_due(sent.as_ref())
        {
            let (days, last_audit_at) = (weekly::days(now), account.memory.of(&None).last_audit_at);
            outcomes.report =
                Some(in_time(reports::read_whole(aws, settings, days, last_audit_at, decision.invocation)).await);
            of_report = Some(Record { key: REPORT.to_owned(), entries: vec![now], ..sent.unwrap_or_default() });
        }
        decision.add_late_messages(&mut outcomes);
        if publish(aws, decision, &mut outcomes).await
            && let Some(record) = &mut of_report
        {
            drop(records.save(record).await);
        }
    }
    if let Some(mut record) = account.channel.record_after(outcomes.failure.as_ref(), now) {
        // The next audit tries again.
        drop(records.save(&mut record).await);
    }
    if decision.mode() == Mode::Changes
        && let Err(why) = in_time(write_journal(aws, decision, &outcomes)).await
    {
        tracing::warn!("the journal was not written: {why}");
        outcomes.journal_failure = Some(why);
    }
    outcomes
}

/// Publishes the messages that haven't been yet. Returns whether SNS has taken all.
async fn publish(aws: &Aws, decision: &Decision<'_>, outcomes: &mut Outcomes) -> bool {
    for alert in &decision.messages[outcomes.published..] {
        if outcomes.published >= MESSAGES_AT_ONCE {
            sleep(sns::PAUSE).await;
        }
        if let Some(topic_arn) = &decision.context.settings.alert_topic_arn
            && let Err(error) = sns::publish(aws, topic_arn, alert).await
        {
            outcomes.failure = Some(error);
            return false;
        }
        outcomes.published += 1;
    }
    true
}

/// Returns the notes that could not be saved. If another audit has saved meanwhile, its record counts.
async fn save_notes(
    records: Records<'_>,
    memory: &Memory,
    mut all: BTreeMap<Subject, Notes>,
) -> BTreeMap<Subject, RecordsError> {
    let save = |(subject, notes): (Subject, Notes)| async move {
        let error = records.save(&mut memory.record_for(&subject, notes)?).await.err()?;
        Some((subject, error))
    };
    let of_account = all.remove_entry(&None);
    let results: Vec<_> = stream::iter(all).map(save).buffer_unordered(CLUSTERS_AT_ONCE).collect().await;
    let mut failures = BTreeMap::from_iter(results.into_iter().flatten());
    // Until each cluster has its own record, only format 1 knows its incident.
    if let Some(of_account) = of_account.filter(|_| failures.is_empty() || !memory.is_converted) {
        failures.extend(save(of_account).await);
    }
    failures
}

/// Writes the entries that have changed, those of the account last.
async fn write_journal(aws: &Aws, decision: &Decision<'_>, outcomes: &Outcomes) -> Result<(), AwsError> {
    let Some(journal) = Journal::new(aws, decision.context.settings) else { return Ok(()) };
    let last_audit_at = decision.context.account.memory.of(&None).last_audit_at;
    let stored = journal.open_pages(day_of(decision.context.now), last_audit_at.map(day_of)).await?;
    let put = |(day, subject, entry)| {
        dynamodb::put_until(aws, journal.table, item::of_entry(day, subject, entry), item::kept_until(day))
    };
    let (of_clusters, of_account): (Vec<_>, Vec<_>) =
        decision.journal(outcomes, &stored).into_iter().partition(|(_, subject, _)| subject.is_some());
    for part in [of_clusters, of_account] {
        // One entry that fails must not keep the others out.
        let results: Vec<_> = stream::iter(part).map(put).buffer_unordered(CLUSTERS_AT_ONCE).collect().await;
        results.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

async fn in_time<T>(work: impl Future<Output = Result<T, impl ToString>>) -> Result<T, String> {
    let result = timeout(JOURNAL_AWAITED, Box::pin(work)).await.map_err(|_| NO_ANSWER)?;
    result.map_err(|error| error.to_string())
}

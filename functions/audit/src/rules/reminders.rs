//! Decides what the list of all findings has. A schedule sends it each day, and a person can ask for it.

use etcd_backup_aws::function::is_from_aws;
use jiff::SignedDuration;
use serde_json::Value;

use crate::memory::history::AUDITED_EVERY;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::key::FindingKey;
use crate::model::kind::Severity;
use crate::track::Context;

const REMINDED_AFTER: SignedDuration = SignedDuration::from_hours(1);

pub struct Reminders<'a> {
    pub context: &'a Context<'a>,
    pub event: &'a Value,
}

impl Reminders<'_> {
    pub fn was_sent(&self, finding: &Finding) -> bool {
        let history = &self.context.account.memory.of(&finding.cluster).history;
        finding.keys().iter().any(|key| key.severity == finding.severity && history.has_sent(key))
    }

    /// Whether the daily list would repeat an alert of the last hour.
    pub fn was_just_sent(&self, finding: &Finding) -> bool {
        let (history, now) = (&self.context.account.memory.of(&finding.cluster).history, self.context.now);
        let is_recent =
            |key: &FindingKey| history.sent.iter().any(|sent| sent.key == *key && now <= sent.since + REMINDED_AFTER);
        is_from_aws(self.event) && self.was_sent(finding) && finding.keys().iter().any(is_recent)
    }

    /// Whether the list of all findings has one.
    pub fn is_listed(&self, finding: &Finding) -> bool {
        let (memory, now) = (&self.context.account.memory, self.context.now);
        let history = &memory.of(&finding.cluster).history;
        let have_audits_stopped = memory.of(&None).last_audit_at.is_none_or(|at| now > at + AUDITED_EVERY * 2);
        let is_confirmed = || have_audits_stopped || finding.keys().iter().any(|key| history.is_confirmed(key, now));
        !is_from_aws(self.event)
            || match finding.severity {
                // The schedule repeats a check that has crashed before the next audit.
                Severity::Warning if finding.cause == Cause::CheckCrashed => is_confirmed(),
                // Nobody can change the past, so a warning about it is only sent when it is news.
                Severity::Warning => finding.events.is_empty() || !memory.has_ledger(&finding.cluster),
                Severity::Critical => is_confirmed(),
            }
    }
}

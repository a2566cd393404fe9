//! Decides what is sent. These rules know no kind of finding.
//!
//! Two audits in a row must agree, as in a Prometheus rule with `for`, because a rolling update may upset a single one.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use etcd_backup_core::ids::ClusterName;
use jiff::civil::Time;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::finding::{FindingKey, Kind, Severity};

/// The schedule in template.yaml.
pub const AUDITED_EVERY: SignedDuration = SignedDuration::from_mins(15);
/// Some warnings come and go with the backups that the daily check has read. They would otherwise be sent again and again.
const WARNING_REMEMBERED: SignedDuration = SignedDuration::from_hours(24);

/// What earlier audits have left in the record.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// The findings of the last audit.
    seen: BTreeSet<FindingKey>,
    sent: Vec<Sent>,
    incidents: Vec<Incident>,
    pub daily: Option<DailySchedule>,
}

/// The daily schedule of the DLM policy, and since when its runs are due. The record of the alerts keeps it.
///
/// DLM only tells when anything in the policy last changed, so an adoption, a repair, a new count or a new policy would
/// hide that the oldest snapshots were deleted. Tests: `test_deleted_snapshots_are_told_around_an_adoption_and_a_repair`,
/// `test_a_new_count_hides_no_deleted_snapshots`, `test_a_new_policy_hides_no_deleted_snapshots`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailySchedule {
    pub interval_hours: i32,
    pub start_time: Time,
    pub retention: Option<SignedDuration>,
    pub target_tags: BTreeSet<(String, String)>,
    pub since: Timestamp,
}

/// A finding that people were told of.
#[derive(Debug, Serialize, Deserialize)]
struct Sent {
    #[serde(flatten)]
    key: FindingKey,
    last_seen_at: Timestamp,
}

/// The time from a critical message about a cluster, or about the account, until the last message.
#[derive(Debug, Serialize, Deserialize)]
pub struct Incident {
    pub cluster: Option<ClusterName>,
    pub since: Timestamp,
    /// The critical findings that were sent, each with its title.
    pub findings: BTreeMap<Kind, String>,
    /// How it ends, as the last audit has seen it.
    pub end: Option<End>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    Resolved,
    /// The cluster was deleted days ago.
    Deleted,
    /// A person has said that the change was on purpose. `accept` has told the topic, so no message follows.
    Accepted,
    /// Somebody has switched its audit off.
    Excluded,
}

/// What an audit tells.
#[derive(Debug)]
pub struct Changes {
    pub new: BTreeSet<FindingKey>,
    pub ended: Vec<Incident>,
}

impl History {
    /// Adds an audit. `end_of` says whether it has seen the end of an incident, and `must_wait` delays that end.
    pub fn add(
        &mut self,
        found: &BTreeSet<FindingKey>,
        now: Timestamp,
        end_of: impl Fn(&Incident) -> Option<End>,
        must_wait: impl Fn(&Incident) -> bool,
    ) -> Changes {
        let last = mem::replace(&mut self.seen, found.clone());

        // A finding is news when two audits in a row have it.
        let unsent_before = self.unsent(&last);
        let mut new = self.unsent(found);
        new.retain(|key| unsent_before.iter().any(|before| confirms(key, before)));
        self.sent.extend(new.iter().map(|key| Sent { key: key.clone(), last_seen_at: now }));
        self.open_incidents(now);

        // A finding that audits lack is forgotten, even if they can't see its cause. So it is news again if it returns.
        self.sent.iter_mut().filter(|sent| found.contains(&sent.key)).for_each(|sent| sent.last_seen_at = now);
        self.sent.retain(|sent| match sent.key.severity {
            Severity::Critical => found.contains(&sent.key) || last.contains(&sent.key),
            Severity::Warning => now < sent.last_seen_at + WARNING_REMEMBERED,
        });

        // An incident is over when two audits in a row see the same end.
        let is_over = |incident: &mut Incident| {
            let end_before = incident.end;
            incident.end = end_of(incident);
            incident.end.is_some() && incident.end == end_before && !must_wait(incident)
        };
        Changes { new, ended: self.incidents.extract_if(.., is_over).collect() }
    }

    pub fn unsent(&self, keys: &BTreeSet<FindingKey>) -> BTreeSet<FindingKey> {
        keys - &self.sent.iter().map(|sent| sent.key.clone()).collect()
    }

    /// Each critical finding that was sent belongs to the incident of its cluster. So a finding that still stands when
    /// a person accepts the cluster's data begins the next incident, and gets its own RESOLVED.
    fn open_incidents(&mut self, now: Timestamp) {
        for Sent { key, .. } in self.sent.iter().filter(|sent| sent.key.severity == Severity::Critical) {
            let findings = BTreeMap::from([(key.kind, key.title())]);
            match self.incidents.iter_mut().find(|incident| incident.cluster == key.cluster) {
                Some(incident) => incident.findings.extend(findings),
                None => self.incidents.push(Incident { cluster: key.cluster.clone(), since: now, findings, end: None }),
            }
        }
    }
}

/// Whether a finding confirms one of the last audit. Any critical finding of the same cluster does.
///
/// Otherwise a fault that looks different to each audit would page nobody, such as a node that keeps being replaced.
fn confirms(key: &FindingKey, before: &FindingKey) -> bool {
    let are_critical = key.severity == Severity::Critical && before.severity == Severity::Critical;
    key == before || are_critical && key.cluster == before.cluster
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A capital letter is a critical finding, and a small one a warning.
    fn key(letter: char) -> FindingKey {
        let severity = if letter.is_uppercase() { Severity::Critical } else { Severity::Warning };
        let cause = Some(letter.to_string());
        FindingKey { cluster: None, kind: Kind::NotRestorable, severity, place: None, cause, is_data_loss: false }
    }

    /// What each audit sends. Its word has its findings, `.` if there are none, `?` for a doubt, or `x` if it gives up.
    ///
    /// `+` is RESOLVED.
    fn sent(mut history: History, audits: &str) -> String {
        let audit = |(number, word): (i32, &str)| {
            let found = word.chars().filter(|letter| letter.is_alphabetic() && *letter != 'x').map(key).collect();
            let end = match word {
                _ if word.contains('x') => Some(End::Accepted),
                _ if word.contains(|letter: char| letter == '?' || letter.is_uppercase()) => None,
                _ => Some(End::Resolved),
            };
            let changes = history.add(&found, Timestamp::UNIX_EPOCH + AUDITED_EVERY * number, |_| end, |_| false);
            history = serde_json::from_value(serde_json::json!(history)).unwrap();
            let ends = changes.ended.iter().map(|one| if one.end == Some(End::Resolved) { "+" } else { "x" });
            let told = String::from_iter(changes.new.iter().filter_map(|key| key.cause.as_deref()).chain(ends));
            if told.is_empty() { ".".to_owned() } else { told }
        };
        Vec::from_iter((0..).zip(audits.split(' ')).map(audit)).join(" ")
    }

    #[test]
    fn two_audits_in_a_row_must_agree() {
        for (audits, expected) in [
            ("A A A A . . .", ". A . . . + ."),
            ("A . A . A . .", ". . . . . . ."),
            ("A A . A . A .", ". A . . . . ."),
            ("A A . . A A .", ". A . + . A ."),
            // A finding that stands hides no other, and confirms none.
            ("A A AB AB A A .", ". A . B . . ."),
            ("A A AB A AB A A", ". A . . . . ."),
            ("A B A B A B A", ". B . . . . ."),
            // A doubt delays RESOLVED, but no news.
            ("A A ? ? ? . .", ". A . . . . +"),
            ("A A ? ? A A .", ". A . . . A ."),
            ("A A . ? . . .", ". A . . . + ."),
            // Warnings get no RESOLVED, and don't delay it.
            ("w w . . w w .", ". w . . . . ."),
            ("Aw Aw w w w", ". wA . + ."),
            // Whoever gives up never says RESOLVED of the same findings.
            ("A A x x . . .", ". A . x . . ."),
            ("A A x . x x .", ". A . . . x ."),
        ] {
            assert_eq!(sent(History::default(), audits), expected, "{audits}");
        }
    }

    #[test]
    fn a_warning_is_news_again_after_a_day_without_it() {
        for (audits_without, times) in [(95, 1), (96, 2)] {
            let audits = format!("w w{} w w", " .".repeat(audits_without));
            assert_eq!(sent(History::default(), &audits).matches('w').count(), times);
        }
    }

    #[test]
    fn the_stored_record_can_still_be_read() {
        let record = include_str!("../../../shared/records/tests/fixtures/alerts.json");
        let stored = &serde_json::from_str::<serde_json::Value>(record).unwrap()["entries"][0];
        let history = History::deserialize(stored).unwrap();
        assert_eq!(history.seen.len(), <Kind as strum::EnumCount>::COUNT, "add the new kind to alerts.json");
        assert_eq!(sent(history, ". . ."), ". + .");
    }
}

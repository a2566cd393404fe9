//! Decides which findings are new, and which are resolved.
//!
//! It works like a Prometheus rule with `for`: two audits in a row must agree. A rolling update may upset a single one.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::evidence::Absence;
use crate::finding::FindingKey;

/// What earlier audits have left in the record.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// The findings of the last audit, and earlier ones that it could not rule out.
    pub seen: BTreeSet<FindingKey>,
    /// The findings that people were told of, and that have not ended.
    pub sent: BTreeSet<FindingKey>,
}

impl History {
    pub fn add_daily(&mut self, found: &BTreeSet<FindingKey>) {
        self.seen.extend(found.iter().cloned());
        self.sent.extend(found.iter().cloned());
    }
}

/// What an audit tells, and what it remembers.
#[derive(Debug, Default)]
pub struct Changes {
    pub new: BTreeSet<FindingKey>,
    pub resolved: BTreeSet<FindingKey>,
    /// These end without a message, because they have expired, or because they go on with another severity.
    dropped: BTreeSet<FindingKey>,
    seen: BTreeSet<FindingKey>,
}

impl Changes {
    /// `absence` says what it means that this audit lacks an earlier finding.
    pub fn decide(before: &History, found: &BTreeSet<FindingKey>, absence: impl Fn(&FindingKey) -> Absence) -> Self {
        let confirmed = found & &before.seen;
        let mut changes = Self { new: &confirmed - &before.sent, seen: found.clone(), ..Self::default() };
        let absent = &(&before.seen | &before.sent) - found;
        for key in absent {
            let absence = absence(&key);
            let has_like = |keys: &BTreeSet<FindingKey>| keys.iter().any(|other| other.is_like(&key));
            let has_changed_severity = !before.seen.contains(&key) && has_like(&confirmed);
            if absence == Absence::Expired || has_changed_severity {
                changes.dropped.insert(key);
            } else if has_like(found) {
                // The next audit shows whether it has changed its severity.
            } else if absence == Absence::Unproven {
                changes.seen.insert(key);
            } else if !has_like(&before.seen) {
                changes.resolved.insert(key);
            }
        }
        changes
    }

    pub fn apply(&self, history: &mut History) {
        history.seen.clone_from(&self.seen);
        history.sent.retain(|key| !self.resolved.contains(key) && !self.dropped.contains(key));
        history.sent.extend(self.new.iter().cloned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::{Kind, Severity};

    /// What each audit sends. It finds something critical (`C`), the same as a warning (`w`), both (`B`) or nothing (`.`).
    ///
    /// `?` can't read the facts, and for `x` the cluster is gone. `D` is a daily audit with `C`. `r` is "resolved".
    fn sent(audits: &str) -> String {
        let key = |severity| FindingKey { cluster: None, kind: Kind::NotRestorable, severity, is_data_loss: false };
        let mut history = History::default();
        let audit = |letter| {
            let severities = [("CBD", Severity::Critical), ("wB", Severity::Warning)];
            let found = severities.iter().filter(|one| one.0.contains(letter)).map(|one| key(one.1)).collect();
            if letter == 'D' {
                history.add_daily(&found);
                return 'D';
            }
            let changes = Changes::decide(&history, &found, |_| match letter {
                '?' => Absence::Unproven,
                'x' => Absence::Expired,
                _ => Absence::Proven,
            });
            changes.apply(&mut history);
            match changes.new.last().map(|key| key.severity) {
                _ if !changes.resolved.is_empty() => 'r',
                Some(Severity::Critical) => 'C',
                Some(Severity::Warning) => 'w',
                None => '.',
            }
        };
        audits.chars().map(audit).collect()
    }

    #[test]
    fn a_stored_history_with_each_kind_can_still_be_read() {
        let record = include_str!("../../../../shared/records/tests/fixtures/alerts.json");
        let stored = &serde_json::from_str::<serde_json::Value>(record).unwrap()["entries"][0];
        let history = History::deserialize(stored).unwrap();
        assert_eq!(serde_json::json!(history), *stored);
        assert_eq!(history.seen.len(), <Kind as strum::EnumCount>::COUNT, "add the new kind to alerts.json");
    }

    #[test]
    fn two_audits_in_a_row_must_agree() {
        for (audits, expected) in [
            ("CCCC...", ".C...r."),
            ("C.C.C..", "......."),
            ("CC.C.C.", ".C....."),
            ("CC..CC.", ".C.r.C."),
            ("DCC....", "D...r.."),
            ("D......", "D.r...."),
            ("C?C????", "..C...."),
            ("CC.?...", ".C...r."),
            ("CCxx.CC", ".C....C"),
            ("CCww...", ".C.w.r."),
            ("CCwwCC.", ".C.w.C."),
            ("CC.w...", ".C...r."),
            ("BBwwBB.", ".C...C."),
        ] {
            assert_eq!(sent(audits), expected, "{audits}");
        }
    }
}

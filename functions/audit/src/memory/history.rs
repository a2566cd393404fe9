//! Decides what is sent. These rules know no kind of finding.
//!
//! Two audits in a row must agree, as in a Prometheus rule with `for`, because a rolling update may upset a single one.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use etcd_backup_core::schedule::WEEK;
use itertools::{Itertools, chain};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::model::key::FindingKey;
use crate::model::kind::{Kind, Severity};

/// The schedule in template.yaml.
pub const AUDITED_EVERY: SignedDuration = SignedDuration::from_mins(15);
/// A schedule may fire twice. Audits that are closer together than this see the same moment, and count as one.
const COUNTED_AFTER: SignedDuration = SignedDuration::from_mins(10);
/// Some warnings come and go with the backups that the daily check has read. They would otherwise be sent again and again.
const WARNING_REMEMBERED: SignedDuration = SignedDuration::from_hours(24);
/// A critical finding is news again after so many audits without it.
const UNSEEN_MAX: u8 = 2;

/// What earlier audits have found and sent about a cluster, or about the account.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct History {
    /// The findings of the last audit.
    pub seen: BTreeSet<FindingKey>,
    pub sent: Vec<Sent>,
    pub incident: Option<Incident>,
    /// The time of the last audit that has changed any of this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    changed_at: Option<Timestamp>,
}

/// A finding that people were told of.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sent {
    pub key: FindingKey,
    /// When it was sent.
    pub since: Timestamp,
    /// The first of the audits in a row that have found it clear.
    clear_since: Option<Timestamp>,
    /// How many audits in a row haven't seen it firing, up to 2.
    #[serde(default)]
    unseen: u8,
}

/// The time from a critical message until the last message.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Incident {
    pub since: Timestamp,
    /// The latest critical finding of each kind that was sent, unless an earlier one was a loss of data.
    /// There is none if its record was lost.
    pub findings: BTreeMap<Kind, FindingKey>,
    /// How it ends, as the last audit has seen it.
    pub end: Option<End>,
}

/// An incident that has ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Past {
    pub incident: Incident,
    pub ended_at: Timestamp,
}

/// The incidents that the journal may still lack: those that have ended in the last week.
pub fn past_incidents(stored: &[Past], ended: Option<&Incident>, now: Timestamp) -> Vec<Past> {
    let ended = ended.map(|incident| Past { incident: incident.clone(), ended_at: now });
    chain!(stored.iter().cloned(), ended).filter(|past| now < past.ended_at + WEEK).tail(100).collect()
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
    /// The cluster has its volumes again, but protokube runs it, so no backup can show its data.
    Unverified,
}

/// What an audit says about a finding that was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// It is firing, or another finding has taken its place while the fault is known to last.
    Firing,
    /// It is firing, but has a new cause: the cluster was restored since it was sent.
    FiringAgain,
    /// The rule lacks what it needs. The finding stays open.
    Unknown,
    Clear,
}

/// What an audit knows about the subject of a history.
pub trait Evidence {
    fn now(&self) -> Timestamp;
    fn found(&self) -> &BTreeSet<FindingKey>;
    fn status(&self, sent: &Sent) -> Status;
    /// How the incident ends if all its findings are clear.
    fn end_of(&self, incident: &Incident) -> Option<End>;
    /// Whether that end has to wait.
    fn must_wait(&self, incident: &Incident) -> bool;
}

/// What an audit tells.
#[derive(Debug, Default)]
pub struct Changes {
    pub new: BTreeSet<FindingKey>,
    pub ended: Option<Incident>,
}

impl Incident {
    pub fn new(since: Timestamp) -> Self {
        Self { since, findings: BTreeMap::new(), end: None }
    }

    pub fn has_stopped_snapshots(&self) -> bool {
        self.findings.values().any(FindingKey::says_snapshots_stopped)
    }

    pub fn add(&mut self, key: &FindingKey) {
        if key.is_data_loss() || self.findings.get(&key.cause.kind()).is_none_or(|earlier| !earlier.is_data_loss()) {
            self.findings.insert(key.cause.kind(), key.clone());
        }
    }
}

impl Sent {
    pub fn new(key: FindingKey, since: Timestamp) -> Self {
        Self { key, since, clear_since: None, unseen: 0 }
    }
}

impl History {
    /// Adds an audit.
    pub fn add(&mut self, evidence: &impl Evidence) -> Changes {
        if self.has_just_changed(evidence.now()) {
            return Changes::default();
        }
        let before = self.clone();
        let changes = self.advance(evidence);
        if *self != before {
            self.changed_at = Some(evidence.now());
        }
        changes
    }

    /// Whether a finding of this time was sent, or would be now.
    pub fn is_confirmed(&self, key: &FindingKey, now: Timestamp) -> bool {
        self.has_sent(key)
            || !self.has_just_changed(now) && self.unsent(&self.seen).iter().any(|before| confirms(key, before))
    }

    /// Whether a finding was sent, and has lasted since.
    pub fn has_sent(&self, key: &FindingKey) -> bool {
        self.sent.iter().any(|sent| (sent.key == *key || stands_for(&sent.key, key)) && sent.unseen < UNSEEN_MAX)
    }

    fn has_just_changed(&self, now: Timestamp) -> bool {
        self.changed_at.is_some_and(|at| now < at + COUNTED_AFTER)
    }

    fn advance(&mut self, evidence: &impl Evidence) -> Changes {
        let (found, now) = (evidence.found(), evidence.now());
        let mut last = mem::replace(&mut self.seen, found.clone());
        self.learn_causes(found);

        // A finding that is clear is forgotten, so it is news again if it returns.
        let mut is_open = false;
        self.sent.retain_mut(|sent| {
            let (status, was_clear_since) = (evidence.status(sent), sent.clear_since);
            sent.clear_since = (status == Status::Clear).then(|| was_clear_since.unwrap_or(now));
            is_open |= sent.key.is_critical() && status != Status::Clear;
            let unseen = if status == Status::Firing { 0 } else { UNSEEN_MAX.min(sent.unseen + 1) };
            let may_have_ended = mem::replace(&mut sent.unseen, unseen) == UNSEEN_MAX;
            match (status, sent.key.severity) {
                (Status::FiringAgain, _) => {
                    last.remove(&sent.key);
                    false
                }
                // An alert may come twice, but a second outage must not hide behind a time of blindness.
                (Status::Firing, Severity::Critical) => !may_have_ended,
                (Status::Firing | Status::Unknown, _) => true,
                (Status::Clear, _) if sent.key.is_unknown() => false,
                (Status::Clear, Severity::Critical) => was_clear_since.is_none(),
                (Status::Clear, Severity::Warning) => {
                    now + AUDITED_EVERY < was_clear_since.unwrap_or(now) + WARNING_REMEMBERED
                }
            }
        });

        // A finding is news when two audits in a row have it.
        last.retain(|key| !key.is_unknown() || !self.sent.iter().any(|sent| stands_for(key, &sent.key)));
        let unsent_before = self.unsent(&last);
        let mut new = self.unsent(found);
        new.retain(|key| unsent_before.iter().any(|before| confirms(key, before)));
        self.sent.extend(new.iter().map(|key| Sent::new(key.clone(), now)));

        // A finding that still stands when a person accepts the cluster's data begins the next incident.
        for Sent { key, .. } in self.sent.iter().filter(|sent| sent.key.is_critical() && found.contains(&sent.key)) {
            self.incident.get_or_insert(Incident::new(now)).add(key);
        }

        // An incident is over when two audits in a row see the same end.
        let ended = self.incident.take_if(|incident| {
            let end = evidence.end_of(incident).filter(|end| *end != End::Resolved || !is_open);
            mem::replace(&mut incident.end, end) == end && end.is_some() && !evidence.must_wait(incident)
        });
        if ended.is_some() {
            self.sent.retain(|sent| !sent.key.is_critical() || found.contains(&sent.key));
        }
        Changes { new, ended }
    }

    pub fn unsent(&self, keys: &BTreeSet<FindingKey>) -> BTreeSet<FindingKey> {
        keys - &self.sent.iter().map(|sent| sent.key.clone()).collect()
    }

    /// Replaces each finding that was sent with an unknown cause by those that it stands for.
    fn learn_causes(&mut self, found: &BTreeSet<FindingKey>) {
        let is_known = |sent: &mut Sent| found.iter().any(|key| stands_for(&sent.key, key));
        for old in Vec::from_iter(self.sent.extract_if(.., is_known)) {
            let keys = self.unsent(found).into_iter().filter(|key| stands_for(&old.key, key));
            self.sent.extend(keys.map(|key| Sent::new(key, old.since)));
        }
    }
}

/// Whether a key with an unknown cause matches another one. Without a place, it matches any place.
fn stands_for(old: &FindingKey, key: &FindingKey) -> bool {
    old.is_unknown()
        && (old.cause.kind(), old.severity, old.is_data_loss()) == (key.cause.kind(), key.severity, key.is_data_loss())
        && (old.place.is_none() || old.place == key.place)
}

/// Whether a finding confirms one of the last audit. Any critical finding does.
///
/// Otherwise a fault that looks different to each audit would page nobody, such as a node that keeps being replaced.
fn confirms(key: &FindingKey, before: &FindingKey) -> bool {
    key == before || stands_for(before, key) || key.is_critical() && before.is_critical()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cause::Cause;

    /// A capital letter is a critical finding, and a small one a warning.
    fn key(letter: char) -> FindingKey {
        let severity = if letter.is_uppercase() { Severity::Critical } else { Severity::Warning };
        FindingKey::new(Cause::Keyset(letter.to_string()), severity)
    }

    /// An audit as a word: its findings, `.` if there are none, `?` if the rules can't tell, `-` if only the end of the
    /// incident is in doubt, `x` if it gives up, `^` after a restore, and `=` if it is a minute after the one before.
    struct Word<'a>(&'a str, BTreeSet<FindingKey>, Timestamp);

    impl Evidence for Word<'_> {
        fn now(&self) -> Timestamp {
            self.2
        }

        fn found(&self) -> &BTreeSet<FindingKey> {
            &self.1
        }

        fn status(&self, sent: &Sent) -> Status {
            match self.1.contains(&sent.key) {
                true if self.0.contains('^') => Status::FiringAgain,
                true => Status::Firing,
                false if self.0.contains('?') => Status::Unknown,
                false => Status::Clear,
            }
        }

        fn end_of(&self, _: &Incident) -> Option<End> {
            match self.0 {
                word if word.contains('x') => Some(End::Accepted),
                word if word.contains(|letter: char| letter == '-' || letter.is_uppercase()) => None,
                _ => Some(End::Resolved),
            }
        }

        fn must_wait(&self, _: &Incident) -> bool {
            false
        }
    }

    /// What each audit sends. `+` is RESOLVED.
    fn sent(mut history: History, audits: &str) -> String {
        let mut now = Timestamp::UNIX_EPOCH;
        let audit = |word: &str| {
            now += if word.contains('=') { SignedDuration::from_mins(1) } else { AUDITED_EVERY };
            let found = word.chars().filter(|letter| letter.is_alphabetic() && *letter != 'x').map(key).collect();
            let changes = history.add(&Word(word, found, now));
            history = serde_json::from_value(serde_json::json!(history)).unwrap();
            let ends = changes.ended.iter().map(|one| if one.end == Some(End::Resolved) { '+' } else { 'x' });
            let new = "wAB".chars().filter(|letter| changes.new.contains(&key(*letter)));
            let told = String::from_iter(new.chain(ends));
            if told.is_empty() { ".".to_owned() } else { told }
        };
        Vec::from_iter(audits.split(' ').map(audit)).join(" ")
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
            ("A A ? A A . .", ". A . . . . +"),
            ("A A - - A A .", ". A . . . A ."),
            // After a restore, it is news again.
            ("A A ? A^ A A . .", ". A . . A . . +"),
            ("A A A^ . .", ". A . . +"),
            ("A A . ? . . .", ". A . . . + ."),
            // A schedule that fires twice confirms nothing, and ends nothing.
            ("A A= . .", ". . . ."),
            ("A A= A . .= A", ". . A . . ."),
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
}

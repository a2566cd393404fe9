//! Judges an audit against the histories: what is news, which incidents have ended, and what to remember.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::state_store::COMMAND_WAITS;
use itertools::{Itertools, chain};

use super::Results;
use super::evidence::Audited;
use crate::memory::Notes;
use crate::memory::history::{End, Evidence, Incident, Sent, past_incidents};
use crate::model::Subject;
use crate::model::cause::Cause;
use crate::model::key::FindingKey;
use crate::track::Context;

#[derive(Default)]
pub struct News {
    pub notes: BTreeMap<Subject, Notes>,
    pub new: BTreeMap<Subject, BTreeSet<FindingKey>>,
    /// The findings that wait for a second audit.
    pub unconfirmed: BTreeMap<Subject, BTreeSet<FindingKey>>,
    pub ended: Vec<(Subject, Incident)>,
}

impl News {
    pub fn new(context: &Context, results: &Results) -> Self {
        let (memory, now) = (&context.account.memory, context.now);
        let symptoms = results.symptoms.iter().into_group_map_by(|finding| &finding.cluster);
        let audited = context.clusters.keys().cloned().map(Some);
        let lost = memory.lost_incidents();
        let known = chain!(symptoms.keys().copied(), memory.all().map(|(subject, _)| subject), &lost).cloned();
        let mut news = Self::default();
        for subject in BTreeSet::from_iter(chain!([None], audited, known)) {
            let own = symptoms.get(&subject).map_or(&[][..], Vec::as_slice);
            let mut notes = context.notes(&subject);
            if lost.contains(&subject) {
                notes.history.incident = Some(Incident::new(now));
            }
            let evidence = Audited::new(context, results, &subject, own);
            let changes = notes.history.add(&evidence);
            let is_about_command =
                |sent: &Sent| matches!(&sent.key.cause, Cause::BackupStoreFiles(name) if name == COMMAND_WAITS);
            // A cluster whose notes are empty needs no record.
            let has_notes = notes != Notes::default() || memory.stored.contains_key(&subject);
            notes.has_alert_about_command = has_notes.then(|| notes.history.sent.iter().any(is_about_command));
            notes.past_incidents = past_incidents(&memory.of(&subject).past_incidents, changes.ended.as_ref(), now);
            news.ended.extend(changes.ended.map(|incident| (subject.clone(), incident)));
            news.new.insert(subject.clone(), changes.new);
            news.unconfirmed.insert(subject.clone(), notes.history.unsent(&notes.history.seen));
            news.notes.insert(subject, notes);
        }
        let open = news.notes.iter().filter(|(_, notes)| notes.history.incident.is_some());
        let with_incident = open.filter_map(|(subject, _)| subject.clone()).collect();
        let (stored, of_account) = (memory.of(&None), news.notes.entry(None).or_default());
        of_account.with_incident = with_incident;
        (of_account.first_audit_at, of_account.last_audit_at) = (stored.first_audit_at.or(Some(now)), Some(now));
        of_account.own_topic_since = context.settings.has_own_topic.then(|| stored.own_topic_since.unwrap_or(now));
        news
    }
}

/// How an incident that no history has would end now.
pub fn end_of(context: &Context, results: &Results, subject: &Subject, incident: &Incident) -> Option<End> {
    let own = results.symptoms.iter().filter(|finding| finding.cluster == *subject).collect_vec();
    Audited::new(context, results, subject, &own).end_of(incident)
}

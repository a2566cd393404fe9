//! Brings the journal's incidents of a cluster up to date.
//!
//! The history of alerts is only saved when SNS has taken them. The journal also has the others, so it ends those itself.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::civil::Date;

use crate::memory::history::{End, Incident, Past};
use crate::memory::journal::{IncidentEntry, was_open_on};

/// What an audit knows of the incidents of a cluster, or of the account.
#[derive(Clone, Debug, Default)]
pub struct Incidents {
    pub past: Vec<Past>,
    pub open: Option<Incident>,
    /// Whether SNS has taken an alert of the open one.
    pub is_sent: bool,
}

/// `recorded` has the oldest first, and may have an incident once for each of its days.
pub fn update<'a>(
    recorded: impl Iterator<Item = &'a IncidentEntry>,
    known: Option<&Incidents>,
    end_of: impl Fn(&Incident) -> Option<End>,
    now: Timestamp,
) -> Vec<IncidentEntry> {
    let mut all = Vec::from_iter(BTreeMap::from_iter(recorded.map(|one| (one.began_at, one.clone()))).into_values());
    for Past { incident, ended_at } in known.into_iter().flat_map(|known| &known.past) {
        if !all.iter().any(|one| one.incident.since == incident.since && one.ended_at.is_some()) {
            let entry = entry_for(&mut all, incident);
            (entry.incident.end, entry.ended_at, entry.was_sent) = (incident.end, Some(*ended_at), true);
        }
    }
    if let Some(Incidents { open: Some(incident), is_sent, .. }) = known {
        entry_for(&mut all, incident).was_sent |= is_sent;
    } else if let Some(entry) = all.iter_mut().find(|one| one.ended_at.is_none()) {
        entry.incident.end = end_of(&entry.incident);
        entry.ended_at = entry.incident.end.map(|_| now);
    }
    all
}

/// The open entry that an incident continues, or a new one.
fn entry_for<'a>(all: &'a mut Vec<IncidentEntry>, incident: &Incident) -> &'a mut IncidentEntry {
    let began_at = incident.since;
    let index = all.iter().position(|one| one.ended_at.is_none() && one.began_at <= began_at).unwrap_or_else(|| {
        all.push(IncidentEntry { began_at, incident: Incident::new(began_at), ended_at: None, was_sent: false });
        all.len() - 1
    });
    let entry = &mut all[index];
    entry.incident.since = began_at;
    incident.findings.values().for_each(|key| entry.incident.add(key));
    entry
}

/// An incident that a person has accepted has ended then, and not when the second audit saw it.
pub fn end_when_accepted(all: &mut [IncidentEntry], accepted_at: Option<Timestamp>) {
    for entry in
        all.iter_mut().filter(|one| one.incident.end == Some(End::Accepted) && accepted_at >= Some(one.began_at))
    {
        entry.ended_at = entry.ended_at.min(accepted_at);
    }
}

/// Those that were open at any time of a day.
pub fn of_day(all: &[IncidentEntry], day: Date) -> Vec<IncidentEntry> {
    all.iter().filter(|one| was_open_on(one.began_at, one.ended_at, day)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;

    /// Each audit is a word, an hour after the one before. `o3` is an incident that is open since the hour 3, `u3` the
    /// same without an alert, `e3` its end, `?` an audit that can't tell, and `.` one without a finding.
    #[test]
    fn each_incident_is_recorded_once() {
        let hour = |number: i64| Timestamp::from_second(number * 3600).unwrap();
        for (audits, expected) in [
            ("o0 o0 e0 .", "0-2"),
            ("o0 e0 o2 o2", "0-1 2-"),
            // SNS takes no alert, or takes it late.
            ("u0 u1 ? .", "0-3 unsent"),
            ("u0 u1 o2 o2 e2", "0-4"),
            // SNS takes RESOLVED late, and the journal has missed a whole incident.
            ("o0 e0 e0", "0-1"),
            (". . e1", "1-2"),
        ] {
            let mut all = Vec::new();
            for (now, word) in (0..).map(hour).zip(audits.split(' ')) {
                let (letter, since) = word.split_at(1);
                let incident = since.parse().ok().map(|since| Incident::new(hour(since)));
                let known = match letter {
                    "e" => {
                        let past = incident.map(|incident| Past { incident, ended_at: now });
                        Incidents { past: Vec::from_iter(past), ..Incidents::default() }
                    }
                    _ => Incidents { open: incident, is_sent: letter == "o", past: Vec::new() },
                };
                all = update(all.iter(), Some(&known), |_| (letter == ".").then_some(End::Resolved), now);
            }
            let described = all.iter().map(|one| {
                let end = one.ended_at.map_or_default(|at| (at.as_second() / 3600).to_string());
                format!("{}-{end}{}", one.began_at.as_second() / 3600, if one.was_sent { "" } else { " unsent" })
            });
            assert_eq!(described.collect_vec().join(" "), expected, "{audits}");
        }
    }
}

//! The days of kops's backups that are lost or at risk, and the record of those that a person has accepted.

use std::collections::BTreeSet;
use std::fmt;

use itertools::{Itertools, chain};
use jiff::civil::Date;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::KopsDays;
use crate::day::days;

/// A set of days, as ranges with both their ends.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Days(Vec<(Date, Date)>);

impl Days {
    pub fn iter(&self) -> impl Iterator<Item = Date> {
        self.0.iter().flat_map(|(from, to)| days(*from, *to))
    }

    pub fn len(&self) -> usize {
        self.iter().count()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `2026-10-14 to 2026-11-19`
    pub fn ranges(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(from, to)| if from == to { from.to_string() } else { format!("{from} to {to}") })
    }
}

impl FromIterator<Date> for Days {
    fn from_iter<I: IntoIterator<Item = Date>>(days: I) -> Self {
        let join = |one: (Date, Date), next: (Date, Date)| {
            if (next.0 - one.1).get_days() == 1 { Ok((one.0, next.1)) } else { Err((one, next)) }
        };
        Self(BTreeSet::from_iter(days).into_iter().map(|day| (day, day)).coalesce(join).collect())
    }
}

impl fmt::Display for Days {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ranges().format(", "))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LostDays {
    pub gone: Days,
    /// kops deletes these when it has the lower retention.
    pub at_risk: Days,
    /// That retention.
    pub retention: Option<SignedDuration>,
}

/// What `accept` tells the ledger of a cluster, which only the audit may write.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AcceptedDays {
    /// When a person has last accepted a deletion or a rebuild.
    pub rebuilt_at: Option<Timestamp>,
    /// When a person has last accepted days.
    pub at: Option<Timestamp>,
    pub lost: LostDays,
}

impl AcceptedDays {
    /// The record after a person has accepted these days. It keeps those that the `stored` ledger hasn't taken in yet.
    pub fn accepting(&self, shown: &LostDays, stored: &KopsDays, now: Timestamp) -> Self {
        let waiting = if self.at > stored.days_accepted_at { &self.lost } else { &LostDays::default() };
        let lost = LostDays {
            gone: chain!(shown.gone.iter(), waiting.gone.iter()).collect(),
            at_risk: chain!(shown.at_risk.iter(), waiting.at_risk.iter()).collect(),
            retention: shown.retention.or(waiting.retention),
        };
        Self { rebuilt_at: self.rebuilt_at, at: Some(now), lost }
    }
}

//! Tells when changes were made. etcd doesn't record that, but the API server leaves [`Stamps`] in most objects.
//!
//! The API server reads an object, stamps the new version with its own time, and then writes it. So a stamp proves that
//! the previous version is older than the stamp, however long the write takes.
//!
//! Source: Kubernetes, `apiserver/pkg/endpoints/handlers/rest.go` (`requestTimeoutUpperBound`).

use std::collections::HashMap;

use etcd_data::ReadError;
use etcd_data::history::{History, Version};
use jiff::Timestamp;

use crate::stamps::{Stamps, is_system_lease};

/// After this time, the API server gives up a write.
const WRITE_SECONDS_MAX: i64 = 34;

/// The times of the revisions in a history. Each list has seconds since 1970 with a revision, and both are ascending.
#[derive(Debug)]
pub struct Clock {
    /// By each time, the revision had certainly been reached.
    proofs: Vec<(i64, u64)>,
    /// At about each time, the revision was made.
    estimates: Vec<(i64, u64)>,
}

impl Clock {
    /// Reads the stamps of all changes between backups that were taken at these times.
    pub fn of(history: &History, base_at: Timestamp, log_at: Timestamp) -> Result<Self, ReadError> {
        let (mut now, end) = (base_at.as_second(), log_at.as_second());
        let first = (now, *history.revisions().start());
        let (mut proofs, mut estimates) = (vec![first], vec![first]);
        let mut stamps = Stamper {
            history,
            changed: HashMap::new(),
        };
        for change in history
            .changes()
            .iter()
            .filter(|change| !change.is_deletion())
        {
            let (stamp, deletion) = stamps.of(change)?;
            estimates.extend(stamp.max(deletion).map(|at| (at, change.revision)));
            // A stamp that is too early would let later changes in. Clients and masters with wrong clocks leave those.
            let Some(stamp) = stamp.filter(|stamp| *stamp >= now) else {
                continue;
            };
            let previous = history.previous(change);
            // Users can't set these stamps, so they can't move the time ahead.
            if previous.is_none() || is_system_lease(&change.key) {
                now = stamp;
            }
            // Stamps are rounded down.
            proofs.extend(previous.map(|previous| (stamp + 1, previous.revision)));
            proofs.push((stamp + 1 + WRITE_SECONDS_MAX, change.revision));
        }
        proofs.push((end + 1, *history.revisions().end()));
        proofs.sort_unstable();
        proofs.dedup_by(|(_, later), (_, earlier)| later <= earlier);

        let mut latest = first.0;
        for (at, revision) in &mut estimates[1..] {
            let proven_at = proofs[proofs.partition_point(|(_, reached)| reached < revision)].0;
            latest = latest.max((*at).min(proven_at - 1).min(end - 1));
            *at = latest;
        }
        estimates.dedup_by_key(|(at, _)| *at);
        Ok(Self { proofs, estimates })
    }

    /// The newest revision that had certainly been reached at a time. `None` before the base.
    pub fn revision_at(&self, time: Timestamp) -> Option<u64> {
        let passed = self
            .proofs
            .partition_point(|(at, _)| *at <= time.as_second());
        self.proofs[..passed].last().map(|(_, revision)| *revision)
    }

    /// When a revision was made, at most some seconds too early. The state at that time doesn't have the revision yet.
    pub fn time_of(&self, revision: u64) -> Timestamp {
        let made = self
            .estimates
            .partition_point(|(_, first)| *first <= revision);
        Timestamp::from_second(self.estimates[made.saturating_sub(1)].0).unwrap_or_default()
    }
}

/// Finds the stamps that changes have left.
struct Stamper<'a> {
    history: &'a History,
    /// The newest stamp in each key that has changed, so that no value is decoded twice.
    changed: HashMap<&'a [u8], Option<Timestamp>>,
}

impl<'a> Stamper<'a> {
    /// The new stamp of a change, and when the deletion of its object has begun. Changes must come in their order.
    fn of(&mut self, change: &'a Version) -> Result<(Option<i64>, Option<i64>), ReadError> {
        let new = Stamps::of(&self.history.value(change)?);
        let remembered = self.changed.insert(&change.key, new.changed());
        let stamp = match (self.history.previous(change), remembered) {
            (None, _) => new.created,
            (Some(_), Some(old)) => new.changed().filter(|at| Some(*at) > old),
            (Some(previous), None) => {
                let old = Stamps::of(&self.history.value(previous)?).changed();
                new.changed().filter(|at| Some(*at) > old)
            }
        };
        Ok((
            stamp.map(Timestamp::as_second),
            new.deleted.map(Timestamp::as_second),
        ))
    }
}

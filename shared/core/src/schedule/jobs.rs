//! The schedule's jobs for a cluster: what is recorded of each, and when it is due.

use std::ops::{Index, IndexMut};

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

/// Lambda ends an invocation after this time, so an attempt that has died is over by then.
const ATTEMPT_MAX: SignedDuration = SignedDuration::from_mins(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    Check,
    Lock,
    CleanUp,
    /// The hourly read.
    Read,
    /// It follows the state store, and asks for a check if the last one may no longer be true.
    Review,
    /// It ends when its drill has begun. From then on, the record of the drill says what is left to do.
    Drill,
}

impl Job {
    /// In the order in which they run.
    pub const ALL: [Self; 6] = [Self::Check, Self::Lock, Self::CleanUp, Self::Read, Self::Review, Self::Drill];

    /// The shortest and the longest pause after a failure. The longest leaves time to begin within an hour, or a day.
    fn pauses(self) -> (SignedDuration, SignedDuration) {
        match self {
            Self::Drill => (SignedDuration::from_hours(2), SignedDuration::from_hours(23)),
            _ => (SignedDuration::from_mins(10), SignedDuration::from_mins(55)),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jobs {
    check: Attempts,
    lock: Attempts,
    clean_up: Attempts,
    read: Attempts,
    #[serde(default)]
    review: Attempts,
    drill: Attempts,
}

/// What is recorded of a job. An attempt counts as failed until its end is saved, so a crash needs no write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempts {
    /// From when on the job has work. `None` if it has none.
    pub wanted_at: Option<Timestamp>,
    /// When the last attempt began.
    pub attempted_at: Option<Timestamp>,
    /// When the last one ended that has finished the work.
    pub succeeded_at: Option<Timestamp>,
    /// When the first attempt since then began.
    pub failing_since: Option<Timestamp>,
    /// The last failure or refusal, until an attempt has none.
    pub failure: Option<Failure>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub at: Timestamp,
    pub why: String,
    /// Whether it may end without anybody's help.
    pub is_temporary: bool,
}

/// How an attempt has ended.
#[derive(Debug)]
pub enum Outcome {
    Done,
    /// It has work again at this time.
    Until(Timestamp),
    /// It has finished, and leaves work undone for this reason.
    Refused(String),
    Failed {
        why: String,
        is_temporary: bool,
    },
}

impl Jobs {
    /// When a job is due. The pause after a failure is half of the time for which it has been failing.
    ///
    /// Work that is wanted after the last attempt began doesn't wait.
    pub fn due_at(&self, job: Job) -> Option<Timestamp> {
        let Attempts { wanted_at, attempted_at, failing_since, failure, .. } = &self[job];
        let wanted_at = (*wanted_at)?;
        let Some((began_at, since)) = attempted_at.filter(|at| *at >= wanted_at).zip(*failing_since) else {
            return Some(wanted_at);
        };
        let failed_at = failure.as_ref().map(|failure| failure.at).filter(|at| *at >= began_at);
        let ended_at = failed_at.unwrap_or(began_at + ATTEMPT_MAX);
        let (shortest, longest) = job.pauses();
        Some((ended_at + shortest.max(ended_at.duration_since(since) / 2)).min(began_at + longest))
    }
}

impl Attempts {
    pub fn begin(&mut self, now: Timestamp) {
        self.attempted_at = Some(now);
        self.failing_since.get_or_insert(now);
    }

    pub fn end(&mut self, outcome: Outcome, now: Timestamp) {
        let failure = |why, is_temporary| Some(Failure { at: now, why, is_temporary });
        (self.wanted_at, self.failure) = match outcome {
            Outcome::Done => (None, None),
            Outcome::Until(next) => (Some(next), None),
            Outcome::Refused(why) => (None, failure(why, false)),
            Outcome::Failed { why, is_temporary } => return self.failure = failure(why, is_temporary),
        };
        (self.succeeded_at, self.failing_since) = (Some(now), None);
    }

    /// Notes that the job's work is no longer needed.
    pub fn drop_work(&mut self) {
        (self.wanted_at, self.failing_since) = (None, None);
        self.failure.take_if(|failure| failure.is_temporary);
    }

    /// Notes that the cause of a failure from before this time may be gone.
    pub fn end_pause(&mut self, at: Timestamp) {
        if self.failing_since.is_some() && self.attempted_at < Some(at) {
            self.wanted_at = self.wanted_at.max(Some(at));
        }
    }

    /// Since when the job has had work without finishing it. That may be in the future.
    pub fn owed_since(&self) -> Option<Timestamp> {
        self.wanted_at.map(|wanted_at| self.failing_since.map_or(wanted_at, |since| since.min(wanted_at)))
    }

    /// Why the job's work is undone, after an attempt has failed, died or been refused.
    pub fn why_undone(&self) -> Option<&str> {
        let has_died = self.failing_since.is_some() && self.failing_since < self.attempted_at;
        let why = self.failure.as_ref().map(|failure| failure.why.as_str());
        why.or(has_died.then_some("the function restore has crashed. Its log says why."))
    }
}

impl Index<Job> for Jobs {
    type Output = Attempts;

    fn index(&self, job: Job) -> &Attempts {
        match job {
            Job::Check => &self.check,
            Job::Lock => &self.lock,
            Job::CleanUp => &self.clean_up,
            Job::Read => &self.read,
            Job::Review => &self.review,
            Job::Drill => &self.drill,
        }
    }
}

impl IndexMut<Job> for Jobs {
    fn index_mut(&mut self, job: Job) -> &mut Attempts {
        match job {
            Job::Check => &mut self.check,
            Job::Lock => &mut self.lock,
            Job::CleanUp => &mut self.clean_up,
            Job::Read => &mut self.read,
            Job::Review => &mut self.review,
            Job::Drill => &mut self.drill,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minute(number: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_mins(number)
    }

    fn failed() -> Outcome {
        Outcome::Failed { why: "why".to_owned(), is_temporary: true }
    }

    fn wanted(job: Job) -> Jobs {
        let mut jobs = Jobs::default();
        jobs[job].wanted_at = Some(minute(0));
        jobs
    }

    #[test]
    fn the_pause_grows_up_to_an_hour_or_a_day() {
        for (job, dies, expected) in [
            (Job::Read, false, [10, 10, 10, 15, 22, 33, 50, 55, 55, 55]),
            (Job::Check, true, [25, 35, 52, 55, 55, 55, 55, 55, 55, 55]),
            (Job::Drill, false, [120, 120, 120, 180, 270, 405, 607, 911, 1366, 1380]),
        ] {
            let mut jobs = wanted(job);
            let pauses = expected.map(|_| {
                let now = jobs.due_at(job).unwrap();
                jobs[job].begin(now);
                if !dies {
                    jobs[job].end(failed(), now);
                }
                jobs.due_at(job).unwrap().duration_since(now).as_mins()
            });
            assert_eq!(pauses, expected, "{job:?}");
        }
    }

    #[test]
    fn only_a_failure_leaves_the_work_owed() {
        for (outcome, due_at, owed_since, why) in [
            (Outcome::Done, None, None, None),
            (Outcome::Until(minute(60)), Some(60), Some(60), None),
            (Outcome::Refused("held".to_owned()), None, None, Some("held")),
            (failed(), Some(12), Some(0), Some("why")),
        ] {
            let mut jobs = wanted(Job::Lock);
            jobs[Job::Lock].begin(minute(1));
            jobs[Job::Lock].end(outcome, minute(2));
            let found = (jobs.due_at(Job::Lock), jobs[Job::Lock].owed_since(), jobs[Job::Lock].why_undone());
            assert_eq!(found, (due_at.map(minute), owed_since.map(minute), why));
        }
    }

    #[test]
    fn new_work_ends_a_pause_and_hides_no_failure() {
        let mut jobs = wanted(Job::Check);
        jobs[Job::Check].begin(minute(0));
        jobs[Job::Check].wanted_at = Some(minute(16));
        assert_eq!((jobs.due_at(Job::Check), jobs[Job::Check].owed_since()), (Some(minute(16)), Some(minute(0))));
    }
}

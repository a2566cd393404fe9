//! An account as plain data, in which time passes and the audit runs. Each audit gets the notes of the one before.
//!
//! `dlm` and `kops` take their backups, and `checks` writes the records of the restore function. Change any field to
//! break something.

mod checks;
mod dlm;
mod kops;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::{Alert, Subscribers};
use etcd_backup_core::backup::Verification;
use etcd_backup_core::cluster::{Snapshot, Volume};
use etcd_backup_core::day::days;
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::ids::{BackupId, ClusterName};
use etcd_backup_core::lock::Locks;
use etcd_backup_core::record::Record;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::{Keys, StateStore};
use etcd_backup_records::{RecordsError, Remembered};
use itertools::Itertools;
use jiff::civil::{Date, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp};
use serde_json::{Value, json};

pub use self::dlm::{DAILY, Dlm, HOURLY, schedule};
pub use self::kops::Kops;
use super::{SHELL, time, truth};
use crate::account::channel::{Channel, Failure};
use crate::account::replica::Replica;
use crate::account::{Account, Lists};
use crate::decision::{Decision, Outcomes};
use crate::memory::Memory;
use crate::memory::history::AUDITED_EVERY;
use crate::memory::journal::{Page, item};
use crate::model::request::{Mode, Request};
use crate::model::source::Source;
use crate::output::calendar;
use crate::output::report::{Origin, Report};
use crate::output::response::Audit;

const TICK: SignedDuration = SignedDuration::from_mins(5);

type ReadReplica = dyn Fn(&World, &ClusterName) -> Result<Replica, AwsError>;

pub struct World {
    pub now: Timestamp,
    variables: BTreeMap<String, String>,
    pub settings: Settings,
    pub dlm: Dlm,
    pub volumes: Vec<Volume>,
    pub snapshots: Vec<Snapshot>,
    pub locks: Locks,
    pub clusters: BTreeMap<ClusterName, Kops>,
    /// What a read of each backup would find.
    pub contents: BTreeMap<BackupId, Verification>,
    pub records: BTreeMap<ClusterName, Remembered>,
    /// Whether the schedule of the restore function runs.
    pub is_checking: bool,
    pub has_versioning: bool,
    pub replica: Option<Box<ReadReplica>>,
    pub subscribers: Subscribers,

    /// The sources that can't be read.
    pub failures: BTreeMap<Source, AwsError>,
    /// The calls of the audit's own that fail.
    pub broken: BTreeSet<Call>,

    pub memory: Memory,
    channel: Record<Failure>,
    journal: BTreeMap<Date, Page>,
    /// The messages that SNS has taken.
    pub messages: Vec<Alert>,
    /// The response and the metrics of the last audit that has answered.
    last: Option<(Audit, Vec<String>)>,
    last_run_at: Timestamp,
    ids: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    ReadNotes,
    SaveNotes,
    Publish,
}

/// Runs a case for each row. A row that fails is printed.
pub fn each<Row: Debug>(rows: impl IntoIterator<Item = Row>, case: impl Fn(Row)) {
    for row in rows {
        let name = format!("{row:?}");
        assert!(catch_unwind(AssertUnwindSafe(|| case(row))).is_ok(), "the row {name} has failed");
    }
}

/// `2d 1h`, `30m`
pub fn duration(text: &str) -> SignedDuration {
    text.parse::<Span>().unwrap().to_duration(SpanRelativeTo::days_are_24_hours()).unwrap()
}

/// Those of the subjects that begin or end an incident.
pub fn pages(subjects: &str) -> String {
    subjects
        .split(" | ")
        .filter(|subject| subject.starts_with("CRITICAL") || subject.starts_with("RESOLVED"))
        .join(" | ")
}

impl World {
    /// A stack without a DLM policy and without clusters, on Sunday, the 22nd, at 08:30. `settings` is like `A=1 B=2`.
    pub fn empty(settings: &str) -> Self {
        let now = time("22T08:30");
        let mut world = Self {
            now,
            variables: BTreeMap::new(),
            settings: Settings::read(&|_| None).unwrap(),
            dlm: Dlm::default(),
            volumes: Vec::new(),
            snapshots: Vec::new(),
            locks: Locks::default(),
            clusters: BTreeMap::new(),
            contents: BTreeMap::new(),
            records: BTreeMap::new(),
            is_checking: true,
            has_versioning: true,
            replica: None,
            subscribers: Subscribers::Confirmed,
            failures: BTreeMap::new(),
            broken: BTreeSet::new(),
            memory: Memory::default(),
            channel: Record::default(),
            journal: BTreeMap::new(),
            messages: Vec::new(),
            last: None,
            last_run_at: now,
            ids: 0,
        };
        world.set("RESTORES_TABLE=restores JOURNAL_TABLE=journal STATE_STORE=s3://store WEEKLY_REPORT=false");
        world.set("ALERT_TOPIC_ARN=arn:aws:sns:eu-west-2:123456789012:alerts DRILL_INTERVAL_DAYS=0").set(settings);
        world
    }

    /// A stack that has just been deployed, with the new cluster `k8s`. `members` is like `abc`.
    pub fn new(members: &str, settings: &str) -> Self {
        let mut world = Self::empty(settings);
        world.converge().add_cluster("k8s", members);
        world
    }

    /// It is 09:00. DLM has worked for so many days, and the audit has seen that.
    pub fn running(days: u8, members: &str, settings: &str) -> Self {
        let mut world = Self::new(members, settings);
        assert_eq!(world.advance(&format!("{days}d")).run("30m"), "");
        world.until("09:00");
        world
    }

    /// Changes the stack's parameters. Only [`Self::converge`] applies them to the policy.
    pub fn set(&mut self, settings: &str) -> &mut Self {
        let pairs = settings.split_whitespace().map(|pair| pair.split_once('=').unwrap());
        self.variables.extend(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
        self.settings = Settings::read(&|name| self.variables.get(name).cloned()).unwrap();
        self
    }

    /// From now on, these sources have an outage, and all others answer.
    pub fn fail(&mut self, sources: &[Source]) -> &mut Self {
        self.failures = sources.iter().map(|source| (*source, AwsError::transient("call", "503"))).collect();
        self
    }

    pub fn deny(&mut self, source: Source) -> &mut Self {
        let error = AwsError { code: Some("AccessDenied".to_owned()), ..AwsError::permanent("call", "denied") };
        self.failures.insert(source, error);
        self
    }

    /// From now on, these calls fail, and all others work.
    pub fn break_calls(&mut self, calls: &[Call]) -> &mut Self {
        self.broken = calls.iter().copied().collect();
        self
    }

    fn new_id(&mut self, prefix: &str) -> String {
        self.ids += 1;
        format!("{prefix}-{:04}", self.ids)
    }

    /// Lets time pass in which only DLM and kops work.
    pub fn advance(&mut self, time: &str) -> &mut Self {
        self.advance_to(self.now + duration(time))
    }

    /// Advances until the clock next shows a time such as `06:00`.
    pub fn until(&mut self, time: &str) -> &mut Self {
        let ahead = TimeZone::UTC.to_datetime(self.now).time().duration_until(time.parse::<Time>().unwrap());
        self.advance_to(self.now + ahead + if ahead.is_negative() { duration("1d") } else { SignedDuration::ZERO })
    }

    fn advance_to(&mut self, end: Timestamp) -> &mut Self {
        while let tick = next_multiple(self.now, TICK)
            && tick <= end
        {
            self.now = tick;
            self.let_kops_work();
            self.let_dlm_work();
        }
        self.now = end;
        self
    }

    /// Runs the schedules of the audit and of the restore function. Returns the subjects that were sent.
    ///
    /// A reminder has the subject of its alert.
    pub fn run(&mut self, time: &str) -> String {
        let earlier = self.messages.len();
        for _ in 0..duration(time).as_secs() / AUDITED_EVERY.as_secs() {
            let after = self.last_run_at.max(self.now - SignedDuration::from_secs(1));
            self.advance_to(next_multiple(after, AUDITED_EVERY));
            self.last_run_at = self.now;
            if self.is_checking {
                self.check();
            }
            if self.now.strftime("%R").to_string() == "08:00" {
                drop(self.invoke(scheduled_event()));
            }
            drop(self.invoke(json!({"alert": "changes"})));
        }
        self.subjects_since(earlier)
    }

    /// Sends one event. Returns the subjects that were sent.
    pub fn send(&mut self, event: Value) -> String {
        let earlier = self.messages.len();
        self.invoke(event).unwrap();
        self.subjects_since(earlier)
    }

    /// An audit that sends and saves nothing.
    pub fn look(&mut self) -> &mut Self {
        assert_eq!(self.send(json!({"alert": false})), "");
        self
    }

    fn subjects_since(&self, earlier: usize) -> String {
        let subjects = self.messages[earlier..].iter().map(|one| one.subject.split(" in eu-west-2").next().unwrap());
        subjects.map(|subject| subject.replace(": reminder:", ":")).join(" | ")
    }

    pub fn audit(&self) -> &Audit {
        &self.last.as_ref().unwrap().0
    }

    /// The text of the last audit.
    pub fn text(&self) -> &str {
        &self.audit().text
    }

    /// The text of the last message.
    pub fn message(&self) -> &str {
        &self.messages.last().unwrap().text
    }

    /// The kinds of the last audit's findings.
    pub fn kinds(&self) -> String {
        self.audit().findings.iter().map(|finding| <&str>::from(finding.kind())).join(" ")
    }

    /// The column `DAILY` of the last audit, and the kinds of its findings.
    pub fn state(&self) -> String {
        let daily = self.audit().clusters.iter().map(|cluster| &cluster.daily).join(" ");
        format!("{daily} {}", self.kinds()).trim().to_owned()
    }

    /// The value that the last audit has written to a metric of the account.
    pub fn metric(&self, name: &str) -> Option<u64> {
        let mut lines = self.last.as_ref()?.1.iter().map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.find_map(|line| line[name].as_u64().filter(|_| line.get("Cluster").is_none()))
    }

    /// Whether a finding of `k8s` with this cause and severity was sent, and the last audit hasn't seen it clear.
    pub fn is_open(&self, cause: &str, severity: &str) -> bool {
        let sent = json!(self.memory.of(&Some("k8s".into())).history.sent);
        let is_it = |sent: &&Value| [cause, severity].iter().all(|word| sent["key"].to_string().contains(word));
        sent.as_array().unwrap().iter().filter(is_it).any(|sent| sent["clear_since"].is_null())
    }

    /// The report from the first day until today.
    pub fn report(&self) -> Report {
        let (from, to) = (jiff::civil::date(2026, 11, 22), TimeZone::UTC.to_datetime(self.now).date());
        let origin =
            Origin { account: String::new(), region: String::new(), made_at: self.now, version: String::new() };
        let (mut report, mut counted) =
            (Report::new(from, origin, self.memory.of(&None).last_audit_at), BTreeSet::new());
        for day in days(from, to) {
            report.add(day, self.journal.get(&day).cloned().unwrap_or_default(), &mut counted);
        }
        report.completed(&BTreeSet::new())
    }

    /// The HTML for a dashboard.
    pub fn calendar(&self) -> String {
        let invocation = self.invocation(json!({"widgetContext": {}}));
        let request = Request::new(&invocation).unwrap();
        let account = self.read(&request);
        let decision = Decision::new(&account, &self.settings, &request, &invocation).unwrap();
        calendar::html(&decision.context, &decision.results, false)
    }

    fn invocation(&self, event: Value) -> Invocation {
        Invocation {
            event,
            now: self.now,
            deadline: Timestamp::MAX,
            is_nondestructive: false,
            partition: "aws".to_owned(),
            account: "123456789012".to_owned(),
            caller_arn: None,
            shell: SHELL.clone(),
        }
    }

    /// Does what `handle` and `send::all` do.
    pub fn invoke(&mut self, event: Value) -> Result<(), Error> {
        let invocation = self.invocation(event);
        let (request, settings) = (Request::new(&invocation)?, self.settings.clone());
        let account = self.read(&request);
        let mut decision = Decision::new(&account, &settings, &request, &invocation)?;
        let mut outcomes = Outcomes::default();
        if decision.mode() != Mode::Nothing {
            if self.publish(&decision, &mut outcomes) {
                self.save_notes(&account.memory, &mut decision, &mut outcomes);
                decision.add_late_messages(&mut outcomes);
                self.publish(&decision, &mut outcomes);
            }
            if let Some(record) = account.channel.record_after(outcomes.failure.as_ref(), self.now) {
                self.channel = record;
            }
        }
        if decision.mode() == Mode::Changes {
            let open = self.journal.iter().rev().take(2).map(|(day, page)| (*day, page.clone())).collect();
            for (day, subject, entry) in decision.journal(&outcomes, &open) {
                self.journal.entry(day).or_default().extend(item::entry_in(&item::of_entry(day, subject, entry)));
            }
        }
        let (audit, metrics) = decision.finish(outcomes, self.now)?;
        truth::assert_consistent(&audit);
        self.last = Some((audit, metrics));
        Ok(())
    }

    fn publish(&mut self, decision: &Decision, outcomes: &mut Outcomes) -> bool {
        let waiting = &decision.messages[outcomes.published..];
        if !waiting.is_empty() && self.broken.contains(&Call::Publish) {
            outcomes.failure = Some(AwsError::permanent("sns:Publish", "denied"));
            return false;
        }
        self.messages.extend(waiting.iter().cloned());
        outcomes.published += waiting.len();
        true
    }

    fn save_notes(&mut self, read: &Memory, decision: &mut Decision, outcomes: &mut Outcomes) {
        for (subject, notes) in mem::take(&mut decision.notes) {
            match read.record_for(&subject, notes) {
                None => {}
                Some(_) if self.broken.contains(&Call::SaveNotes) => {
                    _ = outcomes.unsaved.insert(subject, table_error())
                }
                Some(record) => {
                    let stored = serde_json::from_str(&json!(record.entries[0]).to_string()).unwrap();
                    self.memory.stored.insert(subject, (stored, "1".to_owned()));
                }
            }
        }
    }

    fn answer<T>(&self, source: Source, value: T) -> Result<T, AwsError> {
        self.failures.get(&source).cloned().map_or(Ok(value), Err)
    }

    /// Does what `read::account` does.
    fn read(&self, request: &Request) -> Account {
        let groups = self.clusters.iter().filter_map(|(name, kops)| Some((name.clone(), kops.desired_nodes?)));
        let mut account = Account::new(Lists {
            policies: self.answer(Source::Dlm, self.dlm.listed()),
            volumes: self.answer(Source::Volumes, self.volumes.clone()),
            snapshots: self.answer(Source::Snapshots, self.snapshots.clone()),
            locks: self.answer(Source::Locks, self.locks.clone()),
            with_control_plane: self.answer(Source::Groups, groups.collect()),
            records: self.answer(Source::Records, self.records.clone()),
        });
        if self.broken.contains(&Call::ReadNotes) {
            account.memory_failure = Some(table_error());
        } else {
            account.memory.stored = self.memory.stored.clone();
        }
        if account.wants_all_policies() {
            account.add_all_policies(Ok(self.dlm.policies.clone()));
        }
        let subscribers = self.answer(Source::Channel, self.subscribers);
        account.channel = Channel::new(&self.settings, subscribers, Ok(self.channel.clone()));
        account.narrow(request);
        if !account.unlisted_snapshots(request.now).is_empty() {
            account.add_unlisted_snapshots(self.answer(Source::Deletions, Vec::new()));
        }

        let wanted = account.wanted(request.now);
        account.state_stores = wanted.state_stores.iter().map(|name| (name.clone(), self.state_store(name))).collect();
        let control_plane = |name: &ClusterName| (name.clone(), self.answer(Source::Nodes, self.control_plane(name)));
        let control_planes = wanted.control_planes.iter().map(control_plane).collect();
        let last_volumes = self.volumes.iter().filter(|one| wanted.last_volumes.contains(&one.id)).cloned().collect();
        account.add_control_planes(wanted, control_planes, Ok(last_volumes));
        for store in account.buckets() {
            account.versioning.insert(store.bucket.to_string(), self.answer(Source::Versioning, self.has_versioning));
        }
        if let Some(replica) = &self.replica {
            account.replicas = account.state_stores.keys().map(|name| (name.clone(), replica(self, name))).collect();
        }
        account
    }

    fn state_store(&self, name: &ClusterName) -> StateStore {
        let searched = self.settings.state_stores.clone();
        match (self.failures.get(&Source::StateStore).cloned(), self.clusters.get(name)) {
            _ if searched.is_empty() => StateStore::default(),
            (Some(error), _) => StateStore {
                searched,
                keys: Keys::Unlisted(error.clone()),
                failure: Some(error),
                ..StateStore::default()
            },
            (None, kops) => StateStore { searched, ..kops.map_or_default(|kops| kops.store.clone()) },
        }
    }
}

/// The event of the daily list.
pub fn scheduled_event() -> Value {
    serde_json::from_str(include_str!("../../../../events/converge/scheduler.json")).unwrap()
}

fn table_error() -> RecordsError {
    AwsError::transient("dynamodb", "503").into()
}

fn next_multiple(after: Timestamp, step: SignedDuration) -> Timestamp {
    Timestamp::from_second((after.as_second() / step.as_secs() + 1) * step.as_secs()).unwrap()
}

//! Sends the alerts. [`crate::changes`] decides what is news.
//!
//! The messages are published before the record is saved. So one may come twice, but is never lost.

use std::collections::BTreeSet;

use etcd_backup_aws::function::Invocation;
use etcd_backup_aws::sns::Alert;
use etcd_backup_aws::{Aws, sns};
use etcd_backup_core::error::Error;
use etcd_backup_core::ids::MemberKey;
use etcd_backup_core::state_store::{BackupStore, Files};
use etcd_backup_records::{ALERTS, Records, RecordsError};
use serde::Deserialize;
use serde_json::Value;

use crate::changes::{AUDITED_EVERY, End, History, Incident};
use crate::cluster::AuditedCluster;
use crate::context::Context;
use crate::finding::{FindingKey, Kind, Severity};
use crate::response::Audit;
use crate::rules::snapshots::latest_snapshot;
use crate::rules::{self, Results};
use crate::{text, unchecked};

/// What an audit sends. It is the field `alert` of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub enum Mode {
    Nothing,
    /// All findings, for the daily list or a person. It has no record, and pages nobody.
    #[default]
    All,
    /// The new findings, and the ends of incidents.
    Changes,
}

impl TryFrom<Value> for Mode {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        match value {
            Value::Bool(false) => Ok(Self::Nothing),
            Value::Bool(true) => Ok(Self::All),
            _ if value == "changes" => Ok(Self::Changes),
            _ => Err(r#"expected true, false or "changes""#),
        }
    }
}

pub struct Sender<'a> {
    pub aws: &'a Aws,
    pub context: &'a Context<'a>,
    pub results: &'a Results,
    pub invocation: &'a Invocation,
}

impl Sender<'_> {
    /// With [`Mode::Changes`], returns the number of new critical findings that it has sent.
    ///
    /// # Errors
    ///
    /// If a message can't be published. The next audit then sends it.
    pub async fn send(&self, mode: Mode, audit: &mut Audit) -> Result<Option<usize>, Error> {
        match mode {
            Mode::Changes => return self.send_changes(audit).await.map(Some),
            // A call that fails temporarily is no finding. If it went on failing, nobody would ever hear of it.
            Mode::All if !audit.findings.is_empty() || unchecked::has_failed_call(self.context) => {
                self.publish(text::alert(audit, &audit.findings, self.invocation), audit).await?;
            }
            Mode::All | Mode::Nothing => {}
        }
        Ok(None)
    }

    /// If the record can't be read or saved, no later audit could confirm a finding. It is then sent at once.
    async fn send_changes(&self, audit: &mut Audit) -> Result<usize, Error> {
        let found = BTreeSet::from_iter(self.results.symptoms.iter().map(FindingKey::of));
        let records = Records::new(self.aws, self.context.settings);
        let mut record = match records.read::<History>(ALERTS).await {
            Ok(record) => record,
            Err(error) => return self.send_unconfirmed(&found, &error, audit).await,
        };
        let mut history = record.entries.pop().unwrap_or_default();
        history.daily = self.context.account.daily_to_record(history.daily, self.context.settings);
        let end = |incident: &Incident| end_of(self.context, self.results, incident);
        let changes = history.add(&found, self.context.now, end, |incident| awaits_backup(self.context, incident));
        let critical = self.send_findings(&changes.new, audit).await?;
        for alert in text::last_alerts(audit, &changes.ended, self.invocation) {
            self.publish(alert, audit).await?;
        }
        let unconfirmed = history.unsent(&found);
        record.entries = vec![history];
        match records.save(&mut record).await {
            // If another audit has saved meanwhile, its record counts.
            Ok(_) => Ok(critical),
            Err(error) => Ok(critical + self.send_unconfirmed(&unconfirmed, &error, audit).await?),
        }
    }

    async fn send_unconfirmed(
        &self,
        keys: &BTreeSet<FindingKey>,
        error: &RecordsError,
        audit: &mut Audit,
    ) -> Result<usize, Error> {
        audit.unchecked.insert(0, format!("Alerts may be repeated, because their record can't be used: {error}"));
        self.send_findings(keys, audit).await
    }

    /// Sends one message with these findings, if there are any. Returns how many are critical.
    async fn send_findings(&self, keys: &BTreeSet<FindingKey>, audit: &mut Audit) -> Result<usize, Error> {
        let mut symptoms = self.results.symptoms.clone();
        symptoms.retain(|symptom| keys.contains(&FindingKey::of(symptom)));
        let findings = rules::joined(&symptoms, &self.results.verdicts);
        if !findings.is_empty() {
            self.publish(text::alert(audit, &findings, self.invocation), audit).await?;
        }
        Ok(findings.iter().filter(|finding| finding.severity == Severity::Critical).count())
    }

    async fn publish(&self, alert: Alert, audit: &mut Audit) -> Result<(), Error> {
        if let Some(topic_arn) = &self.context.settings.alert_topic_arn {
            sns::publish(self.aws, topic_arn, &alert).await?;
            audit.alerted = true;
        }
        Ok(())
    }
}

/// How this audit sees an incident end, if it does.
fn end_of(context: &Context, results: &Results, incident: &Incident) -> Option<End> {
    // A cluster may lack a finding because the account has one that explains it, such as a disabled DLM policy.
    let is_account_ok = !results.has_critical(None) && unchecked::of_account(context).is_empty();
    let Some(name) = &incident.cluster else {
        return is_account_ok.then_some(End::Resolved);
    };
    let has_critical = results.has_critical(Some(name));
    let has_loss = results.symptoms.iter().any(|one| one.is_data_loss && one.cluster.as_ref() == Some(name));
    match context.clusters.get(name) {
        _ if context.accepted_at(name) >= Some(incident.since) && !has_loss => Some(End::Accepted),
        Some(cluster) => {
            let is_restorable = results.verdicts[name].is_restorable() == Some(true);
            let has_doubt = !unchecked::of_cluster(context, results, cluster).is_empty()
                || state_store_may_hide(cluster, incident)
                || awaits_snapshot(context, cluster, incident);
            (is_account_ok && is_restorable && cluster.is_running() && !has_critical && !has_doubt)
                .then_some(End::Resolved)
        }
        None if context.off.contains(name) => Some(End::Excluded),
        // An unlisted cluster was deleted days ago, or only the records show it and they couldn't be read.
        None => (context.account.records_failure.is_none() && !has_critical).then_some(End::Deleted),
    }
}

/// Whether an incident may only seem to be over, because the state store wasn't read.
///
/// A denial or a `backupStore` that the functions may not read can last for ever. If each of them prevented RESOLVED,
/// no incident of the cluster would ever end. The message names what wasn't checked.
fn state_store_may_hide(cluster: &AuditedCluster, incident: &Incident) -> bool {
    let store = &cluster.state_store;
    let needs_state_store = |kind: &Kind| match kind {
        Kind::BackupsStopped | Kind::StateStoreUnsafe => true,
        // Until the next check, only a control file shows that etcd was emptied.
        Kind::NotRestorable => cluster.check().is_none_or(|check| check.began_at < incident.since),
        _ => false,
    };
    let is_unreadable = matches!(store.files(), Files::Unknown(Some(_)));
    store.errors().any(|error| error.is_transient) || is_unreadable && incident.findings.keys().any(needs_state_store)
}

/// Whether `snapshot_missing` has paged, and a member of `main` still lacks a snapshot.
///
/// A new policy or a restore ends the finding until the next run, even if DLM is dead.
/// Test: `test_a_new_policy_is_only_resolved_by_its_snapshots`.
fn awaits_snapshot(context: &Context, cluster: &AuditedCluster, incident: &Incident) -> bool {
    // A later time of day in the schedule makes yesterday's run the due one. Snapshots from before the missed run must
    // not count for it. Test: `test_another_start_time_resolves_nothing`.
    let may_be_rescheduled = context.daily_since.is_none_or(|since| since >= incident.since);
    let needed_since = if may_be_rescheduled { context.due_run.max(incident.since) } else { context.due_run };
    let lacks_snapshot =
        |key: &MemberKey| key.is_main() && latest_snapshot(cluster, key).is_none_or(|at| at < needed_since);
    incident.findings.contains_key(&Kind::SnapshotMissing) && cluster.etcd.volumes.keys().any(lacks_snapshot)
}

/// Whether RESOLVED waits for new backups of kops, because members were removed.
///
/// Nothing else shows that etcd has a quorum without them.
/// Test: `test_an_outage_is_not_resolved_because_the_spec_shrinks`.
fn awaits_backup(context: &Context, incident: &Incident) -> bool {
    let Some(cluster) = incident.cluster.as_ref().and_then(|name| context.clusters.get(name)) else {
        return false;
    };
    let lacks_backup = |store: &BackupStore| {
        // With a longer interval, the backups of the other etcd clusters may never coincide with that of `main`.
        let interval = store.backup_interval.filter(|_| !store.etcd_cluster.is_main());
        let age_max = interval.unwrap_or_default().max(AUDITED_EVERY);
        store.newest_backup(context.now).is_none_or(|backup| context.now.duration_since(backup.at) > age_max)
    };
    incident.end == Some(End::Resolved)
        && cluster.etcd.volumes.keys().any(|key| key.is_main() && cluster.health.is_removed(key))
        && cluster.state_store.backup_stores.iter().any(lacks_backup)
}

//! The rules about kops's state store.

use etcd_backup_core::advice::advice;
use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::format::utc;
use etcd_backup_core::restore::{Action, Check, Event};
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state_store::{BackupStore, COMMAND_WAITS, CREATED, Risk, SPEC};
use itertools::Itertools;

use super::rule::{Open, Rule};
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::{Cause, FindingKey};
use crate::model::finding::Finding;
use crate::model::kind::Kind;
use crate::model::source::Source::{Keys, Records, Spec, StateStore, Versioning, Volumes};
use crate::track::Context;

pub fn rules() -> Vec<Rule> {
    vec![
        Rule::of_cluster(Kind::StateStoreUnsafe, &[], nodes_cannot_boot)
            .or_kind(Kind::NotRestorable)
            .owning(|key| key.place.is_none() && matches!(key.cause, Some(Cause::Files(_) | Cause::NoBucket)))
            .cleared_with(&[StateStore, Keys])
            .hidden_if(|open| open.cluster.deletion().is_some()),
        Rule::of_cluster(Kind::StateStoreUnsafe, &[Records], keysets_missing)
            .owning(|key| matches!(key.cause, Some(Cause::Keyset(_))))
            .cleared_with(&[StateStore, Keys])
            .hidden_if(is_keyset_unknown),
        Rule::of_cluster(Kind::StateStoreUnsafe, &[], backups_elsewhere)
            .owning(|key| key.cause == Some(Cause::BackupsElsewhere))
            .cleared_with(&[StateStore, Spec]),
        Rule::of_cluster(Kind::StateStoreUnsafe, &[], backup_stores_unsafe)
            .owning(|key| key.place.is_some())
            .cleared_with(&[StateStore, Spec, Volumes])
            .hidden_if(|open| open.cluster.health.lacks_data() || may_be_applied(open)),
        Rule::of_cluster(Kind::StateStoreUnsafe, &[Volumes, Records], set_back)
            .owning(|key| key.cause == Some(Cause::SetBack)),
        Rule::of_all(Kind::StateStoreUnsafe, &[], bucket_unversioned)
            .owning(|key| !key.is_critical() && matches!(key.cause, Some(Cause::Bucket(_))))
            .cleared_with(&[Versioning, StateStore]),
        Rule::of_cluster(Kind::BackupsStopped, &[Volumes], backups_stopped)
            .cleared_with(&[StateStore, Spec])
            .hidden_if(has_no_new_backup)
            .until_cluster_is_back(),
    ]
}

/// The advice for these kinds is safe while a file is missing in the state store.
const SAFE_ADVICE: [Kind; 10] = [
    Kind::BackupsStopped,
    Kind::StateStoreUnsafe,
    Kind::SnapshotMissing,
    Kind::VolumeNotTargeted,
    Kind::VolumeWouldBeDeleted,
    Kind::EtcdWarning,
    Kind::RetentionWrong,
    Kind::LockFailed,
    Kind::SnapshotTagWrong,
    Kind::VolumeTagWrong,
];

/// Replaces all advice that isn't known to be safe.
///
/// While a file is missing in the state store, kops, Terraform or new control-plane nodes may empty a healthy etcd.
/// Test: `nothing_else_may_be_done_while_the_state_store_is_unsafe`.
pub fn hold_back_advice(context: &Context, finding: &mut Finding) {
    // A cluster with protokube only gets these files from the upgrade that its warning advises.
    let advises_upgrade = finding.kind == Kind::NotRestorable && finding.cause == Some(Cause::Protokube);
    if !SAFE_ADVICE.contains(&finding.kind)
        && !advises_upgrade
        && let Some(name) = &finding.cluster
        && let Some(cluster) = context.clusters.get(name)
    {
        let why = if !cluster.store_problems(context.now).is_empty() {
            "anything else could empty etcd"
        } else if cluster.missing_keysets().is_some() {
            "new control-plane nodes may not boot"
        } else {
            return;
        };
        finding.next_step = advice!("First solve state_store_unsafe of {name}, because {why}. Then ask again:")
            .command(context.shell.audit(Some(name)));
    }
}

fn nodes_cannot_boot(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let problem = cluster.state_store.check_boot().err().filter(|_| cluster.deletion().is_none())?;
    let message = problem.text(&cluster.name, context.shell);
    let finding = if cluster.state_store.failure.is_some() {
        // The bucket doesn't exist, so this probably isn't the cluster's state store.
        Finding::critical(Kind::NotRestorable, message, "").with_shared_cause(Cause::NoBucket)
    } else {
        let audit = context.shell.audit(Some(&cluster.name));
        let next_step = advice!("Replace no control-plane node until that is solved. Then check again:").command(audit);
        Finding::critical(Kind::StateStoreUnsafe, message, next_step)
            .with_cause(Cause::Files(<&str>::from(&problem).to_owned()))
    };
    Some(finding.obstacle_if(true))
}

fn keysets_missing(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let missing = cluster.missing_keysets()?;
    // `accept` would otherwise be about the cluster's data.
    let is_sound = |check: &Check| check.outcome.is_ok() && cluster.loss.is_none();
    let is_known = cluster.records?.accepted.as_ref().is_none_or(|accepted| !accepted.is_unreadable);
    let may_accept = cluster.check().is_some_and(is_sound)
        && is_known
        && !cluster.health.lacks_data()
        && !cluster.is_restoring()
        && missing.clone().acceptable().is_some();
    let next_step =
        advice!("Replace no control-plane node of {} until that is solved. Then check again:", cluster.name)
            .command(context.shell.audit(Some(&cluster.name)))
            .then(may_accept.then(|| context.shell.offer_accept(&cluster.name)));
    let finding = Finding::critical(Kind::StateStoreUnsafe, missing.text(), next_step);
    let key = |name| FindingKey::new(finding.kind, finding.severity, Cause::Keyset(name));
    Some(Finding { events: missing.all().cloned().map(key).collect(), ..finding }.obstacle_if(true))
}

fn is_keyset_unknown(Open { cluster, key, .. }: &Open) -> bool {
    let store = &cluster.state_store;
    store.check_boot().is_err()
        || matches!(&key.cause, Some(Cause::Keyset(name)) if store.keys.listed().is_some() && !store.keys.show(name))
}

fn backups_elsewhere(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let message = format!(
        "A restore of {} can only use its snapshots, and nobody checks its control files or notices if kops stops \
         making backups.",
        cluster.name
    );
    let next_step = cluster.state_store.backups_elsewhere()?.text(context.shell);
    Some(Finding::warning(Kind::StateStoreUnsafe, message, next_step).with_cause(Cause::BackupsElsewhere))
}

fn backup_stores_unsafe(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    // nodes_cannot_boot reports a state store that has nothing of the cluster.
    if cluster.state_store.check_boot().is_err() && cluster.state_store.found_in.is_empty() {
        return Vec::new();
    }
    let problems = cluster.store_problems(context.now);
    let findings = problems.iter().map(|problem| {
        let finding = Finding::critical(Kind::StateStoreUnsafe, problem.message(), problem.next_step(context.shell))
            .obstacle_if(problem.risk() == Risk::AnyTime)
            .of_etcd_cluster(&problem.etcd_cluster);
        match problem.bucket_with_rule() {
            Some(bucket) => finding.with_shared_cause(Cause::Bucket(bucket.to_owned())),
            None => finding.with_cause(Cause::Files(problem.cause().to_owned())),
        }
    });
    findings.collect()
}

/// Whether a finding is about a command that is gone, and no backup shows yet that etcd-manager hasn't applied it.
fn may_be_applied(Open { context, cluster, key, .. }: &Open) -> bool {
    matches!(&key.cause, Some(Cause::Files(cause)) if cause == COMMAND_WAITS)
        && (cluster.command().is_some() || !context.sources.has_all(&None, &[Records]))
}

fn set_back(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let (name, last) = (&cluster.name, cluster.command()?.set_back_after.as_ref()?);
    let message = format!(
        "etcd of {name} was set back, because etcd-manager has applied the command that waited. The last backup from \
         before was {}, from {}.",
        last.id,
        utc(last.at)
    );
    // kops thins out its backups after an hour.
    let is_left = cluster.has_unlisted_backups || cluster.backups.iter().any(|one| one.id == last.id);
    let (backup, at) = if is_left { (Some(last.id.clone()), None) } else { (None, Some(last.at)) };
    let plan = Event { backup, at, ..Event::new(Action::Plan, name) };
    let next_step = advice!(
        "A restore to that time brings the undone changes back, and loses all later ones. This shows the plan:"
    )
    .command(plan.command(context.shell))
    .then(context.shell.offer_accept(name));
    Some(Finding::critical(Kind::StateStoreUnsafe, message, next_step).with_cause(Cause::SetBack))
}

/// kops makes no backups while etcd has no quorum. If all volumes are attached, nothing else shows that.
pub fn backups_stopped(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    let mut findings = Vec::new();
    for store in active_stores(context, cluster).filter(|store| cluster.is_silent(&store.etcd_cluster, context.now)) {
        let (name, etcd_cluster) = (&cluster.name, &store.etcd_cluster);
        let newest = store.newest_backup(context.now).map(|backup| backup.at);
        let newest =
            newest.map_or("The state store has none".to_owned(), |at| format!("The newest is from {}", utc(at)));
        let message = format!(
            "kops has stopped making backups of {etcd_cluster} of {name}, as it does while etcd has no quorum. {newest}."
        );
        let log = ShellCommand::new("kubectl --namespace kube-system logs --tail -1 --selector")
            .arg(format!("k8s-app=etcd-manager-{etcd_cluster}"))
            .words("| grep backup");
        let next_step = advice!("Read the log of etcd-manager. If kubectl gets no answer, etcd is down:").command(log);
        let finding = Finding::critical(Kind::BackupsStopped, message, next_step);
        findings.push(finding.with_cause(Cause::Overdue).of_etcd_cluster(etcd_cluster));
    }
    findings
}

/// Whether kops has made no backup since it was found to have stopped.
fn has_no_new_backup(Open { context, cluster, key, since, .. }: &Open) -> bool {
    let is_used = |store: &&BackupStore| cluster.health.etcd_clusters().contains(&store.etcd_cluster);
    let mut own =
        cluster.state_store.backup_stores.iter().filter(|store| key.is_at(&store.etcd_cluster)).filter(is_used);
    own.any(|store| store.newest_backup(context.now).is_none_or(|it| it.at + CLOCK_SKEW_MAX * 2 < *since))
}

/// The backup stores that should get backups. For the others, a finding or a restore explains why they get none.
pub fn active_stores<'a>(context: &Context, cluster: &'a AuditedCluster) -> impl Iterator<Item = &'a BackupStore> {
    let health = &cluster.health;
    let may_run = (!health.state().is_down() || cluster.is_starting(context.now)) && !cluster.is_restoring();
    let running = health.etcd_clusters().filter(move |name| may_run && !health.needs_restore(name));
    let stores = running.filter_map(|name| cluster.state_store.backup_store(name));
    stores.filter(|store| store.files.contains(CREATED) && store.files.contains(SPEC))
}

fn bucket_unversioned(context: &Context) -> Vec<Finding> {
    let unversioned = context.account.versioning.iter().filter(|(_, keeps_versions)| **keeps_versions == Ok(false));
    let findings = unversioned.map(|(bucket, _)| {
        let message = format!(
            "The state store's bucket {bucket} has no versioning, so kops delete cluster would delete a cluster's \
             private keys for good."
        );
        let enable = context.shell.s3("s3api put-bucket-versioning").option("--bucket", bucket);
        let next_step =
            advice!("Enable versioning:").command(enable.words("--versioning-configuration Status=Enabled"));
        let finding =
            Finding::warning(Kind::StateStoreUnsafe, message, next_step).with_cause(Cause::Bucket(bucket.clone()));
        let users = context
            .clusters
            .values()
            .filter(|cluster| cluster.state_store.found_in.iter().any(|store| store.bucket == *bucket));
        match users.exactly_one() {
            Ok(only) => finding.of_cluster(&only.name),
            Err(_) => finding,
        }
    });
    findings.collect()
}

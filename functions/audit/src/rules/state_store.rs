//! The rules about kops's state store.

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::format::utc;
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_core::state_store::{BackupStore, CREATED, Risk, SPEC};
use itertools::{Itertools, chain};

use super::apply::to_clusters;
use crate::facts::cluster::AuditedCluster;
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::model::key::FindingKey;
use crate::model::kind::Severity;
use crate::track::Context;

pub fn findings(context: &Context) -> Vec<Finding> {
    Vec::from_iter(chain!(
        to_clusters(context, nodes_cannot_boot),
        to_clusters(context, keysets_missing),
        to_clusters(context, backups_elsewhere),
        to_clusters(context, backup_stores_unsafe),
        to_clusters(context, set_back),
        bucket_unversioned(context),
        to_clusters(context, backups_stopped)
    ))
}

/// Replaces all advice that isn't known to be safe.
///
/// While a file is missing in the state store, kops, Terraform or new control-plane nodes may empty a healthy etcd.
/// Test: `nothing_else_may_be_done_while_the_state_store_is_unsafe`.
pub fn hold_back_advice(context: &Context, finding: &mut Finding) {
    if !finding.cause.has_safe_advice()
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
        Finding::critical(Cause::NoBucket, message, "")
    } else {
        let audit = context.shell.audit(Some(&cluster.name));
        let is_moving = cluster.state_store.found_in.len() > 1;
        let caution = (!is_moving).then_some("Replace no control-plane node until that is solved.");
        let next_step = Advice::default().and(caution).and("Then check again:").command(audit);
        Finding::critical(Cause::NodesCannotBoot(<&str>::from(&problem).to_owned()), message, next_step)
    };
    Some(finding.obstacle_if(true))
}

fn keysets_missing(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let missing = cluster.missing_keysets()?;
    let may_accept = cluster.has_accepted_data() && missing.clone().acceptable().is_some();
    let next_step =
        advice!("Replace no control-plane node of {} until that is solved. Then check again:", cluster.name)
            .command(context.shell.audit(Some(&cluster.name)))
            .then(may_accept.then(|| context.shell.offer_accept(&cluster.name)));
    let events =
        missing.all().map(|name| FindingKey::new(Cause::Keyset(name.clone()), Severity::Critical)).collect_vec();
    let finding = Finding::critical(events.first()?.cause.clone(), missing.text(), next_step);
    Some(Finding { events, ..finding }.obstacle_if(true))
}

fn backups_elsewhere(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let message = format!(
        "A restore of {} can only use its snapshots, and nobody checks its control files or notices if kops stops \
         making backups.",
        cluster.name
    );
    let next_step = cluster.state_store.backups_elsewhere()?.text(context.shell);
    Some(Finding::warning(Cause::BackupsElsewhere, message, next_step))
}

fn backup_stores_unsafe(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    // nodes_cannot_boot reports a state store that has nothing of the cluster.
    if cluster.state_store.check_boot().is_err() && cluster.state_store.found_in.is_empty() {
        return Vec::new();
    }
    let problems = cluster.store_problems(context.now);
    let findings = problems.iter().map(|problem| {
        let cause = match problem.bucket_with_rule() {
            Some(bucket) => Cause::LifecycleRule(bucket.to_owned()),
            None => Cause::BackupStoreFiles(problem.cause().to_owned()),
        };
        Finding::critical(cause, problem.message(), problem.next_step(context.shell))
            .obstacle_if(problem.risk() == Risk::AnyTime)
            .of_etcd_cluster(&problem.etcd_cluster)
    });
    findings.collect()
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
    Some(Finding::critical(Cause::SetBack, message, next_step))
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
        let finding = Finding::critical(Cause::BackupsStopped, message, next_step);
        findings.push(finding.of_etcd_cluster(etcd_cluster));
    }
    findings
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
        let finding = Finding::warning(Cause::Unversioned(bucket.clone()), message, next_step);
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

//! The checks of kops's state store.

use etcd_backup_core::state_store::Risk;
use itertools::Itertools;

use crate::cluster::{ClusterBackups, Loss};
use crate::context::Context;
use crate::finding::{Finding, Kind};

/// The advice for these kinds is safe while a file is missing in the state store.
const SAFE_ADVICE: [Kind; 9] = [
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
pub fn hold_back_advice(context: &Context, finding: &mut Finding) {
    if !SAFE_ADVICE.contains(&finding.kind)
        && let Some(name) = &finding.cluster
        && let Some(cluster) = context.clusters.get(name)
        && let problems = cluster.store_problems(context.now)
        && problems.iter().any(|found| found.risk() != Risk::None)
    {
        finding.next_step = format!(
            "First solve state_store_unsafe of {name}, because anything else could empty etcd. Then ask again:\n{}",
            context.shell.audit(Some(name))
        );
    }
}

pub fn state_store_unsafe(context: &Context, cluster: &ClusterBackups) -> Vec<Finding> {
    let name = &cluster.name;
    let store = &cluster.state_store;
    let mut findings = Vec::new();
    if let Err(problem) = store.check_boot()
        && store.failure.is_none()
        && !cluster.etcd.volumes.is_empty()
    {
        let message = problem.text(name, context.shell);
        let next_step = format!(
            "Solve the problem above before anybody replaces a control-plane node of {name}, and ask again:\n{}",
            context.shell.audit(Some(name))
        );
        findings.push(Finding::critical(Kind::StateStoreUnsafe, message, next_step));
        if store.found_in.is_empty() {
            return findings;
        }
    }
    let losses = cluster.losses();
    for problem in cluster.store_problems(context.now) {
        // Without a quorum, etcd-manager makes no backups.
        let is_down = |loss: &Loss| loss.etcd_cluster == problem.etcd_cluster && !loss.has_quorum;
        if problem.risk() != Risk::None || !losses.iter().any(is_down) {
            let next_step = problem.next_step(context.shell);
            let finding = Finding::critical(Kind::StateStoreUnsafe, problem.message(), next_step);
            let finding = match problem.bucket_with_rule() {
                Some(bucket) => finding.shared(bucket, ""),
                None => finding.with_cause(problem.cause()),
            };
            findings.push(finding.of_etcd_cluster(&problem.etcd_cluster));
        }
    }
    findings
}

pub fn bucket_unversioned(context: &Context) -> Vec<Finding> {
    let findings = context.unversioned.iter().map(|bucket| {
        let message = format!(
            "The state store's bucket {bucket} has no versioning. kops delete cluster deletes a cluster's private \
             keys, its spec and kops's backups. Snapshots would bring its data back, but without the old keys, everybody \
             needs new credentials, and encrypted Secrets can't be read."
        );
        let enable = context.shell.s3("s3api put-bucket-versioning").option("--bucket", bucket);
        let next_step = format!(
            "Let the bucket keep old versions. They cost money until a lifecycle rule with NoncurrentVersionExpiration \
             deletes them:\n{}",
            enable.words("--versioning-configuration Status=Enabled")
        );
        let finding = Finding::warning(Kind::StateStoreUnsafe, message, next_step);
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

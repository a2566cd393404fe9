//! The checks of kops's state store.

use etcd_backup_core::advice::advice;
use etcd_backup_core::state_store::{Risk, StateStoreWarning};
use itertools::Itertools;

use crate::cluster::AuditedCluster;
use crate::context::Context;
use crate::finding::{Finding, Kind};
use crate::verdict::check_again;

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
        finding.next_step = advice!(
            "First solve state_store_unsafe of {name}, because anything else could empty etcd. Then ask again:"
        )
        .command(context.shell.audit(Some(name)));
    }
}

pub fn nodes_cannot_boot(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let problem = cluster.state_store.check_boot().err().filter(|_| cluster.deletion().is_none())?;
    let message = problem.text(&cluster.name, context.shell);
    let finding = if cluster.state_store.failure.is_some() {
        // The bucket doesn't exist, so this probably isn't the cluster's state store.
        Finding::critical(Kind::NotRestorable, message, "").with_cause("bucket")
    } else {
        let audit = context.shell.audit(Some(&cluster.name));
        let next_step = advice!("Replace no control-plane node until that is solved. Then check again:").command(audit);
        Finding::critical(Kind::StateStoreUnsafe, message, next_step)
    };
    Some(finding.obstacle_if(true))
}

pub fn state_store_unreadable(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    let store = &cluster.state_store;
    let mut errors = store.failure.iter().chain(store.warnings.iter().filter_map(StateStoreWarning::aws_error));
    let error = errors.find(|error| !error.is_transient && !error.is("NoSuchBucket"))?;
    let message = format!(
        "The state store of {} can't be read, so its control files and kops's backups aren't checked:\n{error}",
        cluster.name
    );
    let finding = Finding::warning(Kind::StateStoreUnsafe, message, check_again(context, cluster));
    Some(finding.with_cause(error.operation.as_str()))
}

pub fn backup_stores_unsafe(context: &Context, cluster: &AuditedCluster) -> Vec<Finding> {
    // nodes_cannot_boot reports a state store that has nothing of the cluster.
    if cluster.state_store.check_boot().is_err() && cluster.state_store.found_in.is_empty() {
        return Vec::new();
    }
    let problems = cluster.store_problems(context.now);
    // Without its volumes, etcd-manager makes no backups.
    let lacks_volumes = |name| {
        cluster.health.needs_restore(name) && cluster.health.members(name).iter().any(|member| member.volume.is_none())
    };
    let problems = problems.iter().filter(|problem| {
        problem.risk() != Risk::None || !(lacks_volumes(&problem.etcd_cluster) || cluster.is_restoring())
    });
    let findings = problems.map(|problem| {
        let cause = problem.bucket_with_rule().map_or(format!("{} {}", cluster.name, problem.cause()), str::to_owned);
        Finding::critical(Kind::StateStoreUnsafe, problem.message(), problem.next_step(context.shell))
            .with_cause(cause)
            .obstacle_if(problem.risk() == Risk::AnyTime)
            .of_etcd_cluster(&problem.etcd_cluster)
    });
    findings.collect()
}

pub fn bucket_unversioned(context: &Context) -> Vec<Finding> {
    let unversioned = context.account.versioning.iter().filter(|(_, keeps_versions)| **keeps_versions == Ok(false));
    let findings = unversioned.map(|(bucket, _)| {
        let message = format!(
            "The state store's bucket {bucket} has no versioning, so kops delete cluster would delete a cluster's \
             private keys for good."
        );
        let enable = context.shell.s3("s3api put-bucket-versioning").option("--bucket", bucket);
        let next_step =
            advice!("Enable versioning:").command(enable.words("--versioning-configuration Status=Enabled"));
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

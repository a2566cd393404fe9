//! The rule about backups that go on, but have no good new data. Missing backups have their own rules.

use etcd_backup_core::advice::advice;
use etcd_backup_core::format::utc;
use etcd_backup_core::ids::MAIN;
use itertools::chain;
use jiff::SignedDuration;

use super::apply::to_clusters;
use super::state_store::backups_stopped;
use crate::facts::cluster::{AuditedCluster, BACKUP_INTERVAL};
use crate::model::cause::Cause;
use crate::model::finding::Finding;
use crate::track::Context;

/// The good data may always be this old.
pub const AGE_ALLOWED: SignedDuration = SignedDuration::from_hours(3);

pub fn findings(context: &Context) -> Vec<Finding> {
    to_clusters(context, no_good_new_backups)
}

fn no_good_new_backups(context: &Context, cluster: &AuditedCluster) -> Option<Finding> {
    // A refused check and a loss have their own findings.
    cluster.check()?.is_restorable().filter(|is_restorable| *is_restorable && cluster.loss.is_none())?;
    let (bad, good_at) = (cluster.bad_new_backup()?, cluster.data.good_at?);
    let created_at = cluster.etcd.volumes_of_main().map(|volume| volume.created).min();
    let since = chain!([good_at], cluster.stopped_at(), cluster.restored_at(), created_at).max()?;
    let of_kops = cluster.state_store.backup_store(&MAIN.into()).filter(|store| store.backups().next().is_some());
    let of_kops = of_kops.map(|store| store.backup_interval.unwrap_or_default().max(BACKUP_INTERVAL));
    let of_dlm = chain!(&context.schedules, [&context.daily]).map(|schedule| schedule.interval());
    let age_max = AGE_ALLOWED.max(chain!(of_kops, of_dlm).min()?.saturating_mul(3)) + cluster.data.read_interval;
    if context.now.duration_since(since) <= age_max || !backups_stopped(context, cluster).is_empty() {
        return None;
    }
    let why = if cluster.data.damaged.as_ref() == Some(bad) {
        "is damaged or can't be read"
    } else {
        "has old data, as if etcd were down"
    };
    let message = format!(
        "The newest good data of {} is from {}, so a restore would lose all changes since. The backup {} from {} {why}.",
        cluster.name,
        utc(good_at),
        bad.id,
        utc(bad.at)
    );
    let next_step = advice!("If kubectl gets no answer, etcd is down. To see what is wrong with each backup:")
        .command(context.shell.etcd_backup("list", &cluster.name));
    Some(Finding::critical(Cause::OldData, message, next_step).shown_at(bad.at))
}

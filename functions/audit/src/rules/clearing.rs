//! Decides whether a finding that was sent is over, if no rule has found it again.

use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::state_store::{BackupStore, COMMAND_WAITS};
use itertools::Itertools;

use super::old_data::AGE_ALLOWED;
use crate::facts::cluster::AuditedCluster;
use crate::memory::history::{Sent, Status};
use crate::model::Subject;
use crate::model::cause::{Cause, of_verdict};
use crate::model::key::FindingKey;
use crate::model::source::Source::{Dlm, Records};
use crate::track::Context;

/// `audited` has the subject if it is an audited cluster, with the verdict of this audit.
pub fn status(
    context: &Context,
    subject: &Subject,
    audited: Option<(&AuditedCluster, Option<bool>)>,
    sent: &Sent,
) -> Status {
    let needs = sent.key.cause.needs(subject.is_some());
    let has_sources = [needs.to_fire, needs.to_clear].iter().all(|sources| context.sources.has_all(subject, sources));
    match audited {
        Some((cluster, _)) if lasts(context, cluster, &sent.key) => Status::Firing,
        Some((cluster, is_restorable)) if is_hidden(context, cluster, is_restorable, sent) => Status::Unknown,
        _ if has_sources => Status::Clear,
        _ => Status::Unknown,
    }
}

/// Whether a member still waits for a snapshot, even if it has no volume or another finding says why.
fn lasts(context: &Context, cluster: &AuditedCluster, key: &FindingKey) -> bool {
    matches!(key.cause.known(), Cause::SnapshotOverdue | Cause::HourlyRunsStopped | Cause::SnapshotPending)
        && context.tracked(cluster).deadlines.iter().any(|(member, deadline)| {
            let is_meant = key.is_at(member) && (member.is_main() || !key.is_critical());
            is_meant && (deadline.is_passed || deadline.has_stopped && !key.is_critical())
        })
}

/// Whether the silence of the rules proves nothing, although they have all sources.
fn is_hidden(context: &Context, cluster: &AuditedCluster, is_restorable: Option<bool>, sent: &Sent) -> bool {
    use Cause::*;
    let (Sent { key, since, .. }, store) = (sent, &cluster.state_store);
    let mut deadlines = context.tracked(cluster).deadlines.iter();
    match key.cause.known() {
        // No audit has read the source since, if only because it has lacked another one.
        Blind(source) => {
            let mut known = context.sources.known(&Some(cluster.name.clone())).iter();
            known.any(|known| known.lacking_since.is_some() && known.source == *source)
        }
        // The backup that showed a loss may be gone. So it needs a restore, or good data that is later than its alert.
        DataLoss { .. }
            if cluster.data.good_at.max(cluster.restored_at()).max(cluster.etcd.restored_at()) < Some(*since) =>
        {
            true
        }
        // A critical finding needs a yes. An obstacle, or another cause, may have taken its place.
        of_verdict!() => is_restorable.is_none_or(|is_restorable| !is_restorable && key.is_critical()),
        // Only new good data ends it.
        OldData => cluster.data.good_at < Some(*since - AGE_ALLOWED),
        // While its new nodes start, no other finding says that a cluster is down.
        RestoreUnfinished | RestoresUnreadable => cluster.health.state().is_down() && !cluster.is_stopped,
        // Wrong tags are critical while they hide a snapshot. Without a working policy, there is none to hide.
        VolumeTags(_) | TwoMembers | SnapshotTags(_) => {
            key.is_critical()
                && (context.is_dlm_stopped || !context.account.has(Dlm))
                && deadlines.any(|(member, deadline)| member.is_main() && deadline.is_late(context.now))
        }
        // The rule waits until a gap has ended.
        Deletion(_) | MissedRun(_) | ManyMissedRuns(_) => {
            !key.is_critical() && deadlines.any(|(_, deadline)| deadline.is_reported(context.now))
        }
        NoBucket | NodesCannotBoot(_) => cluster.deletion().is_some(),
        Keyset(name) => store.check_boot().is_err() || store.keys.listed().is_some() && !store.keys.show(name),
        // The command is gone, and no backup shows yet that etcd-manager hasn't applied it.
        BackupStoreFiles(name)
            if name == COMMAND_WAITS
                && (cluster.command().is_some() || !context.sources.has_all(&None, &[Records])) =>
        {
            true
        }
        BackupStoreFiles(_) | LifecycleRule(_) => cluster.health.lacks_data(),
        // kops has made no backup since.
        BackupsStopped => {
            let is_used = |store: &&BackupStore| cluster.health.etcd_clusters().contains(&store.etcd_cluster);
            let mut own = store.backup_stores.iter().filter(|store| key.is_at(&store.etcd_cluster)).filter(is_used);
            own.any(|store| store.newest_backup(context.now).is_none_or(|it| it.at + CLOCK_SKEW_MAX * 2 < *since))
        }
        // Their rules see the fault whenever they have their sources. Some also wait for `Cause::needs_cluster_back`.
        Like(_)
        | DlmDenied
        | NoCluster
        | NoSubscriber
        | TooManyClusters
        | AllVolumesLost
        | AllVolumesBlank
        | ClusterDeleted
        | LostWithoutBackup
        | EtcdClusterLost { .. }
        | MemberLost { .. }
        | NewEtcdLacksVolumes
        | DeletedWithNode
        | SeveralVolumes
        | NoEtcdTag
        | NoTargetTag
        | TagLimit
        | TagStopsDlm(_)
        | UnknownVolume
        | SnapshotOverdue
        | HourlyRunsStopped
        | SnapshotPending
        | Orphans
        | Surplus(_)
        | NotLocked
        | Consent(_)
        | NoPolicy
        | NoRoom(_)
        | OtherPolicies(_)
        | ShortAge(..)
        | TooShortForLocks
        | AcceptedUnreadable
        | DrillFailed
        | DrillLeftovers
        | CorruptAlarm
        | EtcdDown
        | EtcdFull
        | EtcdVersion
        | KopsBackupsDamaged
        | ListedMembers(_)
        | MemberCutOff
        | NeverRun
        | Quota
        | VolumeFull
        | WrongData
        | BackupsElsewhere
        | KopsDaysDeleted(_)
        | KopsDaysExpireEarly
        | KopsRetentionLowered(_)
        | WouldBeHeld(_)
        | SetBack
        | StateStoreDenied(_)
        | Unversioned(_)
        | ReplicaBehind
        | ReplicaIncomplete
        | ReplicaMisnamed
        | ReplicaPolicy
        | ReplicaUnreadable => false,
    }
}

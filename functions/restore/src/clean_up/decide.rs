//! Decides which root snapshots the clean-up may delete.

use std::collections::HashSet;

use etcd_backup_backups::prune::{Item, Leftovers, PruneReason, Resource};
use etcd_backup_core::cluster::tags::{INSTANCE_GROUP, NAME, OURS};
use etcd_backup_core::cluster::{Cluster, Snapshot, Volume};
use etcd_backup_core::dlm::{HOURLY_SCHEDULE_NAME, Policy, SCHEDULE_NAME};
use etcd_backup_core::ids::{ClusterName, SnapshotId};
use etcd_backup_core::restore::{Keysets, Problem};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::{StateStore, StateStoreError};
use jiff::Timestamp;

/// The EBS CSI driver adds this tag to the disk of each pod.
const OF_CSI_DRIVER: &str = "ebs.csi.aws.com/cluster";

/// The expired root snapshots of the nodes that were replaced since the cluster got its present `volumes`.
pub fn expired<'a>(
    leftovers: &'a Leftovers,
    cluster: &ClusterName,
    volumes: &[Volume],
    settings: &Settings,
    now: Timestamp,
) -> Vec<&'a Snapshot> {
    let created_at = Cluster::find(cluster, volumes, []).volumes_of_main().map(|volume| volume.created).min();
    let mut expired = expired_roots(leftovers, cluster, settings, now);
    expired.retain(|snapshot| Some(snapshot.started) > created_at);
    expired
}

/// Those of the snapshots that were taken since the state store has its present keys.
///
/// # Errors
///
/// If a key is missing, or may be. Any snapshot may then have its last copy.
pub fn with_present_keys<'a>(
    mut snapshots: Vec<&'a Snapshot>,
    store: &StateStore,
    expected: &Keysets,
) -> Result<Vec<&'a Snapshot>, Problem> {
    if let Some(error) = store.encryption_config_error() {
        return Err(error.clone().into());
    }
    store.check_boot()?;
    if let Some(missing) = expected.missing(&store.keys) {
        return Err(StateStoreError::KeysetsMissing(missing).into());
    }
    let keys_since = store.keys.listed().and_then(|listed| listed.changed_at.max(expected.accepted_at));
    snapshots.retain(|snapshot| Some(snapshot.started) > keys_since);
    Ok(snapshots)
}

/// The snapshots that `prune` has no reason to keep.
pub fn deleted(items: &[Item]) -> impl Iterator<Item = &SnapshotId> {
    items.iter().filter_map(|item| match (&item.id, item.reason) {
        (Resource::Snapshot(id), PruneReason::Orphaned) => Some(id),
        _ => None,
    })
}

/// The snapshots that the stack's schedules have taken of root volumes which are gone, and that are past their retention.
fn expired_roots<'a>(
    leftovers: &'a Leftovers,
    cluster: &ClusterName,
    settings: &Settings,
    now: Timestamp,
) -> Vec<&'a Snapshot> {
    let Leftovers { policies, snapshots, volumes, .. } = leftovers;
    if !policies.ours.first().is_some_and(Policy::is_adopted) {
        return Vec::new();
    }
    // A tool may have copied a node's tags to another disk. Then an earlier snapshot may still show what that is.
    let others = snapshots.iter().filter(|one| !is_of_root_volume(one, cluster)).map(|one| &one.volume_id);
    let spared = HashSet::<_>::from_iter(others.chain(volumes.iter().map(|volume| &volume.id)));
    let expired = policies.orphans(snapshots, |_| None).into_iter().filter(|(one, orphan)| {
        // Somebody may have lowered the policy's retention, or converge hasn't raised it yet.
        let wanted = settings.schedules().find(|schedule| schedule.has_taken(one));
        let retention = wanted.map_or_default(|wanted| wanted.interval() * wanted.retain_count).max(orphan.retention);
        policies.is_of_present_policy(one)
            && matches!(one.schedule(), Some(SCHEDULE_NAME | HOURLY_SCHEDULE_NAME))
            && !spared.contains(&one.volume_id)
            && now.duration_since(one.started) > retention
    });
    expired.map(|(snapshot, _)| snapshot).collect()
}

/// Whether a snapshot has the tags that kops gives to the root volume of a control-plane node, and none of another disk.
fn is_of_root_volume(snapshot: &Snapshot, cluster: &ClusterName) -> bool {
    let tags = &snapshot.tags;
    snapshot.is_of_root()
        && tags.contains_key(INSTANCE_GROUP)
        && tags.get(NAME).is_some_and(|name| name.ends_with(&format!(".masters.{cluster}")))
        && !tags.keys().any(|key| key == OF_CSI_DRIVER || key.starts_with(OURS))
}

#[cfg(test)]
mod tests {
    use aws_sdk_dlm::types::{CreateRule, PolicyDetails, RetainRule, Schedule};
    use etcd_backup_core::cluster::tags::{DLM_POLICY, DLM_SCHEDULE};
    use etcd_backup_core::dlm::{MANAGED_BY, Policies};
    use etcd_backup_core::error::AwsError;
    use etcd_backup_core::state_store::{Keys, ListedKeys, LostFiles, StateStoreWarning};
    use jiff::SignedDuration;

    use super::*;
    use crate::example::{self, member_tags, snapshot, time, volume};
    use crate::inventory::Inventory;

    fn days_ago(days: i64) -> Timestamp {
        time("07:00") - SignedDuration::from_hours(24 * days)
    }

    /// A cluster of 100 days, whose node was replaced 15 days ago. DLM keeps 14 daily snapshots.
    struct Example {
        leftovers: Leftovers,
        cluster: Inventory,
        expected: Keysets,
        settings: Settings,
    }

    impl Example {
        fn new() -> Self {
            let mut cluster = example::cluster(&["main"]);
            cluster.volumes.iter_mut().for_each(|volume| volume.created = days_ago(100));
            let written_at = Some(days_ago(100));
            let (folders, etags) = (["ca".to_owned()].into(), [("ca".to_owned(), "1".to_owned())].into());
            let keys = ListedKeys { folders, etags, written_at, changed_at: written_at, ..ListedKeys::default() };
            cluster.state_store.keys = Keys::Listed(keys);
            let schedule = Schedule::builder()
                .name(SCHEDULE_NAME)
                .create_rule(CreateRule::builder().interval(24).times("06:00").build())
                .retain_rule(RetainRule::builder().count(14).build());
            let policy = Policy {
                id: "policy-1".to_owned(),
                description: String::new(),
                state: "ENABLED".to_owned(),
                status_message: String::new(),
                created: days_ago(100),
                modified: days_ago(100),
                role_arn: String::new(),
                tags: [(MANAGED_BY.0.to_owned(), MANAGED_BY.1.to_owned())].into(),
                details: PolicyDetails::builder().schedules(schedule.build()).build(),
            };
            let mut tags = member_tags("main", "a");
            tags.remove("k8s.io/etcd/main");
            let of_root = [
                (NAME, "a.masters.k8s"),
                (INSTANCE_GROUP, "a"),
                (DLM_POLICY, "policy-1"),
                (DLM_SCHEDULE, SCHEDULE_NAME),
            ];
            tags.extend(of_root.map(|(key, value)| (key.to_owned(), value.to_owned())));
            let leftovers = Leftovers {
                policies: Policies { ours: vec![policy], ..Policies::default() },
                snapshots: vec![Snapshot { started: days_ago(15), ..snapshot("root", tags) }],
                volumes: Vec::new(),
                locks: Default::default(),
            };
            let expected = Keysets::default().with(&cluster.state_store.keys, days_ago(100)).unwrap();
            Self { leftovers, cluster, expected, settings: example::settings() }
        }

        fn tag(&mut self, key: &str, value: &str) {
            self.leftovers.snapshots[0].tags.insert(key.to_owned(), value.to_owned());
        }

        fn keys(&mut self) -> &mut ListedKeys {
            let Keys::Listed(listed) = &mut self.cluster.state_store.keys else { unreachable!() };
            listed
        }

        fn outcome(&self) -> &'static str {
            let expired = expired(&self.leftovers, &"k8s".into(), &self.cluster.volumes, &self.settings, time("07:00"));
            match with_present_keys(expired, &self.cluster.state_store, &self.expected).as_deref() {
                Ok([]) => "stays",
                Ok(_) => "goes",
                Err(_) => "held",
            }
        }
    }

    #[test]
    fn only_the_expired_root_snapshot_of_a_rolling_update_goes() {
        type Change = fn(&mut Example);
        let rows: &[(&str, Change, &str)] = &[
            ("a rolling update", |_| {}, "goes"),
            ("within the retention", |it| it.leftovers.snapshots[0].started = days_ago(13), "stays"),
            ("converge hasn't raised the retention yet", |it| it.settings.daily.retain_count = 30, "stays"),
            (
                "converge hasn't lowered it yet",
                |it| {
                    it.settings.daily.retain_count = 7;
                    it.leftovers.snapshots[0].started = days_ago(13);
                },
                "stays",
            ),
            ("its volume exists", |it| it.leftovers.volumes.push(volume("vol-1", Default::default())), "stays"),
            ("the policy isn't adopted", |it| it.leftovers.policies.ours[0].tags.clear(), "stays"),
            ("of an earlier policy", |it| it.tag(DLM_POLICY, "policy-0"), "stays"),
            ("of another schedule", |it| it.tag(DLM_SCHEDULE, "Monthly"), "stays"),
            ("of an etcd volume", |it| it.tag("k8s.io/etcd/main", "a/a"), "stays"),
            ("of a pod's disk", |it| it.tag(OF_CSI_DRIVER, "true"), "stays"),
            ("of a pod's disk, by its name", |it| it.tag("CSIVolumeName", "pvc-1"), "stays"),
            ("of a restore", |it| it.tag(&format!("{OURS}restore"), "r-1"), "stays"),
            ("of another name", |it| it.tag(NAME, "a.masters.other"), "stays"),
            ("without an instance group", |it| _ = it.leftovers.snapshots[0].tags.remove(INSTANCE_GROUP), "stays"),
            (
                "an earlier snapshot shows another use",
                |it| {
                    it.leftovers.snapshots.push(snapshot("earlier", member_tags("main", "a")));
                },
                "stays",
            ),
            (
                "from before a restore",
                |it| it.cluster.volumes.iter_mut().for_each(|one| one.created = days_ago(10)),
                "stays",
            ),
            ("one member was replaced", |it| it.cluster.volumes[0].created = days_ago(10), "goes"),
            ("from before a rotation", |it| it.keys().changed_at = Some(days_ago(10)), "stays"),
            ("from before an accepted loss of a key", |it| it.expected.accepted_at = Some(days_ago(10)), "stays"),
            ("a keyset is missing", |it| it.keys().etags.clear(), "held"),
            (
                "the encryption config is unknown",
                |it| {
                    let warning =
                        StateStoreWarning::EncryptionConfigUnknown(AwsError::permanent("s3:ListBucket", "denied"));
                    it.cluster.state_store.warnings.push(warning);
                },
                "held",
            ),
            (
                "all keys are gone",
                |it| {
                    let folder = it.cluster.state_store.found_in[0].clone();
                    *it.keys() = ListedKeys::default();
                    it.cluster.state_store.lost_files = Some(LostFiles { folder, may_have_versions: true });
                },
                "held",
            ),
        ];
        for (name, change, expected) in rows {
            let mut example = Example::new();
            change(&mut example);
            assert_eq!(example.outcome(), *expected, "{name}");
        }
    }
}

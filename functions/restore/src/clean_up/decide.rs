//! Decides which root snapshots the clean-up may delete.

use std::collections::HashSet;

use etcd_backup_backups::prune::{Item, Leftovers, PruneReason, Resource, Roots};
use etcd_backup_core::backup::TAKEN_TOGETHER;
use etcd_backup_core::cluster::Snapshot;
use etcd_backup_core::cluster::tags::INSTANCE_GROUP;
use etcd_backup_core::dlm::clean_up::CleanUp;
use etcd_backup_core::ids::SnapshotId;
use etcd_backup_core::restore::{Keysets, Problem};
use etcd_backup_core::state_store::{StateStore, StateStoreError};
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

/// kops has written all keys of a new cluster this long after its volumes. No node boots before that.
const KEYS_WRITTEN_WITHIN: SignedDuration = SignedDuration::from_mins(5);

/// The expired root snapshots of the nodes that were replaced since the cluster got its present volumes.
pub fn expired<'a>(leftovers: &'a Leftovers, clean_up: &CleanUp, now: Timestamp) -> Vec<&'a Snapshot> {
    let Leftovers { policies, snapshots, volumes, .. } = leftovers;
    // A tool may have copied a node's tags to another disk. Then an earlier snapshot may still show what that is.
    let others = snapshots.iter().filter(|one| !clean_up.is_of_root_volume(one)).map(|one| &one.volume_id);
    let spared = HashSet::<_>::from_iter(others.chain(volumes.iter().map(|volume| &volume.id)));
    let expired = policies.orphans(snapshots, |_| None).into_iter().filter(|(one, orphan)| {
        !spared.contains(&one.volume_id)
            && clean_up.retention(one, orphan).is_some_and(|retention| now.duration_since(one.started) > retention)
    });
    expired.map(|(snapshot, _)| snapshot).collect()
}

/// Those of the `expired` snapshots that can't have the last copy of a key.
///
/// # Errors
///
/// If a key is missing, or may be. Any snapshot may then have its last copy.
pub fn with_present_keys<'a>(
    mut expired: Vec<&'a Snapshot>,
    leftovers: &Leftovers,
    clean_up: &CleanUp,
    store: &StateStore,
    expected: &Keysets,
    now: Timestamp,
) -> Result<Vec<&'a Snapshot>, Problem> {
    if let Some(error) = store.encryption_config_error() {
        return Err(error.clone().into());
    }
    store.check_boot()?;
    if let Some(missing) = expected.missing(&store.keys) {
        return Err(StateStoreError::KeysetsMissing(missing).into());
    }
    // No review may have seen the change yet.
    let noted_at = expected.with(&store.keys, now).as_ref().unwrap_or(expected).last_change();
    let written_at = store.keys.listed().and_then(|listed| listed.changed_at);
    let Some(changed_at) = noted_at.max(written_at) else { return Ok(expired) };
    expired.retain(|snapshot| snapshot.started > changed_at);
    // All nodes have booted since the cluster got its volumes.
    let created_at = clean_up.created_at;
    if noted_at >= created_at || written_at > created_at.map(|at| at + KEYS_WRITTEN_WITHIN) {
        let kept = of_nodes_with_old_keys(&leftovers.snapshots, clean_up, changed_at);
        expired.retain(|snapshot| !kept.contains(&snapshot.id));
    }
    Ok(expired)
}

/// A node has the keys of its boot. So in each instance group, the first one that was replaced after a change keeps the
/// newest snapshot of each of its disks.
///
/// The snapshots that show a disk as that node's stay too. Otherwise the next clean-up would decide differently.
fn of_nodes_with_old_keys<'a>(
    snapshots: &'a [Snapshot],
    clean_up: &CleanUp,
    changed_at: Timestamp,
) -> HashSet<&'a SnapshotId> {
    let roots =
        Roots::new(snapshots, clean_up.policies).all().into_iter().filter(|one| clean_up.is_of_root_volume(one));
    let mut kept = HashSet::new();
    for group in roots.into_group_map_by(|one| one.tags.get(INSTANCE_GROUP)).values() {
        let disks = group.iter().copied().into_group_map_by(|one| &one.volume_id);
        let last_times = disks.values().flat_map(|disk| disk.last()).map(|newest| newest.started);
        let Some(replaced_after) = last_times.filter(|at| *at > changed_at).min() else { continue };
        for disk in disks.values() {
            if let Some(same_run) = disk.iter().rfind(|one| one.started <= replaced_after + TAKEN_TOGETHER) {
                kept.extend(disk.last().into_iter().chain([same_run]).map(|one| &one.id));
            }
        }
    }
    kept
}

/// The snapshots that `prune` has no reason to keep.
pub fn deleted(items: &[Item]) -> impl Iterator<Item = &SnapshotId> {
    items.iter().filter_map(|item| match (&item.id, item.reason) {
        (Resource::Snapshot(id), PruneReason::Orphaned) => Some(id),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use aws_sdk_dlm::types::{CreateRule, PolicyDetails, RetainRule, Schedule};
    use etcd_backup_core::cluster::Cluster;
    use etcd_backup_core::cluster::tags::{DLM_POLICY, DLM_SCHEDULE, NAME, OURS};
    use etcd_backup_core::dlm::clean_up::OF_CSI_DRIVER;
    use etcd_backup_core::dlm::{MANAGED_BY, Policies, Policy, SCHEDULE_NAME};
    use etcd_backup_core::error::AwsError;
    use etcd_backup_core::settings::Settings;
    use etcd_backup_core::state_store::{ENCRYPTION_CONFIG, Keys, ListedKeys, LostFiles, StateStoreWarning};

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

        fn going(&self) -> Result<Vec<&Snapshot>, Problem> {
            let (name, now) = (&"k8s".into(), time("07:00"));
            let etcd = Cluster::find(name, &self.cluster.volumes, []);
            let clean_up = &CleanUp::new(name, &etcd, &self.leftovers.policies, &self.settings);
            with_present_keys(
                expired(&self.leftovers, clean_up, now),
                &self.leftovers,
                clean_up,
                &self.cluster.state_store,
                &self.expected,
                now,
            )
        }

        /// The review sees a change of the keys so many days ago.
        fn note(&mut self, days: i64, change: fn(&mut ListedKeys)) {
            change(self.keys());
            self.expected = self.expected.with(&self.cluster.state_store.keys, days_ago(days)).unwrap();
        }

        fn outcome(&self) -> &'static str {
            match self.going().as_deref() {
                Ok([]) => "stays",
                Ok(_) => "goes",
                Err(_) => "held",
            }
        }
    }

    fn remove_encryption_config(example: &mut Example, days: i64) {
        example.note(100, |keys| {
            keys.needs_encryption_config = Some(true);
            keys.etags.insert(ENCRYPTION_CONFIG.to_owned(), "1".to_owned());
        });
        example.note(days, |keys| {
            keys.needs_encryption_config = Some(false);
            keys.etags.remove(ENCRYPTION_CONFIG);
        });
    }

    /// `a1:40` is a snapshot of the disk `a1` in the instance group `a`, which is 40 days old. DLM hasn't taken one with
    /// `*`, and the disk `ap` is a pod's.
    #[test]
    fn the_first_node_after_a_change_keeps_the_newest_snapshot_of_each_disk() {
        for (snapshots, staying) in [
            ("a1:51 a1:41 a1:40 a2:39 a2:38 a3:20", "a1:51 a1:40"),
            ("a1:41 a1:40 a2:39 b1:31 b1:30 b2:29", "a1:40 b1:30"),
            ("a1:41 a1:40 a9:41 a9:40 a2:39 a8:39", "a1:40 a9:40"),
            ("a1:42 a1:41 a9:42 a9:41 a9:40 a2:39", "a1:41 a9:41 a9:40"),
            ("a0:52 a1:41 a1:40 a2:39", "a0:52 a1:40"),
            ("a1:41 a1:40 a1*39 a2:38", "a1:40 a1*39"),
            ("ap:45 a1:31 a1:30 a2:29", "ap:45 a1:30"),
        ] {
            let mut example = Example::new();
            example.keys().changed_at = Some(days_ago(50));
            let root = example.leftovers.snapshots.pop().unwrap();
            for name in snapshots.split(' ') {
                let (id, volume_id, started) = (name.into(), name[..2].into(), days_ago(name[3..].parse().unwrap()));
                let added = example.leftovers.snapshots.push_mut(Snapshot { id, volume_id, started, ..root.clone() });
                added.tags.insert(INSTANCE_GROUP.to_owned(), name[..1].to_owned());
                added.tags.retain(|key, _| !name.contains('*') || key != DLM_POLICY);
                added.tags.extend(name.contains('p').then(|| (OF_CSI_DRIVER.to_owned(), "true".to_owned())));
            }
            for _each_day in 0..3 {
                let going = example.going().unwrap().into_iter().map(|one| one.id.clone()).collect_vec();
                example.leftovers.snapshots.retain(|one| !going.contains(&one.id));
                assert_eq!(example.leftovers.snapshots.iter().map(|one| &one.id).join(" "), staying);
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
            (
                "from before an accepted loss of a key",
                |it| it.expected = it.expected.clone().accepting(&Default::default(), days_ago(10)),
                "stays",
            ),
            ("a rotation that no review has seen", |it| _ = it.keys().etags.insert("ca".into(), "2".into()), "stays"),
            ("from before a removal", |it| remove_encryption_config(it, 10), "stays"),
            ("the only one since a removal", |it| remove_encryption_config(it, 20), "stays"),
            ("the only one since a rotation", |it| it.keys().changed_at = Some(days_ago(20)), "stays"),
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
                    it.cluster.state_store.lost_files =
                        Some(LostFiles { folder, may_have_versions: true, keys_folder: None });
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

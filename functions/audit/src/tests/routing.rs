//! The attributes of a message are true of each of its clusters, and housekeeping never stands beside an incident.

use etcd_backup_core::cluster::Snapshot;
use etcd_backup_core::cluster::tags::{INSTANCE_GROUP, NAME};
use itertools::Itertools;

use super::world::{DAILY, World, each};

/// The attributes of the messages that come in this time.
fn attributes(world: &mut World, time: &str) -> Vec<String> {
    let earlier = world.messages.len();
    world.run(time);
    let all = world.messages[earlier..].iter().map(|alert| &alert.matter);
    all.map(|it| format!("{:?} {:?} [{}] {}", it.r#type, it.severity, it.clusters.join(" "), it.kinds.join(" ")))
        .collect()
}

#[test]
fn only_clusters_with_the_same_severity_and_kinds_share_a_message() {
    let mut world = World::running(1, "a", "");
    for name in ["dev", "prod", "test"] {
        world.add_cluster(name, "a");
    }
    assert_eq!(world.advance("1d").run("30m"), "");
    let volumes = world.volumes.clone();
    world
        .lose("k8s", "")
        .lose("prod", "")
        .tag("dev", "events", "KubernetesCluster")
        .edit_policy(|it| it.state = "DISABLED".into());
    assert_eq!(
        attributes(&mut world, "30m"),
        [
            "Alert Critical [k8s prod] volume_missing",
            "Alert Critical [] policy_missing",
            "Alert Warning [dev] volume_tag_wrong"
        ]
    );
    world.volumes = volumes;
    world.converge();
    let resolved = attributes(&mut world, "2h").into_iter().sorted().collect_vec();
    assert_eq!(resolved, ["Resolved Info [] policy_missing", "Resolved Info [k8s prod] volume_missing"]);
}

/// With a snapshot of a replaced node's root volume.
fn with_orphans(settings: &str, days_later: &str) -> World {
    let mut world = World::running(1, "a", settings);
    let id = world.taken(DAILY, "a.etcd-main")[0].clone();
    let of_etcd = world.snapshots.iter().find(|one| one.id == id).unwrap().clone();
    let mut of_root = Snapshot { id: "snap-root".into(), volume_id: "vol-root".into(), ..of_etcd };
    of_root.tags.retain(|key, _| !key.starts_with("k8s.io/etcd/"));
    of_root.tags.extend([(NAME.to_owned(), "a.masters.k8s".to_owned()), (INSTANCE_GROUP.to_owned(), "a".to_owned())]);
    world.advance(days_later);
    world.check().snapshots.push(of_root);
    world
}

#[test]
fn what_the_stack_deletes_itself_is_no_orphan() {
    each([("", "15d", 0), ("", "20d", 1), ("DELETE_ROOT_SNAPSHOTS=false", "15d", 1)], |(settings, later, orphans)| {
        assert_eq!(with_orphans(settings, later).look().audit().orphaned_snapshots.count, orphans);
    });
}

#[test]
fn prune_is_not_offered_beside_a_critical_finding() {
    let mut world = with_orphans("", "20d");
    assert!(world.add_cluster("prod", "a").look().text().contains("prune k8s"));
    assert!(!world.lose("prod", "").look().text().contains("prune"));
}

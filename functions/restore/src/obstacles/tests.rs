//! Each case changes the healthy example cluster after its plan was made.

use etcd_backup_core::cluster::ControlPlaneNode;
use etcd_backup_core::cluster::tags::NAME;
use etcd_backup_core::settings::RecordsPlace;

use super::*;
use crate::example::{self, NODE, attached_to, brief, member_tags, time, volume};
use crate::plan::decide;

type Change = fn(&mut Inventory, &mut Details);

/// The problem or the warning, as the checks find them in their order.
fn found(settings: &Settings, change: Change) -> String {
    let event = example::event();
    let mut situation = example::situation(&event, settings, example::cluster(&["main"]));
    let plan = decide(&situation, time("07:00"), time("07:00")).unwrap();
    let (inventory, mut details) = (&mut situation.inventory, Details::default());
    for (group, node) in inventory.groups.iter_mut().zip(inventory.control_plane_nodes.keys()) {
        group.instances.insert(node.clone());
    }
    change(inventory, &mut details);
    let is_own = |id: &VolumeId| plan.has_volume(id);
    let checked = check_duplicates(&plan, inventory, is_own, settings)
        .and_then(|()| check_attachments(inventory, is_own))
        .and_then(|()| check_replacement(&plan, inventory, &details, settings));
    checked.map_or_else(brief, |warning| warning.map_or_default(brief))
}

#[test]
fn what_keeps_a_restore_from_replacing_the_nodes() {
    fn is_deleted_with_node(volume: &mut Volume) {
        volume.attachment.as_mut().unwrap().delete_on_termination = true;
    }
    fn add_attached(cluster: &mut Inventory, tags: Tags) -> &mut Volume {
        cluster.volumes.push_mut(Volume { attachment: attached_to("i-a"), ..volume("other", tags) })
    }
    let rows: &[(&str, Change, &str)] = &[
        ("healthy", |_, _| {}, ""),
        ("no group", |c, _| c.groups.clear(), "[NoGroup]"),
        ("only groups of API servers", |c, _| c.groups.iter_mut().for_each(|it| it.runs_etcd = false), "[NoGroup]"),
        ("protected", |_, d| d.protected = ["i-b".into()].into(), "[Protected:i-b]"),
        ("detached from its group", |c, _| c.groups[2].instances.clear(), "[WithoutGroup:i-c]"),
        (
            "a terminating node and an API server need no group",
            |c, _| {
                c.control_plane_nodes.insert("i-x".into(), ControlPlaneNode { is_terminating: true, ..NODE });
                c.control_plane_nodes.insert("i-y".into(), ControlPlaneNode { runs_etcd: false, ..NODE });
            },
            "",
        ),
        (
            "suspended",
            |c, _| {
                let all = ["AZRebalance", "Launch", "Terminate", "HealthCheck", "ReplaceUnhealthy"];
                c.groups[0].suspended_processes = all.map(String::from).into();
            },
            "[Suspended:[a.masters.k8s,[Launch,Terminate,HealthCheck,ReplaceUnhealthy]]]",
        ),
        ("another process is suspended", |c, _| c.groups[0].suspended_processes = vec!["AZRebalance".into()], ""),
        (
            "a spare group is suspended",
            |c, _| {
                let spare = ControlPlaneGroup { name: "master-a".into(), desired_capacity: 0, ..c.groups[0].clone() };
                c.groups.push(ControlPlaneGroup { suspended_processes: vec!["Launch".into()], ..spare });
            },
            "",
        ),
        (
            "image gone",
            |_, d| d.missing_images.push(("a".into(), Ok(Some("ami-1".into())))),
            "[ImageMissing:[a,ami-1]]",
        ),
        (
            "image unknown",
            |_, d| d.missing_images.push(("a".into(), Err(AwsError::permanent("ec2:DescribeImages", "denied")))),
            "ImageUnchecked",
        ),
        (
            "out of the role's reach",
            |c, _| c.volume_mut("main-b").tags.retain(|key, _| key == NAME),
            "[OutOfReach:[main-b,",
        ),
        ("deleted with its node", |c, _| is_deleted_with_node(c.volume_mut("main-a")), "VolumeWouldBeDeleted:[main-a,"),
        (
            "deleted with its node, and without tags",
            |c, _| {
                c.volume_mut("main-a").tags.retain(|_, _| false);
                is_deleted_with_node(c.volume_mut("main-a"));
            },
            "VolumeWouldBeDeleted:[main-a,",
        ),
        (
            "an etcd cluster that isn't restored is deleted with its node",
            |c, _| is_deleted_with_node(add_attached(c, member_tags("custom", "a"))),
            "VolumeWouldBeDeleted:[other,",
        ),
        ("a root volume", |c, _| is_deleted_with_node(add_attached(c, Tags::new())), ""),
        (
            "on another instance",
            |c, _| c.volume_mut("main-a").attachment = attached_to("i-x"),
            "AttachedElsewhere:[main-a,i-x]",
        ),
        ("a second volume", |c, _| _ = add_attached(c, member_tags("main", "a")), "Second:id:other,key:main/a"),
    ];
    for (name, change, expected) in rows {
        let found = found(&example::settings(), *change);
        assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{name}: {found}");
    }
    let local = Settings { records: Some(RecordsPlace::File("file".into())), ..example::settings() };
    assert_eq!(found(&local, |c, _| c.volume_mut("main-b").tags.retain(|key, _| key == NAME)), "");
}

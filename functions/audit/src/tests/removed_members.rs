//! kops leaves the volumes of removed members behind. They are no outage, and they hide none.

use etcd_backup_core::backup::Verification;
use etcd_backup_core::state_store::StateStoreWarning;
use itertools::Itertools;
use serde_json::json;

use super::world::{Kops, World, each, pages};

const DOWN: &str = "CRITICAL: etcd is down for k8s";
const LOST: &str = "CRITICAL: etcd is down, volumes lost for k8s";
const MEMBER_LOST: &str = "CRITICAL: one of three members lost for k8s";
const STOPPED: &str = "CRITICAL: backups stopped for k8s";
const REMOVED: &str = "kops's spec no longer has this member";

fn running(members: &str) -> World {
    let mut world = World::running(0, members, "");
    world.advance("1h").run("15m");
    world
}

impl World {
    fn set_spec(&mut self, members: &str) -> &mut Self {
        let now = self.now;
        let store = &mut self.kops().store;
        (store.spec, store.spec_written_at) = (Kops::spec(&["main", "events"], members, json!({})), Some(now));
        self
    }

    /// The nodes of these members are gone, and their volumes stand still.
    fn delete_groups(&mut self, members: &str) -> &mut Self {
        for member in members.chars() {
            let (id, data) = (self.volume(&format!("main/{member}")).id.clone(), self.kops().data.clone());
            self.kops().other_contents.insert(id, Verification::Good(data));
            self.detach("k8s", &format!("main/{member}")).detach("k8s", &format!("events/{member}"));
        }
        self.kops().desired_nodes = self.kops().desired_nodes.map(|nodes| nodes - members.len() as i32);
        self
    }

    /// `kops update cluster` with these members. etcd keeps its own.
    fn update_members(&mut self, members: &str) -> &mut Self {
        for (etcd, member) in ["main", "events"].into_iter().cartesian_product(members.chars()) {
            let tag = format!("k8s.io/etcd/{etcd}={member}/{}", members.chars().join(","));
            self.tag("k8s", &format!("{etcd}/{member}"), &tag);
        }
        self.kops().members = members.to_owned();
        self.set_spec(members)
    }

    /// `etcdctl member remove` for the others.
    fn keep_in_etcd(&mut self, members: usize) -> &mut Self {
        let data = &mut self.kops().data;
        data.members.truncate(members);
        data.member_ids.truncate(members);
        self
    }

    /// From three members to one, as the runbook says.
    fn shrink(&mut self) -> &mut Self {
        self.delete_groups("bc").keep_in_etcd(1).update_members("a")
    }

    fn checked_text(&mut self) -> &str {
        self.check().look().text()
    }
}

#[test]
fn members_still_count_if_only_the_spec_has_shrunk() {
    assert_eq!(running("abc").set_spec("a").delete_groups("bc").run("30m"), DOWN);
    assert_eq!(running("abc").set_spec("a").lose("k8s", "main/b").lose("k8s", "main/c").run("30m"), LOST);
}

#[test]
fn after_shrinking_an_outage_pages_and_is_resolved() {
    let mut world = running("abc");
    assert_eq!(world.shrink().run("30m"), "");
    assert_eq!(world.detach("k8s", "").run("30m"), DOWN);
    assert_eq!(
        pages(&world.attach("k8s", "main/a").attach("k8s", "events/a").run("30m")),
        "RESOLVED: etcd is down for k8s"
    );
}

#[test]
fn of_three_members_that_are_left_only_two_lost_ones_need_a_restore() {
    let mut world = running("abcde");
    assert_eq!(world.delete_groups("de").keep_in_etcd(3).update_members("abc").run("30m"), "");
    assert_eq!(pages(&world.lose("k8s", "main/a").run("30m")), MEMBER_LOST);
    assert!(world.text().contains("don't restore while kubectl works"));
    assert_eq!(pages(&world.lose("k8s", "main/b").run("30m")), LOST);
    assert!(world.text().contains("Restore the cluster."));
}

#[test]
fn shrinking_that_costs_the_quorum_pages_when_the_backups_stop() {
    let mut world = running("abc");
    let stopped = (world.volume("main/a").id.clone(), Verification::Good(world.kops().data.clone()));
    world.delete_groups("bc").update_members("a").kops().other_contents.extend([stopped]);
    assert_eq!(pages(&world.run("135m")), STOPPED);
    assert!(!world.text().contains("delete-tags"));
}

#[test]
fn an_outage_is_not_resolved_because_the_spec_shrinks() {
    each(["15m0s", "30m0s"], |interval| {
        let mut world = running("abc");
        assert_eq!(world.delete_groups("bc").run("30m"), DOWN);
        world.update_members("a").kops().store.spec = Kops::spec(&["main", "events"], "a", json!({}));
        world.kops().store.backup_stores.iter_mut().for_each(|store| store.backup_interval = interval.parse().ok());
        assert_eq!(pages(&world.run("2h")), STOPPED);
        // The runbook says to bring the members back.
        world.update_members("abc").unpark().kops().other_contents.clear();
        assert_eq!(pages(&world.run("1h")), "RESOLVED: backups stopped for k8s");
    });
}

#[test]
fn a_backup_from_before_the_shrinking_resolves_nothing() {
    each([0, 1], |silent| {
        let mut world = running("abc");
        assert_eq!(world.lose("k8s", "main/c").run("45m"), MEMBER_LOST);
        let files = world.delete_groups("b").keep_in_etcd(1).update_members("a").kops().store.backup_stores[silent]
            .files
            .clone();
        let mut step = |_| {
            world.advance("15m").kops().store.backup_stores[silent].files = files.clone();
            pages(&world.run("15m"))
        };
        assert_eq!((0..6).map(&mut step).join(""), STOPPED);
    });
}

#[test]
fn the_tags_of_a_removed_member_are_only_removed_while_etcd_works_without_it() {
    type Change = fn(&mut World);
    let rows: [(&str, Change, bool); 4] = [
        ("etcd works", |_| {}, true),
        ("main is silent", |world| _ = world.delete_backups(|age| age.as_hours() < 1), false),
        (
            "events is silent",
            |world| world.kops().store.backup_stores[1].files.retain(|it| it.contains("control")),
            false,
        ),
        ("parked", |world| _ = world.park(), false),
    ];
    each(rows, |(_, change, is_offered)| {
        let mut world = running("abc");
        change(world.shrink().advance("2h"));
        let text = world.checked_text();
        assert_eq!((text.matches(REMOVED).count(), text.contains("delete-tags")), (2, is_offered), "{text}");
    });
}

#[test]
fn the_tags_stay_while_etcd_or_another_volume_names_the_member() {
    let mut world = running("abcde");
    let text = world.delete_groups("de").update_members("abc").advance("2h").checked_text();
    assert!(text.matches("etcd still counted the member for its quorum").count() == 2 && !text.contains("delete-tags"));
    assert!(world.keep_in_etcd(3).advance("2h").checked_text().contains("delete-tags"));

    let mut world = running("abc");
    let text = world.set_spec("a").delete_groups("c").advance("2h").checked_text();
    assert!(text.contains("is cut off") && !text.contains("delete-tags"), "{text}");
}

#[test]
fn without_a_spec_removed_members_count_until_their_tags_are_removed() {
    type Change = fn(&mut World);
    let rows: [(&str, Change); 3] = [
        ("missing", |world| world.kops().store.spec = None),
        ("no state store", |world| _ = world.set("STATE_STORE=none")),
        ("backups elsewhere", |world| {
            let store = &mut world.kops().store;
            store.backup_stores.clear();
            store.warnings.push(StateStoreWarning::BackupsElsewhere("main".into(), "s3://other".into()));
        }),
    ];
    each(rows, |(_, change)| {
        let mut world = running("abc");
        // No backup shows that etcd has removed them.
        world.delete_groups("bc").update_members("a");
        change(&mut world);
        assert_eq!(pages(&world.run("30m")), DOWN);
        world.volumes.retain(|volume| volume.attachment.is_some());
        assert_eq!(pages(&world.keep_in_etcd(1).run("45m")), "RESOLVED: etcd is down for k8s");
    });
}

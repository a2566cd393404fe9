//! The audit notices if kops's backups go before the retention in the cluster's spec ends.

use serde_json::json;

use super::world::{Kops, World, duration, each, pages};
use crate::model::source::Source::StateStore;

const DELETED: &str = "CRITICAL: kops's backups are being deleted for k8s";

fn set_retention(world: &mut World, days: u8) -> &mut World {
    world.kops().store.spec = Kops::spec(&["main", "events"], "a", json!({"manager": {"backupRetentionDays": days}}));
    world
}

fn with_40_days() -> World {
    let mut world = World::new("a", "HOURLY_RETAIN_COUNT=0");
    assert_eq!(set_retention(&mut world, 90).advance("39d").run("30m"), "");
    world
}

#[test]
fn the_end_of_a_deletion_says_what_is_still_gone() {
    let mut world = with_40_days();
    assert_eq!(world.delete_backups(|age| age > duration("3d")).run("30m"), DELETED);
    assert_eq!(world.advance("1d").run("45m"), "");
    assert_eq!(world.advance("1d").run("45m"), DELETED.replace("CRITICAL", "RESOLVED"));
    assert!(world.message().contains("k8s still lacks kops's backups of 36 days."));
}

#[test]
fn these_are_no_loss() {
    type Change = fn(&mut World) -> &mut World;
    let rows: [(&str, Change, &str); 4] = [
        ("lower", |world| set_retention(world, 60), "A lower retention for k8s"),
        ("unlisted", |world| world.fail(&[StateStore]), ""),
        ("restored", World::restore, ""),
        (
            "no spec",
            |world| {
                world.kops().store.spec = None;
                world.delete_backups(|age| age > duration("1h"))
            },
            "",
        ),
    ];
    each(rows, |(_, change, expected)| {
        let mut world = with_40_days();
        assert_eq!(change(&mut world).run("1h"), expected);
        assert!(!world.kinds().contains("retention_wrong"));
    });
}

#[test]
fn a_lower_retention_that_costs_days_is_a_warning_in_place_of_the_notice() {
    let mut world = with_40_days();
    let backups = world.kops().main().files.clone();
    // The nodes of a `World` get the retention at once.
    set_retention(&mut world, 9).kops().is_working = false;
    assert_eq!(world.run("30m"), "WARNING: a lower retention deletes backups for k8s");
    assert!(world.message().contains("of 31 days for good as soon as the control-plane nodes are replaced"));
    assert!(world.message().contains("etcd-backup accept k8s") && world.kops().main().files == backups);
    world.kops().is_working = true;
    world.advance("1d").run("30m");
    set_retention(&mut world, 90).run("30m");
    assert!(world.text().contains("The backups of 32 days are gone"), "{}", world.text());
    assert_eq!(world.kinds(), "retention_wrong");
}

#[test]
fn a_folder_that_comes_back_without_backups_has_lost_them() {
    let mut world = with_40_days();
    let (store, volumes) = (world.kops().store.clone(), world.volumes.clone());
    world.delete_cluster("k8s").kops().desired_nodes = Some(1);
    world.volumes = volumes;
    assert_eq!(world.run("30m"), "CRITICAL: state store unsafe for k8s");
    world.kops().store = store;
    world.kops().keys().written_at = Some(world.now);
    assert_eq!(world.delete_backups(|_| true).run("1h"), DELETED);
    assert!(world.message().contains("kops's backups of 39 days"));
}

#[test]
fn a_deleted_cluster_has_one_critical_alert_and_its_days_stay_expected() {
    each([("1h", false), ("6d", false), ("1h", true)], |(away, is_accepted)| {
        let mut world = with_40_days();
        let store = world.kops().store.clone();
        assert_eq!(pages(&world.delete_cluster("k8s").run("30m")), "CRITICAL: cluster was deleted for k8s");
        assert_eq!(pages(&world.advance(away).run("30m")), "");
        if is_accepted {
            world.accept();
            world.add_cluster("k8s", "a");
        } else {
            (world.kops().store, world.kops().desired_nodes) = (store, Some(1));
            world.delete_backups(|_| true).restore();
        }
        assert!(!world.run("1h").contains("CRITICAL"));
        assert_eq!(world.kinds().contains("retention_wrong"), !is_accepted);
    });
}

#[test]
fn only_an_accepted_rebuild_ends_the_promise() {
    each([(false, DELETED), (true, "")], |(is_rebuilt, expected)| {
        let mut world = with_40_days();
        if is_rebuilt {
            world.begin_anew();
        }
        assert_eq!(world.accept().run("30m"), "");
        assert_eq!(world.delete_backups(|age| age > duration("3d")).run("30m"), expected);
    });
}

#[test]
fn a_nightly_job_is_one_incident() {
    let mut world = with_40_days();
    world.until("12:00");
    let nights = (0..4).map(|_| world.advance("23h").delete_backups(|age| age > duration("3d")).run("1h"));
    assert_eq!(Vec::from_iter(nights), [DELETED, "", "", ""]);
    assert_eq!(world.advance("2d").run("45m"), DELETED.replace("CRITICAL", "RESOLVED"));
}

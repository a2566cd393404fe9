//! The audit notices if kops's backups go before the retention in the cluster's spec ends.

use serde_json::json;

use super::world::{Kops, World, duration, each};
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
    assert_eq!(world.advance("1d").run("45m"), DELETED.replace("CRITICAL", "RESOLVED"));
    assert!(world.message().contains("k8s still lacks kops's backups of 36 days."));
}

#[test]
fn these_are_no_loss() {
    type Change = fn(&mut World) -> &mut World;
    let rows: [(&str, Change, &str); 4] = [
        ("lower", |world| set_retention(world, 10), "A lower retention for k8s"),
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

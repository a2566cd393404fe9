//! The audit tells beforehand what would stop a restore: a key that is gone, or a hold of its check.

use etcd_backup_core::restore::{Hold, Warning};

use super::world::{World, each, pages};

const UNSAFE: &str = "CRITICAL: state store unsafe for k8s";

fn with_two_keys() -> World {
    let mut world = World::new("a", "");
    world.kops().keys().etags.insert("sa".to_owned(), "1".to_owned());
    assert_eq!(world.advance("1d").run("30m"), "");
    world.kops().keys().etags.remove("sa");
    assert_eq!(world.run("30m"), UNSAFE);
    world
}

#[test]
fn a_restore_only_accepts_the_replaced_keys_that_its_plan_has_shown() {
    each(
        [(None, None, false), (None, Some("2"), false), (Some("2"), Some("3"), true), (Some("2"), None, true)],
        |row| {
            let (before, after, is_resolved) = row;
            let mut world = with_two_keys();
            let write = |world: &mut World, etag: Option<&str>| {
                world.kops().keys().etags.extend(etag.map(|etag| ("sa".to_owned(), etag.to_owned())));
            };
            write(&mut world, before);
            let first = world.restore().run("1h");
            write(&mut world, after);
            assert_eq!(pages(&format!("{first} | {}", world.run("1h"))).contains("RESOLVED"), is_resolved);
            assert_eq!(world.kinds(), if is_resolved { "" } else { "state_store_unsafe" });
        },
    );
}

#[test]
fn a_hold_of_the_check_is_a_warning_unless_the_cluster_is_parked() {
    let mut world = World::running(1, "a", "");
    let versions = "the backup has etcd 3.6.5, but kops's spec has 3.5.21";
    world.kops().holds = vec![(Hold::NewerVersion, Warning::NewerThanSpec(versions.to_owned()))];
    assert_eq!(world.park().run("1h"), "");
    assert_eq!(world.unpark().run("1h"), "WARNING: a restore would be held for k8s");
    assert!(world.message().contains(versions));
    world.kops().holds.clear();
    assert_eq!((world.run("1h").as_str(), world.kinds().as_str()), ("", ""));
}

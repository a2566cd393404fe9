//! Routine work sends no alert.

use super::world::{World, duration, each};

#[test]
fn routine_work_is_silent() {
    each(["", "HOURLY_RETAIN_COUNT=0", "STATE_STORE=none"], |settings| {
        let mut world = World::running(0, "abc", settings);
        world.add_cluster("dev", "a").dlm.delay = duration("50m");
        assert_eq!(world.run("2h"), "");
        // An audit sees each node of these rolling updates while it is gone.
        for (name, member) in [("k8s", "a"), ("k8s", "b"), ("k8s", "c"), ("dev", "a")] {
            world.advance("14m").detach(name, &format!("main/{member}")).detach(name, &format!("events/{member}"));
            assert_eq!(world.run("15m"), "");
            assert!(!world.text().starts_with("OK"));
            world.advance("1m").attach(name, "");
        }
        assert_eq!(world.run("30m"), "");
        assert!(world.text().starts_with("OK"));
        assert_eq!(world.park().run("20h"), "");
        assert!(world.text().contains("stopped"));
        assert_eq!(world.advance("12m").unpark().run("2h"), "");
        assert_eq!(world.restore().run("2h"), "");
        assert_eq!(world.set("RETAIN_COUNT=20 START_TIME=03:00").converge().run("1d"), "");
        assert!(world.text().starts_with("OK"));
    });
}

#[test]
fn a_cluster_that_is_started_just_before_the_daily_list_pages_nobody() {
    let mut world = World::running(0, "a", "");
    assert_eq!(world.park().until("07:15").run("45m"), "");
    world.advance("14m 55s").kops().desired_nodes = Some(1);
    assert_eq!(world.run("15m") + &world.advance("2m").unpark().run("30m"), "");
    assert!(world.text().starts_with("OK"));
}

#[test]
fn planned_changes_cause_no_findings() {
    let mut world = World::new("a", "STATE_STORE=none");
    for hour in 0..7 * 24 {
        match hour {
            33 | 93 => _ = world.restore(),
            60 => _ = world.set("START_TIME=04:00 INTERVAL_HOURS=6").converge(),
            120 => {
                world.kops().members = "abc".to_owned();
                world.tag("k8s", "main", "k8s.io/etcd/main=a/a,b,c");
                world.tag("k8s", "events", "k8s.io/etcd/events=a/a,b,c");
                world.update_by_kops().unpark().fill_volumes();
                let data = &mut world.kops().data;
                data.members = ["a", "b", "c"].map(String::from).into();
                data.member_ids.extend([1, 2]);
            }
            _ => {}
        }
        assert_eq!(world.check().look().kinds(), "", "hour {hour}: {}", world.text());
        world.advance("1h");
    }
    assert_eq!(world.audit().clusters[0].volumes, 6);
    assert!(world.text().contains("DLM will never delete"), "{}", world.text());
}

//! Decides in which availability zone each member gets its new volume.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::cluster::ControlPlaneGroup;
use etcd_backup_core::restore::Problem;
use itertools::Itertools;
use smol_str::SmolStr;

/// The zone of each control-plane node that autoscaling groups launch. A zone may have several control-plane nodes.
pub fn of_control_plane(groups: &[ControlPlaneGroup]) -> Vec<&str> {
    let zones = groups.iter().filter(|group| group.runs_etcd).flat_map(|group| {
        // If the desired capacity is 0, it can still be increased while the restore waits for the control-plane node.
        let nodes = group.desired_capacity.max(1) as usize;
        group.zones.iter().cycle().take(nodes)
    });
    zones.map(String::as_str).collect()
}

/// Gives each member the zone of a control-plane node.
///
/// This is the zone in the event, or the one that it had (`old`), or the one in the member's name, or any that is left.
/// In each of these rules, the `preferred` members choose first. A member without a node isn't in the result.
///
/// # Errors
///
/// If the event names a member or a zone that doesn't exist, or if there are no autoscaling groups to choose from.
pub fn assign(
    members: &BTreeSet<SmolStr>,
    preferred: impl Fn(&str) -> bool,
    requested: &BTreeMap<String, String>,
    old: &BTreeMap<SmolStr, String>,
    groups: &[ControlPlaneGroup],
) -> Result<BTreeMap<SmolStr, String>, Problem> {
    let nodes = of_control_plane(groups);
    if nodes.is_empty() {
        let is_known = |name: &SmolStr| old.contains_key(name) || requested.contains_key(&**name);
        if members.iter().all(is_known) {
            // The restore is refused later, because nothing would launch control-plane nodes.
            return Ok(BTreeMap::new());
        }
        return Err(Problem::ZonesUnknown(members.clone()));
    }
    let mut free = nodes.clone();
    let mut zones = BTreeMap::new();
    for (name, zone) in requested {
        let name = SmolStr::from(name);
        if !members.contains(&name) {
            return Err(Problem::UnknownMember(name.into(), members.clone()));
        }
        let Some(place) = free.iter().position(|free| free == zone) else {
            return Err(Problem::NoNodeInZone {
                member: name,
                zone: zone.clone(),
                zones: nodes.into_iter().map(str::to_owned).collect(),
            });
        };
        zones.insert(name, free.remove(place).to_owned());
    }
    let of_old: &dyn Fn(&str, &str) -> bool = &|name, zone| old.get(name).is_some_and(|old| old == zone);
    for rule in [of_old, &is_in_name, &|_, _| true] {
        for name in members.iter().sorted_by_key(|name| !preferred(name)) {
            if !zones.contains_key(name)
                && let Some(index) = free.iter().position(|zone| rule(name, zone))
            {
                zones.insert(name.clone(), free.remove(index).to_owned());
            }
        }
    }
    Ok(zones)
}

/// Whether a member's name contains a zone, as in `a`, `a-1`, `eu-west-2a` and `master-eu-west-2a`.
fn is_in_name(name: &str, zone: &str) -> bool {
    let letter = name.split('-').next().filter(|letter| letter.len() == 1);
    name.contains(zone) || letter.is_some_and(|letter| zone.ends_with(letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(zones: &str, desired_capacity: i32) -> ControlPlaneGroup {
        ControlPlaneGroup {
            runs_etcd: true,
            zones: zones.split(' ').map(str::to_owned).collect(),
            desired_capacity,
            ..ControlPlaneGroup::default()
        }
    }

    /// The zones of the members. `old` and `requested` have pairs such as `a=z1a`.
    fn assigned(members: &str, old: &str, requested: &str, groups: &[ControlPlaneGroup]) -> String {
        let pairs = |text: &str| -> BTreeMap<String, String> {
            text.split(' ').filter_map(|pair| pair.split_once('=')).map(|(a, b)| (a.to_owned(), b.to_owned())).collect()
        };
        let members = members.split(' ').map(SmolStr::from).collect();
        let old = pairs(old).into_iter().map(|(name, zone)| (name.into(), zone));
        match assign(&members, |name| name == "new", &pairs(requested), &old.collect(), groups) {
            Ok(zones) => zones.iter().map(|(name, zone)| format!("{name}={zone}")).collect::<Vec<_>>().join(" "),
            Err(problem) => <&str>::from(problem.kind()).to_owned(),
        }
    }

    #[test]
    fn each_member_gets_the_zone_of_a_control_plane_node() {
        let three = ["z1a", "z1b", "z1c"].map(|zone| group(zone, 1));
        let old = "a=z1a b=z1b c=z1c";
        for (members, old, requested, groups, expected) in [
            ("a b c", old, "", &three[..], "a=z1a b=z1b c=z1c"),
            ("a b c", "", "", &three, "a=z1a b=z1b c=z1c"),
            ("a-1 b-1 c-1", "", "", &three, "a-1=z1a b-1=z1b c-1=z1c"),
            ("master-z1c", "", "", &three, "master-z1c=z1c"),
            // The volume counts more than the name.
            ("a b c", "a=z1c b=z1b c=z1a", "", &three, "a=z1c b=z1b c=z1a"),
            ("a b", "", "a=z1c", &three, "a=z1c b=z1b"),
            // Two control-plane nodes were removed, or moved to other zones.
            ("a b c", old, "", &[group("z1b", 1)], "b=z1b"),
            ("a b c", old, "", &[group("z1d", 1), group("z1b", 1)], "a=z1d b=z1b"),
            // `new` is in kops's spec, and has taken the place of c.
            ("a b c new", "a=z1a b=z1b c=z1c new=z1c", "", &three, "a=z1a b=z1b new=z1c"),
            ("c new", "", "", &[group("z1a", 1)], "new=z1a"),
            ("c new", "c=z1c new=z1c", "c=z1c", &[group("z1c", 1)], "c=z1c"),
            // All control-plane nodes are in one zone, or in one group.
            ("a b c", "", "", &[group("z1a", 3)], "a=z1a b=z1a c=z1a"),
            ("a b c", "", "", &[group("z1a z1b z1c", 3)], "a=z1a b=z1b c=z1c"),
            ("a", "", "", &[group("z1a", 0)], "a=z1a"),
            ("a b", "", "d=z1a", &three, "InvalidEvent"),
            ("a b", "", "a=z1d", &three, "InvalidEvent"),
            ("a b", "", "a=z1a b=z1a", &three, "InvalidEvent"),
            // There are no groups.
            ("a b", "", "", &[], "ZoneUnknown"),
            ("a b", "a=z1a b=z1b", "", &[], ""),
            ("a b", "", "a=z1a b=z1b", &[], ""),
        ] {
            assert_eq!(assigned(members, old, requested, groups), expected, "{members} {old} {requested}");
        }
    }
}

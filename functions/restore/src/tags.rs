//! The tags of the volumes and snapshots that a restore creates.

use etcd_backup_core::cluster::tags;
use etcd_backup_core::cluster::tags::{TAGS_MAX, Tags};
use etcd_backup_core::ids::{ClusterName, MemberKey, RestoreId};
use etcd_backup_core::restore::Restore;
use etcd_backup_core::settings::Settings;
use itertools::Itertools;
use jiff::Timestamp;

/// The number of tags by which control-plane nodes and kops find a volume.
const NEEDED_TAGS: usize = 6;

/// Adds the `cloudLabels` of kops's spec, unless EC2 would refuse them or they would change who finds the volume.
pub fn with_labels(mut tags: Tags, labels: &Tags) -> Tags {
    for (key, value) in labels.iter().filter(|(key, _)| !tags::is_needed_by_kops(key)) {
        let is_valid = (1..=128).contains(&key.chars().count()) && value.chars().count() <= 256;
        if is_valid && (tags.len() + NEEDED_TAGS < TAGS_MAX || tags.contains_key(key)) {
            tags.insert(key.clone(), value.clone());
        }
    }
    tags
}

/// Adds all tags by which control-plane nodes, kops and DLM of any version find a member's volume.
///
/// Removes the tags of AWS and of this project, and the one with which IAM would let the daily run delete its snapshots.
pub fn of_member(
    mut tags: Tags,
    cluster: &ClusterName,
    key: &MemberKey,
    members: &[&MemberKey],
    settings: &Settings,
) -> Tags {
    let foreign = ["aws:", "dlm:", tags::OURS, tags::INSTANCE_GROUP];
    // IAM ignores the case of keys.
    tags.retain(|key, _| !foreign.iter().any(|prefix| key.to_lowercase().starts_with(prefix)));
    // At EC2's limit of 50 tags, a missing tag is left out if control-plane nodes found the old volume without it.
    // Otherwise an optional tag makes room for it.
    let was_found = tags::is_findable(cluster, &key.etcd_cluster, &tags);
    let set = |tags: &mut Tags, key: &str, value: &str| {
        if tags.len() < TAGS_MAX || tags.contains_key(key) || !was_found {
            tags.insert(key.to_owned(), value.to_owned());
            trim(tags, TAGS_MAX, settings);
        }
    };
    let peers = members.iter().filter(|other| other.etcd_cluster == key.etcd_cluster);
    let all_members = peers.map(|peer| &peer.member).join(",");
    let etcd = format!("{}{}", tags::ETCD, key.etcd_cluster);
    // If the members are the same as before, they keep their order, because DLM may look for this value.
    let before = tags.get(&etcd).and_then(|value| Some(value.split_once('/')?.1));
    let same = before.filter(|before| before.split(',').sorted().join(",") == all_members);
    let all_members = same.unwrap_or(&all_members);
    let value = format!("{}/{all_members}", key.member);
    let owned = format!("{}{cluster}", tags::CLUSTER_OWNED);
    set(&mut tags, &etcd, &value);
    set(&mut tags, tags::CLUSTER, cluster.as_str());
    set(&mut tags, &owned, "owned");
    set(&mut tags, tags::NAME, &tags::volume_name(cluster, key));
    set(&mut tags, tags::ROLE_MASTER, "1");
    set(&mut tags, tags::ROLE_CONTROL_PLANE, "1");
    // With another value of a role tag, no node would find the volume.
    if !settings.targets(&tags)
        && let Some((key, value)) = settings.neutral_target_tags().find(|(key, _)| !tags::is_needed_by_kops(key))
    {
        set(&mut tags, key, value);
    }
    tags
}

/// Whether neither control-plane nodes, kops, DLM nor a restore need the tag with this key.
pub fn is_optional(key: &str, settings: &Settings) -> bool {
    !tags::is_needed_by_kops(key) && !settings.is_service_tag(key) && !key.starts_with(tags::OURS)
}

/// Whether a new volume gets the tag with this key even if it is no cloud label.
pub fn is_always_inherited(key: &str, settings: &Settings) -> bool {
    !is_optional(key, settings) || key == tags::OFF
}

/// Removes optional tags until no more than `max` tags are left.
fn trim(tags: &mut Tags, max: usize, settings: &Settings) {
    let excess = tags.len().saturating_sub(max);
    tags.extract_if(.., |key, _| is_optional(key, settings)).take(excess).for_each(drop);
}

/// The keys of the tags that an old volume must lose first, so that EC2's limit lets it get these.
///
/// Tags that it loses anyway come first. The first one that the function's role knows always stays.
pub fn in_the_way<'a>(tags: &'a Tags, added: &Tags, settings: &Settings) -> Vec<&'a str> {
    let keys = tags.keys().map(String::as_str).filter(|key| !key.starts_with("aws:"));
    let count = keys.clone().count() + added.keys().filter(|key| !tags.contains_key(*key)).count();
    let kept = keys.clone().find(|key| tags::is_known_to_role(key));
    let lost_anyway = keys.clone().rev().filter(|key| settings.is_service_tag(key) && Some(*key) != kept);
    lost_anyway.chain(keys.filter(|key| is_optional(key, settings))).take(count.saturating_sub(TAGS_MAX)).collect()
}

/// The tag that lets the function's role use an old volume, and by which no node finds it.
pub fn of_old_volume(cluster: &ClusterName) -> Tags {
    Tags::from([(tags::WRITTEN_FOR.to_owned(), cluster.to_string())])
}

/// The `Name` that kops gives to a member's volume with these tags, unless they have it.
pub fn missing_name(tags: &Tags) -> Option<String> {
    let (cluster, key) = tags::owner(tags)?;
    Some(tags::volume_name(&cluster, &key)).filter(|name| tags.get(tags::NAME) != Some(name))
}

/// The tags with which a restore creates the volume of a member.
///
/// Control-plane nodes, kops and DLM can't find it by them.
///
/// Other restores can, except if this is a drill.
pub fn at_creation(of_member: &Tags, key: &MemberKey, restore: &Restore, settings: &Settings) -> Tags {
    let mut tags = of_member.clone();
    tags.remove(tags::NAME);
    // There must be room for a `Name` even if it gets none from us, because some tools name every volume.
    trim(&mut tags, TAGS_MAX - 1, settings);
    tags.retain(|key, _| !settings.is_service_tag(key));
    tags.extend(unused(restore));
    if !restore.is_drill {
        tags.extend([member_tag(key, restore)]);
    }
    tags
}

/// The tags of a snapshot that a restore writes.
pub fn of_written_snapshot(restore: &Restore) -> Tags {
    let mut tags = unused(restore);
    tags.insert(tags::WRITTEN_FOR.to_owned(), restore.plan.cluster().to_string());
    let data = restore.plan.metadata().filter(|_| !restore.is_drill);
    tags.extend(data.map(|metadata| (tags::DATA.to_owned(), metadata.sha256.clone())));
    tags
}

/// The tags that allow a restore to delete what it has created.
fn unused(restore: &Restore) -> Tags {
    Tags::from([tags::RESTORE, tags::UNUSED].map(|key| (key.to_owned(), restore.id().to_string())))
}

/// The tags of the snapshot of a member's old volume. It has no etcd tag, so it is never chosen by itself.
///
/// It gets the optional tags that the new volume takes from the old one, because an organization may demand them. Nodes
/// need at least three other tags on a volume, so ours fit within [`TAGS_MAX`].
pub fn of_rollback(key: &MemberKey, restore: &Restore, settings: &Settings) -> Tags {
    let new = restore.plan.members[key].new.as_ref();
    let mut tags = new.map_or_default(|new| new.tags.clone());
    tags.extend(new.filter(|new| new.rollback_needs_dropped_tags).into_iter().flat_map(|new| new.dropped_tags.clone()));
    tags.retain(|key, _| is_optional(key, settings));
    tags.extend([
        (tags::CLUSTER.to_owned(), restore.plan.cluster().to_string()),
        (tags::RESTORE.to_owned(), restore.id().to_string()),
        member_tag(key, restore),
    ]);
    tags
}

fn member_tag(key: &MemberKey, restore: &Restore) -> (String, String) {
    let value = format!("{key} {}", restore.started_at);
    (tags::RESTORE_MEMBER.to_owned(), value)
}

/// The restore that has made a volume or snapshot for a member, as its tags tell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    pub restore: RestoreId,
    pub started_at: Timestamp,
    pub member: MemberKey,
}

impl Origin {
    /// `None` if no restore has made it, if a drill has, or if a volume has got the tags of its member since.
    pub fn of(tags: &Tags) -> Option<Self> {
        let (key, started_at) = tags.get(tags::RESTORE_MEMBER)?.split_once(' ')?;
        let (etcd_cluster, member) = key.split_once('/')?;
        let origin = Self {
            restore: tags.get(tags::RESTORE)?.as_str().into(),
            started_at: started_at.parse().ok()?,
            member: MemberKey::new(etcd_cluster, member),
        };
        (origin.restore.is_valid() && origin.member.is_valid()).then_some(origin)
    }
}

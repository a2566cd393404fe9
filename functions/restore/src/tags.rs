//! The tags of new volumes.

use etcd_backup_core::ids::{ClusterName, MemberKey, RestoreId};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::tags::{self, Tags};
use itertools::Itertools;
use serde_json::json;

/// EC2 allows no more tags on a volume.
const TAGS_MAX: usize = 50;

/// Adds all tags by which masters, kops and DLM of any version find a member's volume. Removes the tags of AWS and of this
/// project.
pub fn complete(
    mut tags: Tags,
    cluster: &ClusterName,
    key: &MemberKey,
    all_members: &str,
    settings: &Settings,
) -> Tags {
    let foreign = ["aws:", "dlm:", tags::OURS];
    tags.retain(|key, _| !foreign.iter().any(|prefix| key.starts_with(prefix)));
    // If there is no room for a tag, masters have found the old volume without it.
    let set = |tags: &mut Tags, key: &str, value: &str| {
        if tags.len() < TAGS_MAX || tags.contains_key(key) {
            tags.insert(key.to_owned(), value.to_owned());
        }
    };
    let etcd = format!("{}{}", tags::ETCD, key.etcd_cluster);
    // If the members are the same as before, they keep their order, because DLM may look for this value.
    let before = tags
        .get(&etcd)
        .and_then(|value| Some(value.split_once('/')?.1));
    let same = before.filter(|before| before.split(',').sorted().join(",") == all_members);
    let all_members = same.unwrap_or(all_members);
    let value = format!("{}/{all_members}", key.member);
    let owned = format!("{}{cluster}", tags::CLUSTER_OWNED);
    set(&mut tags, &etcd, &value);
    set(&mut tags, tags::CLUSTER, cluster.as_str());
    set(&mut tags, &owned, "owned");
    if !tags.contains_key(tags::NAME) {
        set(&mut tags, tags::NAME, &tags::volume_name(cluster, key));
    }
    set(&mut tags, tags::ROLE_MASTER, "1");
    set(&mut tags, tags::ROLE_CONTROL_PLANE, "1");
    if !settings.targets(&tags)
        && let Some((key, value)) = settings.neutral_target_tags().next()
    {
        set(&mut tags, key, value);
    }
    tags
}

/// The tags with which a restore creates a volume. Masters, kops and DLM can't find it by them.
pub fn at_creation(tags: &Tags, restore: &RestoreId, settings: &Settings) -> Tags {
    let mut tags = tags.clone();
    tags.retain(|key, _| !settings.is_service_tag(key) && key != tags::NAME);
    tags.insert(tags::RESTORE.to_owned(), restore.to_string());
    tags
}

/// The tags of the snapshots that a restore takes and writes. They have no etcd tag, so they are never chosen by themselves.
pub fn of_snapshot(cluster: &ClusterName, restore: &RestoreId) -> Tags {
    Tags::from([
        (tags::CLUSTER.to_owned(), cluster.to_string()),
        (tags::RESTORE.to_owned(), restore.to_string()),
    ])
}

/// The option of the AWS CLI with which a new snapshot gets the tag that lets the function read it.
pub fn cli_option(cluster: &ClusterName) -> String {
    let tags = json!([{"Key": tags::CLUSTER, "Value": cluster}]);
    let specifications = json!([{"ResourceType": "snapshot", "Tags": tags}]);
    format!("--tag-specifications '{specifications}'")
}

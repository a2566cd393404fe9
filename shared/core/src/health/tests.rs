use jiff::ToSpan;
use serde_json::json;

use super::*;
use crate::backup::BackupMetadata;
use crate::cluster::tags::Tags;
use crate::cluster::{Attachment, VolumeKind};
use crate::ids::BackupId;
use crate::state::StateName;
use crate::state_store::{BackupStore, S3Prefix, Spec};

const NOW: Timestamp = Timestamp::constant(1_795_332_600, 0);

/// The state of a cluster that has a letter for each volume of the members `a`, `b` and `c`, separated by spaces.
///
/// `U` is in use, `d` is detached, `f` has failed, and `-` doesn't exist. `1` and `2` were created blank that many
/// hours ago. So was `3`, which is detached. `G` is like `1` with a good snapshot, and `m` is a minute older than `1`.
/// `n` has lost the tags of its cluster, and `x` also its `Name`.
/// `S` has an old snapshot of an etcd with three members, and `s` of one with a single member.
/// A restore has untagged `O`, and `o`, which is detached. It has created `w`, and has decided to keep `W`.
fn state(members: &str) -> ClusterState {
    let mut volumes = Vec::new();
    let mut backups = Backups::default();
    for (member, letters) in ["a", "b", "c"].into_iter().zip(members.split(' ')) {
        for letter in letters.chars().filter(|letter| *letter != '-') {
            let is = |letters: &str| letters.contains(letter);
            let id = VolumeId::from(format!("vol-{member}{letter}"));
            let tags = [
                ("KubernetesCluster", "k8s".to_owned(), !is("nx")),
                ("k8s.io/etcd/main", format!("{member}/a,b,c"), !is("OowW")),
                ("Name", format!("{member}.etcd-main.k8s"), !is("xw")),
                (RESTORE, "r-1".to_owned(), is("wW")),
                (UNUSED, "r-1".to_owned(), is("w")),
            ];
            let hours = if is("Gm") { 1 } else { letter.to_digit(10).unwrap_or(1000) };
            if is("GSs") {
                let source = BackupSource::Volume(id.clone());
                let id = BackupId::Snapshot(id.as_str().into());
                let member_ids = if is("s") { vec![1] } else { vec![1, 2, 3] };
                let metadata = BackupMetadata { member_ids, ..BackupMetadata::default() };
                backups.known.insert(id.clone(), Verification::Good(metadata));
                let at = if is("G") { NOW } else { NOW - 9.hours() };
                backups.add(vec![Backup { id, at, source, member: None, is_pending: false }]);
            }
            let tags = tags.into_iter().filter(|tag| tag.2).map(|(key, value, _)| (key.to_owned(), value));
            let mut volume = attached(id.as_str(), tags.collect());
            volume.state = if is("f") { VolumeState::Error } else { VolumeState::Usable };
            volume.created = NOW - i64::from(hours).hours() - i64::from(is("m")).minutes();
            volume.is_from_snapshot = is("wW");
            volume.attachment.take_if(|_| is("dowW3"));
            volumes.push(volume);
        }
    }
    state_with(&volumes, &backups)
}

/// An old volume that the only control-plane node has attached.
fn attached(id: &str, tags: Tags) -> Volume {
    Volume {
        id: id.into(),
        state: VolumeState::Usable,
        created: Timestamp::UNIX_EPOCH,
        is_from_snapshot: false,
        zone: String::new(),
        kind: VolumeKind::default(),
        encryption: None,
        attachment: Some(Attachment {
            instance: "i-1".into(),
            device: String::new(),
            delete_on_termination: false,
            since: Timestamp::UNIX_EPOCH,
        }),
        tags: tags.into(),
    }
}

fn state_with(volumes: &[Volume], backups: &Backups) -> ClusterState {
    health_with(volumes, backups, &StateStore::default()).state().clone()
}

fn health_with(volumes: &[Volume], backups: &Backups, state_store: &StateStore) -> Health {
    let name = &"k8s".into();
    let node = ControlPlaneNode {
        is_stopped: false,
        is_terminating: false,
        runs_etcd: true,
        launched: Timestamp::UNIX_EPOCH,
        volumes: Vec::new(),
    };
    let observed = Observation {
        name,
        volumes: volumes.iter().collect(),
        etcd: &Cluster::find(name, volumes, []),
        nodes: &[("i-1".into(), node)].into(),
        last_members: &[],
        has_groups: true,
        state_store,
        backups,
        now: NOW,
    };
    Health::of(&observed)
}

#[test]
fn the_volumes_show_the_state() {
    for (members, expected) in [
        ("U U U", "in_use"),
        ("U U -", "in_use"),
        ("U U 1", "in_use"),
        ("U G 1", "in_use"),
        ("n n n", "in_use"),
        ("Uw Uw Uw", "in_use"),
        ("UW UW OW", "in_use"),
        ("s 1 1", "in_use"),
        ("S 1 1", "no_quorum"),
        ("U - -", "no_quorum"),
        ("U d f", "no_quorum"),
        ("U 1 1", "no_quorum"),
        ("U m 1", "no_quorum"),
        ("U 3 -", "no_quorum"),
        ("o o o", "no_quorum"),
        ("- - -", "lost"),
        ("w w w", "lost"),
        ("OW OW OW", "between_volumes"),
        ("oW oW oW", "between_volumes"),
        ("W W W", "between_volumes"),
        ("x x x", "unknown"),
        ("U 2 1", "unknown"),
    ] {
        assert_eq!(json!(state(members).name()), expected, "{members}");
    }
}

/// `main/b` got a blank volume 5 hours ago. Each letter is a backup of one of the hours since.
///
/// kops has made `k` with the old members, `K` with a new one, and `u`, which nobody has read. Of the volume's own
/// snapshots, `G` is good, `x` is blank, and `?` wasn't read.
#[test]
fn only_evidence_shows_that_a_volume_is_filled() {
    use Filling::*;
    let volumes = ["a", "b", "c"].map(|member| {
        let tags = [("KubernetesCluster", "k8s".to_owned()), ("k8s.io/etcd/main", format!("{member}/a,b,c"))];
        let volume = attached(member, tags.map(|(key, value)| (key.to_owned(), value)).into());
        if member == "b" { Volume { created: NOW - 5.hours(), ..volume } } else { volume }
    });
    for (letters, filling, has_bad_snapshot) in [
        ("", Unproven, false),
        ("u", Unproven, false),
        ("k?", Unproven, false),
        ("k", Stuck, false),
        ("xku", Stuck, false),
        ("KxK", Stuck, false),
        ("K", Done, false),
        ("xK", Done, false),
        ("kG", Done, false),
        ("Gx", Done, true),
    ] {
        let mut backups = Backups::default();
        for (hours, letter) in [6, 4, 3, 2].into_iter().zip(format!("k{letters}").chars()) {
            let id = BackupId::Snapshot(hours.to_string().into());
            let good = |member_ids| Verification::Good(BackupMetadata { member_ids, ..BackupMetadata::default() });
            let found = match letter {
                'k' => Some(good(vec![1, 2, 3])),
                'K' | 'G' => Some(good(vec![1, 4, 3])),
                'x' => Some(Verification::Damaged("It is blank.".to_owned().into())),
                _ => None,
            };
            backups.known.extend(found.map(|found| (id.clone(), found)));
            let source =
                if "kKu".contains(letter) { BackupSource::StateStore } else { BackupSource::Volume("b".into()) };
            backups.add(vec![Backup { id, at: NOW - hours.hours(), source, member: None, is_pending: false }]);
        }
        let health = health_with(&volumes, &backups, &StateStore::default());
        let found = (health.members(&MAIN.into())[1].filling, !health.bad_backups().is_empty());
        assert_eq!(found, (filling, has_bad_snapshot), "{letters}");
    }

    // The age of the volume, and how much later a snapshot shows it blank.
    for (hours, minutes, filling) in [(5, 29, Unproven), (5, 30, Stuck), (47, 29, Unproven), (48, 29, Done)] {
        let mut volumes = volumes.clone();
        volumes[1].created = NOW - hours.hours();
        let (id, at) = (BackupId::Snapshot("blank".into()), volumes[1].created + minutes.minutes());
        let mut backups = Backups::default();
        backups.known.insert(id.clone(), Verification::Damaged("It is blank.".to_owned().into()));
        backups.add(vec![Backup { id, at, source: BackupSource::Volume("b".into()), member: None, is_pending: false }]);
        let health = health_with(&volumes, &backups, &StateStore::default());
        assert_eq!(health.members(&MAIN.into())[1].filling, filling, "{hours} {minutes}");
    }
}

#[test]
fn the_spec_only_names_the_members_if_no_volume_does() {
    let spec =
        Spec::parse(b"spec: {etcdClusters: [{name: main, etcdMembers: [{name: a}, {name: b}, {name: c}]}]}").ok();
    let store = StateStore { spec, ..StateStore::default() };
    let members = |volumes: &[Volume]| {
        let health = health_with(volumes, &Backups::default(), &store);
        health.all_members().map(|member| &member.key).join(" ")
    };
    let tags = [("KubernetesCluster", "k8s"), ("k8s.io/etcd/main", "a/a")];
    let only = attached("vol-a", tags.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
    assert_eq!(members(&[only]), "main/a");
    assert_eq!(members(&[]), "main/a main/b main/c");
}

/// Each volume is its etcd tag. With a `-` before it, it is detached.
#[test]
fn a_removed_member_does_not_count() {
    let of_main = BackupStore {
        future_written_at: None,
        archived: Default::default(),
        is_spec_invalid: false,
        cluster: "k8s".into(),
        etcd_cluster: MAIN.into(),
        location: S3Prefix::parse("s3://state/k8s/backups/etcd/main").unwrap(),
        files: BTreeSet::new(),
        created_at: None,
        backup_interval: None,
        expirations: BTreeMap::new(),
    };
    for (in_spec, tags, members, state) in [
        ("a", "a/a -b/a,b,c -c/a,b,c", "a", "in_use"),
        ("a", "-a/a -b/a,b,c -c/a,b,c", "a", "no_quorum"),
        ("a", "-b/a,b,c", "a", "no_quorum"),
        ("abd", "a/a,b,d -c/a,b,c d/a,b,d", "abd", "in_use"),
        // Another volume still names the member.
        ("a", "a/a,b,c -b/a,b,c -c/a,b,c", "abc", "no_quorum"),
        ("a", "a/a b/a,b,c -c/a,b,c", "abc", "in_use"),
        // The spec has grown again, is of another cluster, or is missing.
        ("abc", "a/a -b/a,b,c -c/a,b,c", "abc", "no_quorum"),
        ("x", "-a/a,b,c -b/a,b,c -c/a,b,c", "abc", "no_quorum"),
        ("", "a/a -b/a,b,c -c/a,b,c", "abc", "no_quorum"),
    ] {
        let names = in_spec.chars().map(|name| json!({"name": name})).collect_vec();
        let file = json!({"spec": {"etcdClusters": [{"name": "main", "etcdMembers": names}]}});
        let spec = (!in_spec.is_empty()).then(|| Spec::parse(file.to_string().as_bytes()).unwrap());
        let volumes = tags.split(' ').map(|tag| {
            let tags = [("KubernetesCluster", "k8s"), ("k8s.io/etcd/main", tag.trim_start_matches('-'))];
            let mut volume = attached(tag, tags.map(|(key, value)| (key.to_owned(), value.to_owned())).into());
            volume.attachment.take_if(|_| tag.starts_with('-'));
            volume
        });
        let store = StateStore { spec, backup_stores: vec![of_main.clone()], ..StateStore::default() };
        let health = health_with(&volumes.collect_vec(), &Backups::default(), &store);
        assert_eq!(health.all_members().map(|member| &member.key.member).join(""), members, "{in_spec}: {tags}");
        assert_eq!(json!(health.state().name()), state, "{in_spec}: {tags}");
    }
}

#[test]
fn the_text_names_each_member_that_is_down() {
    insta::assert_snapshot!(state("U d -").text(), @"The cluster is down, because etcd has lost its quorum: main/b has a volume that isn't attached, main/c has no volume.");
}

#[test]
fn a_cluster_is_never_lost_whichever_tags_its_attached_volumes_lack() {
    let tags = |member: &str| {
        [
            ("KubernetesCluster", "k8s".to_owned()),
            ("kubernetes.io/cluster/k8s", "owned".to_owned()),
            ("k8s.io/etcd/main", format!("{member}/a,b,c")),
            ("k8s.io/role/master", "1".to_owned()),
            ("k8s.io/role/control-plane", "1".to_owned()),
            ("Name", format!("{member}.etcd-main.k8s")),
        ]
    };
    for (kept, has_snapshots) in (0..6).powerset().cartesian_product([false, true]) {
        let mut backups = Backups::default();
        let volumes = ["a", "b", "c"].map(|member| {
            let tags = kept.iter().map(|&index| tags(member)[index].clone());
            attached(member, tags.map(|(key, value)| (key.to_owned(), value)).collect())
        });
        for volume in volumes.iter().filter(|_| has_snapshots) {
            let (id, source) = (BackupId::Snapshot(volume.id.as_str().into()), BackupSource::Volume(volume.id.clone()));
            backups.add(vec![Backup { id, at: NOW, source, member: None, is_pending: false }]);
        }
        let state = state_with(&volumes, &backups);
        assert!([StateName::InUse, StateName::Unknown].contains(&state.name()), "{state:?} with {:?}", volumes[0].tags);
        assert!(!health_with(&volumes, &backups, &StateStore::default()).needs_restore(&MAIN.into()));
    }
}

#[test]
fn root_volumes_and_those_of_pods_do_not_hide_a_loss() {
    let mut root = attached("vol-root", Tags::from([("KubernetesCluster".to_owned(), "k8s".to_owned())]));
    root.attachment.as_mut().unwrap().delete_on_termination = true;
    let of_pod = attached("vol-pod", Tags::from([("CSIVolumeName".to_owned(), "pvc-1".to_owned())]));
    assert_eq!(state_with(&[root, of_pod], &Backups::default()), ClusterState::Lost);
}

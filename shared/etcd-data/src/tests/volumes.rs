//! Tests which database of a volume is the current one, and writes volumes.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;

use super::{BLOCK_BYTES, OWN, SHARED, Volume, file_with, volumes};
use crate::database::{Database, write_database};
use crate::member::{Member, NewCluster};
use crate::{ReadError, trashcan};

fn read_all(file: &File) -> Vec<u8> {
    let mut bytes = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// After a crash, `/state` may be incomplete. Then the only database is the current one.
#[test]
fn a_database_is_found_without_the_state() {
    for volume in volumes(OWN, "state-torn-all").values() {
        let (member, database) = volume.database().unwrap();
        assert_eq!(member.etcd_version, None);
        Database::open(database).unwrap();
    }
}

#[test]
fn databases_of_new_versions_are_read() {
    for name in ["etcd-3.6.14-b", "etcd-3.7.1-a"] {
        for volume in volumes(OWN, name).values() {
            let (member, database) = volume.database().unwrap();
            let database = Database::open(database).unwrap();
            assert!(database.summary().unwrap().member_ids.contains(&member.member_id.unwrap()));
            assert!(!database.live(&|_| true).unwrap().is_empty());
            assert!(database.summary().unwrap().etcd_version.is_some_and(|minor| name.contains(&minor)));
        }
    }
}

/// After a restore by etcd-manager, the old database is in `/data-trashcan`, or still in `/data`.
#[test]
fn old_databases_are_ignored() {
    for (name, version) in [("restored-3.5.16-trashcan", "3.5.16"), ("two-data-directories", "3.5.30")] {
        for volume in volumes(OWN, name).values() {
            let (member, database) = volume.database().unwrap();
            assert_eq!(member.etcd_version.as_deref(), Some(version));
            Database::open(database).unwrap();
        }
    }
}

/// The half-filled databases are intact, and have `kube-system` and the higher revisions.
#[test]
fn a_quarantined_database_is_not_copied_and_the_trashcan_has_the_complete_one() {
    let volume = &volumes(SHARED, "trashcans/half-copied-twice")["a"];
    assert_eq!(volume.database().unwrap_err(), ReadError::Quarantined);

    let before = volumes(SHARED, "trashcans/before-two-copies")["a"].database().unwrap().1;
    let member_ids = Database::open(before).unwrap().summary().unwrap().member_ids;
    let [token] = &trashcan::tokens(volume, &member_ids).unwrap()[..] else { panic!("not one token") };
    let mut file = tempfile::tempfile().unwrap();
    trashcan::copy_database(volume, token, &mut file).unwrap();
    assert_eq!(Database::open(file).unwrap().summary().unwrap().revision, 166);
    assert_eq!(trashcan::tokens(volume, &[1]).unwrap(), [""; 0]);
    assert!(matches!(trashcan::copy_database(volume, "other", &mut Vec::new()), Err(ReadError::Damaged(_))));
}

#[test]
fn damaged_and_unusual_volumes_are_told_apart() {
    let describe = |volume: &Volume| {
        let (member, database) = volume.database()?;
        let database = Database::open(database)?;
        database.summary()?;
        let found = database.live(&|key| key == b"/registry/namespaces/kube-system")?;
        let is_full = if member.is_full { "full volume, " } else { "" };
        Ok(format!("{is_full}{}", if found.is_empty() { "no Kubernetes" } else { "good" }))
    };
    let damaged = volumes(&format!("{SHARED}/damaged-volumes"), "volumes");
    let found = damaged.iter().map(|(name, volume)| match describe(volume) {
        Ok(found) => format!("{name}: {found}"),
        Err(ReadError::Damaged(_) | ReadError::NoFilesystem | ReadError::NoEtcdData) => format!("{name}: damaged"),
        Err(_) => format!("{name}: can't be read"),
    });
    let expected = [
        "ext4-8k-blocks: can't be read",
        "generations-a: good",
        "generations-b: good",
        "generations-c: good",
        "hostile-memory: no Kubernetes",
        "hostile-time: no Kubernetes",
        "lease-bit: damaged",
        "old-api-version: good",
        "one-master-db-truncated: damaged",
        "owned-custom-resources: good",
        "state-lost-one-master: no Kubernetes",
        "volume-full: full volume, no Kubernetes",
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
}

fn new_cluster() -> NewCluster {
    NewCluster {
        token: "r-1f2e3d4c5b6a".to_owned(),
        id: 1_795_332_600_000_000,
        members: ["a", "b"].map(|member| Member::new("k8s.mycompany.tld", "main", member).unwrap()).to_vec(),
        etcd_version: "3.5.30".to_owned(),
    }
}

/// On an encrypted volume, a block that was never written doesn't read as zeros.
#[test]
fn zeros_in_a_file_are_written_too() {
    let database = [vec![1; 100], vec![0; 3 * BLOCK_BYTES], vec![2; 100]].concat();
    let noise = (0..256).map(|index| (index, vec![0xa5; BLOCK_BYTES]));
    let mut volume = Volume { size_bytes: 1 << 30, blocks: noise.collect() };
    let mut add = |index, block| {
        volume.blocks.insert(index, block);
        Ok(())
    };
    new_cluster().write_volume(0, 1, &file_with(&database), &mut add).unwrap();
    let (_, copy) = volume.database().unwrap();
    assert!(read_all(&copy) == database);
}

#[test]
fn a_written_volume_has_the_database_and_the_state() {
    let cluster = new_cluster();
    let database = tempfile::tempfile().unwrap();
    write_database(None, &|_| true, cluster.id, &database).unwrap();
    for member in [0, 1] {
        let mut volume = Volume { size_bytes: 2 << 30, ..Volume::default() };
        let mut add = |index, block| {
            assert_eq!(volume.blocks.insert(index, block), None);
            Ok(())
        };
        cluster.write_volume(member, 2, &database, &mut add).unwrap();
        assert!(volume.blocks.len() < 30, "{}", volume.blocks.len());
        let (found, mut copy) = volume.database().unwrap();
        assert_eq!(found.etcd_version.as_deref(), Some("3.5.30"));
        assert_eq!(read_all(&copy), read_all(&database));
        assert_eq!(copy.read(&mut [0]).unwrap(), 0);
    }
}

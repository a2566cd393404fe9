//! Writes the data of new members to snapshots.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;

use etcd_backup_aws::backups::Listing;
use etcd_backup_aws::ebs;
use etcd_backup_core::bail;
use etcd_backup_core::error::{AwsError, Error};
use etcd_backup_core::ids::{MemberKey, SnapshotId};
use etcd_backup_core::restore_record::Restore;
use etcd_data::ReadError;
use etcd_data::database::{Database, write_database};
use etcd_data::member::{NewCluster, Node};
use futures::future::join_all;
use jiff::Timestamp;
use tokio::task::spawn_blocking;

use crate::nodes::Nodes;
use crate::run::Runner;
use crate::tags;

impl Runner<'_> {
    /// Writes a snapshot with the new data for each of these members. Only `main` gets the data of the backup.
    pub async fn write_snapshots(
        self,
        restore: &mut Restore,
        members: &BTreeSet<MemberKey>,
    ) -> Result<(), Error> {
        let source = self.chosen_database(restore).await?;
        let revision = restore.revision;
        let written = spawn_blocking(move || -> Result<_, ReadError> {
            let (main, empty) = (tempfile::tempfile()?, tempfile::tempfile()?);
            write_database(Some(&source), revision, &main)?;
            write_database(None, revision, &empty)?;
            Ok((Arc::new(main), Arc::new(empty), Nodes::read(&source)?))
        });
        let (main, empty, nodes) = match written.await {
            Ok(Ok(written)) => written,
            Ok(Err(error)) => bail!(VolumeFailed, "The new data can't be written: {error}"),
            Err(panic) => bail!(VolumeFailed, "The new data can't be written: {panic}"),
        };
        restore.repairs = nodes.repairs(self.aws, &restore.event.cluster).await?;
        let snapshots = members.iter().map(async |key| {
            let database = if key.is_main() { &main } else { &empty };
            (key, self.write_member(restore, key, database.clone()).await)
        });
        // If one fails, the others needn't be written again.
        let mut result = Ok(());
        for (key, snapshot) in join_all(snapshots).await {
            let member = restore.members.get_mut(key);
            let new = member
                .and_then(|member| member.new.as_mut())
                .expect("it gets a volume");
            match snapshot {
                Ok(id) => (new.snapshot, new.changed_at) = (Some(id), Timestamp::now()),
                Err(error) => result = Err(error.into()),
            }
        }
        result
    }

    async fn chosen_database(self, restore: &Restore) -> Result<Database, Error> {
        let chosen = restore.backup.as_ref().expect("it is planned");
        let mut listing = Listing::new(self.aws, self.settings, &restore.event.cluster).await?;
        if let Some(database) = listing.database(chosen).await? {
            return Ok(database);
        }
        listing.backups.all = vec![chosen.clone()];
        bail!(
            NoBackup,
            "The backup can't be read any more: {}\nMake a new plan, and carry it out:\n{}",
            listing.backups.unusable(None).unwrap_or_default(),
            restore.event.as_plan().command()
        )
    }

    async fn write_member(
        self,
        restore: &Restore,
        key: &MemberKey,
        database: Arc<File>,
    ) -> Result<SnapshotId, AwsError> {
        let cluster = &restore.event.cluster;
        // All members must have the same list.
        let is_peer = |(other, _): &(&MemberKey, _)| other.etcd_cluster == key.etcd_cluster;
        let members = Vec::from_iter(restore.planned_volumes().filter(is_peer));
        let index = members.iter().position(|(other, _)| *other == key);
        let index = index.expect("it gets a volume");
        let size_gib = members[index].1.kind.size_gib;
        let nodes = members.iter().filter_map(|(key, _)| {
            Node::new(cluster.as_str(), key.etcd_cluster.as_str(), &key.member)
        });
        let new = NewCluster {
            token: restore.id.to_string(),
            id: restore.revision,
            members: nodes.collect(),
            etcd_version: restore.etcd_version.clone(),
        };
        let tags = tags::of_snapshot(cluster, &restore.id);
        let encryption = restore.encryption.as_ref();
        ebs::write_snapshot(self.aws, size_gib, encryption, &tags, move |send| {
            new.write_volume(index, size_gib.unsigned_abs().into(), &database, send)
        })
        .await
    }
}

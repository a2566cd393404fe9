//! Writes the data of new members to snapshots, and reads it back.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::sync::Arc;

use backon::Retryable;
use etcd_backup_aws::Aws;
use etcd_backup_aws::ebs::{CALLS_MAX, Contents, Ebs, UNTIL_TAGS_COUNT};
use etcd_backup_backups::file::{Hasher, sha256};
use etcd_backup_backups::{BlocksChecksum, Catalog, EbsReader, OpenBackup, OpenError, run_blocking};
use etcd_backup_core::backup::{BackupError, BackupSource};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::{MemberKey, SnapshotId};
use etcd_backup_core::restore::{Checksums, NewVolume, Outdated, Plan, Problem, Restore, Step};
use etcd_backup_kubernetes::key::is_restored;
use etcd_data::ReadError;
use etcd_data::database::write_database;
use etcd_data::member::{Member, NewCluster};
use etcd_data::volume::copy_database;
use futures::future::join_all;
use futures::stream::{self, StreamExt, TryStreamExt};
use jiff::Timestamp;
use tokio::sync::{Mutex, mpsc};

use super::outdated;
use crate::context::Context;
use crate::drift::drift;
use crate::tags;

/// If temporary errors interrupt this many snapshots of a member in a row, the restore stops.
const WRITES_MAX: u32 = 5;

/// Restores that run in the same process take turns with their databases, because the disk only has room for one.
pub static DISK: Mutex<()> = Mutex::const_new(());

/// Reads the backup of a plan again.
///
/// # Errors
///
/// If it can't be read any more, or has other data than at the time of the plan.
pub async fn open_backup(catalog: &mut Catalog<'_>, plan: &Plan) -> Result<OpenBackup, Problem> {
    let is_same =
        |opened: &OpenBackup| plan.metadata().is_some_and(|metadata| metadata.sha256 == opened.metadata.sha256);
    if let Some(path) = &plan.event.file {
        return match catalog.open_file(path).await {
            Ok(opened) if is_same(&opened) => Ok(opened),
            Ok(_) | Err(BackupError::FileDamaged { .. }) => Err(outdated(plan, Outdated::FileChanged)),
            Err(error) => Err(error.into()),
        };
    }
    let opened = catalog.open(&plan.backup).await?;
    match (opened, catalog.state_store.outage()) {
        (Some(opened), _) if is_same(&opened) => Ok(opened),
        (None, Some(error)) if plan.backup.base().source == BackupSource::StateStore => Err(error.clone().into()),
        _ => {
            catalog.backups.all = vec![plan.backup.clone()];
            Err(Problem::BackupChanged(catalog.backups.unusable(None)))
        }
    }
}

/// At most how many bytes a step sends and receives.
pub fn bytes_to_transfer(step: &Step, restore: &Restore, has_backup: bool) -> u64 {
    let must_download = !has_backup && restore.plan.event.file.is_none();
    let copies = match step {
        Step::Write(members) => members.iter().filter(|key| key.is_main()).count() + usize::from(must_download),
        Step::ReadBack(_) => 1,
        _ => 0,
    };
    copies as u64 * restore.plan.metadata().map_or(0, |metadata| metadata.size_bytes)
}

/// Writes a snapshot with the new data for each of these members. Only `main` gets the data of the backup.
pub async fn snapshots(
    context: Context<'_>,
    restore: &mut Restore,
    members: &BTreeSet<MemberKey>,
    backup: Option<OpenBackup>,
) -> Result<(), Problem> {
    let _turn = DISK.lock().await;
    let aws = context.aws;
    let mut catalog = Catalog::new(aws, context.settings, restore.plan.cluster()).await?;
    let OpenBackup { database, contents, metadata, .. } = match backup {
        Some(backup) => backup,
        None => open_backup(&mut catalog, &restore.plan).await?,
    };
    restore.drift = drift(aws, restore.plan.cluster(), &contents, metadata.data_at).await?;
    let revision = restore.revision;
    let databases = run_blocking(move || {
        let main = tempfile::tempfile()?;
        let empty = tempfile::tempfile()?;
        write_database(Some(&database), &is_restored, revision, &main)?;
        write_database(None, &is_restored, revision, &empty)?;
        Ok((sha256(&main)?, Arc::new(main), Arc::new(empty)))
    });
    let (checksum, main, empty) = &databases.await.map_err(|error| catalog.disk_error(error))?;

    let before = &restore.clone();
    let mut writes = Vec::new();
    for (key, new, creation) in restore.creations(members) {
        let database = Arc::clone(if key.is_main() { main } else { empty });
        writes.push(async move {
            let written = snapshot(aws, before, key, new, database, &mut creation.writes).await;
            let written = written.map_err(|problem| explain(problem, new, creation.writes));
            if written.as_ref().err().and_then(Problem::outage).is_none() {
                creation.writes = 0;
            }
            let (id, blocks) = written?;
            creation.unverified = key.is_main().then(|| Checksums { database: checksum.clone(), blocks });
            creation.snapshot = Some(id);
            creation.asked_at = Timestamp::now();
            Ok(())
        });
    }
    // If one fails, the others needn't be written again.
    let problems = join_all(writes).await.into_iter().filter_map(Result::<(), Problem>::err);
    // A temporary problem must not hide one that stops the restore.
    problems.min_by_key(|problem| problem.outage().is_some()).map_or(Ok(()), Err)
}

/// Names the KMS key if that is why a write has failed. After too many writes, no error counts as temporary.
fn explain(problem: Problem, new: &NewVolume, writes: u32) -> Problem {
    match problem {
        Problem::WriteRefused(error) if error.is_transient && writes >= WRITES_MAX => {
            let advice = format!("Errors have interrupted {writes} snapshots in a row. Resume the restore later.");
            Problem::WriteRefused(AwsError { is_transient: false, ..error }.with_advice(advice))
        }
        Problem::WriteRefused(error) => Problem::WriteRefused(error.with_key(new.key_arn())),
        problem => problem,
    }
}

/// The etcd cluster of a member, and the member's index in it. All its members must get the same list.
fn new_cluster(restore: &Restore, key: &MemberKey) -> (NewCluster, usize) {
    let plan = &restore.plan;
    let name = &key.etcd_cluster;
    let peers = restore.volumes.keys().filter(|peer| peer.etcd_cluster == *name);
    let member = |peer: &MemberKey| Member::new(plan.cluster().as_str(), name.as_str(), &peer.member);
    let etcd_version = plan.data.as_ref().map(|data| data.etcd_version.clone());
    let cluster = NewCluster {
        token: plan.id.to_string(),
        // The revision is a unique cluster id: no earlier etcd had it, and it changes if the members begin anew.
        id: restore.revision,
        members: peers.clone().filter_map(member).collect(),
        etcd_version: etcd_version.unwrap_or_default(),
    };
    (cluster, peers.take_while(|peer| *peer != key).count())
}

/// Writes the snapshot of one member, and counts it in `writes`. Also returns the checksum of its blocks.
async fn snapshot(
    aws: &Aws,
    restore: &Restore,
    key: &MemberKey,
    new: &NewVolume,
    database: Arc<File>,
    writes: &mut u32,
) -> Result<(SnapshotId, String), Problem> {
    let ebs = Ebs::new(aws);
    let tags = tags::of_written_snapshot(restore);
    let id =
        ebs.start_snapshot(new.kind.size_gib, new.encryption.as_ref(), &tags).await.map_err(Problem::WriteRefused)?;
    *writes += 1;

    let (cluster, index) = new_cluster(restore, key);
    let size_gib = new.kind.size_gib.unsigned_abs().into();
    let (sender, mut receiver) = mpsc::channel(1);
    let make_blocks = run_blocking(move || {
        let mut checksum = BlocksChecksum::default();
        let written = cluster.write_volume(index, size_gib, &database, &mut |index, block| {
            let block = Contents::new(block);
            checksum.add(index, &block);
            sender.blocking_send((index, block)).map_err(|_| io::Error::other("nobody sends the blocks any more"))
        });
        written.map_err(|error| ReadError::Unreadable(error.to_string()))?;
        Ok(checksum.finish())
    });
    let send_blocks = stream::poll_fn(move |context| receiver.poll_recv(context))
        .map(|(index, block)| ebs.put_block(&id, index, block))
        .buffer_unordered(CALLS_MAX / 2)
        .try_fold(0, async |count, ()| Ok(count + 1));
    let (checksum, count) =
        tokio::try_join!(async { Ok(make_blocks.await) }, send_blocks).map_err(Problem::WriteRefused)?;
    let checksum = checksum.map_err(|error| Problem::DataRefused(error.to_string()))?;
    ebs.complete_snapshot(&id, count).await.map_err(Problem::WriteRefused)?;
    Ok((id, checksum))
}

/// Reads the database out of a written snapshot, as a later restore would, and compares it and all other blocks.
///
/// # Errors
///
/// If they differ. The restore then has no snapshot for this member any more.
pub async fn read_back(aws: &Aws, restore: &mut Restore, key: &MemberKey) -> Result<(), Problem> {
    let new = restore.volumes.get_mut(key).expect("it gets a volume");
    let snapshot = new.snapshot.as_ref().expect("it is written");
    let read = || {
        EbsReader::read(aws, snapshot, |volume| {
            let mut hasher = Hasher::new(io::sink());
            let (_, blocks) = volume.with_checksum(|| copy_database(volume, &mut hasher))?;
            let database = hasher.finish();
            Ok(Checksums { database, blocks })
        })
    };
    let is_denied =
        |error: &OpenError| matches!(error, OpenError::Aws(error) if error.is_denied() && !error.is_about_key());
    let found = match read.retry(UNTIL_TAGS_COUNT).when(is_denied).await {
        Err(OpenError::Aws(error)) => return Err(Problem::WriteRefused(error)),
        found => found.ok(),
    };
    if found == new.unverified.take() {
        return Ok(());
    }
    new.snapshot = None;
    Err(Problem::ReadBackDiffers(key.clone()))
}

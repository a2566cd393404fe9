//! Lists the backups of a cluster, reads them, and remembers what was found.

use std::collections::{BTreeMap, BTreeSet};
use std::{env, io, iter};

use etcd_backup_aws::{Aws, control_plane, ec2};
use etcd_backup_core::backup::{
    Backup, BackupError, BackupMetadata, BackupSource, Backups, Next, NoReplay, Reason, SmallDisk, Verification,
};
use etcd_backup_core::cluster::tags::{RESTORE, RESTORE_MEMBER};
use etcd_backup_core::cluster::{Cluster, Snapshot, Volume, VolumeState, by_member};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::sanitize;
use etcd_backup_core::health::{Health, Observation, unread_replacements};
use etcd_backup_core::ids::{BackupId, ClusterName, MAIN, MemberKey, SnapshotId};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::StateStore;
use etcd_backup_kubernetes::key::is_restored;
use etcd_backup_records::{Records, RecordsError};
use etcd_data::ReadError;
use etcd_data::database::written_bytes;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use crate::error::{OpenError, run_blocking};
use crate::open::{self, OpenBackup};
use crate::replay::Replay;
use crate::state_store;

/// A database that is larger than this isn't kept on the disk while another one is read.
///
/// Lambda's disk has 10 GiB, and a backup of kops is on it twice while it is unpacked.
const KEPT_BYTES_MAX: u64 = 3 << 30;
/// For the empty database of the other etcd clusters, and for the filesystem's own structures.
const RESERVE_BYTES: u64 = 1 << 20;
/// A written database is never this many times as large as its source, however badly its values fit into pages.
const GROWTH_MAX: u64 = 4;
/// After this time, etcd has probably overwritten its log, so a new snapshot doesn't help.
const LOG_LASTS: SignedDuration = SignedDuration::from_hours(24);
/// The room for remembered verifications. They share an item in DynamoDB, which can have 400 KB.
const REMEMBERED_BYTES_MAX: usize = 200_000;

/// The backups of a cluster, and where they come from.
#[derive(Debug)]
pub struct Catalog<'a> {
    pub(crate) aws: &'a Aws,
    pub(crate) records: Records<'a>,
    /// Why the restores and the accepted cluster are unknown. Whoever must notice a loss fails with this.
    pub records_failure: Option<RecordsError>,
    /// Why it is unknown which backups were read before. A plan only loses time by that.
    pub(crate) verifications_failure: Option<AwsError>,
    /// Whether this runs in the command, and not in a Lambda function.
    pub(crate) is_local: bool,
    pub cluster: ClusterName,
    /// Of the backups that were read, the one that is most likely to be opened next.
    pub(crate) kept: Option<OpenBackup>,
    /// The KMS keys with which a snapshot could not be read. Other snapshots with such a key aren't tried.
    unusable_keys: BTreeMap<String, AwsError>,
    /// The backups, and what is known about them.
    pub backups: Backups,
    /// The backups whose verifications are in the records.
    remembered: BTreeSet<BackupId>,
    /// The snapshots that restores have taken of the old volumes of `main`. They have the log up to their restore.
    pub(crate) rollbacks: Vec<Backup>,
    /// Whether `main` still has a volume that isn't only staged.
    pub has_volumes: bool,
    /// All volumes of the cluster.
    pub volumes: Vec<Volume>,
    /// The snapshots of its etcd volumes.
    pub snapshots: Vec<Snapshot>,
    /// Its files in the state store.
    pub state_store: StateStore,
}

impl<'a> Catalog<'a> {
    /// Lists the backups of a cluster.
    ///
    /// # Errors
    ///
    /// Also if there is no trace of the cluster: no backup, no snapshot, no volume and no autoscaling group of
    /// control-plane nodes.
    pub async fn new(aws: &'a Aws, settings: &'a Settings, cluster: &ClusterName) -> Result<Self, BackupError> {
        let records = Records::new(aws, settings);
        let (volumes, snapshots, known, recorded, state_store) = tokio::join!(
            control_plane::volumes(aws, cluster),
            ec2::cluster_snapshots(aws, cluster),
            records.verifications(cluster),
            records.restores_and_accepted(cluster),
            state_store::read(aws, settings, cluster),
        );
        let volumes = volumes?;
        let mut snapshots = snapshots?;
        let etcd = Cluster::find(cluster, &volumes, &snapshots);
        let has_volumes =
            by_member(cluster, volumes.iter().filter(|one| !one.is_staged())).keys().any(MemberKey::is_main);
        // Rollback snapshots show each restore that had old volumes, and the record adds the others. So a backup can
        // still be chosen if the record can't be read.
        let (recorded, records_failure) = recorded.map_or_else(|error| (None, Some(error)), |read| (Some(read), None));
        let (recorded, accepted) = recorded.unwrap_or_default();
        let (known, verifications_failure) = match known {
            Err(RecordsError::Aws(error)) => (BTreeMap::new(), Some(error)),
            // If the file can't be used, `records_failure` says so.
            known => (known.unwrap_or_default(), None),
        };
        let mut restores = times_of_restores(&snapshots);
        restores.extend(recorded.done().map(|restore| restore.started_at));
        let mut backups = Backups { known, restores, accepted, ..Backups::of_volumes(&etcd) };
        backups.add(Backup::of_cluster(&etcd, &state_store.backup_stores));
        backups.note_emptied_etcds();
        if snapshots.is_empty() && backups.all.is_empty() {
            snapshots = ec2::search_snapshots(aws, cluster).await?;
        }
        if snapshots.is_empty() && backups.all.is_empty() && volumes.is_empty() {
            let with_control_plane = control_plane::clusters(aws).await.unwrap_or_default();
            if !with_control_plane.contains_key(cluster) {
                return Err(BackupError::not_found(&state_store, with_control_plane.into_keys().collect()));
            }
        }
        Ok(Self {
            aws,
            records,
            records_failure,
            verifications_failure,
            is_local: settings.is_local(),
            cluster: cluster.clone(),
            kept: None,
            unusable_keys: BTreeMap::new(),
            remembered: backups.known.keys().cloned().collect(),
            rollbacks: snapshots.iter().filter(|one| is_rollback_of_main(one)).map(Backup::of_snapshot).collect(),
            has_volumes,
            volumes,
            backups,
            snapshots,
            state_store,
        })
    }

    /// Looks at the volumes and the control plane as they are now, with all that is known about the backups.
    pub async fn health(&mut self) -> Result<Health, AwsError> {
        let (aws, name) = (self.aws, &self.cluster);
        let (found, groups) = tokio::try_join!(control_plane::read(aws, name), control_plane::groups(aws, name))?;
        self.volumes = found.volumes;
        Ok(Health::of(&Observation {
            name,
            volumes: self.volumes.iter().collect(),
            etcd: &Cluster::find(name, &self.volumes, &self.snapshots),
            nodes: &found.nodes,
            last_members: &[],
            has_groups: groups.iter().any(|group| group.runs_etcd),
            state_store: &self.state_store,
            backups: &self.backups,
            now: Timestamp::now(),
        }))
    }

    /// Reads backups until it is clear which of the allowed ones has the newest data. Returns the allowed ones.
    ///
    /// `allow` picks them from all backups. It is asked again after each read.
    pub async fn read_newest(&mut self, allow: impl Fn(&Backups) -> Backups) -> Result<Backups, BackupError> {
        loop {
            let allowed = allow(&self.backups);
            match allowed.newest() {
                Next::Read(backup) => self.read(backup).await?,
                _ => return Ok(allowed),
            }
        }
    }

    /// Like [`Self::read_newest`], and also opens the one with the newest data, if there is a good one.
    pub async fn open_newest(
        &mut self,
        allow: impl Fn(&Backups) -> Backups,
    ) -> Result<(Backups, Option<OpenBackup>), BackupError> {
        loop {
            let allowed = self.read_newest(&allow).await?;
            let Next::Take(backup, metadata) = allowed.newest() else {
                return Ok((allowed, None));
            };
            // If it isn't what was remembered, the next round may take another one.
            let opened = self.open(backup).await?;
            if opened.as_ref().is_some_and(|opened| opened.metadata == *metadata) {
                return Ok((allowed, opened));
            }
        }
    }

    /// Opens a backup, whatever is remembered about it. `None` if it isn't good.
    pub async fn open(&mut self, backup: &Backup) -> Result<Option<OpenBackup>, BackupError> {
        self.kept.take_if(|kept| kept.backup.id != backup.id);
        if self.kept.is_none() {
            self.read(backup.base()).await?;
        }
        let base = self.kept.take();
        let (BackupSource::Replay { log, revision, .. }, Some(opened)) = (&backup.source, &base) else {
            return Ok(base);
        };
        match Replay::read(self.aws, opened, log).await {
            Ok(replay) if replay.history.revisions().contains(revision) => {
                drop(base);
                let opened = replay.open(*revision).await;
                opened.map(Some).map_err(|error| self.disk_error(error))
            }
            Err(OpenError::Aws(error)) if error.is_transient => Err(error.into()),
            Err(OpenError::Data(error @ ReadError::DiskFull)) => Err(self.disk_error(error)),
            _ => Ok(None),
        }
    }

    /// Opens the snapshot whose log was replayed. `None` if it isn't good.
    pub(crate) async fn open_log(&mut self, replay: &mut Replay) -> Result<Option<OpenBackup>, BackupError> {
        let Some(copy) = replay.copy.take() else { return self.open(&replay.log).await };
        self.kept = None;
        self.note(&replay.log, copy.open(replay.log.clone()).await).await?;
        Ok(self.kept.take())
    }

    /// Whether a backup can be opened without reading it again.
    pub fn has_at_hand(&self, backup: &Backup) -> bool {
        self.kept.as_ref().is_some_and(|kept| kept.backup.id == backup.id)
    }

    /// Opens a file on this computer. It doesn't become one of the cluster's backups.
    pub async fn open_file(&self, path: &str) -> Result<OpenBackup, BackupError> {
        let own = path.to_owned();
        run_blocking(move || open::local_file(&own)).await.map_err(|error| match error {
            ReadError::DiskFull => self.too_small(None),
            error @ (ReadError::Damaged(_) | ReadError::NoKubernetes(_)) => {
                BackupError::FileDamaged { path: path.into(), reason: error.to_string() }
            }
            error => BackupError::FileUnreadable { path: path.into(), reason: error.to_string() },
        })
    }

    /// The snapshots whose write-ahead logs (WAL) may have this time, the earliest first.
    pub(crate) fn logs_after(&self, time: Timestamp) -> Vec<&Backup> {
        let is_log = |one: &&Backup| one.at >= time && matches!(one.source, BackupSource::Volume(_));
        let logs = self.backups.all.iter().chain(&self.rollbacks).filter(is_log);
        logs.sorted_by_key(|log| (log.at, &log.id)).dedup().collect()
    }

    /// Why no write-ahead log can be replayed. `None` if at least one of the snapshots in `logs` is completed.
    pub(crate) fn lack_of_logs(&self, logs: &[&Backup]) -> Option<NoReplay> {
        let why = match logs.first() {
            Some(pending) => NoReplay::Pending(pending.id.clone()),
            None if self.has_volumes => NoReplay::OnlyOnVolumes,
            None => NoReplay::NoSnapshot,
        };
        logs.iter().all(|log| log.is_pending).then_some(why)
    }

    /// Like [`Replay::find`], but also says why there is no log to try.
    pub(crate) async fn replay(
        &self,
        base: &OpenBackup,
        logs: Vec<&Backup>,
        until: Timestamp,
    ) -> Result<Result<Replay, NoReplay>, AwsError> {
        let usable = self.volumes.iter().filter(|one| one.state == VolumeState::Usable && !one.is_staged());
        let has_log = |(key, own): (MemberKey, Vec<&Volume>)| key.is_main() && own.iter().any(|it| it.created <= until);
        let is_on_volume =
            Timestamp::now() <= until + LOG_LASTS && by_member(&self.cluster, usable).into_iter().any(has_log);
        match self.lack_of_logs(&logs) {
            Some(NoReplay::OnlyOnVolumes) if !is_on_volume => Ok(Err(NoReplay::NoSnapshot)),
            Some(why) => Ok(Err(why)),
            None => Replay::find(self.aws, base, logs, until).await,
        }
    }

    /// What is in a backup, if it is good. Only reads it if nobody has read it yet.
    pub async fn metadata(&mut self, backup: &Backup) -> Result<Option<&BackupMetadata>, BackupError> {
        if self.backups.is_unread(backup) {
            self.read(backup).await?;
        }
        Ok(self.backups.metadata(backup))
    }

    /// Reads the snapshots that may show that a member of another etcd cluster than `main` has joined again.
    ///
    /// No restore needs them, so a failure only leaves that open.
    pub async fn read_replacements(&mut self) {
        let etcd = Cluster::find(&self.cluster, &self.volumes, &self.snapshots);
        for snapshot in unread_replacements(&etcd, &self.backups) {
            if self.read_only(&snapshot).await.is_err() || self.backups.is_unreadable(&snapshot) {
                self.backups.known.remove(&snapshot.id);
            }
        }
    }

    /// Reads a backup, and remembers the verification.
    ///
    /// # Errors
    ///
    /// After a temporary failure of EBS, such as throttling, and if our own disk fails. If a permission is missing, the
    /// backup counts as unreadable. So does one that doesn't fit on the disk, for a caller that goes on without it.
    async fn read(&mut self, backup: &Backup) -> Result<(), BackupError> {
        self.read_only(backup).await?;
        // Its time is that of its Leases, so they show nothing.
        if matches!(backup.source, BackupSource::Trashcan(_)) {
            return Ok(());
        }
        let was_at_hand = self.has_at_hand(backup);
        let mut marked = loop {
            match self.backups.mark_dead_leases(backup) {
                Ok(marked) => break marked,
                // Without that backup, the data only counts as stale.
                Err(earlier) if self.read_only(&earlier).await.is_err() => break Vec::new(),
                Err(_) => {}
            }
        };
        // The others have needed its room on the disk.
        if was_at_hand && !self.has_at_hand(backup) {
            self.kept = None;
            self.read_only(backup).await?;
            marked.extend(self.backups.mark_dead_leases(backup).unwrap_or_default());
        }
        for id in marked {
            if let (Some(kept), Verification::Good(data)) = (&mut self.kept, &self.backups.known[&id])
                && kept.backup.id == id
            {
                kept.metadata = data.clone();
            }
            self.remember(&id).await;
        }
        Ok(())
    }

    async fn read_only(&mut self, backup: &Backup) -> Result<(), BackupError> {
        self.kept.take_if(|kept| kept.metadata.size_bytes > KEPT_BYTES_MAX);
        let mut fetched = self.fetch(backup).await;
        if matches!(fetched, Err(OpenError::Data(ReadError::DiskFull))) && self.kept.take().is_some() {
            fetched = self.fetch(backup).await;
        }
        self.note(backup, fetched).await
    }

    /// Remembers what a read has shown, and keeps the backup if it has the newest data. It fails like [`Self::read`].
    pub(crate) async fn note(
        &mut self,
        backup: &Backup,
        fetched: Result<OpenBackup, OpenError>,
    ) -> Result<(), BackupError> {
        let verification = match fetched {
            Ok(opened) => {
                let metadata = opened.metadata.clone();
                let rank = |one: &OpenBackup| (one.metadata.revision, one.backup.at);
                if Some(rank(&opened)) > self.kept.as_ref().map(rank) {
                    self.kept = Some(opened);
                }
                Verification::Good(metadata)
            }
            Err(OpenError::Data(ReadError::Damaged(reason))) => Verification::Damaged(Reason::Other(sanitize(&reason))),
            Err(OpenError::Data(ReadError::NoFilesystem)) => Verification::Damaged(Reason::NoFilesystem),
            Err(OpenError::Data(ReadError::NoEtcdData)) => Verification::Damaged(Reason::NoEtcdData),
            Err(OpenError::Data(ReadError::NoKubernetes(ids))) => Verification::Damaged(Reason::NoKubernetes(ids)),
            Err(OpenError::Data(ReadError::Quarantined)) => Verification::Damaged(Reason::Quarantined),
            Err(OpenError::Data(ReadError::Unsupported(reason))) => {
                Verification::Unreadable(Reason::Other(sanitize(&reason)))
            }
            Err(OpenError::Data(ReadError::Protokube)) => Verification::Unreadable(Reason::Protokube),
            Err(OpenError::Data(ReadError::DiskFull)) => {
                let reason = Reason::Other("It doesn't fit on the disk for temporary files.".to_owned());
                self.backups.known.insert(backup.id.clone(), Verification::Unreadable(reason));
                return Err(self.too_small(None));
            }
            Err(OpenError::Data(error)) => return Err(self.disk_error(error)),
            Err(OpenError::Aws(error)) if error.is_transient && backup.source == BackupSource::StateStore => {
                // If S3 is down, there are still the snapshots.
                let all = &mut self.backups.all;
                all.retain(|other| other.source != BackupSource::StateStore || other.id == backup.id);
                Verification::Unreadable(Reason::Other(self.state_store.failure.insert(error).to_string()))
            }
            Err(OpenError::Aws(error)) if error.is_transient => return Err(error.into()),
            Err(OpenError::Aws(error)) if error.is("InvalidObjectState") => Verification::Unreadable(Reason::Archived),
            Err(OpenError::Aws(error)) => Verification::Unreadable(Reason::Other(error.into_reason())),
        };
        let is_good = matches!(verification, Verification::Good(_));
        tracing::info!(cluster = %self.cluster, backup = %backup.id, is_good, "backup read");
        self.backups.known.insert(backup.id.clone(), verification);
        self.backups.note_emptied_etcds();
        self.remember(&backup.id).await;
        Ok(())
    }

    async fn fetch(&mut self, backup: &Backup) -> Result<OpenBackup, OpenError> {
        match (&backup.id, self.state_store.backup_store(&MAIN.into())) {
            (id, _) if let Some(id) = id.stored_in() => self.fetch_snapshot(id, backup).await,
            (BackupId::Kops(_), Some(store)) => open::kops_backup(self.aws, store, backup.clone()).await,
            _ => {
                let unknown = AwsError::permanent("s3:GetObject", "the state store is unknown");
                Err(self.state_store.failure.clone().unwrap_or(unknown).into())
            }
        }
    }

    async fn fetch_snapshot(&mut self, id: &SnapshotId, backup: &Backup) -> Result<OpenBackup, OpenError> {
        let key = self.snapshots.iter().find(|snapshot| snapshot.id == *id).and_then(Snapshot::key_arn);
        if let Some(error) = key.and_then(|key| self.unusable_keys.get(key)) {
            return Err(error.clone().into());
        }
        let opened = open::snapshot(self.aws, id, backup.clone()).await;
        if let (Some(key), Err(OpenError::Aws(error))) = (key, &opened)
            && error.is_about_key()
        {
            self.unusable_keys.insert(key.to_owned(), error.clone());
        }
        opened
    }

    /// Remembers a verification. Forgets those of backups that no longer exist, and the oldest if there is no room.
    async fn remember(&mut self, read: &BackupId) {
        let known = &self.backups.known;
        let is_unlisted = self.state_store.failure.is_some() || self.state_store.backups_elsewhere().is_some();
        let maybe_unlisted = self.remembered.iter().filter(|_| is_unlisted);
        let others = Vec::from_iter(self.snapshots.iter().map(|snapshot| BackupId::Snapshot(snapshot.id.clone())));
        let in_trashcans = Vec::from_iter(self.backups.found_in_trashcans().into_iter().map(|backup| backup.id));
        let needed = worth_remembering(&self.backups, Timestamp::now());
        let ids = iter::once(read).chain(&in_trashcans).chain(needed).chain(&others).chain(maybe_unlisted).unique();
        let mut kept = BTreeMap::new();
        let mut bytes = 0;
        for (id, verification) in ids.filter_map(|id| known.get_key_value(id)) {
            bytes += serde_json::json!([id, verification]).to_string().len();
            // `Unreadable` isn't stored, because that may change. An earlier `Good` is then forgotten, too.
            if bytes <= REMEMBERED_BYTES_MAX && !matches!(verification, Verification::Unreadable(_)) {
                kept.insert(id, verification);
            }
        }
        let forgotten = self.remembered.extract_if(.., |id| !kept.contains_key(id)).collect_vec();
        let found = kept.get(read).map(|verification| (read, *verification));
        self.remembered.extend(found.map(|(id, _)| id.clone()));
        if let Err(error) = self.records.remember(&self.cluster, found, &forgotten).await {
            tracing::warn!(cluster = %self.cluster, %error, "a backup isn't remembered, so it will be read again");
        }
    }

    /// Checks that the database that a restore writes fits on the disk beside the backup, which is on it already.
    pub async fn check_room(&self, opened: &OpenBackup) -> Result<(), BackupError> {
        let own = opened.metadata.size_bytes;
        let database = opened.database.clone();
        let lack = run_blocking(move || {
            let disk = rustix::fs::fstatvfs(database.file()).map_err(io::Error::from)?;
            let free = disk.f_bavail.saturating_mul(disk.f_frsize);
            if free > own * GROWTH_MAX + RESERVE_BYTES {
                return Ok(None);
            }
            let new = written_bytes(&database, &is_restored)? + RESERVE_BYTES;
            Ok((new > free).then_some((own + new, own + free)))
        });
        match lack.await.map_err(|error| self.disk_error(error))? {
            None => Ok(()),
            bytes => Err(self.too_small(bytes)),
        }
    }

    /// The problem if a temporary file can't be created, written or read. That says nothing about any backup.
    pub fn disk_error(&self, error: ReadError) -> BackupError {
        match error {
            ReadError::DiskFull => self.too_small(None),
            error => BackupError::DiskFailed(error.to_string()),
        }
    }

    fn too_small(&self, bytes: Option<(u64, u64)>) -> BackupError {
        BackupError::DiskTooSmall(Box::new(SmallDisk {
            bytes,
            local_folder: self.is_local.then(|| env::temp_dir().display().to_string()),
            state_store: self.state_store.found_in.first().map(ToString::to_string),
        }))
    }
}

/// The backups whose verifications are kept, newest first.
///
/// Of kops's good ones from before the last day, one for each day and etcd is enough. The hourly read would otherwise
/// crowd out the locked snapshots.
fn worth_remembering(backups: &Backups, now: Timestamp) -> impl Iterator<Item = &BackupId> {
    let mut days = BTreeSet::new();
    let is_needed = move |backup: &&Backup| match backups.metadata(backup) {
        Some(data) if backup.source == BackupSource::StateStore && backup.at + SignedDuration::from_hours(24) < now => {
            days.insert((backup.at.as_second() / 86_400, &data.member_ids, &data.kubernetes_id))
        }
        _ => true,
    };
    backups.all.iter().filter(is_needed).map(|backup| &backup.id)
}

pub(crate) fn is_rollback_of_main(snapshot: &Snapshot) -> bool {
    let member = snapshot.tags.get(RESTORE_MEMBER).and_then(|member| member.split_once('/'));
    snapshot.is_usable() && member.is_some_and(|(etcd_cluster, _)| etcd_cluster == MAIN)
}

/// The time of each restore: one second after its last snapshot for the rollback, when no etcd runs.
fn times_of_restores(snapshots: &[Snapshot]) -> Vec<Timestamp> {
    let rollbacks = snapshots.iter().filter(|snapshot| is_rollback_of_main(snapshot));
    let times = rollbacks.map(|snapshot| (snapshot.tags.get(RESTORE), snapshot.started + SignedDuration::from_secs(1)));
    times.into_grouping_map().max().into_values().collect()
}

/// The backups that may be chosen for the state at a time, or else for the newest state.
///
/// The history only counts if the time is from before the accepted cluster was chosen.
pub fn eligible(backups: &Backups, at: Option<Timestamp>) -> Backups {
    let names_history = at.zip(backups.accepted.as_ref()).is_some_and(|(at, accepted)| at < accepted.since);
    let mut eligible = if names_history { backups.clone() } else { backups.without_history() };
    eligible.all.retain(|backup| is_from_before(backup, at));
    eligible
}

/// Whether a backup was taken at this time or before. One whose time is in the future never counts.
pub fn is_from_before(backup: &Backup, at: Option<Timestamp>) -> bool {
    at.is_none_or(|at| backup.at <= at) && !backup.is_from_future(Timestamp::now())
}

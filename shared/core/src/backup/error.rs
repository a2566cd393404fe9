//! Why a backup can't be found or opened, and what to do about it.

use itertools::Itertools;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Unusable;
use super::selector::{Request, Selector};
use super::warning::{self, Doubtful};
use crate::advice::{Advice, advice};
use crate::cluster::SnapshotState::{Archived, Completed, Pending};
use crate::cluster::tags::tags_to_read;
use crate::cluster::{Snapshot, create_tags};
use crate::error::{AwsError, Error, ErrorKind};
use crate::format::{Truncated, sanitize, utc};
use crate::ids::{BackupId, ClusterName, RestoreId, SnapshotId};
use crate::shell::{Shell, ShellCommand};
use crate::state_store::{ArchivedFiles, Deletion, Files, StateStore, StateStoreWarning, Unchecked, in_other_region};

/// Why a backup can't be found or opened. [`BackupError::text`] says what each one means.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupError {
    Aws(AwsError),
    /// With the clusters that exist. Either the name is wrong, or the cluster was deleted.
    ClusterNotFound(Truncated<ClusterName, 50>, Box<Deletion>),
    NoBackup(Box<NoBackup>),
    Doubtful(Box<Doubtful>),
    UnknownBackup(BackupId, Option<Box<AwsError>>),
    UnknownRestore(RestoreId),
    NoRollback(RestoreId),
    SnapshotPending(SnapshotId),
    SnapshotArchived(SnapshotId),
    /// The files of the backup of kops that was asked for.
    BackupArchived(BackupId, ArchivedFiles),
    SnapshotUntagged(SnapshotId),
    SnapshotOfOtherCluster(SnapshotId),
    FileUnreadable {
        path: String,
        reason: String,
    },
    FileDamaged {
        path: String,
        reason: String,
    },
    DiskTooSmall(Box<SmallDisk>),
    DiskFailed(String),
}

impl From<AwsError> for BackupError {
    fn from(error: AwsError) -> Self {
        Self::Aws(error)
    }
}

impl BackupError {
    /// The error if neither EC2 nor the state store shows a volume, an autoscaling group or a backup of a cluster.
    pub fn not_found(state_store: &StateStore, others: Truncated<ClusterName, 50>) -> Self {
        match &state_store.failure {
            // The state store may be all that is left of the cluster.
            Some(error) => Self::Aws(error.clone()),
            None => Self::ClusterNotFound(others, Box::new(Deletion { files: state_store.files(), has_backup: false })),
        }
    }

    /// The error of an invocation or a command.
    pub fn error(&self, request: &Request) -> Error {
        let aws_code = match self {
            Self::Aws(error) => error.code.clone(),
            _ => None,
        };
        let kind = self.kind();
        Error { kind, message: self.text(request).topic(kind.into()), aws_code }
    }

    pub fn kind(&self) -> ErrorKind {
        use BackupError::*;
        match self {
            Aws(_) => ErrorKind::AwsError,
            ClusterNotFound(..) => ErrorKind::ClusterNotFound,
            NoBackup(why) if why.is_named => ErrorKind::BackupDamaged,
            NoBackup(_) | SnapshotPending(_) | NoRollback(_) => ErrorKind::NoBackup,
            Doubtful(_) => ErrorKind::BackupDoubtful,
            UnknownBackup(..)
            | SnapshotArchived(_)
            | BackupArchived(..)
            | SnapshotUntagged(_)
            | SnapshotOfOtherCluster(_) => ErrorKind::InvalidEvent,
            UnknownRestore(_) => ErrorKind::RestoreNotFound,
            DiskTooSmall(_) => ErrorKind::DiskTooSmall,
            FileDamaged { .. } => ErrorKind::BackupDamaged,
            FileUnreadable { .. } | DiskFailed(_) => ErrorKind::FileError,
        }
    }

    /// Whether a backup may be good, but can't be read.
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::NoBackup(why) if why.has_unreadable)
    }

    /// What is wrong, and what to do.
    pub fn text(&self, request: &Request) -> Advice {
        let Request { cluster, shell, .. } = *request;
        match self {
            Self::Aws(error) => error.text().into(),
            Self::UnknownRestore(id) => advice!(
                "{cluster} has no snapshots that the restore {id} has taken, and no record of it. To see the latest \
                 restore:"
            )
            .command(shell.etcd_backup("status", cluster)),
            Self::ClusterNotFound(others, deletion) => not_found_text(others, deletion, request),
            Self::NoBackup(why) => why.text(request),
            Self::Doubtful(doubtful) => doubtful.refusal(request),
            Self::UnknownBackup(id, failure) => {
                advice!("backup: {cluster} has no backup {id}, or this account may not use it. To see all backups:")
                    .command(shell.etcd_backup("list", cluster))
                    .then(failure.as_deref().map(state_store_note))
            }
            Self::SnapshotPending(id) => advice!("EC2 is still writing the snapshot {id}. Try again in a few minutes."),
            Self::SnapshotArchived(id) => {
                advice!("backup: {id} has failed or is archived. If it is archived, unarchive it first:")
                    .command(unarchive(id, shell))
            }
            Self::BackupArchived(id, files) => {
                advice!("The backup {id} is archived in S3.").and(warning::unarchive(files, shell))
            }
            Self::SnapshotUntagged(id) => advice!(
                "backup: {id} may only be read if a tag names its cluster, and another tag marks it as an etcd \
                 snapshot. Add both tags, and try again:"
            )
            .command(create_tags(shell, [id], &tags_to_read(cluster))),
            Self::SnapshotOfOtherCluster(id) => {
                advice!("backup: {id} belongs to another cluster. To see the backups of {cluster}:")
                    .command(shell.etcd_backup("list", cluster))
            }
            Self::NoRollback(id) => advice!(
                "The restore {id} can't be rolled back, because there are no snapshots of old volumes. To see all \
                 backups:"
            )
            .command(shell.etcd_backup("list", cluster)),
            Self::FileUnreadable { path, reason } | Self::FileDamaged { path, reason } => {
                advice!("{} can't be restored: {}", sanitize(path), sanitize(reason))
            }
            Self::DiskTooSmall(disk) => disk.text(request),
            Self::DiskFailed(reason) => advice!("A temporary file can't be written or read: {}", sanitize(reason)),
        }
    }
}

fn not_found_text(others: &Truncated<ClusterName, 50>, deletion: &Deletion, request: &Request) -> Advice {
    let Request { cluster, shell, .. } = *request;
    if let Some(region) = deletion.other_region() {
        return in_other_region(cluster, region, shell, |shell| Request { shell, ..request.clone() }.again());
    }
    let what = format!("There is no etcd volume and no backup of {cluster} in {}.", shell.region);
    let similar = others.items.iter().filter(|other| cluster.may_mean(other)).join(" or ");
    if !similar.is_empty() {
        return advice!("{what} Did you mean {similar}?");
    }
    let mut text = format!("{what} Check the name, the Region and the account.");
    match &deletion.files {
        Files::Unknown(None) => text += &format!(" {}", Unchecked::StateStore),
        Files::Lost(lost) if lost.may_have_versions => {
            text += " If it was deleted, the bucket's versions may have its files."
        }
        _ => {}
    }
    if !others.is_empty() {
        text += &format!(" These clusters exist:\n{}", others.lines(|name| format!("  {name}")));
    }
    text.into()
}

/// The command that brings a snapshot back from the archive.
fn unarchive(id: &SnapshotId, shell: &Shell) -> ShellCommand {
    shell.aws("ec2 restore-snapshot-tier").option("--snapshot-id", id).words("--permanent-restore")
}

/// Why no backup can be restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoBackup {
    /// Whether a person has named the backup.
    pub is_named: bool,
    /// The backups that were tried.
    pub unusable: Unusable,
    /// Whether one of them may be good, but can't be read.
    pub has_unreadable: bool,
    /// The snapshots that were not tried.
    pub set_aside: SetAside,
    /// Whether volumes of `main` still exist.
    pub has_volumes: bool,
    /// Whether all backups are from before an accepted deletion. A stored check doesn't keep this.
    #[serde(skip)]
    pub has_only_history: bool,
    /// Whether no state store is configured.
    pub lacks_state_store: bool,
    /// Why the backups of kops can't be listed.
    pub state_store_failure: Option<AwsError>,
    /// What else may hide backups of kops, such as a place that the functions may not read.
    pub state_store_warnings: Vec<StateStoreWarning>,
    /// Whether the newest backup was asked for, and protokube runs the cluster, whose snapshots can only be copied.
    #[serde(default)]
    pub is_protokube: bool,
}

impl NoBackup {
    /// Only says that there is no good backup if all were searched and read.
    fn first_line(&self, request: &Request) -> String {
        let cluster = request.cluster;
        let when = match &request.selector {
            Selector::Id(id) if self.has_unreadable => return format!("The backup {id} of {cluster} can't be read."),
            Selector::Id(id) => return format!("The backup {id} of {cluster} isn't good."),
            Selector::At(at) => format!(" from {at} or before"),
            Selector::Latest => String::new(),
        };
        if self.has_only_history {
            format!("{cluster} only has backups from before its deletion. To use one, name it with --backup.")
        } else if self.has_unreadable {
            format!("Backups of {cluster} can't be read, so no good backup{when} was found.")
        } else if self.lacks_state_store
            || self.state_store_failure.is_some()
            || self.state_store_warnings.iter().any(StateStoreWarning::hides_backups)
        {
            format!("The snapshots of {cluster} have no good backup{when}, and it is unknown whether kops has one.")
        } else {
            format!("{cluster} has no good backup{when}.")
        }
    }

    pub(super) fn text(&self, request: &Request) -> Advice {
        Advice::from(self.first_line(request))
            .then(self.state_store_failure.as_ref().map(state_store_note))
            .then(self.unusable.to_string())
            .then((self.lacks_state_store && !self.is_named).then(|| Unchecked::StateStore.to_string()))
            .then(Advice::from_iter(self.state_store_warnings.iter().map(|warning| warning.text(request.shell))))
            .then(self.next_step(request))
    }

    /// `None` if the reason why a backup can't be read is what a person must solve.
    fn next_step(&self, request: &Request) -> Option<Advice> {
        let command = |name| request.shell.etcd_backup(name, request.cluster);
        let set_aside = self.set_aside.text(request).filter(|_| !self.has_only_history);
        if set_aside.is_some() || self.has_unreadable {
            return set_aside;
        }
        Some(match request.selector {
            Selector::Latest if !self.has_only_history && self.has_volumes => {
                advice!("The etcd volumes still exist. To take a backup of them:").command(command("backup"))
            }
            Selector::Latest if !self.has_only_history => {
                "Look for snapshots in other Regions and accounts, and in the Recycle Bin.".into()
            }
            _ => advice!("To see all backups:").command(command("list")),
        })
    }
}

/// A line for the end of a message if the state store can't be read.
pub fn state_store_note(error: &AwsError) -> String {
    format!("The backups of kops can't be read, because {error}")
}

/// The snapshots of `main` that no plan takes by itself, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAside<const MAX: usize = 6> {
    copies: Truncated<(Timestamp, SnapshotId), MAX>,
    archived: Truncated<(Timestamp, SnapshotId), MAX>,
}

impl<const MAX: usize> SetAside<MAX> {
    /// Finds them among the snapshots of a cluster. With a time, archived ones from after it are left out.
    ///
    /// Later copies stay, because their data may be from before that time.
    pub fn find(snapshots: &[Snapshot], at: Option<Timestamp>) -> Self {
        let newest = |condition: &dyn Fn(&&Snapshot) -> bool| {
            snapshots
                .iter()
                .filter(|snapshot| snapshot.may_be_of_main())
                .filter(condition)
                .map(|snapshot| (snapshot.started, snapshot.id.clone()))
                .sorted()
                .rev()
                .collect()
        };
        Self {
            copies: newest(&|snapshot| snapshot.is_copy() && [Pending, Completed].contains(&snapshot.state)),
            archived: newest(&|snapshot| snapshot.state == Archived && at.is_none_or(|at| snapshot.started <= at)),
        }
    }

    /// Names them, with the commands for the newest ones. `None` if there are none.
    pub fn text(&self, request: &Request) -> Option<Advice> {
        let line = |(at, id): &(Timestamp, SnapshotId)| format!("  {}  {id}", utc(*at));
        let plan = |id: &SnapshotId| request.with_backup(&BackupId::Snapshot(id.clone()));
        let copies = self.copies.items.first().map(|(_, id)| {
            advice!(
                "These snapshots are copies. A copy is only used if you name it, because its data is older than the \
                 time shown:\n{}\nTo use the first one:",
                self.copies.lines(line)
            )
            .command(plan(id))
        });
        let archived = self.archived.items.first().map(|(_, id)| {
            advice!(
                "These snapshots are archived:\n{}\nBring the first one back, which can take 72 hours:",
                self.archived.lines(line)
            )
            .command(unarchive(id, request.shell))
            .then("Then use it:")
            .command(plan(id))
        });
        copies.into_iter().chain(archived).reduce(Advice::then)
    }
}

/// A disk for temporary files that is too small.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SmallDisk {
    /// What the restore needs, and what the disk has room for. `None` if the disk got full before that was known.
    pub bytes: Option<(u64, u64)>,
    /// The folder for temporary files. `None` in a Lambda function, whose disk can't be any larger.
    pub local_folder: Option<String>,
    /// The cluster's state store, which a command with `--local` must name.
    pub state_store: Option<String>,
}

impl SmallDisk {
    pub(super) fn text(&self, request: &Request) -> Advice {
        let what = match self.bytes {
            Some((needed, room)) => format!(
                "The restore needs {} MiB for temporary files, for the backup and a new database, but there is only \
                 room for {} MiB",
                needed.div_ceil(1 << 20),
                room >> 20
            ),
            None => "The database of etcd doesn't fit on the disk for temporary files".to_owned(),
        };
        if let Some(folder) = &self.local_folder {
            return advice!(
                "{what} in {}. Make room there, or set TMPDIR to a folder on a larger disk, and try again.",
                sanitize(folder)
            );
        }
        let local = Shell { is_local: true, state: self.state_store.clone(), ..request.shell.clone() };
        advice!("{what} in Lambda. Restore with --local instead, on a computer that has room for the database twice:")
            .command(Request { shell: &local, ..request.clone() }.again())
    }
}

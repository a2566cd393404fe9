//! What people should know about the backup that was chosen.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::selector::{Request, Selector};
use super::{Backup, BackupSource, Fault, Unusable};
use crate::advice::{Advice, advice};
use crate::format::{Truncated, list};
use crate::ids::{BackupId, ClusterName};
use crate::shell::Shell;
use crate::state_store::{ArchivedFiles, restore_commands};

/// Something that people should know about a backup. [`BackupWarning::text`] says what each one means.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupWarning {
    Doubtful(Doubtful),
    PassedOver(Timestamp, Unusable),
    OlderUnreadable(Unusable),
    Faulty(Fault),
    NoReplay(Timestamp, NoReplay),
    ReplayEndsEarly(Timestamp),
    FromFuture(Truncated<BackupId, 3>),
    OtherEncryptionKeys(Vec<String>),
    EncryptionKeysUnchecked(Vec<String>),
    OtherCluster {
        is_certain: bool,
    },
    TimeOfFile,
    /// See [`Backups::lacks_snapshot_of_loss`](super::Backups::lacks_snapshot_of_loss).
    TrashcanNotTaken,
    /// The files of a newer backup than the chosen one.
    Archived(ArchivedFiles),
}

impl BackupWarning {
    /// Whether it says why the state is from before the time that a person has named.
    pub fn explains_earlier_time(&self) -> bool {
        matches!(self, Self::NoReplay(..) | Self::ReplayEndsEarly(_))
    }

    /// The warning for people.
    pub fn text(&self, request: &Request) -> Advice {
        let Request { cluster, shell, .. } = *request;
        match self {
            Self::Doubtful(doubtful) => doubtful.text(request).topic("BackupDoubtful"),
            Self::PassedOver(at, unusable) => {
                advice!("The backup from {at} is used, because newer ones can't be:\n{unusable}")
            }
            Self::OlderUnreadable(unusable) => advice!(
                "Check the contents. etcd may have lost its data before this backup, and older ones can't be \
                 read:\n{unusable}"
            ),
            Self::NoReplay(at, why) => {
                advice!("The backup from {at} is used, which is the newest one before that time.")
                    .and(why.text(cluster, shell))
            }
            Self::ReplayEndsEarly(at) => advice!(
                "This is the state at {at}, because etcd's log has no later change that is proven to be from before \
                 the time that you named."
            ),
            Self::Faulty(fault) => advice!(
                "The backup is faulty, because {fault}. The API server may fail to list objects after the restore. To \
                 choose another backup:"
            )
            .command(shell.etcd_backup("list", cluster)),
            Self::FromFuture(ids) => advice!(
                "These backups are ignored, because their time is in the future. Check the clocks of your computer and \
                 of the control-plane nodes:\n{}",
                ids.lines(BackupId::to_string)
            ),
            Self::OtherEncryptionKeys(names) => advice!(
                "The backup has objects that are encrypted with the key {}, which the newest backup doesn't use. \
                 Before you restore, check that the API server still has that key, or it never gets ready.",
                list(names)
            )
            .topic("kms"),
            Self::EncryptionKeysUnchecked(names) => advice!(
                "Check that the API server still has the encryption key {}, which this backup needs. The newest backup \
                 would show that, but it doesn't fit on the disk.",
                list(names)
            )
            .topic("kms"),
            // A file has no selector.
            Self::OtherCluster { is_certain } if request.selector != Selector::Latest => advice!(
                "The backup {} of another Kubernetes cluster than the present one: an earlier cluster with this name, \
                 or an etcd that was emptied. Check that it has the data that you want.",
                if *is_certain { "is" } else { "may be" }
            ),
            Self::OtherCluster { is_certain } => advice!(
                "{} controllers will act on the other cluster's volumes, load balancers and DNS records. Only restore \
                 it if that cluster no longer runs.",
                if *is_certain {
                    "The file is of another Kubernetes cluster than the present one. Its"
                } else {
                    "No backup shows whether the file is of another Kubernetes cluster than the present one. If so, its"
                }
            )
            .topic("disaster-recovery"),
            Self::TrashcanNotTaken => back_up_first(cluster, shell),
            Self::Archived(files) => unarchive(files, shell),
            Self::TimeOfFile => {
                "No object shows the time of the data, so the plan has that of the file. The data may be older.".into()
            }
        }
    }
}

/// How to make an archived backup of kops readable.
pub(super) fn unarchive(files: &ArchivedFiles, shell: &Shell) -> Advice {
    advice!("To use the archived backup, let S3 restore it. That takes hours. Then try again:")
        .then(restore_commands(files, shell))
}

/// The step before the restore of an emptied etcd whose volumes have no snapshot from after the loss.
pub fn back_up_first(cluster: &ClusterName, shell: &Shell) -> Advice {
    advice!(
        "Take a backup first, and then make a new plan. etcd-manager keeps the old database on the volumes, with the \
         changes that no backup has yet:"
    )
    .command(shell.etcd_backup("backup", cluster))
}

/// A backup that belongs to another Kubernetes cluster than the name should have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Doubtful {
    pub backup: Backup,
    /// The backup with the newest data of the earlier cluster, if one is known.
    pub earlier: Option<Backup>,
    /// Whether the members don't agree while no cluster is accepted, or kops never agreed with them. Then nothing shows
    /// which one is wrong.
    pub is_rival: bool,
    /// Whether a restore that the stack doesn't know has brought this data, so that somebody probably wants it.
    pub is_restored: bool,
    /// Whether a new snapshot would have newer data than `earlier`, in its trashcan.
    #[serde(default)]
    pub lacks_snapshot: bool,
    /// Whether `accept` would refuse. It isn't stored, because it may change any time.
    #[serde(skip)]
    pub is_unacceptable: bool,
}

/// Why etcd's write-ahead log (WAL) doesn't give the state at a time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoReplay {
    /// There is no snapshot after that time, but the volumes still have the log.
    OnlyOnVolumes,
    /// There is no snapshot after that time. The volumes are gone, or their log doesn't reach back that far.
    NoSnapshot,
    /// EC2 is still writing this snapshot.
    Pending(BackupId),
    /// The logs of these snapshots can't be used, each for a reason.
    Failed(Truncated<(BackupId, String), 3>),
    /// A restore has been applied although a snapshot might have had the log later.
    NotAwaited,
}

impl NoReplay {
    /// Whether a later plan may have the log.
    pub fn may_end(&self) -> bool {
        matches!(self, Self::OnlyOnVolumes | Self::Pending(_))
    }

    /// One or more sentences.
    pub fn text(&self, cluster: &ClusterName, shell: &Shell) -> Advice {
        match self {
            Self::OnlyOnVolumes => advice!(
                "No snapshot has etcd's log of that time yet. A large cluster only keeps its log for an hour, so take \
                 a snapshot now, and try again:"
            )
            .command(shell.etcd_backup("backup", cluster)),
            Self::NoSnapshot => "There is no later snapshot, and only snapshots have etcd's log.".into(),
            Self::NotAwaited => "No completed snapshot had etcd's log of that time when the plan was made.".into(),
            Self::Pending(id) => {
                advice!("EC2 is still writing the snapshot {id}, which has etcd's log. Try again in a few minutes.")
            }
            Self::Failed(failures) => advice!(
                "etcd's log can't be replayed from any later snapshot:\n{}",
                failures.lines(|(id, reason)| format!("{id}: {reason}"))
            ),
        }
    }
}

impl Doubtful {
    /// A doubtful backup about which nothing else was looked up.
    pub fn new(backup: &Backup) -> Self {
        Self {
            backup: backup.clone(),
            earlier: None,
            is_rival: false,
            is_restored: false,
            lacks_snapshot: false,
            is_unacceptable: false,
        }
    }

    /// Why a plan is refused, with a command for each cluster that the person may want. The likelier one is first.
    pub fn refusal(&self, request: &Request) -> Advice {
        let Request { cluster, shell, .. } = *request;
        let anyway = advice!("To use the newest backup anyway:").command(request.with_backup(&self.backup.id));
        let accept = (!self.is_unacceptable).then(|| shell.offer_accept(cluster));
        if self.is_rival {
            self.text(request).then(anyway)
        } else if self.is_restored {
            let cause = advice!("Somebody has restored {cluster} without the stack, or with --copy.");
            self.what().and(cause).then(accept.unwrap_or(anyway)).then(self.offer_earlier(request))
        } else {
            let none = self.earlier.is_none().then_some("There is no good backup of the earlier cluster.");
            self.text(request).and(none).then(accept).then(anyway)
        }
    }

    /// Says what has probably happened, and how to restore the earlier cluster.
    fn text(&self, request: &Request) -> Advice {
        match &self.earlier {
            Some(other) if self.is_rival => {
                advice!("The backups {} and {} belong to different Kubernetes clusters.", self.backup.id, other.id)
                    .and(
                        [&self.backup, other]
                            .iter()
                            .any(|one| one.source == BackupSource::StateStore)
                            .then_some("Check that the state store isn't that of another cluster with this name."),
                    )
                    .and("To use the second one:")
                    .command(request.with_backup(&other.id))
            }
            _ if self.is_restored => self.what().and(self.offer_earlier(request)),
            _ => {
                self.what().and("etcd may have lost its data and started again empty.").and(self.offer_earlier(request))
            }
        }
    }

    fn what(&self) -> Advice {
        advice!("The backup from {} belongs to another Kubernetes cluster than those before it.", self.backup.at)
    }

    fn offer_earlier(&self, request: &Request) -> Option<Advice> {
        let Backup { at, id, .. } = self.earlier.as_ref()?;
        let offer =
            advice!("To use the last backup of the earlier cluster, from {at}:").command(request.with_backup(id));
        Some(if self.lacks_snapshot { back_up_first(request.cluster, request.shell).then(offer) } else { offer })
    }
}

//! What can be wrong with a state store, and what to do about it.

use serde::{Deserialize, Serialize};

use super::backup_store::{ArchivedFiles, BACKUPS, BackupStoreProblem};
use super::deletion::LostFiles;
use super::keys::{ENCRYPTION_CONFIG, MissingKeysets, PRIVATE_KEYS};
use super::s3_prefix::S3Prefix;
use crate::advice::{Advice, advice};
use crate::error::AwsError;
use crate::format::{list, sanitize};
use crate::ids::{ClusterName, EtcdClusterName};
use crate::shell::{Shell, ShellCommand};

/// The commands that make archived files readable for a week.
pub fn restore_commands(files: &ArchivedFiles, shell: &Shell) -> Advice {
    let command = |(folder, file): &(S3Prefix, String)| {
        let restore = shell.s3("s3api restore-object").option("--bucket", &folder.bucket);
        restore.option("--key", format!("{}{file}", folder.prefix)).words("--restore-request Days=7")
    };
    files.lines(command)
}

/// Why new control-plane nodes can't boot, or why etcd-manager would empty or overwrite their etcd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
pub enum StateStoreError {
    NoBucket(AwsError),
    Empty(Vec<S3Prefix>),
    Several(Vec<S3Prefix>),
    NoPrivateKeys(Box<LostFiles>),
    FilesArchived(ArchivedFiles),
    BackupStore(Box<BackupStoreProblem>),
    EtcdNotStarted,
    /// They have gone since the plan was made.
    KeysetsMissing(MissingKeysets),
}

impl StateStoreError {
    /// What is wrong, and what to do.
    pub fn text(&self, cluster: &ClusterName, shell: &Shell) -> Advice {
        match self {
            Self::NoBucket(error) => advice!("{error}\nThe state store's bucket doesn't exist. Check its name."),
            Self::Empty(stores) => advice!(
                "The state store {} has no files of {cluster}. If the cluster has another one, add that to the stack's \
                 parameter StateStore, or name it with --state.",
                list(stores)
            ),
            Self::Several(stores) => advice!(
                "Several state stores have files of {cluster}: {}. If you are moving the state store, keep the old one \
                 for now, because the nodes need it. First put the new bucket into the whole spec, also into each \
                 backupStore. Then replace all control-plane nodes. Only then remove the old copy of the cluster's folder, or remove the old bucket \
                 from the stack's parameter StateStore. To restore before that, name \
                 only the right one, with --state and --local.",
                list(stores)
            )
            .topic("deploy"),
            Self::FilesArchived(files) => advice!(
                "New control-plane nodes can't read private keys or control files of {cluster}, because they are in \
                 the storage class GLACIER or DEEP_ARCHIVE. Restore the files from the archive, which takes hours:"
            )
            .then(restore_commands(files, shell))
            .then("When they are back, change their storage class:")
            .then(files.lines(|(folder, file)| {
                let url = format!("{}/{file}", folder.url());
                shell.s3("s3 cp").arg(&url).arg(&url).words("--storage-class STANDARD")
            })),
            Self::NoPrivateKeys(lost) => advice!(
                "The state store has no private keys of {cluster} in {}, so new control-plane nodes can't boot. \
                 {}",
                lost.keys_folder.clone().unwrap_or_else(|| lost.folder.join(PRIVATE_KEYS)),
                lost.next_step()
            ),
            Self::BackupStore(problem) => Advice::from(problem.message()).and(problem.next_step(shell)),
            Self::KeysetsMissing(missing) => missing.text().and("If that was on purpose, make a new plan."),
            Self::EtcdNotStarted => advice!(
                "kops has just created {cluster}, and its first start of etcd would empty the restored data. Wait \
                 until etcd has started, and try again:"
            )
            .command(ShellCommand::new("kops validate cluster").arg(cluster).words("--wait 20m")),
        }
    }
}

/// A part of the state store that can't be read, or a problem that doesn't prevent a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateStoreWarning {
    Unread(AwsError),
    PrivateKeysUnknown(AwsError),
    /// Only stored records of format 1 lack the error.
    SpecUnread(Option<AwsError>),
    SpecInvalid(String),
    BackupsElsewhere(EtcdClusterName, String),
    BackupStore(BackupStoreProblem),
    /// The state store is a copy. This has its own folder for the backups of `main`, and the URL in the spec.
    CopyRead(S3Prefix, String),
    CopyWithoutBackups(S3Prefix, String),
    OriginalUnread(S3Prefix, AwsError),
    EncryptionConfigUnknown(AwsError),
}

impl StateStoreWarning {
    /// The error of AWS, if that is the reason.
    pub fn aws_error(&self) -> Option<&AwsError> {
        match self {
            Self::Unread(error)
            | Self::PrivateKeysUnknown(error)
            | Self::SpecUnread(Some(error))
            | Self::EncryptionConfigUnknown(error) => Some(error),
            _ => None,
        }
    }

    /// Whether kops keeps its backups of `main` in a place that may not be read.
    pub fn hides_backups(&self) -> bool {
        matches!(self, Self::BackupsElsewhere(name, _) if name.is_main())
    }

    pub fn text(&self, shell: &Shell) -> Advice {
        match self {
            Self::Unread(error) => {
                advice!("The state store was not checked, and newer backups of kops may be missing, because {error}")
            }
            Self::PrivateKeysUnknown(error) => {
                advice!("It is unknown whether new control-plane nodes can boot, because {error}")
            }
            Self::EncryptionConfigUnknown(error) => {
                advice!("It is unknown whether the state store has {ENCRYPTION_CONFIG}, because {error}")
            }
            Self::SpecUnread(error) => advice!(
                "kops's file cluster-completed.spec is ignored, because {}",
                error.as_ref().map_or("it isn't a valid spec.".to_owned(), AwsError::to_string)
            ),
            Self::SpecInvalid(why) => {
                advice!("kops's file cluster-completed.spec is ignored, because it isn't a valid spec: {why}")
            }
            Self::BackupsElsewhere(name, url) => advice!(
                "kops keeps the backups of {name} in {}, which the functions may not read. To use these backups, add \
                 --local to the command etcd-backup.",
                sanitize(url)
            )
            .and(url.contains(BACKUPS).then(|| {
                advice!("To let the functions read them, add a statement to that bucket's policy.").topic("deploy")
            })),
            Self::CopyRead(own, url) => advice!(
                "kops's backups are read from {own}, which is a copy. kops's spec names {}, whose backups weren't read.",
                sanitize(url)
            ),
            Self::OriginalUnread(folder, error) => advice!(
                "Control-plane nodes read their control files in {folder}. Those weren't checked, because {error}\nIf \
                 etcd-cluster-created is missing there, etcd-manager empties the restored etcd."
            )
            .topic("state_store_unsafe"),
            Self::CopyWithoutBackups(own, url) => advice!(
                "kops's backups are read from {}, which kops's spec names, because {own} has none.",
                sanitize(url)
            ),
            Self::BackupStore(problem) => Advice::from(problem.message()).and(problem.next_step(shell)),
        }
    }
}

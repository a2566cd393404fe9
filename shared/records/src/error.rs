//! Why a record can't be read or saved.

use std::io;
use std::path::PathBuf;

use etcd_backup_core::error::{AwsError, Error, ErrorKind};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::Problem;
use etcd_backup_core::shell::ShellCommand;

#[derive(Debug, thiserror::Error)]
pub enum RecordsError {
    #[error(transparent)]
    Aws(#[from] AwsError),
    #[error(
        "The file with the records, {}, can't be used: {source}\nYou can delete it, or set XDG_STATE_HOME to another \
         folder. A new plan needs nothing from it.",
        path.display()
    )]
    File { path: PathBuf, source: io::Error },
    #[error(
        "The record of a restore of {cluster} is unreadable, and that restore may be unfinished. Delete the record. A \
         new plan then takes over that restore's volumes:\n{delete}"
    )]
    UnreadableRestore { cluster: ClusterName, delete: ShellCommand, source: serde_json::Error },
    #[error(
        "A newer version of etcd-backup has recorded a restore of {0}, which may be unfinished. Use that version to \
         finish or cancel it."
    )]
    OtherFormat(ClusterName),
    #[error("The audit's record of {0} can't be read. The next audit writes it again.")]
    UnreadableLedger(ClusterName),
}

impl From<RecordsError> for Error {
    fn from(error: RecordsError) -> Self {
        match error {
            RecordsError::Aws(error) => error.into(),
            RecordsError::File { .. } => Self::new(ErrorKind::FileError, error.to_string()),
            RecordsError::UnreadableRestore { .. }
            | RecordsError::OtherFormat(_)
            | RecordsError::UnreadableLedger(_) => Self::new(ErrorKind::RecordUnreadable, error.to_string()),
        }
    }
}

impl From<RecordsError> for Problem {
    fn from(error: RecordsError) -> Self {
        match error {
            RecordsError::Aws(error) => Self::Aws(error),
            error => Self::Records(error.into()),
        }
    }
}

//! What kops's state store has of a cluster: its spec, its private keys, and the backup stores of its etcd clusters.

mod backup_store;
mod days;
mod deletion;
mod error;
mod keys;
mod lost_days;
mod s3_prefix;
mod spec;
mod unchecked;

use jiff::{SignedDuration, Timestamp};

pub use self::backup_store::{
    ArchivedFiles, BACKUP, BACKUP_DATA, BACKUPS, BackupStore, BackupStoreProblem, COMMAND_WAITS, CREATED,
    CREATED_MISSING, KopsBackup, Risk, SPEC,
};
pub use self::days::{KopsDays, Listing};
pub use self::deletion::{Deletion, Files, LostFiles, in_other_region};
pub use self::error::{StateStoreError, StateStoreWarning, restore_commands};
pub use self::keys::{ENCRYPTION_CONFIG, KEYSET, Keys, ListedKeys, MissingKeysets, PRIVATE_KEYS, is_key};
pub use self::lost_days::{AcceptedDays, Days, LostDays};
pub use self::s3_prefix::S3Prefix;
pub use self::spec::{EtcdClusterSpec, MemberSpec, Spec, minor_version, version};
pub use self::unchecked::Unchecked;
use crate::error::AwsError;
use crate::ids::{BackupId, EtcdClusterName, MAIN};

/// The files of a cluster in the state stores of the settings. The default is that of a cluster without a state store.
#[derive(Clone, Debug, Default)]
pub struct StateStore {
    pub searched: Vec<S3Prefix>,
    /// Those that have files of the cluster. There should be exactly one.
    pub found_in: Vec<S3Prefix>,
    /// kops's spec. Old versions of kops don't write it.
    pub spec: Option<Spec>,
    pub spec_written_at: Option<Timestamp>,
    /// The Region in the spec, if it isn't the one of this invocation.
    pub other_region: Option<String>,
    /// One for each etcd cluster. It may be empty.
    pub backup_stores: Vec<BackupStore>,
    /// The cluster's folder, if it has no private keys.
    pub lost_files: Option<LostFiles>,
    pub keys: Keys,
    /// The private keys and control files that control-plane nodes can't read.
    pub archived: ArchivedFiles,
    /// The parts that could not be read.
    pub warnings: Vec<StateStoreWarning>,
    /// Why nothing is known.
    pub failure: Option<AwsError>,
}

impl StateStore {
    pub fn backup_store(&self, name: &EtcdClusterName) -> Option<&BackupStore> {
        self.backup_stores.iter().find(|store| store.etcd_cluster == *name)
    }

    /// The archived files of a backup. There are none unless it is one of kops's.
    pub fn archived_files(&self, backup: &BackupId) -> ArchivedFiles {
        let main = self.backup_store(&MAIN.into()).filter(|main| !main.archived.is_empty());
        main.map_or_default(|main| main.archived_files(backup))
    }

    /// How long kops keeps a backup of `main` of each day. `None` without a spec, and in a copy of the state store.
    pub fn retention(&self) -> Option<SignedDuration> {
        self.spec.as_ref().filter(|_| self.copy_warning().is_none())?.main()?.backup_retention()
    }

    /// What was not looked at.
    pub fn unchecked(&self) -> Vec<Unchecked> {
        if self.searched.is_empty() { vec![Unchecked::StateStore] } else { Vec::new() }
    }

    /// Says where kops's backups are read from, if the state store is a copy.
    pub fn copy_warning(&self) -> Option<&StateStoreWarning> {
        use StateStoreWarning::{CopyRead, CopyWithoutBackups};
        self.warnings.iter().find(|warning| matches!(warning, CopyRead(..) | CopyWithoutBackups(..)))
    }

    /// Says where kops's backups of `main` are, if they may not be read.
    pub fn backups_elsewhere(&self) -> Option<&StateStoreWarning> {
        self.warnings.iter().find(|warning| warning.hides_backups())
    }

    /// Whether the private keys are there.
    pub fn files(&self) -> Files {
        if let Some(region) = &self.other_region {
            return Files::OtherRegion(region.clone());
        }
        let unlisted = self.warnings.iter().find_map(|warning| match warning {
            StateStoreWarning::PrivateKeysUnknown(error) => Some(error),
            _ => None,
        });
        match (&self.lost_files, self.failure.as_ref().or(unlisted)) {
            (Some(lost), _) => Files::Lost(lost.clone()),
            (None, None) if !self.found_in.is_empty() => Files::Present,
            (None, error) => Files::Unknown(error.cloned()),
        }
    }

    /// The errors of all calls that have failed.
    pub fn errors(&self) -> impl Iterator<Item = &AwsError> {
        self.failure.iter().chain(self.warnings.iter().filter_map(StateStoreWarning::aws_error))
    }

    /// Whether a call has failed that would have read kops's spec.
    pub fn is_spec_unread(&self) -> bool {
        self.failure.is_some() || self.warnings.iter().any(|it| matches!(it, StateStoreWarning::SpecUnread(Some(_))))
    }

    /// The error of a call that would have shown whether the cluster needs an encryption config, and has it.
    pub fn encryption_config_error(&self) -> Option<&AwsError> {
        use StateStoreWarning::{EncryptionConfigUnknown, SpecUnread};
        let mut hiding = self.warnings.iter().filter(|it| matches!(it, SpecUnread(_) | EncryptionConfigUnknown(_)));
        hiding.find_map(StateStoreWarning::aws_error)
    }

    /// The failure, if it may be temporary.
    pub fn outage(&self) -> Option<&AwsError> {
        self.failure.as_ref().filter(|error| error.is_transient)
    }

    /// The error if S3 hasn't answered a call for kops's spec.
    pub fn unanswered_spec(&self) -> Option<&AwsError> {
        self.warnings.iter().find_map(|warning| match warning {
            StateStoreWarning::SpecUnread(Some(error)) if error.is_transient && error.code.is_none() => Some(error),
            _ => None,
        })
    }

    /// Checks that new control-plane nodes can boot, and that the backups are those of this cluster.
    ///
    /// # Errors
    ///
    /// If the bucket, the cluster's folder or its private keys are gone, if files are archived, or if several state
    /// stores have such a folder.
    pub fn check_boot(&self) -> Result<(), StateStoreError> {
        let stores = self.found_in.len();
        match (&self.failure, stores, self.lost_files.clone().map(Box::new)) {
            (Some(error), ..) if error.is("NoSuchBucket") => Err(StateStoreError::NoBucket(error.clone())),
            (None, 0, _) if !self.searched.is_empty() => Err(StateStoreError::Empty(self.searched.clone())),
            (_, 2.., _) => Err(StateStoreError::Several(self.found_in.clone())),
            (.., Some(lost)) => Err(StateStoreError::NoPrivateKeys(lost)),
            _ if !self.archived.is_empty() => Err(StateStoreError::FilesArchived(self.archived.clone())),
            _ => Ok(()),
        }
    }

    /// See [`BackupStore::has_never_run`].
    pub fn has_never_run(&self, etcd_cluster: &EtcdClusterName) -> bool {
        self.backup_store(etcd_cluster).is_some_and(BackupStore::has_never_run)
    }

    /// Checks that a restore is safe: new control-plane nodes can boot, and etcd-manager won't empty or overwrite these
    /// etcd clusters.
    ///
    /// # Errors
    ///
    /// The first problem that prevents a restore. The others are returned as warnings.
    pub fn check(
        &self,
        is_restored: impl Fn(&EtcdClusterName) -> bool,
        now: Timestamp,
    ) -> Result<Vec<StateStoreWarning>, StateStoreError> {
        self.check_boot()?;
        let mut warnings = Vec::from_iter(self.failure.clone().map(StateStoreWarning::Unread));
        warnings.extend(self.warnings.iter().cloned());
        let restored = self.backup_stores.iter().filter(|store| is_restored(&store.etcd_cluster));
        // One warning is enough if all backup stores are empty.
        for store in restored.filter(|store| store.exists() || store.etcd_cluster.is_main()) {
            for problem in store.problems(false, store.has_never_run(), now) {
                match problem.risk() {
                    Risk::AnyTime => return Err(StateStoreError::BackupStore(problem.into())),
                    Risk::Possible => warnings.push(StateStoreWarning::BackupStore(problem)),
                }
            }
        }
        Ok(warnings)
    }
}

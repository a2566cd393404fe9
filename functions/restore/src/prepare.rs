//! The stage `reading`: chooses and reads a backup, plans the restore, and checks that it is possible.

use etcd_backup_aws::backups::Listing;
use etcd_backup_aws::{kms, masters, s3};
use etcd_backup_core::bail;
use etcd_backup_core::cluster::Encryption;
use etcd_backup_core::error::{Error, ErrorKind};
use etcd_backup_core::ids::MemberKey;
use etcd_backup_core::restore_event::{Action, Event};
use etcd_backup_core::restore_record::{Purpose, Restore, Stage};
use etcd_backup_core::state_store::{Risk, SPEC};
use itertools::Itertools;
use jiff::Timestamp;

use crate::decide::plan_outdated;
use crate::inventory::Inventory;
use crate::plan::Planner;
use crate::run::Runner;
use crate::{choose, copy, refuse};

impl Runner<'_> {
    /// Adds the backup and the plan to a restore, and begins its next stage.
    ///
    /// The restore stays as it is after an error, and while EC2 is writing the backup. If it has a backup already, this
    /// carries out a plan.
    pub async fn prepare(
        self,
        unplanned: &mut Restore,
        inventory: &Inventory,
        purpose: Purpose,
    ) -> Result<(), Error> {
        let (mut restore, event) = (unplanned.clone(), event_to_choose_by(unplanned, purpose));
        let restores = self.record(&event.cluster, Purpose::Restores).await?;
        let mut listing = self.listing(&restores).await?;
        // New masters can't boot without the state store, so it costs no time to wait for it for some minutes.
        let waits = restore.long_failure(Timestamp::now()).is_none();
        if let Some(error) = listing.failure.take_if(|error| error.is_transient && waits) {
            return Err(error.into());
        }

        let named = match choose::named(self.aws, &event, &mut listing, &restores).await {
            Err(error) if error.kind == ErrorKind::InvalidEvent && restore.backup.is_some() => Err(
                plan_outdated(&restore, "has a backup that no longer exists"),
            ),
            named => named,
        }?;
        if event.copy {
            copy::choose(&mut restore, &listing, &restores)?;
        } else {
            let chosen = choose::backup(&event, &named, &mut listing, &mut restore).await;
            chosen.map_err(|error| offer_new_backup(error, &event, inventory))?;
            if restore.facts.is_none() {
                return Ok(());
            }
            restore.etcd_version = self.etcd_version(&mut listing).await?;
        }
        if purpose == Purpose::Check {
            read_newest_of_each_source(&mut listing).await;
        }

        let planner = Planner {
            inventory,
            listing: &listing,
            settings: self.settings,
            etcd: inventory.etcd(&event.cluster, &listing.snapshots),
            replaced: restores.incomplete(),
        };
        planner.plan(&mut restore, Timestamp::now())?;
        if let Some(key) = &event.kms_key_id {
            let kms_key_arn = Some(kms::key_arn(self.aws, key).await?);
            restore.encryption = Some(Encryption { kms_key_arn });
        }
        self.check_masters(&restore, inventory).await?;
        let warnings = self.check_state_store(&listing).await?;
        restore.warnings.extend(warnings);
        let stage = match purpose {
            Purpose::Restores => Stage::CreatingVolumes,
            Purpose::Plan | Purpose::Check => Stage::Planned,
        };
        restore.begin(stage, Timestamp::now());
        *unplanned = restore;
        Ok(())
    }

    /// The version of etcd that masters start now. The chosen backup may be from before an upgrade.
    async fn etcd_version(self, listing: &mut Listing<'_>) -> Result<String, Error> {
        if let Some(main) = listing
            .main_folder()
            .filter(|main| main.files.contains(SPEC))
        {
            match s3::etcd_version(self.aws, main, SPEC).await {
                Ok(Some(version)) => return Ok(version),
                Err(error) if error.is_transient => return Err(error.into()),
                _ => {}
            }
        }
        for backup in listing.backups.all.clone() {
            let facts = listing.facts(&backup).await?;
            if let Some(version) = facts.and_then(|facts| facts.etcd_version.clone()) {
                return Ok(version);
            }
        }
        bail!(
            NoBackup,
            "It is unknown which version of etcd the masters run. Write kops's state store to the stack's parameter \
             StateStore, and try again."
        )
    }

    /// Checks that the masters can be replaced without losing a volume.
    pub async fn check_masters(
        self,
        restore: &Restore,
        inventory: &Inventory,
    ) -> Result<(), Error> {
        refuse::check_duplicates(restore, inventory, self.settings)?;
        refuse::check_attachments(restore, inventory)?;
        let protected = masters::protected(self.aws, &inventory.masters).await?;
        let obstacles = refuse::obstacles(inventory, &protected);
        if !obstacles.is_empty() {
            bail!(MasterNotReplaceable, "{}", obstacles.join("\n"));
        }
        let ids = inventory.masters.keys().cloned().collect();
        if !inventory.masters.is_empty() && !masters::may_terminate(self.aws, &ids).await? {
            bail!(
                MasterNotReplaceable,
                "This function may not terminate the masters. Check the policies of your organization for \
                 ec2:TerminateInstances."
            );
        }
        Ok(())
    }

    /// Checks that etcd-manager won't empty or overwrite the restored etcd, and that new masters can boot. Returns warnings.
    async fn check_state_store(self, listing: &Listing<'_>) -> Result<Vec<String>, Error> {
        let mut warnings = Vec::new();
        match &listing.failure {
            Some(error) if error.is("NoSuchBucket") => bail!(
                StateStoreUnsafe,
                "The bucket of the state store doesn't exist, so new masters can't boot. {error}"
            ),
            Some(error) => warnings.push(format!(
                "The state store was not checked, and newer backups of kops may be missing, because {error}"
            )),
            None => {}
        }
        for folder in &listing.folders {
            for problem in folder.problems(false, Timestamp::now()) {
                let message = format!("{} {}", problem.message, problem.next_step);
                if problem.risk == Risk::AnyTime {
                    bail!(StateStoreUnsafe, "{message}");
                }
                warnings.push(message);
            }
        }
        if let Some(folder) = listing.folders.iter().find(|folder| folder.exists()) {
            match s3::has_private_keys(self.aws, folder).await {
                Ok(true) => {}
                Ok(false) => bail!(
                    StateStoreUnsafe,
                    "The state store has no private keys of {}, so new masters can't boot. Bring back the objects in \
                     pki/private/, for example from an older version or from a copy of the bucket.",
                    folder.cluster
                ),
                Err(error) => warnings.push(format!(
                    "It is unknown whether new masters can boot, because {error}"
                )),
            }
        }
        Ok(warnings)
    }
}

/// The event of a restore, with the backup that its plan has chosen. There may be newer ones by now.
fn event_to_choose_by(restore: &Restore, purpose: Purpose) -> Event {
    let event = match purpose {
        Purpose::Restores => restore.event.clone(),
        // The commands in the errors of a plan must change nothing, either.
        Purpose::Plan | Purpose::Check => restore.event.as_plan(),
    };
    match &restore.backup {
        Some(planned) => event.with_backup(&planned.id),
        None => event,
    }
}

/// If there is no backup but the volumes still exist, says how to take one.
fn offer_new_backup(error: Error, event: &Event, inventory: &Inventory) -> Error {
    let volumes = inventory.etcd(&event.cluster, &[]).volumes;
    let has_volumes = volumes.keys().any(MemberKey::is_main);
    if error.kind == ErrorKind::NoBackup && has_volumes && event.wants_newest() {
        let backup = Action::Backup.command(&event.cluster);
        return error.with_advice(&format!(
            "The etcd volumes still exist. To take a backup of them:\n{backup}"
        ));
    }
    error
}

/// A daily check also reads the backups of the other members, because these may show problems of the running etcd.
async fn read_newest_of_each_source(listing: &mut Listing<'_>) {
    let all = listing.backups.all.clone();
    let completed = all.iter().filter(|backup| !backup.is_pending);
    for backup in completed.unique_by(|backup| &backup.source) {
        if let Err(error) = listing.facts(backup).await {
            tracing::warn!("{error}");
        }
    }
}

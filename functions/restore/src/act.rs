//! Takes the steps of a restore.

use std::collections::BTreeSet;

use etcd_backup_aws::{ec2, masters};
use etcd_backup_core::error::{AwsError, Error, ErrorKind};
use etcd_backup_core::ids::{MemberKey, VolumeId};
use etcd_backup_core::restore_record::{Purpose, Restore, Stage};
use etcd_backup_core::tags::{NAME, REPLACED_BY, RESTORE, Tags};
use etcd_backup_core::text::list;
use jiff::Timestamp;
use uuid::Uuid;

use crate::inventory::Inventory;
use crate::run::Runner;
use crate::step::Step;
use crate::{copy, tags};

impl Runner<'_> {
    /// Asks AWS to make the changes of a step. Adds the results to the restore, also those from before an error.
    pub async fn act(
        self,
        step: Step,
        restore: &mut Restore,
        inventory: &Inventory,
        purpose: Purpose,
    ) -> Result<(), Error> {
        match step {
            Step::Prepare => self.prepare(restore, inventory, purpose).await?,
            Step::Write(members) => {
                if let Err(error) = self.write_snapshots(restore, &members).await {
                    let copy = copy::offer(&restore.event.as_plan());
                    return Err(with_other_key(error, restore).with_advice(&copy));
                }
            }
            Step::Create(members) => {
                let created = self.create_volumes(restore, &members).await;
                created.map_err(|error| with_other_key(error.into(), restore))?;
            }
            Step::ReportFailed(members) => return Err(replace_failed(restore, &members)),
            Step::Wait(_) => {}
            Step::AddName(volumes) => self.tag(restore, &volumes, |key| key == NAME).await?,
            Step::Untag(volumes) => {
                for old in volumes.iter().filter_map(|id| inventory.volume(id)) {
                    let mut keys = Vec::from_iter(old.tags.keys().map(String::as_str));
                    keys.retain(|key| self.settings.is_service_tag(key));
                    ec2::change_tags(self.aws, &old.id, &keys, &Tags::new()).await?;
                }
            }
            Step::RecordMasters(masters) => restore.masters = Some(masters),
            Step::Terminate(masters) => masters::terminate(self.aws, &masters).await?,
            Step::Snapshot(volumes) => {
                for volume in volumes {
                    self.snapshot_old(restore, volume).await?;
                }
            }
            Step::Tag(volumes) => self.tag(restore, &volumes, |_| true).await?,
            Step::RemoveName(volumes) => self.remove_name(restore, &volumes).await?,
            Step::Finish(unattached) => {
                for key in unattached {
                    restore.warnings.push(format!(
                        "No master has attached the volume of {key} in {}. Find out why its autoscaling group doesn't launch \
                         one:\naws autoscaling describe-scaling-activities --region {} --max-items 20",
                        restore.members[&key].zone, inventory.region
                    ));
                }
                restore.begin(Stage::Done, Timestamp::now());
            }
        }
        Ok(())
    }

    async fn create_volumes(
        self,
        restore: &mut Restore,
        members: &BTreeSet<MemberKey>,
    ) -> Result<(), AwsError> {
        let encryption = restore.encryption.as_ref();
        for (key, member) in &mut restore.members {
            let Some(new) = member.new.as_mut().filter(|_| members.contains(key)) else {
                continue;
            };
            let tags = tags::at_creation(&new.tags, &restore.id, self.settings);
            match ec2::create_volume(self.aws, new, &member.zone, encryption, &tags).await {
                Ok(id) => (new.id, new.changed_at) = (Some(id), Timestamp::now()),
                // EC2 refuses an initialization rate if the account's quota for it is used up. The next step creates the
                // volume without it.
                Err(error) if !error.is_transient && new.initialization_rate.is_some() => {
                    tracing::warn!("{error}. Trying without a volume initialization rate.");
                    (new.initialization_rate, new.client_token) = (None, Uuid::new_v4());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Gives new volumes those tags of their members whose keys meet a condition. Removes the tag of the restore.
    async fn tag(
        self,
        restore: &Restore,
        volumes: &BTreeSet<VolumeId>,
        condition: impl Fn(&str) -> bool,
    ) -> Result<(), AwsError> {
        for (_, new) in restore.planned_volumes() {
            if let Some(id) = new.id.as_ref().filter(|id| volumes.contains(*id)) {
                let mut tags = new.tags.clone();
                tags.retain(|key, _| condition(key));
                ec2::change_tags(self.aws, id, &[RESTORE], &tags).await?;
            }
        }
        Ok(())
    }

    /// Takes the snapshot for the way back. If EC2 refuses, the restore goes on, because the cluster is down and the volume stays.
    async fn snapshot_old(self, restore: &mut Restore, volume: VolumeId) -> Result<(), AwsError> {
        let tags = tags::of_snapshot(&restore.event.cluster, &restore.id);
        let snapshot = ec2::create_snapshot(self.aws, &volume, &tags).await;
        if let Err(error) = &snapshot {
            if error.is_transient && restore.long_failure(Timestamp::now()).is_none() {
                return Err(error.clone());
            }
            restore.warnings.push(format!(
                "There is no snapshot of the old volume {volume}, because {error}\nTo go back to its data, take one, and name it \
                 in the field backup:\naws ec2 create-snapshot --region {} --volume-id {volume} {}",
                self.aws.region(),
                tags::cli_option(&restore.event.cluster)
            ));
        }
        restore.saved.insert(volume, snapshot.ok());
        Ok(())
    }

    /// Removes the `Name` from old volumes, and adds a tag that says by what they were replaced.
    async fn remove_name(
        self,
        restore: &Restore,
        volumes: &BTreeSet<VolumeId>,
    ) -> Result<(), AwsError> {
        for member in restore.members.values() {
            let replaced_by = member
                .new_id()
                .map_or(restore.id.as_str(), VolumeId::as_str);
            let tags = Tags::from([(REPLACED_BY.to_owned(), replaced_by.to_owned())]);
            for old in member.old.iter().filter(|old| volumes.contains(*old)) {
                ec2::change_tags(self.aws, old, &[NAME], &tags).await?;
            }
        }
        Ok(())
    }
}

/// Says how to choose another KMS key. That helps if the key of the old volumes is gone, or if the organization forbids
/// unencrypted volumes.
fn with_other_key(error: Error, restore: &Restore) -> Error {
    if error.kind == ErrorKind::NoBackup {
        return error;
    }
    let mut event = restore.event.as_plan();
    event.kms_key_id = Some("alias/aws/ebs".to_owned());
    error.with_advice(&format!(
        "If the KMS key of the old volumes is gone, or if your organization forbids unencrypted volumes, name a key:\n{}",
        event.command()
    ))
}

/// Removes failed snapshots and volumes from the restore, so that the next invocation creates new ones. Returns the problem.
///
/// If etcd has started, all members begin anew. One that has lost its data would confuse the others.
fn replace_failed(restore: &mut Restore, failed: &BTreeSet<MemberKey>) -> Error {
    let has_started = restore.stage == Stage::StartingEtcd;
    for (key, member) in &mut restore.members {
        let Some(new) = member
            .new
            .as_mut()
            .filter(|_| has_started || failed.contains(key))
        else {
            continue;
        };
        let is_written = !restore.event.copy;
        if is_written && (has_started || new.id.is_none()) {
            new.snapshot = None;
        }
        if let Some(id) = new.id.take() {
            // The way back must not lead to the data of this attempt.
            restore.saved.insert(id.clone(), None);
            member.old.push(id);
        }
        new.client_token = Uuid::new_v4();
    }
    // A master that had such a volume doesn't look for another one.
    restore.masters = None;
    if has_started {
        let now = Timestamp::now().as_microsecond().unsigned_abs();
        restore.revision = restore.revision.max(now);
    }
    let message = format!(
        "The new volumes of {} or their snapshots have failed or no longer exist. Usually, the function isn't allowed to use their KMS key. \
         Check the key's policy and the stack's parameter KmsKeyArns. Then go on with this restore to create new volumes.",
        list(failed)
    );
    with_other_key(Error::new(ErrorKind::VolumeFailed, message), restore)
}

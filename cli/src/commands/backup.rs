//! `etcd-backup backup`

use etcd_backup_core::advice::advice;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::BackupId;
use etcd_backup_core::response::{BackupList, ListedBackup, TakenSnapshot};
use jiff::{SignedDuration, Timestamp};
use tokio::time::sleep;

use crate::args::ClusterArgs;
use crate::client::Client;
use crate::error::{Exit, Failure};
use crate::watch::ASK_EVERY;

/// EC2 may not show a new snapshot at once. If it isn't listed after this time, it has failed.
const SHOWN_AFTER: SignedDuration = SignedDuration::from_mins(2);

pub async fn run(ClusterArgs { cluster }: ClusterArgs, client: &Client<'_>) -> Result<Exit, Failure> {
    let event = Event::new(Action::Backup, &cluster);
    let what = "Taking snapshots";
    let response: BackupList<TakenSnapshot> = client.during(what, client.send(&event)).await?;
    let what = "Waiting until EC2 has completed the snapshots. They continue without this command";
    let completed = until_completed(&response, client);
    client.during(what, completed).await?;
    client.ui.result(&response, &response.text);
    Ok(Exit::Success)
}

/// Waits for the snapshots of `main`. Only these are backups, so only these are listed.
async fn until_completed(taken: &BackupList<TakenSnapshot>, client: &Client<'_>) -> Result<(), Failure> {
    let list = Event::new(Action::List, &taken.cluster);
    let shown_by = Timestamp::now() + SHOWN_AFTER;
    for snapshot in taken.backups.iter().filter(|snapshot| snapshot.etcd_cluster.is_main()) {
        let id = BackupId::Snapshot(snapshot.id.clone());
        loop {
            match client.send::<BackupList<ListedBackup>>(&list).await {
                Ok(listed) => match listed.backups.iter().find(|backup| backup.id == id) {
                    Some(backup) if !backup.pending => break,
                    None if Timestamp::now() > shown_by => {
                        let message = advice!("EC2 could not complete the snapshot {id}. Try again:")
                            .command(client.shell().etcd_backup("backup", &taken.cluster));
                        return Err(Failure::new(ErrorKind::AwsError, message));
                    }
                    _ => {}
                },
                Err(failure) if failure.is_lost_response() => {}
                Err(failure) => return Err(failure),
            }
            sleep(ASK_EVERY).await;
        }
    }
    Ok(())
}

//! `etcd-backup cancel`

use etcd_backup_core::event::Action;
use etcd_backup_core::restore::Stage;

use crate::args::RestoreArgs;
use crate::client::Client;
use crate::error::{Exit, Failure};

pub async fn run(restore: RestoreArgs, client: &Client<'_>) -> Result<Exit, Failure> {
    let what = "Cancelling the restore, and deleting what it has created";
    let status = client.during(what, client.send_about(&restore, Action::Cancel)).await?;
    client.ui.status(&status);
    Ok(Exit::Failed.when(status.stage != Stage::Cancelled))
}

//! `etcd-backup status`

use clap::Args;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::restore::{Problem, Stage};
use serde_json::json;

use crate::args::RestoreArgs;
use crate::client::Client;
use crate::error::{Exit, Failure};
use crate::watch;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    restore: RestoreArgs,
    /// Show the progress until the restore has ended
    #[arg(long)]
    watch: bool,
}

pub async fn run(Arguments { restore, watch }: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    let response = client.send_about(&restore, Action::Status);
    let mut status = match client.during("Asking for the status", response).await {
        Err(failure) if failure.is(ErrorKind::RestoreNotFound) && restore.id.is_none() => {
            let cluster = &restore.of.cluster;
            let text = Problem::NeverRestored.error(&Event::new(Action::Status, cluster), &client.shell()).to_string();
            client
                .ui
                .result(&json!({"action": Action::Status, "cluster": cluster, "stage": null, "text": text}), &text);
            return Ok(Exit::Success);
        }
        status => status?,
    };
    if watch && status.progress.is_some() {
        status = watch::until_over(&status, client).await?;
    }
    client.ui.status(&status);
    Ok(watch::exit_code(&status).when(watch && status.stage != Stage::Planned))
}

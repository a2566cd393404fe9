//! `etcd-backup drill`

use std::time::Duration;

use clap::Args;
use etcd_backup_core::event::{Action, Event};

use crate::args::{ClusterArgs, absolute_path};
use crate::client::Client;
use crate::error::{Exit, Failure};
use crate::watch;

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: ClusterArgs,
    /// Use this file instead of the newest backup. The work is done here, as with --local
    #[arg(long, value_name = "PATH", value_parser = absolute_path)]
    pub file: Option<String>,
}

pub async fn run(Arguments { of, file }: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    let event = Event { file, ..Event::new(Action::Drill, &of.cluster) };
    let what = "Drill: writing the data, reading it back, creating the volumes, and deleting all of it";
    client.watched.replace(Some(event.clone()));
    let drill = || client.during(what, watch::repeat_until_over(&event, Duration::ZERO, client));
    let mut status = drill().await?;
    // The first call has resumed an interrupted drill of other data, so the one that was asked for is still to do.
    if status.options.get("file") != event.options().get("file") {
        status = drill().await?;
    }
    client.ui.status(&status);
    Ok(watch::exit_code(&status))
}

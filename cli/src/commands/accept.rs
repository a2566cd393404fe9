//! `etcd-backup accept`

use clap::Args;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::response::Acceptance;

use crate::args::ClusterArgs;
use crate::client::Client;
use crate::error::{Exit, Failure};

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: ClusterArgs,
    /// Only show what would be accepted
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Accept without asking
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(Arguments { of, dry_run, yes }: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    let ui = client.ui;
    client.if_interrupted.set("Nothing was accepted.");
    if client.shell().is_local {
        ui.warning("With --local, only this computer learns of the change. To tell a stack, leave that option out.");
    }
    let show = Event { dry_run: true, ..Event::new(Action::Accept, &of.cluster) };
    let mut response: Acceptance = client.during("Reading the backups", client.send(&show)).await?;
    if let Some(accept) = response.next_event.take_if(|_| yes || !dry_run && ui.can_ask()) {
        ui.beside_result(&response.summary);
        if !yes {
            ui.confirm("If this was on purpose", &of.cluster).await?;
        }
        client.if_interrupted.set("To see whether the change was accepted, run the same command again.");
        response = client.during("Accepting the change", client.send(&accept)).await?;
        ui.note("");
    }
    ui.result(&response, &response.text);
    Ok(Exit::Success)
}

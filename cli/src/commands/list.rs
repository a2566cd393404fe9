//! `etcd-backup list`

use clap::Args;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::response::{BackupList, ClusterList, ListedBackup};
use serde_json::json;

use crate::args::cluster_name;
use crate::client::{Client, Function};
use crate::error::{Exit, Failure};

#[derive(Args)]
pub struct Arguments {
    /// The name of the kops cluster. Without it, the clusters are listed
    #[arg(value_parser = cluster_name)]
    pub cluster: Option<ClusterName>,
    /// Show all backups, and not only the newest and one for each earlier day
    #[arg(long, requires = "cluster")]
    all: bool,
}

pub async fn run(arguments: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    if let Some(cluster) = &arguments.cluster {
        let event = Event { all: arguments.all, ..Event::new(Action::List, cluster) };
        let response: BackupList<ListedBackup> = client.during("Listing the backups", client.send(&event)).await?;
        client.ui.result(&response, &response.text);
    } else {
        let list = client.call(Function::Restore, json!({"action": Action::List}));
        let response: ClusterList = client.during("Listing the clusters", list).await?;
        client.ui.result(&response, &response.text);
    }
    Ok(Exit::Success)
}

//! `etcd-backup audit`

use clap::Args;
use etcd_backup_core::ids::ClusterName;
use serde_json::{Value, json};

use super::cluster_name;
use crate::account::{Account, Function};
use crate::ui::Ui;
use crate::{Exit, Failure};

#[derive(Args)]
pub struct Arguments {
    /// The clusters to audit, instead of all
    #[arg(value_parser = cluster_name)]
    cluster: Vec<ClusterName>,
}

pub async fn run(
    Arguments { cluster }: Arguments,
    account: &Account<'_>,
    ui: &Ui,
) -> Result<Exit, Failure> {
    let audit = account.call(
        Function::Audit,
        json!({"clusters": cluster, "alert": false}),
    );
    let answer: Value = ui
        .during(
            "Checking the clusters and their backups",
            &account.aws,
            audit,
        )
        .await?;
    ui.result(&answer, answer["text"].as_str().unwrap_or_default());
    Ok(if answer["worst"] == "critical" {
        Exit::NeedsAttention
    } else {
        Exit::Success
    })
}

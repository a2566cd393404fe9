//! `etcd-backup converge`

use clap::Args;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::format::more;
use etcd_backup_core::shell::Shell;
use serde_json::{Value, json};

use crate::client::{Client, Function};
use crate::error::{Exit, Failure};

#[derive(Args)]
pub struct Arguments {
    /// Only show the changes. This is the default
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Make the changes, also those that wait for consent
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(Arguments { yes, .. }: Arguments, client: &Client<'_>) -> Result<Exit, Failure> {
    if yes && client.is_local() {
        refuse_if_stack_exists(client).await?;
    }
    let event = json!({"action": if yes { "apply" } else { "plan" }});
    let converge = client.call(Function::Converge, event);
    let what = "Comparing DLM and IAM with the settings";
    let response: Value = client.during(what, converge).await?;
    let mut text = response["text"].as_str().unwrap_or_default().to_owned();
    let has_drifted = response["outcome"] == "drifted";
    if has_drifted && response["needs_decision"] != true {
        let apply = client.shell().converge_and_apply();
        text += &format!("\n\nTo make these changes:\n{apply}");
    }
    client.ui.result(&response, &text);
    Ok(Exit::NeedsAttention.when(has_drifted))
}

/// `--local` uses the default settings. If the stack keeps more snapshots than these, DLM would delete the others.
async fn refuse_if_stack_exists(client: &Client<'_>) -> Result<(), Failure> {
    let plan = json!({"action": "plan"});
    let reason = match client.invoke(Function::Converge, &plan).await {
        Ok(None) => return Ok(()),
        Ok(Some(_)) => "A stack manages the DLM policy",
        Err(_) => "Lambda doesn't rule out that a stack manages the DLM policy",
    };
    let of_stack = Shell { is_local: false, state: None, ..client.shell() };
    let message = format!(
        "{reason}. With --local, its settings would be replaced by the defaults, and DLM could delete \
         snapshots. See what the stack would change:\n{}\n{}",
        of_stack.converge(),
        more("settings")
    );
    Err(Failure::new(ErrorKind::InvalidEvent, message))
}

//! The commands, each in a file of its own. The doc comments of their arguments are the help.

mod accept;
mod audit;
mod backup;
mod cancel;
mod completions;
mod converge;
mod diff;
mod download;
mod drill;
mod explain;
mod get;
mod history;
mod list;
mod prune;
mod report;
mod restore;
mod status;
mod undelete;

use std::process::exit;

use clap::{CommandFactory, Parser, Subcommand};
use futures::TryFutureExt;
use itertools::Itertools;

pub use self::explain::offer_topic;
use crate::args::{ClusterArgs, Format, ObjectArgs, Options, RestoreArgs, wrong_usage};
use crate::client::Client;
use crate::error::{Exit, Failure};
use crate::reader::Reader;
use crate::ui::Ui;
use crate::watch;

/// The commands in the order of the help. Those that aren't named here are in the last group.
const GROUPS: [(&str, &[&str]); 4] = [
    ("Back up and check", &["converge", "audit", "report", "backup", "list", "drill", "accept", "prune"]),
    ("Restore", &["restore", "status", "cancel"]),
    ("Look into backups", &["get", "diff", "history", "undelete", "download"]),
    ("Other commands", &[]),
];

/// Backs up, checks and restores the etcd of kops clusters on AWS. If the stack etcd-backup is deployed, this invokes
/// its functions. Otherwise it does the same work here, with your credentials.
#[derive(Parser)]
#[command(
    version,
    max_term_width = 80,
    propagate_version = true,
    help_template = help_template(),
    after_help = "Each command has an example in its --help. If a cluster is down, begin with:\n  \
        etcd-backup restore CLUSTER --dry-run"
)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
    #[command(flatten)]
    pub options: Options,
}

#[derive(Subcommand)]
pub enum Command {
    /// Restore a cluster's etcd: show the plan, ask, and apply it
    #[command(after_help = "A restore writes the backup to new volumes, and terminates all control-plane nodes. \
        New ones replace them. The API server is down for about 10 minutes, and all changes since the backup are lost.\n\n\
        Examples:\n  etcd-backup restore k8s.mycompany.tld --dry-run\n  etcd-backup restore k8s.mycompany.tld --at '90m ago'")]
    Restore(restore::Arguments),
    /// Show how far the latest restore is
    #[command(after_help = "Example:\n  etcd-backup status k8s.mycompany.tld --watch")]
    Status(status::Arguments),
    /// End a restore that hasn't touched the cluster, or has a problem
    #[command(after_help = "This deletes the volumes and snapshots that the restore has created. Once the \
        control-plane nodes are being replaced, cancel only ends a restore that has stopped with a problem.\n\n\
        Example:\n  etcd-backup cancel k8s.mycompany.tld")]
    Cancel(RestoreArgs),
    /// Rehearse a restore up to its new volumes, and delete them
    #[command(
        after_help = "A drill writes the newest backup to snapshots, reads it back, creates volumes, and deletes all \
        of it. It never touches the cluster, and never starts etcd. So it doesn't show that new control-plane nodes \
        would boot.\n\nExample:\n  etcd-backup drill k8s.mycompany.tld"
    )]
    Drill(drill::Arguments),
    /// List the backups of a cluster, or the clusters
    #[command(after_help = "Example:\n  etcd-backup list k8s.mycompany.tld")]
    List(list::Arguments),
    /// Take snapshots of a cluster's etcd volumes now
    #[command(after_help = "Example:\n  etcd-backup backup k8s.mycompany.tld")]
    Backup(ClusterArgs),
    /// Say whether each cluster can be restored, and what is wrong
    #[command(after_help = "Example:\n  etcd-backup audit --state s3://my-kops-state")]
    Audit(audit::Arguments),
    /// Show how the backups of past days have gone
    #[command(after_help = "The stack's journal has each day of each cluster for 400 days. With -o csv or -o json, \
        this shows each day.\n\nExample:\n  etcd-backup report --from 2026-10-01 --to 2026-12-31 -o csv")]
    Report(report::Arguments),
    /// Say that a rebuild, a deletion or a loss was on purpose
    #[command(
        after_help = "A rebuilt cluster looks like an etcd that has lost its data, so the audit alerts until you accept \
        it. accept shows the change, and asks. It deletes no backup.\n\n\
        Example:\n  etcd-backup accept staging.mycompany.tld"
    )]
    Accept(accept::Arguments),
    /// Check or correct the DLM policy that takes the snapshots
    #[command(
        after_help = "This shows what differs in the policy and in its IAM role, and asks before it changes that.\n\n\
        Example:\n  etcd-backup converge --region eu-west-2"
    )]
    Converge(converge::Arguments),
    /// Delete old snapshots and volumes that nothing else deletes
    #[command(after_help = "DLM leaves snapshots of volumes that are gone, and a restore keeps the old volumes. \
        prune shows which of them it would delete, and asks. It always uses your own credentials.\n\n\
        Example:\n  etcd-backup prune k8s.mycompany.tld --older-than 30d --dry-run")]
    Prune(prune::Arguments),
    /// Show what is in a backup, or some of its objects
    #[command(after_help = "Example:\n  etcd-backup get k8s.mycompany.tld deployment/web -n shop -o yaml")]
    Get(ObjectArgs),
    /// Show which objects differ between two backups
    #[command(after_help = "Example:\n  etcd-backup diff k8s.mycompany.tld --from '2h ago' -n shop --patch")]
    Diff(diff::Arguments),
    /// Show each change of objects, with its time
    #[command(after_help = "Example:\n  etcd-backup history k8s.mycompany.tld -n shop --since '30m ago'")]
    History(history::Arguments),
    /// Print deleted objects as YAML for kubectl create
    #[command(after_help = "Review the file before you give it to kubectl create -f.\n\n\
        Example:\n  etcd-backup undelete k8s.mycompany.tld -n shop >shop.yaml")]
    Undelete(undelete::Arguments),
    /// Save a backup, with all Secrets, as a file for etcdutl
    #[command(after_help = "Example:\n  etcd-backup download k8s.mycompany.tld ./etcd.db")]
    Download(download::Arguments),
    /// Show a runbook or a guide, or explain a finding or an error
    #[command(after_help = "Example:\n  etcd-backup explain snapshot_missing")]
    Explain(explain::Arguments),
    /// Print the script that completes commands in a shell
    #[command(after_help = "Example:\n  etcd-backup completions bash > etcd-backup.bash")]
    Completions(completions::Arguments),
}

/// clap can't list commands in groups.
fn help_template() -> String {
    let all = Command::augment_subcommands(clap::Command::new(""));
    let place = |name: &str| {
        let mut groups = GROUPS.iter().enumerate();
        let found = groups.find_map(|(group, (_, names))| Some((group, names.iter().position(|one| *one == name)?)));
        found.unwrap_or((GROUPS.len() - 1, 0))
    };
    let (header, literal) = (*all.get_styles().get_header(), *all.get_styles().get_literal());
    let commands = all.get_subcommands().filter(|one| !one.is_hide_set()).sorted_by_key(|one| place(one.get_name()));
    let mut text = "{about}\n\n{usage-heading} {usage}\n".to_owned();
    for (group, commands) in &commands.chunk_by(|one| place(one.get_name()).0) {
        text += &format!("\n{header}{}:{header:#}\n", GROUPS[group].0);
        for command in commands {
            let about = command.get_about().cloned().unwrap_or_default();
            text += &format!("  {literal}{:11}{literal:#}  {about}\n", command.get_name());
        }
    }
    format!("{text}\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}

impl Command {
    /// Whether its answer would be wrong, or a restore unsafe, without kops's backups and control files.
    pub fn needs_state_store(&self) -> bool {
        match self {
            Self::List(arguments) => arguments.cluster.is_some(),
            command => matches!(command, Self::Restore(_) | Self::Drill(_) | Self::Audit(_) | Self::Accept(_)),
        }
    }

    pub fn has_file(&self) -> bool {
        match self {
            Self::Restore(arguments) => arguments.file.is_some(),
            Self::Drill(arguments) => arguments.file.is_some(),
            _ => false,
        }
    }

    pub fn replica(&self) -> Option<String> {
        match self {
            Self::Audit(arguments) => arguments.replica.clone().filter(|url| !url.is_empty()),
            _ => None,
        }
    }

    pub async fn run(self, options: &Options, ui: &Ui) -> Result<Exit, Failure> {
        if options.output == Format::Name && !matches!(self, Self::Get(_)) {
            wrong_usage("-o name is only for the command get");
        }
        if options.output == Format::Csv && !matches!(self, Self::Report(_)) {
            wrong_usage("-o csv is only for the command report");
        }
        match self {
            Self::Restore(arguments) => with_client(restore::run, arguments, options, ui).await,
            Self::Status(arguments) => with_client(status::run, arguments, options, ui).await,
            Self::Cancel(arguments) => with_client(cancel::run, arguments, options, ui).await,
            Self::Drill(arguments) => with_client(drill::run, arguments, options, ui).await,
            Self::List(arguments) => with_client(list::run, arguments, options, ui).await,
            Self::Backup(arguments) => with_client(backup::run, arguments, options, ui).await,
            Self::Audit(arguments) => with_client(audit::run, arguments, options, ui).await,
            Self::Report(arguments) => with_client(report::run, arguments, options, ui).await,
            Self::Accept(arguments) => with_client(accept::run, arguments, options, ui).await,
            Self::Converge(arguments) => with_client(converge::run, arguments, options, ui).await,
            Self::Prune(arguments) => with_client(prune::run, arguments, options, ui).await,
            Self::Get(arguments) => with_reader(get::run, arguments, options, ui).await,
            Self::Diff(arguments) => with_reader(diff::run, arguments, options, ui).await,
            Self::History(arguments) => with_reader(history::run, arguments, options, ui).await,
            Self::Undelete(arguments) => with_reader(undelete::run, arguments, options, ui).await,
            Self::Download(arguments) => with_reader(download::run, arguments, options, ui).await,
            Self::Explain(arguments) => Ok(explain::run(arguments)),
            Self::Completions(arguments) => Ok(completions::run(arguments, Cli::command())),
        }
    }
}

/// Runs a command that sends events. After Ctrl-C, it says where things stand.
async fn with_client<Arguments>(
    run: impl AsyncFnOnce(Arguments, &Client<'_>) -> Result<Exit, Failure>,
    arguments: Arguments,
    options: &Options,
    ui: &Ui,
) -> Result<Exit, Failure> {
    let client = Client::new(options, ui).await;
    let work = async {
        client.check_access().await?;
        Box::pin(run(arguments, &client)).await
    };
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {}
        result = work => return result,
    }
    watch::say_where_things_stand(&client).await;
    Ok(Exit::Interrupted)
}

/// Runs a command that looks into backups.
async fn with_reader<Arguments>(
    run: impl AsyncFnOnce(Arguments, &Reader<'_>) -> Result<Exit, Failure>,
    arguments: Arguments,
    options: &Options,
    ui: &Ui,
) -> Result<Exit, Failure> {
    // These commands change nothing, and compute for seconds without a pause.
    tokio::spawn(tokio::signal::ctrl_c().map_ok(|()| exit(Exit::Interrupted as i32)));
    Box::pin(run(arguments, &Reader::new(options, ui))).await
}

//! The commands. The doc comments of their arguments are the help.

mod audit;
mod backup;
mod changes;
mod converge;
mod diff;
mod download;
mod get;
mod history;
mod restore;
mod undelete;
pub mod watch;

use clap::{Args, CommandFactory, Subcommand};
use clap_complete::Shell;
use etcd_backup_core::answer::{BackupList, ListedBackup, Status};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::{ClusterName, RestoreId};
use etcd_backup_core::restore::Stage;

use crate::account::Account;
use crate::source::Reader;
use crate::ui::{Ui, print};
use crate::{Cli, Exit, Failure};

#[derive(Subcommand)]
pub enum Command {
    #[command(flatten)]
    Online(Online),
    #[command(flatten)]
    Look(Look),
    #[command(flatten)]
    Offline(Offline),
}

/// The commands that need AWS.
#[derive(Subcommand)]
pub enum Online {
    /// Restore the etcd of a cluster: show the plan, ask, and carry it out
    Restore(restore::Arguments),
    /// Show how far the latest restore is
    Status {
        #[command(flatten)]
        restore: OfRestore,
        /// Show the progress until the restore has ended
        #[arg(long)]
        watch: bool,
    },
    /// End a restore that hasn't touched the cluster, and delete what it has created
    Cancel(OfRestore),
    /// Prove that a restore works: do all of it up to the first change to the cluster, and delete it again
    Drill(OfCluster),
    /// List the backups of a cluster
    List(OfCluster),
    /// Take snapshots of a cluster's etcd volumes now, and wait until they are completed
    Backup(OfCluster),
    /// Say whether each cluster could be restored, and what is wrong with its backups
    Audit(audit::Arguments),
    /// Show what differs in the DLM policy that takes the snapshots, and in its IAM role
    Converge(converge::Arguments),
}

/// The commands that look into backups. They only need AWS to read those of a cluster.
#[derive(Subcommand)]
pub enum Look {
    /// Show what is in a backup, or some of its objects
    Get(get::Arguments),
    /// Show which objects were created, changed and deleted between two backups
    Diff(diff::Arguments),
    /// Show each change of objects with its time, from etcd's log in the snapshots
    History(history::Arguments),
    /// Print deleted objects as YAML for kubectl create -f -, from the newest backup that has them
    Undelete(undelete::Arguments),
    /// Save a backup as a file for etcdutl snapshot restore. It has all Secrets
    Download(download::Arguments),
}

#[derive(Subcommand)]
pub enum Offline {
    /// Print the script that completes commands in a shell
    Completions { shell: Shell },
    /// Print the help of all commands for docs/reference.md
    #[command(hide = true)]
    HelpMarkdown,
}

#[derive(Args)]
pub struct OfCluster {
    /// The name of the kops cluster
    #[arg(value_parser = cluster_name)]
    cluster: ClusterName,
}

#[derive(Args)]
pub struct OfRestore {
    #[command(flatten)]
    of: OfCluster,
    /// This plan, restore or drill instead of the latest
    #[arg(long, value_parser = restore_id)]
    id: Option<RestoreId>,
}

impl OfRestore {
    fn event(&self, action: Action) -> Event {
        Event {
            restore_id: self.id.clone(),
            ..Event::new(action, &self.of.cluster)
        }
    }
}

pub fn cluster_name(text: &str) -> Result<ClusterName, &'static str> {
    let name = Some(ClusterName::from(text)).filter(ClusterName::is_valid);
    name.ok_or("expected the cluster's name, for example k8s.mycompany.tld")
}

fn restore_id(text: &str) -> Result<RestoreId, &'static str> {
    let id = Some(RestoreId::from(text)).filter(RestoreId::is_valid);
    id.ok_or("expected the id of a plan or a restore, for example r-1f2e3d4c5b6a")
}

impl Online {
    pub async fn run(self, account: &Account<'_>, ui: &Ui) -> Result<Exit, Failure> {
        match self {
            Self::Restore(arguments) => restore::run(arguments, account, ui).await,
            Self::Status { restore, watch } => {
                status(restore.event(Action::Status), watch, account, ui).await
            }
            Self::Cancel(restore) => cancel(restore.event(Action::Cancel), account, ui).await,
            Self::Drill(OfCluster { cluster }) => {
                drill(Event::new(Action::Drill, &cluster), account, ui).await
            }
            Self::List(OfCluster { cluster }) => {
                list(Event::new(Action::List, &cluster), account, ui).await
            }
            Self::Backup(OfCluster { cluster }) => backup::run(&cluster, account, ui).await,
            Self::Audit(arguments) => audit::run(arguments, account, ui).await,
            Self::Converge(arguments) => converge::run(arguments, account, ui).await,
        }
    }
}

impl Look {
    pub async fn run(self, reader: &Reader<'_>, ui: &Ui) -> Result<Exit, Failure> {
        match self {
            Self::Get(arguments) => get::run(arguments, reader, ui).await,
            Self::Diff(arguments) => diff::run(arguments, reader, ui).await,
            Self::History(arguments) => history::run(arguments, reader, ui).await,
            Self::Undelete(arguments) => undelete::run(arguments, reader, ui).await,
            Self::Download(arguments) => download::run(arguments, reader, ui).await,
        }
    }
}

async fn status(
    event: Event,
    watch: bool,
    account: &Account<'_>,
    ui: &Ui,
) -> Result<Exit, Failure> {
    let mut status: Status = ui
        .during("Asking for the status", &account.aws, account.send(&event))
        .await?;
    if watch && status.progress.is_some() {
        status = watch::until_over(&status, account, ui).await?;
    }
    ui.status(&status);
    Ok(if watch && status.stage != Stage::Planned {
        watch::exit_code(&status)
    } else {
        Exit::Success
    })
}

async fn cancel(event: Event, account: &Account<'_>, ui: &Ui) -> Result<Exit, Failure> {
    let what = "Cancelling the restore, and deleting what it has created";
    let status: Status = ui.during(what, &account.aws, account.send(&event)).await?;
    ui.status(&status);
    Ok(if status.stage == Stage::Cancelled {
        Exit::Success
    } else {
        Exit::Failed
    })
}

async fn drill(event: Event, account: &Account<'_>, ui: &Ui) -> Result<Exit, Failure> {
    let what =
        "Drill: writing the data, reading it back, creating the volumes, and deleting all of it";
    let work = async {
        loop {
            // If the time of an invocation is up, the same event goes on with the drill.
            let status = watch::repeat_if_lost(&event, account).await?;
            if status.progress.is_none() {
                return Ok::<_, Failure>(status);
            }
        }
    };
    account.watched.replace(Some(event.clone()));
    let status = ui.during(what, &account.aws, work).await?;
    ui.status(&status);
    Ok(watch::exit_code(&status))
}

async fn list(event: Event, account: &Account<'_>, ui: &Ui) -> Result<Exit, Failure> {
    let answer: BackupList<ListedBackup> = ui
        .during("Listing the backups", &account.aws, account.send(&event))
        .await?;
    ui.result(&answer, &answer.text);
    Ok(Exit::Success)
}

impl Offline {
    pub fn run(self) -> Exit {
        let mut cli = Cli::command();
        match self {
            Self::Completions { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut cli, "etcd-backup", &mut script);
                print(&String::from_utf8_lossy(&script));
            }
            Self::HelpMarkdown => print(&markdown(&cli)),
        }
        Exit::Success
    }
}

/// A table of the commands and their options, and of the options of all commands.
fn markdown(cli: &clap::Command) -> String {
    let options = |command: &clap::Command| {
        let rows = command.get_arguments().filter_map(|option| {
            let value = option
                .get_value_names()
                .filter(|_| option.get_action().takes_values());
            let value = value
                .map(|names| format!(" {}", names[0]))
                .unwrap_or_default();
            let short = option.get_short().map(|letter| format!("`-{letter}`, "));
            let short = short.unwrap_or_default();
            Some(format!(
                "\n| | {short}`--{}{value}` | {} |",
                option.get_long()?,
                option.get_help()?
            ))
        });
        String::from_iter(rows)
    };
    let mut text = "| command | option | what it does |\n|---|---|---|".to_owned();
    for command in cli
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
    {
        let values = command
            .get_positionals()
            .map(|value| match value.get_action() {
                clap::ArgAction::Append => {
                    format!(" [{}…]", value.get_id().as_str().to_uppercase())
                }
                _ if !value.is_required_set() => {
                    format!(" [{}]", value.get_id().as_str().to_uppercase())
                }
                _ => format!(" {}", value.get_id().as_str().to_uppercase()),
            });
        let (name, about) = (
            command.get_name(),
            command.get_about().cloned().unwrap_or_default(),
        );
        text += &format!(
            "\n| `{name}{}` | | {about} |{}",
            String::from_iter(values),
            options(command)
        );
    }
    format!("{text}\n| all commands | | |{}", options(cli))
}

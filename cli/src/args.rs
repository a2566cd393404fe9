//! The arguments that several commands have.

pub mod kops_config;
pub mod time;

use std::fmt;
use std::path::{self, PathBuf};

use clap::error::ErrorKind;
use clap::{Args, ValueEnum};
use etcd_backup_core::backup::check_not_future;
use etcd_backup_core::ids::{BackupId, ClusterName, RestoreId};
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_kubernetes::selection::{Labels, Selection};
use jiff::Timestamp;

#[derive(Args)]
#[command(next_help_heading = "Options of all commands")]
pub struct Options {
    /// kops's state store, for example s3://my-kops-state, or none. A stack uses its own parameter StateStore instead
    #[arg(long, global = true, value_name = "URL", env = "KOPS_STATE_STORE", hide_env_values = true)]
    pub state: Option<String>,
    /// Whether the state store is from the command line, and not from the environment or from kops's configuration.
    #[arg(skip)]
    pub is_state_named: bool,
    /// Whether the command demands a state store if there is no stack.
    #[arg(skip)]
    pub is_state_needed: bool,
    /// Whether the command has `--file`. No function can read that, so the work is done here.
    #[arg(skip)]
    pub has_file: bool,
    /// The option `--replica` of the command `audit`.
    #[arg(skip = None::<String>)]
    pub watched_replica: Option<String>,
    /// The AWS Region of the cluster
    #[arg(long, global = true)]
    pub region: Option<String>,
    /// The AWS profile to use
    #[arg(long, global = true)]
    pub profile: Option<String>,
    /// Do the work here, even if a stack is deployed
    #[arg(long, global = true)]
    pub local: bool,
    /// The format of the result. Only get has the format name, and only report has csv
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "text")]
    pub output: Format,
    /// Log each step and the calls to AWS to stderr
    #[arg(short, long, global = true)]
    pub verbose: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Text,
    Json,
    Yaml,
    Name,
    Csv,
}

#[derive(Args)]
pub struct ClusterArgs {
    /// The name of the kops cluster
    #[arg(value_parser = cluster_name)]
    pub cluster: ClusterName,
}

#[derive(Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub of: ClusterArgs,
    /// This plan, restore or drill instead of the latest restore
    #[arg(long, value_parser = restore_id)]
    pub id: Option<RestoreId>,
}

pub fn cluster_name(text: &str) -> Result<ClusterName, &'static str> {
    let name = Some(ClusterName::from(text)).filter(ClusterName::is_valid);
    name.ok_or("expected the cluster's name, for example k8s.mycompany.tld")
}

pub fn restore_id(text: &str) -> Result<RestoreId, &'static str> {
    let id = Some(RestoreId::from(text)).filter(RestoreId::is_valid);
    id.ok_or("expected the id of a plan or a restore, for example r-1f2e3d4c5b6a")
}

/// A URL would be taken for a path with the folder `s3:`.
fn local_path(text: &str) -> Result<PathBuf, &'static str> {
    let advice = "expected a file on this computer, so download it first with aws s3 cp";
    if text.starts_with("s3://") { Err(advice) } else { Ok(text.into()) }
}

/// The path of a file to write, or `-`.
pub fn new_file(text: &str) -> Result<PathBuf, &'static str> {
    local_path(text).or(Err("expected a file on this computer, so name - and pipe the output to aws s3 cp - s3://…"))
}

/// A restore may be resumed from another directory.
pub fn absolute_path(text: &str) -> Result<String, String> {
    if text == "-" {
        return Err("standard input can't be read twice, so save it as a file, and name that".to_owned());
    }
    let path = path::absolute(local_path(text)?).map_err(|error| error.to_string())?;
    path.into_os_string().into_string().map_err(|_| "expected a path in UTF-8".to_owned())
}

#[derive(Clone)]
pub enum FileOrCluster {
    File(PathBuf),
    Cluster(ClusterName),
}

impl FileOrCluster {
    /// A path has a `/`.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.contains('/') {
            Ok(Self::File(local_path(text)?))
        } else if text == "db" || text.ends_with(".db") || text.ends_with(".gz") {
            Err(format!("the path of a file must have a /, so write ./{text}"))
        } else {
            Ok(Self::Cluster(cluster_name(text)?))
        }
    }
}

impl fmt::Display for FileOrCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Cluster(name) => name.fmt(f),
        }
    }
}

#[derive(Args)]
pub struct SourceArgs {
    /// A kops cluster, or the path of a file with a / in it: a snapshot by etcdctl, a member/snap/db, or kops's
    /// etcd.backup.gz
    #[arg(value_parser = FileOrCluster::parse)]
    pub source: FileOrCluster,
    #[command(flatten)]
    pub moment: Moment,
}

// A time or a backup. With neither, it is the newest backup.
#[derive(Args, Clone, Default)]
pub struct Moment {
    /// Use the state at this time
    #[arg(long, value_name = "TIME", value_parser = time::parse_past, conflicts_with = "backup")]
    pub at: Option<Timestamp>,
    /// Use this backup
    #[arg(long, value_name = "ID")]
    pub backup: Option<BackupId>,
}

impl Moment {
    /// Reads the value of an option that takes both.
    pub fn parse(text: &str) -> Result<Self, String> {
        match (text.parse(), time::parse(text)) {
            (Ok(id), _) => Ok(Self { at: None, backup: Some(id) }),
            (_, Ok(time)) => Ok(Self { at: Some(check_not_future(time, Timestamp::now())?), backup: None }),
            (_, Err(expected)) => Err(format!("{expected}, or the id of a backup")),
        }
    }

    /// The value of an option that takes both. `None` for the newest backup.
    pub fn value(&self) -> Option<String> {
        self.backup.as_ref().map(BackupId::to_string).or(self.at.map(|at| at.to_string()))
    }

    pub fn is_newest(&self) -> bool {
        self.at.is_none() && self.backup.is_none()
    }
}

#[derive(Args)]
pub struct ResourceArgs {
    /// As for kubectl: deployments, deploy,svc, deployment/web, widgets.example.com, all
    pub kinds: Option<String>,
    /// Only the objects with these names
    pub names: Vec<String>,
    /// Only this namespace
    #[arg(long, short, value_name = "NS")]
    pub namespace: Option<String>,
    /// All namespaces. This is the default
    #[arg(long, short = 'A')]
    pub all_namespaces: bool,
    /// Only the objects with these labels, for example app=web,tier!=cache,canary
    #[arg(long, short = 'l')]
    pub selector: Option<Labels>,
}

impl ResourceArgs {
    /// Ends the program after wrong usage.
    pub fn selection(&self) -> Selection {
        let mut selection = Selection::new(self.kinds.as_deref(), &self.names, self.only_namespace())
            .unwrap_or_else(|message| wrong_usage(message));
        selection.labels.clone_from(&self.selector);
        selection
    }

    fn only_namespace(&self) -> Option<String> {
        if self.all_namespaces { None } else { self.namespace.clone() }
    }

    /// Adds these arguments to a command.
    pub fn add_to(&self, command: ShellCommand) -> ShellCommand {
        let command = self.words().iter().fold(command, ShellCommand::arg);
        command.optional("-n", self.only_namespace()).optional("-l", self.selector.as_ref())
    }

    /// The kinds and the names as they were typed.
    pub fn words(&self) -> Vec<String> {
        self.kinds.iter().chain(&self.names).cloned().collect()
    }
}

#[derive(Args)]
pub struct ObjectArgs {
    #[command(flatten)]
    pub of: SourceArgs,
    #[command(flatten)]
    pub which: ResourceArgs,
    /// Print Secrets with their values. Helm keeps its releases in Secrets
    #[arg(long)]
    pub secrets: bool,
}

impl ObjectArgs {
    /// The command `etcd-backup NAME` with these arguments, but without `--at` and `--backup`.
    pub fn command(&self, name: &'static str) -> ShellCommand {
        let command = ShellCommand::new("etcd-backup").words(name).arg(&self.of.source);
        self.which.add_to(command).flag("--secrets", self.secrets)
    }
}

/// Ends the program as clap does.
pub fn wrong_usage(message: &str) -> ! {
    clap::Error::raw(ErrorKind::ArgumentConflict, format!("{message}\n")).exit()
}

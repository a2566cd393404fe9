//! Where the commands that look into backups get their data from: a cluster's backups, or a file.
//!
//! They read with the person's own credentials, so that no function ever returns a Secret.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::Args;
use etcd_backup_backups::catalog::Catalog;
use etcd_backup_backups::{choose, read};
use etcd_backup_core::answer::ChosenBackup;
use etcd_backup_core::backup::{self, Backup, Facts};
use etcd_backup_core::command::Command;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::{BackupId, ClusterName};
use etcd_backup_core::text::with_age;
use etcd_backup_kubernetes::selection::Selection;
use etcd_data::database::Database;
use jiff::Timestamp;
use tokio::sync::OnceCell;

use crate::account::Account;
use crate::commands::cluster_name;
use crate::ui::Ui;
use crate::{Failure, Options, time};

#[derive(Clone)]
pub enum Source {
    File(PathBuf),
    Cluster(ClusterName),
}

impl Source {
    /// A path has a `/`.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.contains('/') {
            Ok(Self::File(text.into()))
        } else if text == "db" || text.ends_with(".db") || text.ends_with(".gz") {
            Err(format!(
                "the path of a file must have a /, so write ./{text}"
            ))
        } else {
            Ok(Self::Cluster(cluster_name(text)?))
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Cluster(name) => name.fmt(f),
        }
    }
}

#[derive(Args)]
pub struct OfSource {
    /// A kops cluster, or the path of a file with a / in it: a snapshot by etcdctl, a member/snap/db, or kops's etcd.backup.gz
    #[arg(value_parser = Source::parse)]
    pub source: Source,
    /// Use the state at this time
    #[arg(long, value_name = "TIME", value_parser = time::parse, conflicts_with = "backup")]
    pub at: Option<Timestamp>,
    /// Use this backup
    #[arg(long, value_name = "ID")]
    pub backup: Option<BackupId>,
}

#[derive(Args)]
pub struct Which {
    /// As for kubectl: deployments, deploy,svc, deployment/web, widgets.example.com
    pub kinds: Option<String>,
    /// Only the objects with these names
    pub names: Vec<String>,
    /// Only this namespace
    #[arg(long, short, value_name = "NS")]
    pub namespace: Option<String>,
    /// All namespaces. This is the default
    #[arg(long, short = 'A')]
    pub all_namespaces: bool,
}

impl Which {
    pub fn selection(&self) -> Result<Selection, Failure> {
        let namespace = self.namespace.clone().filter(|_| !self.all_namespaces);
        let selection = Selection::new(self.kinds.as_deref(), &self.names, namespace);
        Ok(selection.unwrap_or_else(|message| wrong_usage(message)))
    }
}

/// Ends the program as clap does.
pub fn wrong_usage(message: &str) -> ! {
    clap::Error::raw(
        clap::error::ErrorKind::ArgumentConflict,
        format!("{message}\n"),
    )
    .exit()
}

/// The data of a cluster at one time.
pub struct State {
    pub database: Database,
    /// `None` for a file.
    pub backup: Option<Backup>,
    /// `None` for a file, which is only read as far as it is needed.
    pub facts: Option<Facts>,
    /// The backup with its time, or the path.
    pub name: String,
}

impl State {
    pub fn new(backup: Backup, opened: read::Opened) -> Self {
        Self {
            name: Self::name_of(&backup),
            database: opened.database,
            facts: Some(opened.facts),
            backup: Some(backup),
        }
    }

    /// The backup with its time.
    pub fn name_of(backup: &Backup) -> String {
        let (id, time) = (&backup.id, with_age(backup.at, Timestamp::now()));
        match &backup.source {
            backup::Source::Replay { log, .. } => {
                format!("{id} and etcd's log in {} (up to {time})", log.id)
            }
            _ => format!("{id} ({time})"),
        }
    }

    /// The backup as the answers of `restore` name it.
    pub fn backup_json(&self) -> Option<ChosenBackup> {
        Some(ChosenBackup::new(
            self.backup.as_ref()?,
            self.facts.as_ref(),
        ))
    }
}

/// Opens sources. AWS is only asked for if one of them is a cluster.
pub struct Reader<'a> {
    options: &'a Options,
    ui: &'a Ui,
    account: OnceCell<Account<'a>>,
}

impl<'a> Reader<'a> {
    pub fn new(options: &'a Options, ui: &'a Ui) -> Self {
        let account = OnceCell::new();
        Self {
            options,
            ui,
            account,
        }
    }

    /// Opens a file, or the backup of a cluster that a restore would choose.
    pub async fn open(
        &self,
        source: &Source,
        at: Option<Timestamp>,
        backup: Option<BackupId>,
    ) -> Result<State, Failure> {
        match source {
            Source::File(_) if at.is_some() || backup.is_some() => {
                wrong_usage("--at and --backup need a cluster, not a file")
            }
            Source::File(path) => self.open_file(path).await,
            Source::Cluster(name) => {
                self.open_in(&mut self.catalog(name).await?, at, backup)
                    .await
            }
        }
    }

    async fn open_file(&self, path: &Path) -> Result<State, Failure> {
        let name = path.display().to_string();
        let path = path.to_owned();
        let work = read::in_thread(move || read::file(&path));
        let opened = self.ui.during(&format!("Reading {name}"), None, work).await;
        let database = opened.map_err(|error| Failure {
            error_message: format!("{name} can't be read: {error}"),
            ..error.into()
        })?;
        Ok(State {
            database,
            backup: None,
            facts: None,
            name,
        })
    }

    /// Lists the backups of a cluster.
    pub async fn catalog(&self, cluster: &ClusterName) -> Result<Catalog<'_>, Failure> {
        let account = self.account().await;
        let work = async {
            account.check_access().await?;
            let catalog = Catalog::new(&account.aws, account.settings().await?, cluster).await;
            let event = Event::new(Action::Plan, cluster);
            catalog.map_err(|problem| Failure::from(problem.error(&event, &account.commands())))
        };
        let mut catalog = self
            .ui
            .during("Listing the backups", &account.aws, work)
            .await;
        if let Err(failure) = &mut catalog
            && Path::new(cluster.as_str()).is_file()
        {
            failure.error_message += &format!("\nIf you mean the file, write ./{cluster}");
        }
        catalog
    }

    /// Opens the backup that a restore would choose, also if it is doubtful.
    pub async fn open_in(
        &self,
        catalog: &mut Catalog<'_>,
        at: Option<Timestamp>,
        backup: Option<BackupId>,
    ) -> Result<State, Failure> {
        let account = self.account().await;
        let commands = account.commands();
        let event = Event {
            at,
            backup,
            ..Event::new(Action::Plan, &catalog.cluster)
        };
        let choice = self
            .ui
            .during(
                "Reading the backup",
                &account.aws,
                choose::newest(catalog, &event),
            )
            .await;
        let choice = choice.map_err(|problem| problem.error(&event, &commands))?;
        for warning in &choice.warnings {
            self.ui.warning(&warning.text(&event, &commands));
        }
        if let Some(failure) = &catalog.state_store.failure {
            self.ui
                .warning(&format!("kops's own backups can't be read: {failure}"));
        }
        Ok(State::new(choice.backup, choice.opened))
    }

    pub async fn account(&self) -> &Account<'a> {
        self.account
            .get_or_init(|| Account::new(self.options, self.ui))
            .await
    }

    /// Adds the options that say where the cluster is, if one was read.
    pub fn with_place(&self, command: Command) -> Command {
        match self.account.get() {
            Some(account) => account.commands().with_place(command),
            None => command,
        }
    }
}

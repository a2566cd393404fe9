//! Where the commands that look into backups get their data from: a cluster's backups, or a file.
//!
//! They read with the person's own credentials, so that no function ever returns a Secret.

use std::path::Path;
use std::sync::Arc;

use clap::ValueEnum;
use etcd_backup_backups::{Catalog, OpenBackup, file, run_blocking, select};
use etcd_backup_core::advice::advice;
use etcd_backup_core::backup;
use etcd_backup_core::backup::{Backup, BackupError, BackupMetadata, BackupWarning, NoReplay, Request, Selector};
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::format::{duration, sanitize, short_list, with_age};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::response::ChosenBackup;
use etcd_backup_core::shell::{Shell, ShellCommand};
use etcd_backup_kubernetes::key::{PREFIX, other_prefixes};
use etcd_backup_kubernetes::selection::{Selection, Survey};
use etcd_data::ReadError;
use etcd_data::database::Database;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use tokio::sync::OnceCell;

use crate::args::{FileOrCluster, Format, Moment, Options, ResourceArgs, SourceArgs, wrong_usage};
use crate::client::Client;
use crate::error::Failure;
use crate::ui::Ui;

/// The data of a cluster at one time.
pub struct State {
    pub database: Arc<Database>,
    /// `None` for a file.
    pub backup: Option<Backup>,
    /// `None` if the database is only read as far as it is needed, as a file is.
    pub metadata: Option<BackupMetadata>,
    /// The backup with its time, or the path.
    pub name: String,
}

impl State {
    pub fn new(backup: Backup, database: Arc<Database>, metadata: Option<BackupMetadata>) -> Self {
        let id = &backup.id;
        let time = with_age(backup.at, Timestamp::now());
        let name = match &backup.source {
            backup::BackupSource::Replay { log, .. } => {
                format!("{id} and etcd's log in {} (up to {time})", log.id)
            }
            _ => format!("{id} ({time})"),
        };
        Self { database, backup: Some(backup), metadata, name }
    }

    pub fn of(opened: &OpenBackup) -> Self {
        Self::new(opened.backup.clone(), Arc::clone(&opened.database), Some(opened.metadata.clone()))
    }

    /// The backup as the responses of `restore` name it.
    pub fn chosen(&self) -> Option<ChosenBackup> {
        let backup = self.backup.as_ref()?;
        Some(ChosenBackup::new(backup, self.metadata.as_ref()))
    }
}

/// Why a backup is opened.
pub enum Purpose {
    /// To look at these objects, even in a doubtful backup. The state may lack the others, which is faster with `--at`.
    Look(Selection),
    /// To keep it for a restore. So a doubtful backup must be named, as for a restore.
    Keep,
}

/// The commands that errors and warnings offer. Neither has the options of all commands.
pub struct Offers {
    /// The command that the person ran.
    again: ShellCommand,
    /// The command to which `--backup` is added, to use another backup.
    other_backup: ShellCommand,
}

impl Offers {
    /// For a command that reads one backup. `command` has neither `--at` nor `--backup`.
    pub fn one_backup(command: ShellCommand, moment: &Moment) -> Self {
        let again = command.clone().optional("--at", moment.at).optional("--backup", moment.backup.as_ref());
        Self { again, other_backup: command }
    }

    /// For a command that reads several backups. It has no `--backup`, so `get` shows its objects in another backup.
    pub fn several_backups(again: ShellCommand, cluster: &ClusterName, which: &ResourceArgs) -> Self {
        Self { again, other_backup: which.add_to(ShellCommand::new("etcd-backup get").arg(cluster)) }
    }

    fn in_format(self, format: Format) -> Self {
        let Some(value) = format.to_possible_value().filter(|_| format != Format::Text) else { return self };
        let name = value.get_name();
        Self { again: self.again.option("-o", name), other_backup: self.other_backup.option("-o", name) }
    }

    fn request<'a>(&self, cluster: &'a ClusterName, selector: Selector, shell: &'a Shell) -> Request<'a> {
        Request { cluster, selector, command: self.other_backup.clone(), event: None, shell }
    }

    fn failure(&self, error: &BackupError, request: &Request) -> Failure {
        let again = advice!("When that is solved, try again:").command(request.shell.with_place(self.again.clone()));
        Failure::from(error.error(request)).then(error.is_unreadable().then_some(again))
    }
}

/// Opens sources. AWS is only asked for if one of them is a cluster.
pub struct Reader<'a> {
    options: &'a Options,
    pub ui: &'a Ui,
    client: OnceCell<Client<'a>>,
}

impl<'a> Reader<'a> {
    pub fn new(options: &'a Options, ui: &'a Ui) -> Self {
        Self { options, ui, client: OnceCell::new() }
    }

    /// Opens a file, or the backup of a cluster that a restore would choose.
    ///
    /// `command` is what the person ran, without `--at` and `--backup`.
    pub async fn open(&self, of: &SourceArgs, command: ShellCommand, purpose: Purpose) -> Result<State, Failure> {
        match &of.source {
            FileOrCluster::File(path) if of.moment.is_newest() => self.open_file(path).await,
            FileOrCluster::File(_) => wrong_usage("--at and --backup need a cluster, not a file"),
            FileOrCluster::Cluster(name) => {
                self.cluster(name, Offers::one_backup(command, &of.moment)).await?.open(&of.moment, purpose).await
            }
        }
    }

    pub async fn open_file(&self, path: &Path) -> Result<State, Failure> {
        self.ui.during(&format!("Reading {}", path.display()), None, state_in(path)).await
    }

    /// Reads two files at the same time.
    pub async fn open_files(&self, one: &Path, other: &Path) -> Result<(State, State), Failure> {
        let work = async { tokio::join!(state_in(one), state_in(other)) };
        let (one, other) =
            self.ui.during(&format!("Reading {} and {}", one.display(), other.display()), None, work).await;
        Ok((one?, other?))
    }

    /// Lists the backups of a cluster.
    pub async fn cluster(&self, name: &ClusterName, offers: Offers) -> Result<Cluster<'_>, Failure> {
        let client = self.client.get_or_init(|| Client::new(self.options, self.ui)).await;
        let offers = offers.in_format(self.ui.format);
        let work = async {
            client.check_access().await?;
            let catalog = Catalog::new(&client.aws, client.settings().await?, name).await;
            catalog.map_err(|error| offers.failure(&error, &offers.request(name, Selector::Latest, &client.shell())))
        };
        match client.during("Listing the backups", work).await {
            Err(failure) if Path::new(name.as_str()).is_file() => {
                Err(failure.then(format!("If you mean the file, write ./{name}")))
            }
            Err(failure) => Err(failure),
            Ok(catalog) => {
                if let Some(warning) = catalog.state_store.copy_warning() {
                    self.ui.note(&warning.text(&client.shell()).to_string());
                }
                Ok(Cluster { client, catalog, offers })
            }
        }
    }

    /// Fails if a kind is unknown, and warns if labels can't be read.
    pub fn check(&self, survey: &Survey) -> Result<(), Failure> {
        self.warn_of_labels(survey);
        if survey.unknown_kinds.is_empty() {
            return Ok(());
        }
        let kinds = survey.unknown_kinds.iter().map(|asked| sanitize(&asked.kind)).unique().join(" or ");
        let message = format!(
            "Unknown kind {kinds}. For a namespace, use -n.\nTo see the kinds in a backup, run get without a kind."
        );
        Err(Failure::new(ErrorKind::ObjectNotFound, message))
    }

    pub fn warn_of_labels(&self, survey: &Survey) {
        if survey.has_unread_labels {
            self.ui.warning("-l leaves out some objects because they can't be read. They may be encrypted at rest.");
        }
    }

    /// `None` if only files were read.
    pub fn shell(&self) -> Option<Shell> {
        self.client.get().map(Client::shell)
    }
}

async fn state_in(path: &Path) -> Result<State, Failure> {
    let (name, path) = (path.display().to_string(), path.to_owned());
    let opened = run_blocking(move || open_database(&path).map(Arc::new)).await;
    let database = opened.map_err(|error| Failure::from(error).after(format!("{name} can't be read:")))?;
    Ok(State { database, backup: None, metadata: None, name })
}

/// Opens a file, unless its objects wouldn't be found. It would look like an empty cluster.
fn open_database(path: &Path) -> Result<Database, ReadError> {
    let database = file::open(path)?;
    let prefixes = other_prefixes(&database)?;
    if prefixes.is_empty() {
        return Ok(database);
    }
    Err(ReadError::Unreadable(format!(
        "Its keys begin with {}. Only keys that begin with {PREFIX} are supported, as in kops clusters.",
        short_list(prefixes.iter().map(|prefix| sanitize(prefix)), 3)
    )))
}

/// The backups of a cluster, and the account that they are in.
pub struct Cluster<'a> {
    pub client: &'a Client<'a>,
    pub catalog: Catalog<'a>,
    offers: Offers,
}

impl Cluster<'_> {
    /// Opens the backup that a restore would choose.
    pub async fn open(&mut self, moment: &Moment, purpose: Purpose) -> Result<State, Failure> {
        let ui = self.client.ui;
        let selector = Selector::new(moment.at, moment.backup.clone());
        if matches!(purpose, Purpose::Keep)
            && let Some(accepted) = self.client.accepted_in_stack(&self.catalog.cluster).await
        {
            self.catalog.backups.accepted = Some(accepted);
        }
        let work = async {
            match purpose {
                Purpose::Look(part) => select::newest(&mut self.catalog, &selector, part).await,
                Purpose::Keep => Box::pin(select::choose(&mut self.catalog, &selector)).await,
            }
        };
        let choice = self.client.during("Reading the backup", work).await;
        let shell = self.client.shell();
        let request = self.offers.request(&self.catalog.cluster, selector, &shell);
        let choice = choice.map_err(|error| self.offers.failure(&error, &request))?;
        for warning in &choice.warnings {
            ui.warning(&warning.text(&request).to_string());
        }
        if let Some(failure) = &self.catalog.state_store.failure {
            ui.warning(&format!("kops's own backups can't be read: {failure}"));
        }
        if let Some(at) = moment.at
            && !choice.warnings.iter().any(BackupWarning::explains_earlier_time)
            && let lacking = at.duration_since(choice.opened.backup.at)
            && lacking >= SignedDuration::from_secs(1)
        {
            ui.note(&format!("The last known state is from {} before {at:.0}.", duration(lacking)));
        }
        Ok(State::of(&choice.opened))
    }

    pub fn failure(&self, error: BackupError) -> Failure {
        let shell = self.client.shell();
        self.offers.failure(&error, &self.offers.request(&self.catalog.cluster, Selector::Latest, &shell))
    }

    pub fn explain(&self, why: &NoReplay) -> String {
        why.text(&self.catalog.cluster, &self.client.shell()).to_string()
    }
}

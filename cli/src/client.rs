//! The one seam of the program: it takes an event and returns the response.
//!
//! If the stack is deployed, its function handles the event. Otherwise the same code runs in this process.

use std::cell::{Cell, RefCell};
use std::env;
use std::path::PathBuf;
use std::time::Duration;

use etcd_backup_aws::function::{Caller, Invocation, NONDESTRUCTIVE};
use etcd_backup_aws::lambda::{self, Outcome};
use etcd_backup_aws::{Aws, log, profile, sts};
use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::Accepted;
use etcd_backup_core::error::{AwsError, Cause, ErrorKind};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::response::{BackupList, ListedBackup, StackRecord, StackRecords, Status};
use etcd_backup_core::settings::{RecordsPlace, Settings};
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state_store::S3Prefix;
use jiff::{SignedDuration, Timestamp};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tokio::time::timeout;
use tracing::Instrument;

use crate::args::{Options, RestoreArgs};
use crate::error::{BAD_CREDENTIALS, CANNOT_START, Failure, SIGN_IN};
use crate::ui::Ui;

/// The kind of the failure if Lambda hasn't answered. The function may have run all the same.
const NO_RESPONSE: &str = "Lambda.NoAnswer";
const ADD_LOCAL: &str = "To do the work here instead, with your own credentials, add --local.";
const NAME_STATE_STORE: &str =
    "Name it with --state s3://BUCKET or KOPS_STATE_STORE. To work only with snapshots, add --state none.";
/// Work that runs here has no time limit.
const LOCAL_TIME: SignedDuration = SignedDuration::from_hours(365 * 24);
/// A question to the stack that has no response after this time is given up, or asked again.
pub const ANSWERED_WITHIN: Duration = Duration::from_secs(30);
/// A restore must not wait for STS, only to say who has begun it.
const IDENTITY_AWAITED: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Function {
    Audit,
    Converge,
    Restore,
}

impl Function {
    fn name(self) -> &'static str {
        match self {
            Self::Audit => "etcd-backup-audit",
            Self::Converge => "etcd-backup-converge",
            Self::Restore => "etcd-backup-restore",
        }
    }

    /// Reads a response into its type, so that a missing field is an error, and never good news.
    pub fn read<Response: DeserializeOwned>(self, response: Value) -> Result<Response, Failure> {
        serde_json::from_value(response).map_err(|error| {
            let message = format!(
                "The response of {} can't be read: {error}. Use the same version of etcd-backup as the stack.",
                self.name()
            );
            Failure::new(ErrorKind::AwsError, message)
        })
    }
}

/// An AWS account and Region, with or without a stack.
pub struct Client<'a> {
    pub aws: Aws,
    options: &'a Options,
    pub ui: &'a Ui,
    /// Set as soon as it is clear that the work is done here.
    local: OnceCell<Local>,
    /// Set if the alias is missing or denied, but the function itself answers.
    skips_alias: Cell<bool>,
    /// The event that asks for the status of the restore that is being watched.
    pub watched: RefCell<Option<Event>>,
    /// What to say after Ctrl-C while no restore is watched.
    pub if_interrupted: Cell<&'static str>,
    /// See [`Shell::will_apply`].
    pub will_apply: Cell<bool>,
}

/// What the functions get from Lambda and from the stack.
struct Local {
    settings: Settings,
    identity: sts::Identity,
}

impl<'a> Client<'a> {
    pub async fn new(options: &'a Options, ui: &'a Ui) -> Self {
        Self {
            aws: Aws::load(options.region.clone(), options.profile.as_deref()).await,
            options,
            ui,
            local: OnceCell::new(),
            skips_alias: Cell::default(),
            watched: RefCell::default(),
            if_interrupted: Cell::default(),
            will_apply: Cell::default(),
        }
    }

    /// Checks the profile, that there is a Region, and that there are credentials.
    pub async fn check_access(&self) -> Result<(), Failure> {
        let checked = profile::check(self.options.profile.as_deref()).await;
        checked.map_err(|message| Failure::new(ErrorKind::AwsError, message))?;
        if self.aws.region().is_empty() {
            let message = "No AWS Region is set. Name the Region of the cluster with --region, or set AWS_REGION.";
            return Err(Failure::new(ErrorKind::InvalidSetting, message));
        }
        sts::check_credentials(&self.aws).await.map_err(|reason| {
            let message = advice!("There are no usable AWS credentials: {reason}").then(SIGN_IN);
            Failure::new(ErrorKind::AwsError, message)
        })
    }

    /// Whether the work is done in this process. That is only known after the first call.
    pub fn is_local(&self) -> bool {
        self.options.local || self.options.has_file || self.local.initialized()
    }

    /// Makes commands with the options of this one. A stack needs no state store.
    pub fn shell(&self) -> Shell {
        let shell = self.local_shell();
        if self.is_local() { shell } else { Shell { state: None, ..shell } }
    }

    /// Makes commands that run here even if there is a stack.
    pub fn local_shell(&self) -> Shell {
        let is_local = self.options.local || self.options.has_file;
        Shell { state: self.options.state.clone(), is_local, will_apply: self.will_apply.get(), ..self.aws.shell() }
    }

    /// Shows what is being done, and how much data it has moved to or from AWS.
    pub async fn during<T>(&self, what: &str, work: impl Future<Output = T>) -> T {
        self.ui.during(what, Some(&self.aws), work).await
    }

    /// Sends an event to the function `restore`.
    pub async fn send<Response: DeserializeOwned>(&self, event: &Event) -> Result<Response, Failure> {
        // Otherwise `--local` would restore an etcd that the stack knows to be emptied, or on nodes that can't boot.
        let chooses_backup = matches!(event.action, Action::Plan | Action::Check | Action::Drill | Action::Accept);
        if self.local_shell().is_local && chooses_backup {
            let (aws, cluster, list) = (&self.aws, &event.cluster, self.list_in_stack(&event.cluster).await);
            if !self.options.has_file
                && let Some(accepted) = self.accepted_in(&list)
            {
                restore::copy_accepted(aws, self.settings().await?, cluster, &accepted).await?;
            }
            if let Ok(Some(keysets)) = list.record(|it| &it.keysets) {
                restore::copy_keysets(aws, self.settings().await?, cluster, &keysets).await?;
            }
        }
        self.call(Function::Restore, json!(event)).await
    }

    /// Sends an event about one restore. If there is none, this finds out whether the name of the cluster is wrong.
    pub async fn send_about(&self, restore: &RestoreArgs, action: Action) -> Result<Status, Failure> {
        let event = Event { restore_id: restore.id.clone(), ..Event::new(action, &restore.of.cluster) };
        let response = self.send(&event).await;
        if !response.as_ref().is_err_and(|failure| failure.is(ErrorKind::RestoreNotFound)) {
            return response;
        }
        let list = Event::new(Action::List, &restore.of.cluster);
        if let Err(cause) = self.send::<BackupList<ListedBackup>>(&list).await
            && cause.is(ErrorKind::ClusterNotFound)
        {
            return Err(cause);
        }
        // Whoever adds --local because the function fails would otherwise believe that nothing is left to cancel.
        if self.options.local {
            self.ui.warning(
                "--local only knows the restores of this computer. If a stack has begun a restore, that restore goes \
                 on as soon as the stack's Lambda function works.",
            );
        }
        response
    }

    /// Notes that this process no longer works on a restore, and sends the event that asks for its status.
    pub async fn pause(&self, status: &Event) -> Result<Status, Failure> {
        restore::pause(&self.aws, self.settings().await?, &status.cluster).await?;
        self.send(status).await
    }

    /// The stack's unfinished restore of a cluster. With `--local`, the stack needn't answer.
    pub async fn unfinished_in_stack(&self, cluster: &ClusterName) -> Result<Option<Status>, Failure> {
        let latest = match self.status_in_stack(&json!(Event::new(Action::Status, cluster))).await {
            Err(failure) if failure.is(ErrorKind::RestoreNotFound) => None,
            Err(_) if self.options.local => {
                self.ui
                    .warning(&format!("It is unknown whether a stack is restoring {cluster}, because none answers."));
                None
            }
            response => response?,
        };
        Ok(latest.filter(|status| status.stage.is_unfinished()))
    }

    /// Fails if the stack has an unfinished restore of a cluster.
    pub async fn check_stack_is_idle(&self, cluster: &ClusterName) -> Result<(), Failure> {
        if self.unfinished_in_stack(cluster).await?.is_none() {
            return Ok(());
        }
        let message = advice!(
            "The stack has an unfinished restore of {cluster}. Try again when that has ended. To see how far it is:"
        )
        .command(self.aws.shell().etcd_backup("status", cluster));
        Err(Failure::new(ErrorKind::RestoreInProgress, message))
    }

    /// The stack's accepted cluster, for work that is done here. If it can't be had, this only warns.
    pub async fn accepted_in_stack(&self, cluster: &ClusterName) -> Option<Accepted> {
        self.accepted_in(&self.list_in_stack(cluster).await)
    }

    pub fn accepted_in(&self, list: &StackList) -> Option<Accepted> {
        list.record(|it| &it.accepted).unwrap_or_else(|why| {
            self.ui.warning(&format!("A loss of more than 7 days ago may go unseen without the stack's record: {why}"));
            None
        })
    }

    pub async fn list_in_stack(&self, cluster: &ClusterName) -> StackList {
        let list = json!(Event::new(Action::List, cluster));
        StackList(match timeout(ANSWERED_WITHIN, self.invoke(Function::Restore, &list)).await {
            Ok(Ok(list)) => list.map_or(Ok(StackRecords::default()), |list| {
                StackRecords::deserialize(list).map_err(|_| "It has another version than this command.".into())
            }),
            Ok(Err(failure)) if failure.is(ErrorKind::ClusterNotFound) => Ok(StackRecords::default()),
            Ok(Err(failure)) => Err(failure.message.beginning()),
            Err(_) => Err("It hasn't answered.".into()),
        })
    }

    /// Sends an event for a status to the stack. `None` if there is no stack.
    pub async fn status_in_stack(&self, event: &Value) -> Result<Option<Status>, Failure> {
        Function::Restore.read(self.invoke(Function::Restore, event).await?.unwrap_or_default())
    }

    /// Lets a function handle an event, and returns its response.
    pub async fn call<Response: DeserializeOwned>(
        &self,
        function: Function,
        event: Value,
    ) -> Result<Response, Failure> {
        let response = if !self.is_local()
            && let Some(response) = self.invoke(function, &event).await?
        {
            response
        } else {
            Box::pin(self.handle_here(function, event)).await?
        };
        function.read(response)
    }

    /// Invokes the stack's function. `None` if it doesn't exist.
    pub async fn invoke(&self, function: Function, event: &Value) -> Result<Option<Value>, Failure> {
        let span = log::about_event(event);
        span.in_scope(|| tracing::info!(action = event["action"].as_str(), "invoking {}", function.name()));
        let outcome = self.invoke_with_least_privilege(function, event).instrument(span).await;
        let has_stack = matches!(outcome, Ok(Outcome::Response(_) | Outcome::Error(_)));
        // With --local, `accept` wouldn't tell the stack.
        if has_stack && self.options.is_state_named && !self.is_local() && event["action"] != json!(Action::Accept) {
            self.ui.warning(
                "--state is ignored, because the stack uses its parameter StateStore. To use --state, add --local.",
            );
        }
        match outcome {
            Ok(Outcome::NoSuchFunction) => Ok(None),
            Ok(Outcome::Response(response)) => Ok(Some(response)),
            Ok(Outcome::Error(error)) => Err(failure_of(function, &error)),
            Err(error) if BAD_CREDENTIALS.iter().any(|code| error.is(code)) => Err(error.into()),
            Err(error) => {
                let is_offline = error.cause == Some(Cause::NoConnection);
                let message = advice!("{error}");
                let message = if is_offline { message.topic("AwsError") } else { message.then(ADD_LOCAL) };
                Err(if error.is_transient {
                    Failure { kind: NO_RESPONSE.to_owned(), message: message.topic("errors") }
                } else {
                    Failure::new(ErrorKind::AwsError, message)
                })
            }
        }
    }

    /// Tries the alias first if it takes the event. Only the function itself shows that there is no stack.
    async fn invoke_with_least_privilege(&self, function: Function, event: &Value) -> Result<Outcome, AwsError> {
        let may_change =
            function == Function::Converge || function == Function::Restore && restore::is_destructive(event);
        let caller = Caller {
            arn: if may_change { self.own_arn().await } else { None },
            profile: self.options.profile.clone(),
            state_store: self.options.state.clone(),
            will_apply: self.will_apply.get(),
        };
        let payload = caller.add_to(event.clone());
        let invoke = async |name: &str| Box::pin(lambda::invoke(&self.aws, name, &payload)).await;
        if function != Function::Restore || restore::is_destructive(event) || self.skips_alias.get() {
            return invoke(function.name()).await;
        }
        let is_denied =
            |outcome: &Result<_, AwsError>| outcome.as_ref().is_err_and(|error| error.is("AccessDeniedException"));
        let of_alias = invoke(&format!("{}:{NONDESTRUCTIVE}", function.name())).await;
        if !is_denied(&of_alias) && !matches!(of_alias, Ok(Outcome::NoSuchFunction)) {
            return of_alias;
        }
        let of_function = invoke(function.name()).await;
        self.skips_alias.set(of_function.is_ok());
        // The alias's error is shown, so that people request the smaller of the two permissions. For work that is done
        // here anyway, a missing alias must be enough to show that there is no stack, or `prune` would need to restore.
        if is_denied(&of_function) && (is_denied(&of_alias) || self.is_local()) { of_alias } else { of_function }
    }

    /// The ARN of the person's credentials. `None` if STS fails or is slow.
    async fn own_arn(&self) -> Option<String> {
        let identity = timeout(IDENTITY_AWAITED, Box::pin(sts::identity(&self.aws))).await;
        Some(identity.ok()?.ok()?.arn)
    }

    /// Handles an event in this process, even if there is a stack.
    pub async fn handle_here(&self, function: Function, event: Value) -> Result<Value, Failure> {
        let is_first = !self.local.initialized();
        let Local { settings, identity } = self.local().await?;
        if is_first {
            let place = format!("in {} of account {}", self.aws.region(), identity.account);
            self.ui.note(&if self.options.local {
                format!("This runs here, with your credentials, {place}.")
            } else if self.options.has_file {
                format!("This runs here, as with --local, because the file is here. It uses your credentials, {place}.")
            } else {
                format!("No stack {place}, so this runs here.")
            });
        }
        let span = log::about_event(&event);
        span.in_scope(|| tracing::info!(action = event["action"].as_str(), "running {} here", function.name()));
        let aws = self.aws.clone();
        let settings = settings.clone();
        let now = Timestamp::now();
        let invocation = Invocation {
            event,
            now,
            deadline: now + LOCAL_TIME,
            is_nondestructive: false,
            partition: identity.partition.clone(),
            account: identity.account.clone(),
            caller_arn: Some(identity.arn.clone()),
            shell: self.shell(),
        };
        Ok(match function {
            Function::Restore => json!(restore::handle(aws, settings, invocation).instrument(span).await?),
            Function::Converge => json!(converge::handle(aws, settings, invocation).instrument(span).await?),
            Function::Audit => json!(audit::handle(aws, settings, invocation).instrument(span).await?),
        })
    }

    /// The settings for work that is done here.
    pub async fn settings(&self) -> Result<&Settings, Failure> {
        Ok(&self.local().await?.settings)
    }

    async fn local(&self) -> Result<&Local, Failure> {
        self.local.get_or_try_init(|| self.set_up_here()).await
    }

    /// The settings are the defaults. The environment variables of the functions aren't read.
    async fn set_up_here(&self) -> Result<Local, Failure> {
        if self.options.is_state_needed && self.options.state.is_none() {
            let when = if self.options.has_file { "With --file" } else { "Without a stack" };
            let message = format!("{when}, this needs kops's state store. {NAME_STATE_STORE}");
            return Err(Failure::new(ErrorKind::InvalidSetting, message));
        }
        let url = self.options.state.as_deref().filter(|url| *url != "none");
        let state_stores = Vec::from_iter(url.map(state_store).transpose()?);
        let identity = sts::identity(&self.aws).await?;
        let region = self.aws.region();
        let file = state_folder()?.join(format!("etcd-backup/{}-{region}.json", identity.account));
        let replica = self.options.watched_replica.clone();
        let settings =
            Settings { records: Some(RecordsPlace::File(file)), state_stores, replica, ..Settings::read(&|_| None)? };
        Ok(Local { settings, identity })
    }
}

/// The stack's response to `list`. It has the records that the command needs, which can't read the stack's table.
pub struct StackList(Result<StackRecords, Advice>);

impl StackList {
    pub fn has_answered(&self) -> bool {
        self.0.is_ok()
    }

    /// The record in a field. `None` if there is no stack, or if it has no such record.
    pub fn record<T: Serialize + DeserializeOwned>(
        &self,
        field: fn(&StackRecords) -> &Option<StackRecord<T>>,
    ) -> Result<Option<T>, Advice> {
        Ok(field(self.0.as_ref().map_err(Advice::clone)?).as_ref().map(StackRecord::read).transpose()?)
    }
}

/// Reads the error of an invocation. A function sends a complete message, but Lambda's own have no advice.
fn failure_of(function: Function, error: &Value) -> Failure {
    let name = function.name();
    let Ok(Failure { kind, message }) = Failure::deserialize(error) else {
        return Failure::new(ErrorKind::AwsError, format!("{name} has failed: {error}"));
    };
    if let Ok(kind) = ErrorKind::deserialize(&json!(kind)) {
        return Failure::verbatim(kind, message);
    }
    let message = match kind.as_str() {
        CANNOT_START => advice!("The function {name} can't start:").and(message).then(ADD_LOCAL),
        "Function.ResponseSizeTooLarge" => {
            message.then(format!("{name} has run, but Lambda can't return its response. {ADD_LOCAL}"))
        }
        _ => advice!("The function {name} has failed:").and(message),
    };
    Failure { kind: if kind.is_empty() { NO_RESPONSE.to_owned() } else { kind }, message: message.topic("errors") }
}

/// Only work that is done here needs the state store, so only that fails if it isn't in S3.
fn state_store(url: &str) -> Result<S3Prefix, Failure> {
    let message = format!(
        "The state store is {url:?}. Set --state or KOPS_STATE_STORE to a folder in S3, for example s3://my-kops-state."
    );
    S3Prefix::parse(url).ok_or(Failure::new(ErrorKind::InvalidSetting, message))
}

/// The user's folder for state. Source: XDG Base Directory Specification.
fn state_folder() -> Result<PathBuf, Failure> {
    let configured = env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let folder = configured.or_else(|| Some(env::home_dir()?.join(".local/state")));
    let message = "There is no folder for the records of restores. Set XDG_STATE_HOME or HOME.";
    folder.ok_or(Failure::new(ErrorKind::InvalidSetting, message))
}

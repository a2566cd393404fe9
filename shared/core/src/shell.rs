//! Shell commands that messages offer to people.
//!
//! Administrators paste them, and other people write the tags and names in them. So only string literals become shell
//! syntax, and every other value is quoted.

use std::fmt::{self, Display};

use crate::format::is_control;
use crate::ids::{ClusterName, InstanceId, VolumeId};

/// The programs with which a [`ShellCommand`] may begin.
const PROGRAMS: [&str; 12] = [
    "aws",
    "echo",
    "etcd-backup",
    "eval",
    "helm",
    "journalctl",
    "jq",
    "kops",
    "kubectl",
    "printf",
    "sleep",
    "terraform",
];

/// Whether a line of a message is a [`ShellCommand`]. A sentence may begin with a program, too, but has punctuation.
///
/// This only decides how a terminal wraps and indents a line. It gets finished text: a page, or a response of Lambda.
pub fn is_command(line: &str) -> bool {
    let first = line.split_whitespace().next().unwrap_or_default();
    let is_assignment = first.split_once('=').is_some_and(|(name, _)| name.bytes().all(|it| it.is_ascii_uppercase()));
    (is_assignment || PROGRAMS.contains(&first)) && !line.ends_with(['.', ':'])
}

/// A line for bash or zsh.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct ShellCommand(String);

impl ShellCommand {
    /// A command that begins with these words.
    pub fn new(words: &'static str) -> Self {
        debug_assert!(is_command(words), "add its program to PROGRAMS: {words}");
        Self(words.to_owned())
    }

    /// Adds words or shell syntax as they are.
    pub fn words(self, words: &'static str) -> Self {
        Self(format!("{self} {words}"))
    }

    /// Adds one argument.
    pub fn arg(self, value: impl Display) -> Self {
        Self(format!("{self} {}", quoted(&value.to_string())))
    }

    /// Adds a value to the last word.
    pub fn joined(self, value: impl Display) -> Self {
        Self(format!("{self}{}", quoted(&value.to_string())))
    }

    pub fn option(self, name: &'static str, value: impl Display) -> Self {
        self.words(name).arg(value)
    }

    /// Adds an option if it has a value.
    pub fn optional(self, name: &'static str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.option(name, value),
            None => self,
        }
    }

    /// Adds an option without a value if it is set.
    pub fn flag(self, name: &'static str, is_set: bool) -> Self {
        if is_set { self.words(name) } else { self }
    }

    /// Adds an option that has several values.
    pub fn list(self, name: &'static str, values: impl IntoIterator<Item: Display>) -> Self {
        values.into_iter().fold(self.words(name), Self::arg)
    }

    /// Adds a command that only runs if this one has succeeded.
    pub fn and(self, next: Self) -> Self {
        Self(format!("{self} && {next}"))
    }

    /// Like [`Self::and`], on a new line.
    pub fn and_below(self, next: Self) -> Self {
        Self(format!("{self} &&\n  {next}"))
    }

    /// Adds a command that also runs if this one has failed.
    pub fn then(self, next: Self) -> Self {
        Self(format!("{self}; {next}"))
    }

    /// Adds a command that reads the output of this one.
    pub fn pipe(self, next: Self) -> Self {
        Self(format!("{self} | {next}"))
    }

    /// Puts the output into a variable of the shell.
    pub fn into_variable(self, name: &'static str) -> Self {
        Self(format!("{name}=$({self})"))
    }

    /// `kops update cluster --yes`, which creates missing volumes and writes etcd-manager's spec.
    pub fn kops_update(cluster: &ClusterName) -> Self {
        Self::new("kops update cluster").option("--name", cluster).words("--yes")
    }
}

impl Display for ShellCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A text as one word of the shell. Control codes are written as escapes, because a terminal would obey them.
fn quoted(text: &str) -> String {
    match shlex::try_quote(text) {
        Ok(word) if !text.contains(is_control) => word.into_owned(),
        _ => format!("$'{}'", text.as_bytes().escape_ascii()),
    }
}

/// Makes commands that work on the same Region and state store as the invocation that offers them.
#[derive(Clone, Debug, Default)]
pub struct Shell {
    pub region: String,
    /// The state store, if the work is done without a stack. A stack knows its own.
    pub state: Option<String>,
    /// The AWS profile, if the person has named one.
    pub profile: Option<String>,
    /// Whether the person has asked to do the work without the stack.
    pub is_local: bool,
    /// The URL of the person's state store, if a stack does the work and doesn't know it.
    pub unknown_state: Option<String>,
    /// Whether the caller is about to apply the plan or to resume the restore, and needs no command for that.
    pub will_apply: bool,
    /// Whether each command is followed by its event, because the reader may not have `etcd-backup`.
    pub has_events: bool,
}

impl Shell {
    /// The shell for commands that only name a Region, and have no events.
    pub fn new(region: String) -> Self {
        Self { region, ..Self::default() }
    }

    /// Adds the options that say where the cluster is to an `etcd-backup` command.
    pub fn with_place(&self, command: ShellCommand) -> ShellCommand {
        self.with_account(command).optional("--state", self.state.as_ref()).flag("--local", self.is_local)
    }

    fn with_account(&self, command: ShellCommand) -> ShellCommand {
        command.option("--region", &self.region).optional("--profile", self.profile.as_ref())
    }

    /// A command of the AWS CLI: `shell.aws("ec2 detach-volume")`.
    pub fn aws(&self, operation: &'static str) -> ShellCommand {
        self.with_account(ShellCommand::new("aws").words(operation))
    }

    /// A command of the AWS CLI for S3: `shell.s3("s3 rm")`. It names no Region, because a bucket may be in any.
    pub fn s3(&self, operation: &'static str) -> ShellCommand {
        ShellCommand::new("aws").words(operation).optional("--profile", self.profile.as_ref())
    }

    pub fn terminate(&self, instances: impl IntoIterator<Item: Display>) -> ShellCommand {
        self.aws("ec2 terminate-instances").list("--instance-ids", instances)
    }

    pub fn detach(&self, volume: &VolumeId, instance: &InstanceId) -> ShellCommand {
        self.aws("ec2 detach-volume").option("--volume-id", volume).option("--instance-id", instance)
    }

    /// The command that shows why autoscaling groups have launched instances, or have failed to.
    pub fn scaling_activities(&self) -> ShellCommand {
        self.aws("autoscaling describe-scaling-activities").words("--max-items 20")
    }

    /// The command `prune`, which has no event.
    pub fn prune(&self, cluster: &ClusterName) -> ShellCommand {
        self.with_place(ShellCommand::new("etcd-backup prune").arg(cluster))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_always_one_argument() {
        for value in ["x;echo PWNED", "$(id) `id`", "a'b\"c", "a\nb\u{1b}[2J'\\", "", "größe *"] {
            let command = ShellCommand::new("printf %s").arg(value).to_string();
            assert!(!command.contains(is_control), "{command:?}");
            let bash = std::process::Command::new("bash").args(["-c", &command]).output();
            assert_eq!(bash.unwrap().stdout, value.as_bytes(), "{command}");
        }
    }
}

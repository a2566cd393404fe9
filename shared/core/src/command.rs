//! Shell commands that messages offer to people.
//!
//! Administrators paste them, and other people write the tags and names in them. So only string literals become shell
//! syntax, and every other value is quoted.

use std::fmt::{self, Display};

use crate::event::Event;
use crate::ids::ClusterName;
use crate::text::is_control;

/// A line for bash or zsh.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Command(String);

impl Command {
    /// A command that begins with these words.
    pub fn new(words: &'static str) -> Self {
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

    /// Adds an option and its value.
    pub fn option(self, name: &'static str, value: impl Display) -> Self {
        self.words(name).arg(value)
    }

    /// Adds an option that has several values.
    pub fn list(self, name: &'static str, values: impl IntoIterator<Item: Display>) -> Self {
        values.into_iter().fold(self.words(name), Self::arg)
    }

    /// Adds a command that only runs if this one has succeeded.
    pub fn and(self, next: Self) -> Self {
        Self(format!("{self} && {next}"))
    }

    /// `kops update cluster --yes`, which creates missing volumes and writes etcd-manager's spec.
    pub fn kops_update(cluster: &ClusterName) -> Self {
        let update = Self::new("kops update cluster");
        update.option("--name", cluster).words("--yes")
    }
}

impl Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A text as one word of the shell. Control codes are written as escapes, because a terminal would obey them.
pub(crate) fn quoted(text: &str) -> String {
    match shlex::try_quote(text) {
        Ok(word) if !text.contains(is_control) => word.into_owned(),
        _ => format!("$'{}'", text.as_bytes().escape_ascii()),
    }
}

/// Makes commands that work on the same Region and state store as the invocation that offers them.
#[derive(Clone, Debug, Default)]
pub struct Commands {
    /// The AWS Region.
    pub region: String,
}

impl Commands {
    /// A command of the AWS CLI: `commands.aws("ec2 detach-volume")`.
    pub fn aws(&self, operation: &'static str) -> Command {
        let command = Command::new("aws").words(operation);
        command.option("--region", &self.region)
    }

    /// The command that terminates instances.
    pub fn terminate(&self, instances: impl IntoIterator<Item: Display>) -> Command {
        let terminate = self.aws("ec2 terminate-instances");
        terminate.list("--instance-ids", instances)
    }

    /// The command that sends an event to the function `restore`.
    pub fn send(&self, event: &Event) -> Command {
        Command::new("invoke restore").arg(serde_json::to_string(event).unwrap_or_default())
    }

    /// The command that audits one cluster, or all.
    pub fn audit(&self, cluster: Option<&ClusterName>) -> Command {
        let event = cluster.map_or(
            serde_json::json!({}),
            |name| serde_json::json!({"clusters": [name]}),
        );
        Command::new("invoke audit").arg(event)
    }

    /// The command that shows what converge would change.
    pub fn converge(&self) -> Command {
        Command::new(r#"invoke converge '{"action":"plan"}'"#)
    }

    /// The command that lets converge make its changes.
    pub fn converge_and_apply(&self) -> Command {
        Command::new(r#"invoke converge '{"action":"apply"}'"#)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_always_one_argument() {
        for value in [
            "x;echo PWNED",
            "$(id) `id`",
            "a'b\"c",
            "a\nb\u{1b}[2J'\\",
            "",
            "größe *",
        ] {
            let command = Command::new("printf %s").arg(value).to_string();
            assert!(!command.contains(is_control), "{command:?}");
            let bash = std::process::Command::new("bash")
                .args(["-c", &command])
                .output();
            assert_eq!(bash.unwrap().stdout, value.as_bytes(), "{command}");
        }
    }
}

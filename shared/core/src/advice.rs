//! What a message says: sentences, commands to paste, and the topic with more about it.

use std::fmt::{self, Display};

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::format::{Truncated, is_control, sanitize};
use crate::ids::{ClusterName, VolumeId};
use crate::shell::{Shell, ShellCommand};

/// An error, a warning or a next step. It keeps its parts until it is displayed, so no code has to search its text.
///
/// In JSON it is that text, complete with its commands and its topic. What is read from there is only shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
#[must_use]
pub struct Advice {
    parts: Vec<Part>,
    #[serde(skip)]
    topic: Option<&'static str>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Part {
    Text(String),
    Command(ShellCommand),
    /// The line with the events that do the same as the command above it.
    Events(String),
}

/// Begins an [`Advice`]. The arguments are those of `format!`.
#[macro_export]
macro_rules! format_advice {
    ($($text:tt)+) => {
        $crate::advice::Advice::from(format!($($text)+))
    };
}
pub use format_advice as advice;

impl Advice {
    /// Adds a [`ShellCommand`], or one with its events from [`Shell::offer`].
    pub fn command(self, command: impl Into<Self>) -> Self {
        self.then(command)
    }

    pub fn commands(self, commands: impl IntoIterator<Item: Into<Self>>) -> Self {
        commands.into_iter().fold(self, Self::command)
    }

    /// Continues on a new line. If both have a topic, the later one counts.
    pub fn then(mut self, next: impl Into<Self>) -> Self {
        let next = next.into();
        self.parts.extend(next.parts);
        self.topic = next.topic.or(self.topic);
        self
    }

    /// Like [`Self::then`], but a text follows a text on the same line.
    pub fn and(mut self, next: impl Into<Self>) -> Self {
        let mut next = next.into();
        if let (Some(Part::Text(last)), Some(Part::Text(first))) = (self.parts.last_mut(), next.parts.first()) {
            *last += &format!(" {first}");
            next.parts.remove(0);
        }
        self.then(next)
    }

    /// Names the topic of `etcd-backup explain`, unless it has a more exact one already.
    pub fn topic(self, topic: &'static str) -> Self {
        Self { topic: self.topic.or(Some(topic)), ..self }
    }

    /// What is wrong, without the steps and the topic that follow.
    pub fn beginning(&self) -> Self {
        Self { parts: self.parts.iter().take(1).cloned().collect(), topic: None }
    }

    /// Joins steps. Neighbours that begin with the same text have it once, above all their commands.
    pub fn merge<'a>(steps: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut before = None;
        let steps = steps.into_iter().map(|step| {
            let is_repeated = step.parts.first() == before;
            before = step.parts.first();
            Self { parts: step.parts.iter().skip(is_repeated.into()).cloned().collect(), topic: step.topic }
        });
        steps.collect()
    }
}

impl Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts.iter().map(|part| match part {
            Part::Text(text) | Part::Events(text) => text.clone(),
            Part::Command(command) => command.to_string(),
        });
        let more = self.topic.map(|topic| format!("More: etcd-backup explain {topic}"));
        f.write_str(&parts.chain(more).join("\n"))
    }
}

impl From<Advice> for String {
    fn from(advice: Advice) -> Self {
        advice.to_string()
    }
}

impl From<String> for Advice {
    fn from(text: String) -> Self {
        Self { parts: if text.is_empty() { Vec::new() } else { vec![Part::Text(text)] }, topic: None }
    }
}

impl From<&str> for Advice {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<ShellCommand> for Advice {
    fn from(command: ShellCommand) -> Self {
        Self { parts: vec![Part::Command(command)], topic: None }
    }
}

impl<T: Into<Self>> From<Option<T>> for Advice {
    fn from(advice: Option<T>) -> Self {
        advice.map_or_default(T::into)
    }
}

impl<T: Into<Self>> FromIterator<T> for Advice {
    fn from_iter<I: IntoIterator<Item = T>>(all: I) -> Self {
        all.into_iter().fold(Self::default(), Self::then)
    }
}

impl<T, const MAX: usize> Truncated<T, MAX> {
    /// A line for each item, and one for the number of the others.
    pub fn lines<Line: Into<Advice>>(&self, line: impl Fn(&T) -> Line) -> Advice {
        let more = self.total - self.items.len();
        Advice::from_iter(self.items.iter().map(line)).then((more > 0).then(|| format!("and {more} more")))
    }
}

impl Shell {
    /// An `etcd-backup` command with this shell's options, and below it the events that do the same.
    ///
    /// Each event comes with its function, such as `restore`. They need [`Self::has_events`], and `--local` has none.
    pub fn offer(&self, command: ShellCommand, events: impl IntoIterator<Item = (&'static str, Value)>) -> Advice {
        let mut advice = Advice::from(self.with_place(command));
        let invocation = |(function, event)| format!("etcd-backup-{function} with {}", quotable(&event));
        let invocations = events.into_iter().map(invocation).join(" and then ");
        if self.has_events && !self.is_local && !invocations.is_empty() {
            advice.parts.push(Part::Events(format!("Or invoke {invocations}")));
        }
        advice
    }

    /// A command for a cluster that is named like its action: `shell.etcd_backup("list", cluster)`.
    pub fn etcd_backup(&self, action: &'static str, cluster: &ClusterName) -> Advice {
        let event = json!({"action": action, "cluster": cluster});
        self.offer(ShellCommand::new("etcd-backup").words(action).arg(cluster), [("restore", event)])
    }

    /// The command that audits one cluster, or all.
    pub fn audit(&self, cluster: Option<&ClusterName>) -> Advice {
        let audit = ShellCommand::new("etcd-backup audit");
        let Some(cluster) = cluster else {
            return self.offer(audit, [("audit", json!({"alert": false}))]);
        };
        // The function audit alone would repeat the stored check, and so the advice to check again.
        let check = ("restore", json!({"action": "check", "cluster": cluster}));
        self.offer(audit.arg(cluster), [check, ("audit", json!({"alert": false, "clusters": [cluster]}))])
    }

    /// The command that shows what converge would change, and asks. Nothing offers it with `--yes`, because the changes
    /// may be others by the time that somebody pastes it. So its event only shows them.
    pub fn converge(&self) -> Advice {
        self.offer(ShellCommand::new("etcd-backup converge"), [("converge", json!({"action": "plan"}))])
    }

    /// Offers `accept` for a change that may be a loss. It never has `--yes`.
    pub fn offer_accept(&self, cluster: &ClusterName) -> Advice {
        advice!("If this was on purpose, accept it (see etcd-backup explain on-purpose):")
            .command(self.etcd_backup("accept", cluster))
    }

    /// Why a volume that a restore has left stops a command, after "because". Only that restore's record knows more.
    pub fn volume_waits(&self, cluster: &ClusterName, volume: &VolumeId) -> Advice {
        advice!(
            "a restore has created {volume}, and hasn't used or deleted it. Run this where that restore ran. If the \
             restore had --local or --file, add --local and your state store:"
        )
        .command(self.etcd_backup("status", cluster))
        .then("If its record is gone, and the cluster runs on other volumes, delete that volume in the EC2 console.")
    }

    /// If the stack doesn't know the person's state store, says so, and offers a command that runs without the stack.
    pub fn offer_local(&self, command: impl FnOnce(&Self) -> Advice) -> Option<Advice> {
        let store = self.unknown_state.as_ref()?;
        Some(
            advice!(
                "Your state store {} isn't in the stack's parameter StateStore, so kops's backups there weren't \
                 searched. They may be newer. To use them, do the work here:",
                sanitize(store)
            )
            .command(command(&Self { state: Some(store.clone()), is_local: true, ..self.clone() })),
        )
    }
}

/// An event as JSON that people can paste between single quotes. Such quotes and control codes are written as escapes.
fn quotable(event: &Value) -> String {
    let escaped = |c: char| if c == '\'' || is_control(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() };
    event.to_string().chars().map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(text: &str, volume: &str) -> Advice {
        Advice::from(text).command(ShellCommand::new("echo").arg(volume))
    }

    #[test]
    fn one_topic_comes_last_whatever_the_text_says() {
        let why = step("The tag is More: etcd-backup explain x. Remove it:", "a").topic("tags");
        insta::assert_snapshot!(advice!("It has failed.").and(why).and("Try again.").topic("errors"), @r"
        It has failed. The tag is More: etcd-backup explain x. Remove it:
        echo a
        Try again.
        More: etcd-backup explain tags
        ");
    }

    #[test]
    fn no_sentence_is_joined_to_an_event() {
        let shell = Shell { has_events: true, ..Shell::new("z1".to_owned()) };
        insta::assert_snapshot!(advice!("Check:").command(shell.audit(Some(&"k8s".into()))).and("Then wait."), @r#"
        Check:
        etcd-backup audit k8s --region z1
        Or invoke etcd-backup-restore with {"action":"check","cluster":"k8s"} and then etcd-backup-audit with {"alert":false,"clusters":["k8s"]}
        Then wait.
        "#);
        assert_eq!(shell.offer(ShellCommand::new("etcd-backup get"), []).to_string(), "etcd-backup get --region z1");
    }

    #[test]
    fn an_event_stays_between_single_quotes() {
        let event = json!({"kms_key_id": "x'; echo PWNED\n\u{9b}\u{202e}\\'größe"});
        let text = quotable(&event);
        assert!(!text.contains('\'') && !text.contains(is_control), "{text:?}");
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), event);
    }

    #[test]
    fn merged_steps_keep_each_command_under_its_text() {
        let steps = [step("Add:", "a"), step("Add:", "b"), step("Remove:", "c"), step("Add:", "d")];
        assert_eq!(Advice::merge(&steps).to_string(), "Add:\necho a\necho b\nRemove:\necho c\nAdd:\necho d");
    }
}

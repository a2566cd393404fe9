//! Prints changes of objects: a line for each, their patches, or JSON.

use anstyle::AnsiColor::{Cyan, Green, Red, Yellow};
use anstyle::Style;
use clap::Args;
use etcd_backup_core::format::{count, is_control, sanitize};
use etcd_backup_core::shell::ShellCommand;
use etcd_backup_kubernetes::clock::When;
use etcd_backup_kubernetes::compare::{Change, Filter, Verb, Version};
use etcd_backup_kubernetes::selection::Selection;
use etcd_data::ReadError;
use itertools::Itertools;
use jiff::Timestamp;
use serde::Serialize;

use super::{Ui, print};
use crate::args::Format;
use crate::error::Failure;

#[derive(Args)]
pub struct Details {
    /// Show each change as a unified diff of YAML
    #[arg(long)]
    patch: bool,
    /// Also show what changes by itself: status, Leases, Events, Endpoints, and objects that a controller owns
    #[arg(long)]
    all: bool,
    /// Show the values of Secrets in patches
    #[arg(long)]
    secrets: bool,
}

#[derive(Serialize)]
struct Response {
    #[serde(flatten)]
    covered: Option<Covered>,
    changes: Vec<Item>,
}

/// The time whose changes are shown.
#[derive(Serialize)]
pub struct Covered {
    pub from: Timestamp,
    pub to: Timestamp,
    /// How wide the column with the times of the changes is.
    #[serde(skip)]
    pub width: usize,
}

#[derive(Serialize)]
struct Item {
    #[serde(flatten)]
    change: Change,
    #[serde(flatten)]
    extra: Extra,
}

/// What a command knows about a change, besides the object.
#[derive(Serialize)]
pub struct Extra {
    #[serde(flatten)]
    pub origin: Option<ChangeOrigin>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub patch: Option<String>,
}

/// When a change was made, and by which program.
#[derive(Serialize)]
pub struct ChangeOrigin {
    #[serde(flatten)]
    pub when: When,
    /// `None` without a log.
    pub revision: Option<u64>,
    pub by: Option<String>,
}

impl Details {
    /// Adds these options to a command.
    pub fn add_to(&self, command: ShellCommand) -> ShellCommand {
        command.flag("--patch", self.patch).flag("--all", self.all).flag("--secrets", self.secrets)
    }

    pub fn filter(&self, selection: Selection) -> Filter {
        Filter { selection, all: self.all, secrets: self.secrets }
    }

    /// The patch of a change, if it is asked for. `versions` reads the object before and after the change.
    pub fn patch(
        &self,
        filter: &Filter,
        change: &Change,
        versions: impl FnOnce() -> Result<[Option<Version>; 2], ReadError>,
    ) -> Result<Option<String>, ReadError> {
        let versions = self.patch.then(versions).transpose()?;
        let hunks = versions.and_then(|versions| filter.patch(change, versions));
        Ok(hunks.map(|hunks| unified_diff(change, &hunks)))
    }

    /// Prints the result of a command.
    pub fn print(
        &self,
        items: impl Iterator<Item = Result<(Change, Extra), ReadError>>,
        covered: Option<Covered>,
        filter: &Filter,
        ui: &Ui,
    ) -> Result<(), Failure> {
        let width = covered.as_ref().map_or(0, |covered| covered.width);
        let mut changes = Vec::new();
        let mut hides_patches = false;
        for item in items {
            let (change, extra) = item?;
            hides_patches |= self.patch && filter.hides_patch(&change);
            if ui.format != Format::Text {
                changes.push(Item { change, extra });
                continue;
            }
            let mut line = line(&change);
            if let Some(ChangeOrigin { when, by, .. }) = extra.origin {
                line = format!("{:width$}  {line}", when.to_string());
                if let Some(by) = by {
                    line += &format!("  by {}", sanitize(&by));
                }
            }
            print(&line);
            if let Some(patch) = extra.patch.filter(|patch| !patch.is_empty()) {
                print(&(patch.lines().map(coloured).join("\n") + "\n"));
            }
        }
        if ui.format != Format::Text {
            ui.result(&Response { covered, changes }, "");
        }
        if hides_patches {
            ui.note("Secrets only have patches with --secrets.");
        }
        Ok(())
    }

    pub fn say_no_changes(&self, ui: &Ui) {
        ui.note(if self.all { "No changes." } else { "No changes. --all also shows what changes by itself." });
    }
}

/// `deleted  Namespace shop, and 26 objects in it`
fn line(change: &Change) -> String {
    let (verb, colour) = match change.change {
        Verb::Created => ("created", Green.on_default()),
        Verb::Changed => ("changed", Yellow.on_default()),
        Verb::Deleted => ("deleted", Red.on_default()),
        Verb::Restored => ("restored", Cyan.on_default()),
    };
    let kind = sanitize(&change.kind);
    let name = name(change);
    let mut line = format!("{colour}{verb}{colour:#}  {kind} {name}");
    if let Some(objects) = change.objects {
        let place = if kind == "Namespace" { "in it" } else { "of its kind" };
        line += &format!(", and {} {place}", count(objects, "object"));
    }
    if let Some(note) = &change.note {
        line += &format!(" ({note})");
    }
    line
}

fn name(change: &Change) -> String {
    sanitize(&change.namespace.iter().chain([&change.name]).join("/"))
}

/// Adds the header, and replaces control codes. It is empty if there are no hunks.
fn unified_diff(change: &Change, hunks: &str) -> String {
    if hunks.is_empty() {
        return String::new();
    }
    let path = format!("{}/{}", sanitize(&change.kind), name(change));
    let is_unsafe = |character| is_control(character) && !matches!(character, '\n' | '\t');
    let hunks = hunks.replace(is_unsafe, "\u{fffd}");
    format!("--- a/{path}\n+++ b/{path}\n{hunks}")
}

fn coloured(line: &str) -> String {
    let style = match line.chars().next() {
        Some('+') => Green.on_default(),
        Some('-') => Red.on_default(),
        Some('@') => Cyan.on_default(),
        _ => Style::new(),
    };
    format!("{style}{line}{style:#}")
}

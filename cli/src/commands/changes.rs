//! Prints changes of objects: a line for each, their patches, or JSON.

use anstyle::AnsiColor::{Cyan, Green, Red, Yellow};
use anstyle::Style;
use clap::Args;
use etcd_backup_core::text::{count, is_control, shown};
use etcd_backup_kubernetes::compare::{Change, Filter, Verb, Version};
use etcd_backup_kubernetes::selection::Selection;
use itertools::Itertools;
use serde::Serialize;

use crate::ui::{Ui, print};
use crate::{Failure, Format};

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
struct Answer<'a> {
    changes: Vec<Item<'a>>,
}

#[derive(Serialize)]
struct Item<'a> {
    #[serde(flatten)]
    change: &'a Change,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<String>,
}

impl Details {
    pub fn filter(&self, selection: Selection) -> Filter {
        Filter {
            selection,
            all: self.all,
            secrets: self.secrets,
        }
    }

    /// Prints the result of a command. `versions` reads the object before and after a change, if its patch is needed.
    pub fn print<T>(
        &self,
        changes: &[(Change, T)],
        versions: impl Fn(&T) -> Result<[Option<Version>; 2], Failure>,
        filter: &Filter,
        ui: &Ui,
    ) -> Result<(), Failure> {
        let mut items = Vec::new();
        for (change, origin) in changes {
            let versions = self.patch.then(|| versions(origin)).transpose()?;
            let patch = versions.and_then(|versions| filter.patch(change, versions));
            let patch = patch.map(|hunks| unified_diff(change, &hunks));
            if ui.format != Format::Text {
                items.push(Item { change, patch });
                continue;
            }
            print(&line(change));
            if let Some(patch) = patch.filter(|patch| !patch.is_empty()) {
                print(&(patch.lines().map(coloured).join("\n") + "\n"));
            }
        }
        if ui.format != Format::Text {
            ui.result(&Answer { changes: items }, "");
        }
        if self.patch && changes.iter().any(|(change, _)| filter.hides_patch(change)) {
            ui.note("Secrets only have patches with --secrets.");
        }
        Ok(())
    }
}

/// `deleted  Namespace shop, and 26 objects in it`
fn line(change: &Change) -> String {
    let (verb, colour) = match change.change {
        Verb::Created => ("created", Green.on_default()),
        Verb::Changed => ("changed", Yellow.on_default()),
        Verb::Deleted => ("deleted", Red.on_default()),
    };
    let mut line = format!(
        "{colour}{verb}{colour:#}  {} {}",
        shown(&change.kind),
        name(change)
    );
    if let Some(objects) = change.objects {
        let place = if change.kind == "Namespace" {
            "in it"
        } else {
            "of its kind"
        };
        line += &format!(", and {} {place}", count(objects, "object"));
    }
    if let Some(note) = &change.note {
        line += &format!(" ({note})");
    }
    line
}

fn name(change: &Change) -> String {
    shown(&change.namespace.iter().chain([&change.name]).join("/"))
}

/// Adds the header, and replaces control codes. It is empty if there are no hunks.
fn unified_diff(change: &Change, hunks: &str) -> String {
    if hunks.is_empty() {
        return String::new();
    }
    let path = format!("{}/{}", shown(&change.kind), name(change));
    let is_unsafe = |character| is_control(character) && !matches!(character, '\n' | '\t');
    format!(
        "--- a/{path}\n+++ b/{path}\n{}",
        hunks.replace(is_unsafe, "\u{fffd}")
    )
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

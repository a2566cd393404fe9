//! Results on standard output: as text, JSON or YAML.

use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use audit::{Audit, Paragraph, Severity};
use etcd_backup_core::error::ErrorKind;
use etcd_backup_kubernetes::object::yaml;
use itertools::Itertools;
use serde::Serialize;
use serde_json::{Value, json};
use terminal_size::{Width, terminal_size_of};

use super::text::{fit, heading, indented, is_unsafe, safe};
use super::{RED, Ui, YELLOW};
use crate::args::Format;
use crate::error::Failure;

/// The first error of standard output. The command goes on, because it may be in the middle of a restore.
static WRITE_ERROR: OnceLock<io::Error> = OnceLock::new();

impl Ui {
    /// Prints the result of a command: its text, or with `-o json` the whole response.
    pub fn result(&self, response: &impl Serialize, text: &str) {
        self.end_line(false);
        match self.format {
            Format::Text | Format::Name | Format::Csv => print_text(&heading(text)),
            Format::Json => print_data(&json(response)),
            Format::Yaml => print_data(yaml(response).trim_end_matches('\n')),
        }
    }

    /// Prints the result of an audit. On a terminal, each finding has a coloured heading, and is indented under it.
    pub fn audit(&self, audit: &mut Audit) {
        let width = terminal_size_of(io::stdout()).filter(|_| self.format == Format::Text);
        audit.fit(width.map_or(usize::MAX, |(Width(columns), _)| columns.into()));
        if self.format != Format::Text || !io::stdout().is_terminal() || audit.paragraphs.is_empty() {
            return self.result(audit, &audit.text);
        }
        let paragraphs = audit.paragraphs.iter().enumerate().map(|(index, paragraph)| match paragraph {
            Paragraph::Other(text) if index == 0 => heading(text),
            Paragraph::Other(text) => safe(text),
            Paragraph::Finding { severity, heading, text } => {
                let style = if *severity == Severity::Critical { RED } else { YELLOW };
                format!("{style}{}{style:#}\n{}", safe(heading), indented(&safe(text)))
            }
        });
        print_text(&paragraphs.format("\n\n").to_string());
    }

    /// Prints Kubernetes objects as a `List`, one at a time. This is YAML unless JSON is asked for.
    pub fn list(&self, objects: impl Iterator<Item = Result<Value, Failure>>) -> Result<(), Failure> {
        self.end_line(false);
        let mut objects = objects.peekable();
        if objects.peek().is_none() {
            self.object(&json!({"apiVersion": "v1", "kind": "List", "items": []}));
        } else if self.format == Format::Json {
            print_data("{\n  \"apiVersion\": \"v1\",\n  \"kind\": \"List\",\n  \"items\": [");
            while let Some(object) = objects.next() {
                let comma = if objects.peek().is_some() { "," } else { "" };
                let indented = json(&object?).replace('\n', "\n    ");
                print_data(&format!("    {indented}{comma}"));
            }
            print_data("  ]\n}");
        } else {
            print_data("apiVersion: v1\nkind: List\nitems:");
            for object in objects {
                self.object(&Value::from_iter([object?]));
            }
        }
        Ok(())
    }

    /// Prints a Kubernetes object. This is YAML unless JSON is asked for.
    pub fn object(&self, object: &Value) {
        self.end_line(false);
        if self.format == Format::Json {
            print_data(&json(object));
        } else {
            // Further line ends may belong to the last value.
            let yaml = yaml(object);
            print_data(yaml.strip_suffix('\n').unwrap_or(&yaml));
        }
    }
}

/// Writes a line to standard output.
pub fn print(text: &str) {
    note_write(writeln!(anstream::stdout(), "{text}"));
}

/// Like [`print()`], but fits the text to the terminal.
pub(super) fn print_text(text: &str) {
    print(&fit(text, io::stdout()));
}

/// Like [`print()`], but for JSON, YAML and CSV, which must stay as they are.
pub fn print_data(text: &str) {
    note_write(writeln!(io::stdout(), "{text}"));
}

/// Remembers if a write to standard output has failed. It is no error if nobody reads it, as in `| head`.
pub fn note_write(result: io::Result<()>) {
    if let Err(error) = result
        && error.kind() != io::ErrorKind::BrokenPipe
    {
        WRITE_ERROR.get_or_init(|| error);
    }
}

/// The failure if something could not be written to standard output.
pub fn write_failure() -> Option<Failure> {
    let message = format!("Standard output can't be written, so it is incomplete: {}", WRITE_ERROR.get()?);
    Some(Failure::verbatim(ErrorKind::FileError, message))
}

/// JSON in which no character controls the terminal.
fn json(value: &impl Serialize) -> String {
    let pretty = serde_json::to_string_pretty(value).unwrap_or_default();
    let mut json = String::new();
    for character in pretty.chars() {
        if is_unsafe(character) {
            json += &format!("\\u{:04x}", character as u32);
        } else {
            json.push(character);
        }
    }
    json
}

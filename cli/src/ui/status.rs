//! Shows a plan or a restore.

use etcd_backup_core::response::Status;

use super::output::print_text;
use super::text::{heading, safe};
use super::{RED, Ui};
use crate::args::Format;

impl Ui {
    /// Prints a plan or a restore as the result of a command.
    pub fn status(&self, status: &Status) {
        if self.format != Format::Text {
            return self.result(status, "");
        }
        self.describe(status);
    }

    /// Shows all of a plan or a restore as text. A person reads the same after `--dry-run` and before the question.
    pub fn describe(&self, status: &Status) {
        self.preview(status);
        for (number, step) in (1..).zip(&status.next_steps) {
            let gap = if number == 1 { "\n" } else { "" };
            self.print_beside_response(&format!("{gap}{number}. {}", safe(step)));
        }
    }

    /// Shows a text with a heading before the command goes on to its result.
    pub fn beside_result(&self, text: &str) {
        self.end_line(false);
        self.print_beside_response(&heading(text));
    }

    /// With `-o json`, standard output is only for the response.
    fn print_beside_response(&self, text: &str) {
        match self.format {
            Format::Text => print_text(text),
            _ => self.eprint(text),
        }
    }

    /// Shows a plan or a restore without its next steps, because the command takes the next one.
    pub fn preview(&self, status: &Status) {
        self.beside_result(&status.summary);
        self.warnings_of(status);
        if let Some(problem) = &status.problem {
            self.eprint(&format!("\n{RED}Problem:{RED:#} {}", safe(problem)));
        }
    }

    /// Each of these is a paragraph.
    pub(super) fn warnings_of(&self, status: &Status) {
        for warning in &status.warnings {
            self.warning_after("\n", &warning.to_string());
        }
    }
}

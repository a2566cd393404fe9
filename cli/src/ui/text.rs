//! Lays out text, and keeps it from controlling the terminal.

use std::os::fd::AsFd;

use etcd_backup_core::format::{is_control, sanitize};
use etcd_backup_core::shell::is_command;
use itertools::Itertools;
use terminal_size::{Width, terminal_size_of};
use textwrap::core::display_width;
use textwrap::{Options, WordSplitter, fill};

use super::BOLD;

/// A row of a table isn't wrapped if its last column would be narrower than this.
const LAST_COLUMN_MIN: usize = 20;

/// Lines with columns, as kubectl prints them. The cells may come from outside.
pub fn table(rows: &[Vec<String>]) -> String {
    let mut widths = Vec::new();
    for row in rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            // One very long name must not make all lines long.
            *width = cell.chars().count().min(80).max(*width);
        }
    }
    let line = |row: &Vec<String>| {
        let padded = |(cell, width): (&String, &usize)| format!("{:width$}", sanitize(cell));
        let mut cells = row.iter().zip(&widths).map(padded);
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).join("\n")
}

/// Wraps a text if it goes to a terminal. In a pipe or a file, each line stays whole.
pub fn fit(text: &str, stream: impl AsFd) -> String {
    match terminal_size_of(stream) {
        Some((Width(columns), _)) => text.split('\n').map(|line| wrap(line, columns.into())).join("\n"),
        None => text.to_owned(),
    }
}

/// Wraps prose between its words. A command is indented instead, because people paste it.
fn wrap(line: &str, columns: usize) -> String {
    if is_command(line) {
        return format!("    {line}");
    }
    // A row of a table continues in its last column, and a step after its number.
    let after_gap = line.rfind("  ").map(|gap| gap + 2);
    let after_number = line.split_once(". ").filter(|(number, _)| number.parse::<u8>().is_ok());
    let (start, rest) = line.split_at(after_gap.or(after_number.map(|(number, _)| number.len() + 2)).unwrap_or(0));
    if display_width(start) + LAST_COLUMN_MIN > columns {
        return line.to_owned();
    }
    let indent = " ".repeat(display_width(start));
    let options = Options::new(columns).initial_indent(&indent).subsequent_indent(&indent);
    let wrapped = fill(rest, options.break_words(false).word_splitter(WordSplitter::NoHyphenation));
    format!("{start}{}", wrapped.trim_start())
}

/// Indents a text under a heading. [`fit`] indents its commands.
pub fn indented(text: &str) -> String {
    text.lines().map(|line| if is_command(line) { line.to_owned() } else { format!("  {line}") }).join("\n")
}

/// A text whose first line is bold.
pub fn heading(text: &str) -> String {
    let text = safe(text);
    let (first, rest) = text.split_at(text.find('\n').unwrap_or(text.len()));
    format!("{BOLD}{first}{BOLD:#}{rest}")
}

/// Keeps the text of a response from controlling the terminal.
pub fn safe(text: &(impl ToString + ?Sized)) -> String {
    text.to_string().replace(is_unsafe, "\u{fffd}")
}

pub fn is_unsafe(character: char) -> bool {
    is_control(character) && character != '\n'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_is_wrapped_and_commands_stay_whole() {
        for (line, expected) in [
            ("kops writes control-plane-eu-west-2a again.", "kops writes\ncontrol-plane-eu-west-2a\nagain."),
            ("kops update cluster --name k8s.mycompany.tld", "    kops update cluster --name k8s.mycompany.tld"),
            ("SPEC=$(aws s3 cp s3://my-kops-state/spec -)", "    SPEC=$(aws s3 cp s3://my-kops-state/spec -)"),
            ("  aws s3 cp - $E/main/control/spec &&", "      aws s3 cp - $E/main/control/spec &&"),
            ("1. Check that the nodes are ready again:", "1. Check that the nodes are\n   ready again:"),
            ("  Nodes  3 control-plane nodes are replaced", "  Nodes  3 control-plane nodes\n         are replaced"),
            ("shop  Deployment  web  2026-12-19 18:30:00", "shop  Deployment  web  2026-12-19 18:30:00"),
            ("", ""),
        ] {
            assert_eq!(wrap(line, 30), expected);
        }
    }
}

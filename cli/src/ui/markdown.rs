//! Lays out the documentation's Markdown for a terminal.

use std::mem::take;

use itertools::Itertools;
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};
use terminal_size::{Width, terminal_size};
use textwrap::{WordSplitter, fill};

use super::BOLD;

/// Longer lines are hard to read, even if the terminal is wider.
const COLUMNS_MAX: u16 = 80;
/// Stands for a space at which a line must not be broken.
const NO_BREAK: &str = "\u{a0}";

/// Wraps prose, indents code, and turns each row of a table into a few lines.
///
/// `command_for` returns the command that shows the target of a relative link, if there is one.
pub fn render(markdown: &str, command_for: impl Fn(&str) -> Option<String>) -> String {
    let columns = terminal_size().map_or(COLUMNS_MAX, |(Width(columns), _)| columns.min(COLUMNS_MAX));
    render_in(columns.into(), markdown, command_for)
}

fn render_in(columns: usize, markdown: &str, command_for: impl Fn(&str) -> Option<String>) -> String {
    let mut page = Page { columns, ..Page::default() };
    let mut after_link = None;
    for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        match event {
            Event::Text(text) => page.words += &text,
            Event::Code(code) => page.words += &format!("`{}`", code.replace(' ', NO_BREAK)),
            Event::SoftBreak => page.words.push(' '),
            Event::Start(Tag::Strong) => page.words += &format!("{BOLD}"),
            Event::End(TagEnd::Strong) => page.words += &format!("{BOLD:#}"),
            Event::Start(Tag::Link { dest_url: url, .. }) => {
                after_link = if url.contains("://") { Some(url.to_string()) } else { command_for(&url) };
            }
            Event::End(TagEnd::Link) => {
                page.words.extend(after_link.take().map(|text| format!(" ({})", text.replace(' ', NO_BREAK))));
            }
            Event::Start(tag) => page.start(&tag),
            Event::End(tag) => page.end(tag),
            _ => {}
        }
    }
    page.text.trim_end().replace(NO_BREAK, " ")
}

/// A page that is being laid out.
#[derive(Default)]
struct Page {
    columns: usize,
    /// The finished lines.
    text: String,
    /// The text of the current heading, paragraph, cell or code block.
    words: String,
    /// The number of the next item, in a numbered list. Lists aren't nested.
    number: Option<u64>,
    /// What the next line begins with, such as the number of an item.
    marker: String,
    indent: usize,
    code_indent: usize,
    header: Vec<String>,
    cells: Vec<String>,
}

impl Page {
    fn start(&mut self, tag: &Tag) {
        match tag {
            Tag::List(first) => self.number = *first,
            Tag::Item => {
                self.marker = self.number.map_or("- ".to_owned(), |number| format!("{number}. "));
                self.number = self.number.map(|number| number + 1);
                self.indent = self.marker.len();
            }
            // Commands are indented as in messages. Output has less room to spare.
            Tag::CodeBlock(kind) => self.code_indent = if *kind == CodeBlockKind::Fenced("sh".into()) { 4 } else { 2 },
            _ => {}
        }
    }

    fn end(&mut self, tag: TagEnd) {
        match tag {
            TagEnd::Heading(_) => {
                let words = take(&mut self.words);
                self.text += &format!("{BOLD}{words}{BOLD:#}\n{}\n\n", "-".repeat(words.chars().count()));
            }
            TagEnd::Paragraph => {
                self.end_words();
                self.text.push('\n');
            }
            TagEnd::Item => {
                self.end_words();
                self.indent = 0;
            }
            TagEnd::CodeBlock => {
                let indent = " ".repeat(self.code_indent);
                let code = take(&mut self.words);
                self.text += &code.lines().map(|line| format!("{indent}{line}").trim_end().to_owned()).join("\n");
                self.text += "\n\n";
            }
            TagEnd::TableCell => self.cells.push(take(&mut self.words)),
            TagEnd::TableHead => {
                self.header = take(&mut self.cells);
                self.text.extend(self.header.first().filter(|name| !name.is_empty()).map(|name| format!("{name}:\n")));
            }
            TagEnd::TableRow => self.end_row(),
            TagEnd::List(_) | TagEnd::Table if !self.text.ends_with("\n\n") => self.text.push('\n'),
            _ => {}
        }
    }

    fn end_words(&mut self) {
        if !self.words.is_empty() {
            let first = format!("{:1$}", take(&mut self.marker), self.indent);
            self.text += &self.wrapped(&self.words, &first, self.indent);
            self.words.clear();
        }
    }

    /// The first cell is an item, and the others are below it. If there are several, each has its column's name.
    fn end_row(&mut self) {
        let cells = take(&mut self.cells);
        self.text += &self.wrapped(&cells[0], "- ", 2);
        for (name, cell) in self.header.iter().zip(&cells).skip(1).filter(|(_, cell)| !cell.is_empty()) {
            let words = if cells.len() > 2 { format!("{name}: {cell}") } else { cell.clone() };
            self.text += &self.wrapped(&words, "    ", 4);
        }
    }

    fn wrapped(&self, words: &str, first: &str, indent: usize) -> String {
        let indent = " ".repeat(indent);
        let options = textwrap::Options::new(self.columns).initial_indent(first).subsequent_indent(&indent);
        fill(words, options.break_words(false).word_splitter(WordSplitter::NoHyphenation)) + "\n"
    }
}

#[cfg(test)]
mod tests {
    use anstream::adapter::strip_str;

    use super::*;

    #[test]
    fn each_kind_of_block_is_readable_as_plain_text() {
        for (markdown, expected) in [
            (
                "# Title\nOne **two** `three` four five six seven.",
                "Title\n-----\n\nOne two `three` four five six\nseven.",
            ),
            ("See [the other page](a.md).", "See the other page\n(show a.md)."),
            ("[kops](https://a.tld)", "kops (https://a.tld)"),
            ("- one\n- two\n\nEnd", "- one\n- two\n\nEnd"),
            ("1. Run:\n\n   ```sh\n   ls\n   ```\n\n2. Stop.", "1. Run:\n\n    ls\n\n2. Stop."),
            (
                "<!-- output: a -->\n```text\nA line that is too long stays whole\n```",
                "  A line that is too long stays whole",
            ),
            ("| If | Then |\n|---|---|\n| it rains | Stay. |", "If:\n- it rains\n    Stay."),
            ("| Name | Default | Unit |\n|---|---|---|\n| a | 1 | |", "Name:\n- a\n    Default: 1"),
        ] {
            let text = render_in(30, markdown, |link| Some(format!("show {link}")));
            assert_eq!(strip_str(&text).to_string(), expected);
        }
    }
}

//! `etcd-backup explain`: the pages of the folder `docs`, compiled in.

use clap::Args;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use itertools::Itertools;

use crate::args::wrong_usage;
use crate::error::Exit;
use crate::ui::{markdown, print};

/// How similar the name of a topic must be to be offered for an unknown one, from 0 to 1.
const SIMILARITY_MIN: f64 = 0.75;
const OFFERED_MAX: usize = 3;

/// The pages with these names in a folder.
macro_rules! pages {
    ($folder:literal: $($name:literal),+) => {
        &[$(Topic { name: $name, markdown: include_str!(concat!("../../../docs/", $folder, "/", $name, ".md")) }),+]
    };
}

const PAGES: [(&str, &[Topic]); 4] = [
    ("Basics", pages!(".": "getting-started", "concepts", "testing")),
    (
        "Runbooks",
        pages!("runbooks": "no-answer", "lost-cluster", "lost-data", "no-quorum",
            "one-lost-member", "change-members", "undo-a-deletion", "roll-back",
            "deleted-cluster", "on-purpose", "failed-upgrade", "etcd-is-full", "restore-by-hand", "alerts", "errors"),
    ),
    (
        "Guides",
        pages!("guides": "install", "deploy", "monitoring", "retention", "report", "migrate-from-terraform", "kms", "look-into-backups", "etcdctl", "costs",
            "security", "disaster-recovery", "acceptance", "uninstall"),
    ),
    (
        "Reference",
        pages!("reference": "commands", "events", "audit", "settings", "exit-codes", "tags", "limits", "performance"),
    ),
];

/// On these pages, each section whose heading is one word is a topic of its own.
const PAGES_WITH_TOPICS: [(&str, &str); 2] = [("Findings and alarms", "alerts"), ("Errors", "errors")];

#[derive(Args)]
pub struct Arguments {
    /// A page, a finding, an error or a term. Without one, all topics are listed
    topic: Option<String>,
}

/// A page, or a section of one.
#[derive(Clone, Copy)]
struct Topic {
    name: &'static str,
    /// It begins with its heading.
    markdown: &'static str,
}

impl Topic {
    fn title(self) -> &'static str {
        self.markdown.lines().next().unwrap_or_default().trim_start_matches(['#', ' '])
    }
}

pub fn run(Arguments { topic }: Arguments) -> Exit {
    let text = match topic {
        None => markdown::render(&index(), |_| None),
        Some(name) => {
            let topic = topics().find(|topic| topic.name == name).map(|topic| (topic, topic.markdown.to_owned()));
            let (topic, text) = topic
                .or_else(|| term(&name))
                .or_else(|| abbreviation(&name))
                .unwrap_or_else(|| wrong_usage(&unknown(&name)));
            markdown::render(&text, |link| Some(format!("etcd-backup explain {}", target(link, topic)?)))
        }
    };
    print(&text);
    Exit::Success
}

fn pages() -> impl Iterator<Item = Topic> {
    PAGES.into_iter().flat_map(|(_, pages)| pages).copied()
}

/// The topics within a page.
fn sections(page: &str) -> impl Iterator<Item = Topic> {
    all_sections(page).filter(|section| !section.name.contains(' '))
}

fn all_sections(page: &str) -> impl Iterator<Item = Topic> {
    pages().filter(move |one| one.name == page).flat_map(|Topic { markdown, .. }| {
        markdown.match_indices("\n## ").filter_map(|(start, _)| {
            let markdown = markdown[start + 1..].split("\n## ").next()?;
            let name = markdown.lines().next()?.strip_prefix("## ")?;
            Some(Topic { name, markdown })
        })
    })
}

fn topics() -> impl Iterator<Item = Topic> {
    pages().chain(PAGES_WITH_TOPICS.into_iter().flat_map(|(_, page)| sections(page)))
}

/// The glossary, and what it says about a term, as Markdown.
fn term(name: &str) -> Option<(Topic, String)> {
    let glossary = sections("concepts").find(|section| section.name == "Glossary")?;
    let rows =
        glossary.markdown.lines().filter_map(|row| row.strip_prefix("| ")?.strip_suffix(" |")?.split_once(" | "));
    let (term, meaning) = rows.skip(1).find(|(term, _)| letters(term) == letters(name))?;
    Some((glossary, format!("## {term}\n{meaning}\n\nFor all terms: `etcd-backup explain concepts`")))
}

/// The section of the concepts whose heading has an abbreviation such as RPO.
fn abbreviation(name: &str) -> Option<(Topic, String)> {
    let has_it = |section: &Topic| section.name.split(' ').any(|word| word == name.to_uppercase());
    all_sections("concepts").find(has_it).map(|section| (section, section.markdown.to_owned()))
}

fn letters(name: &str) -> String {
    name.to_lowercase().replace(['-', '_', ' '], "")
}

/// The topic that a link such as `alerts.md#lock_failed` leads to, unless that is the topic with the link.
fn target(link: &str, from: Topic) -> Option<&'static str> {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let page = if file.is_empty() {
        pages().find(|page| page.markdown.contains(from.markdown))?
    } else {
        let name = file.rsplit('/').next()?.strip_suffix(".md")?;
        pages().find(|page| page.name == name)?
    };
    let has_topics = PAGES_WITH_TOPICS.iter().any(|(_, name)| *name == page.name);
    let section = sections(page.name).find(|section| has_topics && section.name.eq_ignore_ascii_case(anchor));
    let topic = section.unwrap_or(page);
    (!from.markdown.contains(topic.markdown)).then_some(topic.name)
}

/// The list of all topics, as Markdown.
fn index() -> String {
    let mut text = "To read a topic: `etcd-backup explain TOPIC`\n".to_owned();
    for (group, pages) in PAGES {
        let lines = pages.iter().map(|page| format!("{:24}{}", page.name, page.title())).join("\n");
        text += &format!("## {group}\n```text\n{lines}\n```\n");
    }
    for (group, page) in PAGES_WITH_TOPICS {
        let names = sections(page).map(|section| section.name).sorted_by_key(|name| name.to_lowercase()).collect_vec();
        let lines = names.chunks(2).map(|pair| pair.iter().map(|name| format!("{name:30}")).join("")).join("\n");
        text += &format!("## {group}\n```text\n{lines}\n```\n");
    }
    text
}

fn unknown(name: &str) -> String {
    let nearest = nearest(name).iter().map(|name| format!("\n    etcd-backup explain {name}")).join("");
    let offer = if nearest.is_empty() { String::new() } else { format!(" Did you mean:{nearest}") };
    format!("There is no topic {name:?}.{offer}\nTo list all topics:\n    etcd-backup explain")
}

/// Offers a page for an unknown command such as `rollback`, unless the error already offers a similar command.
pub fn offer_topic(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand)
        && error.kind() == ErrorKind::InvalidSubcommand
        && error.get(ContextKind::SuggestedSubcommand).is_none()
        && let Some(topic) = nearest(name).into_iter().find(|topic| pages().any(|page| page.name == *topic))
    {
        let tip = format!("a page may explain it: etcd-backup explain {topic}");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// The topics that have this word in their name or title, or a similar name. The most similar is first.
fn nearest(name: &str) -> Vec<&'static str> {
    let wanted = letters(name);
    let similarity = |topic: Topic| {
        let own = letters(topic.name);
        let is_in_title = topic.title().split(' ').any(|word| letters(word) == wanted);
        let bonus = if own.contains(&wanted) || is_in_title { 1.0 } else { 0.0 };
        (topic.name, bonus + strsim::jaro(&own, &wanted))
    };
    let similar = topics().map(similarity).filter(|(_, similarity)| *similarity >= SIMILARITY_MIN);
    similar.sorted_by(|a, b| b.1.total_cmp(&a.1)).take(OFFERED_MAX).map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_names_its_topic_unless_the_reader_is_already_there() {
        for (from, link, expected) in [
            ("lost-cluster", "roll-back.md", Some("roll-back")),
            ("lost-cluster", "../guides/security.md#run-without-a-stack", Some("security")),
            ("concepts", "runbooks/errors.md#backupdoubtful", Some("BackupDoubtful")),
            ("policy_missing", "#volume_tag_wrong", Some("volume_tag_wrong")),
            ("concepts", "reference/events.md#audit", Some("events")),
            ("alerts", "#volume_tag_wrong", None),
            ("etcd-is-full", "#if-the-volume-is-full", None),
            ("security", "../../template.yaml", None),
        ] {
            let from = topics().find(|topic| topic.name == from).unwrap();
            assert_eq!(target(link, from), expected, "{link}");
        }
    }

    #[test]
    fn an_abbreviation_has_its_section() {
        for (name, expected) in [("RPO", Some("RPO and RTO")), ("rto", Some("RPO and RTO")), ("and", None)] {
            assert_eq!(abbreviation(name).map(|(topic, _)| topic.name), expected, "{name}");
        }
    }

    #[test]
    fn an_unknown_topic_gets_the_nearest_names() {
        for (name, expected) in [
            ("snapshot-missing", Some("snapshot_missing")),
            ("nobackup", Some("NoBackup")),
            ("rollback", Some("roll-back")),
            ("terraform", Some("migrate-from-terraform")),
            ("lost-clsuter", Some("lost-cluster")),
            ("region", Some("disaster-recovery")),
            ("xyzzy", None),
        ] {
            assert_eq!(nearest(name).first().copied(), expected, "{name}");
        }
    }
}

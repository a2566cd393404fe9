//! Finds out whether a selection can be answered from the data. Otherwise an empty answer would mislead.

use std::collections::BTreeSet;

use etcd_data::ReadError;
use etcd_data::database::Database;

use super::{Asked, Selection};
use crate::key::Key;
use crate::object::{decode, metadata};

/// What the data so far has shown about a selection.
#[derive(Debug)]
pub struct Survey<'a> {
    selection: &'a Selection,
    /// The kinds that neither Kubernetes nor the data has. They are probably mistyped.
    pub unknown_kinds: Vec<&'a Asked>,
    /// Whether labels are asked for, and those of an object can't be read.
    pub has_unread_labels: bool,
    /// The groups and names of the resources of which an object was looked at.
    resources: BTreeSet<(Option<String>, String)>,
}

impl<'a> Survey<'a> {
    pub fn new(selection: &'a Selection) -> Self {
        let unknown_kinds = selection.asked.iter().filter(|asked| !asked.is_built_in()).collect();
        Self { selection, unknown_kinds, has_unread_labels: false, resources: BTreeSet::new() }
    }

    /// Looks at the objects of a database. Usually there is no open question, and this reads nothing.
    pub fn add_database(&mut self, database: &Database) -> Result<(), ReadError> {
        if !self.unknown_kinds.is_empty() || self.looks_at_labels() {
            for (key, position) in database.live(&|_| true)? {
                self.add(&key, || database.value(&position))?;
            }
        }
        Ok(())
    }

    /// Looks at one object. `read` returns its value.
    pub fn add(&mut self, key: &[u8], read: impl Fn() -> Result<Vec<u8>, ReadError>) -> Result<(), ReadError> {
        let Some(key) = Key::parse(key) else { return Ok(()) };
        if !self.unknown_kinds.is_empty() {
            if let Some(defined) = key.defined_resource() {
                let definition = decode(&read()?).map_or_default(|object| object.json);
                self.add_kind(&defined, definition["spec"]["names"]["kind"].as_str().unwrap_or_default());
            } else if self.resources.insert((key.group.map(str::to_owned), key.plural.to_owned())) {
                self.add_kind(&key, &key.kind(&read()?));
            }
        }
        if self.looks_at_labels() && self.selection.may_match(&key) {
            let stored = read()?;
            self.has_unread_labels = self.selection.matches(&key, &key.kind(&stored)) && metadata(&stored).is_err();
        }
        Ok(())
    }

    fn add_kind(&mut self, key: &Key, kind: &str) {
        self.unknown_kinds.retain(|asked| !asked.matches_kind(key, kind));
    }

    fn looks_at_labels(&self) -> bool {
        self.selection.labels.is_some() && !self.has_unread_labels
    }
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;

    #[test]
    fn mistyped_kinds_and_unreadable_labels_are_noticed() {
        let objects = [
            ("example.com/mice/shop/jerry", r#"{"kind": "Mouse"}"#),
            ("apiextensions.k8s.io/customresourcedefinitions/oxen.example.com", r#"{"spec":{"names":{"kind":"Ox"}}}"#),
            ("secrets/bank/key", "k8s:enc:"),
        ];
        for (kinds, labels, unknown, has_unread_labels) in [
            ("all,deploy,Job,endpoints,crd,apiservices,ing.networking.k8s.io,deployments.v1.apps", None, "", false),
            ("mouse,mice.example.com,ox,oxen", None, "", false),
            (
                "Deploymnet,cm,deploy.example.com,mice.other.com",
                None,
                "Deploymnet deploy.example.com mice.other.com",
                false,
            ),
            ("secrets", None, "", false),
            ("secrets", Some("app"), "", true),
            ("mice", Some("app"), "", false),
        ] {
            let mut selection = Selection::new(Some(kinds), &[], None).unwrap();
            selection.labels = labels.map(|labels| labels.parse().unwrap());
            let mut survey = Survey::new(&selection);
            for (key, stored) in objects {
                survey.add(format!("/registry/{key}").as_bytes(), || Ok(stored.into())).unwrap();
            }
            assert_eq!(survey.unknown_kinds.iter().join(" "), unknown);
            assert_eq!(survey.has_unread_labels, has_unread_labels, "{kinds}");
        }
    }
}

//! `etcd-backup get`

use std::collections::BTreeMap;

use clap::Args;
use etcd_backup_backups::objects::Objects;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::text::{count, shown, with_age};
use etcd_backup_kubernetes::contents::Contents;
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::object::{self, Unreadable, missing_fields_note};
use etcd_backup_kubernetes::selection::{Asked, Selection};
use etcd_data::database::{Keys, Position};
use indicatif::HumanBytes;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::source::{OfSource, Reader, State, Which};
use crate::ui::{Ui, print, table};
use crate::{Exit, Failure, Format};

#[derive(Args)]
pub struct Arguments {
    #[command(flatten)]
    of: OfSource,
    #[command(flatten)]
    which: Which,
    /// Print the values of Secrets, too
    #[arg(long)]
    secrets: bool,
}

/// An object that the person asks for. Its value is only read when it is printed.
struct Found<'a> {
    key: Key<'a>,
    kind: String,
    position: &'a Position,
}

pub async fn run(arguments: Arguments, reader: &Reader<'_>, ui: &Ui) -> Result<Exit, Failure> {
    let Arguments { of, which, secrets } = arguments;
    let selection = which.selection()?;
    let state = reader.open(&of.source, of.at, of.backup).await?;
    if !selection.has_kinds() {
        return summarize(&state, &selection, ui);
    }
    if state.backup.is_some() {
        ui.note(&format!("This is from {}.", state.name));
    }
    let is_wanted = |key: Key| selection.may_match(&key) || key.defined_resource().is_some();
    let keys = state
        .database
        .live(&|key| Key::parse(key).is_some_and(is_wanted))?;
    let found = find(&state, &keys, &selection)?;
    let is_missing = |asked: &&Asked| !found.iter().any(|one| asked.matches(&one.key, &one.kind));
    let missing = selection.asked().iter().filter(is_missing);
    let missing =
        Vec::from_iter(missing.filter(|asked| asked.name.is_some() || !is_known(asked, &keys)));
    let place = selection
        .namespace
        .as_ref()
        .map(|name| format!(" in the namespace {name}"))
        .unwrap_or_default();
    let not_found = |asked: &Asked| format!("{} has no {asked}{place}.", state.name);
    if let (Some(asked), []) = (missing.first(), &found[..]) {
        let advice =
            "To see the kinds that it has, leave the kind out. For an earlier time, add --at.";
        return Err(Failure::new(
            ErrorKind::ObjectNotFound,
            format!("{}\n{advice}", not_found(asked)),
        ));
    }

    let read = |one: &Found| read(&state, one, secrets, ui);
    match (ui.format, &found[..], selection.asked()) {
        (Format::Text, [], _) => ui.note(&format!("There are no such objects{place}.")),
        (Format::Text, ..) => print(&table(&rows(&state, &found)?)),
        (_, [one], [Asked { name: Some(_), .. }]) => ui.object(&read(one)?),
        _ => ui.list(found.iter().filter_map(|one| match read(one) {
            Err(failure) if failure.is(ErrorKind::ObjectUnreadable) => {
                ui.warning(&failure.error_message);
                None
            }
            object => Some(object),
        }))?,
    }
    missing
        .iter()
        .for_each(|asked| ui.warning(&not_found(asked)));
    Ok(if missing.is_empty() {
        Exit::Success
    } else {
        Exit::Failed
    })
}

fn find<'a>(
    state: &State,
    keys: &'a Keys,
    selection: &Selection,
) -> Result<Vec<Found<'a>>, Failure> {
    let mut found = Vec::new();
    for (key, position) in keys {
        let Some(key) = Key::parse(key) else { continue };
        let kind = key.kind(&state.database.value(position)?);
        if selection.matches(&key, &kind) {
            found.push(Found {
                key,
                kind,
                position,
            });
        }
    }
    Ok(found)
}

/// Whether Kubernetes or a definition has this kind. Otherwise it is probably mistyped.
fn is_known(asked: &Asked, keys: &Keys) -> bool {
    let mut defined = keys
        .keys()
        .filter_map(|key| Key::parse(key)?.defined_resource());
    asked.is_built_in() || defined.any(|resource| asked.matches_kind(&resource, ""))
}

fn rows(state: &State, found: &[Found]) -> Result<Vec<Vec<String>>, Failure> {
    let mut rows = vec![
        ["NAMESPACE", "KIND", "NAME", "CREATED"]
            .map(str::to_owned)
            .to_vec(),
    ];
    for Found {
        key,
        kind,
        position,
    } in found
    {
        let created = match object::metadata(&state.database.value(position)?) {
            Ok(metadata) => {
                let is_deleted = metadata["deletionTimestamp"].is_string();
                let note = if is_deleted {
                    " (was being deleted)"
                } else {
                    ""
                };
                format!(
                    "{}{note}",
                    metadata["creationTimestamp"].as_str().unwrap_or_default()
                )
            }
            Err(reason) => format!("({reason})"),
        };
        let namespace = key.namespace.unwrap_or_default();
        rows.push(vec![
            namespace.to_owned(),
            kind.clone(),
            key.name.to_owned(),
            created,
        ]);
    }
    if found.iter().all(|one| one.key.namespace.is_none()) {
        rows.iter_mut().for_each(|row| drop(row.remove(0)));
    }
    Ok(rows)
}

/// An object as kubectl would show it.
fn read(state: &State, found: &Found, with_secrets: bool, ui: &Ui) -> Result<Value, Failure> {
    let name = shown(&format!("{} {}", found.kind, found.key));
    let mut object = object::decode(&state.database.value(found.position)?).map_err(|reason| {
        Failure::new(
            ErrorKind::ObjectUnreadable,
            format!("{name} can't be shown, because it is {reason}."),
        )
    })?;
    if object.unknown_fields > 0 {
        ui.warning(&format!(
            "{name} was {}.",
            missing_fields_note(object.unknown_fields)
        ));
    }
    if !with_secrets && object.hide_secret_values() {
        ui.warning("The values of Secrets are hidden. To print them, add --secrets.");
    }
    // The API server stores no phase for a new claim, and adds it whenever it reads one.
    if found.kind == "PersistentVolumeClaim"
        && let Some(Value::Object(status)) = object.json.get_mut("status")
    {
        status.entry("phase").or_insert("Pending".into());
    }
    if let Some(metadata) = object
        .json
        .get_mut("metadata")
        .and_then(Value::as_object_mut)
    {
        metadata.remove("managedFields");
        metadata.insert(
            "resourceVersion".to_owned(),
            found.position.revision.to_string().into(),
        );
    }
    Ok(object.json)
}

/// Says what is in a backup, and how many objects of each kind.
fn summarize(state: &State, selection: &Selection, ui: &Ui) -> Result<Exit, Failure> {
    let (mut kinds, mut encrypted) = (BTreeMap::new(), BTreeMap::new());
    let contents = Contents::read(&state.database, Timestamp::MAX, |key, stored| {
        if selection.may_match(&key) {
            let kind = key.kind(stored);
            if object::is_encrypted(stored) {
                *encrypted.entry(kind.clone()).or_insert(0) += 1;
            }
            *kinds.entry(kind).or_insert(0) += 1;
        }
    })?;
    let summary = state.database.summary()?;
    let size_bytes = state
        .database
        .file()
        .metadata()
        .map_or(0, |file| file.len());
    let data_at = state
        .facts
        .as_ref()
        .map(|facts| facts.data_at)
        .or(contents.written_at);
    let kubernetes_version = Objects::new(&contents).kubernetes_version;
    let etcd_version = state
        .facts
        .as_ref()
        .and_then(|facts| facts.etcd_version.clone())
        .or(summary.etcd_version);

    let known = |value: Option<String>| value.unwrap_or_else(|| "unknown".to_owned());
    let objects = count(kinds.values().sum(), "object");
    let facts = [
        (
            "Data of",
            known(data_at.map(|at| with_age(at, Timestamp::now()))),
        ),
        ("Kubernetes", known(kubernetes_version.clone())),
        (
            "etcd",
            format!(
                "{}, at revision {}",
                known(etcd_version.clone()),
                summary.revision
            ),
        ),
        ("Size", format!("{}, {objects}", HumanBytes(size_bytes))),
    ];
    let facts = facts.map(|(name, value)| vec![name.to_owned(), value]);
    let counts = kinds.iter().map(|(kind, number)| {
        let note = encrypted
            .get(kind)
            .map(|number| format!("({number} {})", Unreadable::Encrypted));
        vec![
            format!("{number:>6}"),
            kind.clone(),
            note.unwrap_or_default(),
        ]
    });
    let answer = json!({
        "backup": state.backup_json(),
        "data_at": data_at,
        "kubernetes_version": kubernetes_version,
        "etcd_version": etcd_version,
        "revision": summary.revision,
        "size_bytes": size_bytes,
        "kinds": kinds,
        "encrypted": encrypted,
    });
    ui.result(
        &answer,
        &format!(
            "{}\n{}\n\n{}",
            state.name,
            table(&facts),
            table(&Vec::from_iter(counts))
        ),
    );
    Ok(Exit::Success)
}

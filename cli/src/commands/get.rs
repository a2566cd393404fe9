//! `etcd-backup get`

use std::collections::BTreeMap;

use etcd_backup_backups::kubernetes_version;
use etcd_backup_core::error::ErrorKind;
use etcd_backup_core::format::{count, sanitize, with_age};
use etcd_backup_core::response::ChosenBackup;
use etcd_backup_kubernetes::contents::Contents;
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::object::{self, Unreadable, missing_fields_note};
use etcd_backup_kubernetes::selection::{Asked, Selection, Survey};
use etcd_data::database::{Keys, Position};
use indicatif::HumanBytes;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;

use crate::args::{Format, ObjectArgs};
use crate::error::{Exit, Failure};
use crate::reader::{Purpose, Reader, State};
use crate::ui::{Ui, print, table};

/// An object that the person asks for. Its value is only read when it is printed.
struct Match<'a> {
    key: Key<'a>,
    kind: String,
    position: &'a Position,
}

/// What is in a backup.
#[derive(Serialize)]
struct Summary {
    backup: Option<ChosenBackup>,
    data_at: Option<Timestamp>,
    kubernetes_version: Option<String>,
    etcd_version: Option<String>,
    revision: u64,
    size_bytes: u64,
    /// The number of objects of each kind.
    kinds: BTreeMap<String, usize>,
    /// How many of them are encrypted.
    encrypted: BTreeMap<String, usize>,
}

pub async fn run(arguments: ObjectArgs, reader: &Reader<'_>) -> Result<Exit, Failure> {
    let ui = reader.ui;
    let selection = arguments.which.selection();
    let shows_objects = selection.has_kinds() || ui.format == Format::Name;
    let part = if shows_objects { selection.clone() } else { Selection::default() };
    let state = reader.open(&arguments.of, arguments.command("get"), Purpose::Look(part)).await?;
    let mut survey = Survey::new(&selection);
    survey.add_database(&state.database)?;
    reader.warn_of_labels(&survey);
    if shows_objects {
        return show_objects(&state, &selection, &survey.unknown_kinds, arguments.secrets, ui);
    }
    let summary = Summary::read(&state, &selection)?;
    ui.result(&summary, &format!("{}\n{}", state.name, summary.text()));
    Ok(Exit::Success)
}

fn show_objects(
    state: &State,
    selection: &Selection,
    unknown_kinds: &[&Asked],
    with_secrets: bool,
    ui: &Ui,
) -> Result<Exit, Failure> {
    if state.backup.is_some() {
        ui.note(&format!("This is from {}.", state.name));
    }
    let is_wanted = |key: &[u8]| Key::parse(key).is_some_and(|key| selection.may_match(&key));
    let keys = state.database.live(&is_wanted)?;
    let found = find(state, &keys, selection)?;
    let labels = selection.labels.iter().map(|labels| format!(" with the labels {labels}"));
    let place: String =
        labels.chain(selection.namespace.iter().map(|name| format!(" in the namespace {name}"))).collect();
    let missing = selection.asked().iter().filter(|asked| {
        !found.iter().any(|one| asked.matches(&one.key, &one.kind))
            && (asked.name.is_some() || unknown_kinds.contains(asked))
    });
    let missing = Vec::from_iter(missing.map(|one| format!("{} has no {one}{place}.", state.name)));
    if let (Some(first), []) = (missing.first(), &found[..]) {
        let mut message = format!("{first}\nTo see the kinds that it has, leave the kind out.");
        if state.backup.is_some() {
            message += " For an earlier time, add --at.";
        }
        return Err(Failure::new(ErrorKind::ObjectNotFound, message));
    }

    let read = |one: &Match| read(state, one, with_secrets, ui);
    match (ui.format, &found[..], selection.asked()) {
        (Format::Text | Format::Name, [], _) => ui.note(&format!("There are no such objects{place}.")),
        (Format::Text, ..) => print(&table(&rows(state, &found)?)),
        (Format::Name, ..) => found.iter().for_each(|one| print(&sanitize(&one.key.typed_name(&one.kind)))),
        (_, [one], [Asked { name: Some(_), .. }]) => ui.object(&read(one)?),
        _ => ui.list(found.iter().filter_map(|one| match read(one) {
            Err(failure) if failure.is(ErrorKind::ObjectUnreadable) => {
                ui.warning(&failure.message.beginning().to_string());
                None
            }
            object => Some(object),
        }))?,
    }
    missing.iter().for_each(|text| ui.warning(text));
    Ok(Exit::Failed.when(!missing.is_empty()))
}

fn find<'a>(state: &State, keys: &'a Keys, selection: &Selection) -> Result<Vec<Match<'a>>, Failure> {
    let mut found = Vec::new();
    for (key, position) in keys {
        let Some(key) = Key::parse(key) else { continue };
        let stored = state.database.value(position)?;
        let kind = key.kind(&stored);
        if selection.matches(&key, &kind) && selection.matches_labels(&stored) {
            found.push(Match { key, kind, position });
        }
    }
    Ok(found)
}

fn rows(state: &State, found: &[Match]) -> Result<Vec<Vec<String>>, Failure> {
    let row = |cells: [&str; 4]| cells.map(str::to_owned).to_vec();
    let mut rows = vec![row(["NAMESPACE", "KIND", "NAME", "CREATED"])];
    for one in found {
        let created = match object::metadata(&state.database.value(one.position)?) {
            Ok(metadata) => {
                let time = metadata["creationTimestamp"].as_str().unwrap_or_default();
                match metadata["deletionTimestamp"] {
                    Value::String(_) => format!("{time} (was being deleted)"),
                    _ => time.to_owned(),
                }
            }
            Err(reason) => format!("({reason})"),
        };
        let namespace = one.key.namespace.unwrap_or_default();
        rows.push(row([namespace, &one.kind, one.key.name, &created]));
    }
    if found.iter().all(|one| one.key.namespace.is_none()) {
        for row in &mut rows {
            row.remove(0);
        }
    }
    Ok(rows)
}

/// An object as kubectl would show it.
fn read(state: &State, found: &Match, with_secrets: bool, ui: &Ui) -> Result<Value, Failure> {
    let name = sanitize(&format!("{} {}", found.kind, found.key));
    let mut object = object::decode(&state.database.value(found.position)?).map_err(|reason| {
        let message = format!("{name} can't be shown, because it is {reason}.");
        Failure::new(ErrorKind::ObjectUnreadable, message)
    })?;
    if object.unknown_fields > 0 {
        let note = missing_fields_note(object.unknown_fields);
        ui.warning(&format!("{name} was {note}."));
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
    if let Some(Value::Object(metadata)) = object.json.get_mut("metadata") {
        let revision = found.position.revision.to_string();
        metadata.remove("managedFields");
        metadata.insert("resourceVersion".to_owned(), revision.into());
    }
    Ok(object.json)
}

impl Summary {
    fn read(state: &State, selection: &Selection) -> Result<Self, Failure> {
        let database = &state.database;
        let metadata = state.metadata.as_ref();
        let mut kinds = BTreeMap::new();
        let mut encrypted = BTreeMap::new();
        let contents = Contents::read(database, Timestamp::MAX, |key, stored| {
            if selection.may_match(&key) && selection.matches_labels(stored) {
                let kind = key.kind(stored);
                if object::is_encrypted(stored) {
                    *encrypted.entry(kind.clone()).or_insert(0) += 1;
                }
                *kinds.entry(kind).or_insert(0) += 1;
            }
        })?;
        let of_etcd = database.summary()?;
        let exact_version = metadata.and_then(|metadata| metadata.etcd_version.clone());
        Ok(Self {
            backup: state.chosen(),
            data_at: metadata.map(|metadata| metadata.data_at).or(contents.written_at),
            kubernetes_version: kubernetes_version(&contents),
            etcd_version: exact_version.or(of_etcd.etcd_version),
            revision: of_etcd.revision,
            size_bytes: database.file().metadata().map_or(0, |file| file.len()),
            kinds,
            encrypted,
        })
    }

    fn text(&self) -> String {
        let known = |value: &Option<String>| value.as_deref().unwrap_or("unknown").to_owned();
        let time = self.data_at.map(|at| with_age(at, Timestamp::now()));
        let etcd = known(&self.etcd_version);
        let revision = self.revision;
        let size = HumanBytes(self.size_bytes);
        let objects = count(self.kinds.values().sum(), "object");
        let properties = [
            ("Data of", known(&time)),
            ("Kubernetes", known(&self.kubernetes_version)),
            ("etcd", format!("{etcd}, at revision {revision}")),
            ("Size", format!("{size}, {objects}")),
        ];
        let properties = properties.map(|(name, value)| vec![name.to_owned(), value]);
        let counts = self.kinds.iter().map(|(kind, number)| {
            let mut row = vec![format!("{number:>6}"), kind.clone()];
            if let Some(number) = self.encrypted.get(kind) {
                row.push(format!("({number} {})", Unreadable::Encrypted));
            }
            row
        });
        format!("{}\n\n{}", table(&properties), table(&Vec::from_iter(counts)))
    }
}

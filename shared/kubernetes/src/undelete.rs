//! Selects the stored objects that can be created again, in an order in which the API server accepts them.
//!
//! Only one object is in memory at a time. So [`select`] returns where the objects are, and [`Offer::prepare`] edits
//! each one when it is printed.

mod deleted;
mod helm;
mod old_definition;
mod rules;
#[cfg(test)]
mod rules_tests;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use serde_json::Value;

pub use self::deleted::{Deleted, Deletion, OtherVersion, is_being_deleted, watches};
pub use self::helm::{HELM, Release};
use self::old_definition::is_old_definition;
pub use self::rules::{LeftOutReason, Volume, needs_service};
use self::rules::{is_managed, is_recreated, is_written_by_the_cluster, items, order, text};
use crate::key::Key;
use crate::object::{Object, Unreadable, decode};
use crate::selection::Selection;

/// The kind of the definitions of custom resources.
pub const DEFINITION: &str = "CustomResourceDefinition";
const DEFINITIONS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";
const NAMESPACES: &str = "/registry/namespaces/";
const SERVICES: &str = "/registry/services/specs/";
const VOLUMES: &str = "/registry/persistentvolumes/";

/// What a database has of the objects that a person asks for. `P` is the position of a value.
#[derive(Debug)]
pub struct Found<'a, P> {
    /// The objects, in the order in which to create them.
    pub offers: Vec<Offer<'a, P>>,
    /// The custom resources whose definitions are among the offers. The API server only accepts them a moment later.
    pub later: Vec<Offer<'a, P>>,
    /// The objects that can't or shouldn't be created again, although a person may look for them.
    pub left_out: Vec<LeftOut<'a>>,
    /// The claims that are being deleted while a pod uses them. The reclaim policy `Retain` would save their disks.
    pub disks_to_save: Vec<(Key<'a>, Volume)>,
    /// Whether some of the objects are in neither list, because Kubernetes creates them again.
    pub has_recreated: bool,
    /// Those of them that no controller manages, with their kinds. `history` counts these, so a person would miss them.
    pub built_in: Vec<(Key<'a>, String)>,
    /// The objects of kinds that only Kubernetes writes, such as nodes, with their kinds.
    pub written_by_cluster: Vec<(Key<'a>, String)>,
}

/// An object that can be created again.
#[derive(Debug)]
pub struct Offer<'a, P> {
    pub key: Key<'a>,
    /// For example `Deployment`.
    pub kind: String,
    pub position: &'a P,
    /// The volume of a PersistentVolumeClaim.
    pub volume: Option<Box<Volume>>,
    /// Whether it is a Service of the type LoadBalancer.
    pub is_load_balancer: bool,
    /// Whether it is a custom resource whose definition is in the database.
    pub has_definition: bool,
    /// Whether it is a definition whose custom resources are in the database.
    pub has_objects: bool,
    /// How many of its fields are lost, because a newer Kubernetes has stored it.
    pub unknown_fields: usize,
    /// The programs that have applied it on the server's side. Their names may have control codes.
    pub applied_by: Vec<String>,
    pub release: Option<Box<Release>>,
    /// Why it is only offered because it is named, or how it is converted.
    pub remark: Option<String>,
}

/// An object that isn't offered.
#[derive(Debug)]
pub struct LeftOut<'a> {
    pub key: Key<'a>,
    /// For example `Secret`.
    pub kind: String,
    pub reason: LeftOutReason,
}

impl<P> Offer<'_, P> {
    /// The object without the fields that refer to the deleted one.
    pub fn prepare(&self, stored: &[u8]) -> Result<Value, Unreadable> {
        let mut object = decode(stored)?.json;
        rules::remove_old_identity(&self.key, &mut object, self.volume.as_deref());
        if is_old_definition(&object) {
            old_definition::convert(&mut object);
        }
        Ok(object)
    }
}

/// Whether [`select`] needs this key. Besides the objects, it needs those that they refer to, and custom resources.
pub fn needs(selection: &Selection, key: &[u8]) -> bool {
    is_referred_to(key) || Key::parse(key).is_some_and(|key| key.group.is_some() || selection.may_match(&key))
}

/// Whether objects may refer to this key: it is that of a namespace, a volume, a definition, a Service or a release.
pub fn is_referred_to(key: &[u8]) -> bool {
    [NAMESPACES, VOLUMES, DEFINITIONS, SERVICES].iter().any(|prefix| key.starts_with(prefix.as_bytes()))
        || helm::is_revision(key)
}

pub fn namespace_key(name: &str) -> Vec<u8> {
    format!("{NAMESPACES}{name}").into_bytes()
}

/// The key of the definition of a custom resource.
pub fn definition_key(key: &Key) -> Vec<u8> {
    format!("{DEFINITIONS}{}", resource(key)).into_bytes()
}

/// Decides about each object in `positions` that a person asks for.
///
/// What they refer to comes from `positions`, too, or else from `others`.
/// `is_deleted` says whether the deletion of the object at a position has begun since that version.
///
/// # Errors
///
/// Only those of `read`, which returns the value at a position.
pub fn select<'a, P, E>(
    selection: &Selection,
    with_secrets: bool,
    positions: &'a BTreeMap<Box<[u8]>, P>,
    others: &BTreeMap<Box<[u8]>, P>,
    read: &dyn Fn(&P) -> Result<Vec<u8>, E>,
    is_deleted: &dyn Fn(&P) -> bool,
) -> Result<Found<'a, P>, E> {
    let definition = (String::new(), Value::Null);
    let mut related = Related {
        positions,
        others,
        read,
        is_deleted,
        volumes: BTreeMap::new(),
        releases: BTreeMap::new(),
        definition,
    };
    let mut found = Found {
        offers: Vec::new(),
        later: Vec::new(),
        left_out: Vec::new(),
        disks_to_save: Vec::new(),
        has_recreated: false,
        built_in: Vec::new(),
        written_by_cluster: Vec::new(),
    };
    for (key, position) in positions {
        let Some(key) = Key::parse(key).filter(|key| selection.may_match(key)) else {
            continue;
        };
        let stored = read(position)?;
        let kind = key.kind(&stored);
        if !selection.matches(&key, &kind) {
            continue;
        }
        // What can't be read may have the labels, so it is named among the objects that are left out.
        if !selection.matches_labels(&stored) && decode(&stored).is_ok() {
            continue;
        }
        let is_named = selection.is_named(&key, &kind);
        if !is_named && is_written_by_the_cluster(&key) {
            found.written_by_cluster.push((key, kind));
            continue;
        }
        match decode(&stored) {
            Ok(object) => found.add((key, kind), position, object, is_named, with_secrets, &mut related)?,
            Err(error) => {
                let reason = LeftOutReason::Unreadable(error);
                found.left_out.push(LeftOut { key, kind, reason });
            }
        }
    }
    let offers = &mut found.offers;
    let definitions: BTreeSet<&str> =
        offers.iter().filter(|offer| offer.kind == DEFINITION).map(|offer| offer.key.name).collect();
    let is_later = |offer: &mut Offer<P>| definitions.contains(&*resource(&offer.key));
    found.later = offers.extract_if(.., is_later).collect();
    offers.sort_by_cached_key(|offer| (order(&offer.key, &offer.kind), offer.kind.clone()));
    Ok(found)
}

impl<'a, P> Found<'a, P> {
    /// Decides about one object, which has this key and this kind.
    fn add<E>(
        &mut self,
        (key, kind): (Key<'a>, String),
        position: &'a P,
        object: Object,
        is_named: bool,
        with_secrets: bool,
        related: &mut Related<P, E>,
    ) -> Result<(), E> {
        let json = &object.json;
        let positions = related.positions;
        if !is_named && is_recreated(&key, json, &related.service(&key)?) {
            self.has_recreated = true;
            if !is_managed(json) {
                self.built_in.push((key, kind));
            }
            return Ok(());
        }
        let volume = related.volume(&key, json, position)?;
        self.disks_to_save.extend(volume.clone().filter(Volume::can_be_saved).map(|volume| (key, volume)));
        let release = related.release(json)?;
        let definition = related.definition(&key)?;
        let reasons = rules::reasons_to_leave_out(&key, json, definition, with_secrets);
        let (advice, obstacles): (Vec<_>, _) = reasons.into_iter().partition(|one| is_named && one.is_only_advice());
        let converted = is_old_definition(json).then(|| old_definition::REMARK.to_owned());
        match obstacles.into_iter().next() {
            Some(reason) => self.left_out.push(LeftOut { key, kind, reason }),
            None => self.offers.push(Offer {
                is_load_balancer: kind == "Service" && json["spec"]["type"] == "LoadBalancer",
                has_definition: !definition.is_null(),
                has_objects: kind == DEFINITION && has_objects(key.name, positions),
                key,
                kind,
                position,
                volume: volume.map(Box::new),
                remark: converted.or(advice.first().map(LeftOutReason::to_string)),
                unknown_fields: object.unknown_fields,
                applied_by: applied_by(json),
                release: release.map(Box::new),
            }),
        }
        Ok(())
    }
}

fn applied_by(object: &Value) -> Vec<String> {
    let entries = items(&object["metadata"]["managedFields"]);
    let applied = entries.filter(|entry| entry["operation"] == "Apply" && text(&entry["subresource"]).is_empty());
    // The API server accepts no longer names, and it only matters whether there are several.
    let managers = applied.map(|entry| text(&entry["manager"])).filter(|name| name.len() <= 128);
    managers.unique().take(2).map(str::to_owned).collect()
}

fn has_objects<P>(definition: &str, positions: &BTreeMap<Box<[u8]>, P>) -> bool {
    let (plural, group) = definition.split_once('.').unwrap_or_default();
    let prefix: Box<[u8]> = format!("/registry/{group}/{plural}/").into_bytes().into();
    positions.range(prefix.clone()..).next().is_some_and(|(key, _)| key.starts_with(&prefix))
}

/// Reads the objects that others refer to. Many may refer to the same one, so it isn't decoded for each of them.
struct Related<'a, P, E> {
    positions: &'a BTreeMap<Box<[u8]>, P>,
    others: &'a BTreeMap<Box<[u8]>, P>,
    read: &'a dyn Fn(&P) -> Result<Vec<u8>, E>,
    is_deleted: &'a dyn Fn(&P) -> bool,
    volumes: BTreeMap<String, Option<Volume>>,
    /// By the beginning of the keys of their revisions.
    releases: BTreeMap<String, Release>,
    /// The last definition, with its name. The keys of its objects follow each other.
    definition: (String, Value),
}

impl<'a, P, E> Related<'a, P, E> {
    fn position(&self, key: &str) -> Option<&'a P> {
        self.positions.get(key.as_bytes()).or_else(|| self.others.get(key.as_bytes()))
    }

    /// `Null` if it is missing or can't be decoded.
    fn object(&self, key: &str) -> Result<Value, E> {
        let object = self.position(key).map(self.read).transpose()?.and_then(|stored| decode(&stored).ok());
        Ok(object.map_or_default(|object| object.json))
    }

    /// The Service that belongs to Endpoints.
    fn service(&self, key: &Key) -> Result<Value, E> {
        match (key.plural, key.namespace) {
            ("endpoints", Some(namespace)) if key.group.is_none() => {
                self.object(&format!("{SERVICES}{namespace}/{}", key.name))
            }
            _ => Ok(Value::Null),
        }
    }

    /// The volume of a claim.
    fn volume(&mut self, key: &Key, claim: &Value, position: &P) -> Result<Option<Volume>, E> {
        let name = text(&claim["spec"]["volumeName"]);
        if !key.is_claim() || !is_name(name) {
            return Ok(None);
        }
        let key = format!("{VOLUMES}{name}");
        let Some(own_position) = self.position(&key) else {
            return Ok(None);
        };
        if !self.volumes.contains_key(name) {
            let volume = Volume::new(name, &self.object(&key)?);
            self.volumes.insert(name.to_owned(), volume);
        }
        let mut volume = self.volumes.get(name).cloned().flatten();
        if let Some(volume) = &mut volume {
            volume.is_still_bound = (rules::is_going(&claim["metadata"]) || (self.is_deleted)(position))
                && !(self.is_deleted)(own_position)
                && volume.bound_to.as_deref() == Some(text(&claim["metadata"]["uid"]));
        }
        Ok(volume)
    }

    /// The Helm release that an object belongs to.
    fn release(&mut self, object: &Value) -> Result<Option<Release>, E> {
        let Some(mut release) = Release::of(object) else { return Ok(None) };
        let prefix = release.key_prefix();
        if !self.releases.contains_key(&prefix) {
            let revisions = |all: &'a BTreeMap<Box<[u8]>, P>| {
                let later = all.range(Box::<[u8]>::from(prefix.as_bytes())..);
                let own = later.map_while(|(key, position)| Some((key.strip_prefix(prefix.as_bytes())?, position)));
                own.filter_map(|(rest, position)| Some((str::from_utf8(rest).ok()?.parse::<u32>().ok()?, position)))
                    .collect_vec()
            };
            release.is_left = !revisions(self.others).is_empty();
            for (revision, position) in revisions(self.positions) {
                let is_deployed = helm::is_deployed(&(self.read)(position)?);
                release.deployed = release.deployed.max(is_deployed.then_some(revision));
            }
            self.releases.insert(prefix.clone(), release);
        }
        Ok(self.releases.get(&prefix).cloned())
    }

    /// The definition of a custom resource.
    fn definition(&mut self, key: &Key) -> Result<&Value, E> {
        let name = resource(key);
        if self.definition.0 != name {
            let definition = self.object(&format!("{DEFINITIONS}{name}"))?;
            self.definition = (name, definition);
        }
        Ok(&self.definition.1)
    }
}

/// The kind as a command names it: `deployments` or `widgets.example.com`.
///
/// The latter is the name of its definition, too.
pub fn resource(key: &Key) -> String {
    match key.group {
        Some(group) => format!("{}.{group}", key.plural),
        None => key.plural.to_owned(),
    }
}

/// Whether a text begins like the name of a volume or a resource. Then no program takes it for an option.
pub fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
}

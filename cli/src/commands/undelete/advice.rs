//! What `undelete` says on standard error. Each command is alone on its line, so that it can be pasted.

use std::collections::{BTreeMap, BTreeSet};

use etcd_backup_core::backup::Source;
use etcd_backup_core::command::Command;
use etcd_backup_core::text::{count, short_list, shown};
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::object::{Unreadable, missing_fields_note};
use etcd_backup_kubernetes::selection::Selection;
use etcd_backup_kubernetes::undelete::{Found, Offer, Reason, is_name, needs_service, resource};
use etcd_data::database::Position;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use super::Arguments;
use crate::source::{Reader, State};

/// How many names of each kind the text lists.
const NAMES_MAX: usize = 10;

pub struct Advice<'a, 'r> {
    pub arguments: &'a Arguments,
    pub selection: &'a Selection,
    pub reader: &'a Reader<'r>,
    pub state: &'a State,
    pub found: &'a Found<'a, Position>,
    pub deleted_at: &'a BTreeMap<u64, Timestamp>,
}

impl Advice<'_, '_> {
    pub fn text(&self) -> String {
        let parts = [
            self.objects(),
            self.left_out(),
            self.namespace(),
            self.definitions(),
            self.volumes(),
            self.overwritten(),
        ];
        let parts = parts.iter().filter(|lines| !lines.is_empty());
        parts.map(|lines| lines.join("\n")).join("\n\n")
    }

    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let newer = self.offers().filter(|offer| offer.unknown_fields > 0);
        let newer = newer.map(|offer| {
            (
                &offer.key,
                &offer.kind,
                missing_fields_note(offer.unknown_fields),
            )
        });
        warnings.extend(self.grouped(newer));
        let balancers = self.offers().filter(|offer| offer.is_load_balancer);
        let note = "a Service of the type LoadBalancer gets a new address";
        warnings
            .extend(self.grouped(balancers.map(|offer| (&offer.key, &offer.kind, note.into()))));
        let webhooks = self.offers().filter(|offer| needs_service(&offer.kind));
        let note =
            "create it only when the service behind it runs; until then, it blocks other objects";
        warnings.extend(self.grouped(webhooks.map(|offer| (&offer.key, &offer.kind, note.into()))));
        warnings
    }

    fn offers(&self) -> impl Iterator<Item = &Offer<'_, Position>> + Clone {
        self.found.offers.iter()
    }

    fn objects(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "{} can be created again, from {}.",
            count(self.found.offers.len(), "object"),
            self.state.name
        )];
        let offers = self.offers().map(|offer| {
            let deleted_at = self.deleted_at.get(&offer.position.revision);
            let note = deleted_at.map(|at| format!("as before the deletion at about {at}"));
            (&offer.key, &offer.kind, note.unwrap_or_default())
        });
        lines.extend(self.grouped(offers).map(|line| format!("  {line}")));
        let offers = self.offers().map(|offer| (&offer.key, &offer.kind));
        let left_out = self
            .found
            .left_out
            .iter()
            .map(|object| (&object.key, &object.kind));
        let all = offers.chain(left_out).chain(
            self.found
                .later
                .iter()
                .map(|offer| (&offer.key, &offer.kind)),
        );
        for asked in self.selection.asked() {
            if !all.clone().any(|(key, kind)| asked.matches(key, kind)) {
                lines.push(format!("There is no {}.", shown(&asked.to_string())));
            }
        }
        let of = &self.arguments.of;
        if let Some(backup) = &self.state.backup
            && self.offers().all(|offer| offer.kind == "Namespace")
        {
            let earlier = backup.base().at - SignedDuration::from_secs(1);
            lines.push(format!(
                "To find objects that were deleted earlier, add --at {earlier}"
            ));
        } else if !self.deleted_at.is_empty() && !self.selection.has_names() {
            lines.push("To find objects that were deleted earlier, name them, or add --at.".into());
        } else if self.deleted_at.is_empty()
            && self.state.backup.is_some()
            && of.at.is_none()
            && of.backup.is_none()
        {
            lines.push("If they were deleted after the newest snapshot, take another one with the command backup, and try again. Then you also get their last changes.".into());
        }
        lines
    }

    fn left_out(&self) -> Vec<String> {
        let objects = self.found.left_out.iter();
        let objects = objects.map(|object| (&object.key, &object.kind, object.reason.to_string()));
        let mut lines = under(
            "Left out:",
            self.grouped(objects).map(|line| format!("  {line}")),
        );
        if self
            .found
            .left_out
            .iter()
            .any(|one| matches!(one.reason, Reason::Unreadable(Unreadable::Encrypted)))
        {
            lines.push("\nOnly the API server can decrypt objects. Create them anew, or restore the whole cluster with restore --at.".into());
        }
        lines
    }

    /// Kinds were named, so the objects come without their namespace, or a namespace without its objects.
    fn namespace(&self) -> Vec<String> {
        let has_namespace = self.offers().any(|offer| offer.kind == "Namespace");
        let has_contents = self.offers().any(|offer| offer.key.namespace.is_some());
        match &self.selection.namespace {
            Some(name) if has_contents && !has_namespace && self.selection.has_kinds() => under(
                "If the namespace no longer exists, create it first:",
                [Command::new("kubectl create namespace").arg(name)],
            ),
            None if has_namespace && !has_contents => {
                vec!["For a namespace with its objects, name it with -n, and name no kind.".into()]
            }
            _ => Vec::new(),
        }
    }

    /// The API server only accepts custom resources some time after their definition, so they need a second command.
    fn definitions(&self) -> Vec<String> {
        let offered = self.offers().filter(|offer| offer.has_objects);
        let offered = names(offered.map(|offer| offer.key.name.to_owned()));
        let custom = self.offers().filter(|offer| offer.has_definition);
        let is_deleted =
            |offer: &Offer<Position>| self.deleted_at.contains_key(&offer.position.revision);
        let may_lack_definitions = self.selection.has_kinds() || custom.clone().any(is_deleted);
        let needed = names(custom.map(|offer| resource(&offer.key)));
        let crds =
            |names: &BTreeSet<String>| names.iter().map(|name| format!("crd/{name}")).collect_vec();
        let wait =
            |names| Command::new("kubectl wait").list("--for=condition=established", crds(names));
        let create = |objects| self.undelete(objects).words("| kubectl create -f -");
        if !offered.is_empty() {
            let objects = if self.found.later.is_empty() {
                vec![offered.iter().join(",")]
            } else {
                self.naming(self.found.later.iter())
            };
            under(
                "After you have created the definitions, this brings back their objects:",
                [wait(&offered), create(objects)],
            )
        } else if !needed.is_empty() && may_lack_definitions {
            under(
                "If the definitions were deleted too, they must come first:",
                [create(crds(&needed)), wait(&needed), create(self.asked())],
            )
        } else {
            Vec::new()
        }
    }

    fn volumes(&self) -> Vec<String> {
        let claims = self
            .offers()
            .filter_map(|offer| Some((&offer.key, offer.volume.as_ref()?)));
        let line = |(key, volume)| format!("  {}", shown(&format!("{}: {volume}", self.name(key))));
        let mut lines = under("Volumes of the claims:", claims.clone().map(line));
        let kept = claims.filter(|(_, volume)| !volume.is_deleted_with_claim());
        // A volume that is created again has no old claim.
        let created = self
            .offers()
            .filter(|offer| offer.kind == "PersistentVolume");
        let created: BTreeSet<&str> = created.map(|offer| offer.key.name).collect();
        let kept = kept.map(|(_, volume)| volume.name.as_str());
        let kept = kept.filter(|name| !created.contains(name)).collect_vec();
        if !kept.is_empty() {
            // A claim that is in use would lose its volume. So the patch begins with a test that the claim was deleted.
            let patch = Command::new("kubectl patch")
                .list("pv", kept)
                .words(concat!(
                    r#"--type json -p '[{"op":"test","path":"/status/phase","value":"Released"},"#,
                    r#"{"op":"remove","path":"/spec/claimRef/uid"},"#,
                    r#"{"op":"remove","path":"/spec/claimRef/resourceVersion"}]'"#,
                ));
            let what = "After you have created the claims, give them their volumes back. This refuses volumes that are in use:";
            lines.extend(under(what, [patch]));
        }
        lines
    }

    /// These commands name no volume and no claim, because a PersistentVolume that is replaced loses its claim.
    fn overwritten(&self) -> Vec<String> {
        let offers = self
            .offers()
            .filter(|offer| !offer.kind.starts_with("PersistentVolume"));
        let objects = match offers.clone().count() {
            0 => return Vec::new(),
            count if count == self.found.offers.len() => self.asked(),
            _ => self.naming(offers),
        };
        let verbs = ["| kubectl diff -f -", "| kubectl replace -f -"];
        under(
            "If objects were overwritten and not deleted, compare and replace them. Name only those, because they lose their \
             owners.\nThey also lose what was added since, which the comparison doesn't show:",
            verbs.map(|verb| self.undelete(objects.clone()).words(verb)),
        )
    }

    /// The arguments for what the person has asked for.
    fn asked(&self) -> Vec<String> {
        let which = &self.arguments.which;
        which.kinds.iter().chain(&which.names).cloned().collect()
    }

    /// The arguments for some of these objects. They only have names if the person has given names.
    fn naming<'a>(&self, offers: impl Iterator<Item = &'a Offer<'a, Position>>) -> Vec<String> {
        if self.selection.has_names() {
            let objects = offers.map(|Offer { key, .. }| format!("{}/{}", resource(key), key.name));
            Vec::from_iter(names(objects))
        } else {
            vec![
                names(offers.map(|offer| resource(&offer.key)))
                    .iter()
                    .join(","),
            ]
        }
    }

    /// The command that prints these objects from the same backup. A replay has no id, so the same search finds it again.
    fn undelete(&self, objects: Vec<String>) -> Command {
        let backup = self.state.backup.as_ref();
        let stored = backup.filter(|backup| !matches!(backup.source, Source::Replay { .. }));
        let at = self.arguments.of.at.filter(|_| stored.is_none());
        let command = Command::new("etcd-backup undelete").arg(&self.arguments.of.source);
        let command = objects
            .into_iter()
            .fold(command, Command::arg)
            .optional("-n", self.selection.namespace.as_ref())
            .flag("--secrets", self.arguments.secrets)
            .optional("--at", at.as_ref())
            .optional("--backup", stored.map(|backup| &backup.id));
        self.reader.with_place(command)
    }

    /// A line for each kind and note, with the names of the objects.
    fn grouped<'a>(
        &self,
        objects: impl Iterator<Item = (&'a Key<'a>, &'a String, String)>,
    ) -> impl Iterator<Item = String> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (key, kind, note) in objects {
            groups.entry((kind, note)).or_default().push(key);
        }
        groups.into_iter().map(|((kind, note), keys)| {
            let names = short_list(
                keys.into_iter().map(|key| shown(&self.name(key))),
                NAMES_MAX,
            );
            let note = if note.is_empty() {
                note
            } else {
                format!(" ({})", shown(&note))
            };
            format!("{}: {names}{note}", shown(kind))
        })
    }

    /// With the namespace, unless the person has named it.
    fn name(&self, key: &Key) -> String {
        match key.namespace.filter(|_| self.selection.namespace.is_none()) {
            Some(namespace) => format!("{namespace}/{}", key.name),
            None => key.name.to_owned(),
        }
    }
}

/// Those arguments from a database that no program takes for an option.
fn names(names: impl Iterator<Item = String>) -> BTreeSet<String> {
    names.filter(|name| is_name(name)).collect()
}

/// Lines with their heading. Without lines, there is no heading.
fn under(heading: &str, lines: impl IntoIterator<Item: ToString>) -> Vec<String> {
    let mut lines = lines.into_iter().map(|line| line.to_string()).collect_vec();
    if !lines.is_empty() {
        lines.insert(0, heading.to_owned());
    }
    lines
}

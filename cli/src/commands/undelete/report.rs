//! What `undelete` says on standard error. Each command is alone on its line, so that it can be pasted.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use etcd_backup_core::advice::Advice;
use etcd_backup_core::backup::BackupSource;
use etcd_backup_core::format::{count, sanitize, short_list};
use etcd_backup_core::shell::{Shell, ShellCommand};
use etcd_backup_kubernetes::key::Key;
use etcd_backup_kubernetes::object::{Unreadable, missing_fields_note};
use etcd_backup_kubernetes::selection::Selection;
use etcd_backup_kubernetes::undelete::{
    Found, HELM, LeftOutReason, Offer, definition_key, is_name, namespace_key, needs_service, resource,
};
use itertools::Itertools;

use super::objects::{AtEnd, ObjectOrigin, Objects, Place};
use crate::args::ObjectArgs;
use crate::reader::Cluster;
use crate::span::{covered, late_start};

/// How many names of each kind the text lists.
pub const NAMES_MAX: usize = 10;
const NEW_ADDRESS: &str = "a Service of the type LoadBalancer gets a new address";
const BLOCKS: &str = "create it only when the service behind it runs; until then, it blocks other objects";

pub struct Report<'a> {
    pub arguments: &'a ObjectArgs,
    pub selection: &'a Selection,
    /// `None` for a file.
    pub shell: Option<Shell>,
    /// `None` for one state.
    pub cluster: Option<&'a Cluster<'a>>,
    pub objects: &'a Objects,
    pub found: &'a Found<'a, Place>,
}

impl Report<'_> {
    /// What is urgent, and how many objects are printed from which time.
    pub fn headline(&self) -> String {
        let number = count(self.found.offers.len(), "object");
        let counted = match &self.objects.origin {
            ObjectOrigin::State(state) => format!("{number} can be created again, from {}.", state.name),
            ObjectOrigin::Span(deletions) => {
                let timeline = &deletions.timeline;
                let first = format!("{number} can be created again, of those deleted {}.", covered(timeline));
                [first].into_iter().chain(self.cluster.and_then(|cluster| late_start(timeline, cluster))).join(" ")
            }
        };
        self.disks_to_save().into_iter().chain([counted]).join("\n")
    }

    /// `is_on_terminal` says whether the objects were only shown, and not passed on.
    pub fn text(&self, is_on_terminal: bool) -> String {
        let create = is_on_terminal && !self.found.offers.is_empty();
        let create = create.then(|| self.create(self.arguments.which.words()));
        let special = [self.apply(), self.definitions(), self.volumes(), self.overwritten()];
        let releases = self.releases();
        let has_special = special.iter().chain([&releases]).any(|lines| !lines.is_empty());
        let topic = has_special.then(|| vec![Advice::default().topic("undo-a-deletion").to_string()]);
        let parts = [
            [self.offered(), self.restores(), self.left_to_kubernetes(), self.in_the_way(), self.left_out()].concat(),
            releases,
            self.not_yet_deleted(),
            self.begin_earlier(),
            self.other_versions(),
            self.namespace(),
            under("Nothing has been created yet. To create the objects:", create),
        ];
        parts
            .into_iter()
            .chain(special)
            .chain(topic)
            .filter(|lines| !lines.is_empty())
            .map(|lines| lines.join("\n"))
            .join("\n\n")
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let notes = self.offers().flat_map(|offer| {
            let notes = [
                (offer.unknown_fields > 0).then(|| missing_fields_note(offer.unknown_fields)),
                offer.remark.clone(),
                offer.is_load_balancer.then(|| NEW_ADDRESS.to_owned()),
                needs_service(&offer.kind).then(|| BLOCKS.to_owned()),
            ];
            notes.into_iter().flatten().map(|note| (&offer.key, &offer.kind, note))
        });
        self.grouped(notes)
    }

    /// This comes first, because a disk is gone as soon as its pod ends.
    pub fn disks_to_save(&self) -> Vec<String> {
        let mut disks = self.found.disks_to_save.iter().map(|(key, volume)| (self.name(key), volume)).collect_vec();
        for namespace in self.objects.deletions().into_iter().flat_map(|deletions| &deletions.terminating) {
            let prefix =
                if self.selection.namespace.is_some() { String::new() } else { format!("{}/", namespace.name) };
            disks.extend(namespace.disks_to_save.iter().map(|(claim, volume)| (format!("{prefix}{claim}"), volume)));
        }
        let disks = disks.into_iter().unique_by(|(_, volume)| &volume.name).collect_vec();
        if disks.is_empty() {
            return Vec::new();
        }
        let claims = disks.iter().map(|(claim, volume)| sanitize(&format!("{claim} ({})", volume.disk)));
        let what = format!(
            "These claims are being deleted, but were still bound at the time of this data: {}. Kubernetes deletes \
             their disks when their pods end. To keep the disks, set the reclaim policy Retain now:",
            short_list(claims, NAMES_MAX)
        );
        let patch = ShellCommand::new("kubectl patch").list("pv", disks.iter().map(|(_, volume)| &volume.name));
        under(&what, [patch.words(r#"-p '{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}'"#)])
    }

    fn offers(&self) -> impl Iterator<Item = &Offer<'_, Place>> + Clone {
        self.found.offers.iter()
    }

    /// The objects, and the kinds that the person has named in vain.
    fn offered(&self) -> Vec<String> {
        let found = self.found;
        let offers = self.offers().chain(&found.later).map(|one| (&one.key, &one.kind));
        let all = offers.chain(found.left_out.iter().map(|one| (&one.key, &one.kind)));
        let lacking =
            self.selection.asked().iter().filter(|one| !all.clone().any(|(key, kind)| one.matches(key, kind)));
        let lacking = lacking.map(|asked| format!("There is no {} to print.", sanitize(&asked.to_string())));
        if self.objects.deletions().is_some() {
            return self.deleted_when().into_iter().chain(lacking).collect();
        }
        let offers = self.offers().map(|one| (&one.key, &one.kind, String::new()));
        self.grouped(offers).map(|line| format!("  {line}")).chain(lacking).collect()
    }

    /// The line about the objects that `history` may show, and that nobody needs to create.
    pub fn left_to_kubernetes(&self) -> Vec<String> {
        let found = self.found;
        let names = |objects: &[(Key, String)]| {
            short_list(objects.iter().map(|(key, kind)| self.kind_and_name(key, kind)), NAMES_MAX)
        };
        let managed = "what controllers manage, such as pods";
        let mut sentences = Vec::new();
        if !found.built_in.is_empty() {
            sentences.push(format!("Kubernetes itself brings back {}, and {managed}.", names(&found.built_in)));
        } else if found.has_recreated {
            sentences.push(format!("Kubernetes itself brings back {managed}."));
        }
        if !found.written_by_cluster.is_empty() && (self.objects.deletions().is_some() || self.selection.has_kinds()) {
            sentences.push(format!("Only Kubernetes writes {}.", names(&found.written_by_cluster)));
        }
        Vec::from_iter((!sentences.is_empty()).then(|| sentences.join(" ")))
    }

    pub fn left_out(&self) -> Vec<String> {
        let objects = self.found.left_out.iter();
        let notes = objects.clone().map(|one| match (&one.reason, self.objects.deletions()) {
            (LeftOutReason::BeingDeleted, Some(_)) => (&one.key, &one.kind, "was being deleted already".to_owned()),
            (reason, _) => (&one.key, &one.kind, reason.to_string()),
        });
        let mut lines = under("Left out:", self.grouped(notes).map(|line| format!("  {line}")));
        let mut reasons = objects.map(|one| &one.reason);
        if reasons.any(|reason| matches!(reason, LeftOutReason::Unreadable(Unreadable::Encrypted))) {
            lines.push("etcd-backup doesn't decrypt objects. Create them again, or use restore --at.".into());
        }
        lines
    }

    /// Kinds were named, so the objects come without their namespace, or a namespace without its objects.
    fn namespace(&self) -> Vec<String> {
        let has_namespace = self.offers().any(|offer| offer.kind == "Namespace");
        let has_contents = self.offers().any(|offer| offer.key.namespace.is_some());
        match &self.selection.namespace {
            Some(name) if has_contents && !has_namespace && self.may_be_gone(&namespace_key(name)) => under(
                "If the namespace no longer exists, create it first:",
                [ShellCommand::new("kubectl create namespace").arg(name)],
            ),
            None if has_namespace && !has_contents && self.selection.has_kinds() => {
                vec!["For a namespace with its objects, name it with -n, and name no kind.".into()]
            }
            _ => Vec::new(),
        }
    }

    /// Whether a namespace or a definition may be missing in the cluster. One state doesn't show that.
    fn may_be_gone(&self, key: &[u8]) -> bool {
        self.objects.at_end(key).map_or(self.selection.has_kinds(), |at_end| at_end != AtEnd::Exists)
    }

    /// Only Helm brings back all objects of a release, together with its own record of them.
    fn releases(&self) -> Vec<String> {
        let is_span = self.objects.deletions().is_some();
        let offers = self.offers().filter(|offer| offer.release.as_ref().is_some_and(|one| one.is_left || !is_span));
        let releases = BTreeSet::from_iter(offers.clone().filter_map(|offer| offer.release.as_deref()));
        let commands = releases.iter().take(NAMES_MAX).map(|release| {
            match release.deployed.filter(|_| !is_span) {
                Some(revision) => ShellCommand::new("helm rollback").arg(&release.name).arg(revision),
                None => ShellCommand::new("helm history").arg(&release.name),
            }
            .option("--namespace", &release.namespace)
        });
        let objects = short_list(offers.clone().map(|offer| self.kind_and_name(&offer.key, &offer.kind)), NAMES_MAX);
        let has_claim = offers.clone().any(|offer| offer.kind == "PersistentVolumeClaim");
        let what = [
            &*format!("These objects belong to a Helm release: {objects}."),
            if has_claim {
                "First create each deleted claim with the commands below, or Helm gives it an empty disk."
            } else {
                ""
            },
            "If the release still exists, use helm rollback with the revision from before the mistake. If Helm reports a \
             conflict with a change by hand, add --force-conflicts:",
        ];
        under(&what.iter().filter(|part| !part.is_empty()).join(" "), commands)
    }

    /// `kubectl create` would own all fields, so that the next deployment by that program has conflicts.
    fn apply(&self) -> Vec<String> {
        let Ok(manager) = self.offers().flat_map(|offer| &offer.applied_by).all_equal_value() else {
            return Vec::new();
        };
        let what = "Objects were applied on the server's side. If you create them, the next deployment has conflicts. \
                    This avoids that:";
        under(what, [self.with_labels(self.arguments.which.words()).pipe(apply_as(manager))])
    }

    /// The API server only accepts custom resources some time after their definition, so they need a second command.
    fn definitions(&self) -> Vec<String> {
        let offered = self.offers().filter(|offer| offer.has_objects);
        let offered = names(offered.map(|offer| offer.key.name.to_owned()));
        let custom = self.offers().filter(|one| one.has_definition && self.may_be_gone(&definition_key(&one.key)));
        let needed = names(custom.map(|offer| resource(&offer.key)));
        let crds = |names: &BTreeSet<String>| names.iter().map(|name| format!("crd/{name}")).collect_vec();
        let wait = |names| ShellCommand::new("kubectl wait").list("--for=condition=established", crds(names));
        if !offered.is_empty() {
            let create = if self.found.later.is_empty() {
                self.create_all(vec![offered.iter().join(",")])
            } else {
                self.create(self.naming(self.found.later.iter()))
            };
            under("After you have created the definitions, this brings back their objects:", [wait(&offered), create])
        } else if !needed.is_empty() {
            let first = crds(&needed);
            let then = self.arguments.which.words();
            under(
                "If the definitions were deleted too, they must come first:",
                [self.create_all(first), wait(&needed), self.create(then)],
            )
        } else {
            Vec::new()
        }
    }

    fn volumes(&self) -> Vec<String> {
        let claims = self.offers().filter_map(|offer| Some((&offer.key, offer.volume.as_ref()?)));
        let line = |(key, volume)| format!("  {}", sanitize(&format!("{}: {volume}", self.name(key))));
        let mut lines = under("Volumes of the claims:", claims.clone().map(line));
        let kept = claims.filter(|(_, volume)| !volume.is_deleted_with_claim());
        // A volume that is created again has no old claim.
        let created: BTreeSet<&str> =
            self.offers().filter(|one| one.kind == "PersistentVolume").map(|offer| offer.key.name).collect();
        let kept = kept.map(|(_, volume)| volume.name.as_str()).filter(|name| !created.contains(name)).collect_vec();
        if !kept.is_empty() {
            // A claim that is in use would lose its volume. So the patch begins with a test that the claim was deleted.
            let patch = ShellCommand::new("kubectl patch").list("pv", kept).words(concat!(
                r#"--type json -p '[{"op":"test","path":"/status/phase","value":"Released"},"#,
                r#"{"op":"remove","path":"/spec/claimRef/uid"},"#,
                r#"{"op":"remove","path":"/spec/claimRef/resourceVersion"}]'"#,
            ));
            let what = "After you have created the claims, give them their volumes back. This refuses volumes \
                        that are in use:";
            lines.extend(under(what, [patch]));
        }
        lines
    }

    /// The commands for objects that exist.
    fn overwritten(&self) -> Vec<String> {
        // After `kubectl replace`, the next upgrade by Helm 4 would have conflicts.
        let commands = |objects: Vec<String>, is_of_helm: bool| {
            let replace = ShellCommand::new("kubectl replace -f -");
            let put_back = if is_of_helm { apply_as(HELM).words("--force-conflicts") } else { replace };
            [ShellCommand::new("kubectl diff -f -"), put_back].map(|verb| self.with_labels(objects.clone()).pipe(verb))
        };
        let is_of_helm = |offer: &Offer<Place>| offer.applied_by.iter().any(|manager| manager == HELM);
        if self.objects.deletions().is_some() {
            let listed = self.listed();
            let existing: HashSet<_> =
                listed.iter().filter(|one| one.at_end == AtEnd::Exists).map(|one| one.key).collect();
            let offers = self.offers().filter(|one| existing.contains(&one.key) && is_replaceable(one));
            let objects =
                Vec::from_iter(names(offers.clone().map(|one| format!("{}/{}", resource(&one.key), one.key.name))));
            let commands = (!objects.is_empty()).then(|| commands(objects, offers.clone().any(is_of_helm)));
            let what = "Some objects exist again. To compare them with their deleted versions, and to put \
                those versions back:";
            return under(what, commands.into_iter().flatten());
        }
        let offers = self.offers().filter(|one| is_replaceable(one));
        let objects = match offers.clone().count() {
            0 => return Vec::new(),
            count if count == self.found.offers.len() => self.arguments.which.words(),
            _ => self.naming(offers.clone()),
        };
        let is_of_helm = offers.clone().any(is_of_helm);
        let effect = if is_of_helm {
            "They keep the fields that others have added"
        } else {
            "They lose their owners, and all that was added"
        };
        let what = format!("To compare and replace objects that were overwritten, name only those. {effect} since:");
        under(&what, commands(objects, is_of_helm))
    }

    /// The arguments for some of these objects. They only have names if the person has given names.
    fn naming<'a>(&self, offers: impl Iterator<Item = &'a Offer<'a, Place>>) -> Vec<String> {
        if self.selection.has_names() {
            let objects = offers.map(|Offer { key, .. }| format!("{}/{}", resource(key), key.name));
            Vec::from_iter(names(objects))
        } else {
            let kinds = names(offers.map(|offer| resource(&offer.key)));
            vec![kinds.iter().join(",")]
        }
    }

    fn create(&self, objects: Vec<String>) -> ShellCommand {
        self.with_labels(objects).words("| kubectl create -f -")
    }

    /// For other objects than those that the person has selected by their labels.
    fn create_all(&self, objects: Vec<String>) -> ShellCommand {
        self.undelete(objects).words("| kubectl create -f -")
    }

    fn with_labels(&self, objects: Vec<String>) -> ShellCommand {
        self.undelete(objects).optional("-l", self.selection.labels.as_ref())
    }

    /// The command that prints these objects from the same time, or from the same backup. A replay has no id.
    fn undelete(&self, objects: Vec<String>) -> ShellCommand {
        let command = ShellCommand::new("etcd-backup undelete").arg(&self.arguments.of.source);
        let command = objects
            .into_iter()
            .fold(command, ShellCommand::arg)
            .optional("-n", self.selection.namespace.as_ref())
            .flag("--secrets", self.arguments.secrets);
        self.with_place(match &self.objects.origin {
            ObjectOrigin::Span(deletions) => {
                command.option("--since", deletions.timeline.from).option("--until", deletions.timeline.to)
            }
            ObjectOrigin::State(state) => match &state.backup {
                Some(backup) if !matches!(backup.source, BackupSource::Replay { .. }) => {
                    command.option("--backup", &backup.id)
                }
                _ => command.optional("--at", self.arguments.of.moment.at),
            },
        })
    }

    pub fn with_place(&self, command: ShellCommand) -> ShellCommand {
        match &self.shell {
            Some(shell) => shell.with_place(command),
            None => command,
        }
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
            let names = keys.into_iter().map(|key| sanitize(&self.name(key)));
            let line = format!("{}: {}", sanitize(kind), short_list(names, NAMES_MAX));
            match note.as_str() {
                "" => line,
                note => format!("{line} ({})", sanitize(note)),
            }
        })
    }

    pub fn kind_and_name(&self, key: &Key, kind: &str) -> String {
        sanitize(&format!("{kind} {}", self.name(key)))
    }

    /// With the namespace, unless the person has named it.
    pub fn name(&self, key: &Key) -> String {
        match key.namespace {
            Some(namespace) if self.selection.namespace.is_none() => format!("{namespace}/{}", key.name),
            _ => key.name.to_owned(),
        }
    }
}

fn apply_as(manager: &str) -> ShellCommand {
    ShellCommand::new("kubectl apply --server-side --field-manager=").joined(manager).words("-f -")
}

/// A PersistentVolume that is replaced loses its claim, and a bound claim can't be changed.
fn is_replaceable(offer: &Offer<Place>) -> bool {
    !offer.kind.starts_with("PersistentVolume")
}

/// Those arguments from a database that no program takes for an option.
fn names(names: impl Iterator<Item = String>) -> BTreeSet<String> {
    names.filter(|name| is_name(name)).collect()
}

/// Lines with their heading. Without lines, there is no heading.
pub fn under(heading: &str, lines: impl IntoIterator<Item: ToString>) -> Vec<String> {
    let mut lines = lines.into_iter().map(|line| line.to_string()).collect_vec();
    if !lines.is_empty() {
        lines.insert(0, heading.to_owned());
    }
    lines
}

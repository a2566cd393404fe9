//! The answer: the objects, and how to create them.

use std::collections::BTreeMap;
use std::hash::Hash;

use etcd_backup_core::bail;
use etcd_backup_core::error::Error;
use etcd_backup_core::ids::{BackupId, ClusterName};
use etcd_backup_core::text::{list, short_list};
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;

use crate::claimed_volume::release_command;
use crate::objects::{BYTES_MAX, LeftOut, json_bytes, needs_service, select};
use crate::stored::Object;
use crate::{Event, Objects};

/// How many names the text lists for each kind. The answer's other fields have all names.
const NAMES_MAX: usize = 10;

/// The objects of a namespace, ready to be created.
#[derive(Debug, Serialize)]
pub struct Answer {
    cluster: ClusterName,
    /// `None` for all namespaces.
    namespace: Option<String>,
    backup: UsedBackup,
    /// etcd's revision in this backup.
    revision: u64,
    objects: Vec<Object>,
    left_out: Vec<LeftOut>,
    pub(crate) text: String,
}

/// The backup that has the objects.
#[derive(Debug, Serialize)]
struct UsedBackup {
    id: BackupId,
    at: Timestamp,
}

impl Answer {
    /// Selects the objects that the event asks for.
    ///
    /// # Errors
    ///
    /// `AnswerTooLarge` if the names of the objects alone are too long.
    pub(crate) fn new(event: &Event, found: &Objects) -> Result<Self, Error> {
        let (objects, left_out) = select(event, &found.values);
        // Names must not be logged.
        let kinds = count(objects.iter().map(|object| &object.kind));
        tracing::info!(backup = %found.id, kinds, left_out = left_out.len(), "objects found");
        let mut answer = Self {
            cluster: event.cluster.clone(),
            namespace: event.namespace.clone(),
            backup: UsedBackup {
                id: found.id.clone(),
                at: found.at,
            },
            revision: found.revision,
            objects,
            left_out,
            text: String::new(),
        };
        answer.text = answer.describe(&event.kinds);
        let bytes = json_bytes(&answer);
        if bytes > BYTES_MAX {
            bail!(
                AnswerTooLarge,
                "The names of the objects alone take {} KiB, but Lambda allows only answers of {} KiB. Ask for some of them \
                 with the fields kinds or names. There are: {}",
                bytes.div_ceil(1024),
                BYTES_MAX / 1024,
                count(answer.left_out.iter().map(|object| &object.kind))
            );
        }
        Ok(answer)
    }

    fn describe(&self, asked: &[String]) -> String {
        let place = match self.namespace.as_deref() {
            None => "of all namespaces".to_owned(),
            Some("") => "without a namespace".to_owned(),
            Some(namespace) => format!("of the namespace {namespace}"),
        };
        let (count, cluster, at) = (self.objects.len(), &self.cluster, self.backup.at);
        let mut text = format!(
            "{count} objects {place} can be created again, as they were in {cluster} at {at}.\n"
        );
        let objects = self.objects.iter();
        for (kind, names) in grouped(objects.map(|object| (&object.kind, &*object.name))) {
            text += &format!("  {kind}: {names}\n");
        }
        if self
            .objects
            .iter()
            .all(|object| object.path == "/api/v1/namespaces")
        {
            text += &format!(
                "To find objects that were deleted before that time, add \"at\":\"{}\" to the event.\n",
                at - SignedDuration::from_secs(1)
            );
        }
        let objects = self.objects.iter().map(|object| &object.kind);
        let left_out = self.left_out.iter().map(|object| &object.kind);
        let found: Vec<&String> = objects.chain(left_out).collect();
        for kind in asked {
            if !found.iter().any(|found| found.eq_ignore_ascii_case(kind)) {
                text += &format!("There is no {kind}.\n");
            }
        }
        if !self.left_out.is_empty() {
            text += "Left out:\n";
        }
        let left_out = self.left_out.iter();
        for ((kind, reason), names) in
            grouped(left_out.map(|object| ((&object.kind, &*object.reason), &*object.name)))
        {
            text += &format!("  {kind}: {names} ({reason})\n");
        }
        let claims: Vec<_> = self
            .objects
            .iter()
            .filter_map(|object| Some((&*object.name, object.volume.as_ref()?)))
            .collect();
        if !claims.is_empty() {
            text += "Volumes of the claims:\n";
        }
        for (claim, volume) in &claims {
            text += &format!("  {claim}: {volume}\n");
        }
        if !self.objects.is_empty() {
            text += &self.commands();
            text += &release_command(claims.into_iter().map(|(_, volume)| volume));
        }
        text
    }

    fn commands(&self) -> String {
        let begins_with_namespace = self
            .objects
            .first()
            .is_some_and(|first| first.kind == "Namespace");
        let (first, others) = match self.namespace.as_deref().unwrap_or_default() {
            "" => (String::new(), ".objects[]"),
            _ if begins_with_namespace => (
                "Create the namespace first:\nsend '.objects[0]'\n".to_owned(),
                ".objects[1:][]",
            ),
            name => (
                format!(
                    "If the namespace no longer exists, create it first:\nkubectl create namespace {name}\n"
                ),
                ".objects[]",
            ),
        };
        let (mut now, mut later) = (others.to_owned(), String::new());
        if self
            .objects
            .iter()
            .any(|object| needs_service(&object.kind))
        {
            let webhooks =
                format!(r#"{others} | select(.kind | test("WebhookConfiguration$|^APIService$")"#);
            now = format!("{webhooks} | not)");
            later = format!(
                "Create the webhooks and APIServices only when the services behind them run. Until then, they block other objects:\n\
                 send '{webhooks})' | {RESULTS}\n"
            );
        }
        // A PersistentVolume that is replaced loses its claim. Custom resources need their current version, which kubectl adds.
        let built_in = format!(
            r#"{now} | select(.content_type != "application/json" and (.kind | test("^PersistentVolume") | not))"#
        );
        let mut objects = self.objects.iter();
        let [compare, replace] = if objects.any(|object| object.content_type == "application/json")
        {
            ["diff", "replace"].map(|verb| format!("; {CUSTOM_RESOURCES} | kubectl {verb} -f -"))
        } else {
            Default::default()
        };
        format!(
            r#"
Save this answer as answer.json, run "kubectl proxy" in another terminal, and define:
{SEND}
{first}Review the objects. This creates nothing:
send '{others}' '?dryRun=All' > review.yaml
Create them. Objects that still exist are refused, and aren't changed:
send '{now}' | {RESULTS}
If objects were only overwritten, ask for just these with "names", because replaced objects lose their owners. Compare and replace (this also removes what was added since, which the comparison doesn't show):
send '{built_in}' '?dryRun=All' PUT --fail > review.yaml; kubectl diff -f review.yaml{compare}
send '{built_in}' '' PUT | {RESULTS}{replace}
{later}"#
        )
    }
}

/// Shows only the status of each answer, and the message of each error.
const RESULTS: &str = "awk '/^[^ ]/ {p = /^(# |message:)/} p'";
const CUSTOM_RESOURCES: &str = r#"jq -r '.objects[] | select(.content_type == "application/json").body | @base64d' answer.json"#;
/// Sends objects to the API server. It runs in bash and zsh.
const SEND: &str = r##"send() {
  jq -r "$1 | [.kind, .name, .path, .content_type, .body] | @tsv" answer.json |
    while IFS=$'\t' read -r kind name url type body; do
      printf %s "$body" | base64 -d |
        curl -sS "${@:4}" -X "${3:-POST}" "http://127.0.0.1:8001$url${3:+/$name}$2" --data-binary @- \
          -H "Content-Type: $type" -H 'Accept: application/yaml' -w "\n# %{http_code} $kind $name\n---\n"
    done
}"##;

/// The names that belong to each key, shortened.
fn grouped<'a, K: Ord + Hash>(names: impl Iterator<Item = (K, &'a str)>) -> BTreeMap<K, String> {
    let groups = names.into_group_map().into_iter();
    groups
        .map(|(key, names)| (key, short_list(names, NAMES_MAX)))
        .collect()
}

fn count<'a>(kinds: impl Iterator<Item = &'a String>) -> String {
    let counts = kinds.sorted().dedup_with_count();
    list(counts.map(|(count, kind)| format!("{count} {kind}")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The answer for custom resources with these names and sizes.
    fn answer(event: &serde_json::Value, objects: &[(&str, usize)]) -> Result<Answer, Error> {
        let values = objects.iter().map(|(name, bytes)| {
            let key = format!("/registry/example.com/widgets/shop/{name}");
            let value = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {}, "spec": "x".repeat(*bytes)});
            (key.into_bytes(), value.to_string().into_bytes())
        });
        let found = Objects {
            id: "snap-0".parse().unwrap(),
            at: Timestamp::UNIX_EPOCH,
            revision: 7,
            values: values.collect(),
        };
        Answer::new(&serde_json::from_value(event.clone()).unwrap(), &found)
    }

    #[test]
    fn the_largest_objects_are_left_out_if_the_answer_is_too_large() {
        let sizes = [("small", 10), ("large", 4 << 20), ("medium", 1 << 20)];
        let mut event = json!({"cluster": "k8s.mycompany.tld", "namespace": "shop"});
        let all = answer(&event, &sizes).unwrap();
        assert_eq!(all.objects.len(), 2);
        let [left_out] = &all.left_out[..] else {
            panic!("{:?}", all.left_out)
        };
        assert_eq!(
            (&*left_out.name, &*left_out.reason),
            ("large", "too large: ask for it by name")
        );

        event["names"] = json!(["large"]);
        assert_eq!(answer(&event, &sizes).unwrap().objects.len(), 1);
    }

    #[test]
    fn names_that_are_too_long_are_an_error_with_the_number_of_each_kind() {
        let names: Vec<String> = (0..60_000).map(|number| format!("{number:0100}")).collect();
        let objects: Vec<_> = names.iter().map(|name| (name.as_str(), 10)).collect();
        let event = json!({"cluster": "k8s.mycompany.tld", "namespace": "shop"});
        let error = answer(&event, &objects).unwrap_err();
        assert_eq!(error.name(), "AnswerTooLarge");
        insta::assert_snapshot!(error, @"The names of the objects alone take 9904 KiB, but Lambda allows only answers of 6144 KiB. Ask for some of them with the fields kinds or names. There are: 60000 Widget");
    }

    #[test]
    fn only_the_first_names_of_a_kind_are_listed() {
        let names: Vec<String> = (0..12).map(|number| format!("n{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        assert_eq!(
            short_list(&names, NAMES_MAX),
            "n0, n1, n2, n3, n4, n5, n6, n7, n8, n9 and 2 more"
        );
        assert_eq!(
            short_list(&names[..10], NAMES_MAX),
            "n0, n1, n2, n3, n4, n5, n6, n7, n8, n9"
        );
    }
}

//! The keys under which Kubernetes stores its objects in etcd.
//!
//! Source: Kubernetes, `pkg/kubeapiserver/default_storage_factory_builder.go`.

use std::collections::BTreeSet;
use std::fmt;

use etcd_data::ReadError;
use etcd_data::database::Database;

use crate::object::{KNOWN_KINDS, kind_of};

/// The default of the API server's option `--etcd-prefix`. kops doesn't change it.
pub const PREFIX: &str = "/registry/";

/// An object's key in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Key<'a> {
    /// The API group. Only the keys of custom resources, their definitions and APIServices have it.
    pub group: Option<&'a str>,
    /// The name of the resource, for example `deployments`.
    pub plural: &'a str,
    /// `None` if the object has none.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
}

impl<'a> Key<'a> {
    /// Reads `/registry/[<group>/]<plural>/[<namespace>/]<name>`.
    ///
    /// Returns `None` for keys that Kubernetes' API doesn't show.
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let key = str::from_utf8(key).ok()?.strip_prefix(PREFIX)?;
        let mut parts = key.split('/');
        let (group, plural) = match parts.next()? {
            "masterleases" | "peerserverleases" | "ranges" => return None,
            "minions" => (None, "nodes"),
            "controllers" => (None, "replicationcontrollers"),
            "ingress" => (None, "ingresses"),
            "podsecuritypolicy" => (None, "podsecuritypolicies"),
            "services" if parts.next()? == "endpoints" => (None, "endpoints"),
            // A group always has a dot, and the name of a resource never does.
            group if group.contains('.') => (Some(group), parts.next()?),
            plural => (None, plural),
        };
        let (namespace, name) = match (parts.next()?, parts.next(), parts.next()) {
            (name, None, _) => (None, name),
            (namespace, Some(name), None) => (Some(namespace), name),
            _ => return None,
        };
        Some(Self { group, plural, namespace, name })
    }

    /// Whether this is the object `Namespace` with that name.
    pub fn is_namespace(&self, name: &str) -> bool {
        (self.group, self.plural, self.name) == (None, "namespaces", name)
    }

    /// Whether this is a PersistentVolumeClaim.
    pub fn is_claim(&self) -> bool {
        (self.group, self.plural) == (None, "persistentvolumeclaims")
    }

    /// If this is a CustomResourceDefinition, a key without a name of the resource that it defines.
    pub fn defined_resource(&self) -> Option<Self> {
        let is_definition = (self.group, self.plural) == (Some("apiextensions.k8s.io"), "customresourcedefinitions");
        if !is_definition {
            return None;
        }
        let (plural, group) = self.name.split_once('.')?;
        Some(Self { group: Some(group), plural, namespace: None, name: "" })
    }

    /// The kind of the object.
    ///
    /// If it can't be read and isn't built in, this is the name of its resource: `widgets.example.com`.
    pub fn kind(&self, stored: &[u8]) -> String {
        kind_of(stored).unwrap_or_else(|| match (self.group, self.built_in().next()) {
            (Some(group), _) => format!("{}.{group}", self.plural),
            (None, Some((_, kind))) => kind.to_owned(),
            (None, None) => self.plural.to_owned(),
        })
    }

    /// As `kubectl get -o name` prints an object of this kind: `deployment.apps/web`.
    pub fn typed_name(&self, kind: &str) -> String {
        // All kinds of the group `extensions` have moved to others.
        let mut built_in = self.built_in().map(|(group, _)| group).filter(|group| *group != "extensions");
        // The kind of a custom resource that can't be read has the group already.
        let group = self.group.or(built_in.next()).filter(|group| !group.is_empty() && !kind.contains('.'));
        let group = group.map_or_default(|group| format!(".{group}"));
        format!("{}{group}/{}", kind.to_lowercase(), self.name)
    }

    /// Whether the object belongs to this API group.
    pub(crate) fn is_in_group(&self, group: &str) -> bool {
        match self.group {
            Some(own) => own == group,
            None => self.built_in().any(|(own, _)| own == group),
        }
    }

    /// The groups and kinds of Kubernetes itself whose resource has this name.
    fn built_in(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        KNOWN_KINDS.iter().copied().filter(|(_, kind)| is_plural_of(self.plural, kind))
    }
}

/// `shop/web`, or only the name if there is no namespace.
impl fmt::Display for Key<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace {
            Some(namespace) => write!(f, "{namespace}/{}", self.name),
            None => f.write_str(self.name),
        }
    }
}

/// Whether a resource is named after a kind in the usual way. Source: Kubernetes, `meta.UnsafeGuessKindToResource`.
pub(crate) fn is_plural_of(plural: &str, kind: &str) -> bool {
    let endings = [("", ""), ("s", ""), ("es", ""), ("ies", "y")];
    endings.into_iter().any(|(of_plural, of_kind)| {
        let stems = (plural.strip_suffix(of_plural), kind.strip_suffix(of_kind));
        matches!(stems, (Some(one), Some(other)) if one.eq_ignore_ascii_case(other))
    })
}

/// The prefixes that a database has instead of [`PREFIX`], such as OpenShift's `/kubernetes.io/`.
pub fn other_prefixes(database: &Database) -> Result<BTreeSet<String>, ReadError> {
    if database.has_prefix(PREFIX.as_bytes())? {
        return Ok(BTreeSet::new());
    }
    let prefix = |key: &[u8]| {
        let (first, _) = str::from_utf8(key).ok()?.strip_prefix('/')?.split_once('/')?;
        Some(format!("/{first}/"))
    };
    Ok(database.live(&|_| true)?.keys().filter_map(|key| prefix(key)).collect())
}

/// Whether a restore keeps this key.
///
/// The addresses of the old API servers would get traffic, and the new ones write theirs.
pub fn is_restored(key: &[u8]) -> bool {
    !key.starts_with(b"/registry/masterleases/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_of_an_encrypted_object_comes_from_its_key() {
        for (key, expected) in [
            ("secrets/shop/a", Some("Secret shop/a")),
            ("minions/a", Some("Node /a")),
            ("services/specs/shop/a", Some("Service shop/a")),
            ("services/endpoints/shop/a", Some("Endpoints shop/a")),
            ("ingress/shop/a", Some("Ingress shop/a")),
            ("networkpolicies/shop/a", Some("NetworkPolicy shop/a")),
            ("example.com/secrets/a", Some("secrets.example.com /a")),
            ("masterleases/10.0.0.1", None),
            ("pods/shop/a/b", None),
        ] {
            let full = format!("/registry/{key}");
            let read = Key::parse(full.as_bytes()).map(|key| {
                let namespace = key.namespace.unwrap_or_default();
                format!("{} {namespace}/{}", key.kind(b"k8s:enc:"), key.name)
            });
            assert_eq!(read.as_deref(), expected, "{key}");
        }
    }
}

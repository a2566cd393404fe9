//! The keys under which Kubernetes stores its objects in etcd.

/// An object's key in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key<'a> {
    /// The resource's name in a REST path, for example `deployments`.
    pub plural: &'a str,
    /// `None` if the object has none.
    pub namespace: Option<&'a str>,
    pub name: &'a str,
}

impl<'a> Key<'a> {
    /// Reads `/registry/[<group>/]<plural>/[<namespace>/]<name>`.
    ///
    /// Returns `None` for objects that the API server or the nodes write themselves, such as events and leases.
    pub fn parse(key: &'a [u8]) -> Option<Self> {
        let key = std::str::from_utf8(key).ok()?.strip_prefix("/registry/")?;
        let mut parts = key.split('/');
        // Keys of custom resources begin with the API group. A group always has a dot, the name of a resource never
        // does.
        let plural = match parts.next()? {
            "events" | "leases" | "masterleases" | "peerserverleases" | "ranges" => return None,
            "minions" | "csinodes" | "volumeattachments" => return None,
            "ipaddresses" | "servicecidrs" | "certificatesigningrequests" => return None,
            "controllers" => "replicationcontrollers",
            "ingress" => "ingresses",
            "podsecuritypolicy" => "podsecuritypolicies",
            "services" => match parts.next()? {
                "endpoints" => "endpoints",
                _ => "services",
            },
            group if group.contains('.') => parts.next()?,
            plural => plural,
        };
        let (namespace, name) = match (parts.next()?, parts.next(), parts.next()) {
            (name, None, _) => (None, name),
            (namespace, Some(name), None) => (Some(namespace), name),
            _ => return None,
        };
        Some(Self {
            plural,
            namespace,
            name,
        })
    }

    /// Whether this is the object `Namespace` with that name.
    pub fn is_namespace(&self, name: &str) -> bool {
        self.plural == "namespaces" && self.namespace.is_none() && self.name == name
    }

    /// The REST path of this kind in this namespace.
    pub fn path(&self, api_version: &str) -> String {
        let api = if api_version.contains('/') {
            "apis"
        } else {
            "api"
        };
        let namespace = self
            .namespace
            .map(|namespace| format!("/namespaces/{namespace}"))
            .unwrap_or_default();
        format!("/{api}/{api_version}{namespace}/{}", self.plural)
    }
}

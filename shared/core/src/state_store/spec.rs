//! kops's spec of a cluster, and the versions in it.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use serde::{Deserialize, Deserializer};
use serde_saphyr::{Error, alias_limits, budget, options};

use super::S3Prefix;
use crate::cluster::tags::Tags;
use crate::format::sanitize;
use crate::ids::{EtcdClusterName, MemberKey, is_valid_name};

/// The parts of kops's `cluster-completed.spec` that are about etcd. Source: kops, `pkg/apis/kops/v1alpha2/cluster.go`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    /// The URL of the cluster's folder in the state store for which kops wrote the spec.
    #[serde(default, deserialize_with = "non_empty")]
    pub config_base: Option<String>,
    #[serde(default, deserialize_with = "non_empty")]
    key_store: Option<String>,
    #[serde(default, deserialize_with = "non_empty")]
    secret_store: Option<String>,
    /// For example `1.34.3`. It may also be a URL.
    pub kubernetes_version: Option<String>,
    pub etcd_clusters: Vec<EtcdClusterSpec>,
    /// kops adds these tags to all that it creates.
    #[serde(default, deserialize_with = "labels")]
    pub cloud_labels: Tags,
    #[serde(default, deserialize_with = "items")]
    subnets: Vec<SubnetSpec>,
    #[serde(default, deserialize_with = "or_default")]
    encryption_config: bool,
    #[serde(rename = "kubeAPIServer")]
    api_server: Option<ApiServerSpec>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EtcdClusterSpec {
    /// For example `main`.
    pub name: EtcdClusterName,
    pub version: Option<String>,
    #[serde(deserialize_with = "items")]
    pub etcd_members: Vec<MemberSpec>,
    backups: Option<BackupsSpec>,
    manager: Option<ManagerSpec>,
}

/// A member of an etcd cluster in kops's spec.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MemberSpec {
    /// For example `a`.
    pub name: String,
    /// The instance group of its control-plane node.
    #[serde(deserialize_with = "non_empty")]
    pub instance_group: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub encrypted_volume: bool,
    /// The id, ARN or alias of the KMS key.
    #[serde(alias = "kmsKeyID", deserialize_with = "non_empty")]
    pub kms_key_id: Option<String>,
    /// In GiB.
    pub volume_size: Option<i32>,
    /// For example `gp3`.
    #[serde(deserialize_with = "non_empty")]
    pub volume_type: Option<String>,
    /// I/O operations per second.
    #[serde(alias = "volumeIOPS")]
    pub volume_iops: Option<i32>,
    /// In MiB/s.
    pub volume_throughput: Option<i32>,
}

#[derive(Clone, Debug, Deserialize)]
struct SubnetSpec {
    #[serde(default, deserialize_with = "non_empty")]
    zone: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ApiServerSpec {
    #[serde(default, deserialize_with = "non_empty")]
    encryption_provider_config: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct BackupsSpec {
    #[serde(default, deserialize_with = "non_empty")]
    backup_store: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ManagerSpec {
    backup_interval: Option<String>,
    backup_retention_days: Option<u32>,
    #[serde(deserialize_with = "items")]
    env: Vec<Variable>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Variable {
    #[serde(deserialize_with = "or_default")]
    name: String,
    #[serde(deserialize_with = "or_default")]
    value: String,
}

/// For kops, an empty value is an absent one.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(value: D) -> Result<T, D::Error> {
    Option::deserialize(value).map(Option::unwrap_or_default)
}

fn items<'de, D: Deserializer<'de>, T: Deserialize<'de>>(value: D) -> Result<Vec<T>, D::Error> {
    or_default(value).map(|items: Vec<Option<T>>| items.into_iter().flatten().collect())
}

fn non_empty<'de, D: Deserializer<'de>>(value: D) -> Result<Option<String>, D::Error> {
    or_default(value).map(|text: String| (!text.is_empty()).then_some(text))
}

fn labels<'de, D: Deserializer<'de>>(value: D) -> Result<Tags, D::Error> {
    let labels: BTreeMap<String, Option<String>> = or_default(value)?;
    Ok(labels.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect())
}

fn reason(error: &Error) -> String {
    match error.without_snippet() {
        Error::AliasError { error, .. } => reason(error),
        Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. } => {
            "it is too large, or has too many YAML aliases".to_owned()
        }
        Error::IOError { cause } => sanitize(&cause.to_string()),
        error => sanitize(&error.to_string()),
    }
}

impl Spec {
    /// Reads the first document of the file, as kops does.
    ///
    /// # Errors
    ///
    /// The reason has no lines of the file, because other parts of it have secrets.
    pub fn parse(mut yaml: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct File {
            spec: Spec,
        }
        // kops writes some 2,000 nodes, and no alias. The audit reads several specs at a time.
        let options = options! {
            budget: budget! {
                max_events: 100_000,
                max_aliases: 1_000,
                max_anchors: 1_000,
                max_recorded_anchor_events: 20_000,
                max_recorded_anchor_bytes: 1 << 20,
                max_total_scalar_bytes: 4 << 20,
            },
            alias_limits: alias_limits! { max_total_replayed_events: 20_000 },
        };
        let first = serde_saphyr::read_with_options(&mut yaml, options).next().ok_or("it is empty")?;
        let File { spec } = first.map_err(|error| reason(&error))?;
        let is_valid = |etcd: &EtcdClusterSpec| {
            let mut members = etcd.etcd_members.iter();
            is_valid_name(etcd.name.as_str())
                && members.len() <= 15
                && members.all(|member| is_valid_name(&member.name))
        };
        let all = &spec.etcd_clusters;
        if all.len() > 8 || !all.iter().all(is_valid) {
            return Err("it has too many etcd clusters or members, or one with an invalid name".to_owned());
        }
        spec.main().ok_or("it has no etcd cluster main")?;
        Ok(spec)
    }

    /// The Region of its subnets. The zones `us-west-2a` and `us-west-2-lax-1a` are both in `us-west-2`.
    pub fn region(&self) -> Option<String> {
        let zone = self.subnets.iter().find_map(|subnet| subnet.zone.as_ref())?;
        let (name, rest) = zone.split_at(zone.find(|c: char| c.is_ascii_digit())?);
        let number = rest.split(|c: char| !c.is_ascii_digit()).next()?;
        Some(format!("{name}{number}")).filter(|region| is_valid_name(region))
    }

    /// Whether the API server gets keys for encrypted objects, from kops or from a file of the user.
    pub fn has_encryption(&self) -> bool {
        self.encryption_config || self.api_server.as_ref().is_some_and(|api| api.encryption_provider_config.is_some())
    }

    /// Whether control-plane nodes get those keys from the secret store.
    pub fn needs_encryption_config(&self) -> bool {
        self.encryption_config
    }

    /// The folder of the cluster's keys. `home` is the folder in which this spec was found.
    ///
    /// # Errors
    ///
    /// Its URL, if it isn't in S3.
    pub fn key_store(&self, home: &S3Prefix) -> Result<S3Prefix, &str> {
        self.key_store.as_ref().map_or(Ok(home.join("pki")), |url| self.locate(url, home))
    }

    /// Like [`Self::key_store`], for its secrets.
    pub fn secret_store(&self, home: &S3Prefix) -> Result<S3Prefix, &str> {
        self.secret_store.as_ref().map_or(Ok(home.join("secrets")), |url| self.locate(url, home))
    }

    /// A folder within `configBase` is looked for in `home`, because a replica must have its own copy.
    fn locate<'a>(&self, url: &'a str, home: &S3Prefix) -> Result<S3Prefix, &'a str> {
        let base = self.config_base.as_deref().map(|base| base.trim_end_matches('/'));
        match base.and_then(|base| url.strip_prefix(base)?.strip_prefix('/')) {
            Some(path) => S3Prefix::parse(&format!("{}/{path}", home.url())),
            None => S3Prefix::parse(url),
        }
        .ok_or(url)
    }

    pub fn etcd_cluster(&self, name: &EtcdClusterName) -> Option<&EtcdClusterSpec> {
        self.etcd_clusters.iter().find(|etcd| etcd.name == *name)
    }

    pub fn main(&self) -> Option<&EtcdClusterSpec> {
        self.etcd_clusters.iter().find(|etcd| etcd.name.is_main())
    }

    pub fn member(&self, key: &MemberKey) -> Option<&MemberSpec> {
        self.etcd_cluster(&key.etcd_cluster)?.etcd_members.iter().find(|member| member.name == key.member)
    }
}

impl EtcdClusterSpec {
    /// The URL of the folder with its backups and control files.
    pub fn backup_store(&self) -> Option<&str> {
        self.backups.as_ref()?.backup_store.as_deref()
    }

    /// The time between two backups of etcd-manager, if it isn't the default. Go writes it like `1h0m0s`.
    pub fn backup_interval(&self) -> Option<SignedDuration> {
        self.manager.as_ref()?.backup_interval.as_ref()?.parse().ok()
    }

    /// The size of the database at which etcd refuses changes, if it isn't the default.
    pub fn quota_bytes(&self) -> Option<u64> {
        self.variable("ETCD_QUOTA_BACKEND_BYTES")?.parse().ok().filter(|bytes| *bytes > 0)
    }

    /// How long etcd-manager keeps a backup of each day. `None` if it couldn't read the setting either.
    ///
    /// Source: etcd-manager `pkg/backupcontroller/cleanup.go`. Its hourly backups stay if the daily retention is shorter.
    pub fn backup_retention(&self) -> Option<SignedDuration> {
        let days = |count: u32| SignedDuration::from_hours(i64::from(count) * 24);
        let read = |name: &str, default: u32| match self.variable(name).filter(|text| !text.is_empty()) {
            None => Some(days(default)),
            Some(text) if let Some(count) = text.strip_suffix('d') => count.parse().ok().map(days),
            Some(text) if let Some(count) = text.strip_suffix('y') => days(count.parse().ok()?).checked_mul(365),
            Some(text) => text.parse().ok(),
        };
        let in_days = self.manager.as_ref().and_then(|manager| manager.backup_retention_days);
        let daily = read("ETCD_MANAGER_DAILY_BACKUPS_RETENTION", in_days.unwrap_or(2 * 365))?;
        // Go's durations end at 292 years.
        Some(daily.max(read("ETCD_MANAGER_HOURLY_BACKUPS_RETENTION", 7)?)).filter(|kept| *kept <= days(292 * 365))
    }

    fn variable(&self, name: &str) -> Option<&str> {
        Some(&self.manager.as_ref()?.env.iter().rfind(|variable| variable.name == name)?.value)
    }
}

/// A version such as `1.34.3` or `3.6.0-rc.1`, without a `v` before it. `None` if a text from outside isn't one.
pub fn version(text: &str) -> Option<String> {
    // kops also accepts the URL of a release as the version of Kubernetes.
    let version = text.trim_end_matches('/').rsplit('/').next()?.trim_start_matches('v');
    let is_plain = version.chars().all(|c| c.is_ascii_alphanumeric() || ".-+".contains(c));
    (is_plain && version.len() <= 64 && minor_version(version).is_some()).then(|| version.to_owned())
}

/// The first two numbers of a version.
pub fn minor_version(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPEC: &str = "
kind: Cluster
spec:
  kubernetesVersion: 1.34.3
  other: {token: secret}
  etcdClusters:
  - name: main
    version: 3.6.12
    backups: {backupStore: 's3://state/k8s/backups/etcd/main'}
    manager: {env: [{name: ETCD_QUOTA_BACKEND_BYTES, value: '8589934592'}]}
    etcdMembers:
    - {name: a, instanceGroup: control-plane-eu-west-2a, encryptedVolume: true}
    - {name: '1', volumeSize: 30}
";

    #[test]
    fn the_spec_describes_the_etcd_clusters() {
        let spec = Spec::parse(SPEC.as_bytes()).unwrap();
        let main = spec.main().unwrap();
        assert_eq!(main.quota_bytes(), Some(8 << 30));
        assert_eq!(main.backup_store(), Some("s3://state/k8s/backups/etcd/main"));
        let members = main.etcd_members.iter().map(|member| (member.encrypted_volume, member.volume_size));
        assert_eq!(Vec::from_iter(members), [(true, None), (false, Some(30))]);
    }

    #[test]
    fn the_retention_is_that_of_etcd_manager() {
        let env =
            |name: &str, value: &str| format!("{{name: ETCD_MANAGER_{name}_BACKUPS_RETENTION, value: '{value}'}}");
        for (days, variables, expected) in [
            ("", String::new(), Some(730)),
            ("35", String::new(), Some(35)),
            ("3", String::new(), Some(7)),
            ("3", env("HOURLY", "48h"), Some(3)),
            ("35", env("DAILY", "20d"), Some(20)),
            ("35", env("DAILY", "2y"), Some(730)),
            ("35", env("DAILY", "720h0m0s"), Some(30)),
            ("35", format!("{}, {}", env("DAILY", "20d"), env("DAILY", "40d")), Some(40)),
            ("35", env("DAILY", "a month"), None),
            ("35", env("DAILY", "4000000000y"), None),
        ] {
            let manager = format!("{{backupRetentionDays: {days}, env: [{variables}], other: [");
            let spec = Spec::parse(SPEC.replace("{env: [", &manager).as_bytes()).unwrap();
            assert_eq!(spec.main().unwrap().backup_retention().map(|it| it.as_hours() / 24), expected, "{manager}");
        }
    }

    #[test]
    fn only_keys_outside_the_config_base_are_looked_for_elsewhere() {
        let home = S3Prefix::parse("s3://replica/k8s").unwrap();
        for (named, expected) in [
            (None, "s3://replica/k8s/pki"),
            (Some("s3://state/k8s/pki"), "s3://replica/k8s/pki"),
            (Some("s3://state/k8s/own/"), "s3://replica/k8s/own"),
            (Some("s3://state/k8s-keys/pki"), "s3://state/k8s-keys/pki"),
            (Some("s3://keys/k8s"), "s3://keys/k8s"),
            (Some("vault://vault/k8s"), "vault://vault/k8s"),
        ] {
            let (config_base, key_store) = (Some("s3://state/k8s/".to_owned()), named.map(str::to_owned));
            let spec = Spec { config_base, key_store, ..Spec::default() };
            assert_eq!(spec.key_store(&home).map_or_else(str::to_owned, |folder| folder.url()), expected);
        }
    }

    #[test]
    fn an_empty_value_is_an_absent_one() {
        for (right, empty) in [
            ("  other:", "  cloudLabels:\n  subnets: null\n  encryptionConfig: ~\n  kubeAPIServer:\n  other:"),
            ("  other:", "  cloudLabels: {team: }\n  subnets: [~, {zone: ''}]\n  other:"),
            ("{env: [", "{env: , other: ["),
            ("{env: [", "{env: [{name: A, value: }, "),
            ("encryptedVolume: true", "encryptedVolume: , volumeSize: , kmsKeyId: ''"),
            ("  - name: main", "  - {name: events, etcdMembers: , backups: , manager: }\n  - name: main"),
        ] {
            let spec = Spec::parse(SPEC.replace(right, empty).as_bytes()).expect(empty);
            let member = &spec.main().unwrap().etcd_members[0];
            assert_eq!((member.name.as_str(), &member.kms_key_id, spec.region()), ("a", &None, None), "{empty}");
        }
    }

    #[test]
    fn aliases_have_a_budget() {
        let with = |value: &str, count: usize| {
            let labels = String::from_iter((0..count).map(|number| format!("    l{number}: *a\n")));
            Spec::parse(format!("a: &a {value}{SPEC}  cloudLabels:\n{labels}").as_bytes()).map(drop)
        };
        assert_eq!(with("team", 40), Ok(()));
        for refused in [with("team", 2000), with(&"x".repeat(500_000), 90)] {
            assert_eq!(refused.unwrap_err(), "it is too large, or has too many YAML aliases");
        }
    }

    #[test]
    fn the_zones_show_the_region() {
        for (zone, region) in [
            ("eu-west-2a", Some("eu-west-2")),
            ("us-gov-east-1b", Some("us-gov-east-1")),
            ("us-west-2-lax-1a", Some("us-west-2")),
            ("$(id)-1a", None),
        ] {
            let spec = Spec::parse(format!("{SPEC}  subnets: [{{zone: '{zone}'}}]").as_bytes()).unwrap();
            assert_eq!(spec.region().as_deref(), region);
        }
    }

    #[test]
    fn a_spec_that_kops_would_refuse_is_ignored() {
        for (right, wrong) in [("name: main", "name: other"), ("name: a", "name: 'a;id'"), ("spec:", "[")] {
            assert!(Spec::parse(SPEC.replace(right, wrong).as_bytes()).is_err(), "{wrong}");
        }
    }
}

//! Reads what kops's state store has of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use etcd_backup_aws::{Aws, s3};
use etcd_backup_core::cluster::CLOCK_SKEW_MAX;
use etcd_backup_core::cluster::tags::ETCD_CLUSTERS;
use etcd_backup_core::error::AwsError;
use etcd_backup_core::format::sanitize;
use etcd_backup_core::ids::{ClusterName, EtcdClusterName, MAIN, time_of_kops_backup};
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state_store::{
    BACKUP, BACKUPS, BackupStore, CREATED, ENCRYPTION_CONFIG, KEYSET, Keys, ListedKeys, LostFiles, PRIVATE_KEYS,
    S3Prefix, SPEC, Spec, StateStore, StateStoreWarning, is_key, version,
};
use etcd_data::ReadError;
use futures::future::{join_all, try_join_all};
use itertools::Itertools;
use jiff::Timestamp;
use serde_json::Value;

use crate::error::OpenError;

pub const CLUSTER_SPEC: &str = "cluster-completed.spec";
/// Specs have some 20 KB, and etcd-manager's files some 100 bytes.
const SPEC_BYTES_MAX: usize = 4 << 20;
const JSON_BYTES_MAX: usize = 64 << 10;

/// Reads the files of a cluster in the state stores of the settings.
///
/// This never fails, because a restore from a snapshot doesn't need them. The result says what could not be read.
pub async fn read(aws: &Aws, settings: &Settings, cluster: &ClusterName) -> StateStore {
    read_all(aws, settings, cluster, Expirations::Read).await
}

/// Like [`read`], for a caller that doesn't report the lifecycle rules that will delete control files.
pub async fn list(aws: &Aws, settings: &Settings, cluster: &ClusterName) -> StateStore {
    read_all(aws, settings, cluster, Expirations::Unread).await
}

/// They cost a call for each control file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expirations {
    Read,
    Unread,
}

async fn read_all(aws: &Aws, settings: &Settings, cluster: &ClusterName, expirations: Expirations) -> StateStore {
    let read = |store| read_one(aws, settings, store, cluster, expirations);
    let results = join_all(settings.state_stores.iter().map(read)).await;
    let (read, failures): (Vec<_>, Vec<_>) = results.into_iter().partition_result();
    let (found, empty): (Vec<_>, Vec<_>) = read.into_iter().partition(|one| !one.found_in.is_empty());
    let found_in = found.iter().flat_map(|one| one.found_in.clone()).collect();
    // After a move, only the one that the nodes use still gets backups.
    let backed_up_at = |one: &StateStore| Some(one.backup_store(&MAIN.into())?.newest_backup(Timestamp::now())?.at);
    let one = match (found.into_iter().rev().max_by_key(backed_up_at), failures.into_iter().next()) {
        (Some(found), _) => found,
        // The cluster may be in the one that can't be read.
        (None, Some(error)) => {
            StateStore { keys: Keys::Unlisted(error.clone()), failure: Some(error), ..StateStore::default() }
        }
        (None, None) => empty.into_iter().find_or_first(|one| one.keys.written_at().is_err()).unwrap_or_default(),
    };
    let searched = settings.state_stores.clone();
    StateStore { searched, found_in, ..one }
}

/// If the state store is a copy, replaces its backup stores by those that kops's spec names.
///
/// Control-plane nodes read their control files there, so only those show whether a restore is safe.
pub async fn of_nodes(aws: &Aws, mut store: StateStore) -> StateStore {
    let spec = store.spec.as_ref();
    for read in mem::take(&mut store.backup_stores) {
        let named = spec.and_then(|spec| S3Prefix::parse(spec.etcd_cluster(&read.etcd_cluster)?.backup_store()?));
        let Some(named) = named.filter(|named| *named != read.location) else {
            store.backup_stores.push(read);
            continue;
        };
        match read_backup_store(aws, &read.cluster, spec, read.etcd_cluster, named.clone(), Expirations::Read).await {
            Ok((original, archived)) => {
                store.backup_stores.push(original);
                store.archived = store.archived.items.into_iter().chain(archived).collect();
            }
            Err(error) => store.warnings.push(StateStoreWarning::OriginalUnread(named, error)),
        }
    }
    store
}

async fn read_one(
    aws: &Aws,
    settings: &Settings,
    store: &S3Prefix,
    cluster: &ClusterName,
    expirations: Expirations,
) -> Result<StateStore, AwsError> {
    let home = store.join(cluster.as_str());
    let mut warnings = Vec::new();
    let usual_keys = home.join(PRIVATE_KEYS);
    let (spec, mut keys) = tokio::join!(read_spec(aws, &home), list_keys(aws, Ok(&usual_keys), &home, ""));
    let spec = spec.unwrap_or_else(|warning| {
        // The spec may name another folder.
        if let StateStoreWarning::SpecUnread(Some(error)) = &*warning
            && keys.as_ref().is_ok_and(BTreeMap::is_empty)
        {
            keys = Err(error.clone());
        }
        warnings.push(*warning);
        None
    });
    let (spec, spec_written_at) = spec.map_or((None, None), |(spec, written_at)| (Some(spec), written_at));

    let named_keys = spec.as_ref().map(|spec| spec.key_store(&home).map(|store| store.join("private")));
    let other_keys = named_keys.filter(|named| named.as_ref() != Ok(&usual_keys));
    if let Some(folder) = &other_keys {
        keys = list_keys(aws, folder.as_ref().map_err(|url| *url), &home, "").await;
    }
    let keys_folder = other_keys.and_then(Result::ok);
    let private_keys = keys_folder.as_ref().unwrap_or(&usual_keys);
    let mut archived = Vec::from_iter(keys.iter().map(|keys| archived_in(private_keys, keys, |_| true)));

    let encryption_config = match &spec {
        Some(spec) if spec.needs_encryption_config() => {
            let (folder, name) = (spec.secret_store(&home), "encryptionconfig");
            match list_keys(aws, folder.as_ref().map_err(|url| *url), &home, name).await {
                Ok(mut files) => {
                    files.retain(|path, _| path == name);
                    archived.extend(folder.iter().map(|folder| archived_in(folder, &files, |_| true)));
                    EncryptionConfig::Needed(files.remove(name))
                }
                Err(error) => {
                    warnings.push(StateStoreWarning::EncryptionConfigUnknown(error));
                    EncryptionConfig::Unknown
                }
            }
        }
        Some(_) => EncryptionConfig::Unused,
        None => EncryptionConfig::Unknown,
    };
    let (locations, elsewhere) = locations(aws, &home, spec.as_ref(), settings).await?;
    warnings.extend(elsewhere);
    let read = |(name, location)| read_backup_store(aws, cluster, spec.as_ref(), name, location, expirations);
    let results = join_all(locations.clone().into_iter().map(read)).await;
    let mut backup_stores = Vec::new();
    for ((name, location), result) in locations.into_iter().zip(results) {
        // Outside the state store, only the bucket's policy can let a function read. The rest is still checked.
        let is_outside = !settings.is_local() && !location.url().starts_with(&format!("{}/", home.url()));
        match result {
            Err(error) if is_outside && (error.is_denied() || error.is("HTTP 403")) => {
                warnings.push(StateStoreWarning::BackupsElsewhere(name, location.url()));
            }
            result => backup_stores.push(result?),
        }
    }
    let (backup_stores, control_files): (Vec<_>, Vec<_>) = backup_stores.into_iter().unzip();
    let has_keys = keys.as_ref().is_ok_and(|keys| !keys.is_empty());
    let lost_files = if keys.as_ref().is_ok_and(BTreeMap::is_empty) {
        let may_have_versions = s3::keeps_versions(aws, private_keys).await.unwrap_or(true);
        Some(LostFiles { may_have_versions, folder: home, keys_folder })
    } else {
        None
    };
    warnings.extend(keys.as_ref().err().cloned().map(StateStoreWarning::PrivateKeysUnknown));
    let keys = keys.map_or_else(Keys::Unlisted, |files| Keys::Listed(listed_keys(&files, encryption_config)));
    let has_files = has_keys || spec.is_some() || backup_stores.iter().any(BackupStore::exists);
    Ok(StateStore {
        found_in: if has_files { vec![store.clone()] } else { Vec::new() },
        other_region: spec.as_ref().and_then(Spec::region).filter(|region| *region != aws.region()),
        spec,
        spec_written_at,
        backup_stores,
        lost_files,
        keys,
        archived: control_files.into_iter().chain(archived).flatten().collect(),
        warnings,
        ..StateStore::default()
    })
}

/// The keys in a folder whose paths have this beginning. Instead of a folder, there may be a URL that isn't in S3.
async fn list_keys(
    aws: &Aws,
    folder: Result<&S3Prefix, &str>,
    home: &S3Prefix,
    beginning: &str,
) -> Result<BTreeMap<String, s3::ListedFile>, AwsError> {
    let not_in_s3 =
        |url| AwsError::permanent("s3:ListBucket", format!("kops's spec has the keys in {url}, outside S3"));
    let folder = folder.map_err(not_in_s3)?;
    match s3::list(aws, folder, beginning).await {
        Ok(mut files) => {
            files.retain(|path, file| is_key(path, file.size_bytes));
            Ok(files)
        }
        Err(error) if error.is_denied() && !folder.url().starts_with(&format!("{}/", home.url())) => Err(error
            .with_advice(format!(
                "kops's spec has the keys there. In the bucket policy of {}, allow s3:ListBucket for the prefix {}* to \
                 the roles of the audit and restore functions. See etcd-backup explain deploy.",
                folder.bucket,
                sanitize(&format!("{}{beginning}", folder.prefix))
            ))),
        Err(error) => Err(error),
    }
}

/// What is known of the file [`ENCRYPTION_CONFIG`].
enum EncryptionConfig {
    Unknown,
    Unused,
    /// With the file, if it exists.
    Needed(Option<s3::ListedFile>),
}

/// `private` are the keys below `pki/private/`.
fn listed_keys(private: &BTreeMap<String, s3::ListedFile>, encryption_config: EncryptionConfig) -> ListedKeys {
    let (needs_encryption_config, mut keysets) = match encryption_config {
        EncryptionConfig::Unknown => (None, BTreeMap::new()),
        EncryptionConfig::Unused => (Some(false), BTreeMap::new()),
        EncryptionConfig::Needed(file) => {
            (Some(true), file.map(|it| (ENCRYPTION_CONFIG.to_owned(), it)).into_iter().collect())
        }
    };
    let name = |path: &str| Some(path.strip_suffix(KEYSET).filter(|name| !name.contains('/'))?.to_owned());
    keysets.extend(private.iter().filter_map(|(path, file)| Some((name(path)?, file.clone()))));
    ListedKeys {
        folders: private.keys().filter_map(|path| Some(path.split_once('/')?.0.to_owned())).collect(),
        needs_encryption_config,
        written_at: private.values().filter_map(|key| key.written_at).min(),
        changed_at: keysets.values().chain(private.values()).filter_map(|key| key.written_at).max(),
        etags: keysets.into_iter().map(|(name, file)| (name, file.etag)).collect(),
    }
}

/// The backup store of each etcd cluster, and a warning for each one that may not be read or is unexpected.
async fn locations(
    aws: &Aws,
    home: &S3Prefix,
    spec: Option<&Spec>,
    settings: &Settings,
) -> Result<(BTreeMap<EtcdClusterName, S3Prefix>, Vec<StateStoreWarning>), AwsError> {
    let usual = |name: &str| home.join(&format!("backups/etcd/{name}"));
    let Some(spec) = spec else {
        let all = ETCD_CLUSTERS.map(|name| (name.into(), usual(name)));
        return Ok((all.into(), Vec::new()));
    };
    let base = spec.config_base.as_deref().and_then(S3Prefix::parse);
    let mut locations = BTreeMap::new();
    let mut warnings = Vec::new();
    for etcd in &spec.etcd_clusters {
        let name = etcd.name.clone();
        let own = usual(name.as_str());
        let url = etcd.backup_store().map_or_else(|| own.url(), str::to_owned);
        let named = S3Prefix::parse(&url);
        let shortened: String = url.chars().take(1024).collect();
        // The spec in a replica still names the original. But if kops wrote the spec for this state store, backups in
        // the usual folder are left over from before somebody moved the backup store.
        let is_copy = named.as_ref() != Some(&own) && base.as_ref() != Some(home);
        let is_in_original = base.as_ref().is_some_and(|base| url.starts_with(&format!("{}/", base.url())));
        if is_copy && (is_in_original || s3::list(aws, &own, "").await?.keys().any(|file| file.ends_with(BACKUP))) {
            warnings.extend(name.is_main().then(|| StateStoreWarning::CopyRead(own.clone(), shortened)));
            locations.insert(name, own);
        } else if let Some(named) = named.filter(|_| settings.is_local() || url.contains(BACKUPS)) {
            if is_copy && base.is_some() && name.is_main() {
                warnings.push(StateStoreWarning::CopyWithoutBackups(own, shortened));
            }
            locations.insert(name, named);
        } else {
            warnings.push(StateStoreWarning::BackupsElsewhere(name, shortened));
        }
    }
    Ok((locations, warnings))
}

/// Also returns when it was written.
async fn read_spec(aws: &Aws, home: &S3Prefix) -> Result<Option<(Spec, Option<Timestamp>)>, Box<StateStoreWarning>> {
    let unread = |error| StateStoreWarning::SpecUnread(Some(error));
    let listed = s3::list(aws, home, CLUSTER_SPEC).await.map_err(unread)?;
    let Some(file) = listed.get(CLUSTER_SPEC) else { return Ok(None) };
    let yaml = s3::read(aws, home, CLUSTER_SPEC, SPEC_BYTES_MAX).await.map_err(unread)?;
    Ok(Some((Spec::parse(&yaml).map_err(StateStoreWarning::SpecInvalid)?, file.written_at)))
}

/// Those of the needed files in a folder that nobody can read before S3 has restored them.
fn archived_in(
    folder: &S3Prefix,
    files: &BTreeMap<String, s3::ListedFile>,
    is_needed: impl Fn(&str) -> bool,
) -> Vec<(S3Prefix, String)> {
    files
        .iter()
        .filter(|(file, listed)| listed.is_archived && is_needed(file))
        .map(|(file, _)| (folder.clone(), file.clone()))
        .collect()
}

/// Also returns the control files that are archived.
async fn read_backup_store(
    aws: &Aws,
    cluster: &ClusterName,
    spec: Option<&Spec>,
    etcd_cluster: EtcdClusterName,
    location: S3Prefix,
    expirations: Expirations,
) -> Result<(BackupStore, Vec<(S3Prefix, String)>), AwsError> {
    let listed = s3::list(aws, &location, "").await?;
    let archived = archived_in(&location, &listed, |file| [CREATED, SPEC].contains(&file));
    let created_at = listed.get(CREATED).and_then(|file| file.written_at);
    let files = BTreeSet::from_iter(listed.keys().cloned());
    let is_asked = |file: &&str| expirations == Expirations::Read && files.contains(*file);
    let control_files = Vec::from_iter([CREATED, SPEC].into_iter().filter(is_asked));
    let headers = try_join_all(control_files.iter().map(|file| s3::expiration(aws, &location, file))).await?;
    let expirations =
        control_files.into_iter().zip(headers).filter_map(|(file, it)| Some((file.into(), it?))).collect();
    let backup_interval = spec.and_then(|spec| spec.etcd_cluster(&etcd_cluster)?.backup_interval());
    let cluster = cluster.clone();
    let is_spec_invalid = false;
    let latest = Timestamp::now() + CLOCK_SKEW_MAX;
    let is_future = |path: &str| path.strip_suffix(BACKUP).and_then(time_of_kops_backup) > Some(latest);
    let store = BackupStore {
        cluster,
        etcd_cluster,
        location,
        files,
        archived: listed.iter().filter(|(_, file)| file.is_archived).map(|(path, _)| path.clone()).collect(),
        created_at,
        future_written_at: listed
            .iter()
            .filter(|(path, _)| is_future(path))
            .filter_map(|(_, file)| file.written_at)
            .max(),
        is_spec_invalid,
        backup_interval,
        expirations,
    };
    Ok((store, archived))
}

/// Like [`read`], and also looks into the file [`SPEC`] of each backup store. A failed download shows nothing.
pub async fn read_with_specs(aws: &Aws, settings: &Settings, cluster: &ClusterName) -> StateStore {
    let mut store = read(aws, settings, cluster).await;
    let check = async |store: &mut BackupStore| {
        if let Ok(json) = s3::read(aws, &store.location, SPEC, JSON_BYTES_MAX).await {
            let spec: Value = serde_json::from_slice(&json).unwrap_or_default();
            // etcd-manager reads it as the JSON of a protobuf message, which allows both names, and numbers as text.
            let counts = [&spec["memberCount"], &spec["member_count"]];
            let number = |count: &Value| count.as_u64().or_else(|| count.as_str()?.parse().ok());
            store.is_spec_invalid = counts.into_iter().all(|count| number(count).unwrap_or(0) == 0);
        }
    };
    join_all(store.backup_stores.iter_mut().filter(|store| store.files.contains(SPEC)).map(check)).await;
    store
}

/// The version of etcd in a JSON file of etcd-manager: the spec of an etcd cluster, or the description of a backup.
///
/// In a description, the version that ran is at the top. The one in `clusterSpec` is only the wanted one.
///
/// # Errors
///
/// Also if the file is so large that etcd-manager can't have written it.
pub async fn etcd_version(aws: &Aws, store: &BackupStore, file: &str) -> Result<Option<String>, OpenError> {
    let json = s3::read(aws, &store.location, file, JSON_BYTES_MAX).await?;
    if json.len() == JSON_BYTES_MAX {
        let message = "Its description is too large, so etcd-manager hasn't written it.";
        return Err(ReadError::Damaged(message.to_owned()).into());
    }
    let json: Value = serde_json::from_slice(&json).unwrap_or_default();
    let text = json["etcdVersion"].as_str().or(json["clusterSpec"]["etcdVersion"].as_str());
    Ok(text.and_then(version))
}

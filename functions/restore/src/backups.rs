//! The actions `list` and `backup`.

use std::collections::BTreeSet;
use std::mem;

use etcd_backup_aws::{control_plane, ec2};
use etcd_backup_backups::Catalog;
use etcd_backup_core::advice::advice;
use etcd_backup_core::backup::{
    Backup, BackupSource, Backups, SetAside, TAKEN_TOGETHER, Verification, state_store_note,
};
use etcd_backup_core::cluster::tags::{ETCD, INSTANCE_GROUP, Tags};
use etcd_backup_core::cluster::{Volume, VolumeState, by_member, clusters, has_etcd_tag};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::format::{count, duration};
use etcd_backup_core::ids::{ClusterName, MAIN, MemberKey, VolumeId};
use etcd_backup_core::lock::Locks;
use etcd_backup_core::response::{BackupList, ClusterList, ListedBackup, StackRecord, StackRecords, TakenSnapshot};
use etcd_backup_core::restore::Problem;
use etcd_backup_core::settings::Settings;
use etcd_backup_core::state::ClusterState;
use futures::future::{join_all, try_join};
use itertools::{Itertools, chain};
use jiff::Timestamp;

use crate::context::Context;
use crate::{keysets, schedule, tags};

/// How many of the newest lines the text of `list` always has.
const NEWEST_LINES: usize = 10;
/// How many backups its response has. Lambda returns at most 6 MB.
const LISTED_MAX: usize = 20_000;

/// The backups of one time in `list`: one of kops, or the snapshots of one run. The newest is first.
type Run<'a> = Vec<&'a Backup>;

/// Lists the clusters of which EC2 has a trace.
pub async fn list_clusters(context: Context<'_>) -> Result<ClusterList, AwsError> {
    let of_main = ec2::has_tag_key([format!("{ETCD}{MAIN}").as_str()]);
    let (existing, snapshots) =
        tokio::try_join!(schedule::find_clusters(context), ec2::snapshots(context.aws, of_main, None))?;
    let names = existing.into_keys().merge(clusters(&[], &snapshots).into_keys()).dedup().collect_vec();
    let region = &context.shell.region;
    let unsearched = "A cluster that is only in kops's state store isn't listed";
    let text = match names.first() {
        None => format!("EC2 has no cluster in {region}. Check the Region and the account. {unsearched}."),
        Some(first) => format!(
            "The clusters in {region}:\n  {}\n{unsearched}.\nTo see the backups of a cluster:\n{}",
            names.iter().join("\n  "),
            context.shell.etcd_backup("list", first)
        ),
    };
    Ok(ClusterList { action: Action::List, clusters: names, text })
}

/// Lists the backups of a cluster, without reading any.
pub async fn list(context: Context<'_>, event: &Event) -> Result<BackupList<ListedBackup>, Problem> {
    let cluster = &event.cluster;
    let records = context.records;
    let (catalog, ledger, of_keysets) = tokio::join!(
        Catalog::new(context.aws, context.settings, cluster),
        records.ledger(cluster),
        try_join(records.keysets(cluster), records.restores(cluster))
    );
    let catalog = catalog?;
    let (locks, locks_note) = match etcd_backup_aws::locks::all(context.aws).await {
        Ok(locks) => (locks, String::new()),
        Err(error) => (Locks::new(), format!("\nThe locks of the snapshots are unknown, because {error}")),
    };
    let backups = &mut catalog.backups.clone();
    backups.add(backups.found_in_trashcans());
    let plan = Event::new(Action::Plan, cluster);
    let set_aside = if event.all {
        SetAside::<LISTED_MAX>::find(&catalog.snapshots, None).text(&plan.request(context.shell))
    } else {
        <SetAside>::find(&catalog.snapshots, None).text(&plan.request(context.shell))
    };
    let unchecked = catalog.state_store.unchecked().iter().map(ToString::to_string).collect_vec();
    let gaps = |gap: char| {
        let unchecked = unchecked.iter().map(|text| format!("{gap}{text}")).join("");
        let failure = catalog.state_store.failure.as_ref().map(|error| format!("\n{}", state_store_note(error)));
        let copy = catalog.state_store.copy_warning().map(|warning| format!("\n{}", warning.text(context.shell)));
        unchecked + &locks_note + &failure.or(copy).unwrap_or_default()
    };
    let text = match set_aside {
        None if backups.all.is_empty() => format!("No backup of {cluster} was found.{}", gaps('\n')),
        Some(text) if backups.all.is_empty() => {
            format!("{cluster} only has backups that are never chosen automatically.{}\n{text}", gaps(' '))
        }
        text => format!(
            "The backups of {cluster}, newest first:\n{}\n{}{}\nTo see what a restore would do:\n{}{}",
            lines(backups, &catalog, &locks, event.all),
            reach(&catalog),
            gaps('\n'),
            plan.command(context.shell),
            text.map_or_default(|text| format!("\n{text}"))
        ),
    };
    let newest = backups.all.iter().take(LISTED_MAX);
    let accepted = match &catalog.records_failure {
        Some(failure) => Some(Err(failure.to_string())),
        None if backups.is_accepted_unreadable() => Some(Err("its record can't be read".to_owned())),
        None => backups.accepted.clone().map(Ok),
    };
    let promised = ledger.map(|ledger| ledger.promised(Timestamp::now()).map(|(id, _)| id.clone()).collect());
    let keysets = of_keysets.map(|(stored, restores)| keysets::expected(stored, &restores, &catalog));
    let of_members = catalog.backups.good().unique_by(|(backup, _)| &backup.member);
    let records = StackRecords {
        accepted: accepted.map(StackRecord::new),
        promised: Some(StackRecord::new(promised)),
        keysets: Some(StackRecord::new(keysets)),
        keys_written_at: Some(StackRecord::new(catalog.state_store.keys.written_at())),
        newest: Some(StackRecord::new(Ok::<_, String>(
            of_members.map(|(one, data)| (one.id.clone(), data.clone())).collect(),
        ))),
    };
    let backups = newest.map(|backup| listed(backup, backups, &catalog, &locks)).collect();
    Ok(BackupList { action: Action::List, cluster: cluster.clone(), backups, records, text })
}

/// How far back the backups reach, and how far kops's spec lets them.
fn reach(catalog: &Catalog) -> String {
    let backups = &catalog.backups;
    let oldest = backups.all.iter().rfind(|backup| !backups.is_damaged(backup));
    let age = oldest.map(|backup| duration(Timestamp::now().duration_since(backup.at)));
    let kept =
        catalog.state_store.retention().map(|kept| format!("kops keeps one of each day for {}.", duration(kept)));
    age.map_or_default(|age| format!("\n{}\n", chain!([format!("The oldest is {age} old.")], kept).join(" ")))
}

fn listed(backup: &Backup, backups: &Backups, catalog: &Catalog, locks: &Locks) -> ListedBackup {
    let (good, contents) = match backups.known.get(&backup.id) {
        Some(Verification::Good(metadata)) => {
            let mut contents = metadata.contents(backup.at);
            contents.extend(metadata.fault.map(|fault| format!("; faulty, because {fault}")));
            (Some(true), Some(contents))
        }
        Some(Verification::Damaged(reason)) => (Some(false), Some(reason.to_string())),
        _ => (None, None),
    };
    ListedBackup {
        id: backup.id.clone(),
        kind: backup.source.kind().to_owned(),
        at: backup.at,
        good,
        doubtful: backups.is_doubtful(backup),
        pending: backup.is_pending,
        contents,
        locked_until: locked_until(backup, locks),
        archived: is_archived(backup, catalog),
    }
}

fn is_archived(backup: &Backup, catalog: &Catalog) -> bool {
    !catalog.state_store.archived_files(&backup.id).is_empty()
}

fn locked_until(backup: &Backup, locks: &Locks) -> Option<Timestamp> {
    Some(locks.get(backup.id.snapshot()?)?.until)
}

/// The table, and how to see what it leaves out. Only the reason why a backup is bad can be longer than 80 columns.
fn lines(backups: &Backups, catalog: &Catalog, locks: &Locks, all: bool) -> String {
    let runs = taken_together(backups);
    let row = |time: &str, kind: &str, id: &str, note: &str| {
        format!("\n  {time:16}  {kind:4}  {id:27}  {note}").trim_end().to_owned()
    };
    let shown = if all { runs.iter().collect() } else { overview(&runs, backups, locks) };
    let has_others = !all && shown.iter().any(|run| run.len() > 1);
    let mut text = row("TIME (UTC)", "KIND", if has_others { "ID (+ OTHER MEMBERS)" } else { "ID" }, "NOTES");
    let mut hidden = backups.all.len();
    for run in shown {
        let named = if all { run.clone() } else { worth_naming(run, backups, locks) };
        hidden -= named.len();
        let mut time = run[0].at.strftime("%F %R").to_string();
        let mut kind = if run[0].source == BackupSource::StateStore { "kops" } else { "EBS" };
        let mut others = if run.len() > named.len() { format!(" +{}", run.len() - named.len()) } else { String::new() };
        for backup in named {
            let mut id = format!("{}{}", backup.id, mem::take(&mut others));
            let archived = is_archived(backup, catalog).then(|| "archived".to_owned());
            for note in chain!(archived, notes(backup, backups, locks)).pad_using(1, |_| String::new()) {
                text += &row(&mem::take(&mut time), mem::take(&mut kind), &mem::take(&mut id), &note);
            }
        }
    }
    if all && hidden > 0 {
        text += &format!("\n  and {}", count(hidden, "older backup"));
    } else if hidden > 0 {
        text += &format!("\n  and {}, which --all shows", count(hidden, "more backup"));
    }
    text
}

/// The best known backup of a run, and those that are locked or stand out.
fn worth_naming<'a>(run: &Run<'a>, backups: &Backups, locks: &Locks) -> Run<'a> {
    let is_locked = |backup: &Backup| locked_until(backup, locks).is_some();
    let rank = |backup: &&&Backup| {
        let revision = backups.metadata(backup).map(|metadata| metadata.revision);
        (is_ordinary(backup, backups), is_locked(backup), revision)
    };
    let best = run.iter().max_by_key(rank);
    let is_named = |backup: &&&Backup| Some(*backup) == best || is_locked(backup) || !is_ordinary(backup, backups);
    run.iter().filter(is_named).copied().collect()
}

/// The newest runs, one for each earlier day, and all that stand out.
fn overview<'a>(runs: &'a [Run<'a>], backups: &Backups, locks: &Locks) -> Vec<&'a Run<'a>> {
    let indexes = || 0..runs.len();
    let first = |index: usize| runs[index][0];
    let is_by_kops = |index: usize| first(index).source == BackupSource::StateStore;
    let is_ordinary = |index: usize| runs[index].iter().all(|backup| is_ordinary(backup, backups));
    let mut shown = BTreeSet::from_iter(indexes().filter(|&index| index < NEWEST_LINES || !is_ordinary(index)));
    shown.extend(indexes().filter(|&index| runs[index].iter().any(|backup| locked_until(backup, locks).is_some())));
    shown.extend(indexes().unique_by(|&index| is_by_kops(index)));
    // The last one before each restore.
    shown.extend(indexes().skip(1).filter(|&index| backups.is_restored_between(first(index), first(index - 1))));
    // The last good one before each that is doubtful.
    let is_good = |backup: &&Backup| backups.metadata(backup).is_some() && !backups.is_doubtful(backup);
    for doubtful in indexes().filter(|&index| runs[index].iter().any(|backup| backups.is_doubtful(backup))) {
        shown.extend((doubtful..runs.len()).find(|&index| runs[index].iter().any(is_good)));
    }
    let days = indexes().chunk_by(|&index| first(index).at.as_second().div_euclid(86_400));
    for day in days.into_iter().map(|(_, day)| day.collect_vec()).filter(|day| day[0] >= NEWEST_LINES) {
        // DLM deletes the oldest hourly snapshots first, so the first one that is left is usually the daily one.
        shown.extend(day.into_iter().min_by_key(|&index| (!is_ordinary(index), is_by_kops(index), first(index).at)));
    }
    shown.into_iter().map(|index| &runs[index]).collect()
}

/// Whether there is nothing to say about a backup, except what is in it.
fn is_ordinary(backup: &Backup, backups: &Backups) -> bool {
    match backups.known.get(&backup.id) {
        _ if is_in_trashcan(backup) => false,
        Some(Verification::Good(metadata)) => metadata.fault.is_none() && !backups.is_doubtful(backup),
        Some(_) => false,
        None => !backup.is_pending,
    }
}

fn is_in_trashcan(backup: &Backup) -> bool {
    matches!(backup.source, BackupSource::Trashcan(_))
}

/// What is known about a backup, in short lines.
fn notes(backup: &Backup, backups: &Backups, locks: &Locks) -> Vec<String> {
    let mut notes = Vec::from_iter(locked_until(backup, locks).map(|end| end.strftime("locked until %F").to_string()));
    notes.extend(is_in_trashcan(backup).then(|| "from the trashcan".to_owned()));
    match backups.known.get(&backup.id) {
        _ if backup.is_pending => notes.push("EC2 is still writing it".to_owned()),
        _ if backups.is_doubtful(backup) => notes.push("doubtful: another cluster".to_owned()),
        Some(Verification::Damaged(reason)) => notes.push(format!("not good: {reason}")),
        Some(Verification::Good(metadata)) => {
            notes.push(format!("{}, {}", count(metadata.namespaces, "namespace"), count(metadata.pods, "pod")));
            if !metadata.has_dead_leases && metadata.data_at + TAKEN_TOGETHER < backup.at {
                notes.push(metadata.data_at.strftime("data from %F %R").to_string());
            }
            // After a failed upgrade, people look for the last backup with the old version.
            let newest = backups.all.iter().find_map(|backup| backups.metadata(backup)?.kubernetes_version.as_ref());
            let version = metadata.kubernetes_version.as_ref().filter(|version| Some(*version) != newest);
            notes.extend(version.map(|version| format!("Kubernetes {version}")));
            notes.extend(metadata.fault.map(|fault| format!("faulty, because {fault}")));
        }
        _ => {}
    }
    notes
}

/// Groups the snapshots of different members that were taken at nearly the same time, without a restore in between.
fn taken_together(backups: &Backups) -> Vec<Run<'_>> {
    let mut runs: Vec<Run> = Vec::new();
    for backup in backups.all.iter().take(LISTED_MAX) {
        let is_near = |run: &&mut Run| run[0].at.duration_since(backup.at) <= TAKEN_TOGETHER;
        let fits = |later: &&Backup| {
            later.source.kind() == backup.source.kind()
                && later.member != backup.member
                && !backups.is_restored_between(backup, later)
        };
        let mut near = runs.iter_mut().rev().take_while(is_near);
        match near.find(|run| run.iter().all(fits)) {
            Some(run) => run.push(backup),
            None => runs.push(vec![backup]),
        }
    }
    runs
}

/// Takes a snapshot of each etcd volume, with the volume's tags.
pub async fn take(context: Context<'_>, cluster: &ClusterName) -> Result<BackupList<TakenSnapshot>, Problem> {
    let Context { aws, settings, .. } = context;
    let wanted = to_back_up(cluster, control_plane::read(aws, cluster).await?.volumes, settings);
    if wanted.is_empty() {
        // This fails if the name of the cluster is wrong.
        return Err(match Catalog::new(aws, settings, cluster).await?.health().await?.state() {
            ClusterState::Deleted(deletion) if deletion.other_region().is_some() => Problem::Deleted(deletion.clone()),
            _ => Problem::NothingToBackUp,
        });
    }
    let snapshots = wanted.into_iter().map(async |(key, volume, tags)| {
        Ok::<_, Problem>(TakenSnapshot {
            // EC2 refuses for up to a minute after another snapshot of the volume.
            id: context.with_retry(|| ec2::create_snapshot(aws, &volume, &tags)).await?,
            etcd_cluster: key.etcd_cluster,
            member: key.member,
        })
    });
    // If EC2 refuses one, it still takes the others.
    let backups: Vec<TakenSnapshot> = join_all(snapshots).await.into_iter().try_collect()?;
    let line = |taken: &TakenSnapshot| format!("  {}/{}: {}", taken.etcd_cluster, taken.member, taken.id);
    // The command waits for the snapshots. A plan that follows the event at once would take an older backup.
    let wait = "Wait some minutes before you plan or audit, until EC2 has completed them.";
    let text = advice!("These snapshots have the etcd volumes of {cluster} as they are now:")
        .then(backups.iter().map(line).join("\n"))
        .then(context.shell.has_events.then_some(wait))
        .then("To see what a restore would do:")
        .command(context.shell.plan(cluster))
        .into();
    Ok(BackupList { action: Action::Backup, cluster: cluster.clone(), backups, records: StackRecords::default(), text })
}

/// The volumes that have data of a member, each with the tags for its snapshot.
fn to_back_up(
    cluster: &ClusterName,
    mut volumes: Vec<Volume>,
    settings: &Settings,
) -> Vec<(MemberKey, VolumeId, Tags)> {
    volumes.retain(|volume| volume.state == VolumeState::Usable && !volume.is_staged());
    let by_member = by_member(cluster, &volumes);
    let members = by_member.keys().collect_vec();
    let mut wanted = Vec::new();
    for (key, volumes) in &by_member {
        for volume in volumes.iter().filter(|volume| has_etcd_tag(&volume.tags)) {
            let mut tags = Tags::clone(&volume.tags);
            tags.retain(|key, _| !key.starts_with("aws:") && !key.eq_ignore_ascii_case(INSTANCE_GROUP));
            wanted.push((key.clone(), volume.id.clone(), tags));
        }
        if !volumes.iter().any(|volume| has_etcd_tag(&volume.tags)) {
            // A restore that has stopped has removed its tags, but etcd may still run on it.
            let tags = tags::of_member(Tags::clone(&volumes[0].tags), cluster, key, &members, settings);
            wanted.push((key.clone(), volumes[0].id.clone(), tags));
        }
    }
    wanted
}

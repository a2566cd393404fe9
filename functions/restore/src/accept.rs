//! The action `accept`: a person says that a cluster was rebuilt or deleted, or has lost a keyset or backups, on purpose.
//!
//! It only writes records. It deletes no backup, and ends no lock.

mod days;

use etcd_backup_aws::sns::{Alert, Matter, MessageType};
use etcd_backup_aws::{dlm, locks};
use etcd_backup_backups::{Catalog, select};
use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::backup::{Accepted, Backup, BackupError, BackupMetadata, BackupSource, Doubtful, Selector};
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::cluster::tags::RESTORE_MEMBER;
use etcd_backup_core::dlm::SCHEDULE_NAME;
use etcd_backup_core::error::{Error, ErrorKind};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::format::{reported, sanitize, short_list, utc};
use etcd_backup_core::ids::{ClusterName, MAIN};
use etcd_backup_core::response::{AcceptOutcome, Acceptance};
use etcd_backup_core::restore::{Keysets, Problem};
use etcd_backup_core::shell::Shell;
use etcd_backup_core::state::ClusterState;
use etcd_backup_core::state_store::{AcceptedDays, KopsDays, LostDays, MissingKeysets};
use etcd_backup_records::Outbox;
use itertools::Itertools;
use jiff::Timestamp;

use crate::context::Context;
use crate::{keysets, plan};

/// What a person can accept.
#[derive(Default)]
struct Change {
    /// The record that accepts a deletion, or other data.
    cluster: Option<Accepted>,
    /// Whether that is a deletion or another Kubernetes cluster, whose earlier backups nobody needs to keep.
    is_rebuild: bool,
    keysets: Option<MissingKeysets>,
    /// With the audit's ledger as it is stored.
    days: Option<(LostDays, KopsDays)>,
    /// Identifies what was shown. A newer backup of the same Kubernetes cluster has the same fingerprint.
    fingerprint: String,
    /// What it is, after "has accepted".
    title: String,
    /// What the person must see before they agree.
    summary: String,
}

/// Shows or accepts the change of a cluster.
pub async fn run(context: Context<'_>, event: &Event) -> Result<Acceptance, Problem> {
    let (cluster, shell) = (&event.cluster, context.shell);
    let response = |outcome, summary, text| Acceptance {
        action: Action::Accept,
        cluster: cluster.clone(),
        outcome,
        summary,
        next_event: None,
        text,
    };
    let Some(change) = Box::pin(find_change(context, cluster)).await? else {
        let text = format!("There is nothing to accept, because {cluster} is as it was.");
        return Ok(response(AcceptOutcome::Unchanged, String::new(), text));
    };
    let outdated = || {
        let why = advice!("it has changed again meanwhile. To see how it is now:")
            .command(shell.etcd_backup("accept", cluster));
        refusal(ErrorKind::PlanOutdated, cluster, why)
    };
    if event.shown.as_ref().is_some_and(|shown| *shown != change.fingerprint) {
        return Err(outdated());
    }
    if event.dry_run || event.shown.is_none() {
        let agree = Event { dry_run: false, shown: Some(change.fingerprint), ..event.clone() };
        let offer = advice!("Nothing has been accepted. If this was on purpose:").command(agree.command(shell));
        let text = format!("{}\n\n{offer}", change.summary);
        return Ok(Acceptance { next_event: Some(agree), ..response(AcceptOutcome::Planned, change.summary, text) });
    }

    if let Some(accepted) = &change.cluster {
        let accepted = &Accepted { person: context.caller_arn.map(str::to_owned), ..accepted.clone() };
        context.with_retry(|| context.records.set_accepted(cluster, accepted)).await?;
        // A restore, or another person, may have made a later choice, which stays.
        let (_, stored) = context.with_retry(|| context.records.restores_and_accepted(cluster)).await?;
        if stored.is_none_or(|stored| stored.since != accepted.since) {
            return Err(outdated());
        }
    }
    if change.is_rebuild {
        let accept = |stored| AcceptedDays { rebuilt_at: Some(Timestamp::now()), ..stored };
        context.with_retry(|| context.records.change_accepted_days(cluster, accept)).await?;
    }
    if let Some((shown, ledger)) = &change.days {
        let accept = |stored: AcceptedDays| stored.accepting(shown, ledger, Timestamp::now());
        context.with_retry(|| context.records.change_accepted_days(cluster, accept)).await?;
    }
    if let Some(missing) = &change.keysets {
        let (restores, accepted) = context.with_retry(|| context.records.restores_and_accepted(cluster)).await?;
        let accept =
            |stored: Keysets| stored.still_expected(&restores, accepted.as_ref()).accepting(missing, Timestamp::now());
        context.with_retry(|| context.records.change_keysets(cluster, accept)).await?;
    }
    tracing::info!(reported_caller = context.caller_arn, fingerprint = change.fingerprint, "change accepted");
    let mut text = format!("Accepted {}.", change.title);
    if let Err(problem) = announce(context, cluster, &change).await {
        text += &format!("\nThe alert topic wasn't told of it yet: {}", problem.text(event, shell));
    }
    if change.cluster.is_some_and(|accepted| accepted.data.is_some()) {
        text += &match plan::check(context, &Event::new(Action::Check, cluster)).await {
            Ok((check, _)) => format!("\n{}", context.report(Action::Check).of_check(&check).text),
            Err(problem) => format!("\nIts check has failed: {}", problem.text(event, shell)),
        };
    }
    Ok(response(AcceptOutcome::Accepted, change.summary, text))
}

/// Reads the cluster and its newest backups. `None` if it is as it was.
async fn find_change(context: Context<'_>, cluster: &ClusterName) -> Result<Option<Change>, Problem> {
    let (mut restores, accepted) = context.records.restores_and_accepted(cluster).await?;
    if restores.is_idle(Timestamp::now())
        && let Some(idle) = restores.entries.last_mut()
    {
        let (state, inventory) = context.current_state(cluster).await;
        idle.foresee_end(&inventory.volumes, &state, Timestamp::now());
    }
    let restore_unfinished = || {
        let status = context.shell.etcd_backup("status", cluster);
        let why = advice!("a restore is unfinished. To see how far it is:").command(status);
        Err(refusal(ErrorKind::RestoreInProgress, cluster, why))
    };
    if restores.unfinished().is_some() {
        return restore_unfinished();
    }
    let checked_at = context.records.check(cluster).await?.map(|check| check.began_at);
    let mut catalog = match Catalog::new(context.aws, context.settings, cluster).await {
        // Only the records show that the name is right.
        Err(BackupError::ClusterNotFound(_, deletion))
            if deletion.other_region().is_none() && (checked_at.is_some() || accepted.is_some()) =>
        {
            return Ok(deletion_of(cluster, None, checked_at, accepted.as_ref()));
        }
        catalog => catalog?,
    };
    catalog.backups.accepted = accepted.clone();
    let health = catalog.health().await?;
    // Only the tags show a restore with `--local` or `--file`.
    if let Some(waiting) = catalog.volumes.iter().find(|volume| volume.tags.contains_key(RESTORE_MEMBER)) {
        return Err(refusal(ErrorKind::RestoreInProgress, cluster, context.shell.volume_waits(cluster, &waiting.id)));
    }
    if health.is_between_volumes() {
        return restore_unfinished();
    }
    match health.state() {
        ClusterState::Deleted(deletion) if deletion.other_region().is_some() => Err(Problem::Deleted(deletion.clone())),
        ClusterState::Deleted(_) if Cluster::find(cluster, &catalog.volumes, []).volumes.is_empty() => {
            let last = catalog.backups.all.iter().find(|backup| !backup.is_from_future(Timestamp::now()));
            Ok(deletion_of(cluster, last, checked_at, accepted.as_ref()))
        }
        state if !catalog.has_volumes => Err(not_running(state, cluster, context.shell)),
        _ => {
            let expected = keysets::expected(context.records.keysets(cluster).await?, &restores, &catalog);
            let missing = expected.missing(&catalog.state_store.keys).and_then(MissingKeysets::acceptable);
            Ok(match (other_data(context, &mut catalog).await?, missing) {
                (Some(change), Some(missing)) => Some(with_new_keys(change, missing)),
                (Some(change), None) => Some(change),
                (None, Some(missing)) => Some(loss_of(cluster, missing)),
                (None, None) => days::find(context, &catalog).await?,
            })
        }
    }
}

fn loss_of(cluster: &ClusterName, missing: MissingKeysets) -> Change {
    Change {
        fingerprint: fingerprint_of(&missing),
        title: format!(
            "that {cluster} no longer has its old keysets {}",
            short_list(missing.all().map(|it| sanitize(it)), 10)
        ),
        summary: format!(
            "{}\n\nAccepting means that the audit and restores no longer expect the old \
             keys of {cluster}. If the cluster \
             still needs an old key, new control-plane nodes won't work.",
            missing.what()
        ),
        keysets: Some(missing),
        ..Change::default()
    }
}

/// A rebuilt cluster has keys of its own. A keyset that is still gone has nothing to do with that.
fn with_new_keys(change: Change, missing: MissingKeysets) -> Change {
    let Some(new) = (MissingKeysets { gone: Vec::new(), ..missing }).if_any() else { return change };
    Change {
        fingerprint: format!("{} {}", change.fingerprint, fingerprint_of(&new)),
        summary: format!("{}\n\n{} The new keys are accepted too.", change.summary, new.what()),
        keysets: Some(new),
        ..change
    }
}

fn fingerprint_of(missing: &MissingKeysets) -> String {
    let replaced = missing.replaced.iter().map(|(name, etag)| format!("{name}:{etag:.8}"));
    format!("without {}", missing.gone.iter().cloned().chain(replaced).join(","))
}

/// The deletion of a cluster with this last backup and check. `None` if it is accepted, and nothing has happened since.
fn deletion_of(
    cluster: &ClusterName,
    last: Option<&Backup>,
    checked_at: Option<Timestamp>,
    accepted: Option<&Accepted>,
) -> Option<Change> {
    let last_trace = last.map(|backup| backup.at).max(checked_at);
    if accepted.and_then(Accepted::deleted_at).is_some_and(|at| Some(at) >= last_trace) {
        return None;
    }
    let backup = match last {
        Some(Backup { id, at, .. }) => format!("Its last backup is {id}, from {}. No backup is deleted.", utc(*at)),
        None => "No backup of it was found.".to_owned(),
    };
    Some(Change {
        cluster: Some(Accepted::deletion(Timestamp::now())),
        is_rebuild: true,
        fingerprint: format!("deleted after {}", last.map(|backup| backup.at).or(checked_at).unwrap_or_default()),
        title: format!("the deletion of {cluster}"),
        summary: format!(
            "{cluster} was deleted. {backup}\n\nAccepting means that the audit no longer reports the cluster as \
             missing, and that a new cluster with its name starts afresh."
        ),
        ..Change::default()
    })
}

/// The data of a cluster that has volumes. `None` if it is that of the accepted Kubernetes cluster.
async fn other_data(context: Context<'_>, catalog: &mut Catalog<'_>) -> Result<Option<Change>, Problem> {
    let (cluster, shell) = (&catalog.cluster.clone(), context.shell);
    let (newest, doubtful) = match select::choose(catalog, &Selector::Latest).await {
        Ok(choice) => (Some(choice.opened.backup), None),
        Err(BackupError::Doubtful(mut doubtful)) => {
            doubtful.backup = catalog.backups.loss(Timestamp::now()).map_or(doubtful.backup, |loss| loss.backup);
            (Some(doubtful.backup.clone()), Some(doubtful))
        }
        Err(BackupError::NoBackup(why)) if !why.has_unreadable => (None, None),
        Err(error) => return Err(error.into()),
    };
    let take_backup = advice!("Take one, and try again:").command(shell.etcd_backup("backup", cluster));
    if let Some(loss) = catalog.backups.loss(Timestamp::now()).filter(|loss| !loss.has_kubernetes) {
        let why = advice!("it has no good backup of its present etcd. {}", loss.text(cluster));
        let later = advice!("If you are rebuilding it, wait until Kubernetes runs. Then take a backup, and try again:");
        return Err(refusal(
            ErrorKind::NoBackup,
            cluster,
            why.and(later).command(shell.etcd_backup("backup", cluster)),
        ));
    }
    let began_at = began_anew_at(catalog);
    let Some(newest) = newest.filter(|newest| Some(newest.at) >= began_at) else {
        let why = advice!("it has no good backup of its present etcd.").and(take_backup);
        return Err(refusal(ErrorKind::NoBackup, cluster, why));
    };
    // The backups that were just read may show that etcd has filled its blank volumes.
    let health = catalog.health().await?;
    if health.lacks_data() {
        return Err(not_running(health.state(), cluster, shell));
    }
    let remembered = context.records.of_cluster(cluster).await?;
    let command = remembered.command(&Cluster::find(cluster, &catalog.volumes, []));
    let set_back_after = command.and_then(|command| command.set_back_after.as_ref());
    let needs_choice = doubtful.is_some() || catalog.backups.is_accepted_unreadable() || set_back_after.is_some();
    let Some(data) = catalog.backups.metadata(&newest).filter(|_| needs_choice) else {
        return Ok(None);
    };
    if let Some((one, other)) = disagreeing_members(catalog, began_at) {
        let why = advice!(
            "its members have different Kubernetes clusters, in the snapshots {one} and {other}. A new backup shows \
             whether they still do."
        );
        return Err(refusal(ErrorKind::BackupDoubtful, cluster, why.and(take_backup)));
    }
    if doubtful.is_some() && !catalog.backups.has_new_cluster(Timestamp::now()) {
        let why = advice!(
            "most of its members still have the accepted data, although the backup {} has another Kubernetes cluster.",
            newest.id
        );
        return Err(refusal(ErrorKind::BackupDoubtful, cluster, why.topic("not_restorable")));
    }
    let earlier = doubtful.as_ref().and_then(|doubtful| doubtful.earlier.as_ref());
    let before = catalog.backups.accepted_after_check(earlier, None);
    let mut accepted = Accepted { by_person_at: Some(Timestamp::now()), ..Accepted::new(newest.at, data) };
    let other = before.iter().filter(|_| doubtful.is_some()).flat_map(|before| &before.data);
    other.for_each(|data| accepted.add_foreign(data));
    let summary = match (&doubtful, set_back_after) {
        (Some(doubtful), _) => describe(context, catalog, doubtful, before.as_ref()).await,
        (None, Some(Backup { id, at, .. })) => format!(
            "etcd of {cluster} was set back by a command of etcd-manager-ctl. Its last backup from before was {id}, from \
             {}.\n\n  Now  {}  {}\n\nAccepting means that the audit no longer reports the changes that were undone. No \
             backup is deleted.",
            utc(*at),
            utc(newest.at),
            data.contents(newest.at)
        ),
        (None, None) => format!(
            "The record of the data that {cluster} should have can't be read.\n\n  Now  {}  {}\n\nAccepting means that \
             checks, locks, drills and restores use this data. No backup is deleted.",
            utc(newest.at),
            data.contents(newest.at)
        ),
    };
    let title = format!("the new data of {cluster} ({})", data.contents(newest.at));
    let fingerprint =
        data.kubernetes_id.clone().unwrap_or(data.member_ids.iter().chain(&data.installed_at_revision).join(","));
    let (cluster, is_rebuild) = (Some(accepted.replacing(before)), doubtful.is_some());
    Ok(Some(Change { cluster, is_rebuild, fingerprint, title, summary, ..Change::default() }))
}

/// When the cluster got new volumes or a new etcd, if that was after the accepted cluster was last seen.
fn began_anew_at(catalog: &Catalog) -> Option<Timestamp> {
    let etcd = Cluster::find(&catalog.cluster, &catalog.volumes, []);
    let created_at = catalog.state_store.backup_store(&MAIN.into()).and_then(|store| store.created_at);
    let seen_at = catalog.backups.accepted_cluster().map(|accepted| accepted.data_seen_at);
    etcd.created_blank_at().max(etcd.restored_at()).max(created_at).filter(|at| Some(*at) > seen_at)
}

/// The newest good snapshots of two present volumes, if they are from after `since` and have different clusters.
fn disagreeing_members(catalog: &Catalog, since: Option<Timestamp>) -> Option<(String, String)> {
    let etcd = Cluster::find(&catalog.cluster, &catalog.volumes, []);
    let present = etcd.volumes_of_main().map(|volume| BackupSource::Volume(volume.id.clone())).collect_vec();
    let snapshots = catalog.backups.good().filter(|(one, _)| present.contains(&one.source) && Some(one.at) >= since);
    let newest = snapshots.unique_by(|(one, _)| &one.source).collect_vec();
    let mut pairs = newest.iter().cartesian_product(&newest);
    let ((one, _), (other, _)) = pairs.find(|((_, one), (_, other))| one.is_other_cluster(other))?;
    Some((one.id.to_string(), other.id.to_string()))
}

/// Shows both clusters, and how to get the earlier one back.
async fn describe(
    context: Context<'_>,
    catalog: &Catalog<'_>,
    doubtful: &Doubtful,
    before: Option<&Accepted>,
) -> String {
    let (cluster, backups) = (&catalog.cluster, &catalog.backups);
    let row = |at: Timestamp, data: Option<&BackupMetadata>| {
        format!("{}  {}", utc(at), data.map_or_default(|data| data.contents(at)))
    };
    let earlier = match (&doubtful.earlier, before) {
        (Some(backup), _) => row(backup.at, backups.metadata(backup)),
        (None, Some(before)) => row(before.data_seen_at, before.data.as_ref()),
        (None, None) => "unknown".to_owned(),
    };
    let way_back = match &doubtful.earlier {
        Some(backup) => {
            let plan = Event { backup: Some(backup.id.clone()), ..Event::new(Action::Plan, cluster) };
            // Those who read the alert don't have the profile of the person who has accepted.
            let shell = Shell { profile: None, ..context.shell.clone() };
            let stays = how_long_it_stays(context, catalog, backup).await;
            advice!("{stays} To restore the last backup of the earlier data, from {}:", utc(backup.at))
                .command(plan.command(&shell))
        }
        None => "No good backup of the earlier data is left.".into(),
    };
    format!(
        "{cluster} has another Kubernetes cluster than before.\n\n  Before  {earlier}\n  Now     {}\n\nAccepting \
         means that checks, locks, drills and restores use the new data. No backup is deleted.\n{way_back}",
        row(doubtful.backup.at, backups.metadata(&doubtful.backup))
    )
}

/// A sentence on how long some backup of the earlier cluster stays. `last` is its last backup.
async fn how_long_it_stays(context: Context<'_>, catalog: &Catalog<'_>, last: &Backup) -> String {
    let backups = &catalog.backups;
    let earlier = backups.without_history().filter(|one| one.at <= last.at && !backups.is_doubtful(one));
    let locks = locks::all(context.aws).await.unwrap_or_default();
    let locked = earlier.good().filter_map(|(one, _)| Some((locks.get(one.id.snapshot()?)?.until, one))).max();
    let lock = locked.map(|(until, Backup { id, at, .. })| {
        format!(" The snapshot {id} from {} is locked until {}.", utc(*at), utc(until))
    });
    let has_volume = |one: &Backup| catalog.volumes.iter().any(|it| one.source == BackupSource::Volume(it.id.clone()));
    let until = match [last.listed()].into_iter().chain(&earlier.all).find(|one| one.id.snapshot().is_some()) {
        None => "only as long as kops keeps its backups".to_owned(),
        // DLM only deletes the snapshots of volumes that exist.
        Some(snapshot) if !has_volume(snapshot) => "until somebody deletes its snapshots".to_owned(),
        Some(snapshot) => match end_of_retention(context, snapshot).await {
            Some(end) => format!("in DLM's snapshots until about {}", end.strftime("%F")),
            None => "until DLM deletes its snapshots, and it is unknown when that is".to_owned(),
        },
    };
    format!("The earlier data stays {until}.{}", lock.unwrap_or_default())
}

/// When DLM deletes the last daily snapshot up to this one. Its policy decides that, whatever the settings are.
async fn end_of_retention(context: Context<'_>, snapshot: &Backup) -> Option<Timestamp> {
    let policies = dlm::policies(context.aws).await.ok()?;
    let policy = policies.ours.first()?;
    let run = policy.schedule(&context.settings.daily)?.latest_run(snapshot.at);
    run.checked_add(policy.retention(SCHEDULE_NAME)?).ok()
}

/// Tells the alert topic who has accepted what. This is no finding, so it pages nobody.
async fn announce(context: Context<'_>, cluster: &ClusterName, change: &Change) -> Result<(), Problem> {
    let who = context.caller_arn.map_or("Somebody".to_owned(), reported);
    let (region, account) = (&context.shell.region, context.account);
    let alert = Alert {
        subject: format!("A change of {cluster} was accepted"),
        matter: Matter::of_cluster(MessageType::Notice, cluster),
        text: format!("{who} has accepted {}, in {region} of account {account}.\n\n{}", change.title, change.summary),
        next_steps: Vec::new(),
    };
    Ok(Outbox::of_restores(context.aws, context.settings, cluster).send(&alert).await?)
}

fn not_running(state: &ClusterState, cluster: &ClusterName, shell: &Shell) -> Problem {
    let why = advice!("it is neither running nor completely deleted. {} To see what to do:", state.text());
    refusal(ErrorKind::InvalidEvent, cluster, why.command(shell.audit(Some(cluster))))
}

fn refusal(kind: ErrorKind, cluster: &ClusterName, why: Advice) -> Problem {
    let message = advice!("Nothing of {cluster} is accepted, because").and(why).topic("on-purpose");
    Problem::NotAccepted(Error::new(kind, message))
}

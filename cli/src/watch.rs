//! Follows a restore until it is over.
//!
//! The response of a long invocation can get lost, so this asks for the status every few seconds beside it.

use std::time::Duration;

use etcd_backup_core::advice::{Advice, advice};
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::format::NO_KOPS;
use etcd_backup_core::response::Status;
use etcd_backup_core::restore::Stage;
use etcd_backup_core::state::StateName;
use jiff::{SignedDuration, Timestamp};
use tokio::time::{sleep, timeout};

use crate::client::{ANSWERED_WITHIN, Client};
use crate::error::{Exit, Failure};

pub const ASK_EVERY: Duration = Duration::from_secs(3);
/// After Ctrl-C, nobody wants to wait longer than this for the status.
const LAST_ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How often in a row an event is sent if its response is lost.
const ATTEMPTS_MAX: usize = 4;
/// An invocation that resumes a restore removes its old problem within this time.
const PROBLEM_CLEARED_WITHIN: SignedDuration = SignedDuration::from_mins(1);

/// 0 only if the restore or the drill is done. After a restore, nothing may say that etcd doesn't work.
pub fn exit_code(status: &Status) -> Exit {
    match (status.stage, status.healthy, status.cluster_state) {
        (Stage::Done, ..) if status.is_drill => Exit::Success,
        (Stage::Done, None | Some(true), None | Some(StateName::InUse | StateName::Unknown)) => Exit::Success,
        _ => Exit::Failed,
    }
}

/// Sends an event that may be repeated, until there is a response.
pub async fn repeat_if_lost(event: &Event, client: &Client<'_>) -> Result<Status, Failure> {
    for _ in 1..ATTEMPTS_MAX {
        match client.send(event).await {
            Err(failure) if failure.is_lost_response() => sleep(ASK_EVERY).await,
            response => return response,
        }
    }
    client.send(event).await
}

/// Repeats an event while its restore or drill is running.
///
/// It still runs if the time of an invocation is up, or if somebody else works on it.
pub async fn repeat_until_over(event: &Event, pause: Duration, client: &Client<'_>) -> Result<Status, Failure> {
    loop {
        match repeat_if_lost(event, client).await {
            Ok(status) if status.progress.is_some() => sleep(pause).await,
            last => return last,
        }
    }
}

/// Applies a plan or resumes a restore, and shows its progress. Returns its last status.
pub async fn apply(offered: &Status, client: &Client<'_>) -> Result<Status, Failure> {
    let event = Event::with_id(Action::Restore, &offered.cluster, &offered.restore_id);
    let watch = async {
        let last = until_over(offered, client).await;
        // If the restore runs in this process, its own response is awaited, because that can't get lost.
        if client.is_local() { std::future::pending().await } else { last }
    };
    let last = tokio::select! {
        last = repeat_until_over(&event, 5 * ASK_EVERY, client) => last?,
        last = watch => last?,
    };
    client.ui.progress(&last);
    Ok(last)
}

/// Asks for the status of a restore, and shows its progress, until it has ended or has a problem.
pub async fn until_over(first: &Status, client: &Client<'_>) -> Result<Status, Failure> {
    let event = Event::with_id(Action::Status, &first.cluster, &first.restore_id);
    client.watched.replace(Some(event.clone()));
    let mut problem_is_old_until = Timestamp::now() + PROBLEM_CLEARED_WITHIN;
    let mut is_failing = false;
    client.ui.progress(first);
    loop {
        sleep(ASK_EVERY).await;
        let status: Status = match timeout(ANSWERED_WITHIN, client.send(&event)).await {
            Ok(Ok(status)) => status,
            Ok(Err(failure)) if !std::mem::replace(&mut is_failing, true) => {
                let text = "The status is unknown for now, and is asked for again";
                client.ui.note(&format!("{text}: {}", failure.message));
                continue;
            }
            _ => continue,
        };
        is_failing = false;
        client.ui.progress(&status);
        if status.progress.is_some() {
            problem_is_old_until = Timestamp::MIN;
        } else if status.stage >= Stage::Done
            || status.stage.is_unfinished() && Timestamp::now() >= problem_is_old_until
        {
            return Ok(status);
        }
    }
}

/// After Ctrl-C, says in which state the cluster is, and how to continue.
pub async fn say_where_things_stand(client: &Client<'_>) {
    client.ui.end_line(false);
    let Some(watched) = client.watched.take() else {
        return client.ui.interrupted(client.if_interrupted.get());
    };
    let command = |action| {
        let mut event = watched.clone();
        event.action = action;
        event.command(&client.shell())
    };
    let [drill, status, restore, cancel] =
        [Action::Drill, Action::Status, Action::Restore, Action::Cancel].map(command);
    let to_resume = |command| advice!("To resume it within two hours:").command(command).topic("lost-cluster");
    let text: Advice = match (watched.action, client.is_local()) {
        (Action::Drill, false) => "The drill continues in AWS, and deletes what it has created.".into(),
        (Action::Drill, true) => {
            advice!("A drill doesn't touch the cluster. This finishes the drill, and deletes what it has created:")
                .command(drill)
        }
        (_, false) => {
            let last = timeout(LAST_ANSWER_WITHIN, client.send::<Status>(&watched)).await;
            let offer = match last.ok().and_then(Result::ok).map(|last| last.stage) {
                Some(Stage::CreatingVolumes) => advice!("To cancel it before it changes the cluster:").command(cancel),
                Some(Stage::Planned) | None => advice!(
                    "When status shows that the restore is creating volumes, you can \
                        cancel the restore:"
                )
                .command(cancel),
                Some(_) => Advice::default(),
            };
            advice!("The restore continues in AWS. To see how far it is:").command(status).then(offer)
        }
        (_, true) => match client.pause(&watched).await {
            Ok(last) => {
                let state = last.cluster_state_text.unwrap_or_default();
                let resume = to_resume(client.shell().resume(&last.cluster, &last.restore_id));
                match last.stage {
                    Stage::Planned => advice!("The restore has not begun. {state}"),
                    Stage::CreatingVolumes => {
                        advice!("The restore is paused. {state}").and(resume).then("To cancel it:").command(cancel)
                    }
                    Stage::ReplacingControlPlane | Stage::StartingEtcd => advice!(
                        "The restore is paused. {state} Until it is done, the API server may be down, and {NO_KOPS}."
                    )
                    .and(resume),
                    _ => advice!("The restore has ended. {state} To see how:").command(status),
                }
            }
            Err(failure) => advice!("It is unknown how far the restore is, and the cluster may be down:")
                .and(failure.message)
                .then(format!("Until it is done, {NO_KOPS}."))
                .and(to_resume(restore)),
        },
    };
    client.ui.interrupted(&text.to_string());
}

//! Follows a restore until it is over.
//!
//! The answer of a long invocation can get lost, so this asks for the status every few seconds beside it.

use std::time::Duration;

use etcd_backup_core::answer::Status;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::restore::Stage;
use etcd_backup_core::text::NO_KOPS;
use jiff::{SignedDuration, Timestamp};
use tokio::time::{sleep, timeout};

use crate::account::Account;
use crate::ui::Ui;
use crate::{Exit, Failure};

pub const ASK_EVERY: Duration = Duration::from_secs(3);
/// A question that has no answer after this time is asked again.
const ANSWERED_WITHIN: Duration = Duration::from_secs(30);
/// How often in a row an event is sent if its answer is lost.
const ATTEMPTS_MAX: usize = 4;
/// An invocation that goes on with a restore removes its old problem within this time.
const PROBLEM_CLEARED_WITHIN: SignedDuration = SignedDuration::from_mins(1);

/// 0 only if the restore or the drill is done, and nothing says that etcd doesn't serve.
pub fn exit_code(status: &Status) -> Exit {
    if status.stage == Stage::Done && status.serves != Some(false) {
        Exit::Success
    } else {
        Exit::Failed
    }
}

/// Sends an event that may be repeated, until there is an answer.
pub async fn repeat_if_lost(event: &Event, account: &Account<'_>) -> Result<Status, Failure> {
    for _ in 1..ATTEMPTS_MAX {
        match account.send(event).await {
            Err(failure) if failure.is_lost_answer() => sleep(ASK_EVERY).await,
            answer => return answer,
        }
    }
    account.send(event).await
}

/// Carries out a plan or goes on with a restore, and shows its progress. Returns its last status.
pub async fn carry_out(
    offered: &Status,
    account: &Account<'_>,
    ui: &Ui,
) -> Result<Status, Failure> {
    let event = Event::with_id(Action::Restore, &offered.cluster, &offered.restore_id);
    let work = async {
        loop {
            // It is still running if the time of the invocation is up, or if somebody else works on it.
            match repeat_if_lost(&event, account).await {
                Ok(status) if status.progress.is_some() => sleep(5 * ASK_EVERY).await,
                last => return last,
            }
        }
    };
    let watch = async {
        let last = until_over(offered, account, ui).await;
        // Work that runs here has the last word, because its answer can't get lost.
        if account.is_local() {
            std::future::pending().await
        } else {
            last
        }
    };
    let last = tokio::select! {
        last = work => last?,
        last = watch => last?,
    };
    ui.progress(&last);
    Ok(last)
}

/// Asks for the status of a restore, and shows its progress, until it has ended or has a problem.
pub async fn until_over(first: &Status, account: &Account<'_>, ui: &Ui) -> Result<Status, Failure> {
    let event = Event::with_id(Action::Status, &first.cluster, &first.restore_id);
    account.watched.replace(Some(event.clone()));
    let (mut problem_is_old_until, mut is_failing) =
        (Timestamp::now() + PROBLEM_CLEARED_WITHIN, false);
    ui.progress(first);
    loop {
        sleep(ASK_EVERY).await;
        let status: Status = match timeout(ANSWERED_WITHIN, account.send(&event)).await {
            Ok(Ok(status)) => status,
            Ok(Err(failure)) if !std::mem::replace(&mut is_failing, true) => {
                ui.note(&format!(
                    "The status is unknown for now, and is asked for again: {}",
                    failure.error_message
                ));
                continue;
            }
            _ => continue,
        };
        is_failing = false;
        ui.progress(&status);
        if status.progress.is_some() {
            problem_is_old_until = Timestamp::MIN;
        } else if status.stage >= Stage::Done
            || status.stage.is_unfinished() && Timestamp::now() >= problem_is_old_until
        {
            return Ok(status);
        }
    }
}

/// After Ctrl-C, says in which state the cluster is, and how to go on.
pub async fn say_where_things_stand(account: &Account<'_>, ui: &Ui) {
    ui.end_line(false);
    let Some(watched) = account.watched.take() else {
        return ui.interrupted("No restore has begun.");
    };
    let command = |action| {
        account.commands().send(&Event {
            action,
            ..watched.clone()
        })
    };
    let text = match (watched.action, account.is_local()) {
        (Action::Drill, false) => {
            "The drill goes on in AWS, and deletes what it has created.".to_owned()
        }
        (Action::Drill, true) => {
            format!(
                "The cluster is unchanged. This finishes the drill, and deletes what it has created:\n{}",
                command(Action::Drill)
            )
        }
        (_, false) => format!(
            "This has only ended the watching. The restore goes on in AWS. To see how far it is:\n{}",
            command(Action::Status)
        ),
        (_, true) => match account
            .send::<Status>(&watched)
            .await
            .map(|status| status.stage)
        {
            Ok(Stage::Planned) => "The restore has not begun. Nothing has been changed.".to_owned(),
            Ok(Stage::CreatingVolumes) => format!(
                "The restore has not changed anything that the cluster uses. To go on within two hours:\n{}\nTo delete what it \
                 has created instead:\n{}",
                command(Action::Restore),
                command(Action::Cancel)
            ),
            Ok(Stage::Done | Stage::Cancelled | Stage::Replaced) => {
                format!("The restore has ended:\n{}", command(Action::Status))
            }
            _ => format!(
                "The restore has begun to replace the masters, so the API server may be down until it is done. Until then, \
                 {NO_KOPS}. To go on within two hours:\n{}",
                command(Action::Restore)
            ),
        },
    };
    ui.interrupted(&text);
}

//! The line that shows what is being done, and how far a restore is.

use std::io::{self, Write};
use std::pin::pin;
use std::time::Duration;

use etcd_backup_aws::Aws;
use etcd_backup_core::format::sanitize;
use etcd_backup_core::response::{Progress, Status};
use etcd_backup_core::restore::Stage;
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use jiff::Timestamp;
use tokio::time::timeout;

use super::text::{fit, safe};
use super::{GREEN, Ui};

const SECOND: Duration = Duration::from_secs(1);

/// The line that shows what is going on.
pub(super) struct Line {
    /// The stage of a restore that it is about, if any.
    stage: Option<Stage>,
    began_at: Timestamp,
    text: String,
    pub bar: ProgressBar,
}

impl Ui {
    /// Shows what is being done, if that takes over a second, and how much data it has moved.
    pub async fn during<T>(&self, what: &str, aws: Option<&Aws>, work: impl Future<Output = T>) -> T {
        let transferred_bytes = || aws.map_or(0, Aws::transferred_bytes);
        let before = transferred_bytes();
        let moved = || match transferred_bytes() - before {
            0 => String::new(),
            bytes => HumanBytes(bytes).to_string(),
        };
        self.showing(what, moved, work).await
    }

    /// Shows at once what is being done, until [`Self::end_line`].
    pub fn begin(&self, what: &str) {
        self.show(None, what, "");
    }

    /// Like [`Self::during`], with a bar. `counts` returns how many items are done, and how many there are.
    pub async fn counting<T>(
        &self,
        what: &str,
        counts: impl Fn() -> (usize, usize),
        work: impl Future<Output = T>,
    ) -> T {
        let amount = || match counts() {
            (_, 0) => String::new(),
            (done, total) => format!("{} {done} of {total}", bar(done as u64, total as u64)),
        };
        self.showing(what, amount, work).await
    }

    async fn showing<T>(&self, what: &str, amount: impl Fn() -> String, work: impl Future<Output = T>) -> T {
        tracing::info!("{}", sanitize(what));
        let mut work = pin!(work);
        loop {
            if let Ok(done) = timeout(SECOND, &mut work).await {
                self.end_line(false);
                return done;
            }
            self.show(None, what, &amount());
        }
    }

    /// Shows how far a restore is: one line for each stage.
    pub fn progress(&self, status: &Status) {
        let shown = self.line.borrow().as_ref().and_then(|line| line.stage);
        if shown.is_some_and(|shown| shown != status.stage) {
            let has_advanced = shown < Some(status.stage) && status.stage <= Stage::Done;
            self.end_line(has_advanced && status.healthy != Some(false));
        }
        if let Some(Progress { what, done, total }) = &status.progress {
            self.warnings_of(status);
            let text = format!("{}: {}", titles(status.stage).0, safe(what));
            self.show(Some(status.stage), &text, &bar(*done, *total));
        }
    }

    /// Updates the line. Only a moving line has the `amount`.
    fn show(&self, stage: Option<Stage>, text: &str, amount: &str) {
        let mut line = self.line.borrow_mut();
        let line = line.get_or_insert_with(|| Line {
            stage,
            began_at: Timestamp::now(),
            text: String::new(),
            bar: self.spinner(),
        });
        line.bar.set_prefix(amount.to_owned());
        if line.text != text {
            text.clone_into(&mut line.text);
            line.bar.set_message(line.text.clone());
            if !self.has_moving_lines {
                let _ = writeln!(anstream::stderr(), "{}", fit(text, io::stderr()));
            }
        }
    }

    fn spinner(&self) -> ProgressBar {
        if !self.has_moving_lines {
            return ProgressBar::hidden();
        }
        let style = ProgressStyle::with_template("{spinner:.cyan} {wide_msg} {prefix}").expect("the template is valid");
        let bar = ProgressBar::new_spinner().with_style(style.tick_chars("⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏ "));
        bar.enable_steady_tick(Duration::from_millis(100));
        bar
    }

    /// Removes the moving line. A stage that has succeeded leaves a line with its duration.
    pub fn end_line(&self, has_succeeded: bool) {
        let Some(line) = self.line.take() else { return };
        line.bar.finish_and_clear();
        if has_succeeded && let Some(stage) = line.stage {
            let seconds = Timestamp::now().duration_since(line.began_at).as_secs();
            let title = titles(stage).1;
            let time = format!("{}:{:02}", seconds / 60, seconds % 60);
            self.eprint(&format!("{GREEN}✓{GREEN:#} {title:50} {time}"));
        }
    }
}

fn bar(done: u64, total: u64) -> String {
    let filled = (done * 10).checked_div(total).unwrap_or(0).min(10) as usize;
    format!("{}{}", "█".repeat(filled), "░".repeat(10 - filled))
}

/// What a stage is called while it runs, and afterwards.
fn titles(stage: Stage) -> (&'static str, &'static str) {
    match stage {
        Stage::ReplacingControlPlane => ("Replacing control-plane nodes", "Terminated the old control-plane nodes"),
        Stage::StartingEtcd => ("Starting etcd", "Started etcd on the new volumes"),
        _ => ("Creating volumes", "Created the new volumes"),
    }
}

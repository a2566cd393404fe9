//! A backup store: the folder of an etcd cluster in kops's state store.
//!
//! It has the backups, and two files whose loss makes etcd-manager replace a running etcd by an empty one.
//!
//! Sources: etcd-manager `pkg/commands/vfs.go`, `pkg/backup/vfs.go` and `pkg/controller/controller.go`.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use jiff::civil::Date;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::s3_prefix::S3Prefix;
use crate::advice::{Advice, advice};
use crate::cluster::{CLOCK_SKEW_MAX, Volume};
use crate::day::day_of;
use crate::format::{Truncated, sanitize};
use crate::ids::{BackupId, ClusterName, EtcdClusterName, time_of_kops_backup};
use crate::shell::{Shell, ShellCommand};

/// Files in a storage class such as `GLACIER`, each with its folder.
pub type ArchivedFiles = Truncated<(S3Prefix, String), 20>;

/// etcd-manager writes this file after it has created an etcd cluster. Without it, the etcd cluster counts as new.
pub const CREATED: &str = "control/etcd-cluster-created";
/// kops writes this file. It has the number of members and the version of etcd.
pub const SPEC: &str = "control/etcd-cluster-spec";
/// The end of the path of the file that etcd-manager writes when a backup is complete.
pub const BACKUP: &str = "/_etcd_backup.meta";
/// The end of the path of a backup's database.
pub const BACKUP_DATA: &str = "/etcd.backup.gz";
/// The functions may only list backup stores whose path has this.
pub const BACKUPS: &str = "/backups/etcd/";
/// The end of the path of a command.
const COMMAND: &str = "/_command.json";
/// The [`BackupStoreProblem::cause`] of a command that waits.
pub const COMMAND_WAITS: &str = "CommandWaits";
/// That of an etcd cluster that only lacks [`CREATED`].
pub const CREATED_MISSING: &str = "CreatedMissing";
/// etcd has started within this time after kops has created a cluster, even if somebody had to correct the spec.
const FIRST_START_WITHIN: SignedDuration = SignedDuration::from_hours(24);
/// How many waiting commands a message deletes. If there are more, the next message has them.
const COMMANDS_MAX: usize = 10;

/// The folder of an etcd cluster in the state store.
#[derive(Clone, Debug)]
pub struct BackupStore {
    pub cluster: ClusterName,
    /// `main`, `events` or another etcd cluster.
    pub etcd_cluster: EtcdClusterName,
    /// Usually `<state store>/<cluster>/backups/etcd/<etcd cluster>`.
    pub location: S3Prefix,
    /// The paths of the files in it.
    pub files: BTreeSet<String>,
    /// Those of them that are in a storage class such as `GLACIER`. S3 may have restored a copy for some days.
    pub archived: BTreeSet<String>,
    /// When S3 got [`CREATED`].
    pub created_at: Option<Timestamp>,
    /// When S3 got the latest of the backups whose name is in the future.
    pub future_written_at: Option<Timestamp>,
    /// Whether [`SPEC`] was read, and has no spec.
    pub is_spec_invalid: bool,
    /// The time between two backups, if kops's spec names it.
    pub backup_interval: Option<SignedDuration>,
    /// S3's header `x-amz-expiration` for the files that a lifecycle rule will delete.
    pub expirations: BTreeMap<String, String>,
}

/// A backup that etcd-manager has written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KopsBackup {
    pub id: BackupId,
    /// The time in its name, by the clock of the node that wrote it.
    pub at: Timestamp,
}

impl KopsBackup {
    fn named(name: &str) -> Option<Self> {
        Some(Self { at: time_of_kops_backup(name)?, id: BackupId::Kops(name.into()) })
    }
}

/// A reason why an etcd cluster may lose its data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStoreProblem {
    fault: Flaw,
    cluster: ClusterName,
    pub etcd_cluster: EtcdClusterName,
    location: S3Prefix,
    /// The paths of the commands that etcd-manager hasn't applied yet, or is applying now.
    commands: Vec<String>,
    newest_backup: Option<KopsBackup>,
    may_run_kops: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
enum Flaw {
    CommandWaits,
    CreatedMissing,
    SpecMissing,
    BothMissing,
    /// There is neither a control file nor a backup.
    Empty,
    Expires(BTreeMap<String, String>),
    SpecInvalid,
}

/// The risk that etcd-manager empties or overwrites an etcd cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Risk {
    /// It happens if another file is lost.
    Possible,
    /// It can happen at any time, also after a restore.
    AnyTime,
}

impl BackupStore {
    /// Whether it has any files.
    pub fn exists(&self) -> bool {
        !self.files.is_empty()
    }

    pub fn has_command(&self) -> bool {
        self.files.iter().any(|file| file.ends_with(COMMAND))
    }

    /// Whether kops has added this etcd cluster, and etcd-manager hasn't started it yet. It then has nothing to lose.
    ///
    /// `main` has the data, so this is never assumed of it. A running etcd whose `backupStore` was moved has the same
    /// files, which only its volumes tell apart.
    pub fn has_never_run(&self) -> bool {
        !self.etcd_cluster.is_main() && self.is_unused()
    }

    /// Whether it has kops's file, and none of etcd-manager's.
    pub fn is_unused(&self) -> bool {
        self.files.contains(SPEC) && !self.files.contains(CREATED) && self.described().next().is_none()
    }

    /// Whether kops has just created these volumes, and etcd-manager hasn't started this etcd cluster yet.
    ///
    /// An older cluster has the same files after a lifecycle rule has deleted the others. Waiting would empty its etcd.
    pub fn awaits_first_start<'a>(&self, volumes: impl Iterator<Item = &'a Volume>, now: Timestamp) -> bool {
        let created_at = volumes.map(|volume| (!volume.is_from_snapshot).then_some(volume.created)).min().flatten();
        !self.files.contains(CREATED) && created_at.is_some_and(|at| now <= at + FIRST_START_WITHIN)
    }

    /// The backups that have both their files. The newest is last.
    pub fn backups(&self) -> impl DoubleEndedIterator<Item = KopsBackup> {
        self.described().filter_map(|name| self.whole(name))
    }

    /// The names of the backups that etcd-manager has completed. A lifecycle rule may have deleted their data since.
    fn described(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.files.iter().filter_map(|file| file.strip_suffix(BACKUP))
    }

    fn whole(&self, name: &str) -> Option<KopsBackup> {
        KopsBackup::named(name).filter(|_| self.files.contains(&[name, BACKUP_DATA].concat()))
    }

    /// The days, in UTC, of its backups.
    pub fn days(&self) -> BTreeSet<Date> {
        // A name begins with its day, and most days have many backups.
        let by_day = self.described().chunk_by(|name| name.get(..10));
        let firsts = by_day.into_iter().filter_map(|(_, mut names)| names.find_map(|name| self.whole(name)));
        firsts.map(|backup| day_of(backup.at)).collect()
    }

    /// The files of a backup that are in an archive.
    pub fn archived_files(&self, backup: &BackupId) -> ArchivedFiles {
        let files = [BACKUP_DATA, BACKUP].map(|file| format!("{backup}{file}"));
        files
            .into_iter()
            .filter(|file| self.archived.contains(file))
            .map(|file| (self.location.clone(), file))
            .collect()
    }

    /// The newest backup. Those with a future time in their name are skipped.
    pub fn newest_backup(&self, now: Timestamp) -> Option<KopsBackup> {
        self.backups().rfind(|backup| backup.at <= now + CLOCK_SKEW_MAX)
    }

    /// Finds out what is wrong. The problem that must be solved first comes first.
    ///
    /// kops writes [`SPEC`] for all etcd clusters at once. So `may_run_kops` must only be true if all of them have
    /// [`CREATED`]. An etcd cluster that `awaits_start` doesn't need that file.
    pub fn problems(&self, may_run_kops: bool, awaits_start: bool, now: Timestamp) -> Vec<BackupStoreProblem> {
        let commands: Vec<String> =
            self.files.iter().filter(|file| file.ends_with(COMMAND)).take(COMMANDS_MAX).cloned().collect();
        // The repair only needs a backup's description.
        let newest_backup = self.described().filter_map(KopsBackup::named).rfind(|one| one.at <= now + CLOCK_SKEW_MAX);
        let missing = match (self.files.contains(CREATED), self.files.contains(SPEC)) {
            (true, true) => self.is_spec_invalid.then_some(Flaw::SpecInvalid),
            (false, true) => (!awaits_start).then_some(Flaw::CreatedMissing),
            (true, false) => Some(Flaw::SpecMissing),
            (false, false) if newest_backup.is_none() => Some(Flaw::Empty),
            (false, false) => Some(Flaw::BothMissing),
        };
        let faults = [
            (!commands.is_empty()).then_some(Flaw::CommandWaits),
            missing,
            (!self.expirations.is_empty()).then(|| Flaw::Expires(self.expirations.clone())),
        ];
        let problems = faults.into_iter().flatten().map(|fault| BackupStoreProblem {
            fault,
            cluster: self.cluster.clone(),
            etcd_cluster: self.etcd_cluster.clone(),
            location: self.location.clone(),
            commands: commands.clone(),
            newest_backup: newest_backup.clone(),
            may_run_kops,
        });
        problems.collect()
    }
}

impl BackupStoreProblem {
    /// A name that is the same for all backup stores with this problem.
    pub fn cause(&self) -> &'static str {
        (&self.fault).into()
    }

    /// The bucket, if one of its lifecycle rules is the cause.
    pub fn bucket_with_rule(&self) -> Option<&str> {
        matches!(self.fault, Flaw::Expires(_)).then_some(self.location.bucket.as_str())
    }

    pub fn risk(&self) -> Risk {
        match self.fault {
            Flaw::CommandWaits | Flaw::CreatedMissing | Flaw::BothMissing => Risk::AnyTime,
            // If the backup store is empty, the control-plane nodes may use another one.
            Flaw::SpecMissing | Flaw::SpecInvalid | Flaw::Empty | Flaw::Expires(_) => Risk::Possible,
        }
    }

    pub fn message(&self) -> String {
        let name = format!("{} of {}", self.etcd_cluster, self.cluster);
        let location = &self.location;
        match &self.fault {
            Flaw::CommandWaits => format!(
                "A command to restore a backup waits in the state store for {name}. etcd-manager applies it when its \
                 leader restarts, and overwrites newer data. It comes from etcd-manager-ctl, or from etcd-manager \
                 itself when etcd's version changes."
            ),
            Flaw::CreatedMissing => format!(
                "The file etcd-cluster-created of {name} is missing in the state store. Without it, etcd-manager \
                 replaces a running etcd by an empty one within seconds."
            ),
            Flaw::SpecMissing => format!(
                "The file etcd-cluster-spec of {name} is missing in the state store. Without it, etcd-manager makes no \
                 backups after its leader has restarted."
            ),
            Flaw::SpecInvalid => format!(
                "The file etcd-cluster-spec of {name} in the state store is empty or damaged. Without a valid one, \
                 etcd-manager makes no backups after its leader has restarted."
            ),
            Flaw::BothMissing => format!(
                "The files etcd-cluster-created and etcd-cluster-spec of {name} are missing in the state store. The \
                 next kops update cluster, kops reconcile cluster or terraform apply empties this etcd."
            ),
            Flaw::Empty => format!(
                "The state store has no files of {name}: {location} is empty. Either they have expired, or kops keeps \
                 them elsewhere."
            ),
            Flaw::Expires(files) => format!(
                "A lifecycle rule of the bucket {} will delete files of {name}. Without them, etcd-manager replaces a \
                 running etcd by an empty one.\n{}",
                location.bucket,
                files.iter().map(|(file, header)| format!("  {file}: {}", sanitize(header))).join("\n")
            ),
        }
    }

    pub fn next_step(&self, shell: &Shell) -> Advice {
        let location = &self.location;
        let repair = self.repair(shell);
        match self.fault {
            Flaw::CommandWaits => advice!(
                "If kubectl gets no answer, etcd-manager may be copying that backup into a new etcd, also on volumes \
                 that were blank. Without the command, it would serve a half-filled etcd. So let it finish, or delete \
                 the command and at once restore the newest backup from before the API server stopped answering. Name \
                 that backup, because a later one may be half-filled."
            )
            .then(
                "Deleting the command is safe if kubectl works, or if the etcd volumes are gone. If somebody is \
                 using etcd-manager-ctl, ask them first. This deletes it:",
            )
            .commands(self.script(self.commands.iter().map(|path| with_file(shell.s3("s3 rm"), path)).collect())),
            Flaw::CreatedMissing => {
                // An old cluster whose backups have expired looks the same as a new one.
                let write = if self.newest_backup.is_some() {
                    "Write the file at once:"
                } else {
                    "Write the file at once, unless this is a new cluster that has never run. With the file, a new \
                     cluster's etcd would never start. For a new cluster, read /var/log/etcd.log on a control-plane \
                     node instead. If the cluster has run before:"
                };
                Advice::from(write)
                    .commands(self.script(vec![write_created(shell)]))
                    .then(
                        "Then check whether your data is still there. With several control-plane nodes, ask a few \
                         times:",
                    )
                    .command(ShellCommand::new("kubectl get namespace kube-system"))
                    .then(
                        "Your data is gone if each answer is NotFound, or shows a namespace that is younger than the \
                         data that you expect. In that case, restore a backup from before the loss.",
                    )
            }
            Flaw::SpecMissing => {
                advice!("Write both files again, because the other one is probably as old.").and(repair)
            }
            Flaw::SpecInvalid | Flaw::BothMissing => advice!("Write both files again.").and(repair),
            Flaw::Empty => advice!(
                "kops before 1.12 has no such files: then don't write them. If all your clusters are that old, set the \
                 stack's parameter StateStore to none. The steps below are only for a cluster with a newer kops. Find \
                 out where kops keeps them:"
            )
            .command(
                ShellCommand::new("kops get cluster").arg(&self.cluster).words("--full -o yaml | grep backupStore"),
            )
            .then(format!(
                "If that isn't {location}, correct the stack's parameter StateStore. If the location is right, write \
                 the files again."
            ))
            .and(repair),
            Flaw::Expires(_) => advice!("Remove the rule, or limit it to another prefix. This shows the rules:")
                .command(shell.s3("s3api get-bucket-lifecycle-configuration").option("--bucket", &location.bucket)),
        }
    }

    /// Writes both control files. If [`SPEC`] existed without [`CREATED`], etcd-manager would empty etcd.
    fn repair(&self, shell: &Shell) -> Advice {
        let mut steps =
            vec![write_created(shell), ShellCommand::new("sleep 60"), with_file(shell.s3("s3 ls"), CREATED)];
        let and_then = if let Some(newest) = &self.newest_backup {
            let meta = with_file(shell.s3("s3 cp"), &format!("{}{BACKUP}", newest.id));
            steps.push(meta.words("- | jq -ce .clusterSpec").into_variable("SPEC"));
            steps.push(write(r#"echo "$SPEC""#, SPEC, shell));
            Advice::default()
        } else if self.may_run_kops {
            advice!("Then let kops write etcd-cluster-spec:").command(ShellCommand::kops_update(&self.cluster))
        } else {
            let audit = shell.audit(None);
            advice!("Don't run kops or Terraform afterwards, either, until the audit says so. Ask it again:")
                .command(audit)
        };
        advice!(
            "Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have \
             succeeded. They take a minute."
        )
        .commands(self.script(steps))
        .then(and_then)
        .then(if self.commands.is_empty() {
            "etcd-manager makes backups again after all control-plane nodes have been replaced, one at a time or by a \
             restore."
        } else {
            "Replace no control-plane node while the command to restore a backup waits, because a new node would apply \
             it. etcd-manager makes backups again after all nodes have been replaced."
        })
    }

    /// A shell script in which each step only runs if the one before has succeeded. `$E` is the folder.
    fn script(&self, steps: Vec<ShellCommand>) -> impl Iterator<Item = ShellCommand> {
        let set_folder = ShellCommand::new("E=").joined(self.location.url());
        [set_folder].into_iter().chain(steps.into_iter().reduce(ShellCommand::and_below))
    }
}

/// Adds a file in the folder `$E` as an argument.
fn with_file(command: ShellCommand, path: &str) -> ShellCommand {
    command.words(r#""$E"/"#).joined(path)
}

/// Writes the output of `echo` to a file in the folder `$E`.
fn write(echo: &'static str, path: &str, shell: &Shell) -> ShellCommand {
    ShellCommand::new(echo).pipe(with_file(shell.s3("s3 cp").words("-"), path))
}

/// `date +%N` doesn't exist on macOS.
fn write_created(shell: &Shell) -> ShellCommand {
    let echo = r#"echo "{\"timestamp\":$(date +%s)000000000}""#;
    write(echo, CREATED, shell)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2026-11-22T07:30:00Z";

    fn healthy() -> BackupStore {
        let files = [
            "2026-11-22T07:00:12Z-000041/_etcd_backup.meta",
            "2026-11-22T07:00:12Z-000041/etcd.backup.gz",
            "2026-11-22T07:15:12Z-000042/_etcd_backup.meta",
            "2026-11-22T07:15:12Z-000042/etcd.backup.gz",
            // etcd-manager is still writing this one.
            "2026-11-22T07:30:12Z-000043/etcd.backup.gz",
            CREATED,
            SPEC,
        ];
        BackupStore {
            future_written_at: None,
            archived: Default::default(),
            is_spec_invalid: false,
            cluster: "k8s.mycompany.tld".into(),
            etcd_cluster: "main".into(),
            location: S3Prefix::parse("s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main").unwrap(),
            files: files.map(str::to_owned).into(),
            created_at: None,
            backup_interval: None,
            expirations: BTreeMap::new(),
        }
    }

    #[test]
    fn every_call_of_the_aws_cli_has_the_profile() {
        let mut store = healthy();
        store.files.retain(|file| !file.starts_with("control/"));
        store.files.insert("control/1/_command.json".to_owned());
        let shell = Shell { profile: Some("ops".to_owned()), ..Shell::default() };
        let problems = store.problems(false, false, NOW.parse().unwrap());
        let text = String::from_iter(problems.iter().map(|problem| problem.next_step(&shell).to_string()));
        let calls = text.matches("aws s3").count();
        assert!(calls >= 5, "{text}");
        assert_eq!(text.matches("--profile ops").count(), calls, "{text}");
    }

    /// The problems after a change to a healthy backup store.
    fn after(change: impl FnOnce(&mut BackupStore)) -> String {
        let mut store = healthy();
        change(&mut store);
        let problems = store.problems(false, false, NOW.parse().unwrap());
        let texts = problems.iter().map(|problem| {
            let effect = if problem.risk() == Risk::AnyTime { "prevents a restore" } else { "warning" };
            format!("{}\n({effect}) {}", problem.message(), problem.next_step(&Shell::new("eu-west-2".to_owned())))
        });
        texts.collect::<Vec<_>>().join("\n\n")
    }

    fn lose(files: &[&str]) -> String {
        after(|store| store.files.retain(|file| !files.contains(&file.as_str())))
    }

    #[test]
    fn only_a_backup_with_both_files_counts() {
        let mut store = healthy();
        store.files.insert("2026-11-01T00:00:12Z-000001/_etcd_backup.meta".to_owned());
        assert_eq!((store.backups().count(), store.days().len()), (2, 1));
        store.files.retain(|file| !file.ends_with(BACKUP_DATA) && file != CREATED);
        assert_eq!((store.backups().count(), store.is_unused()), (0, false));
    }

    #[test]
    fn a_healthy_backup_store_has_no_problems() {
        assert_eq!(after(|_| {}), "");
    }

    #[test]
    fn a_lifecycle_rule_is_found_in_time() {
        let header = r#"expiry-date="Fri, 01 Jan 2027 00:00:00 GMT", rule-id="expire-old""#;
        let text =
            after(|store| store.expirations = [CREATED, SPEC].map(|file| (file.to_owned(), header.to_owned())).into());
        insta::assert_snapshot!(text, @r#"
        A lifecycle rule of the bucket my-kops-state will delete files of main of k8s.mycompany.tld. Without them, etcd-manager replaces a running etcd by an empty one.
          control/etcd-cluster-created: expiry-date="Fri, 01 Jan 2027 00:00:00 GMT", rule-id="expire-old"
          control/etcd-cluster-spec: expiry-date="Fri, 01 Jan 2027 00:00:00 GMT", rule-id="expire-old"
        (warning) Remove the rule, or limit it to another prefix. This shows the rules:
        aws s3api get-bucket-lifecycle-configuration --bucket my-kops-state
        "#);
    }

    #[test]
    fn both_files_are_missing() {
        insta::assert_snapshot!(lose(&[CREATED, SPEC]), @r#"
        The files etcd-cluster-created and etcd-cluster-spec of main of k8s.mycompany.tld are missing in the state store. The next kops update cluster, kops reconcile cluster or terraform apply empties this etcd.
        (prevents a restore) Write both files again. Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have succeeded. They take a minute.
        E=s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - "$E"/control/etcd-cluster-created &&
          sleep 60 &&
          aws s3 ls "$E"/control/etcd-cluster-created &&
          SPEC=$(aws s3 cp "$E"/2026-11-22T07:15:12Z-000042/_etcd_backup.meta - | jq -ce .clusterSpec) &&
          echo "$SPEC" | aws s3 cp - "$E"/control/etcd-cluster-spec
        etcd-manager makes backups again after all control-plane nodes have been replaced, one at a time or by a restore.
        "#);
    }

    #[test]
    fn etcd_cluster_spec_is_missing() {
        insta::assert_snapshot!(lose(&[SPEC]), @r#"
        The file etcd-cluster-spec of main of k8s.mycompany.tld is missing in the state store. Without it, etcd-manager makes no backups after its leader has restarted.
        (warning) Write both files again, because the other one is probably as old. Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have succeeded. They take a minute.
        E=s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - "$E"/control/etcd-cluster-created &&
          sleep 60 &&
          aws s3 ls "$E"/control/etcd-cluster-created &&
          SPEC=$(aws s3 cp "$E"/2026-11-22T07:15:12Z-000042/_etcd_backup.meta - | jq -ce .clusterSpec) &&
          echo "$SPEC" | aws s3 cp - "$E"/control/etcd-cluster-spec
        etcd-manager makes backups again after all control-plane nodes have been replaced, one at a time or by a restore.
        "#);
    }

    #[test]
    fn etcd_cluster_created_is_missing() {
        insta::assert_snapshot!(lose(&[CREATED]), @r#"
        The file etcd-cluster-created of main of k8s.mycompany.tld is missing in the state store. Without it, etcd-manager replaces a running etcd by an empty one within seconds.
        (prevents a restore) Write the file at once:
        E=s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - "$E"/control/etcd-cluster-created
        Then check whether your data is still there. With several control-plane nodes, ask a few times:
        kubectl get namespace kube-system
        Your data is gone if each answer is NotFound, or shows a namespace that is younger than the data that you expect. In that case, restore a backup from before the loss.
        "#);
    }

    #[test]
    fn everything_is_missing() {
        insta::assert_snapshot!(after(|store| store.files.clear()), @r#"
        The state store has no files of main of k8s.mycompany.tld: s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main is empty. Either they have expired, or kops keeps them elsewhere.
        (warning) kops before 1.12 has no such files: then don't write them. If all your clusters are that old, set the stack's parameter StateStore to none. The steps below are only for a cluster with a newer kops. Find out where kops keeps them:
        kops get cluster k8s.mycompany.tld --full -o yaml | grep backupStore
        If that isn't s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main, correct the stack's parameter StateStore. If the location is right, write the files again. Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have succeeded. They take a minute.
        E=s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - "$E"/control/etcd-cluster-created &&
          sleep 60 &&
          aws s3 ls "$E"/control/etcd-cluster-created
        Don't run kops or Terraform afterwards, either, until the audit says so. Ask it again:
        etcd-backup audit --region eu-west-2
        etcd-manager makes backups again after all control-plane nodes have been replaced, one at a time or by a restore.
        "#);
    }

    /// Only one step deletes the command, and it says when that is safe.
    #[test]
    fn a_command_waits() {
        let command = "control/2026-11-20T15:02:11Z-000000/_command.json";
        insta::assert_snapshot!(after(|store| {
            store.files.insert(command.to_owned());
        }), @r#"
        A command to restore a backup waits in the state store for main of k8s.mycompany.tld. etcd-manager applies it when its leader restarts, and overwrites newer data. It comes from etcd-manager-ctl, or from etcd-manager itself when etcd's version changes.
        (prevents a restore) If kubectl gets no answer, etcd-manager may be copying that backup into a new etcd, also on volumes that were blank. Without the command, it would serve a half-filled etcd. So let it finish, or delete the command and at once restore the newest backup from before the API server stopped answering. Name that backup, because a later one may be half-filled.
        Deleting the command is safe if kubectl works, or if the etcd volumes are gone. If somebody is using etcd-manager-ctl, ask them first. This deletes it:
        E=s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main
        aws s3 rm "$E"/control/2026-11-20T15:02:11Z-000000/_command.json
        "#);
        insta::assert_snapshot!(after(|store| {
            store.files.insert(command.to_owned());
            store.files.remove(SPEC);
        }), @r#"
        A command to restore a backup waits in the state store for main of k8s.mycompany.tld. etcd-manager applies it when its leader restarts, and overwrites newer data. It comes from etcd-manager-ctl, or from etcd-manager itself when etcd's version changes.
        (prevents a restore) If kubectl gets no answer, etcd-manager may be copying that backup into a new etcd, also on volumes that were blank. Without the command, it would serve a half-filled etcd. So let it finish, or delete the command and at once restore the newest backup from before the API server stopped answering. Name that backup, because a later one may be half-filled.
        Deleting the command is safe if kubectl works, or if the etcd volumes are gone. If somebody is using etcd-manager-ctl, ask them first. This deletes it:
        E=s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main
        aws s3 rm "$E"/control/2026-11-20T15:02:11Z-000000/_command.json

        The file etcd-cluster-spec of main of k8s.mycompany.tld is missing in the state store. Without it, etcd-manager makes no backups after its leader has restarted.
        (warning) Write both files again, because the other one is probably as old. Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have succeeded. They take a minute.
        E=s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - "$E"/control/etcd-cluster-created &&
          sleep 60 &&
          aws s3 ls "$E"/control/etcd-cluster-created &&
          SPEC=$(aws s3 cp "$E"/2026-11-22T07:15:12Z-000042/_etcd_backup.meta - | jq -ce .clusterSpec) &&
          echo "$SPEC" | aws s3 cp - "$E"/control/etcd-cluster-spec
        Replace no control-plane node while the command to restore a backup waits, because a new node would apply it. etcd-manager makes backups again after all nodes have been replaced.
        "#);
    }
}

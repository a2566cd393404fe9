//! The files in kops's state store whose loss makes etcd-manager replace a running etcd by an empty one.
//!
//! Sources: etcd-manager `pkg/commands/vfs.go`, `pkg/backup/vfs.go` and `pkg/controller/controller.go`.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};

use crate::corrections::shell_quoted;
use crate::ids::{ClusterName, EtcdClusterName, MAIN};
use crate::schedule::utc;

/// etcd-manager writes this file after it has created an etcd cluster. Without it, the etcd cluster counts as new.
pub const CREATED: &str = "control/etcd-cluster-created";
/// kops writes this file. It has the number of members and the version of etcd.
pub const SPEC: &str = "control/etcd-cluster-spec";
/// The end of the path of the file that etcd-manager writes when a backup is complete.
const BACKUP: &str = "/_etcd_backup.meta";
/// The end of the path of a command.
const COMMAND: &str = "/_command.json";
/// etcd-manager makes a backup every 15 minutes, unless this is configured otherwise.
const BACKUP_AGE_MAX: SignedDuration = SignedDuration::from_hours(24);

/// The folder of an etcd cluster in the state store.
#[derive(Clone, Debug)]
pub struct Folder {
    pub cluster: ClusterName,
    /// `main`, `events` or another etcd cluster.
    pub etcd_cluster: EtcdClusterName,
    pub region: String,
    pub bucket: String,
    /// `k8s.mycompany.tld/backups/etcd/main`
    pub path: String,
    /// The paths of the files in it.
    pub files: BTreeSet<String>,
    /// When etcd-manager created the etcd cluster: the time of [`CREATED`].
    pub created: Option<Timestamp>,
    /// S3's header `x-amz-expiration` for the files that a lifecycle rule will delete.
    pub expirations: BTreeMap<&'static str, String>,
}

/// A reason why an etcd cluster may lose its data, or has no new backups in the state store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub message: String,
    /// What to do. Commands are on lines of their own.
    pub next_step: String,
    pub risk: Risk,
}

/// The risk that etcd-manager empties or overwrites an etcd cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Risk {
    /// There are only no new backups.
    None,
    /// It happens if another file is lost.
    Possible,
    /// It can happen at any time, also after a restore.
    AnyTime,
}

impl Folder {
    /// Whether it has any files.
    pub fn exists(&self) -> bool {
        !self.files.is_empty()
    }

    pub fn is_main(&self) -> bool {
        self.etcd_cluster.as_str() == MAIN
    }

    /// The complete backups: when they were taken, and their names. The newest is last.
    pub fn backups(&self) -> impl DoubleEndedIterator<Item = (Timestamp, &str)> {
        self.files.iter().filter_map(|file| {
            let name = file.strip_suffix(BACKUP)?;
            let (time, _number) = name.rsplit_once('-')?;
            Some((time.parse().ok()?, name))
        })
    }

    /// The time and the name of the newest backup. A name is `2026-11-22T06:00:12Z-000042`.
    pub fn newest_backup(&self) -> Option<(Timestamp, &str)> {
        self.backups().next_back()
    }

    /// Finds out what is wrong. The problem that must be solved first comes first.
    ///
    /// kops writes [`SPEC`] for all etcd clusters at once. So `may_run_kops` must only be true if all of them have [`CREATED`].
    pub fn problems(&self, may_run_kops: bool, now: Timestamp) -> Vec<Problem> {
        let problems = [
            self.command_waits(),
            self.file_missing(may_run_kops),
            self.file_expires(),
            self.backup_overdue(now),
        ];
        problems.into_iter().flatten().collect()
    }

    fn command_waits(&self) -> Option<Problem> {
        let deletions = self.deletions();
        if deletions.is_empty() {
            return None;
        }
        let message = format!(
            "A command to restore a backup waits in the state store for {}. etcd-manager carries it out when its leader \
             restarts, and overwrites newer data.",
            self.name()
        );
        let next_step = format!(
            "Delete the command, unless somebody is restoring this cluster with etcd-manager-ctl right now:\n{}",
            self.script(deletions)
        );
        Some(Problem {
            message,
            next_step,
            risk: Risk::AnyTime,
        })
    }

    fn file_missing(&self, may_run_kops: bool) -> Option<Problem> {
        let (name, url, repair) = (self.name(), self.url(), self.repair(may_run_kops));
        let (has_created, has_spec) = (self.files.contains(CREATED), self.files.contains(SPEC));
        let is_empty = !has_created && !has_spec && self.newest_backup().is_none();
        let (message, next_step) = match (has_created, has_spec) {
            (true, true) => return None,
            (false, true) => (
                format!(
                    "The file etcd-cluster-created of {name} is missing in the state store. Without it, etcd-manager \
                     replaces a running etcd by an empty one within seconds."
                ),
                format!(
                    "Write the file at once:\n{}\nThen check whether your data is still there. If it isn't, restore a backup from \
                     before the loss:\nkubectl get namespaces",
                    self.script(vec![WRITE_CREATED.to_owned()])
                ),
            ),
            (true, false) => (
                format!(
                    "The file etcd-cluster-spec of {name} is missing in the state store. Without it, etcd-manager makes no \
                     backups after its leader has restarted."
                ),
                format!(
                    "Write both files again, because the other one is probably as old. {repair}"
                ),
            ),
            (false, false) if is_empty => (
                format!(
                    "The state store has no files of {name}: {url} is empty. Either they have expired, or kops keeps them \
                     elsewhere."
                ),
                format!(
                    "Find out where kops keeps them:\nkops get cluster {} --full -o yaml | grep backupStore\nIf that isn't \
                     {url}, correct the stack's parameter StateStore. Otherwise write them again. {repair}",
                    self.cluster
                ),
            ),
            (false, false) => (
                format!(
                    "The files etcd-cluster-created and etcd-cluster-spec of {name} are missing in the state store. The \
                     next kops update cluster, kops reconcile cluster or terraform apply empties this etcd."
                ),
                format!("Write both files again. {repair}"),
            ),
        };
        // Without any file, the masters may use another state store.
        let risk = if has_created || is_empty {
            Risk::Possible
        } else {
            Risk::AnyTime
        };
        Some(Problem {
            message,
            next_step,
            risk,
        })
    }

    /// Writes both control files. If the second one existed without the first, etcd-manager would empty etcd.
    fn repair(&self, may_run_kops: bool) -> String {
        let mut steps = self.deletions();
        steps.extend([
            WRITE_CREATED.to_owned(),
            "sleep 60".to_owned(),
            "aws s3 ls $E/control/etcd-cluster-created".to_owned(),
        ]);
        let and_then = if let Some((_, newest)) = self.newest_backup() {
            steps.push(format!(
                "SPEC=$(aws s3 cp $E/{newest}{BACKUP} - | jq -ce .clusterSpec)"
            ));
            steps.push("echo \"$SPEC\" | aws s3 cp - $E/control/etcd-cluster-spec".to_owned());
            String::new()
        } else if may_run_kops {
            let cluster = &self.cluster;
            format!("Then let kops write etcd-cluster-spec:\nkops update cluster {cluster} --yes\n")
        } else {
            "Don't run kops or Terraform afterwards, either, until the audit says so. Ask it again:\ninvoke audit '{}'\n".to_owned()
        };
        format!(
            "Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have \
             succeeded. They take a minute.\n{}\n{and_then}etcd-manager makes backups again after all masters have been \
             replaced, one at a time or by a restore.",
            self.script(steps)
        )
    }

    fn file_expires(&self) -> Option<Problem> {
        if self.expirations.is_empty() {
            return None;
        }
        let files = self.expirations.iter();
        let files = files.map(|(file, header)| format!("\n  {file}: {header}"));
        let bucket = &self.bucket;
        let message = format!(
            "A lifecycle rule of the bucket {bucket} will delete files of {}. Without them, etcd-manager replaces a running \
             etcd by an empty one.{}",
            self.name(),
            files.collect::<String>()
        );
        let next_step = format!(
            "Remove the rule, or limit it to another prefix. This shows the rules:\naws s3api \
             get-bucket-lifecycle-configuration --bucket {bucket}"
        );
        Some(Problem {
            message,
            next_step,
            risk: Risk::Possible,
        })
    }

    /// A missing control file explains missing backups.
    fn backup_overdue(&self, now: Timestamp) -> Option<Problem> {
        let newest = self.newest_backup().map(|(time, _)| time);
        if newest.is_some_and(|newest| now.duration_since(newest) <= BACKUP_AGE_MAX)
            || self.file_missing(false).is_some()
        {
            return None;
        }
        let newest = newest.map_or("There is none".to_owned(), |newest| {
            format!("The newest is from {}", utc(newest))
        });
        let message = format!(
            "etcd-manager has made no backup of {} for over a day. {newest}. It should make one every 15 minutes.",
            self.name()
        );
        let next_step = format!(
            "Look for the reason in the log of etcd-manager:\nkubectl --namespace kube-system logs --tail -1 --selector \
             k8s-app=etcd-manager-{} | grep backup",
            self.etcd_cluster
        );
        Some(Problem {
            message,
            next_step,
            risk: Risk::None,
        })
    }

    /// Deletes the commands that etcd-manager hasn't carried out yet. Only `etcd-manager-ctl restore-backup` writes any.
    fn deletions(&self) -> Vec<String> {
        let commands = self.files.iter().filter(|file| file.ends_with(COMMAND));
        commands
            .map(|command| format!("aws s3 rm $E/{command}"))
            .collect()
    }

    /// A shell script in which each step only runs if the one before has succeeded.
    fn script(&self, steps: Vec<String>) -> String {
        format!("E={}\n{}", shell_quoted(&self.url()), steps.join(" &&\n  "))
    }

    fn url(&self) -> String {
        format!("s3://{}/{}", self.bucket, self.path)
    }

    /// `main of k8s.mycompany.tld`
    fn name(&self) -> String {
        format!("{} of {}", self.etcd_cluster, self.cluster)
    }
}

/// `date +%N` doesn't exist on macOS.
const WRITE_CREATED: &str =
    r#"echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - $E/control/etcd-cluster-created"#;

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: &str = "2026-11-22T07:30:00Z";

    fn healthy() -> Folder {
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
        Folder {
            created: None,
            region: "eu-west-2".to_owned(),
            cluster: "k8s.mycompany.tld".into(),
            etcd_cluster: "main".into(),
            bucket: "my-kops-state".to_owned(),
            path: "k8s.mycompany.tld/backups/etcd/main".to_owned(),
            files: files.map(str::to_owned).into(),
            expirations: BTreeMap::new(),
        }
    }

    /// The problems after a change to a healthy folder.
    fn after(change: impl FnOnce(&mut Folder)) -> String {
        let mut folder = healthy();
        change(&mut folder);
        let problems = folder.problems(false, NOW.parse().unwrap());
        let texts = problems.iter().map(|problem| {
            let effect = if problem.risk == Risk::AnyTime {
                "prevents a restore"
            } else {
                "warning"
            };
            format!("{}\n({effect}) {}", problem.message, problem.next_step)
        });
        texts.collect::<Vec<_>>().join("\n\n")
    }

    fn lose(files: &[&str]) -> String {
        after(|folder| folder.files.retain(|file| !files.contains(&file.as_str())))
    }

    #[test]
    fn a_healthy_folder_has_no_problems() {
        assert_eq!(after(|_| {}), "");
    }

    #[test]
    fn a_lifecycle_rule_is_found_in_time() {
        let header = r#"expiry-date="Fri, 01 Jan 2027 00:00:00 GMT", rule-id="expire-old""#;
        let text = after(|folder| {
            folder.expirations = [CREATED, SPEC].map(|file| (file, header.to_owned())).into()
        });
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
        E='s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main'
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - $E/control/etcd-cluster-created &&
          sleep 60 &&
          aws s3 ls $E/control/etcd-cluster-created &&
          SPEC=$(aws s3 cp $E/2026-11-22T07:15:12Z-000042/_etcd_backup.meta - | jq -ce .clusterSpec) &&
          echo "$SPEC" | aws s3 cp - $E/control/etcd-cluster-spec
        etcd-manager makes backups again after all masters have been replaced, one at a time or by a restore.
        "#);
    }

    #[test]
    fn etcd_cluster_spec_is_missing() {
        insta::assert_snapshot!(lose(&[SPEC]), @r#"
        The file etcd-cluster-spec of main of k8s.mycompany.tld is missing in the state store. Without it, etcd-manager makes no backups after its leader has restarted.
        (warning) Write both files again, because the other one is probably as old. Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have succeeded. They take a minute.
        E='s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main'
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - $E/control/etcd-cluster-created &&
          sleep 60 &&
          aws s3 ls $E/control/etcd-cluster-created &&
          SPEC=$(aws s3 cp $E/2026-11-22T07:15:12Z-000042/_etcd_backup.meta - | jq -ce .clusterSpec) &&
          echo "$SPEC" | aws s3 cp - $E/control/etcd-cluster-spec
        etcd-manager makes backups again after all masters have been replaced, one at a time or by a restore.
        "#);
    }

    #[test]
    fn etcd_cluster_created_is_missing() {
        insta::assert_snapshot!(lose(&[CREATED]), @r#"
        The file etcd-cluster-created of main of k8s.mycompany.tld is missing in the state store. Without it, etcd-manager replaces a running etcd by an empty one within seconds.
        (prevents a restore) Write the file at once:
        E='s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main'
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - $E/control/etcd-cluster-created
        Then check whether your data is still there. If it isn't, restore a backup from before the loss:
        kubectl get namespaces
        "#);
    }

    #[test]
    fn everything_is_missing() {
        insta::assert_snapshot!(after(|folder| folder.files.clear()), @r#"
        The state store has no files of main of k8s.mycompany.tld: s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main is empty. Either they have expired, or kops keeps them elsewhere.
        (warning) Find out where kops keeps them:
        kops get cluster k8s.mycompany.tld --full -o yaml | grep backupStore
        If that isn't s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main, correct the stack's parameter StateStore. Otherwise write them again. Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have succeeded. They take a minute.
        E='s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main'
        echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - $E/control/etcd-cluster-created &&
          sleep 60 &&
          aws s3 ls $E/control/etcd-cluster-created
        Don't run kops or Terraform afterwards, either, until the audit says so. Ask it again:
        invoke audit '{}'
        etcd-manager makes backups again after all masters have been replaced, one at a time or by a restore.
        "#);
    }

    #[test]
    fn the_newest_backup_is_old() {
        insta::assert_snapshot!(after(|folder| {
            folder.files.retain(|file| file.starts_with("control/"));
            folder.files.insert("2026-11-21T07:15:12Z-000042/_etcd_backup.meta".to_owned());
        }), @r#"
        etcd-manager has made no backup of main of k8s.mycompany.tld for over a day. The newest is from 2026-11-21 07:15 UTC. It should make one every 15 minutes.
        (warning) Look for the reason in the log of etcd-manager:
        kubectl --namespace kube-system logs --tail -1 --selector k8s-app=etcd-manager-main | grep backup
        "#);
    }

    /// The repair includes new masters. They would carry out the command.
    #[test]
    fn a_command_waits() {
        let command = "control/2026-11-20T15:02:11Z-000000/_command.json";
        insta::assert_snapshot!(after(|folder| {
            folder.files.insert(command.to_owned());
        }), @r#"
        A command to restore a backup waits in the state store for main of k8s.mycompany.tld. etcd-manager carries it out when its leader restarts, and overwrites newer data.
        (prevents a restore) Delete the command, unless somebody is restoring this cluster with etcd-manager-ctl right now:
        E='s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main'
        aws s3 rm $E/control/2026-11-20T15:02:11Z-000000/_command.json
        "#);
        insta::assert_snapshot!(after(|folder| {
            folder.files.insert(command.to_owned());
            folder.files.remove(SPEC);
        }), @r#"
        A command to restore a backup waits in the state store for main of k8s.mycompany.tld. etcd-manager carries it out when its leader restarts, and overwrites newer data.
        (prevents a restore) Delete the command, unless somebody is restoring this cluster with etcd-manager-ctl right now:
        E='s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main'
        aws s3 rm $E/control/2026-11-20T15:02:11Z-000000/_command.json

        The file etcd-cluster-spec of main of k8s.mycompany.tld is missing in the state store. Without it, etcd-manager makes no backups after its leader has restarted.
        (warning) Write both files again, because the other one is probably as old. Nobody may run kops update cluster, kops reconcile cluster or terraform apply before these commands have succeeded. They take a minute.
        E='s3://my-kops-state/k8s.mycompany.tld/backups/etcd/main'
        aws s3 rm $E/control/2026-11-20T15:02:11Z-000000/_command.json &&
          echo "{\"timestamp\":$(date +%s)000000000}" | aws s3 cp - $E/control/etcd-cluster-created &&
          sleep 60 &&
          aws s3 ls $E/control/etcd-cluster-created &&
          SPEC=$(aws s3 cp $E/2026-11-22T07:15:12Z-000042/_etcd_backup.meta - | jq -ce .clusterSpec) &&
          echo "$SPEC" | aws s3 cp - $E/control/etcd-cluster-spec
        etcd-manager makes backups again after all masters have been replaced, one at a time or by a restore.
        "#);
    }
}

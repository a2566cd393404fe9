//! The records that the restore function leaves in a [`World`]. How it decides is tested in its own crate.

use etcd_backup_core::backup::{Accepted, Backup, BackupError, Backups, Doubtful, Next};
use etcd_backup_core::cluster::Cluster;
use etcd_backup_core::event::{Action, Event};
use etcd_backup_core::health::unread_replacements;
use etcd_backup_core::ids::ClusterName;
use etcd_backup_core::restore::{Check, DataToWrite, Drift, Plan, Problem, Restore, Stage, Warning};
use etcd_backup_records::Remembered;
use itertools::Itertools;

use super::World;
use crate::tests::{NOW, plan};

impl World {
    /// The records of `k8s`.
    pub fn records(&mut self) -> &mut Remembered {
        self.records.entry("k8s".into()).or_default()
    }

    /// Reviews and checks each cluster that EC2 has.
    pub fn check(&mut self) -> &mut Self {
        let existing = self.clusters.iter().filter(|(_, kops)| kops.desired_nodes.is_some());
        for name in existing.map(|(name, _)| name.clone()).collect_vec() {
            let (outcome, backups) = self.make_plan(&name);
            let (etcd, now) = (Cluster::find(&name, &self.volumes, &self.snapshots), self.now);
            let (keys, records) = (self.state_store(&name).keys, self.records.entry(name.clone()).or_default());
            let mut run = records.daily_run.entries.pop().unwrap_or_default();
            (run.began_at, run.reviewed_at) = (now, now);
            run.is_off = etcd.is_off() || run.is_off && etcd.volumes.is_empty();
            run.stopped_at = run.stopped_at.max((self.clusters[&name].desired_nodes == Some(0)).then_some(now));
            if !run.is_off {
                records.accepted = backups.accepted_after_check(outcome.as_ref().ok().map(|plan| &plan.backup), None);
                records.verifications = backups.known;
                records.stored_keysets = records.keysets().with(&keys, now).unwrap_or(records.keysets());
                let event = Event::new(Action::Plan, &name);
                records.check = Some(Check { event, began_at: now, outcome });
            }
            (records.daily_run.entries, records.has_records) = (vec![run], true);
        }
        self
    }

    /// Also returns the backups, with those that it has read.
    fn make_plan(&self, name: &ClusterName) -> (Result<Plan, Problem>, Backups) {
        let (etcd, store) = (Cluster::find(name, &self.volumes, &self.snapshots), self.state_store(name));
        let mut backups = Backups::of_volumes(&etcd);
        backups.add(Backup::of_cluster(&etcd, &store.backup_stores));
        if let Some(records) = self.records.get(name) {
            (backups.known, backups.accepted) = (records.verifications.clone(), records.accepted.clone());
            backups.restores = records.restores.done().map(|restore| restore.started_at).collect();
        }
        // A replaced member of `events` has joined when its snapshot has a database.
        for backup in unread_replacements(&etcd, &backups) {
            backups.known.insert(backup.id.clone(), self.contents[&backup.id].clone());
        }
        let chosen = loop {
            match backups.without_history().newest() {
                Next::Read(backup) => _ = backups.known.insert(backup.id.clone(), self.contents[&backup.id].clone()),
                Next::Take(backup, data) => break Some((backup.clone(), data.clone())),
                Next::Nothing => break None,
            }
        };
        let outcome = match (&self.clusters[name].refusal, chosen) {
            (Some(problem), _) => Err(problem.clone()),
            (None, None) => Err(Problem::Backup(BackupError::NoBackup(Box::default()))),
            (None, Some((backup, _))) if backups.is_doubtful(&backup) => {
                let earlier = backups.newest_accepted(self.now).map(|(earlier, _)| earlier.clone());
                Err(Problem::Backup(BackupError::Doubtful(Doubtful { earlier, ..Doubtful::new(&backup) }.into())))
            }
            (None, Some((backup, metadata))) => {
                let data = DataToWrite { metadata, etcd_version: String::new(), drift: Drift::default() };
                let (at, preventable_holds) = (self.now, self.clusters[name].holds.clone());
                Ok(Plan { began_at: at, made_at: at, backup, data: Some(data), preventable_holds, ..plan(NOW) })
            }
        };
        (outcome, backups)
    }

    /// The stack restores the accepted data of `k8s`. That takes a minute.
    pub fn restore(&mut self) -> &mut Self {
        let mut data = self.records().accepted.as_ref().unwrap().data.clone().unwrap();
        let written = DataToWrite { metadata: data.clone(), etcd_version: String::new(), drift: Drift::default() };
        let (id, now) = (self.new_id("r").as_str().into(), self.now);
        let keys = self.state_store(&"k8s".into()).keys;
        let warnings = Vec::from_iter(self.records().keysets().missing(&keys).map(Warning::KeysetsMissing));
        let mut restore =
            Restore::new(Plan { id, began_at: now, made_at: now, data: Some(written), warnings, ..plan(NOW) }, now);
        let done_at = self.advance("1m").now;
        restore.begin_stage(Stage::Done, done_at);
        let records = self.records();
        records.restores.add(restore);
        records.accepted = records.restores.accepted(records.accepted.take());

        (data.data_at, data.revision) = (done_at, done_at.as_microsecond() as u64);
        data.member_ids = (self.ids as u64 * 10..).take(data.members.len()).collect();
        let kops = self.kops();
        (kops.data, kops.is_working, kops.backup_contents) = (data, true, None);
        self.lose("k8s", "").create_volumes("k8s", true);
        self.attach("k8s", "").back_up_by_kops(&"k8s".into());
        self
    }

    /// A person accepts the present data of `k8s`, or its deletion.
    pub fn accept(&mut self) -> &mut Self {
        let (now, kops) = (self.now, self.kops());
        let accepted = match kops.desired_nodes {
            Some(_) => Accepted { by_person_at: Some(now), ..Accepted::new(now, &kops.data) },
            None => Accepted::deletion(now),
        };
        let records = self.records();
        let is_rebuild =
            accepted.data.as_ref().is_none_or(|data| records.accepted.iter().any(|it| it.is_foreign(data)));
        records.accepted_days.rebuilt_at = is_rebuild.then_some(now).or(records.accepted_days.rebuilt_at);
        records.check.take_if(|_| accepted.starts_afresh);
        records.accepted = Some(accepted);
        self.advance("1m")
    }
}

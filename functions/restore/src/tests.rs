//! Tests the order of the steps with a simulated restore. Time passes only in [`Step::Wait`].

use etcd_backup_aws::masters::Master;
use etcd_backup_core::cluster::{
    Attachment, Snapshot, SnapshotState, Volume, VolumeKind, VolumeState,
};
use etcd_backup_core::ids::{MemberKey, VolumeId};
use etcd_backup_core::restore_record::{NewVolume, Record, Replacement, Restore};
use etcd_backup_core::tags::Tags;
use jiff::ToSpan;
use uuid::Uuid;

use super::*;
use crate::inventory::Inventory;
use crate::step::Step;

const CLUSTER: &str = "k8s";

struct Restoring {
    restore: Restore,
    inventory: Inventory,
    now: Timestamp,
}

fn tags(member: &str) -> Tags {
    let tags = [
        ("KubernetesCluster", CLUSTER),
        ("kubernetes.io/cluster/k8s", "owned"),
        ("k8s.io/role/master", "1"),
        ("k8s.io/etcd/main", &format!("{member}/a,b,c")),
        ("Name", &format!("{member}.etcd-main.k8s")),
    ];
    tags.map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into()
}

fn volume(id: &str) -> Volume {
    Volume {
        id: id.into(),
        state: VolumeState::Usable,
        created: Timestamp::UNIX_EPOCH,
        is_from_snapshot: false,
        zone: String::new(),
        kind: VolumeKind::default(),
        encryption: None,
        attachment: None,
        tags: Tags::new(),
    }
}

fn join<T: std::fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    itertools::join(items, " ")
}

impl Restoring {
    /// The three members `a`, `b` and `c` of `main` have the volumes `old-a`, `old-b` and `old-c`.
    fn new() -> Self {
        let now = "2026-11-22T07:30:00Z".parse().unwrap();
        let mut restoring = Self {
            restore: Restore::new(Event::new(Action::Restore, &CLUSTER.into()), now),
            inventory: Inventory::default(),
            now,
        };
        for member in ["a", "b", "c"] {
            let id = format!("old-{member}");
            let replacement = Replacement {
                zone: format!("zone-{member}"),
                old: vec![id.as_str().into()],
                new: Some(NewVolume {
                    snapshot: None,
                    id: None,
                    kind: VolumeKind::default(),
                    tags: tags(member),
                    initialization_rate: None,
                    client_token: Uuid::nil(),
                    changed_at: now,
                }),
            };
            let members = &mut restoring.restore.members;
            members.insert(MemberKey::new("main", member), replacement);
            let tags = tags(member);
            let old = Volume {
                tags,
                ..volume(&id)
            };
            restoring.inventory.volumes.push(old);
            restoring.attach(&id);
        }
        restoring
    }

    /// A restore whose next step begins with this text.
    fn about_to(step: &str) -> Self {
        let mut restoring = Self::new();
        while !restoring.next().starts_with(step) {
            restoring.take_step();
        }
        restoring
    }

    fn step(&self) -> Result<Step, Error> {
        let settings = Settings::read(&|_| None).unwrap();
        step::next(&self.restore, &self.inventory, &settings, self.now)
    }

    fn next(&self) -> String {
        match self.step() {
            Ok(Step::Prepare) => "prepare".to_owned(),
            Ok(Step::Write(members)) => format!("write {}", join(members)),
            Ok(Step::Create(members)) => format!("create {}", join(members)),
            Ok(Step::ReportFailed(members)) => format!("report failed {}", join(members)),
            Ok(Step::AddName(volumes)) => format!("add name {}", join(volumes)),
            Ok(Step::Untag(volumes)) => format!("untag {}", join(volumes)),
            Ok(Step::RecordMasters(masters)) => format!("record masters {}", join(masters)),
            Ok(Step::Terminate(masters)) => format!("terminate {}", join(masters)),
            Ok(Step::Snapshot(volumes)) => format!("save {}", join(volumes)),
            Ok(Step::Tag(volumes)) => format!("tag {}", join(volumes)),
            Ok(Step::RemoveName(volumes)) => format!("remove name {}", join(volumes)),
            Ok(Step::Wait(what)) => format!("wait: {what}"),
            Ok(Step::Finish(_)) => "finish".to_owned(),
            Err(error) => error.name().to_owned(),
        }
    }

    fn volume(&mut self, id: &VolumeId) -> &mut Volume {
        let mut volumes = self.inventory.volumes.iter_mut();
        volumes.find(|volume| volume.id == *id).unwrap()
    }

    fn new_volume(&mut self, key: &MemberKey) -> &mut NewVolume {
        let member = self.restore.members.get_mut(key);
        member.unwrap().new.as_mut().unwrap()
    }

    /// Attaches a volume to a master of its own.
    fn attach(&mut self, id: &str) {
        let master = Master {
            is_terminating: false,
            runs_etcd: true,
        };
        let instance = format!("i-{id}");
        let instance = instance.as_str();
        self.inventory.masters.insert(instance.into(), master);
        self.volume(&id.into()).attachment = Some(Attachment {
            instance: instance.into(),
            device: String::new(),
            delete_on_termination: false,
        });
    }

    fn take_step(&mut self) {
        let step = self.step().unwrap();
        let now = self.now;
        if let Some(stage) = step.stage() {
            self.restore.begin(stage, now);
        }
        match step {
            Step::Prepare => self.restore.begin(Stage::CreatingVolumes, now),
            Step::Write(members) => {
                for key in members {
                    let id = format!("snap-{}", key.member);
                    let id = id.as_str();
                    self.new_volume(&key).snapshot = Some(id.into());
                    self.inventory.snapshots.push(Snapshot {
                        id: id.into(),
                        volume_id: "vol-ffffffff".into(),
                        state: SnapshotState::Pending,
                        started: now,
                        size_gib: 20,
                        encryption: None,
                        tags: Tags::new().into(),
                    });
                }
            }
            Step::Create(members) => {
                for key in members {
                    let id = format!("new-{}", key.member);
                    let new = self.new_volume(&key);
                    (new.id, new.changed_at) = (Some(id.as_str().into()), now);
                    let state = VolumeState::Creating;
                    let new = Volume {
                        state,
                        ..volume(&id)
                    };
                    self.inventory.volumes.push(new);
                }
            }
            Step::AddName(volumes) => {
                for id in volumes {
                    let name = ("Name".to_owned(), String::new());
                    self.volume(&id).tags.extend([name]);
                }
            }
            Step::Tag(volumes) => {
                for id in volumes {
                    self.volume(&id).tags = tags(&id.as_str()[4..]);
                }
            }
            Step::Untag(volumes) => {
                for id in volumes {
                    self.volume(&id).tags.retain(|key, _| key == "Name");
                }
            }
            Step::RemoveName(volumes) => {
                for id in volumes {
                    self.volume(&id).tags.clear();
                }
            }
            Step::Snapshot(volumes) => {
                let saved = volumes
                    .into_iter()
                    .map(|id| (id, Some("snap-saved".into())));
                self.restore.saved.extend(saved);
            }
            Step::RecordMasters(masters) => self.restore.masters = Some(masters),
            Step::Terminate(masters) => {
                for master in masters {
                    let master = self.inventory.masters.get_mut(&master).unwrap();
                    master.is_terminating = true;
                }
            }
            Step::Wait(_) => self.wait(),
            Step::ReportFailed(_) | Step::Finish(_) => {}
        }
    }

    /// Completes everything that is in progress. New masters attach the volumes that they find.
    fn wait(&mut self) {
        let masters = &mut self.inventory.masters;
        masters.retain(|_, master| !master.is_terminating);
        for snapshot in &mut self.inventory.snapshots {
            snapshot.state = SnapshotState::Completed;
        }
        let mut found = Vec::new();
        for volume in &mut self.inventory.volumes {
            volume.state = VolumeState::Usable;
            let attachment = volume.attachment.take();
            volume.attachment =
                attachment.filter(|attachment| masters.contains_key(&attachment.instance));
            if volume.id.as_str().starts_with("new-") && volume.tags.len() > 1 {
                found.push(volume.id.to_string());
            }
        }
        for id in found {
            self.attach(&id);
        }
    }
}

#[test]
fn the_steps_of_a_restore() {
    let mut restoring = Restoring::new();
    let mut steps = vec![];
    while steps.last().is_none_or(|last| last != "finish") {
        steps.push(restoring.next());
        restoring.take_step();
    }
    insta::assert_snapshot!(steps.join("\n"), @"
    prepare
    write main/a main/b main/c
    wait: EC2 has completed 0 of 3 new snapshots. This usually takes a few minutes
    create main/a main/b main/c
    wait: EC2 has created 0 of 3 new volumes
    add name new-a new-b new-c
    untag old-a old-b old-c
    record masters i-old-a i-old-b i-old-c
    terminate i-old-a i-old-b i-old-c
    wait: EC2 is terminating the old masters i-old-a, i-old-b, i-old-c
    save old-a old-b old-c
    tag new-a new-b new-c
    remove name old-a old-b old-c
    wait: new masters have attached 0 of 3 volumes of main. Those in zone-a, zone-b, zone-c usually follow within 5 minutes
    finish
    ");
}

/// Changes a restore before this step, and returns what it does instead.
fn instead_of(step: &str, change: impl FnOnce(&mut Restoring)) -> String {
    let mut restoring = Restoring::about_to(step);
    change(&mut restoring);
    restoring.next()
}

#[test]
fn unexpected_changes_lead_to_another_step() {
    let state =
        |id: &'static str, state| move |r: &mut Restoring| r.volume(&id.into()).state = state;
    insta::assert_snapshot!(instead_of("add name", state("new-a", VolumeState::Creating)), @"wait: EC2 has created 2 of 3 new volumes");
    insta::assert_snapshot!(instead_of("add name", state("new-a", VolumeState::Error)), @"report failed main/a");
    insta::assert_snapshot!(instead_of("create", |r| r.inventory.snapshots[0].state = SnapshotState::Error), @"report failed main/a");
    insta::assert_snapshot!(instead_of("create", |r| {
        r.inventory.snapshots.remove(0);
        r.now += 6.minutes();
    }), @"report failed main/a");
    insta::assert_snapshot!(instead_of("add name", |r| {
        r.new_volume(&MemberKey::new("main", "a")).tags.remove("Name");
    }), @"add name new-b new-c");
    // EC2 may not show a new volume at once. After five minutes, the volume no longer exists.
    let not_shown_for = |minutes: i64| {
        move |r: &mut Restoring| {
            r.inventory
                .volumes
                .retain(|volume| volume.id != "new-a".into());
            r.now += minutes.minutes();
        }
    };
    insta::assert_snapshot!(instead_of("add name", not_shown_for(5)), @"wait: EC2 has created 2 of 3 new volumes");
    insta::assert_snapshot!(instead_of("add name", not_shown_for(6)), @"report failed main/a");
    insta::assert_snapshot!(instead_of("finish", not_shown_for(5)), @"wait: EC2 has created 2 of 3 new volumes");
    insta::assert_snapshot!(instead_of("finish", not_shown_for(6)), @"report failed main/a");

    // Somebody tags an old volume, untags a new one, or creates one.
    insta::assert_snapshot!(instead_of("terminate", |r| r.volume(&"old-a".into()).tags = tags("a")), @"untag old-a");
    insta::assert_snapshot!(instead_of("finish", |r| r.volume(&"new-b".into()).tags.clear()), @"add name new-b");
    insta::assert_snapshot!(instead_of("terminate", |r| {
        r.inventory.volumes.push(Volume { tags: tags("a"), ..volume("other") });
    }), @"MemberDuplicated");
    // A master was launched just before the old volumes were untagged.
    insta::assert_snapshot!(instead_of("tag", |r| r.attach("old-a")), @"terminate i-old-a");
}

#[test]
fn a_restore_ends_without_the_last_master_after_ten_minutes() {
    let without = |missing: &[&'static str], minutes: i64| {
        instead_of("finish", |r| {
            for id in missing {
                r.volume(&(*id).into()).attachment = None;
            }
            r.now += minutes.minutes();
        })
    };
    insta::assert_snapshot!(without(&["new-a"], 9), @"wait: new masters have attached 2 of 3 volumes of main. Those in zone-a usually follow within 5 minutes");
    insta::assert_snapshot!(without(&["new-a"], 10), @"finish");
    // Without a quorum, etcd doesn't work.
    insta::assert_snapshot!(without(&["new-a", "new-b"], 60), @"wait: new masters have attached 1 of 3 volumes of main. Those in zone-a, zone-b usually follow within 5 minutes");
}

#[test]
fn a_master_that_is_not_terminated_is_named() {
    let text = instead_of("wait: EC2 is terminating", |r| r.now += 10.minutes());
    insta::assert_snapshot!(text, @"
    wait: EC2 is terminating the old masters i-old-a, i-old-b, i-old-c. This takes unusually long. To speed it up:
    aws ec2 terminate-instances --region  --force --instance-ids i-old-a i-old-b i-old-c
    ");
}

/// Somebody sends an event to restore after an earlier restore. There is a plan from 07:00.
#[test]
fn what_an_event_means() {
    let time = |at: &str| -> Timestamp { format!("2026-11-22T{at}:00Z").parse().unwrap() };
    let plain = Event::new(Action::Restore, &CLUSTER.into());
    let restore = |stages: &[(Stage, &str)]| {
        let mut restore = Restore::new(plain.clone(), time(stages[0].1));
        for (stage, at) in stages {
            restore.begin(*stage, time(at));
        }
        restore.id = "r-1".into();
        restore
    };
    let decide = |event: &Event, stages: &[(Stage, &str)], now: &str| {
        let mut restores = Record::new(CLUSTER.into(), Purpose::Restores);
        if !stages.is_empty() {
            restores.restores.push(restore(stages));
        }
        let mut plan = Record::new(CLUSTER.into(), Purpose::Plan);
        let mut planned = restore(&[(Stage::Planned, "07:00")]);
        planned.id = "r-plan".into();
        plan.restores.push(planned);
        match decide::restore(event, &restores, &plan, time(now)) {
            Ok(Decision::Answer(restore)) => format!("answer {}", restore.id),
            Ok(Decision::Continue(_)) => "continue".to_owned(),
            Ok(Decision::Start(restore)) if restore.id == "r-plan".into() => {
                "carry out the plan".to_owned()
            }
            Ok(Decision::Start(_)) => "start".to_owned(),
            Err(error) => error.name().to_owned(),
        }
    };
    let other = Event {
        copy: true,
        ..plain.clone()
    };
    let by_id = |id: &str| Event::with_id(Action::Restore, &CLUSTER.into(), &id.into());
    let unfinished = [(Stage::CreatingVolumes, "07:10")];
    let done = [(Stage::CreatingVolumes, "06:40"), (Stage::Done, "06:50")];
    let later = [(Stage::CreatingVolumes, "07:10"), (Stage::Done, "07:20")];
    for (event, stages, now, expected) in [
        (&plain, &[][..], "07:30", "start"),
        (&plain, &unfinished, "07:30", "continue"),
        (&other, &unfinished, "07:30", "RestoreInProgress"),
        // A retry of the AWS CLI.
        (&plain, &done, "07:50", "answer r-1"),
        (&plain, &done, "07:51", "start"),
        (&other, &done, "07:30", "start"),
        (&by_id("r-1"), &unfinished, "07:30", "continue"),
        (&by_id("r-1"), &done, "09:30", "answer r-1"),
        (&by_id("r-plan"), &done, "07:30", "carry out the plan"),
        // So there is no dead end.
        (
            &by_id("r-plan"),
            &[(Stage::StartingEtcd, "06:50")],
            "07:30",
            "carry out the plan",
        ),
        (&by_id("r-plan"), &later, "07:30", "PlanOutdated"),
        (&by_id("r-2"), &done, "07:30", "RestoreNotFound"),
    ] {
        assert_eq!(
            decide(event, stages, now),
            expected,
            "{event:?} {stages:?} {now}"
        );
    }
}

"""Tests which backup a plan chooses if the copies of the data differ.

SCENARIOS=200 .venv/bin/python -m pytest -n 2 tests/restore/test_backup_selection.py -k random     more scenarios
"""

import os
import random
import re
from dataclasses import replace
from datetime import timedelta

import pytest

from harness.copies import UID, Backups, Data, emptied
from harness.invariants import invoke_offered
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import plan, refusal

SCENARIOS = int(os.environ.get("SCENARIOS", "8"))
MINUTE, HOUR, DAY, YEAR = timedelta(minutes=1), timedelta(hours=1), timedelta(days=1), timedelta(days=365)
EVERYTHING = b"/registry/"


@pytest.fixture
def backups(aws, tmp_path):
    return Backups(aws, tmp_path)


def chosen(aws, backups, **options):
    """The id of the plan's backup, and its warnings as one text, except that kops has stopped making backups."""
    answer = plan(aws, backups.cluster, **options)
    return answer["backup"]["id"], "\n".join(
        warning for warning in answer["warnings"] if "made no backup" not in warning
    )


# Within one etcd


def test_a_member_that_was_cut_off_loses_although_its_leases_look_newer(aws, backups):
    """All clocks are against the right copy: it is the first snapshot, and its control-plane node is a week behind."""
    best = backups.snapshot("b", Data(900_002, aws.now - 7 * DAY))
    backups.snapshot("c", Data(302, aws.now))
    backups.snapshot("a", Data(202, aws.now - 3 * DAY, node_stamp=aws.now + YEAR, node_clock=aws.now + YEAR))
    assert chosen(aws, backups)[0] == best


def test_a_member_that_has_lost_writes_loses_although_its_snapshot_is_the_last(aws, backups):
    others = [backups.snapshot(member, Data(5_000, aws.now)) for member in "ab"]
    backups.snapshot("c", Data(4_996, aws.now, pods=6))
    backup = plan(aws, backups.cluster)["backup"]
    assert backup["id"] in others
    assert "10 pods" in backup["contents"]


def test_a_backup_of_kops_and_a_snapshot_are_compared_by_revision(aws, backups):
    by_kops = backups.by_kops(Data(5_000, aws.now))
    aws.advance(hours=2)
    backups.snapshot("a", Data(4_000, aws.now))
    assert chosen(aws, backups)[0] == by_kops
    snapshot = backups.snapshot("b", Data(6_000, aws.now))
    aws.advance(hours=2)
    backups.by_kops(Data(5_500, aws.now))
    assert chosen(aws, backups)[0] == snapshot


def test_a_backup_of_kops_from_the_future_does_not_count(aws, backups):
    future = backups.by_kops(Data(5_000, aws.now + YEAR), named=aws.now + YEAR)
    aws.advance(days=5)
    newest = backups.by_kops(Data(900_000, aws.now))
    id, warnings = chosen(aws, backups)
    assert id == newest
    assert future in warnings and "Check the clocks of your computer and of the control-plane nodes" in warnings


# Between two etcds of the same Kubernetes cluster


def test_between_two_etcds_the_later_data_wins_and_else_the_later_backup(aws, backups):
    at = aws.now - HOUR
    first = backups.snapshot("a", Data(5_000, at, etcd="replaced-3"))
    backups.snapshot("b", Data(900_000, at - DAY))
    assert chosen(aws, backups)[0] == first
    later = backups.by_kops(Data(4_000, at, etcd="events-3"))
    assert chosen(aws, backups)[0] == later


def test_the_time_of_the_data_is_a_stamp_of_the_api_server_and_not_after_the_backup(aws, backups):
    aws.advance(hours=12)
    one, two, three = (aws.now.replace(hour=hour, minute=0) for hour in (1, 2, 3))
    cases = [
        (Data(5_000, one, node_stamp=two, node_clock=three, pod_at=three), "last change at 02:00"),
        (Data(5_000, one, node_stamp=aws.now + YEAR), "last change at 01:00"),
        (Data(5_000, one, pod_at=three, has_leases=False), "last change at 03:00"),
        (Data(5_000, one, pod_at=three, encrypted=b"/registry/leases/"), "last change at 03:00"),
        (Data(5_000, one, pod_at=aws.now + YEAR, has_leases=False), "last change at 2026-10-01"),
    ]
    found = [plan(aws, backups.cluster, backup=backups.by_kops(data))["backup"]["contents"] for data, _ in cases]
    assert all(wanted in contents for (_, wanted), contents in zip(cases, found, strict=True)), found


def test_restored_data_is_as_new_as_its_restore(aws, tmp_path):
    """The volumes are lost again before Kubernetes has renewed a Lease."""
    backups = Backups(aws, tmp_path, control_plane_nodes=1)
    old = backups.snapshot("a", Data(5_000, aws.now))
    aws.advance(days=3)
    backups.by_kops(Data(900_000, aws.now))
    aws.advance(minutes=5)
    assert (
        aws.plan_and_restore({"cluster": backups.cluster.name, "backup": old}, settings={"STATE_STORE": ""})["stage"]
        == "done"
    )
    restored = backups.cluster.back_up()["main/a"]
    aws.ec2.snapshots[restored].live_until = None
    backups.cluster.lose_volumes()
    assert chosen(aws, backups)[0] == restored


# Faulty copies


@pytest.mark.parametrize("broken", ["protobuf", "prefix", "json"])
def test_a_copy_with_a_flipped_bit_loses(aws, backups, broken):
    sound = backups.snapshot("a", Data(5_000, aws.now))
    aws.advance(minutes=55)
    backups.snapshot("b", Data(6_000, aws.now, broken=broken))
    assert chosen(aws, backups)[0] == sound


def test_a_faulty_copy_loses_against_an_earlier_backup_of_the_same_source(aws, backups):
    sound = backups.by_kops(Data(5_000, aws.now))
    aws.advance(minutes=15)
    backups.by_kops(Data(6_000, aws.now, broken="protobuf"))
    assert chosen(aws, backups)[0] == sound


def test_the_sound_copies_that_replace_a_faulty_one_are_compared_by_revision(aws, backups):
    best = backups.snapshot("a", Data(5_000, aws.now - 3 * HOUR))
    backups.snapshot("b", Data(4_000, aws.now))
    backups.snapshot("c", Data(6_000, aws.now, corrupt="c"))
    assert chosen(aws, backups)[0] == best


@pytest.mark.parametrize("fault", [{"broken": "protobuf"}, {"corrupt": "b"}], ids=["flipped bit", "alarm"])
def test_a_faulty_copy_is_a_warning_if_the_sound_ones_are_much_older(aws, backups, fault):
    """The sound copy is in the later snapshot, but its member was cut off."""
    faulty = backups.snapshot("b", Data(6_000, aws.now, **fault))
    backups.snapshot("a", Data(5_000, aws.now - 65 * MINUTE))
    id, warnings = chosen(aws, backups)
    assert id == faulty
    assert ("CORRUPT" if "corrupt" in fault else "1 damaged object") in warnings


def test_an_alarm_only_counts_against_the_member_that_it_names(aws, backups):
    backups.snapshot("a", Data(5_000, aws.now))
    sound = backups.snapshot("b", Data(5_001, aws.now, corrupt="c"))
    named = backups.snapshot("c", Data(5_002, aws.now, corrupt="c"))
    assert chosen(aws, backups)[0] == sound
    assert "CORRUPT" in chosen(aws, backups, backup=named)[1]


# Other Kubernetes clusters


def test_an_emptied_etcd_is_doubtful_if_all_objects_are_encrypted(aws, backups):
    before = backups.snapshot("a", Data(9_000_000, aws.now, encrypted=EVERYTHING))
    aws.advance(days=1)
    backups.snapshot("a", emptied(aws.now, encrypted=EVERYTHING))
    error = refusal(plan, aws, backups.cluster)
    assert error.type == "BackupDoubtful"
    assert invoke_offered(aws, error.message)["backup"]["id"] == before


def test_if_one_member_was_emptied_the_newest_data_of_the_others_is_offered(aws, backups):
    backups.snapshot("a", Data(5_000, aws.now))
    aws.advance(days=1)
    backups.snapshot("a", emptied(aws.now))
    best = backups.snapshot("b", Data(900_000, aws.now - 3 * HOUR))
    assert invoke_offered(aws, refusal(plan, aws, backups.cluster).message)["backup"]["id"] == best


@pytest.mark.parametrize(
    "change",
    [
        {"config_maps": 0, "revision": 9_000_500},
        {"config_maps": 0, "revision": 9_000_500, "etcd": "replaced-3"},
        {"etcd": "replaced-3"},
    ],
    ids=["keys were deleted", "higher revision", "etcd-manager has copied the keys"],
)
def test_encrypted_data_is_only_doubtful_with_another_etcd_and_a_lower_revision_and_few_keys(aws, backups, change):
    backups.snapshot("a", Data(9_000_000, aws.now, encrypted=EVERYTHING))
    aws.advance(days=1)
    later = backups.snapshot("a", replace(Data(222, aws.now, encrypted=EVERYTHING), **change))
    assert chosen(aws, backups) == (later, "")


@pytest.mark.parametrize(("control_plane_nodes", "etcd"), [(1, "replaced-3"), (3, "replaced-3"), (3, "main-3")])
def test_snapshots_of_a_strangers_volume_are_doubtful(aws, tmp_path, control_plane_nodes, etcd):
    """An old and a new one have a member's tags, so the stranger's data seems to have been there first."""
    backups = Backups(aws, tmp_path, control_plane_nodes)
    volume = aws.boto("ec2").create_volume(AvailabilityZone="eu-west-2a", Size=20)["VolumeId"]
    backups.snapshot("a", Data(800_000, aws.now, etcd=etcd, uid=UID[::-1]), volume)
    aws.advance(days=1)
    for member in "abc"[:control_plane_nodes]:
        backups.snapshot(member, Data(5_000, aws.now))
    aws.advance(hours=1)
    backups.snapshot("a", Data(900_000, aws.now, etcd=etcd, uid=UID[::-1]), volume)
    assert refusal(plan, aws, backups.cluster).type == "BackupDoubtful"


def test_a_warning_names_the_key_of_secrets_that_the_newest_backup_no_longer_has(aws, backups):
    old, at = backups.snapshot("a", Data(5_000, aws.now, key=b"key1")), aws.now
    aws.advance(days=1)
    new = backups.snapshot("a", Data(6_000, aws.now, key=b"key2"))
    assert "key1" in chosen(aws, backups, backup=old)[1]
    assert "key1" in chosen(aws, backups, at=f"{at.isoformat()}Z")[1]
    assert chosen(aws, backups) == (new, "")


# Random members


class Scenario:
    """Three members and kops make backups for some hours or days. Meanwhile, things happen to the members."""

    FATES = (
        "cut off",
        "cut off",
        "blank",
        "pages",
        "protobuf",
        "json",
        "corrupt",
        "lost writes",
        "emptied",
        "healthy",
        "healthy",
    )

    def __init__(self, aws, backups, seed):
        self.aws, self.backups, self.random, self.began = aws, backups, random.Random(seed), aws.now
        pick = self.random.choice
        self.kind = {
            "has_leases": pick([True, True, False]),
            "encrypted": pick([b"/registry/secrets/", b"nothing", EVERYTHING]),
        }
        self.clocks = {member: pick([0, 0, 0, 1, -1]) * pick([10 * MINUTE, 3 * HOUR, 20 * DAY]) for member in "abc"}
        self.fates = {member: ("healthy", aws.now) for member in "abc"}
        self.leader = pick(["a", "b", "c", None])
        # The data and the source of each backup that isn't blank.
        self.copies, self.sources = {}, {}
        self.log = [self.kind, self.clocks]

    def run(self):
        for round in range(self.random.choice([2, 3])):
            for member in self.random.sample("abc", 3):
                if round and self.fates[member][0] == "healthy":
                    self.fates[member] = self.random.choice(self.FATES), self.aws.now
            self.aws.advance(minutes=self.random.choice([15, 6 * 60, 24 * 60]))
            for source in self.random.sample(["a", "b", "c", "kops"], 4):
                self.back_up(source)

    def back_up(self, source):
        member = self.leader if source == "kops" else source
        if source != "kops":
            data = self.data_of(member)
            id = self.backups.snapshot(member, data)
        elif member and self.fates[member][0] in ("healthy", "protobuf", "json", "emptied"):
            data = self.data_of(member)
            id = self.backups.by_kops(data, named=self.aws.now + self.clocks[member])
        else:
            return
        self.log.append((f"{self.aws.now}", source, id, self.fates[member][0], data and data.revision))
        if data:
            self.copies[id] = replace(data, corrupt=member if member in data.corrupt else "")
            self.sources[id] = source

    def data_of(self, member):
        fate, since = self.fates[member]
        at = since if fate == "cut off" else self.aws.now
        stamp = at + self.clocks[member]
        if fate in ("blank", "emptied"):
            return emptied(stamp, **self.kind) if fate == "emptied" else None
        return Data(
            1_000_000 + int((at - self.began).total_seconds()) * 10 - (2_000 if fate == "lost writes" else 0),
            stamp,
            node_clock=at + self.random.choice([-YEAR, timedelta(), YEAR]),
            corrupt="".join(
                other for other in "abc" if self.fates[other][0] == "corrupt" and self.fates[other][1] < at
            ),
            broken=fate
            if fate == "pages" or (self.kind["encrypted"] != EVERYTHING and fate in ("protobuf", "json"))
            else "",
            **self.kind,
        )


@pytest.mark.parametrize("seed", range(SCENARIOS))
@pytest.mark.slow
def test_random_members_never_cost_data_without_a_warning(aws, backups, seed):
    scenario = Scenario(aws, backups, seed)
    scenario.run()
    print(*scenario.log, sep="\n")
    copies = scenario.copies
    intact = {
        id: data.revision for id, data in copies.items() if data.uid == UID and not data.broken and not data.corrupt
    }
    try:
        id, warnings = chosen(aws, backups)
    except FunctionError as error:
        assert error.type == "BackupDoubtful" and any(data.uid != UID for data in copies.values())
        # One of the two ways out that the refusal offers must be right, too.
        [id] = [id for id in re.findall(r"--backup '?([\w:-]+)", error.message) if copies[id].uid == UID]
        warnings = chosen(aws, backups, backup=id)[1]
    print("chosen:", id, warnings)
    assert copies[id].uid == UID
    assert (id not in intact) == ("The backup is faulty" in warnings)
    best = max(intact, key=intact.get)
    if intact[best] > copies[id].revision:
        # A warning names the best copy, or a later one of its source that couldn't be used.
        named = [other for other in copies if other in warnings and scenario.sources[other] == scenario.sources[best]]
        assert any(copies[other].revision >= intact[best] for other in named), f"{best} has newer data"

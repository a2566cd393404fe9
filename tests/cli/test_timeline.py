"""Tests that `history` and `undelete` see the same changes, in the backups and the logs of a real etcd."""

import json
import random
import re
import shlex
from collections import Counter
from collections.abc import Iterator
from datetime import timedelta
from unittest.mock import patch

import pytest

from harness.cases import cases
from harness.etcd import Member, free_port
from harness.history import shop, step
from harness.images import kubernetes_objects, put_on, sound_image
from harness.programs import require
from harness.recording import Recording, records_of

SEEDS = cases([0], range(1, 12))


@pytest.fixture
def etcd(tmp_path) -> Iterator[Member]:
    require("etcd")
    member = Member("etcd-a", tmp_path / "data", free_port())
    yield member
    member.stop()


@pytest.fixture
def cluster(aws, etcd, tmp_path) -> Recording:
    aws.has_stack = False
    return Recording(aws, etcd, tmp_path)


def texts(cluster: Recording, line: str = "") -> dict[str, str]:
    return {object["metadata"]["name"]: object["text"] for object in cluster.json("undelete", line)["items"]}


def shown(answer) -> list[str]:
    """A change without a log has a star."""
    return [f"{one['change']} {one['name']}{'*' if one['until'] else ''}" for one in answer["changes"]]


def reads(aws) -> Counter:
    snapshots = [call.parameters["SnapshotId"] for call in aws.calls if call.operation == "ListSnapshotBlocks"]
    keys = [call.parameters["Key"] for call in aws.calls if call.operation == "GetObject"]
    return Counter(snapshots + [key for key in keys if key.endswith("etcd.backup.gz")])


def test_the_backups_of_kops_are_enough_and_each_is_read_once(aws):
    aws.has_stack = False
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    put_on(aws, cluster, {"main/a": kubernetes_objects("before")})
    store, times = cluster.write_control_files("my-kops-state"), [aws.now]
    for name in ["before"] * 9 + ["after"] * 14:
        aws.advance(hours=6)
        put_on(aws, cluster, {"main/a": kubernetes_objects(name)})
        cluster.back_up_by_kops(store)
        times.append(aws.now)

    def run(*arguments: str):
        return aws.command(arguments[0], cluster.name, *arguments[1:], "-n", "shop", "--state", store)

    aws.calls.clear()
    history = run("history", "--since", "7d")
    assert list(reads(aws).values()) == [1] * 24
    [line] = history.stdout.splitlines()
    assert re.match(rf"{times[9]:%F %T} to {times[10]:%T}  deleted  Namespace shop, and \d+ objects in it", line)
    assert "between two of them isn't shown" in history.stderr and "Warning" not in history.stderr
    answer = json.loads(run("history", "--since", "7d", "-o", "json").stdout)
    [change] = answer["changes"]
    expected = [f"{times[index]:%FT%TZ}" for index in (0, 9, 10, 23)]
    assert [answer["from"], change["at"], change["until"], answer["to"]] == expected

    assert run("undelete").returncode == 1
    undelete = run("undelete", "--since", "7d")
    assert "kind: Deployment" in undelete.stdout and undelete.stdout == run("undelete", "--at", change["at"]).stdout


def test_three_members_and_a_later_backup_of_kops(aws, cluster):
    for name in ("namespaces/a", "configmaps/a/pruned", "configmaps/a/wanted", "secrets/a/key"):
        cluster.put(name)
    cluster.wait(minutes=5)
    cluster.back_up_by_kops()
    cluster.wait(minutes=5)
    cluster.delete("configmaps/a/pruned")
    cluster.terminate("namespaces/a")
    for name in ("configmaps/a/wanted", "secrets/a/key", "namespaces/a"):
        cluster.delete(name)
    snapshots = []
    for member in "abcabc":
        cluster.wait(seconds=7 if member != "a" else 600)
        snapshots.append(cluster.snapshot(member))
    cluster.wait(minutes=1)
    cluster.back_up_by_kops()

    aws.calls.clear()
    run = cluster.command("undelete", "--secrets")
    assert re.findall(r"^  name: (.*)", run.stdout, re.MULTILINE) == ["a", "pruned", "wanted", "key"]
    assert "deleted 2 ConfigMaps (a/pruned, a/wanted), 1 Namespace (a), 1 Secret (a/key)\n" in run.stderr
    assert len(run.stderr.splitlines()) <= 6, run.stderr
    # It stays with one member, and skips the backup of kops before its first snapshot.
    assert [id for id in snapshots if id in reads(aws)] == snapshots[2::3]
    assert list(reads(aws).values()) == [1] * 4


def test_a_namespace_that_hangs_and_an_object_that_was_overwritten(aws, cluster):
    for name in ("namespaces/a", "namespaces/b", "configmaps/b/news", *(f"configmaps/a/{name}" for name in "xyz")):
        cluster.put(name, "first")
    cluster.wait(minutes=5)
    cluster.snapshot("a")
    cluster.wait(minutes=5)
    cluster.put("configmaps/b/news", "second")
    cluster.terminate("namespaces/a")
    cluster.delete("configmaps/a/x")
    cluster.wait(minutes=1)
    cluster.snapshot("a")

    def paste(text, pattern):
        return json.loads(aws.command(*shlex.split(re.search(pattern, text)[1]), "-o", "json").stdout)

    said = [cluster.command("undelete", *line).stderr for line in (["-n a"], [""], ["cm/y -n a", 1])]
    for notes in said:
        assert notes.count("The namespace a is still Terminating. This leaves out") == 1 and "--at 2" not in notes

    refusal = cluster.command("undelete", "cm/news -n b", 1).stderr
    assert "--at 2" not in refusal
    change = paste(refusal, "etcd-backup (history .*)")["changes"][-1]
    assert texts(cluster, f"cm/news -n b --at {change['at']}") == {"news": "first"}

    cluster.wait(hours=2)
    for name in ("configmaps/a/y", "configmaps/a/z", "namespaces/a"):
        cluster.delete(name)
    cluster.wait(minutes=1)
    cluster.snapshot("a")
    for notes, names in zip(said, ("axyz", "axyz", "y"), strict=True):
        printed = paste(notes, "etcd-backup backup .*\netcd-backup (undelete .* --since .*)")["items"]
        assert [object["metadata"]["name"] for object in printed] == [*names]


def test_it_names_the_other_versions_and_what_exists_again(aws, cluster):
    for name in ("twice", "edited", "spoiled", "owner"):
        cluster.put(f"configmaps/a/{name}", "first")
    cluster.put("configmaps/a/owner", uid="owner")
    cluster.put("configmaps/a/spoiled", "first", ownerReferences=[{"uid": "owner"}])
    cluster.wait(minutes=5)
    cluster.snapshot("a")
    for act in (
        lambda: cluster.delete("configmaps/a/twice"),
        lambda: cluster.put("configmaps/a/twice", "second"),
        lambda: cluster.put("configmaps/a/edited", "second"),
        lambda: cluster.delete("configmaps/a/edited"),
        lambda: cluster.put("configmaps/a/owner", uid="owner", deletionTimestamp=f"{aws.now:%FT%TZ}"),
        lambda: cluster.put("configmaps/a/spoiled", "second", ownerReferences=[{"uid": "owner"}]),
        lambda: cluster.delete("configmaps/a/spoiled"),
        lambda: cluster.delete("configmaps/a/twice"),
        lambda: cluster.put("configmaps/a/twice", "third"),
    ):
        for _ in range(5):
            cluster.wait(seconds=2)
        act()
    cluster.wait(seconds=2)
    cluster.snapshot("a")

    assert texts(cluster, "--since 3m") == {"twice": "second", "edited": "second", "spoiled": "first", "owner": "good"}
    said = cluster.command("undelete", "-n a --since 3m").stderr
    others = dict(re.findall(r"ConfigMap (\w+): .* version: (--at \S+)\n", said))
    assert {name: texts(cluster, f"cm/{name} {at}")[name] for name, at in others.items()} == {
        "twice": "first",
        "edited": "first",
        "spoiled": "second",
    }
    assert re.search(r"exists again.*: ConfigMap twice\.\n.*still being deleted.*: ConfigMap owner\.", said)

    # The offered command prints the same later.
    [replace] = re.findall(r"etcd-backup (.*) \| kubectl replace", said)
    cluster.wait(hours=3)
    cluster.delete("configmaps/a/twice")
    cluster.snapshot("a")
    assert "text: second" in aws.command(*shlex.split(replace), environment={"AWS_REGION": None}).stdout


def test_what_was_being_deleted_already_is_left_out_with_the_time_that_reaches_it(aws, cluster):
    for name in ("slow", "fast"):
        cluster.put(f"configmaps/a/{name}")
    cluster.wait(minutes=5)
    cluster.terminate("configmaps/a/slow")
    cluster.wait(hours=3)
    for name in ("slow", "fast"):
        cluster.delete(f"configmaps/a/{name}")
    cluster.wait(seconds=2)
    cluster.snapshot("a")

    assert texts(cluster) == {"fast": "good"}
    said = cluster.command("undelete").stderr
    assert "ConfigMap: a/slow (was being deleted already)" in said
    assert texts(cluster, re.search(r"--since \S+ --until \S+", said)[0]) == {"fast": "good", "slow": "good"}
    error = cluster.json("undelete", "cm slow fast", code=1)
    assert error["errorType"] == "ObjectNotFound" and "--since" in error["errorMessage"]


def test_another_uid_is_a_deletion_and_a_creation(cluster):
    cluster.put("secrets/a/key", "old", ownerReferences=[{"controller": True}])
    cluster.wait(minutes=15)
    first = cluster.back_up_by_kops()
    cluster.delete("secrets/a/key")
    cluster.put("secrets/a/key", "new", ownerReferences=[{"controller": True}])
    cluster.wait(minutes=15)
    cluster.back_up_by_kops()
    assert shown(cluster.json("history", "--since 10m")) == ["deleted key*", "created key*"]
    assert [one["change"] for one in cluster.json("diff", f"--from {first}")["changes"]] == ["deleted", "created"]
    assert texts(cluster, "--secrets") == {"key": "old"}


def test_a_time_leads_to_before_its_change_although_an_object_has_a_forged_one(aws, cluster):
    """There are no new Leases, as if they were in another etcd cluster."""
    cluster.wait(has_leases=False, seconds=10)
    for name in ("forged", "lost"):
        cluster.put(f"configmaps/a/{name}")
    cluster.wait(has_leases=False, seconds=5)
    cluster.back_up_by_kops()
    cluster.wait(has_leases=False, seconds=5)
    cluster.put("configmaps/a/earlier")
    forged = [{"manager": "test", "time": f"{aws.now + timedelta(minutes=2):%FT%TZ}"}]
    cluster.put("configmaps/a/forged", "later", managedFields=forged)
    cluster.delete("configmaps/a/lost")
    deleted_at = aws.now
    cluster.wait(has_leases=False, seconds=5)
    cluster.put("configmaps/a/next")
    cluster.back_up_by_kops()
    cluster.wait(minutes=10)
    cluster.snapshot("a")

    [at] = [one["at"] for one in cluster.json("history")["changes"] if one["change"] == "deleted"]
    assert at == f"{deleted_at:%FT%TZ}" and texts(cluster, f"cm/lost --at {at}") == {"lost": "good"}


def test_a_restore_is_one_change_and_its_snapshots_for_the_rollback_have_the_log_before_it(aws):
    cluster = shop(aws, with_later=False)
    aws.after_each_call.append(lambda _: [setattr(one, "live_until", None) for one in aws.ec2.snapshots.values()])
    assert aws.plan_and_restore({"cluster": cluster.name})["stage"] == "done"
    aws.advance(minutes=5)
    cluster.back_up()

    changes = shown(json.loads(aws.command("history", cluster.name, "--since", "1d", "-o", "json").stdout))
    assert changes[-3:] == ["deleted blog", "deleted widgets.example.com", f"restored {cluster.name}*"]
    since = f"{step('delete the namespace blog')[0] - timedelta(seconds=5):%FT%TZ}"
    run = aws.command("undelete", cluster.name, "-n", "blog", "--since", since)
    assert "name: fresh" in run.stdout and "restored the cluster" in run.stderr and "exists again" in run.stderr


def test_older_data_is_skipped_unless_the_volumes_were_restored(aws, cluster):
    cluster.wait(minutes=1)
    older = cluster.volume()
    cluster.put("configmaps/a/new")
    cluster.wait(minutes=1)
    cluster.back_up_by_kops()
    aws.advance(minutes=1)
    restored_at = aws.now
    aws.advance(minutes=1)
    snapshot = cluster.snapshot("a", older)
    assert shown(cluster.json("history")) == ["created new*"]

    for volume in aws.ec2.volumes.values():
        volume.snapshot_id, volume.create_time = snapshot, f"{restored_at:%FT%T}.000Z"
    assert shown(cluster.json("history")) == ["created new*", f"restored {cluster.name}*"]


def test_an_unreadable_backup_is_a_warning(aws, cluster):
    cluster.put("configmaps/a/old")
    cluster.wait(minutes=15)
    broken = cluster.back_up_by_kops()
    key = f"{cluster.name}/backups/etcd/main/{broken}/etcd.backup.gz"
    aws.boto("s3").put_object(Bucket="my-kops-state", Key=key, Body=b"no backup")
    cluster.wait(minutes=15)
    cluster.back_up_by_kops()
    cluster.wait(minutes=15)
    cluster.snapshot("a", sound_image("main", "abc", "a"))
    assert shown(cluster.json("history")) == ["created old*", f"restored {cluster.name}*"]
    assert re.search(f"Warning: These backups can't be used:\n{broken}", cluster.command("history").stderr)


@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_is_missed_whatever_happens_to_the_logs(cluster, seed):
    chance = random.Random(seed)
    changes: dict[int, tuple[str, str]] = {}  # by revision
    live: dict[str, str] = {}
    last_texts: dict[str, str] = {}  # before the last deletion
    # The revision of each backup, and the number of records in the log at that time.
    backups = [(cluster.etcd.revision(), len(records_of(cluster.etcd)))]
    logs = []  # the revision of each snapshot with a sound log, and the records that it lacks
    cut_off = {}

    def change() -> None:
        name, text = chance.choice("uvwxyz"), f"text-{len(changes)}"
        cluster.wait(seconds=40)
        if name in live and chance.random() < 0.5:
            revision = cluster.delete(f"configmaps/a/{name}")
            changes[revision] = ("deleted", name)
            last_texts[name] = live.pop(name)
        else:
            changes[cluster.put(f"configmaps/a/{name}", text)] = ("changed" if name in live else "created", name)
            live[name] = text
        cluster.wait(seconds=40)

    events = [*"aaabbbccc", *["kops"] * 4, "cut off"]
    chance.shuffle(events)
    for event in [*events, "kops"]:
        for _ in range(chance.randrange(4)):
            change()
        cluster.wait(seconds=40)
        now = (cluster.etcd.revision(), len(records_of(cluster.etcd)))
        if event == "cut off":
            cut_off[chance.choice("abc")] = (cluster.volume(), now[0])
            continue
        if event in cut_off:
            cluster.snapshot(event, cut_off[event][0])
            logs.append((cut_off[event][1], 0))
            continue
        if event == "kops":
            cluster.back_up_by_kops()
        elif chance.random() < 0.3:
            cluster.snapshot(event, cluster.volume(damaged=chance.randrange(3, now[1])))
        else:
            purged = chance.choice([backups[-1][1], chance.choice(backups)[1], backups[-1][1] + 1, 0])
            cluster.snapshot(event, cluster.volume(purged=purged))
            logs.append((now[0], purged))
        backups.append(now)

    history = cluster.json("history", "--since 1d")["changes"]
    logged = {one["revision"]: (one["change"], one["name"]) for one in history if not one["until"]}
    assert logged.items() <= changes.items() and list(logged) == [
        one["revision"] for one in history if not one["until"]
    ]
    for end, purged in logs:
        begin = min((revision for revision, records in backups if records >= purged), default=end)
        assert {revision for revision in changes if begin < revision <= end} <= logged.keys(), (begin, end)

    # The changes add up to the last state.
    exist = set()
    for one in history:
        assert (one["name"] in exist) == (one["change"] != "created"), one
        exist = exist - {one["name"]} if one["change"] == "deleted" else exist | {one["name"]}
    assert exist == live.keys()

    deletions = {one["name"]: one["revision"] for one in history if one["change"] == "deleted"}
    printed = texts(cluster, "--since 1d")
    assert printed.keys() == deletions.keys()
    for name, revision in deletions.items():
        if revision == max(number for number, what in changes.items() if what == ("deleted", name)):
            assert printed[name] == last_texts[name], name


def test_a_time_from_a_clock_that_is_ahead_is_accepted_when_it_has_passed(aws, cluster):
    """This is a known limitation, with its way out."""
    cluster.wait(seconds=60)
    for key in ("namespaces/shop", "configmaps/shop/a", "configmaps/shop/b"):
        cluster.put(key)
    cluster.wait(seconds=120)
    cluster.snapshot("a")
    before = f"{aws.now - timedelta(seconds=1):%FT%TZ}"
    cluster.delete("configmaps/shop/a")
    cluster.wait(seconds=5)
    # kops names a backup by the clock of its node.
    with patch.object(aws.clock, "now", return_value=aws.now + timedelta(minutes=5)):
        cluster.back_up_by_kops()
    undelete = ("undelete", cluster.name, "-n", "shop", "--state", cluster.store)
    at = cluster.json("history", "-n shop")["changes"][-1]["until"]
    assert "in the future" in aws.command(*undelete, "--at", at).stderr
    assert texts(cluster, f"cm -n shop --at {before}").keys() == {"a", "b"}
    aws.advance(minutes=5)
    assert aws.command(*undelete, "--at", at).returncode == 0

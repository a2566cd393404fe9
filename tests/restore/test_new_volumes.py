"""New volumes get what they need and no more, also while EC2 behaves as its documentation warns."""

import re

import pytest

from harness.cases import cases
from harness.fleet import SECRET_IN_SPEC
from harness.invariants import run_commands, volumes_of
from harness.restore_helpers import age_tags, apply, ask, plan, small_cluster, work_on
from harness.stack import STORE
from harness.template import policies

MARK = {"maid_status": "Resource does not meet policy: delete@2026/11/20"}


def marked_cluster(aws, has_spec=True):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    tags = aws.ec2.tags[cluster.volumes["main/a"]]
    tags |= {"team": "platform", "state": "keep"}
    cluster.back_up()
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    if has_spec:
        cluster.write_spec(STORE, more={"cloudLabels": {"label": "new"}})
    tags |= MARK | {"label": "new", "state": "delete", "etcd-backup": "off"}
    cluster.back_up()
    return cluster


def tags_of(aws, answer):
    """Those of the new volume, and those of each snapshot for the rollback."""
    rollbacks = [aws.ec2.tags[id] for id in aws.ec2.snapshots if "etcd-backup/member" in aws.ec2.tags[id]]
    return [aws.ec2.tags[volumes_of(answer)["main/a"]], *rollbacks]


@pytest.mark.parametrize("is_lost", [True, False])
def test_an_undeclared_tag_is_left_out_and_named(aws, is_lost):
    cluster = marked_cluster(aws)
    if is_lost:
        cluster.lose_volumes()
    done = aws.restore({"cluster": cluster.name}) if is_lost else apply(aws, plan(aws, cluster))
    [warning] = done["warnings"]
    assert "maid_status, state, team" in warning and len(tags_of(aws, done)) == 2 - is_lost
    for tags in tags_of(aws, done):
        assert tags.keys() & {"team", "label", "etcd-backup", "state", *MARK} == {"label", "etcd-backup"}


def test_a_mark_that_all_snapshots_have_is_left_out_and_the_last_steps_add_the_others(aws):
    cluster = marked_cluster(aws)
    age_tags(aws, cluster.volumes["main/a"])
    cluster.lose_volumes()
    done = aws.restore({"cluster": cluster.name})
    [tags] = tags_of(aws, done)
    assert not tags.keys() & {"team", *MARK} and "mark for deletion" in str(done["next_steps"])
    run_commands(aws, re.sub(".*create-tags.*maid_status.*", "", done["text"]), "aws ec2 create-tags")
    assert tags["team"] == "platform" and "maid_status" not in tags


def test_without_a_spec_the_old_tags_are_kept_and_named(aws):
    planned = plan(aws, marked_cluster(aws, has_spec=False))
    done = apply(aws, planned)
    [dropped], [kept] = planned["warnings"], [step for step in planned["next_steps"] if "these tags" in step]
    assert "label, maid_status, state" in dropped and "team" in kept and "etcd-backup" not in kept
    assert kept in done["next_steps"]
    assert tags_of(aws, done)[0].keys() & {"team", "label", *MARK} == {"team"}


@pytest.mark.parametrize(("action", "kind"), [("CreateVolume", "volume"), ("CreateSnapshot", "snapshot")])
def test_a_recent_tag_that_an_organization_demands_is_kept(aws, action, kind):
    cluster = marked_cluster(aws)
    denial = {"Effect": "Deny", "Action": f"ec2:{action}", "Resource": f"*:{kind}/*"}
    denial["Condition"] = {"Null": {"aws:RequestTag/state": "true"}}
    aws.allow("restore", [*policies("restore", aws.default_settings()), {"Statement": denial}])
    planned = plan(aws, cluster)
    assert [warning for warning in planned["warnings"] if "refuses" in warning and "maid_status" in warning]
    done = apply(aws, planned)
    assert ["state" in tags for tags in tags_of(aws, done)] == [kind == "volume", True]


def with_spec(aws, change):
    cluster = small_cluster(aws)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.write_spec(STORE, volumeType="io1", volumeSize=4)
    s3, file = aws.boto("s3"), cluster.file_in(STORE, "cluster-completed.spec")
    s3.put_object(**file, Body=change(s3.get_object(**file)["Body"].read()))
    cluster.lose_volumes()
    return cluster


SAVED = {
    "separator at the end": lambda spec: spec + b"---\n",
    "separators and a comment": lambda spec: b"---\n# mine\n---\n" + spec + b"...\n---\n\n# end\n",
    "empty lists and maps": lambda spec: spec + b"  cloudLabels:\n  subnets:\n  encryptionConfig:\n",
    "Windows": lambda spec: b"\xef\xbb\xbf" + spec.replace(b"\n", b"\r\n"),
    "an instance group follows": lambda spec: spec + b"---\nkind: InstanceGroup\nspec: {role: Node}\n",
}


@pytest.mark.parametrize("way", cases([*SAVED][:1], [*SAVED][1:]))
def test_a_spec_as_people_save_it_counts(aws, way):
    done = aws.restore({"cluster": with_spec(aws, SAVED[way]).name})
    volume = aws.ec2.volumes[volumes_of(done)["main/a"]]
    assert (volume.volume_type, volume.size, done["warnings"]) == ("io1", 4, [])


ALIASES = b"a: &a [" + b"1," * 40 + b"1]\nb: &b [" + b"*a," * 40 + b"1]\nc: [" + b"*b," * 15 + b"1]\n"


@pytest.mark.parametrize(
    ("right", "wrong", "reason"),
    cases(
        [(b"port: 3128", b"port: [3128", "line")],
        [
            (b"etcdClusters", b"clusters", "etcdClusters"),
            (b"name: main", b"name: own", "main"),
            (b"k", b"\xff", "UTF-8"),
            (b"metadata:", ALIASES + b"metadata:", "too many YAML aliases"),
        ],
    ),
)
def test_an_invalid_spec_has_its_reason(aws, right, wrong, reason):
    planned = plan(aws, with_spec(aws, lambda spec: spec.replace(right, wrong)))
    [warning] = planned["warnings"]
    assert reason in warning and SECRET_IN_SPEC not in str(planned)


@pytest.mark.parametrize("operation", cases(["DeleteTags"], ["CreateTags"]))
def test_a_new_volume_that_ec2_does_not_find_yet_is_tried_again(aws, operation):
    cluster = small_cluster(aws)
    cluster.lose_volumes()
    aws.fail("ec2", operation, count=2, code="InvalidVolume.NotFound", status=400)
    assert work_on(aws, plan(aws, cluster))["stage"] == "done"


@pytest.mark.parametrize("hangs", cases([False], [True]))
def test_snapshots_are_listed_by_pages_if_the_whole_list_times_out(aws, hangs):
    cluster = small_cluster(aws)

    def time_out(call):
        if call.operation == "DescribeSnapshots" and "MaxResults" not in call.parameters:
            aws.fail("ec2", call.operation, code="Unavailable", status=503).hangs = hangs

    aws.before_each_call.append(time_out)
    assert len(ask(aws, cluster, "list")["backups"]) == 1


def test_a_snapshot_that_returns_from_the_recycle_bin_is_awaited(aws):
    cluster = small_cluster(aws)
    snapshot = cluster.back_up()["main/a"]
    aws.ec2.snapshots[snapshot].status = "recovering"
    cluster.lose_volumes()
    assert snapshot in aws.invoke("restore", {"cluster": cluster.name})["held_because"]

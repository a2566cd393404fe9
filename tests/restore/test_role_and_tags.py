"""A restore that has begun can finish with the role in template.yaml, whatever other tags the volumes have."""

import random
import re

import pytest

from harness.invariants import assert_runs_on, run_commands, volumes_of
from harness.lambda_runtime import ROOT, FunctionError
from harness.restore_helpers import age_tags, apply, calls_of, changes, plan, refusal, small_cluster
from harness.template import policies, tags_known_to_restore

pytestmark = pytest.mark.usefixtures("restore_rules")

ROLES = ("k8s.io/role/master", "k8s.io/role/control-plane")


def restore(aws, cluster, **options):
    """Follows the advice of a refused plan. Checks that the restore is done, has its rollback, and was never denied."""
    try:
        planned = plan(aws, cluster, **options)
    except FunctionError as error:
        run_commands(aws, error.message)
        aws.advance(seconds=aws.iam_lag_seconds + 1)
        planned = plan(aws, cluster, **options)
    earlier = len(calls_of(aws, "CreateSnapshot"))
    answer = apply(aws, planned)
    assert (answer["stage"], answer["warnings"]) == ("done", planned["warnings"]), answer["text"]
    assert not [need for role in aws.role_permissions.values() for need in role.denied if need.action[:3] == "ec2"]
    old, new = volumes_of(answer, "old_volume_id"), volumes_of(answer)
    assert [call.parameters["VolumeId"] for call in calls_of(aws, "CreateSnapshot")[earlier:]] == [old["main/a"]]
    assert all(len(call.parameters["TagSpecifications"][0]["Tags"]) <= 50 for call in calls_of(aws, "CreateVolume"))
    assert_runs_on(aws, cluster, new)
    for member, id in old.items():
        ours = {
            key: value for key, value in aws.ec2.tags[id].items() if key.startswith(("etcd-backup/", "k8s.io/etcd/"))
        }
        assert ours == {"etcd-backup/replaced-by": new[member]}
        assert ".etcd-" not in aws.ec2.tags[id].get("Name", "")
    return answer


def fill(tags):
    tags.update({f"tag-{n}": "blue" for n in range(50 - len(tags))})


def name_volumes(aws, happens=lambda: True):
    """A tool that names each volume without a name, as far as EC2's limit of 50 tags lets it."""

    def name(_):
        for tags in (aws.ec2.tags[id] for id in aws.ec2.volumes):
            if len(tags) < 50 and happens():
                tags.setdefault("Name", "unnamed")

    aws.after_each_call.append(name)


def test_the_code_knows_the_same_tags_as_the_role():
    source = (ROOT / "shared/core/src/cluster/tags.rs").read_text()
    constants = dict(re.findall(r'pub const (\w+): &str = "(.*)"', source))
    listed = re.search(r"fn is_known_to_role.*?\[(.*?)\]", source, re.DOTALL)[1].split(", ")
    etcd_clusters = re.findall(r"\w+", re.search(r"ETCD_CLUSTERS: .* = \[(.*)\]", source)[1].lower())
    known = {constants[name] for name in listed} | {constants["ETCD"] + name for name in etcd_clusters}
    assert known == tags_known_to_restore()


@pytest.mark.parametrize("case", ["name", "Name is the target", "unusual etcd cluster", "no room for a name"])
def test_a_restore_ends_with_its_rollback(aws, restore_rules, case):
    restore_rules.copies_volumes = is_unusual = case == "unusual etcd cluster"
    cluster = small_cluster(aws, kops="1.25", etcd_clusters=("main", "own") if is_unusual else ("main",))
    tags = aws.ec2.tags[cluster.volumes["main/a"]]
    if case == "name":
        tags["name"] = "etcd"
    elif case == "Name is the target":
        aws.settings["TARGET_TAGS"] = f"Name={tags['Name']}"
    elif case == "no room for a name":
        del tags["Name"]
        fill(tags)
    before = dict(tags)
    age_tags(aws, cluster.volumes["main/a"])
    restore(aws, cluster, **({"copy": True} if is_unusual else {}))
    assert aws.ec2.tags[cluster.volumes["main/a"]].items() >= before.items()


@pytest.mark.parametrize("case", ["50 tags", "47 tags of its own"])
def test_the_snapshot_for_the_rollback_has_the_tags_that_an_organization_demands(aws, case):
    cluster = small_cluster(aws, kops="1.8" if case == "47 tags of its own" else "1.36")
    tags, demanded = aws.ec2.tags[cluster.volumes["main/a"]], {"cost-center": "42", "team": "platform"}
    if case == "47 tags of its own":
        del tags["Name"]
    of_kops = {*tags}
    tags |= demanded
    fill(tags)
    age_tags(aws, cluster.volumes["main/a"])
    own = {key: value for key, value in tags.items() if key not in of_kops}
    denial = {"Effect": "Deny", "Action": "ec2:CreateSnapshot", "Resource": "*:snapshot/*"}
    denials = [denial | {"Condition": {"Null": {f"aws:RequestTag/{key}": "true"}}} for key in demanded]
    aws.allow("restore", [*policies("restore", aws.default_settings()), {"Statement": denials}])

    first = restore(aws, cluster)
    [call] = calls_of(aws, "CreateSnapshot")
    written = {tag["Key"]: tag["Value"] for tag in call.parameters["TagSpecifications"][0]["Tags"]}
    assert not first["warnings"] and own.items() <= written.items() and len(written) <= 50
    assert written.keys() - own.keys() == {"KubernetesCluster", "etcd-backup/restore", "etcd-backup/member"}
    restore(aws, cluster, backup=first["restore_id"])


@pytest.mark.parametrize("rule", ["service control policy", "tag policy"])
def test_a_tag_that_is_forbidden_on_snapshots_costs_no_rollback(aws, rule):
    cluster = small_cluster(aws)
    aws.ec2.tags[cluster.volumes["main/a"]]["team"] = "platform"
    age_tags(aws, cluster.volumes["main/a"])
    if rule == "tag policy":
        aws.fail("ec2", "CreateSnapshot", code="TagPolicyViolation", status=400)
    else:
        has_tag = {"Null": {"aws:RequestTag/team": "false"}}
        denial = {"Effect": "Deny", "Action": "ec2:CreateSnapshot", "Resource": "*", "Condition": has_tag}
        aws.allow("restore", [*policies("restore", aws.default_settings()), {"Statement": denial}])
    first = apply(aws, plan(aws, cluster))
    assert (first["stage"], first["warnings"]) == ("done", [])
    assert apply(aws, plan(aws, cluster, backup=first["restore_id"]))["stage"] == "done"


def test_an_old_volume_that_the_role_may_not_use_is_refused_in_the_plan(aws):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    old = cluster.volumes["events/a"]
    aws.ec2.tags[old] = {key: value for key, value in aws.ec2.tags[old].items() if not key.startswith("k8s.io/")}
    error = refusal(plan, aws, cluster)
    assert error.type == "ControlPlaneNotReplaceable" and f"create-tags --region {aws.region}" in error.message
    assert old in error.message and not changes(aws)
    restore(aws, cluster)


@pytest.mark.parametrize("action", ["ec2:CreateTags", "ec2:DeleteTags"])
@pytest.mark.parametrize("limit", ["our tags", "one volume"])
def test_a_plan_asks_for_the_tags_that_a_drill_never_changes(aws, action, limit):
    cluster = small_cluster(aws, etcd_clusters=("main", "events"))
    denial = {"Effect": "Deny", "Action": action, "Resource": "*:volume/vol-*"}
    if limit == "our tags":
        denial["Condition"] = {"ForAnyValue:StringLike": {"aws:TagKeys": "etcd-backup/*"}}
    else:
        denial["Resource"] = f"*/{cluster.volumes['main/a']}"
    aws.allow("restore", [{"Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}, denial]}])
    assert action in refusal(plan, aws, cluster).message


@pytest.mark.parametrize("seed", range(16))
def test_no_restore_is_denied_after_it_has_begun(aws, restore_rules, seed):
    dice = random.Random(seed)

    def chance(probability):
        return dice.random() < probability

    has_unusual = chance(0.3)
    etcd_clusters = ("main", "own") if has_unusual else ("main",)
    cluster = small_cluster(aws, kops=dice.choice(["1.25", "1.36"]), etcd_clusters=etcd_clusters)
    targets = []
    for tags in [aws.ec2.tags[id] for id in cluster.volumes.values()]:
        targets.append(f"Name={tags['Name']}")
        name = dice.choice([tags["Name"], tags["Name"], "data", "", None])
        if name is None:
            del tags["Name"]
        elif name != tags["Name"]:
            tags["Name"] = name
        elif chance(0.5):
            for key in [key for key in tags if key.startswith("k8s.io/")]:
                del tags[key]
        for key in dice.sample(
            ["name", "NAME", "kubernetescluster", "Etcd-Backup/Unused", "backup"], dice.randrange(4)
        ):
            tags[key] = "etcd"
        if chance(0.5):
            fill(tags)
    others = ["backup=etcd", "name=etcd", f"KubernetesCluster={cluster.name}", "k8s.io/etcd/main=a/a"]
    aws.settings["TARGET_TAGS"] = dice.choice([",".join(targets), *others, *(f"{role}=1" for role in ROLES)])
    aws.iam_lag_seconds = dice.choice([0, 0.03, 0.1, 5, 20, 60])
    if chance(0.6):
        often = dice.choice([0.05, 1])
        name_volumes(aws, lambda: chance(often))

    restore_rules.copies_volumes = True
    copy = {"copy": True} if has_unusual or chance(0.3) else {}
    first = restore(aws, cluster, **copy)
    restore(aws, cluster, backup=first["restore_id"], **({"copy": True} if chance(0.5) else {}))

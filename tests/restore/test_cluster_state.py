"""A record says what was intended. Each answer must say what EC2 and the state store show now."""

import json
import random
import re

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.command import CTRL_C, QUESTION
from harness.invariants import UNUSED, assert_runs_on, event_to_apply, run_commands, volumes_of
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import (
    ask,
    begin,
    calls_of,
    changes,
    plan,
    refusal,
    restore_as_offered,
    running_members,
    small_cluster,
    status_of,
)

pytestmark = pytest.mark.usefixtures("restore_rules")

NAME = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"
ALL_IS_WELL = (
    "has not changed anything|Nothing has been changed|are in use|etcd was healthy|(runs on|uses) the new volumes"
)


@pytest.fixture
def cluster(aws):
    return with_state_store(aws, control_plane_nodes=1)


def with_state_store(aws, **options):
    cluster = aws.cluster(NAME, etcd_clusters=("main",), **options)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.write_spec(STORE)
    aws.advance(minutes=12)
    return cluster


def local(aws, *arguments, **options):
    return aws.command_in_background(*arguments, "--local", "--state", STORE, **options)


def local_answer(aws, action, *options):
    return json.loads(local(aws, action, NAME, *options, "-o", "json").result().stdout)


def local_restore_until(aws, has_happened, **options):
    earlier = len(aws.calls)
    command = local(aws, "restore", NAME, "--yes", **options)
    aws.wait(lambda: any(has_happened(call) for call in aws.calls[earlier:] if "DryRun" not in call.parameters))
    return command


def test_the_status_after_ctrl_c_begins_with_the_pause_the_state_and_how_to_resume(aws, cluster):
    command = local_restore_until(aws, lambda call: call.operation == "TerminateInstances", terminal=True)
    command.type(CTRL_C)
    assert command.result().returncode == 130
    for minutes in (0, 20):
        aws.advance(minutes=minutes)
        status = local_answer(aws, "status")
        paused, _, resume = status["text"].splitlines()[:3]
        assert "is paused" in paused and "down" in paused and status["cluster_state"] == "between_volumes"
        assert f"--id {status['restore_id']} --yes" in resume and "--force" not in status["text"]
    assert resume in local_answer(aws, "cancel")["errorMessage"]


def test_a_restore_that_the_schedule_has_left_offers_one_command_that_resumes_it(aws, cluster):
    begin(aws, cluster).kill()
    aws.advance(minutes=20)
    text = status_of(aws, cluster)["text"]
    assert "is paused" in text and "The schedule should have resumed it" in text and text.count("--yes") == 1
    assert restore_as_offered(aws, text)["stage"] == "done"


def test_a_cluster_that_came_back_after_the_command_was_killed_runs_on_the_new_volumes(aws, cluster):
    local_restore_until(
        aws, lambda call: "k8s.io/etcd/" in str(call.operation == "CreateTags" and call.parameters)
    ).kill()
    aws.advance(hours=12)
    status = local_answer(aws, "status")
    assert "runs on the new volumes" in status["summary"] and "down" not in status["summary"]
    assert "kubectl" in " ".join(status["next_steps"]) and "new plan" not in status["text"]
    assert_runs_on(aws, cluster, volumes_of(status))


def test_what_a_forgotten_restore_has_left_is_named(aws, cluster):
    local_restore_until(aws, lambda call: call.operation == "CreateVolume").kill()
    aws.advance(hours=12)
    status = local_answer(aws, "status")
    left = [id for id, tags in aws.ec2.tags.items() if UNUSED in tags]
    assert status["stage"] == "cancelled" and left and all(id in status["text"] for id in left)


def test_a_local_restore_that_displaces_the_stacks_and_is_cancelled_leaves_nobody_in_the_dark(aws, cluster):
    aws.terminating_seconds = 300
    aws.invoke_in_background("restore", event_to_apply(plan(aws, cluster)))
    aws.wait(lambda: bool(calls_of(aws, "TerminateInstances")))
    with aws.schedule():
        command, earlier = local(aws, "restore", NAME, terminal=True), len(calls_of(aws, "CreateVolume"))
        command.wait_for(QUESTION)
        command.type(f"{NAME}\n")
        aws.wait(lambda: len(calls_of(aws, "CreateVolume")) > earlier)
        command.kill()
        cancelled = local_answer(aws, "cancel")
        assert "down" in cancelled["summary"] and not re.search(ALL_IS_WELL, cancelled["text"])
        aws.advance(minutes=20)
    if not running_members(aws):
        assert "The cluster is down" in status_of(aws, cluster)["summary"]
        assert "down" in aws.messages[-1]["message"]


def test_a_healthy_etcd_is_reported_although_a_zone_gets_no_node(aws):
    cluster = with_state_store(aws)
    aws.zones_without_capacity = {"eu-west-2c"}
    aws.invoke_in_background("restore", event_to_apply(plan(aws, cluster)))
    aws.wait(lambda: bool(calls_of(aws, "TerminateInstances")))
    aws.advance(minutes=5)
    status = status_of(aws, cluster)
    assert (status["stage"], status["healthy"]) == ("starting_etcd", True)
    assert "etcd is healthy already" in status["progress"]["what"]


def test_without_a_backup_by_kops_the_health_is_only_unconfirmed(aws, cluster):
    aws.after_attaching.clear()
    done = aws.plan_and_restore({"cluster": NAME})
    assert "could not be confirmed" in done["summary"] and "made no backup" in done["text"]
    assert "isn't healthy" not in done["text"]


@pytest.mark.parametrize("also_lost", [[], ["Name"], ["Name", "k8s.io/etcd/main"]], ids=" ".join)
def test_a_cluster_whose_attached_volumes_have_lost_its_tags_is_not_lost(aws, also_lost):
    cluster = small_cluster(aws)
    volume = cluster.volumes["main/a"]
    for key in ["KubernetesCluster", f"kubernetes.io/cluster/{NAME}", *also_lost]:
        del aws.ec2.tags[volume][key]
    try:
        assert aws.invoke("restore", {"cluster": cluster.name})["stage"] == "planned"
    except FunctionError as error:
        assert "vol-" in error.message
    assert not changes(aws)


@pytest.mark.parametrize("has_snapshots", [False, True], ids=["without snapshots", "with snapshots"])
@pytest.mark.parametrize("kept", [["Name"], []], ids=["only Name", "no tag"])
def test_a_cluster_whose_attached_volumes_have_lost_all_other_tags_is_not_lost(aws, cluster, kept, has_snapshots):
    if has_snapshots:
        cluster.back_up()
    for tags in [aws.ec2.tags[volume] for volume in cluster.volumes.values()]:
        for key in tags.keys() - kept:
            del tags[key]
    if kept:  # the role may not use such a volume
        run_commands(aws, refusal(aws.invoke, "restore", {"cluster": NAME}).message)
    answer = aws.invoke("restore", {"cluster": NAME})
    assert (answer["stage"], answer["cluster_state"]) == ("planned", "in_use" if kept else "unknown")
    assert not changes(aws)
    assert "old ones are gone" not in answer["text"]
    text = aws.invoke("audit", {})["text"]
    assert "volume_missing" not in text and f"CRITICAL  {NAME}  volume_tag_wrong" in text


def test_a_second_volume_without_a_role_tag_is_taken_over(aws):
    cluster = small_cluster(aws)
    tags = aws.ec2.tags[cluster.volumes["main/a"]]
    second = aws.boto("ec2").create_volume(AvailabilityZone="eu-west-2a", Size=1)["VolumeId"]
    aws.ec2.tags[second] = {key: value for key, value in tags.items() if "k8s.io/role/" not in key and key != "Name"}
    done = aws.plan_and_restore({"cluster": NAME})
    assert done["stage"] == "done" and "k8s.io/etcd/main" not in aws.ec2.tags[second]
    assert_runs_on(aws, cluster, volumes_of(done))


@pytest.mark.parametrize("are_blank", [False, True], ids=["no volumes", "blank volumes"])
def test_the_plan_says_that_the_quorum_is_lost(aws, are_blank):
    cluster = with_state_store(aws)
    cluster.lose_volumes("main/b", "main/c")
    if are_blank:
        cluster.update_by_kops()
        aws.advance(minutes=5)
    answer = aws.invoke("restore", {"cluster": NAME})
    assert (answer["stage"], answer["cluster_state"]) == ("planned", "no_quorum")
    assert "has lost its quorum" in answer["text"] and "still exist" not in answer["text"]


def test_blank_volumes_after_a_restore_need_another_one(aws, cluster):
    cluster.back_up()
    aws.plan_and_restore({"cluster": NAME})
    aws.advance(minutes=20)
    cluster.lose_volumes()
    cluster.update_by_kops()
    aws.advance(minutes=10)
    status = status_of(aws, cluster)
    assert (status["stage"], status["cluster_state"]) == ("done", "no_quorum")
    assert "Apply a new plan" in status["text"] and "terraform import" not in status["text"]


def test_status_offers_no_plan_whose_volumes_have_changed(aws, cluster):
    cluster.back_up()
    planned = plan(aws, cluster)
    event = event_to_apply(planned) | {"action": "status"}
    failure = aws.fail("ec2", "DescribeVolumes", count=99, code="UnauthorizedOperation", status=403)
    assert aws.invoke("restore", event)["problem"] is None, "volumes that weren't seen haven't changed"
    failure.count = 0
    assert aws.invoke("restore", event)["next_event"] == event_to_apply(planned)

    cluster.lose_volumes()
    cluster.update_by_kops()
    status = aws.invoke("restore", event)
    assert (status["problem_type"], status["next_event"]) == ("PlanOutdated", None)
    assert "Apply this plan" not in status["text"]


def test_list_says_if_it_has_not_searched_the_backups_of_kops(aws, cluster):
    cluster.back_up_by_kops(STORE)
    assert "weren't searched" not in ask(aws, cluster, "list")["text"]
    del aws.settings["STATE_STORE"]
    assert re.search("weren't searched.*parameter StateStore", ask(aws, cluster, "list")["text"])
    assert re.search("weren't searched.*--state", aws.command("list", NAME, "--local").stdout)


@pytest.mark.parametrize("seed", range(16))
def test_the_stack_and_a_laptop_restore_at_the_same_time(aws, cluster, seed):
    """They don't share a record, and people kill and cancel both."""
    chance = random.Random(seed)
    aws.snapshot_pending_seconds = aws.terminating_seconds = aws.launching_seconds = 15
    aws.snapshot_unreadable_seconds = aws.nodes_look_seconds = 60
    aws.invoke("converge", {})
    aws.has_stack = False  # The laptop gets no answer from the stack. Otherwise --yes wouldn't replace its restore.
    commands, invocations, story = [], [], []

    def check(get_answer):
        was_down = not running_members(aws)
        try:
            answer = get_answer()
        except FunctionError as error:
            answer = {"errorMessage": error.message}
        text = answer.get("summary") or answer.get("text") or answer["errorMessage"]
        story.append(f"{aws.now:%T} {text.splitlines()[0]}")
        assert not was_down or running_members(aws) or not re.search(ALL_IS_WELL, text), "\n".join([*story, text])
        return answer

    def start_in_stack():
        if (planned := check(lambda: plan(aws, cluster))).get("stage") == "planned":
            invocations.append(aws.invoke_in_background("restore", event_to_apply(planned)))

    def start_locally():
        kill(commands)
        commands.append(local(aws, "restore", NAME, "--yes"))

    def kill(running):
        while running:
            running.pop().kill()

    def cancel_locally():
        kill(commands)
        check(lambda: local_answer(aws, "cancel"))

    events = {
        "start in the stack": start_in_stack,
        "start locally": start_locally,
        "kill the function": lambda: kill(invocations),
        "kill the command": lambda: kill(commands),
        "cancel in the stack": lambda: check(lambda: ask(aws, cluster, "cancel")),
        "cancel locally": cancel_locally,
    }
    beginning = chance.sample(["start in the stack", "start locally"], 2)
    with aws.schedule():
        for name in beginning + chance.choices(list(events), k=3):
            story.append(f"{aws.now:%T} {name}")
            events[name]()
            aws.advance(seconds=chance.choice([1, 20, 70, 85, 100]))
            check(lambda: status_of(aws, cluster))
            check(lambda: local_answer(aws, "status"))
        kill(commands)
        aws.advance(minutes=15)
    aws.advance(hours=3)
    aws.invoke("restore", SCHEDULED_EVENT)
    check(lambda: status_of(aws, cluster))
    check(lambda: local_answer(aws, "status"))
    if not running_members(aws):
        kinds = {found["kind"] for found in aws.invoke("audit", {})["findings"] if found["severity"] == "critical"}
        assert kinds & {"restore_unfinished", "volume_missing"}, "\n".join(story)

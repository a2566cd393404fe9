"""A person without the command resumes a stopped restore with the event in its text."""

import json

import pytest

from harness.cases import cases
from harness.invariants import assert_runs_on, event_to_apply, volumes_of
from harness.offers import offered
from harness.restore_helpers import STAGES, ask, begin, changes, resources, small_cluster, status_of, stopped_at

NAME = "k8s.mycompany.tld"
STEP = "Solve the problem within two hours. Then resume the restore"


@pytest.fixture
def cluster(aws):
    return small_cluster(aws, etcd_clusters=("main", "events"))


def event_in(text):
    [(_, event)] = offered(text.partition(f"{STEP}:")[2], "restore .* --yes")
    return event


def assert_has_no_event(text):
    assert "restore_id" not in text, text


@pytest.mark.parametrize(
    ("operation", "code", "stage"),
    cases(
        [("CreateVolume", "VolumeLimitExceeded", STAGES[0])],
        [("TerminateInstances", "OperationNotPermitted", STAGES[1])],
    ),
)
def test_the_event_in_the_text_finishes_the_restore(aws, cluster, operation, code, stage):
    cluster.lose_volumes()
    cause = aws.fail("ec2", operation, count=99, code=code, status=400)
    first = aws.invoke("restore", {"cluster": NAME})
    cause.count = 0
    repeated = aws.invoke("restore", {"cluster": NAME})
    for answer in (first, repeated, status_of(aws, cluster)):
        assert (answer["stage"], answer["next_event"]) == (stage, None) and code in answer["problem"]
        assert event_in(answer["text"]) == event_to_apply(first)
    begun, stopped = aws.messages
    assert_has_no_event(begun["message"])
    event = event_in(stopped["message"])
    assert event == event_to_apply(first)

    done = aws.invoke("restore", event)
    assert done["stage"] == "done"
    assert_runs_on(aws, cluster, volumes_of(done))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stage", "end"), [(STAGES[0], "cancelled"), (STAGES[1], "replaced"), (STAGES[2], "cancelled"), (STAGES[2], "done")]
)
def test_after_the_end_the_event_is_not_offered_and_changes_nothing(aws, cluster, stage, end):
    event = event_in(stopped_at(aws, cluster, stage)["text"])
    if end == "cancelled":
        ask(aws, cluster, "cancel")
    elif end == "replaced":
        aws.plan_and_restore({"cluster": NAME})
    else:
        aws.restore(event)
    assert_has_no_event(aws.messages[-1]["message"])
    before, calls, messages = resources(aws), len(aws.calls), len(aws.messages)
    answer = aws.invoke("restore", event)
    assert answer["stage"] == end
    assert_has_no_event(answer["text"])
    assert not changes(aws, calls) and (resources(aws), len(aws.messages)) == (before, messages)


@pytest.mark.slow
@pytest.mark.parametrize("has_stack", [True, False])
def test_the_command_does_not_print_the_event(aws, cluster, has_stack):
    aws.has_stack = has_stack
    aws.fail("ec2", "CreateVolume", count=99, code="VolumeLimitExceeded", status=400)
    for run in (aws.command("restore", NAME, "--yes"), aws.command("status", NAME)):
        assert STEP in run.stdout
        assert_has_no_event(run.stdout + run.stderr)
    assert_has_no_event(json.loads(aws.command("status", NAME, "-o", "json").stdout)["text"])


@pytest.mark.slow
def test_a_failed_drill_and_a_restore_without_a_problem_have_no_event(aws, cluster):
    quota = aws.fail("ec2", "CreateVolume", count=99, code="VolumeLimitExceeded", status=400)
    drill = ask(aws, cluster, "drill")
    assert "VolumeLimitExceeded" in drill["problem"]
    assert_has_no_event(drill["text"])

    quota.count = 0
    begin(aws, cluster)
    running = status_of(aws, cluster)
    assert running["progress"]
    assert_has_no_event(running["text"])

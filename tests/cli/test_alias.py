"""The alias `nondestructive` of the function restore, for those who may not replace a control plane."""

import json

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.invariants import event_to_apply
from harness.lambda_runtime import FunctionError
from harness.shell import blocks

ONLY_ALIAS = json.loads(*blocks("docs/guides/security.md", "Limit who may invoke the functions", "json"))


@pytest.fixture
def cluster(aws, restore_rules):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    return cluster


def has_terminated(aws):
    return any(call.operation == "TerminateInstances" and not call.parameters.get("DryRun") for call in aws.calls)


def test_the_alias_is_enough_for_all_but_a_restore(aws, cluster):
    aws.invoke("converge", {})
    permissions = aws.allow("etcd-backup", [ONLY_ALIAS])
    lines = ["audit", "list", "list NAME", "status NAME", "backup NAME", "drill NAME", "restore NAME --dry-run"]
    for line in lines:
        run = aws.command(*line.replace("NAME", cluster.name).split())
        assert run.returncode == 0, run.stdout + run.stderr
    assert permissions.denied == []
    run = aws.command("restore", cluster.name, "--yes")
    assert run.returncode == 1 and "function:etcd-backup-restore " in run.stderr
    assert not has_terminated(aws)


def test_no_event_to_the_alias_begins_resumes_or_cancels_a_restore(aws, cluster):
    cluster.lose_volumes()
    named = {"cluster": cluster.name}
    apply = event_to_apply(aws.invoke("restore:nondestructive", named | {"action": "plan"}))

    def try_everything():
        calls = len(aws.calls)
        for event in (
            named,
            named | {"caller": {}},
            [cluster.name],
            apply,
            named | {"action": "cancel"},
            SCHEDULED_EVENT,
            SCHEDULED_EVENT | named | {"action": "list"},
        ):
            with pytest.raises(FunctionError, match="InvalidEvent"):
                aws.invoke("restore:nondestructive", event)
        assert len(aws.calls) == calls
        for action in ("list", "status", "check", "plan", "drill", "backup"):
            try:
                aws.invoke("restore:nondestructive", named | {"action": action})
            except FunctionError as error:
                assert "alias" not in error.message
        assert not has_terminated(aws)

    try_everything()
    aws.after_each_call.append(
        lambda call: call.operation == "CreateVolume" and aws.functions[call.access_key_id].kill()
    )
    with pytest.raises(FunctionError, match="ExitError"):
        aws.invoke("restore", apply)
    aws.after_each_call.pop()
    aws.advance(minutes=20)
    try_everything()
    aws.invoke("restore", SCHEDULED_EVENT)
    assert has_terminated(aws)


def test_a_missing_or_denied_alias_never_makes_the_command_work_locally(aws, cluster):
    only_function = {"Statement": {"Effect": "Allow", "Action": "lambda:InvokeFunction", "Resource": "*-restore"}}
    for aws.has_alias, policies, code in [
        (True, [only_function], 0),
        (False, [only_function, ONLY_ALIAS], 0),
        (False, [ONLY_ALIAS], 1),
    ]:
        aws.allow("etcd-backup", policies)
        run = aws.command("list", cluster.name, "--state", "none")
        assert run.returncode == code and "runs here" not in run.stderr, run

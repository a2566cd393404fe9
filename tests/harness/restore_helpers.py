"""What the tests of the function `restore` share."""

import re

import pytest

from harness.invariants import event_to_apply, invoke_offered
from harness.lambda_runtime import FunctionError

STAGES = ("creating_volumes", "replacing_control_plane", "starting_etcd")
KEY = "arn:aws:kms:eu-west-2:123456789012:key/of-the-customer"


def writes(aws):
    return [call for call in aws.calls if call.is_write and "DryRun" not in call.parameters]


def calls_of(aws, operation):
    return [call for call in aws.calls if call.operation == operation and "DryRun" not in call.parameters]


def operations(aws):
    return [call.operation for call in aws.calls if "DryRun" not in call.parameters]


def plan(aws, cluster, **options):
    settings = options.pop("settings", None)
    return aws.invoke("restore", {"cluster": cluster.name, "action": "plan", **options}, settings=settings)


def status_of(aws, cluster):
    return aws.invoke("restore", {"cluster": cluster.name, "action": "status"})


def apply(aws, answer):
    """Applies the plan in an answer, or resumes its restore. Waits until it has ended or has a problem."""
    return aws.restore(event_to_apply(answer))


def restore_as_offered(aws, message):
    """Pastes the first command that a message offers, agrees, and waits until the restore ends or has a problem."""
    agreed = re.sub(r"(--id r-\w+) (?!--yes)", r"\1 --yes ", message)
    return aws.finish_restore(invoke_offered(aws, agreed)["cluster"])


def plan_of_earlier_cluster(aws, cluster):
    """Follows the refusal of a doubtful backup, which may ask for a backup and a new plan first."""
    message = refusal(plan, aws, cluster).message
    if "Take a backup first" in message:
        invoke_offered(aws, message)
        message = refusal(plan, aws, cluster).message
    return invoke_offered(aws, message)


def begin(aws, cluster, **options):
    """Makes a plan, and applies it in the background. Returns the invocation as soon as it writes a snapshot."""
    event = event_to_apply(plan(aws, cluster))
    earlier = len(aws.calls)
    invocation = aws.invoke_in_background("restore", event, **options)
    aws.wait(until=lambda: invocation.is_done or any(call.operation == "StartSnapshot" for call in aws.calls[earlier:]))
    return invocation


def problem_of(aws, event):
    """Restores until there is a problem, and checks that the status shows it, too."""
    problem = aws.restore(event)["problem"]
    status = aws.invoke("restore", {"cluster": event["cluster"], "action": "status"})
    assert status["problem"] == problem
    assert "has stopped" in status["text"]
    return problem


def when_first(aws, operation, action):
    """Calls `action` right after the next call of this operation."""
    waiting = [action]
    aws.after_each_call.append(lambda call: call.operation == operation and waiting and waiting.pop()())


def group_of(aws, node):
    groups = aws.autoscaling.autoscaling_groups.values()
    return next(group for group in groups if any(member.instance.id == node for member in group.instance_states))


def protect_node(aws, cluster):
    aws.boto("ec2").modify_instance_attribute(
        InstanceId=cluster.control_plane_nodes[0], DisableApiTermination={"Value": True}
    )


def assert_all_is_encrypted(aws, key):
    """Checks that the function has created no unencrypted snapshot or volume."""
    written = [
        snapshot for snapshot in aws.ec2.snapshots.values() if "etcd-backup/restore" in aws.ec2.tags[snapshot.id]
    ]
    created = {volume.id: volume for volume in aws.ec2.volumes.values() if volume.snapshot_id}
    assert written and created
    assert {found.kms_key_id for found in [*written, *created.values()]} == {key}


def ask(aws, cluster, action, **fields):
    return aws.invoke("restore", {"cluster": cluster.name, "action": action, **fields})


def work_on(aws, answer, **options):
    """Like `apply`, but in one invocation, and no schedule helps."""
    return aws.invoke("restore", event_to_apply(answer), **options)


def refusal(function, *arguments, **options):
    with pytest.raises(FunctionError) as error:
        function(*arguments, **options)
    return error.value


def changes(aws, since=0):
    """The operations with which functions have changed volumes, snapshots or instances after this number of calls."""
    calls = [call for call in aws.calls[since:] if call.service in ("ec2", "ebs") and call.is_write]
    return [call.operation for call in calls if "DryRun" not in call.parameters]


def resources(aws):
    """All volumes, snapshots and running instances, with their tags."""
    running = [instance.id for instance in aws.instances() if instance.state == "running"]
    return {id: dict(aws.ec2.tags.get(id, {})) for id in [*aws.ec2.volumes, *aws.ec2.snapshots, *running]}


def running_members(aws):
    """How many volumes with etcd's data are attached to running instances, whatever their tags are."""
    attached = [volume for volume in aws.ec2.volumes.values() if volume.attachment and getattr(volume, "image", None)]
    return sum(volume.attachment.instance.state == "running" for volume in attached)


def stopped_at(aws, cluster, stage, **fields):
    """Begins a restore that has a problem at this stage, because AWS denies a call. Afterwards, AWS allows it again.

    The cluster needs two members. Then the first stage ends with one new volume, and the last with one that
    control-plane nodes find.
    """
    operation, nth = dict(
        zip(STAGES, [("CreateVolume", 2), ("TerminateInstances", 1), ("CreateTags", 2)], strict=True)
    )[stage]
    seen = []

    def deny(call):
        is_for_control_plane = operation != "CreateTags" or "k8s.io/etcd/" in str(call.parameters.get("Tags"))
        if call.operation == operation and is_for_control_plane:
            seen.append(call)
            if len(seen) >= nth:
                aws.fail("ec2", operation, code="UnauthorizedOperation", status=403)

    planned = ask(aws, cluster, "plan", **fields)
    aws.before_each_call.append(deny)
    answer = work_on(aws, planned)
    aws.before_each_call.remove(deny)
    assert (answer["stage"], bool(answer["problem"])) == (stage, True), answer["text"]
    return answer


def small_cluster(aws, **options):
    cluster = aws.cluster(**{"control_plane_nodes": 1, "etcd_clusters": ("main",), **options})
    cluster.back_up()
    return cluster


def deny(aws, action, resource="*"):
    statements = [
        {"Effect": "Allow", "Action": "*", "Resource": "*"},
        {"Effect": "Deny", "Action": action, "Resource": resource},
    ]
    aws.allow("restore", [{"Statement": statements}])
    return f"is not authorized to perform: {action}"


def age_tags(aws, volume):
    """The volume has always had its present tags of its own, so its snapshots have them too."""
    own = {key: value for key, value in aws.ec2.tags[volume].items() if key != "Name" and "/" not in key}
    for id, snapshot in aws.ec2.snapshots.items():
        if snapshot.volume_id == volume:
            aws.ec2.tags[id].update(own)

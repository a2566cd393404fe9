"""The parts of Auto Scaling, SNS, DynamoDB and IAM in which moto differs from the real services.

A name such as test_sns is a recording of the real AWS, in github.com/localstack/localstack, folder tests/aws/services.
moto agrees with two more: a failed condition with ALL_OLD returns the item (test_dynamodb), and a policy that doesn't
exist can't be attached (test_iam).
"""

import copy
import json
from typing import TYPE_CHECKING, Any

from moto.core.serialize import never_return, url_encode
from moto.dynamodb.models import dynamodb_backends
from moto.iam.models import iam_backends
from moto.iam.responses import IamResponse
from moto.sns.models import sns_backends

from .by_moto import answer_by_moto
from .call import Answer, AwsError, Call
from .clock import START
from .ec2 import matches

if TYPE_CHECKING:
    from .aws import EmulatedAws

# Each account has this policy, but moto doesn't load those of AWS.
POLICY_FOR_DLM = "arn:aws:iam::aws:policy/service-role/AWSDataLifecycleManagerServiceRole"


def describe_groups(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """Lists autoscaling groups. moto's own version is slow, and ignores unknown filters."""
    parameters = call.parameters
    groups = [_group_item(group) for group in aws.autoscaling.autoscaling_groups.values() if call.region == aws.region]
    if names := parameters.get("AutoScalingGroupNames"):
        groups = [group for group in groups if group["AutoScalingGroupName"] in names]
    for requested in parameters.get("Filters", []):
        groups = [group for group in groups if matches(group, requested["Name"], requested["Values"])]
    start, size = int(parameters.get("NextToken") or 0), min(parameters.get("MaxRecords") or 50, 100)
    end = start + min(size, aws.page_size)
    return {"AutoScalingGroups": groups[start:end], "NextToken": str(end) if end < len(groups) else None}


def _group_item(group: Any) -> dict[str, Any]:
    return {
        "AutoScalingGroupName": group.name,
        "AutoScalingGroupARN": group.arn,
        "LaunchTemplate": group.launch_template,
        "MinSize": group.min_size,
        "MaxSize": group.max_size,
        "DesiredCapacity": group.desired_capacity,
        "DefaultCooldown": group.default_cooldown,
        "AvailabilityZones": group.availability_zones,
        "HealthCheckType": group.health_check_type,
        "HealthCheckGracePeriod": group.health_check_grace_period,
        "Instances": [
            {
                "InstanceId": member.instance.id,
                "InstanceType": member.instance.instance_type,
                "AvailabilityZone": member.instance.availability_zone,
                "LifecycleState": "Terminating" if member.instance.state == "shutting-down" else "InService",
                "HealthStatus": "Healthy",
                "ProtectedFromScaleIn": member.protected_from_scale_in,
            }
            for member in group.instance_states
        ],
        "CreatedTime": START,  # moto has the machine's time
        "SuspendedProcesses": group.suspended_processes,
        "Tags": group.tags,
    }


def publish(aws: "EmulatedAws", call: Call) -> Answer:
    """Keeps the message. Refuses the same subjects, sizes and structures as SNS (test_sns)."""
    parameters = call.parameters
    subject, message = parameters.get("Subject"), parameters["Message"]
    if subject is not None and not (subject.isascii() and subject.isprintable() and 0 < len(subject) <= 100):
        raise AwsError("InvalidParameter", "Invalid parameter: Subject")
    if not message or len(message.encode()) > 256 * 1024:
        raise AwsError("InvalidParameter", "Invalid parameter: Message too long or empty")
    text = json.loads(message).get("default") if parameters.get("MessageStructure") == "json" else message
    if text is None:
        raise AwsError(
            "InvalidParameter", "Invalid parameter: Message Structure - No default entry in JSON message body"
        )
    values = [attribute.get("StringValue", "") for attribute in parameters.get("MessageAttributes", {}).values()]
    if not all(values) or sum(len(one.encode()) for one in (message, *values)) > 256 * 1024:
        raise AwsError("InvalidParameter", "Invalid parameter: a message attribute is empty or too long")
    answer = answer_by_moto(call)
    if answer.status == 200:
        aws.messages.append({"subject": subject, "message": text})
        if check := getattr(aws.functions.get(call.access_key_id), "check_alert", None):
            check(text)
    return answer


def list_subscriptions(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """moto confirms each subscription at once.

    Its GetTopicAttributes always counts none. So does SNS for some time (test_sns, `test_delivery_lambda`).
    """
    backend = sns_backends[aws.account][aws.region]
    topic = backend.topics.get(call.parameters["TopicArn"])
    if topic is None:
        raise AwsError("NotFound", "Topic does not exist", 404)
    subscriptions = [
        {
            "SubscriptionArn": "PendingConfirmation" if found.endpoint in aws.unconfirmed_addresses else found.arn,
            "Protocol": found.protocol,
            "Endpoint": found.endpoint,
            "TopicArn": topic.arn,
        }
        for found in backend.subscriptions.values()
        if found.topic.arn == topic.arn
    ]
    return {"Subscriptions": subscriptions}


def write_item(aws: "EmulatedAws", call: Call) -> Answer:
    """Writes an item, and keeps the old state of the table for reads that aren't consistent."""
    table = dynamodb_backends[aws.account][aws.region].get_table(call.parameters["TableName"])
    before = copy.copy(table.items)
    answer = answer_by_moto(call)
    if answer.status == 200:
        table.items_before = before
    return answer


def read_item(aws: "EmulatedAws", call: Call) -> Answer:
    """Reads an item. Without ConsistentRead, DynamoDB may miss the last write. Here it always does."""
    table = dynamodb_backends[aws.account][aws.region].get_table(call.parameters["TableName"])
    present = table.items
    if not call.parameters.get("ConsistentRead"):
        table.items = getattr(table, "items_before", present)
    try:
        return answer_by_moto(call)
    finally:
        table.items = present


def create_role(aws: "EmulatedAws", call: Call) -> Answer:
    """Checks that the permissions boundary exists, and that a new role has the tags that the organization demands."""
    tags = {tag["Key"] for tag in call.parameters.get("Tags", [])}
    if call.operation == "CreateRole" and not aws.demanded_role_tags <= tags:
        raise AwsError("AccessDenied", "iam:CreateRole is denied by a service control policy.", 403)
    boundary = call.parameters.get("PermissionsBoundary")
    if boundary and boundary not in (POLICY_FOR_DLM, *iam_backends[aws.account]["aws"].managed_policies):
        raise AwsError("NoSuchEntity", f"Scope ARN: {boundary} does not exist or is not attachable.", 404)
    return answer_by_moto(call)


def read_iam(aws: "EmulatedAws", call: Call) -> Answer:
    """moto is slow to write these answers, and they stay the same until somebody writes to IAM."""
    if call.request.body not in aws.iam_answers:
        aws.iam_answers[call.request.body] = answer_by_moto(call)
    return aws.iam_answers[call.request.body]


def get_caller_identity(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    """Each function has a role that is named after it."""
    name = aws.functions[call.access_key_id].name if call.access_key_id in aws.functions else "tests"
    return {
        "Account": aws.account,
        "UserId": name,
        "Arn": f"arn:aws:sts::{aws.account}:assumed-role/{name}-role/{name}",
    }


# IAM returns URL-encoded documents. Only GetPolicyVersion returns the document of a version.
IamResponse.RESPONSE_KEY_PATH_TO_TRANSFORMER |= {
    "GetPolicyVersionResponse.PolicyVersion.Document": url_encode,
    "CreatePolicyVersionResponse.PolicyVersion.Document": never_return,
    "ListPolicyVersionsResponse.Versions.PolicyVersion.Document": never_return,
    "ListRolesResponse.Roles.Role.AssumeRolePolicyDocument": url_encode,
}

OPERATIONS: dict[str, Any] = {
    "autoscaling:DescribeAutoScalingGroups": describe_groups,
    "sns:Publish": publish,
    "sns:ListSubscriptionsByTopic": list_subscriptions,
    "dynamodb:PutItem": write_item,
    "dynamodb:GetItem": read_item,
    "sts:GetCallerIdentity": get_caller_identity,
    "iam:GetPolicy": read_iam,
    "iam:GetPolicyVersion": read_iam,
    "iam:GetRole": read_iam,
    "iam:ListAttachedRolePolicies": read_iam,
    "iam:CreateRole": create_role,
    "iam:PutRolePermissionsBoundary": create_role,
}

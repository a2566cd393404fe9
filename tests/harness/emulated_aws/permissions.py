"""Evaluates IAM policies with their conditions, because moto doesn't.

The permissions that each operation needs are from the Service Authorization Reference. A policy with an element that
isn't supported here is an error, so that nothing is allowed or denied by mistake.
"""

import re
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote

from moto.iam.models import iam_backends
from moto.s3.models import FakeKey

from .call import AwsError, Call
from .ebs import key_not_found
from .invoke import function_arn
from .kms import default_key, find_key
from .s3 import bucket_of

if TYPE_CHECKING:
    from .aws import EmulatedAws

Context = dict[str, list[str]]


class Need(NamedTuple):
    """An action that must be allowed on a resource.

    `context` has the condition keys and their values, in lower case.
    """

    action: str
    resource: str
    context: Context


@dataclass
class Permissions:
    """The statements of a function's policies, and which of them were used. Their actions must not change."""

    statements: list[dict[str, Any]]
    denied: list[Need] = field(default_factory=list)
    # Which statement allowed which action.
    used: set[tuple[int, str]] = field(default_factory=set)
    # AWS doesn't document whether the tags of StartSnapshot are checked with the condition key ec2:CreateAction.
    start_snapshot_sets_create_action: bool = False
    # By action, the statements that name it.
    _about: dict[str, list[int]] = field(default_factory=dict)

    def check(self, aws: "EmulatedAws", call: Call) -> None:
        """Raises AwsError if the call needs anything that isn't allowed."""
        needs = _needs(aws, call) + _needs_of_keys(aws, call)
        if call.operation == "StartSnapshot" and not self.start_snapshot_sets_create_action:
            for need in needs:
                need.context.pop("ec2:createaction", None)
        applying = [self._applying(need) for need in needs]
        denied = [need for need, indexes in zip(needs, applying, strict=True) if not self._is_allowed(indexes)]
        if denied:
            self.denied += denied
            call.is_key_denied = call.operation == "CreateVolume" and denied[0].action.startswith("kms:")
            if not call.is_key_denied:
                raise _refusal(call, denied[0], is_explicit=bool(applying[needs.index(denied[0])]))
        self.used |= {(index, need.action) for need, indexes in zip(needs, applying, strict=True) for index in indexes}

    def allows(self, need: Need) -> bool:
        return self._is_allowed(self._applying(need))

    def _applying(self, need: Need) -> list[int]:
        if need.action not in self._about:
            actions = enumerate(_listed(statement["Action"]) for statement in self.statements)
            self._about[need.action] = [index for index, patterns in actions if _is_among(need.action, *patterns)]
        return [index for index in self._about[need.action] if _applies(self.statements[index], need)]

    def _is_allowed(self, indexes: list[int]) -> bool:
        return bool(indexes) and all(self.statements[index]["Effect"] == "Allow" for index in indexes)

    def unused(self) -> list[tuple[int, str]]:
        """The allowed actions of each statement that no call needed."""
        return [
            (index, action)
            for index, statement in enumerate(self.statements)
            if statement["Effect"] == "Allow"
            for action in _listed(statement["Action"])
            if not any(used == index and _is_like(name, action) for used, name in self.used)
        ]


def read_policies(policies: list[dict[str, Any]]) -> Permissions:
    statements = [statement for policy in policies for statement in _listed(policy["Statement"])]
    for statement in statements:
        if unknown := statement.keys() - {"Sid", "Effect", "Action", "Resource", "Condition"}:
            raise ValueError(f"{unknown} can't be evaluated: {statement}")
        for operator in statement.get("Condition", {}):
            if _parse_operator(operator)[1] not in _OPERATORS:
                raise ValueError(f"the condition operator {operator} can't be evaluated")
    return Permissions(statements)


def check_bucket_policies(aws: "EmulatedAws", call: Call, policies: dict[str, Permissions]) -> None:
    """A bucket of another account only allows what its policy says, even to an administrator."""
    for need in _needs_in_s3(aws, call) if policies and "Bucket" in call.parameters else []:
        policy = policies.get(need.resource.removeprefix("arn:aws:s3:::").partition("/")[0])
        if policy and not policy.allows(need):
            raise _refusal(call, need, is_explicit=False)


def _refusal(call: Call, need: Need, is_explicit: bool) -> AwsError:
    user = f"arn:aws:sts::123456789012:assumed-role/function/{call.access_key_id}"
    message = f"User: {user} is not authorized to perform: {need.action} on resource: {need.resource}"
    if call.service == "ebs" and need.action.startswith("kms:"):
        # encryption_authorization_contract.json. It has no PutSnapshotBlock without the permission.
        if call.operation in ("ListSnapshotBlocks", "GetSnapshotBlock"):
            return key_not_found()
        return AwsError("ValidationException", message, Reason="INVALID_DEPENDENCY_REQUEST")
    if call.service == "ec2":
        # EC2 names the kind of policy, and ends with over 700 characters of code (volume_data_contract.json).
        implicit = f"because no identity-based policy allows the {need.action} action"
        why = "with an explicit deny in an identity-based policy" if is_explicit else implicit
        code = f"Encoded authorization failure message: {'x7_Q-' * 150}"
        message = f"You are not authorized to perform this operation. {message} {why}. {code}"
    codes = {
        "ec2": "UnauthorizedOperation",
        "sns": "AuthorizationError",
        "iam": "AccessDenied",
        "autoscaling": "AccessDenied",
        "s3": "AccessDenied",
    }
    return AwsError(
        codes.get(call.service, "AccessDeniedException"), message, 403 if call.service != "dynamodb" else 400
    )


# Statements


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


@cache
def _is_among(action: str, *patterns: str) -> bool:
    return any(_is_like(action.lower(), pattern.lower()) for pattern in patterns)


def _applies(statement: dict[str, Any], need: Need) -> bool:
    """Whether the resources and the conditions of a statement match."""
    return any(_is_like(need.resource, resource) for resource in _listed(statement["Resource"])) and all(
        _holds(operator, need.context.get(key.lower(), []), [str(value) for value in _listed(wanted)])
        for operator, keys in statement.get("Condition", {}).items()
        for key, wanted in keys.items()
    )


def _is_like(value: str, pattern: str) -> bool:
    return _compiled(pattern).fullmatch(value) is not None


@cache
def _compiled(pattern: str) -> re.Pattern[str]:
    wildcards = {"*": ".*", "?": "."}
    return re.compile("".join(wildcards.get(character, re.escape(character)) for character in pattern), re.DOTALL)


_OPERATORS = {
    "StringEquals": str.__eq__,
    "StringNotEquals": str.__eq__,
    "StringLike": _is_like,
    "StringNotLike": _is_like,
    "ArnEquals": _is_like,
    "ArnLike": _is_like,
    "Bool": lambda value, wanted: value.lower() == wanted.lower(),
    "NumericLessThanEquals": lambda value, wanted: float(value) <= float(wanted),
    "Null": None,
}


def _parse_operator(name: str) -> tuple[str, str, bool]:
    """`ForAllValues:` or `ForAnyValue:` or nothing, the operator, and whether it ends with `IfExists`."""
    among, _, operator = name.rpartition(":")
    return among, operator.removesuffix("IfExists"), operator.endswith("IfExists")


def _holds(name: str, values: list[str], wanted: list[str]) -> bool:
    among, operator, if_exists = _parse_operator(name)
    if operator == "Null":
        return (wanted == ["true"]) == (not values)
    is_negated = "Not" in operator
    if not values:
        return if_exists or among == "ForAllValues" or (is_negated and not among)
    matches = [any(_OPERATORS[operator](value, pattern) for pattern in wanted) != is_negated for value in values]
    return all(matches) if among == "ForAllValues" else any(matches)


# The permissions that calls need


def _needs(aws: "EmulatedAws", call: Call) -> list[Need]:
    parameters = call.parameters
    requested = _requested_tags(parameters)
    snapshots = f"arn:aws:ec2:{aws.region}::snapshot"
    match call.service:
        case "ec2" if call.operation == "CreateVolume":
            return _needs_of_create_volume(aws, parameters)
        case "ec2" if call.operation in ("CreateTags", "DeleteTags"):
            return [_on_ec2_resource(aws, call, id, requested) for id in parameters["Resources"]]
        case "ec2" if call.operation == "DeleteVolume":
            return [_on_ec2_resource(aws, call, parameters["VolumeId"], {})]
        case "ec2" if call.operation == "DeleteSnapshot":
            snapshot = aws.ec2.snapshots.get(parameters["SnapshotId"])
            parent = {"ec2:parentvolume": [_ec2_arn(aws, snapshot.volume_id)]} if snapshot else {}
            return [_on_ec2_resource(aws, call, parameters["SnapshotId"], parent)]
        case "ec2" if call.operation in ("LockSnapshot", "UnlockSnapshot"):
            days = parameters.get("LockDuration")
            duration = {"ec2:snapshotlockduration": [str(days)]} if days else {}
            return [_on_ec2_resource(aws, call, parameters["SnapshotId"], duration)]
        case "ec2" if call.operation == "TerminateInstances":
            return [_on_ec2_resource(aws, call, id, {}) for id in parameters["InstanceIds"]]
        case "ec2" if call.operation == "CreateSnapshot":
            volume, tags = parameters["VolumeId"], _created_tags(parameters)
            new = Need(call.name, f"{snapshots}/*", _requested_tags({"Tags": tags}))
            resources = [_on_ec2_resource(aws, call, volume, {}), new]
            return resources + _needs_of_new_tags(call.operation, f"{snapshots}/*", tags)
        case "ebs" if call.operation == "StartSnapshot":  # encryption_authorization_contract.json
            needs = [Need(call.name, f"{snapshots}/null", requested)]
            # A child has the blocks of its parent. No recording shows which tags IAM sees here, so it sees both kinds.
            if parent := parameters.get("ParentSnapshotId"):
                needs.append(_on_ec2_resource(aws, call, parent, requested))
            return needs + _needs_of_new_tags(call.operation, f"{snapshots}/*", parameters.get("Tags", []))
        case "ebs":  # The ARN has no account, and reads have the tags (encryption_authorization.json).
            return [_on_ec2_resource(aws, call, parameters["SnapshotId"], {})]
        case "dlm":
            needs = [Need(call.name, parameters.get("ResourceArn", "*"), requested)]
            if call.operation == "CreateLifecyclePolicy" and requested:
                needs.append(Need("dlm:TagResource", "*", requested))
            if role := parameters.get("ExecutionRoleArn"):
                needs.append(Need("iam:PassRole", role, {"iam:passedtoservice": ["dlm.amazonaws.com"]}))
            return needs
        case "iam":
            return _needs_in_iam(aws, call, requested)
        case "s3":
            return _needs_in_s3(aws, call)
        case "kms":
            key = parameters["KeyId"]
            alias = {"kms:requestalias": [key]} if key.startswith("alias/") else {}
            unknown = key if key.startswith("arn:") else f"arn:aws:kms:{aws.region}:{aws.account}:key/unknown"
            return [Need(call.name, (find_key(aws, key) or {"Arn": unknown})["Arn"], alias)]
        case "lambda" if call.operation == "Invoke":
            return [Need("lambda:InvokeFunction", function_arn(aws, call), {})]
        case "sts":
            return []
        case "sns":
            topic = parameters.get("TopicArn") or parameters["SubscriptionArn"].rpartition(":")[0]
            keys = {f"sns:{key.lower()}": [parameters[key]] for key in ("Protocol", "Endpoint") if key in parameters}
            return [Need(call.name, topic, keys)]
        case "dynamodb":
            table = f"arn:aws:dynamodb:{aws.region}:{aws.account}:table/{parameters['TableName']}"
            item = parameters.get("Key") or parameters.get("Item")
            return [
                Need(
                    call.name, table, {"dynamodb:leadingkeys": [item.get("day", item["cluster"])["S"]]} if item else {}
                )
            ]
    if call.operation.startswith("Describe"):
        return [Need(call.name, "*", {})]
    raise NotImplementedError(f"permissions.py doesn't say what {call.name} needs")


def _needs_of_keys(aws: "EmulatedAws", call: Call) -> list[Need]:
    """EC2 and EBS use customer managed keys on behalf of the caller.

    Reading, starting and kms:ViaService are from encryption_authorization_contract.json. CreateVolume is from
    volume_data_authority_contract.json, which has a new key for the volume. PutSnapshotBlock is from the EBS user guide,
    "Control access to EBS direct APIs using IAM".
    """
    parameters = call.parameters
    snapshot = aws.ec2.snapshots.get(parameters.get("SnapshotId"))
    of_snapshot = snapshot and snapshot.kms_key_id
    match call.operation:
        case "ListSnapshotBlocks":
            uses = [(of_snapshot, "DescribeKey")]
        case "GetSnapshotBlock":
            uses = [(of_snapshot, "DescribeKey Decrypt")]
        case "PutSnapshotBlock":
            uses = [(of_snapshot, "Decrypt")]
        case "StartSnapshot":
            uses = [(parameters.get("KmsKeyArn"), "GenerateDataKey")]
        case "CreateVolume" if not parameters.get("DryRun"):
            of_volume = parameters.get("KmsKeyId") or of_snapshot
            uses = [
                (of_snapshot, "ReEncryptFrom"),
                (of_volume, "CreateGrant GenerateDataKeyWithoutPlaintext ReEncryptTo"),
            ]
        case _:
            return []
    context = {"kms:viaservice": [f"ec2.{aws.region}.amazonaws.com"]}
    grant = {"kms:grantisforawsresource": ["true"]}
    return [
        Need(f"kms:{action}", key, context | (grant if action == "CreateGrant" else {}))
        for key, actions in uses
        for action in actions.split()
        # The policy of AWS's own key allows all of this to the whole account.
        if key and key != default_key(aws)
    ]


def _requested_tags(parameters: dict[str, Any]) -> Context:
    tags = parameters.get("Tags") or []
    tags = tags if isinstance(tags, dict) else {tag["Key"]: tag.get("Value", "") for tag in tags}
    values = {f"aws:requesttag/{key}".lower(): [value] for key, value in tags.items()}
    return {"aws:tagkeys": list(tags), **values} if tags else {}


def _resource_tags(tags: dict[str, str]) -> Context:
    return {f"aws:resourcetag/{key}".lower(): [value] for key, value in tags.items()}


def _ec2_arn(aws: "EmulatedAws", id: str) -> str:
    kind = {"i": "instance", "snap": "snapshot", "vol": "volume"}[id.partition("-")[0]]
    return f"arn:aws:ec2:{aws.region}:{'' if kind == 'snapshot' else aws.account}:{kind}/{id}"


def _on_ec2_resource(aws: "EmulatedAws", call: Call, id: str, requested: Context) -> Need:
    return Need(call.name, _ec2_arn(aws, id), _resource_tags(aws.tags_for_iam(id)) | requested)


def _needs_of_create_volume(aws: "EmulatedAws", parameters: dict[str, Any]) -> list[Need]:
    """As for CreateSnapshot, both the volume and the snapshot must be allowed, and tags need ec2:CreateTags.

    This also holds in a dry run (volume_controls_contract.json, volume_data_contract.json).
    """
    volume = f"arn:aws:ec2:{aws.region}:{aws.account}:volume/*"
    tags = _created_tags(parameters)
    needs = [Need("ec2:CreateVolume", volume, _requested_tags({"Tags": tags}))]
    if snapshot := parameters.get("SnapshotId"):
        needs.append(Need("ec2:CreateVolume", _ec2_arn(aws, snapshot), _resource_tags(aws.ec2.tags.get(snapshot, {}))))
    return needs + _needs_of_new_tags("CreateVolume", volume, tags)


def _created_tags(parameters: dict[str, Any]) -> list[dict[str, str]]:
    return [tag for specification in parameters.get("TagSpecifications", []) for tag in specification["Tags"]]


def _needs_of_new_tags(operation: str, resource: str, tags: list[dict[str, str]]) -> list[Need]:
    context = _requested_tags({"Tags": tags}) | {"ec2:createaction": [operation]}
    return [Need("ec2:CreateTags", resource, context)] if tags else []


_S3_ACTIONS = {
    "ListObjectVersions": "s3:ListBucketVersions",
    "PutBucketLifecycle": "s3:PutLifecycleConfiguration",
    "PutBucketReplication": "s3:PutReplicationConfiguration",
}


def _needs_in_s3(aws: "EmulatedAws", call: Call) -> list[Need]:
    """If an object doesn't exist, S3 says so only to those who may list the bucket, and answers 403 to others.

    A permission with a matching `s3:prefix` is reported to be enough (kopia, pull request 3072; ceph, pull request
    68577). There is no recording of that, so here it isn't.
    """
    parameters, bucket = call.parameters, bucket_of(aws, call)
    arn = f"arn:aws:s3:::{parameters['Bucket']}"
    if call.operation in ("HeadBucket", "ListObjects", "ListObjectsV2"):
        return [Need("s3:ListBucket", arn, {"s3:prefix": [parameters["Prefix"]]} if "Prefix" in parameters else {})]

    def on_file(action: str, file: dict[str, str]) -> Need:
        return Need(action + ("Version" if file.get("VersionId") else ""), f"{arn}/{file['Key']}", {})

    if call.operation in ("DeleteObject", "DeleteObjects"):
        return [on_file("s3:DeleteObject", file) for file in parameters.get("Delete", {}).get("Objects", [parameters])]
    if "Key" not in parameters:
        return [Need(_S3_ACTIONS.get(call.operation, call.name), arn, {})]
    needs = [on_file(call.name.replace("Head", "Get"), parameters)]
    if source := call.request.headers.get("x-amz-copy-source"):
        needs.append(Need("s3:GetObject", f"arn:aws:s3:::{unquote(source).lstrip('/')}", {}))
    if call.is_write:
        return needs
    if not (bucket and isinstance(bucket.keys.get(parameters["Key"]), FakeKey)):
        needs.append(Need("s3:ListBucket", arn, {}))
    elif call.operation == "GetObject" and (key := _key_of_file(bucket, parameters["Key"])):
        needs.append(Need("kms:Decrypt", key, {"kms:viaservice": [f"s3.{bucket.region_name}.amazonaws.com"]}))
    return needs


def _key_of_file(bucket: Any, name: str) -> str | None:
    """The KMS key that encrypts a file: its own, or else the default of its bucket."""
    default = (bucket.encryption or {}).get("Rule", {}).get("ApplyServerSideEncryptionByDefault", {})
    return bucket.keys[name].kms_key_id or default.get("KMSMasterKeyID")


def _needs_in_iam(aws: "EmulatedAws", call: Call, requested: Context) -> list[Need]:
    """For actions that set a permissions boundary, the condition key has the new boundary, otherwise the role's own."""
    parameters = call.parameters
    prefix = f"arn:aws:iam::{aws.account}"
    context = dict(requested)
    if name := parameters.get("RoleName"):
        roles = iam_backends[aws.account]["aws"].roles.values()
        role = next((role for role in roles if role.name == name), None)
        arn = role.arn if role else f"{prefix}:role{parameters.get('Path', '/')}{name}"
        boundary = parameters.get("PermissionsBoundary") or (role and role.permissions_boundary_arn)
        context |= {"iam:permissionsboundary": [boundary]} if boundary else {}
        context |= {"iam:policyarn": [parameters["PolicyArn"]]} if "PolicyArn" in parameters else {}
    else:
        arn = parameters.get("PolicyArn") or f"{prefix}:policy{parameters.get('Path', '/')}{parameters['PolicyName']}"
    needs = [Need(call.name, arn, context)]
    if call.operation in ("CreateRole", "CreatePolicy") and requested:
        needs.append(Need(call.name.replace("Create", "Tag"), arn, requested))
    return needs

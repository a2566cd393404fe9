"""The states of KMS keys. Tests may give a volume any key, without creating that in moto."""

from typing import TYPE_CHECKING, Any

from moto.kms.models import kms_backends

from .call import AwsError, Call

if TYPE_CHECKING:
    from .aws import EmulatedAws


def find_key(aws: "EmulatedAws", name: str) -> dict[str, Any] | None:
    """The metadata of the key with this id, ARN or alias."""
    backend = kms_backends[aws.account][aws.region]
    backend.get_key_id_from_alias(name)  # Like KMS, this creates a key of AWS when its alias is first named.
    for key in backend.keys.values():
        if name in (key.id, key.arn) or name.rpartition(":")[2] in key.aliases:
            found = {"KeyId": key.id, "Arn": key.arn, "KeyState": key.key_state}
            break
    else:
        if all(used.kms_key_id != name for used in [*aws.ec2.volumes.values(), *aws.ec2.snapshots.values()]):
            return None
        found = {"KeyId": name, "Arn": name, "KeyState": "Enabled"}
    state = aws.key_states.get(found["Arn"], found["KeyState"])
    return None if state == "gone" else found | {"KeyState": state}


def key_state(aws: "EmulatedAws", arn: str | None) -> str:
    """The state of a key that EC2 is asked to use. Without a key, nothing is in the way."""
    key = arn and find_key(aws, arn)
    return key["KeyState"] if key else aws.key_states.get(arn, "Enabled")


def default_key(aws: "EmulatedAws") -> str:
    """The ARN of `aws/ebs`. moto also gives it to a volume that names no key."""
    return kms_backends[aws.account][aws.region].describe_key("alias/aws/ebs").arn


def key_for_ebs(aws: "EmulatedAws", key: str | None, is_encrypted: bool | None = None) -> str | None:
    """The key of a snapshot that is written or copied. None if it isn't encrypted.

    With encryption by default, it is encrypted whatever its source is (EBS user guide, "Encryption outcomes").
    """
    return key or (default_key(aws) if is_encrypted or aws.encrypts_by_default else None)


def describe_key(aws: "EmulatedAws", call: Call) -> dict[str, Any]:
    name = call.parameters["KeyId"]
    if key := find_key(aws, name):
        return {"KeyMetadata": key}
    raise AwsError("NotFoundException", f"Key '{name}' does not exist")


OPERATIONS = {"kms:DescribeKey": describe_key}

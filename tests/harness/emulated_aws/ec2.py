"""The parts of EC2 in which moto differs from the real EC2: volumes, snapshots, tags and instances.

A name such as volume_controls_contract.json is a recording of the real EC2, in github.com/radkawar/stackd, folder
testdata/aws/ebs.
"""

import re
from datetime import timedelta
from functools import lru_cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from .by_moto import answer_by_moto
from .call import Answer, AwsError, Call, Shared
from .kms import key_for_ebs, key_state

if TYPE_CHECKING:
    from .aws import EmulatedAws

Item = dict[str, Any]

# The volume types that accept IOPS in a request. EC2 shows IOPS for other types, too.
_IOPS_TYPES = {"gp3", "gp3a", "io1", "io2", "io2a"}
_THROUGHPUT_TYPES = {"gp3", "gp3a"}
# The smallest size in GiB of each type, and the most IOPS for each GiB.
_SIZE_MIN = {"gp2": 1, "gp3": 1, "gp3a": 1, "standard": 1, "io1": 4, "io2": 4, "io2a": 4, "st1": 125, "sc1": 125}
_IOPS_PER_GIB_MAX = {"gp3": 500, "io1": 50, "io2": 1000}
_DELETING_SECONDS = 2


# Items as EC2 shows them


def volume_item(aws: "EmulatedAws", volume: Any) -> Item:
    attachment = volume.attachment
    device = attachment and attachment.instance.block_device_mapping.get(attachment.device)
    return {
        "VolumeId": volume.id,
        "Size": volume.size,
        "SnapshotId": volume.snapshot_id or "",
        "AvailabilityZone": volume.availability_zone,
        "State": volume_state(volume),
        "CreateTime": volume.create_time,
        "Attachments": [
            {
                "VolumeId": volume.id,
                "InstanceId": attachment.instance_id,
                "Device": attachment.device,
                "State": "attached",
                "AttachTime": attachment.attach_time,
                "DeleteOnTermination": bool(device and device.delete_on_termination),
            }
        ]
        if attachment
        else [],
        "Tags": _tags_of(aws, volume.id),
        "VolumeType": volume.volume_type,
        "Iops": volume.iops or (max(100, 3 * volume.size) if volume.volume_type == "gp2" else None),
        "Throughput": volume.throughput or (125 if volume.volume_type == "gp3" else None),
        "Encrypted": bool(volume.encrypted),
        "KmsKeyId": volume.kms_key_id,
        "MultiAttachEnabled": bool(volume.multi_attach_enabled),
    }


def volume_state(volume: Any) -> str:
    """The state of a volume. moto doesn't have the state `creating`."""
    return "in-use" if volume.attachment else getattr(volume, "state", "available")


def snapshot_item(aws: "EmulatedAws", snapshot: Any) -> Item:
    """A pending or failed copy shows neither its size nor its encryption (copy_controls_contract.json)."""
    is_known = snapshot.status == "completed" or not getattr(snapshot, "is_copy", False)
    return {
        "SnapshotId": snapshot.id,
        "VolumeId": snapshot.volume_id,
        "State": snapshot.status,
        "StartTime": snapshot.start_time,
        "Progress": "100%" if snapshot.status == "completed" else "0%",
        "OwnerId": snapshot.owner_id,
        "VolumeSize": snapshot.volume_size if is_known else 0,
        "Description": snapshot.description or "",
        "Encrypted": bool(snapshot.encrypted) and is_known,
        "KmsKeyId": snapshot.kms_key_id if is_known else None,
        "StorageTier": snapshot.storage_tier,
        "Tags": _tags_of(aws, snapshot.id),
    }


def instance_item(aws: "EmulatedAws", instance: Any) -> Item:
    return {
        "InstanceId": instance.id,
        "ImageId": instance.image_id,
        "InstanceType": instance.instance_type,
        "LaunchTime": instance.launch_time,
        "Placement": {"AvailabilityZone": instance.availability_zone},
        "PrivateIpAddress": instance.private_ip,
        "State": {"Code": instance.state_code, "Name": instance.state},
        "BlockDeviceMappings": [
            {
                "DeviceName": name,
                "Ebs": {
                    "VolumeId": device.volume_id,
                    "Status": "attached",
                    "AttachTime": device.attach_time,
                    "DeleteOnTermination": bool(device.delete_on_termination),
                },
            }
            for name, device in instance.block_device_mapping.items()
        ],
        "Tags": _tags_of(aws, instance.id),
    }


def tag_list(tags: dict[str, str]) -> list[dict[str, str]]:
    return [{"Key": key, "Value": value} for key, value in tags.items()]


def _tags_of(aws: "EmulatedAws", id: str) -> Shared:
    return _shared_tags(*aws.ec2.tags.get(id, {}).items())


@lru_cache(maxsize=10_000)
def _shared_tags(*tags: tuple[str, str]) -> Shared:
    return Shared(tag_list(dict(tags)))


# Describing: filters with wildcards, pages, unknown ids


# The filters that the functions and the tests use, except those for tags.
_FILTERS = {"snapshot-id": "SnapshotId", "volume-id": "VolumeId", "lock-state": "LockState"}


def matches(item: Item, name: str, patterns: list[str]) -> bool:
    """Whether a value of the item matches any of the patterns."""
    if name.startswith("tag:"):
        values = [tag["Value"] for tag in item["Tags"] if tag["Key"] == name[4:]]
    elif name == "tag-key":
        values = [tag["Key"] for tag in item["Tags"]]
    elif _FILTERS.get(name) in item:
        values = [item[_FILTERS[name]]]
    else:
        raise AwsError("InvalidParameterValue", f"The filter '{name}' is invalid")
    return bool(patterns) and any(map(_any_of(*patterns).fullmatch, values))


@lru_cache(maxsize=1000)
def _any_of(*patterns: str) -> re.Pattern[str]:
    return re.compile("|".join(map(_translated, patterns)), re.DOTALL)


def _translated(pattern: str) -> str:
    """Translates a pattern with the wildcards `*` and `?`. A backslash escapes the next character."""
    wildcards = {"*": ".*", "?": "."}
    pieces = re.findall(r"\\?.", pattern, re.DOTALL)
    return "".join(wildcards.get(piece, re.escape(piece[-1])) for piece in pieces)


def _select(aws: "EmulatedAws", call: Call, kind: str, items: list[Item]) -> Item:
    """Selects items by id, or in pages and by filters.

    EC2 cuts pages first and filters afterwards, so a page may be empty although more pages follow. It accepts
    MaxResults 1000, and the filters `tag:…` and `tag-key` (volume_controls_contract.json).
    """
    if call.region != aws.region:
        items = []
    id_name = kind[:-1] + "Id"
    parameters = call.parameters
    next_token = None
    if ids := parameters.get(id_name + "s"):
        by_id = {item[id_name]: item for item in items}
        for id in ids:
            if id not in by_id:
                raise _not_found(id)
        items = [by_id[id] for id in ids]
    else:
        start = int(parameters.get("NextToken") or 0)
        # Without MaxResults, EC2 returns all snapshots or volumes at once.
        size = aws.page_size if kind == "Instances" or "MaxResults" in parameters else len(items)
        end = start + min(parameters.get("MaxResults") or size, size)
        next_token = str(end) if end < len(items) else None
        items = items[start:end]
    for requested in parameters.get("Filters", []):
        if len(requested["Values"]) > 200:
            raise AwsError("FilterLimitExceeded", "The maximum number of filter values is 200.")
        items = [item for item in items if matches(item, requested["Name"], requested["Values"])]
    call.listed = len(items)
    return {kind: items, "NextToken": next_token}


def _not_found(id: str) -> AwsError:
    kind = {"vol": "Volume", "snap": "Snapshot", "i": "InstanceID"}.get(id.partition("-")[0], "ID")
    return AwsError(f"Invalid{kind}.NotFound", f"The ID '{id}' does not exist.")


def describe_volumes(aws: "EmulatedAws", call: Call) -> Item:
    # The cluster in the fixtures has a PersistentVolume. Its volume has no tags, so it is only found by its id.
    of_fixtures = {"VolumeId": "vol-0123456789abcdef0", "State": "available", "CreateTime": aws.now, "Tags": []}
    of_fixtures |= {"AvailabilityZone": f"{aws.region}a", "Size": 5, "VolumeType": "gp3"}
    is_by_id = any(requested["Name"] == "volume-id" for requested in call.parameters.get("Filters", []))
    return _select(aws, call, "Volumes", aws.shown("volumes") + aws.only_listed["Volumes"] + [of_fixtures] * is_by_id)


def describe_snapshots(aws: "EmulatedAws", call: Call) -> Item:
    owners = {aws.account if owner == "self" else owner for owner in call.parameters.get("OwnerIds", [])}
    items = [snapshot_item(aws, snapshot) for snapshot in aws.ec2.snapshots.values()]
    items = [item for item in items if not owners or item["OwnerId"] in owners]
    return _select(aws, call, "Snapshots", items + aws.only_listed["Snapshots"])


def describe_instances(aws: "EmulatedAws", call: Call) -> Item:
    selected = _select(aws, call, "Instances", aws.shown("instances"))
    reservations = [{"OwnerId": aws.account, "Instances": [instance]} for instance in selected["Instances"]]
    return {"Reservations": reservations, "NextToken": selected["NextToken"]}


def describe_protection(aws: "EmulatedAws", call: Call) -> Item | Answer:
    """Answers for the two protections of an instance, several times faster than moto."""
    id, attribute = call.parameters["InstanceId"], call.parameters["Attribute"]
    name = {"disableApiTermination": "DisableApiTermination", "disableApiStop": "DisableApiStop"}.get(attribute)
    if not name or call.region != aws.region:
        return answer_by_moto(call)
    return {"InstanceId": id, name: {"Value": aws.ec2.describe_instance_attribute(id, attribute)[1]}}


def describe_template_versions(aws: "EmulatedAws", call: Call) -> Item | Answer:
    """Answers for the versions of a launch template with an id, several times faster than moto."""
    if call.parameters.keys() != {"LaunchTemplateId", "Versions"} or call.region != aws.region:
        return answer_by_moto(call)
    id, versions = call.parameters["LaunchTemplateId"], call.parameters["Versions"]
    found = aws.ec2.describe_launch_template_versions(None, id, versions, None, None, len(versions))
    items = [{"VersionNumber": version.number, "LaunchTemplateData": version.data} for _, version in found]
    return {"LaunchTemplateVersions": [item | {"LaunchTemplateId": id} for item in items]}


def describe_images(aws: "EmulatedAws", call: Call) -> Item:
    """Each image exists until it is deregistered. Then EC2 leaves it out, or refuses its id some time later."""
    ids = [id for id in call.parameters["ImageIds"] if id not in aws.deregistered_images]
    return {"Images": [{"ImageId": id, "State": "available"} for id in ids]}


# Creating snapshots and volumes


def create_snapshot(aws: "EmulatedAws", call: Call) -> Item:
    """Refuses if the volume's last snapshot is too recent, except for the tests' own calls.

    Recorded: refused after 4 and 12 seconds, and taken after 60 (volume_data_contract.json,
    volume_data_snapshot_controls.json).
    """
    id = call.parameters["VolumeId"]
    last = getattr(aws.ec2.volumes.get(id), "last_snapshot_at", None)
    is_early = last and aws.now < last + timedelta(seconds=aws.snapshot_interval_seconds)
    if is_early and call.access_key_id != aws.access_key_id:
        message = "The maximum per volume CreateSnapshot request rate has been exceeded."
        raise AwsError("SnapshotCreationPerVolumeRateExceeded", message)
    return snapshot_item(aws, aws.take_snapshot(id, _tags_to_create(call.parameters)))


def copy_snapshot(aws: "EmulatedAws", call: Call) -> Item:
    """Copies within the Region. A copy has no volume, and only the tags of the call (copy_controls_contract.json)."""
    source = aws.ec2.snapshots[call.parameters["SourceSnapshotId"]]
    copy = aws.ec2.copy_snapshot(source.id, aws.region, "", key_for_ebs(aws, source.kms_key_id))
    copy.encrypted = bool(copy.kms_key_id)
    copy.volume = SimpleNamespace(id="vol-ffffffff", size=source.volume_size)
    copy.image, copy.live_until, copy.is_copy, copy.status = source.image, source.live_until, True, "pending"
    aws.ec2.tags[copy.id].update(_tags_to_create(call.parameters))
    aws.clock.after(aws.snapshot_pending_seconds, lambda: setattr(copy, "status", "completed"))
    return {"SnapshotId": copy.id}


def create_volume(aws: "EmulatedAws", call: Call) -> Item:
    """Creates a volume. `check_new_volume` has accepted the request.

    The same request with the same client token returns the volume as it is now. Another request is refused, and so is
    the same after the volume was deleted (volume_controls_contract.json).
    """
    parameters = call.parameters
    token = parameters.get("ClientToken")
    if token in aws.volume_tokens:
        volume, created_with = aws.volume_tokens[token]
        if created_with != parameters or volume.id not in aws.ec2.volumes:
            message = "The client token was used before with other parameters."
            raise AwsError("IdempotentParameterMismatch", message)
        return volume_item(aws, volume)
    if id := parameters.get("SnapshotId"):
        _check_source(aws, id)
    if parameters.get("VolumeInitializationRate") and aws.refuses_initialization_rate:
        raise AwsError("VolumeInitializationRateLimitExceeded", "The account's limit is reached.")
    tags = _tags_to_create(parameters)
    snapshot = aws.ec2.snapshots.get(parameters.get("SnapshotId"))
    volume = aws.ec2.create_volume(
        size=_size_of_new_volume(aws, parameters),
        zone_name=parameters["AvailabilityZone"],
        snapshot_id=parameters.get("SnapshotId"),
        # A volume from an encrypted snapshot is encrypted, with the same key unless the call has another one.
        encrypted=parameters.get("Encrypted") or bool(snapshot and snapshot.encrypted) or aws.encrypts_by_default,
        kms_key_id=parameters.get("KmsKeyId") or (snapshot.kms_key_id if snapshot else None),
        volume_type="gp3",
    )
    volume.volume_type = parameters.get("VolumeType", "gp2")
    volume.iops = parameters.get("Iops") or (3000 if volume.volume_type == "gp3" else None)
    volume.throughput = parameters.get("Throughput")
    volume.image, volume.live_until = getattr(snapshot, "image", None), getattr(snapshot, "live_until", None)
    aws.ec2.tags[volume.id].update(tags)
    # With a key that is missing, disabled or denied, the volume is `creating`, and then no longer exists
    # (volume_data_contract.json, volume_data_authority_contract.json).
    keys = [volume.kms_key_id, snapshot and snapshot.kms_key_id]
    if call.is_key_denied or any(key_state(aws, key) != "Enabled" for key in keys):
        aws.next_volumes.insert(0, "vanished")
    aws.begin_creating(volume)
    if token:
        aws.volume_tokens[token] = volume, parameters
    return volume_item(aws, volume)


def check_new_volume(aws: "EmulatedAws", parameters: Item) -> None:
    """What EC2 checks before it asks IAM, also in a dry run (volume_controls_contract.json)."""
    zone, volume_type = parameters.get("AvailabilityZone"), parameters.get("VolumeType", "gp2")
    if aws.ec2.get_zone_by_name(zone) is None:
        raise AwsError("InvalidZone.NotFound", f"The zone '{zone}' does not exist.")
    if volume_type not in _SIZE_MIN:
        raise AwsError("UnknownVolumeType", f"Unsupported volume type '{volume_type}' for volume creation.")
    for name, types in [("Iops", _IOPS_TYPES), ("Throughput", _THROUGHPUT_TYPES)]:
        if name in parameters and volume_type not in types:
            message = f"The parameter {name.lower()} is not supported for {volume_type} volumes."
            raise AwsError("InvalidParameterCombination", message)
    if volume_type in ("io1", "io2") and "Iops" not in parameters:
        message = f"The parameter iops must be specified for {volume_type} volumes."
        raise AwsError("InvalidParameterCombination", message)
    if parameters.get("KmsKeyId") and not parameters.get("Encrypted"):
        raise AwsError("InvalidParameterDependency", "KmsKeyId requires Encrypted to be set.")
    if size := _size_of_new_volume(aws, parameters):
        _check_performance(volume_type, size, parameters.get("Iops"), parameters.get("Throughput"))
    elif "SnapshotId" not in parameters:
        raise AwsError("MissingParameter", "The request must contain the parameter size/snapshot")
    if rate := parameters.get("VolumeInitializationRate"):
        if "SnapshotId" not in parameters:
            raise AwsError("InvalidParameterCombination", "A volume initialization rate needs a snapshot.")
        if not 100 <= rate <= 300:
            raise AwsError("InvalidParameterValue", f"The volume initialization rate of {rate} is invalid.")
    _tags_to_create(parameters)


def _check_performance(volume_type: str, size: int, iops: int | None, throughput: int | None) -> None:
    if size < _SIZE_MIN[volume_type]:
        message = f"{volume_type} volumes must be at least {_SIZE_MIN[volume_type]} GiB in size."
        raise AwsError("InvalidParameterValue", message)
    if iops is not None and iops < 100:
        raise AwsError("InvalidParameterValue", f"Volume iops of {iops} is too low; minimum is 100.")
    included = 3000 if volume_type == "gp3" else 0
    if iops and (ratio := _IOPS_PER_GIB_MAX.get(volume_type)) and iops > max(size * ratio, included):
        message = f"Iops to volume size ratio of {iops / size:f} is too high; maximum is {ratio}"
        raise AwsError("InvalidParameterValue", message)
    if throughput and throughput * 4 > max(iops or 0, 3000):
        raise AwsError("InvalidParameterValue", "Throughput (MiBps) to iops ratio is too high; maximum is 0.25")


def _size_of_new_volume(aws: "EmulatedAws", parameters: Item) -> int:
    """EC2 raises a size that is below the snapshot's (volume_data_snapshot_controls.json)."""
    snapshot = aws.ec2.snapshots.get(parameters.get("SnapshotId"))
    return max(parameters.get("Size", 0), snapshot.volume_size if snapshot else 0)


def _check_source(aws: "EmulatedAws", snapshot_id: str) -> None:
    """A pending snapshot is refused (volume_data_contract.json)."""
    snapshot = aws.ec2.snapshots.get(snapshot_id)
    if snapshot is None:
        raise _not_found(snapshot_id)
    if snapshot.status != "completed" or snapshot.storage_tier == "archive":
        raise AwsError("IncorrectState", f"Snapshot '{snapshot_id}' is not completed, or is archived.")


# Deleting snapshots and volumes


def delete_volume(aws: "EmulatedAws", call: Call) -> Item:
    """Deletes a volume, also one that is `creating`. It is `deleting` for a moment (volume_controls_contract.json)."""
    id = call.parameters["VolumeId"]
    if id not in aws.ec2.volumes:
        raise _not_found(id)
    volume = aws.ec2.volumes[id]
    if volume.attachment:
        raise AwsError("VolumeInUse", f"Volume {id} is currently attached to {volume.attachment.instance_id}")
    aws.deleting_volumes[id] = volume_item(aws, volume) | {"State": "deleting"}
    aws.clock.after(_DELETING_SECONDS, lambda: aws.deleting_volumes.pop(id))
    aws.ec2.delete_volume(id)
    aws.ec2.tags.pop(id, None)
    return {}


def delete_snapshot(aws: "EmulatedAws", call: Call) -> Item:
    """Deletes a snapshot, also one that is pending (blocks.json). Volumes that were made of it keep their data."""
    id = call.parameters["SnapshotId"]
    if id not in aws.ec2.snapshots:
        raise _not_found(id)
    if is_locked(aws, aws.ec2.snapshots[id]):
        raise AwsError("SnapshotLocked", f"The snapshot '{id}' is locked.")
    aws.ec2.delete_snapshot(id)
    aws.ec2.tags.pop(id, None)
    return {}


# Locks. The source is the API reference. There is no recording, so the codes of the errors are guesses.


def lock_snapshot(aws: "EmulatedAws", call: Call) -> Item:
    """Sets or changes a lock. A changed duration counts from when the lock began, which is the worse case for us.

    There is no cooling-off period, and no lock with a date.
    """
    id, mode, days = (call.parameters[name] for name in ("SnapshotId", "LockMode", "LockDuration"))
    assert not call.parameters.keys() & {"CoolOffPeriod", "ExpirationDate"}, "these aren't emulated"
    if id not in aws.ec2.snapshots:
        raise _not_found(id)
    snapshot = aws.ec2.snapshots[id]
    if mode not in ("governance", "compliance") or not 1 <= days <= 36500:
        raise AwsError("InvalidParameterValue", f"The lock mode {mode} or the duration {days} is invalid.")
    if snapshot.status == "error":
        raise AwsError("IncorrectState", f"Snapshot '{id}' is neither pending nor completed.")
    old = snapshot.lock if is_locked(aws, snapshot) else {}
    if old.get("LockState") == "compliance" and (mode != "compliance" or days <= old["LockDuration"]):
        raise AwsError("SnapshotLocked", f"The lock of '{id}' is in compliance mode, and can only be extended.")
    since = old.get("LockDurationStartTime", aws.now)
    snapshot.lock = {"SnapshotId": id, "LockState": mode, "LockDuration": days, "LockCreatedOn": since}
    snapshot.lock |= {"LockDurationStartTime": since, "LockExpiresOn": since + timedelta(days=days)}
    return snapshot.lock


def unlock_snapshot(aws: "EmulatedAws", call: Call) -> Item:
    id = call.parameters["SnapshotId"]
    if id not in aws.ec2.snapshots:
        raise _not_found(id)
    snapshot = aws.ec2.snapshots[id]
    if is_locked(aws, snapshot) and snapshot.lock["LockState"] == "compliance":
        raise AwsError("SnapshotLocked", f"The lock of '{id}' is in compliance mode.")
    snapshot.lock = None
    return {"SnapshotId": id}


def describe_locked_snapshots(aws: "EmulatedAws", call: Call) -> Item:
    items = [
        snapshot.lock | ({} if is_locked(aws, snapshot) else {"LockState": "expired"})
        for snapshot in aws.ec2.snapshots.values()
        if getattr(snapshot, "lock", None)
    ]
    return _select(aws, call, "Snapshots", items)


def is_locked(aws: "EmulatedAws", snapshot: Any) -> bool:
    lock = getattr(snapshot, "lock", None)
    return bool(lock) and lock["LockExpiresOn"] > aws.now


# Tags


def _tags_to_create(parameters: Item) -> dict[str, str]:
    tags = [tag for specification in parameters.get("TagSpecifications", []) for tag in specification["Tags"]]
    _check_tags(tags)
    return {tag["Key"]: tag.get("Value", "") for tag in tags}


def _check_tags(tags: list[dict[str, str]]) -> None:
    for tag in tags:
        if tag["Key"].lower().startswith("aws:"):
            message = "Tag keys starting with 'aws:' are reserved for internal use"
            raise AwsError("InvalidParameterValue", message)
        if not 0 < len(tag["Key"]) <= 128 or len(tag.get("Value", "")) > 256:
            raise AwsError("InvalidParameterValue", f"The tag {tag} is too long or has no key.")
    if len({tag["Key"] for tag in tags}) < len(tags):
        raise AwsError("InvalidParameterValue", "Duplicate tag key specified.")


def create_tags(aws: "EmulatedAws", call: Call) -> Item:
    """Writes all tags or none. A resource can have 50 tags. Tags that begin with `aws:` don't count."""
    resources, tags = call.parameters["Resources"], call.parameters["Tags"]
    _check_tags(tags)
    _check_resources(aws, resources)
    added = {tag["Key"]: tag.get("Value", "") for tag in tags}
    for id in resources:
        keys = aws.ec2.tags.get(id, {}).keys() | added.keys()
        if sum(not key.startswith("aws:") for key in keys) > 50:
            raise AwsError("TagLimitExceeded", "The maximum number of Tags for a resource has been reached.")
    for id in resources:
        aws.ec2.tags[id].update(added)
    return {}


def delete_tags(aws: "EmulatedAws", call: Call) -> Item:
    """Deletes tags. If the call has a value for a tag, the tag is deleted only if it has this value."""
    resources, tags = call.parameters["Resources"], call.parameters.get("Tags", [])
    _check_tags(tags)
    _check_resources(aws, resources)
    for id in resources:
        present = aws.ec2.tags[id]
        for tag in tags or [{"Key": key} for key in list(present) if not key.startswith("aws:")]:
            if tag["Key"] in present and tag.get("Value") in (None, present[tag["Key"]]):
                del present[tag["Key"]]
    return {}


def _check_resources(aws: "EmulatedAws", ids: list[str]) -> None:
    if len(ids) > 1000:
        raise AwsError("InvalidParameterValue", "At most 1000 resources can be tagged at once.")
    instances = {instance.id for instance in aws.instances()}
    for id in ids:
        if not (id in aws.ec2.volumes or id in aws.ec2.snapshots or id in instances):
            raise _not_found(id)


# Terminating instances


def terminate_instances(aws: "EmulatedAws", call: Call) -> Item:
    """Terminates instances.

    If one is protected, the call fails, but EC2 still terminates the instances in other zones. Stop protection
    counts too (cloud-custodian issue 7597).
    """
    instances = [aws.ec2.get_instance(id) for id in call.parameters["InstanceIds"]]
    protected = [instance for instance in instances if instance.disable_api_termination or instance.disable_api_stop]
    zones = {instance.availability_zone for instance in protected}
    changes = []
    for instance in instances:
        before = {"Code": instance.state_code, "Name": instance.state}
        if instance.availability_zone not in zones:
            aws.begin_terminating(instance)
        now = {"Code": instance.state_code, "Name": instance.state}
        changes.append({"InstanceId": instance.id, "CurrentState": now, "PreviousState": before})
    if protected:
        attribute = "disableApiTermination" if protected[0].disable_api_termination else "disableApiStop"
        message = f"The instance '{protected[0].id}' may not be terminated. Modify its '{attribute}' instance attribute and try again."
        raise AwsError("OperationNotPermitted", message)
    return {"TerminatingInstances": changes}


OPERATIONS = {
    f"ec2:{name}": operation
    for name, operation in {
        "DescribeVolumes": describe_volumes,
        "DescribeSnapshots": describe_snapshots,
        "DescribeInstances": describe_instances,
        "DescribeInstanceAttribute": describe_protection,
        "DescribeLaunchTemplateVersions": describe_template_versions,
        "DescribeImages": describe_images,
        "CreateSnapshot": create_snapshot,
        "CopySnapshot": copy_snapshot,
        "CreateVolume": create_volume,
        "DeleteVolume": delete_volume,
        "DeleteSnapshot": delete_snapshot,
        "LockSnapshot": lock_snapshot,
        "UnlockSnapshot": unlock_snapshot,
        "DescribeLockedSnapshots": describe_locked_snapshots,
        "CreateTags": create_tags,
        "DeleteTags": delete_tags,
        "TerminateInstances": terminate_instances,
    }.items()
}

"""Tests the template: its permissions and settings with the real functions, and the ways to deploy it."""

import json
import os
import re
import shlex
import shutil
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import boto3
import pytest
from botocore.exceptions import ClientError
from moto.s3.models import s3_backends

from harness.aws import SCHEDULED_EVENT
from harness.emulated_aws.ec2 import tag_list
from harness.emulated_aws.other_services import POLICY_FOR_DLM
from harness.emulated_aws.permissions import Need, read_policies
from harness.fleet import kops_fleets
from harness.invariants import UNUSED, event_to_agree, event_to_apply, run_commands
from harness.lambda_runtime import ROOT, FunctionError
from harness.programs import require, skip_outside_ci
from harness.shell import blocks, run_with_real_cli, section
from harness.stack import metric
from harness.template import function_properties, policies
from harness.terraform import trust_installed_provider

ANYTHING = json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]})
TRUST_IN_EC2 = json.dumps(
    {
        "Version": "2012-10-17",
        "Statement": [{"Effect": "Allow", "Action": "sts:AssumeRole", "Principal": {"Service": "ec2.amazonaws.com"}}],
    }
)
DEPLOY = "docs/guides/deploy.md"
STATE_STORE = "my-kops-state"
FUNCTIONS = ["converge", "audit", "restore"]


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of a release. The functions in it are empty."""
    folder = tmp_path_factory.mktemp("release")
    command = [ROOT / ".venv-sam/bin/python", ROOT / "deployment/package.py", "--template"]
    (folder / "template.json").write_bytes(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    shutil.copy(ROOT / "deployment/terraform/main.tf", folder)
    for name in FUNCTIONS:
        with ZipFile(folder / f"{name}.zip", "w") as file:
            file.writestr("bootstrap", name)
    return folder


@pytest.fixture(scope="module")
def _address_of_cloudformation() -> Iterator[str]:
    command = [ROOT / ".venv-sam/bin/python", "-W", "ignore", ROOT / "tests/deployment/emulated_stack.py"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as server:
        assert server.stdout
        yield server.stdout.readline().strip()
        server.kill()


@pytest.fixture
def cloudformation(_address_of_cloudformation: str, release: Path) -> "CloudFormation":
    """An empty emulated AWS in which stacks can be created, with a bucket for code."""
    return CloudFormation(_address_of_cloudformation, release)


class CloudFormation:
    def __init__(self, address: str, release: Path) -> None:
        self.release = release
        self.environment = {
            **os.environ,
            "AWS_ENDPOINT_URL": address,
            "AWS_ACCESS_KEY_ID": "tests",
            "AWS_SECRET_ACCESS_KEY": "tests",
            "AWS_REGION": "eu-west-2",
            "AWS_DEFAULT_REGION": "eu-west-2",
        }
        self.reset()

    def reset(self) -> None:
        """Deletes everything, and creates the bucket."""
        urllib.request.urlopen(f"{self.environment['AWS_ENDPOINT_URL']}/moto-api/reset", data=b"").close()
        self.boto("s3").create_bucket(
            Bucket="my-code-eu-west-2", CreateBucketConfiguration={"LocationConstraint": "eu-west-2"}
        )

    def boto(self, service: str) -> Any:
        return boto3.client(
            service,
            region_name="eu-west-2",
            endpoint_url=self.environment["AWS_ENDPOINT_URL"],
            aws_access_key_id="tests",
            aws_secret_access_key="tests",
        )

    def run(self, *command: str | Path, folder: Path) -> str:
        result = subprocess.run(command, cwd=folder, env=self.environment, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def settings(self) -> dict[str, dict[str, str]]:
        """The environment variables of the functions."""
        functions = self.boto("lambda").list_functions()["Functions"]
        return {
            function["FunctionName"].removeprefix("etcd-backup-"): {
                name: str(value) for name, value in function["Environment"]["Variables"].items()
            }
            for function in functions
        }

    def policies(self, function: str) -> list[Any]:
        """The IAM policies in the stack that the function's role has."""
        iam, name = self.boto("iam"), f"etcd-backup-{function}"
        role = self.boto("lambda").get_function_configuration(FunctionName=name)["Role"].rpartition("/")[2]
        inline = iam.list_role_policies(RoleName=role)["PolicyNames"]
        attached = [
            policy["PolicyArn"] for policy in iam.list_attached_role_policies(RoleName=role)["AttachedPolicies"]
        ]
        return [
            *(iam.get_role_policy(RoleName=role, PolicyName=policy)["PolicyDocument"] for policy in inline),
            *(
                iam.get_policy_version(PolicyArn=policy, VersionId="v1")["PolicyVersion"]["Document"]
                for policy in attached
                if not policy.startswith("arn:aws:iam::aws:")
            ),
        ]


@pytest.fixture
def boundary() -> str:
    return "team/boundary"


@pytest.fixture
def functions(aws: Any, cloudformation: CloudFormation, boundary: str) -> dict[str, "DeployedFunction"]:
    """The functions of a stack. The table, the topic and the permissions boundary that they need exist, too."""
    parameters = {
        "CodeBucket": "my-code-eu-west-2",
        **({"PermissionsBoundary": boundary} if boundary else {}),
        "KmsKeyArns": aws.boto("kms").create_key()["KeyMetadata"]["Arn"],
        "StateStore": f"s3://{STATE_STORE}",
    }
    for name in FUNCTIONS:
        cloudformation.boto("s3").put_object(Bucket="my-code-eu-west-2", Key=f"etcd-backup/{name}.zip", Body=b"")
    cloudformation.boto("cloudformation").create_stack(
        StackName="etcd-backup",
        TemplateBody=(cloudformation.release / "template.json").read_text(),
        Parameters=[{"ParameterKey": key, "ParameterValue": value} for key, value in parameters.items()],
        Capabilities=["CAPABILITY_IAM"],
    )
    functions = {
        name: DeployedFunction(aws, name, settings, cloudformation.policies(name))
        for name, settings in cloudformation.settings().items()
    }
    settings = functions["converge"].settings
    for setting in ("RESTORES_TABLE", "JOURNAL_TABLE"):
        table = cloudformation.boto("dynamodb").describe_table(TableName=settings[setting])["Table"]
        definition = {key: table[key] for key in ("TableName", "AttributeDefinitions", "KeySchema")}
        aws.boto("dynamodb").create_table(**definition, BillingMode="PAY_PER_REQUEST")
    aws.boto("sns").create_topic(Name=settings["ALERT_TOPIC_ARN"].rpartition(":")[2])
    aws.boto("iam").create_policy(PolicyName="boundary", Path="/team/", PolicyDocument=ANYTHING)
    return functions


class DeployedFunction:
    def __init__(self, aws: Any, name: str, settings: dict[str, str], policies: list[Any]) -> None:
        self.settings = settings
        self._aws, self._name = aws, name
        self.permissions = aws.allow(name, policies)

    def invoke(self, event: Any) -> Any:
        return self._aws.invoke(self._name, event, settings=self.settings)

    def boto(self, service: str) -> Any:
        """A client with the function's permissions, as an attacker would have it who controls its code."""
        environment = self._aws.environment_of(self._name)
        return boto3.client(
            service,
            region_name=environment["AWS_REGION"],
            endpoint_url=environment["AWS_ENDPOINT_URL"],
            aws_access_key_id=environment["AWS_ACCESS_KEY_ID"],
            aws_secret_access_key=environment["AWS_SECRET_ACCESS_KEY"],
        )

    def check_permissions(self) -> None:
        """Checks that the function had all permissions that it needed, and that it needed all that it has."""
        assert self.permissions.denied == []
        assert self.permissions.unused() == []


def leave_root_snapshot(aws, cluster, policy_id, role):
    """It is of a node that was replaced a month ago, when the cluster had its volumes and keys already."""
    created = aws.now - timedelta(days=40)
    for id in cluster.volumes.values():
        aws.ec2.volumes[id].create_time = f"{created:%FT%T}.000Z"
    for key, file in s3_backends[aws.account]["aws"].buckets[STATE_STORE].keys.items():
        if "/pki/" in key:
            file.last_modified = created
    volume = aws.boto("ec2").create_volume(Size=1, AvailabilityZone=f"{aws.region}a")["VolumeId"]
    tags = {"KubernetesCluster": cluster.name, "Name": f"a.masters.{cluster.name}", f"k8s.io/role/{role}": "1"}
    tags |= {"kops.k8s.io/instancegroup": "a", "aws:dlm:lifecycle-policy-id": policy_id}
    for days in (31, 30):
        snapshot = aws.take_snapshot(volume, tags | {"aws:dlm:lifecycle-schedule-name": "Daily 2 week etcd snapshots"})
        snapshot.start_time, snapshot.status = snapshot.start_time - timedelta(days=days), "completed"
    aws.ec2.delete_volume(volume)


def test_functions_need_exactly_their_permissions(aws, functions):
    converge, schedule = functions["converge"], SCHEDULED_EVENT
    aws.boto("iam").create_role(
        RoleName="converge-role", AssumeRolePolicyDocument="{}", Tags=[{"Key": "owner", "Value": "platform"}]
    )
    aws.demanded_role_tags = {"owner"}
    policy_id = converge.invoke(schedule)["policy_id"]
    break_everything(aws, converge.settings["ROLE_NAME"], policy_id)
    assert converge.invoke(schedule)["outcome"] == "changed"
    assert converge.invoke({"action": "plan"})["outcome"] == "unchanged"
    # converge ends its own subscription of an earlier address.
    aws.permissions["converge"] = read_policies([{"Statement": {"Effect": "Allow", "Action": "*", "Resource": "*"}}])
    aws.invoke("converge", schedule, settings=converge.settings | {"ALERT_EMAIL": "earlier@mycompany.tld"})
    aws.permissions["converge"] = converge.permissions
    converge.invoke(schedule)

    # This cluster also has a node that only runs an API server.
    cluster = aws.kops_fleet(next(fleet for fleet in kops_fleets() if "k8s.io/role/apiserver" in json.dumps(fleet)))
    store = cluster.write_control_files(STATE_STORE)
    [key] = [key["KeyArn"] for key in aws.boto("kms").list_keys()["Keys"]]
    rule = {"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms", "KMSMasterKeyID": key}}
    aws.boto("s3").put_bucket_encryption(Bucket=STATE_STORE, ServerSideEncryptionConfiguration={"Rules": [rule]})
    cluster.write_spec(store)
    cluster.back_up()
    with pytest.raises(FunctionError, match="no etcd volume"):
        functions["restore"].invoke({"cluster": "typo", "action": "plan"})
    assert functions["restore"].invoke({"cluster": cluster.name, "action": "backup"})["backups"]
    aws.advance(hours=23)  # the check locks a daily snapshot
    for role in ("master", "control-plane"):
        leave_root_snapshot(aws, cluster, policy_id, role)
    functions["restore"].invoke(schedule)  # the first check is a drill
    assert any(call.operation == "DeleteVolume" for call in aws.calls)
    event = {"cluster": cluster.name, "kms_key_id": key.rpartition("/")[2]}
    assert aws.plan_and_restore(event, settings=functions["restore"].settings)["stage"] == "done"
    cluster.back_up()  # only a customer's key can read these snapshots
    assert functions["restore"].invoke({**event, "action": "plan", "kms_key_id": "alias/aws/ebs"})["stage"] == "planned"
    aws.boto("dlm").update_lifecycle_policy(PolicyId=policy_id, State="DISABLED")
    aws.advance(hours=2)  # the audit doesn't look at the state store of a new cluster
    cluster.lose_volumes(cluster.members[0])
    assert functions["audit"].invoke(schedule)["alerted"]
    assert not functions["audit"].invoke({"alert": "changes"})["alerted"]
    aws.advance(minutes=15)
    assert functions["audit"].invoke({"alert": "changes"})["alerted"]
    expired = {"cluster": {"S": "gone.mycompany.tld/check"}}
    aws.boto("dynamodb").put_item(TableName=functions["restore"].settings["RESTORES_TABLE"], Item=expired)
    functions["restore"].invoke(schedule)

    for function in functions.values():
        function.check_permissions()


def test_restore_can_only_delete_what_it_has_made_and_never_used(aws, functions):
    restore, cluster = functions["restore"], aws.cluster(control_plane_nodes=1)
    restore.permissions.start_snapshot_sets_create_action = True
    cluster.write_control_files(STATE_STORE)
    backup, other_backup = cluster.back_up().values()
    assert aws.plan_and_restore({"cluster": cluster.name}, settings=restore.settings)["stage"] == "done"

    # A restore stops with one of two new volumes, and is cancelled.
    before = {*aws.ec2.volumes, *aws.ec2.snapshots}
    plan = restore.invoke({"cluster": cluster.name, "action": "plan"})
    aws.fail("ec2", "CreateVolume", nth=2, count=3, code="VolumeLimitExceeded", status=400)
    assert restore.invoke(event_to_apply(plan))["problem"]
    assert sorted(id[:3] for id in {*aws.ec2.volumes, *aws.ec2.snapshots} - before) == ["sna", "sna", "vol"]
    assert restore.invoke({"cluster": cluster.name, "action": "cancel"})["stage"] == "cancelled"
    assert {*aws.ec2.volumes, *aws.ec2.snapshots} == before
    assert restore.permissions.denied == []

    # A copy of a backup has no real volume. Another backup has only kops's newer tag.
    aws.ec2.snapshots[backup].volume.id = "vol-ffffffff"
    del aws.ec2.tags[other_backup]["KubernetesCluster"]
    written = {id for id in aws.ec2.snapshots if UNUSED in aws.ec2.tags[id]}
    foreign = aws.boto("ec2").create_volume(AvailabilityZone="eu-west-2a", Size=1)["VolumeId"]
    aws.take_snapshot(foreign, {})
    ec2 = restore.boto("ec2")
    for id in {*aws.ec2.volumes, *aws.ec2.snapshots} - written:
        for tags in ([{"Key": "KubernetesCluster"}], []):
            with suppress(ClientError):
                ec2.delete_tags(Resources=[id], **({"Tags": tags} if tags else {}))
        for key in (UNUSED, UNUSED.upper()):
            with suppress(ClientError):
                ec2.create_tags(Resources=[id], Tags=[{"Key": key, "Value": plan["restore_id"]}])
        with pytest.raises(ClientError, match="UnauthorizedOperation"):
            ec2.delete_volume(VolumeId=id) if id in aws.ec2.volumes else ec2.delete_snapshot(SnapshotId=id)
    ec2.delete_snapshot(SnapshotId=written.pop())


@pytest.mark.parametrize("sets_create_action", [True, False])
@pytest.mark.parametrize("owner", ["database", "pod"])
def test_an_attacker_with_the_role_of_restore_reads_no_other_volume_or_snapshot(
    aws, functions, owner, sets_create_action
):
    restore, cluster = functions["restore"], aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    restore.permissions.start_snapshot_sets_create_action = sets_create_action
    ec2, ebs = restore.boto("ec2"), restore.boto("ebs")
    [backup], etcd = cluster.back_up().values(), cluster.volumes["main/a"]
    # The CSI driver gives a volume the tags of its cluster, and Velero copies them to its snapshots.
    of_pod = {"KubernetesCluster": cluster.name, f"kubernetes.io/cluster/{cluster.name}": "owned"}
    theirs = of_pod | {"Name": f"{cluster.name}-dynamic-pvc-1"} if owner == "pod" else {"Name": "postgres"}
    volume = aws.boto("ec2").create_volume(AvailabilityZone="eu-west-2a", Size=1)["VolumeId"]
    aws.ec2.tags[volume].update(theirs)
    snapshot = aws.take_snapshot(volume, theirs).id
    aws.advance(minutes=5)
    of_restore = {f"etcd-backup/{key}": "r-1" for key in ("restore", "unused", "cluster", "replaced-by")}
    of_etcd = aws.ec2.tags[etcd]

    def create(call, kind, **parameters):
        return call(**parameters, TagSpecifications=[{"ResourceType": kind, "Tags": tag_list(of_etcd)}])

    def on_both(volume, snapshot):
        return [
            lambda: ec2.create_tags(Resources=[volume], Tags=tag_list(of_etcd)),
            lambda: ec2.delete_tags(Resources=[volume], Tags=[{"Key": "Name"}]),
            lambda: create(ec2.create_snapshot, "snapshot", VolumeId=volume),
            lambda: create(ec2.create_volume, "volume", SnapshotId=snapshot, AvailabilityZone="eu-west-2a"),
            lambda: ec2.lock_snapshot(SnapshotId=snapshot, LockDuration=90, LockMode="governance"),
            lambda: ebs.list_snapshot_blocks(SnapshotId=snapshot),
            lambda: ebs.get_snapshot_block(SnapshotId=snapshot, BlockIndex=0, BlockToken=block["BlockToken"]),
        ]

    block = ebs.list_snapshot_blocks(SnapshotId=backup)["Blocks"][0]
    start = {"VolumeSize": 1, "Tags": tag_list(of_restore)}
    tags = [of_restore, *({key: value} for key, value in (of_restore | of_etcd).items())]
    attacks = [
        *(partial(ec2.create_tags, Resources=[id], Tags=tag_list(one)) for id in (volume, snapshot) for one in tags),
        partial(ec2.create_tags, Resources=[etcd, volume], Tags=tag_list(of_etcd)),
        partial(ebs.start_snapshot, ParentSnapshotId=snapshot, **start),
        *on_both(volume, snapshot),
    ]
    for attack in attacks:
        with pytest.raises(ClientError, match=r"UnauthorizedOperation|AccessDenied"):
            attack()

    # The calls themselves are right: they work for etcd.
    for call in [*on_both(etcd, backup), partial(ebs.start_snapshot, **start)]:
        call()
    # No other action reads a volume or a snapshot, as ec2:CopySnapshot or ec2:AttachVolume would.
    tried = "CreateTags DeleteTags CreateSnapshot CreateVolume LockSnapshot ListSnapshotBlocks GetSnapshotBlock"
    others = "StartSnapshot PutSnapshotBlock CompleteSnapshot DeleteVolume DeleteSnapshot TerminateInstances"
    allowed = re.findall(r'"(?:ec2|ebs):([\w*]+)"', json.dumps([s["Action"] for s in restore.permissions.statements]))
    assert {name for name in allowed if not name.startswith("Describe")} == {*tried.split(), *others.split()}


def test_restore_can_only_lock_backups_for_90_days(aws, functions):
    [backup] = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",)).back_up().values()
    foreign = aws.take_snapshot(aws.ec2.snapshots[backup].volume_id, {}).id
    ec2, mode = functions["restore"].boto("ec2"), {"LockMode": "governance"}
    ec2.lock_snapshot(SnapshotId=backup, LockDuration=90, **mode)
    for forbidden in (
        lambda: ec2.lock_snapshot(SnapshotId=backup, LockDuration=91, **mode),
        lambda: ec2.lock_snapshot(SnapshotId=foreign, LockDuration=1, **mode),
        lambda: ec2.unlock_snapshot(SnapshotId=backup),
    ):
        with pytest.raises(ClientError, match="UnauthorizedOperation"):
            forbidden()


def test_without_locks_no_function_may_lock(cloudformation):
    for name in FUNCTIONS:
        cloudformation.boto("s3").put_object(Bucket="my-code-eu-west-2", Key=f"etcd-backup/{name}.zip", Body=b"")
    parameters = {"CodeBucket": "my-code-eu-west-2", "StateStore": "none", "SnapshotLock": "none"}
    cloudformation.boto("cloudformation").create_stack(
        StackName="etcd-backup",
        TemplateBody=(cloudformation.release / "template.json").read_text(),
        Parameters=[{"ParameterKey": key, "ParameterValue": value} for key, value in parameters.items()],
        Capabilities=["CAPABILITY_IAM"],
    )
    assert cloudformation.settings()["restore"]["SNAPSHOT_LOCK"] == "none"
    assert "ec2:LockSnapshot" not in json.dumps([cloudformation.policies(name) for name in FUNCTIONS])


def test_the_stack_has_the_alias_that_the_command_invokes(release):
    alias = json.loads((release / "template.json").read_text())["Resources"]["NondestructiveAlias"]["Properties"]
    assert (alias["Name"], alias["FunctionVersion"]) == ("nondestructive", "$LATEST")
    assert alias["FunctionName"] == {"Ref": "RestoreFunction"}


def test_keys_can_be_used_in_china(release):
    """The URLs of AWS end in amazonaws.com.cn there, but the names in kms:ViaService don't."""
    conditions = re.findall(
        r'"kms:ViaService": ?(\[.*?\]|{.*?"\s*})', (release / "template.json").read_text(), re.DOTALL
    )
    names = re.findall(r'"(\w+\.[^"]+)"', "".join(conditions))
    assert names and all(name.endswith(".amazonaws.com") for name in names)


def break_everything(aws: Any, role: str, policy_id: str) -> None:
    """Changes everything that converge manages. The IAM policy gets the maximum number of versions."""
    iam = aws.boto("iam")
    iam.update_assume_role_policy(RoleName=role, PolicyDocument=TRUST_IN_EC2)
    iam.delete_role_permissions_boundary(RoleName=role)
    for _ in range(4):
        arn = "arn:aws:iam::123456789012:policy/dlm-policy"
        iam.create_policy_version(PolicyArn=arn, PolicyDocument=ANYTHING, SetAsDefault=True)
    aws.boto("dlm").update_lifecycle_policy(PolicyId=policy_id, State="DISABLED")


@pytest.mark.parametrize("boundary", [""])
def test_by_default_an_attacker_with_the_role_of_converge_gets_no_role_without_the_boundary(aws, functions):
    iam, admin = functions["converge"].boto("iam"), aws.boto("iam")
    admin.create_role(RoleName="admin", AssumeRolePolicyDocument=TRUST_IN_EC2)
    before = admin.get_role(RoleName="admin")["Role"]
    anything = iam.create_policy(PolicyName="dlm-policy", PolicyDocument=ANYTHING)["Policy"]["Arn"]
    trust = TRUST_IN_EC2.replace('"Service": "ec2.amazonaws.com"', '"AWS": "666666666666"')
    limits = [{}, {"PermissionsBoundary": anything}, {"PermissionsBoundary": POLICY_FOR_DLM}]
    attacks = [
        *(
            (iam.create_role, {"AssumeRolePolicyDocument": trust, "Path": path, **limit})
            for limit in limits
            for path in ("/", "/x/")
        ),
        (iam.update_assume_role_policy, {"PolicyDocument": trust}),
        (iam.attach_role_policy, {"PolicyArn": anything}),
        (iam.put_role_policy, {"PolicyName": "inline", "PolicyDocument": ANYTHING}),
        (iam.put_role_permissions_boundary, {"PermissionsBoundary": anything}),
        (iam.delete_role_permissions_boundary, {}),
    ]
    for name in ("dlm-lifecycle-role", "admin", "new"):
        for attack, parameters in attacks:
            with suppress(ClientError):
                attack(RoleName=name, **parameters)
    assert {role["RoleName"] for role in admin.list_roles()["Roles"]} == {"admin", "dlm-lifecycle-role"}
    taken = admin.get_role(RoleName="dlm-lifecycle-role")["Role"]
    assert taken["PermissionsBoundary"]["PermissionsBoundaryArn"] == POLICY_FOR_DLM
    assert admin.get_role(RoleName="admin")["Role"] == before
    assert not admin.list_attached_role_policies(RoleName="admin")["AttachedPolicies"]
    assert not admin.list_role_policies(RoleName="admin")["PolicyNames"]


def plan_and_converge(converge):
    return converge.invoke(event_to_agree(converge.invoke({"action": "plan"})))


@pytest.mark.parametrize("boundary", ["", "none"])
def test_converge_repairs_the_policy_whatever_boundary_the_role_has(aws, functions, boundary):
    converge, iam, role = functions["converge"], aws.boto("iam"), {"RoleName": "dlm-lifecycle-role"}
    policy = aws.policies[converge.invoke({})["policy_id"]]
    assert ("PermissionsBoundary" in iam.get_role(**role)["Role"]) == (boundary == "")
    iam.delete_role_permissions_boundary(**role)
    iam.update_assume_role_policy(**role, PolicyDocument=TRUST_IN_EC2.replace("ec2", "dlm"))
    policy.state = "DISABLED"
    assert ("needs_decision" in converge.invoke({})) == (boundary == "") and policy.state == "ENABLED"

    theirs = f"arn:aws:iam::{aws.account}:policy/team/boundary"
    iam.put_role_permissions_boundary(**role, PermissionsBoundary=theirs)
    assert ("RoleName a new name" in plan_and_converge(converge)["text"]) == (boundary == "")
    assert iam.get_role(**role)["Role"]["PermissionsBoundary"]["PermissionsBoundaryArn"] == theirs
    assert converge.permissions.denied == []


@pytest.mark.parametrize("boundary", ["", "team/boundary"])
def test_converge_cannot_take_over_a_role_without_the_boundary(aws, functions):
    converge = functions["converge"]
    role = {"RoleName": converge.settings["ROLE_NAME"]}
    aws.boto("iam").create_role(**role, AssumeRolePolicyDocument=TRUST_IN_EC2)
    iam = converge.boto("iam")
    arn = iam.create_policy(PolicyName="dlm-policy", PolicyDocument=ANYTHING)["Policy"]["Arn"]
    with pytest.raises(ClientError, match="AccessDenied"):
        iam.update_assume_role_policy(**role, PolicyDocument=TRUST_IN_EC2)
    with pytest.raises(ClientError, match="AccessDenied"):
        iam.attach_role_policy(**role, PolicyArn=arn)
    with pytest.raises(ClientError, match="AccessDenied"):
        iam.put_role_permissions_boundary(**role, PermissionsBoundary=arn)

    assert plan_and_converge(converge)["outcome"] == "changed"
    assert converge.invoke({"action": "plan"})["outcome"] == "unchanged"


def test_an_existing_role_may_have_a_path(aws, functions):
    converge = functions["converge"]
    role = {"RoleName": converge.settings["ROLE_NAME"], "Path": "/service-role/"}
    aws.boto("iam").create_role(**role, AssumeRolePolicyDocument=TRUST_IN_EC2)
    assert plan_and_converge(converge)["role_arn"].endswith(":role/service-role/dlm-lifecycle-role")


def test_the_other_tests_use_the_policies_of_a_real_stack(aws, functions):
    [key] = aws.boto("kms").list_keys()["Keys"]
    for name, function in functions.items():
        read = read_policies(policies(name, function.settings, key["KeyArn"])).statements
        deployed = function.permissions.statements
        assert sorted(read, key=str) == sorted(deployed, key=str)


def readable(policies, files):
    permissions = read_policies(policies)
    return [file for file in files if permissions.allows(Need("s3:GetObject", f"arn:aws:s3:::{file}", {}))]


@pytest.mark.parametrize(
    ("stores", "folders"),
    [
        ("none", []),
        ("s3://one", ["one"]),
        ("s3://one/", ["one"]),
        ("s3://two/path/", ["two/path"]),
        ("s3://one/,s3://two/path", ["one", "two/path"]),
        ("s3://two/other,s3://one,s3://two/path/", ["one", "two/path", "two/other"]),
    ],
)
def test_the_functions_only_get_files_below_the_state_stores(stores, folders):
    of_both = ["cluster-completed.spec", "backups/etcd/main/control/etcd-cluster-spec"]
    of_restore = [*of_both, "backups/etcd/main/2026-11-22T07:30:00Z-000042/etcd.backup.gz"]
    paths = [*of_restore, "pki/private/kubernetes-ca/keyset.yaml", "secrets/admin", "config"]
    places = ["one", "one-more", "other", "two", "two/path", "two/path-more", "two/other"]
    files = [f"{place}/k8s.a.tld/{path}" for place in places for path in paths]
    for function, allowed in {"converge": [], "audit": of_both, "restore": of_restore}.items():
        found = policies(function, {"STATE_STORE": stores})
        assert readable(found, files) == [f"{folder}/k8s.a.tld/{path}" for folder in folders for path in allowed]
        for statement in read_policies(found).statements:
            if statement["Action"] == "s3:GetObject":  # IAM refuses a policy with an empty or malformed ARN
                assert all(re.fullmatch(r"arn:\*:s3:::\w+(/[^/]+)+", arn) for arn in statement["Resource"])


def test_the_audit_can_only_write_its_own_record(functions):
    audit = functions["audit"]
    with pytest.raises(ClientError, match="AccessDenied"):
        audit.boto("dynamodb").put_item(TableName=audit.settings["RESTORES_TABLE"], Item={"cluster": {"S": "k8s"}})


def test_an_alarm_tells_the_topic_of_each_new_critical_finding(aws, release):
    """PagerDuty only understands alarms."""
    template = json.loads((release / "template.json").read_text())
    alarm = template["Resources"]["FindingsCritical"]["Properties"]
    assert alarm["AlarmActions"] == [template["Outputs"]["AlertTopic"]["Value"]] and "OKActions" not in alarm
    assert (alarm["ComparisonOperator"], alarm["TreatMissingData"]) == ("GreaterThanThreshold", "notBreaching")
    # One late data point is enough. The alarm must end before the next audit, although CloudWatch looks back a few
    # periods further while data is missing.
    assert alarm["DatapointsToAlarm"] == 1 and 3 <= alarm["EvaluationPeriods"] <= 15 * 60 / alarm["Period"] / 2

    aws.cluster(control_plane_nodes=1)
    description = alarm["AlarmDescription"]["Fn::Sub"].replace("${AWS::Region}", aws.region)
    assert "CRITICAL  policy_missing" in run_commands(aws, description, "etcd-backup ")
    for _ in range(3):
        aws.invoke("audit", {"alert": "changes"})
        aws.advance(minutes=15)
    assert alarm["Namespace"] == "EtcdBackup" and "Dimensions" not in alarm
    assert [value > alarm["Threshold"] for value in metric(aws, alarm["MetricName"])] == [False, True, False]


def test_the_test_alert_of_getting_started_finds_only_the_alarm_for_pagers(release):
    [block] = blocks("docs/getting-started.md", "7. Send a test alert")
    options = dict(re.findall(r"--([\w-]+) (\w+)", block))
    fields = {"Namespace": "namespace", "MetricName": "metric-name", "Statistic": "statistic"}
    wanted = {field: options[option] for field, option in fields.items() if option in options}
    resources = json.loads((release / "template.json").read_text())["Resources"]
    found = [name for name, resource in resources.items() if wanted.items() <= resource["Properties"].items()]
    assert found == ["FindingsCritical"]


def test_alerts_may_go_to_a_topic_with_a_customer_managed_key(cloudformation):
    for name in FUNCTIONS:
        cloudformation.boto("s3").put_object(Bucket="my-code-eu-west-2", Key=f"etcd-backup/{name}.zip", Body=b"")
    topic = "arn:aws:sns:eu-west-2:111111111111:alerts"
    parameters = {"CodeBucket": "my-code-eu-west-2", "StateStore": "none", "AlertTopicArn": topic}
    cloudformation.boto("cloudformation").create_stack(
        StackName="etcd-backup",
        TemplateBody=(cloudformation.release / "template.json").read_text(),
        Parameters=[{"ParameterKey": key, "ParameterValue": value} for key, value in parameters.items()],
        Capabilities=["CAPABILITY_IAM"],
    )
    for name in ("converge", "audit", "restore"):
        statements = [statement for policy in cloudformation.policies(name) for statement in policy["Statement"]]
        [use_key] = [statement for statement in statements if "kms:Decrypt" in statement["Action"]]
        assert "kms:GenerateDataKey*" in use_key["Action"]
        assert use_key["Condition"] == {"StringLike": {"kms:ViaService": "sns.*.amazonaws.com"}}
        assert "s3:" not in json.dumps(statements), "there is no state store"


def test_the_state_store_is_asked_for_first_and_cannot_be_forgotten(release):
    """moto doesn't check the patterns of parameters."""
    template = json.loads((release / "template.json").read_text())
    groups = template["Metadata"]["AWS::CloudFormation::Interface"]["ParameterGroups"]
    in_console = [name for group in groups for name in group["Parameters"]]
    assert in_console[:2] == [*template["Parameters"]][:2] == ["StateStore", "AlertEmail"]
    assert sorted(in_console) == sorted(template["Parameters"])
    store = template["Parameters"]["StateStore"]
    assert "Default" not in store
    values = ["", " ", "bucket", "none,s3://one", "s3://one,", "s3://one//", "none", "s3://one/prefix/,s3://other"]
    assert [value for value in values if re.fullmatch(store["AllowedPattern"], value)] == values[-2:]


def parsed_by_sam(overrides: str) -> dict[str, str]:
    """What SAM's own parser makes of the words that a person types after `--parameter-overrides`."""
    script = (
        "import json, sys; from samcli.cli.types import CfnParameterOverridesType as Parser; "
        "print(json.dumps(Parser().convert(tuple(sys.argv[1:]), None, None)))"
    )
    return json.loads(subprocess.check_output([ROOT / ".venv-sam/bin/python", "-c", script, *shlex.split(overrides)]))


@pytest.mark.parametrize(("name", "setting"), [("TargetTags", "TARGET_TAGS"), ("TagsToAdd", "TAGS_TO_ADD")])
def test_a_list_of_tags_that_sam_has_cut_is_refused(aws, release, name, setting):
    parameter = json.loads((release / "template.json").read_text())["Parameters"][name]
    whole = "SnapshotCreator=DLM, team=platform"
    cut = parsed_by_sam(f'{name}="{whole}"')[name]
    assert cut == "SnapshotCreator=DLM," and "SAM cuts" in parameter["ConstraintDescription"]
    assert parsed_by_sam(f"""'{name}="{whole}"'""") == {name: whole}

    valid, invalid = [parameter["Default"], whole, "a=", "a=1, b c=2", r"x=a/a\,b"], [cut, "a=1,", "a=1,Cost"]
    if name == "TargetTags":
        valid += [block.strip() for block in blocks("docs/guides/costs.md", "Root volumes", "text")]
        invalid.append("")
    else:
        valid.append("")
    assert [value for value in valid + invalid if re.fullmatch(parameter["AllowedPattern"], value)] == valid
    for value in valid:
        aws.invoke("converge", {"action": "plan"}, settings={setting: value})
    for value in invalid:
        with pytest.raises(FunctionError, match=setting):
            aws.invoke("converge", {"action": "plan"}, settings={setting: value})


TOPIC = "arn:aws:sns:eu-west-2:123456789012:alerts"
RESERVED_KEYS = ["Name", "KubernetesCluster", "etcd-backup"]
RESERVED_PREFIXES = ["k8s.io/", "kubernetes.io/", "etcd-backup/", "aws:", "dlm:"]
FORBIDDEN_KEYS = [*RESERVED_KEYS, *(f"{prefix}x" for prefix in RESERVED_PREFIXES)]
NO_WHOLE_NUMBERS = ["0.5", "30.0", "1e2", "-1", "+7", " 7", "7d", ""]
LONG_TAGS = [f"{number:k>128}={'v' * 256}" for number in range(46)]
# Both lists of tags have these rules.
GOOD_TAGS = ["a=1,b=2", "a=,b=", "a=b=c,d=e", r"Team=a\,b,Env=prod", r"a=1\,=2", "a=aws:b", ",".join(LONG_TAGS[:45])]
BAD_TAGS = ["Team=a,b,Env=prod", "a,b=1", "a=1,=2", "a=1, =2", "=1", "a=1,,b=2", ",a=1", "aws:a=1", "a=1, aws:b=2"]
BAD_TAGS_FOR_FUNCTION = ["a=1,a=1", f"{'a' * 129}=1", f"a={'1' * 257}", ",".join(LONG_TAGS)]


def whole_numbers(setting: str, least: int, most: int) -> tuple[str, list[str], dict[str, list[str]]]:
    good, bad = [str(least), "14", str(most)], [str(least - 1), str(most + 1), *NO_WHOLE_NUMBERS]
    return setting, [f"from {least} to {most}"], {"": good, "template function": bad, "template": ["014"]}


# For each parameter: its variable, words of its refusal, and values by who refuses them.
PATTERNS = {
    "StateStore": (
        "STATE_STORE",
        ["KOPS_STATE_STORE"],
        {
            "": ["none", "s3://abc", "s3://My_old.bucket-1/a/b/", "s3://one/,s3://two/a", f"s3://{'a' * 255}"],
            "template function": [
                *("s3://${BUCKET}", "s3://kops-*", "arn:aws:s3:::kops", "s3://arn:aws:s3:::kops", "s3://ab"),
                *("s3://one,s3://${BUCKET}/a", "s3://bücket", f"s3://{'a' * 256}"),
            ],
            "function": [f"s3://one/{'a' * 1024}"],
        },
    ),
    "StartTime": ("START_TIME", [], {"": ["00:00", "23:59"], "template function": ["6:00", "24:00", "06:00:00", ""]}),
    "IntervalHours": ("INTERVAL_HOURS", [], {"": ["1", "24"], "template function": ["5", "48", *NO_WHOLE_NUMBERS]}),
    "RetainCount": whole_numbers("RETAIN_COUNT", 2, 1000),
    "HourlyRetainCount": whole_numbers("HOURLY_RETAIN_COUNT", 0, 1000),
    "DrillIntervalDays": whole_numbers("DRILL_INTERVAL_DAYS", 0, 365),
    "WeeklyReport": ("WEEKLY_REPORT", [], {"": ["true", "false"], "template function": ["no", "False", ""]}),
    "DeleteRootSnapshots": ("DELETE_ROOT_SNAPSHOTS", [], {"": ["true", "false"], "template function": ["0", ""]}),
    "SnapshotLock": ("SNAPSHOT_LOCK", [], {"": ["compliance", "none"], "template function": ["off", "None", ""]}),
    "PermissionsBoundary": (
        "PERMISSIONS_BOUNDARY",
        [],
        {"": ["", "none", "team/limit", "arn:aws:iam::aws:policy/X"], "function": ["a b", "arn:aws:iam::1:role/X"]},
    ),
    "TargetTags": (
        "TARGET_TAGS",
        ["a=1,b=2", r"\,", "aws:"],
        {
            "": GOOD_TAGS,
            "template function": ["", *BAD_TAGS],
            "template": [r"a\,b=1"],
            "function": BAD_TAGS_FOR_FUNCTION,
        },
    ),
    "RoleName": (
        "ROLE_NAME",
        ["path", "ARN"],
        {
            "": ["dlm-lifecycle-role", "x", "Az09+=,.@_-", "x" * 64],
            "template function": ["service-role/X", "arn:aws:iam::123456789012:role/X", "", "a b", "é", "x" * 65],
        },
    ),
    "AlertTopicArn": (
        "ALERT_TOPIC_ARN",
        ["ARN", "FIFO"],
        {
            "": ["", TOPIC, f"{TOPIC}_2-fifo", "arn:aws-cn:sns:cn-north-1:111111111111:A"],
            "template function": ["alerts", "none", f" {TOPIC}", f"{TOPIC}:subscription", TOPIC.replace("sns", "sqs")],
            "template": [f"{TOPIC}.fifo"],
        },
    ),
    "TagsToAdd": (
        "TAGS_TO_ADD",
        [*RESERVED_KEYS, *RESERVED_PREFIXES, r"\,"],
        {
            "": [
                *GOOD_TAGS,
                *(tags for key in FORBIDDEN_KEYS for tags in (f"Team{key}=x,a={key}", rf"a=1\,{key}=x")),
                *("app.kubernetes.io/name=x", "name=x", "Name 2=x", "etcd-backups=x", "k8s-io/a=x", "aws=x,dlm=x"),
            ],
            "template function": [
                *BAD_TAGS,
                *(tags for key in FORBIDDEN_KEYS for tags in (f"{key}=x", f"a=1, {key} =x,b=2")),
            ],
            "template": [r"a\,b=1"],
            "function": ["a=1,a=2", *BAD_TAGS_FOR_FUNCTION],
        },
    ),
}


def is_accepted(parameter: dict[str, Any], value: str) -> bool:
    """Whether CloudFormation accepts a value. It only applies a pattern to a string."""
    if "AllowedValues" in parameter:
        return value in map(str, parameter["AllowedValues"])
    assert parameter["Type"] == "String", "a number may have a fraction"
    return bool(re.fullmatch(parameter.get("AllowedPattern", ".*"), value))


def test_each_parameter_that_the_functions_can_refuse_has_its_patterns(aws):
    def is_refused(setting):
        try:
            aws.invoke("converge", {"action": "plan"}, settings={setting: "? !"})
        except FunctionError as error:
            return error.type == "InvalidSetting"
        return False

    variables = function_properties("converge")["Environment"]["Variables"]
    # The stack itself names its table.
    refused = {setting for setting in variables if is_refused(setting)} - {"RESTORES_TABLE"}
    assert refused == {setting for setting, *_ in PATTERNS.values()}


@pytest.mark.parametrize("name", ["RetainCount", "HourlyRetainCount", "DrillIntervalDays"])
def test_the_pattern_of_a_count_has_its_whole_range(release, name):
    parameter = json.loads((release / "template.json").read_text())["Parameters"][name]
    least, most = map(int, re.findall(r"\d+", parameter["ConstraintDescription"]))
    assert [number for number in range(12_000) if is_accepted(parameter, str(number))] == [*range(least, most + 1)]


def test_the_template_accepts_its_defaults_and_the_values_on_the_pages(release):
    parameters = json.loads((release / "template.json").read_text())["Parameters"]
    pages = "".join(page.read_text() for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")])
    shown = re.findall(rf"\b({'|'.join(PATTERNS)})=([^\s`'\"$]+)[\s`]", pages)
    assert {"StateStore", "RetainCount"} <= {name for name, _ in shown}
    defaults = [(name, str(parameters[name].get("Default", "none"))) for name in PATTERNS]
    assert [(name, value) for name, value in shown + defaults if not is_accepted(parameters[name], value)] == []


@pytest.mark.parametrize("name", PATTERNS)
def test_the_template_refuses_what_would_stop_the_functions(aws, release, name):
    parameter = json.loads((release / "template.json").read_text())["Parameters"][name]
    setting, words, values = PATTERNS[name]

    def who_refuses(value):
        who = [] if is_accepted(parameter, value) else ["template"]
        try:
            aws.invoke("converge", {"action": "plan"}, settings={setting: value})
        except FunctionError as error:
            assert error.type == "InvalidSetting" and setting in error.message
            who.append("function")
        return " ".join(who)

    expected = {value: who for who in values for value in values[who]}
    assert {value: who_refuses(value) for value in expected} == expected
    assert [word for word in words if word not in parameter["ConstraintDescription"]] == []


def test_sam_keeps_the_spaces_in_the_example_of_the_page_on_settings():
    [example] = re.findall("quotes of its own: `(.*?)`", section("docs/reference/settings.md", "Change a setting"))
    assert parsed_by_sam(example) == {"AuditSchedule": "cron(0 9 * * ? *)"}


@pytest.mark.slow
def test_terraform_deploys_a_release(cloudformation, tmp_path):
    require("terraform")
    shutil.copytree(cloudformation.release, tmp_path / "etcd-backup")
    [module] = blocks(DEPLOY, "Deploy with Terraform", "terraform")
    numbers = "retain_count = 20\nhourly_retain_count = 1000.0\ndrill_interval_days = 0\nrestore_memory_size = 512\n"
    (tmp_path / "main.tf").write_text(module.replace("}", f"{numbers}}}"))
    init = ["terraform", "init", "-no-color"]
    initialized = subprocess.run(init, cwd=tmp_path, env=cloudformation.environment, capture_output=True, text=True)
    if "Failed to query available provider packages" in initialized.stderr:
        skip_outside_ci("Terraform can't install its AWS provider")
    cloudformation.environment |= trust_installed_provider(tmp_path)

    # The documentation creates the bucket with the AWS CLI.
    cloudformation.boto("s3").create_bucket(
        Bucket="mycompany-etcd-backup", CreateBucketConfiguration={"LocationConstraint": "eu-west-2"}
    )
    cloudformation.run("terraform", "apply", "-auto-approve", folder=tmp_path)
    settings = cloudformation.settings()["audit"]
    assert (settings["RETAIN_COUNT"], settings["STATE_STORE"]) == ("20", "s3://my-kops-state")
    assert (settings["HOURLY_RETAIN_COUNT"], settings["DRILL_INTERVAL_DAYS"]) == ("1000", "0")
    restore = cloudformation.boto("lambda").get_function_configuration(FunctionName="etcd-backup-restore")
    assert int(restore["MemorySize"]) == 512
    specs = [f"{bucket}/k8s.a.tld/cluster-completed.spec" for bucket in (STATE_STORE, "other")]
    assert [readable(cloudformation.policies(name), specs) for name in ("audit", "restore")] == [specs[:1]] * 2
    cloudformation.run("terraform", "plan", "-detailed-exitcode", folder=tmp_path)

    keys = [f"arn:aws:kms:eu-west-2:123456789012:key/{number}" for number in (1, 2)]
    (tmp_path / "main.tf").write_text(module.replace("}", f"  kms_key_arns = {json.dumps(keys)}\n}}"))
    assert f'"{",".join(keys)}"' in cloudformation.run("terraform", "plan", "-no-color", folder=tmp_path)

    # Terraform takes seconds to start, and names all wrong values at once.
    wrong = {
        "empty": re.sub("state_store = .*", 'state_store = ""', module),
        "small": module.replace("}", "  restore_memory_size = 511\n}"),
        "large": module.replace("}", "  restore_memory_size = 10241\n}"),
    }

    def errors_of(code):
        (tmp_path / "main.tf").write_text(code)
        with pytest.raises(AssertionError) as refusal:
            cloudformation.run("sh", "-c", "terraform get -no-color && terraform validate -no-color", folder=tmp_path)
        return str(refusal.value)

    errors = errors_of("".join(re.sub(r'module "\S+"', f'module "{name}"', code) for name, code in wrong.items()))
    for part in ("var.state_store is", "memory_size is 511", "memory_size is 10241", "from 512 to 10240"):
        assert part in errors
    assert '"state_store" is required' in errors_of(re.sub("state_store = .*", "", module))


def test_the_memory_of_restore_has_a_default_and_a_range(release):
    memory = json.loads((release / "template.json").read_text())["Parameters"]["RestoreMemorySize"]
    assert [memory[field] for field in ("Type", "MinValue", "Default", "MaxValue")] == ["Number", 512, 1769, 10240]


def test_each_parameter_of_the_stack_is_a_variable_of_terraform(release):
    variables = re.findall(r"^    ([A-Z]\w+) += .*?var\.(\w+)", (release / "main.tf").read_text(), re.MULTILINE)
    template = json.loads((release / "template.json").read_text())
    assert {parameter for parameter, _ in variables} == template["Parameters"].keys()
    assert all(variable.replace("_", "") == parameter.lower() for parameter, variable in variables)


@pytest.fixture
def paste(cloudformation: CloudFormation, tmp_path: Path) -> Callable[..., str]:
    """Runs code blocks in a folder that has the archive of a release."""
    require("aws")
    release = shutil.copytree(cloudformation.release, tmp_path / "dist/etcd-backup")
    shutil.make_archive(str(tmp_path / "etcd-backup"), "gztar", release.parent, release.name)
    return lambda *pasted: run_with_real_cli("".join(pasted), cloudformation.environment, tmp_path)


def test_the_commands_in_the_documentation_create_update_and_remove_a_stack(cloudformation, paste, tmp_path):
    paste(*blocks(DEPLOY, "Get the archive"), *blocks(DEPLOY, "Deploy with CloudFormation"))
    assert cloudformation.settings()["audit"]["STATE_STORE"] == "s3://my-kops-state"

    update, _ = blocks(DEPLOY, "Update the stack")
    write_next_release(tmp_path / "etcd-backup")
    paste("cd etcd-backup\n", update)
    [stack] = cloudformation.boto("cloudformation").describe_stacks()["Stacks"]
    assert stack["StackStatus"] == "UPDATE_COMPLETE"
    assert {"ParameterKey": "StateStore", "ParameterValue": "s3://my-kops-state"} in stack["Parameters"]

    paste(*blocks("docs/guides/uninstall.md", "1. Delete the stack"))
    assert cloudformation.settings() == {}


def test_the_commands_in_the_documentation_create_and_update_a_stack_set(cloudformation, paste, tmp_path):
    organizations, stack_sets = cloudformation.boto("organizations"), cloudformation.boto("cloudformation")
    organizations.create_organization(FeatureSet="ALL")
    account = organizations.create_account(AccountName="staging", Email="aws@mycompany.tld")["CreateAccountStatus"]
    [unpack] = blocks(DEPLOY, "Get the archive")
    paste(unpack, "".join(blocks(DEPLOY, "Deploy to several accounts")).replace("222222222222", account["AccountId"]))
    stacks = stack_sets.list_stack_instances(StackSetName="etcd-backup")["Summaries"]
    assert account["AccountId"] in [stack["Account"] for stack in stacks]
    [topic] = cloudformation.boto("sns").list_topics()["Topics"]
    assert cloudformation.settings()["audit"]["ALERT_TOPIC_ARN"] == topic["TopicArn"]

    before = stack_sets.describe_stack_set(StackSetName="etcd-backup")["StackSet"]
    write_next_release(tmp_path / "etcd-backup")
    paste("cd etcd-backup\n", blocks(DEPLOY, "Update the stack")[1])
    after = stack_sets.describe_stack_set(StackSetName="etcd-backup")["StackSet"]
    assert "The next release" in after["TemplateBody"]
    assert after["Parameters"] == before["Parameters"]


def write_next_release(folder: Path) -> None:
    template = json.loads((folder / "template.json").read_text())
    (folder / "template.json").write_text(json.dumps({**template, "Description": "The next release"}))


def test_the_command_in_the_documentation_creates_a_bucket_for_terraform(cloudformation, paste):
    paste(*blocks(DEPLOY, "Deploy with Terraform"))
    [module] = blocks(DEPLOY, "Deploy with Terraform", "terraform")
    bucket = re.search(r'code_bucket = "(.*)"', module)[1]
    assert cloudformation.boto("s3").get_bucket_location(Bucket=bucket)["LocationConstraint"] == "eu-west-2"

"""Runs `make acceptance` on the emulated AWS, with a real etcd, API server and kubectl."""

import io
import json
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC
from hashlib import sha256
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.awsrequest import AWSResponse
from botocore.exceptions import ReadTimeoutError
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, generate_private_key
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from moto.core.botocore_stubber import MockRawResponse

import acceptance
from harness.aws import Aws
from harness.images import put_on
from harness.kubernetes import ApiServer
from harness.lambda_runtime import ROOT, FunctionError
from harness.programs import require
from harness.recording import volume_of
from harness.restore_helpers import resources
from harness.shell import blocks, section
from harness.template import schedules
from harness.written_volume import etcd_on

pytestmark = pytest.mark.slow

PAGE = "docs/guides/acceptance.md"
NAME = "k8s.mycompany.tld"
LOGIN_SESSION = "arn:aws:iam::123456789012:user/jane"
STEPS = re.findall(r"^\| (.*?) \|", section(PAGE, "What it tests"), re.MULTILINE)[1:]
CONVERGE, QUEUE, DRILLS, BACKUP, LOSS, ALERT, RESTORE, CONFIG_MAP, CLEAN_UP = STEPS


class Node:
    """The programs of a control-plane node. They take seconds to start, so the tests share them."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._running = folder, ExitStack()
        self.kubeconfig = folder / "kubeconfig"
        self.server: ApiServer | None = None

    def boot(self, image: str | None = None) -> None:
        home = Path(tempfile.mkdtemp(dir=self._folder))
        if image:
            token = etcd_on(image).token
            subprocess.run(["debugfs", "-R", f"rdump /data/{token} {home}", image], check=True, capture_output=True)
            (home / token).rename(home / "etcd")
        self.server = ApiServer(home, self._running)
        self.kubeconfig.write_text((home / ".kube/config").read_text())

    def register(self, instance: str) -> None:
        spec = {"providerID": f"aws:///eu-west-2a/{instance}"}
        node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": instance}, "spec": spec}
        self.server.run("kubectl create --validate=false -f -", json.dumps(node))

    def stop(self) -> None:
        self._running.close()
        self.server = None


@pytest.fixture(scope="module")
def node(tmp_path_factory) -> Iterator[Node]:
    require("etcd", "kube-apiserver", "kubectl")
    node = Node(tmp_path_factory.mktemp("node"))
    yield node
    node.stop()


class Account:
    """A stack with its schedules, and a disposable cluster whose etcd runs from the emulated volume."""

    def __init__(self, aws: Aws, node: Node, folder: Path) -> None:
        self.aws, self.node, self._folder = aws, node, folder
        self.events: list[Any] = []
        self.has_audits = self.are_writes_saved = self.are_long_calls_answered = True
        self.cluster = aws.cluster(NAME, control_plane_nodes=1)
        [tag] = re.findall(r'--cloud-labels "(.*)=\$CLUSTER"', "".join(blocks(PAGE)))
        aws.boto("ec2").create_tags(Resources=[*self.cluster.volumes.values()], Tags=[{"Key": tag, "Value": NAME}])
        if not node.server:
            node.boot()
        node.register(*self.cluster.control_plane_nodes)
        self._save_writes()
        aws.settings["STATE_STORE"] = self.cluster.write_control_files("my-kops-state")
        aws.invoke("converge", {})
        aws.clock.after(900, self._audit)
        aws.after_each_call.append(lambda call: call.operation == "TerminateInstances" and node.stop())

    def _audit(self) -> None:
        if self.has_audits:
            self.aws.invoke_in_background("audit", dict(schedules("audit"))["rate(15 minutes)"])
        self.aws.clock.after(900, self._audit)

    def _save_writes(self) -> None:
        put_on(self.aws, self.cluster, {"main/a": volume_of(self.node.server.etcd, self._folder)})

    def sleep(self, seconds: float) -> None:
        self.aws.advance(seconds=seconds)
        if not self.node.server and self.cluster.attached().get("main/a") in self.cluster.control_plane_nodes:
            self.node.boot(self.aws.ec2.volumes[self.cluster.volumes["main/a"]].image)

    def invoke(self, request: Any, **_: Any) -> AWSResponse:
        """Takes the place of the HTTP request, during which nobody would move the emulated time."""
        event = json.loads(request.body)
        self.events.append(event)
        if event.get("action") == "backup" and self.are_writes_saved:
            self._save_writes()
        invocation = self.aws.invoke_in_background(re.search(r"etcd-backup-(\w+)", request.url)[1], event)
        is_long = "restore" in request.url and event.get("action") in (None, "drill")
        if is_long and not self.are_long_calls_answered:
            self.aws.advance(seconds=20)
            raise ReadTimeoutError(endpoint_url=request.url)
        try:
            headers, answer = {}, invocation.result()
        except FunctionError as error:
            headers = {"X-Amz-Function-Error": "Unhandled"}
            answer = {"errorType": error.type, "errorMessage": error.message}
        return AWSResponse(request.url, 200, headers, MockRawResponse(json.dumps(answer)))

    def leftovers(self) -> list[str]:
        aws, server = self.aws, self.node.server
        subscriptions = aws.boto("sns").list_subscriptions()["Subscriptions"]
        return [
            *aws.boto("sqs").list_queues().get("QueueUrls", []),
            *(found["Endpoint"] for found in subscriptions if found["Protocol"] == "sqs"),
            *(id for id in aws.ec2.snapshots if "aws:dlm:lifecycle-policy-id" not in aws.ec2.tags[id]),
            *(id for id, volume in aws.ec2.volumes.items() if not volume.attachment),
            *(server.run("kubectl get configmaps -o name").stdout.split() if server else []),
        ]


@pytest.fixture
def account(aws, node, tmp_path, monkeypatch) -> Account:
    account = Account(aws, node, tmp_path)
    for name, value in (aws.environment_of("person") | {"KUBECONFIG": str(node.kubeconfig)}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("KUBECACHEDIR", str(tmp_path))
    monkeypatch.setattr(boto3, "DEFAULT_SESSION", boto3.Session())
    boto3.DEFAULT_SESSION.events.register("before-send.lambda.Invoke", account.invoke)
    monkeypatch.setattr(acceptance, "sleep", account.sleep)
    monkeypatch.setattr(acceptance, "time", lambda: aws.now.replace(tzinfo=UTC).timestamp())
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{NAME}\n"))
    return account


@pytest.fixture
def run(aws, account, capsys):
    """Runs the test, checks its exit code and which steps fail, and returns the report."""

    def run(*failing: str, code: int = 1) -> str:
        with aws.schedule():
            ended_with = acceptance.main(NAME, aws.account)
        report, errors = capsys.readouterr()
        assert (ended_with, steps("FAILED", report)) == (code, [*failing]), report + errors
        assert aws.account not in report and ("has passed" in report) == (code == 0)
        return report

    return run


def steps(result: str, report: str) -> list[str]:
    return re.findall(rf"^{result} +\d+:\d\d  (.*)", report, re.MULTILINE)


def test_the_cluster_is_lost_and_comes_back_and_nothing_else_is_touched(aws, account, run):
    other = aws.cluster("production.mycompany.tld", control_plane_nodes=1, etcd_clusters=("main",))
    snapshots = [*account.cluster.back_up().values(), *other.back_up().values()]
    old_volumes, other_before = {*account.cluster.volumes.values()}, (other.volumes, other.attached())

    assert steps("ok", run(code=0)) == STEPS
    assert not old_volumes & aws.ec2.volumes.keys()
    assert json.loads(re.search("--payload '(.*?)'", "".join(blocks("README.md")))[1]) in account.events
    assert account.leftovers() == snapshots
    assert (other.volumes, other.attached()) == other_before


def test_each_refusal_changes_nothing(aws, account, capsys, monkeypatch):
    def refusal(cluster=NAME, account_id=aws.account, typed=None):
        monkeypatch.setattr("sys.stdin", io.StringIO(f"{cluster}\n" if typed is None else typed))
        calls = len(aws.calls)
        assert acceptance.main(cluster, account_id) == 2
        assert not account.events and not [call for call in aws.calls[calls:] if call.is_write]
        return capsys.readouterr().err

    assert "Usage" in refusal(account_id="")
    assert "not of 111111111111" in refusal(account_id="111111111111")
    assert "no etcd volumes" in refusal("typo.mycompany.tld")
    assert "lacks the tag" in refusal("*")
    for typed in ("", "\n", "yes\n"):
        assert "not the name" in refusal(typed=typed)

    other = aws.cluster("other.mycompany.tld", control_plane_nodes=1)
    first, second = (aws.ec2.tags[id] for id in other.volumes.values())
    first[acceptance.DISPOSABLE] = other.name
    assert "lacks the tag" in refusal(other.name)
    second[acceptance.DISPOSABLE] = NAME
    assert "lacks the tag" in refusal(other.name)
    second[acceptance.DISPOSABLE] = other.name
    assert "kubectl doesn't point to" in refusal(other.name)

    aws.has_stack = False
    assert "Function not found" in refusal()
    monkeypatch.setenv("KUBECONFIG", os.devnull)
    assert "kubectl has failed" in refusal()
    assert not account.leftovers()


def refusal_of_make(aws: Aws, environment: dict[str, str]) -> str:
    line = ["make", "--old-file=.venv/installed", "acceptance", f"CLUSTER={NAME}", f"ACCOUNT={aws.account}"]
    made = subprocess.run(line, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert made.returncode == 2 and "Refused, and nothing was changed" in made.stderr, made.stderr
    return made.stderr


def test_make_passes_on_the_cluster_and_the_account(aws):
    assert f"{NAME} has no etcd volumes in {aws.region}" in refusal_of_make(aws, aws.environment_of("person"))


@pytest.fixture
def login(aws, tmp_path) -> dict[str, str]:
    """The environment of the page, with a profile of `aws login` that has no Region. The proxy refuses all requests."""
    (tmp_path / "config").write_text(f"[default]\nlogin_session = {LOGIN_SESSION}\n")
    return {
        "PATH": os.environ["PATH"],
        "HOME": str(tmp_path),
        "AWS_CONFIG_FILE": str(tmp_path / "config"),
        "AWS_LOGIN_CACHE_DIRECTORY": str(tmp_path),
        "AWS_REGION": aws.region,
        "AWS_MAX_ATTEMPTS": "1",
        "HTTPS_PROXY": "http://127.0.0.1:9",
    }


def test_a_profile_of_aws_login_without_a_token_is_asked_to_sign_in(aws, login):
    assert "reauthenticate with 'aws login'" in refusal_of_make(aws, login)


def test_the_credentials_of_aws_login_are_renewed_with_only_aws_region(aws, login, tmp_path):
    """They last for 15 minutes, so this also happens while the cluster is down. Older tokens name no Region."""
    key = generate_private_key(SECP256R1()).private_bytes(
        Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()
    )
    expired = dict.fromkeys(["accessKeyId", "secretAccessKey", "sessionToken", "accountId"], "old")
    token = {
        "accessToken": expired | {"expiresAt": "2020-01-01T00:00:00Z"},
        "refreshToken": "token",
        "dpopKey": key.decode(),
        "clientId": "arn:aws:signin:::devtools/same-device",
    }
    (tmp_path / f"{sha256(LOGIN_SESSION.encode()).hexdigest()}.json").write_text(json.dumps(token))
    assert "Failed to connect to proxy" in refusal_of_make(aws, login)


def test_a_drifted_policy_ends_the_test_and_stays_as_it_is(aws, account, run):
    [policy] = aws.policies.values()
    policy.state = "DISABLED"
    assert steps("ok", run(CONVERGE)) == [CLEAN_UP]
    assert policy.state == "DISABLED"


def test_a_denied_call_is_reported_without_accounts_and_people(aws, account, run):
    message = (
        f"arn:aws:sts::{aws.account}:assumed-role/admin/jane may not use arn:aws:sns:eu-west-2:111111111111:alerts"
    )
    aws.fail("sns", "Subscribe", code="AuthorizationError", status=403, message=message)
    assert "[hidden] may not use arn:aws:sns:eu-west-2:[hidden]:alerts" in run(QUEUE)
    assert not account.leftovers()


def test_what_a_drill_leaves_is_found_and_what_cannot_be_removed_is_named(aws, account, run):
    before = resources(aws)
    aws.fail("ec2", "DeleteVolume", count=1000, code="OperationNotPermitted", status=400)
    report = run(DRILLS, CLEAN_UP)
    assert re.findall(r"Remove (\S+) yourself", report) == sorted(account.leftovers())
    assert before.items() <= resources(aws).items()


def test_a_drill_that_fails_after_a_dropped_connection_is_a_failure(aws, account, run):
    account.are_long_calls_answered = False
    # The first drill passes.
    aws.fail("ec2", "CreateVolume", nth=3, count=1000, code="VolumeLimitExceeded", status=400)
    assert "The drill has failed" in run(DRILLS)
    assert [event.get("action") for event in account.events].count("drill") == 2


def test_a_missing_alert_and_lost_data_are_failures_but_a_dropped_connection_is_not(account, run):
    account.has_audits = account.are_writes_saved = account.are_long_calls_answered = False
    run(ALERT, CONFIG_MAP)
    assert not account.leftovers()


def test_ctrl_c_during_the_restore_leaves_nothing_behind(aws, account, run, monkeypatch):
    def sleep(seconds):
        if {"cluster": NAME} in account.events:
            raise KeyboardInterrupt
        account.sleep(seconds)

    aws.take_usual_time()
    account.are_long_calls_answered = False
    monkeypatch.setattr(acceptance, "sleep", sleep)
    assert "may still be down" in run()
    aws.advance(minutes=5)
    assert not account.leftovers()

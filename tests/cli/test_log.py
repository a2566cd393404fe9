"""The log of `--verbose` and of the functions: what it must have, and what it must never have."""

import base64
import json
import re

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.images import kubernetes_objects, put_on
from harness.restore_helpers import begin, refusal

NAME = "k8s.mycompany.tld"
PASSWORD = "not-a-real-one"
CREDENTIALS = {"AWS_SECRET_ACCESS_KEY": "the-secret-key", "AWS_SESSION_TOKEN": "the-session-token"}
# The harness makes access keys that begin with AKIA. shop is a namespace in the database.
PRIVATE = [*CREDENTIALS.values(), "AKIA", "Signature", "/registry/", "shop", PASSWORD]
ENCODED = base64.b64encode(PASSWORD.encode()).decode()
EVERYTHING = CREDENTIALS | {"RUST_LOG": "trace,aws_sigv4=trace", "LOG_SENSITIVE_BODIES": "true"}


@pytest.fixture
def cluster(aws):
    cluster = aws.cluster(NAME, etcd_clusters=("main",), control_plane_nodes=1)
    put_on(aws, cluster, {"main/a": kubernetes_objects("before")})
    aws.settings["STATE_STORE"] = cluster.store = cluster.write_control_files("my-kops-state")
    cluster.back_up()
    return cluster


def private_in(log):
    return [text for text in [*PRIVATE, ENCODED] if text in log]


def lines_with(text, log):
    lines = [line for line in log.splitlines() if text in line]
    assert lines, log
    return lines


def test_verbose_logs_a_restore_to_stderr(aws, cluster):
    line = f"restore {NAME} --yes --local --state {cluster.store} --verbose -o json"
    run = aws.command(*line.split(), environment=EVERYTHING)
    restore_id = json.loads(run.stdout)["restore_id"]
    for what in ("plan made", "next step", "called EC2 CreateTags status=200"):
        assert all(NAME in line and restore_id in line for line in lines_with(what, run.stderr)), run.stderr
    assert not private_in(run.stderr)


def test_only_verbose_logs_and_not_the_secrets_that_it_prints(aws, cluster):
    get = ["get", NAME, "secrets", "-n", "shop", "--secrets", "-o", "yaml"]
    quiet, verbose = (aws.command(*get, *option, environment=EVERYTHING) for option in ([], ["--verbose"]))
    assert ENCODED in verbose.stdout == quiet.stdout
    assert "backup read" in verbose.stderr and "backup read" not in quiet.stderr
    # A warning names a Secret that is encrypted.
    assert not private_in(re.sub("Warning: .*", "", verbose.stderr + quiet.stderr))


def test_the_log_in_lambda_names_the_cluster_and_the_restore(aws, cluster):
    aws.settings |= EVERYTHING | {"AWS_LAMBDA_LOG_LEVEL": "TRACE", "AWS_LAMBDA_LOG_FORMAT": "JSON"}
    begin(aws, cluster).kill()
    aws.advance(minutes=2)
    aws.invoke("restore", SCHEDULED_EVENT)
    restore_id = aws.invoke("restore", {"cluster": NAME, "action": "status"})["restore_id"]
    refusal(aws.invoke, "restore", {"cluster": NAME, "action": "status", "restore_id": "r-0"})
    refusal(aws.invoke, "restore", {"cluster": NAME, "action": PASSWORD})

    log = aws.logs("restore")
    for what, expected in [("next step", restore_id), ("backup read", restore_id), ("RestoreNotFound: ", "r-0")]:
        for line in lines_with(what, log):
            assert {"name": "about", "cluster": NAME, "restore": expected} in json.loads(line)["spans"]
    assert not private_in(log)

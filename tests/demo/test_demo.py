"""`make demo` and `make playground`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from harness.lambda_runtime import ROOT
from harness.programs import require
from harness.shell import blocks
from playground import WELCOME
from scene import wrapped


def run(script: str, typed: str = "", **variables: str) -> str:
    line = [sys.executable, ROOT / "tools/demo" / script]
    variables["PYTHONPATH"] = str(ROOT / "tests")
    done = subprocess.run(
        line, input=typed, env=os.environ | variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def test_the_demo_tells_its_story():
    story = run("demo.py")
    assert len(story.splitlines()) <= 120, story
    assert all(re.match(" +etcd-backup ", line) for line in story.splitlines() if len(line) > 80), story
    parts = [
        "create dlm-policy",
        "Volumes  9,",
        "CRITICAL.*volume_missing",
        "is done.*healthy.*main/a.*main/b.*main/c",
        "deleted +Namespace blog",
        "2 ConfigMaps .fresh",
        "No stack",
        "is done",
    ]
    assert re.search(".*".join(parts), story, re.DOTALL), story
    assert "Warning:" not in story


def test_the_playground_restores_a_cluster_and_ignores_the_real_account():
    typed = """
        set -e
        test -z "$AWS_SECRET_ACCESS_KEY$KUBECONFIG"
        test -z "$(ls -A)" && echo "The folder $PWD is empty"
        export AWS_PROFILE=my-profile AWS_ENDPOINT_URL=http://127.0.0.1:1
        lose-volumes
        etcd-backup restore k8s.mycompany.tld --yes | grep 'is done'
        kubectl get nodes || echo "kubectl: $?"
        etcd-backup list --region eu-wset-2 || true
        etcd-backup restore k8s.mycompany.tld --region eu-west-1 || true
        etcd-backup get no.such.cluster || echo "etcd-backup has failed"
    """
    printed = run("playground.py", typed, AWS_PROFILE="production", AWS_SECRET_ACCESS_KEY="real", KUBECONFIG="real")
    assert re.search(
        "is done.*has no kubectl.*kubectl: 1.*name of the Region.*is in eu-west-2.*etcd-backup has failed",
        printed,
        re.DOTALL,
    ), printed
    assert not os.path.exists(re.search("The folder (.*) is empty", printed)[1])


@pytest.mark.parametrize("has_jq", [True, False])
@pytest.mark.slow
def test_the_readmes_event_restores_in_the_playground(tmp_path, has_jq):
    """With jq, it is pasted from the README. Without, it is the line that the playground shows."""
    [invoke] = [block.strip() for block in blocks("README.md") if "aws lambda invoke" in block]
    folders = os.environ["PATH"].split(os.pathsep)
    if has_jq:
        require("jq")
    else:
        programs = {program.name: program for folder in reversed(folders) for program in Path(folder).glob("*")}
        for name in programs.keys() - {"jq", "aws"}:
            (tmp_path / name).symlink_to(programs[name])
        folders = [str(tmp_path)]
    typed = f"""
        export AWS_PROFILE=my-profile AWS_ENDPOINT_URL=http://127.0.0.1:1
        {invoke}
        deploy-stack
        {invoke}; echo "held: $?"
        shown=$(lose-volumes | grep 'aws lambda invoke')
        {invoke if has_jq else 'eval "$shown"'}; echo "restored: $?"
        etcd-backup audit | head -1
        {invoke.replace("mycompany", "mycompnay")}; echo "refused: $?"
        {invoke.replace("--payload", "--endpoint-url https://lambda.eu-west-2.amazonaws.com --payload")}
        aws ec2 describe-volumes || echo "aws: $?"
    """
    printed = " ".join(run("playground.py", typed, PATH=os.pathsep.join(folders)).split())
    parts = [
        "Function not found.*deploy-stack",
        "The restore has not begun.*held: 1",
        "is done.*etcd was healthy.*restored: 0.*OK: 1 cluster",
        "FunctionError.*Did you mean.*refused: 1",
        "unrecognized arguments: --endpoint-url",
        "has no aws.*aws: 1",
    ]
    assert re.search(".*".join(parts), printed), printed


def test_prose_is_wrapped_but_no_command():
    rest = " word" * 30
    for start in ("terraform state rm a; terraform import", "kubectl", "SPEC=$(aws", "  aws s3 cp", "etcd-backup"):
        assert wrapped(start + rest) == f"    {start}{rest}"
    assert "\n" in wrapped(f"kops writes{rest}.")


@pytest.mark.slow
def test_the_playground_tells_a_loss_soon_and_once():
    printed = run("playground.py", "set -e; deploy-stack; lose-volumes; pass-time 30m; pass-time 1h")
    assert re.search("CRITICAL.*volume_missing.*has sent no alert", printed, re.DOTALL), printed


@pytest.mark.parametrize("before", ["", "deploy-stack; pass-time 21h"], ids=["at once", "just after the daily run"])
@pytest.mark.slow
def test_the_welcome_text_leads_to_the_alert_about_a_missing_snapshot_and_to_its_end(before):
    stop, start = ("; ".join(step) for step in re.findall(r"(\S+-dlm) .*Then: (.*)", WELCOME))
    printed = run("playground.py", f"set -e; {before}\n{stop}; echo ---; {start}")
    missed, ended = printed.split("\n---\n")
    assert re.search("the stack has sent:.*CRITICAL +k8s.mycompany.tld +snapshot_missing", missed, re.DOTALL), printed
    resolved = "snapshot_missing of k8s.mycompany.tld is resolved"
    assert resolved in ended and resolved not in missed, printed


@pytest.mark.slow
def test_the_playground_accepts_each_rebuilt_cluster():
    rebuild = "rebuild-cluster; etcd-backup audit; etcd-backup accept k8s.mycompany.tld -y; etcd-backup audit"
    printed = run("playground.py", f"deploy-stack; {rebuild}; {rebuild}; pass-time 1h; etcd-backup audit")
    _, *rebuilds = printed.split("is a new, empty cluster")
    story = "CRITICAL.*another Kubernetes.*Accepted the new data.*\nOK: "
    assert [bool(re.search(story, one, re.DOTALL)) for one in rebuilds] == [True, True], printed


@pytest.mark.slow
def test_the_playground_shows_the_replica():
    typed = "set -e; deploy-stack; add-replica; pass-time 3h; etcd-backup audit; stop-replica; pass-time 3h"
    printed = run("playground.py", typed)
    assert re.search("REPLICA.*deleted the replication rule.*replica_stale", printed, re.DOTALL), printed
    assert "replica_" not in printed.partition("deleted the replication rule")[0]


@pytest.mark.slow
def test_the_history_of_the_playground_has_no_gap_after_a_restore_or_with_a_stack():
    look = "delete-namespace; etcd-backup backup k8s.mycompany.tld; etcd-backup history k8s.mycompany.tld"
    printed = run(
        "playground.py",
        f"set -e; lose-volumes; etcd-backup restore k8s.mycompany.tld --yes &> /dev/null; {look}; deploy-stack; {look}",
    )
    assert printed.count("deleted  Namespace blog") == 2 and "Warning" not in printed, printed

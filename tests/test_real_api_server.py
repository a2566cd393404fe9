"""Pastes the commands that `undelete` prints into a shell that talks to a real API server. This needs `etcd`,
`kube-apiserver` and `kubectl` on the PATH. No controllers run, so the tests do their part.
"""

import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from function import ROOT
from images import put_on, volume_with
from test_real_etcd import Member, free_port

MISSING = [program for program in ("etcd", "kube-apiserver", "kubectl") if not shutil.which(program)]
pytestmark = pytest.mark.skipif(bool(MISSING), reason=f"not installed: {', '.join(MISSING)}")

DISK = {"accessModes": ["ReadWriteOnce"], "storageClassName": "manual"}


class Kubernetes:
    """etcd, an API server and `kubectl proxy`. All tests share them, so each uses names of its own."""

    def __init__(self, home: Path, at_end: ExitStack) -> None:
        self.home, self._at_end = home, at_end
        self._environment = {"PATH": os.environ["PATH"], "HOME": str(home)}
        self._etcd = Member("etcd-a", home / "etcd", free_port())
        at_end.callback(self._etcd.stop)
        self._etcd.revision()
        port = free_port()
        (home / "tokens.csv").write_text("secret,admin,admin,system:masters\n")
        self._server = self._start(
            f"""kube-apiserver --etcd-servers=http://127.0.0.1:{self._etcd.port} --bind-address=127.0.0.1 --secure-port={port}
            --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=. --token-auth-file=tokens.csv
            --service-account-issuer=test --service-account-key-file=apiserver.key --service-account-signing-key-file=apiserver.key
            --disable-admission-plugins=ServiceAccount,StorageObjectInUseProtection"""
        )
        self.run(f"""kubectl config set-cluster test --server=https://127.0.0.1:{port} --insecure-skip-tls-verify
            kubectl config set-credentials test --token=secret
            kubectl config set-context test --cluster=test --user=test && kubectl config use-context test""")
        self.wait_for("kubectl get --raw /readyz && kubectl get namespace kube-system")
        self._proxy = self._start("kubectl proxy --port=0", stdout=subprocess.PIPE, text=True).stdout.readline().split()[-1]

    def _start(self, command: str, **options: Any) -> subprocess.Popen:
        process = self._at_end.enter_context(subprocess.Popen(command.split(), cwd=self.home, env=self._environment, **options))
        self._at_end.callback(process.kill)
        return process

    def _bash(self, script: str, typed: str = "") -> subprocess.CompletedProcess:
        return subprocess.run(["bash", "-c", script], cwd=self.home, env=self._environment, input=typed, capture_output=True, text=True)

    def run(self, script: str, typed: str = "", status: int = 0) -> str:
        run = self._bash(script, typed)
        assert run.returncode == status, run.stdout + run.stderr
        return run.stdout + run.stderr

    def wait_for(self, script: str) -> None:
        give_up_at = time.monotonic() + 300
        while (run := self._bash(script)).returncode:
            assert self._server.poll() is None and time.monotonic() < give_up_at, run.stderr
            time.sleep(0.5)

    def apply(self, *objects: dict[str, Any]) -> None:
        self.run("kubectl apply --server-side --validate=false -f -", "\n".join(map(json.dumps, objects)))

    def get(self, what: str, path: str) -> str:
        return self.run(f"kubectl get {what} -o 'jsonpath={path}'")

    def install(self, kind: str, **is_served: bool) -> None:
        """Defines custom resources, which are stored in the last of the versions."""
        plural, schema = f"{kind.lower()}s", {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        stored = list(is_served)[-1]
        versions = [{"name": name, "served": served, "storage": name == stored, "schema": schema} for name, served in is_served.items()]
        spec = {"group": "example.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
        self.apply(new("apiextensions.k8s.io/v1 CustomResourceDefinition", f"{plural}.example.com", spec=spec))
        self.wait_for(f"kubectl get --raw /apis/example.com/{stored}/{plural} && kubectl api-resources | grep -w {plural}")

    def back_up(self, aws: Any, directory: Path) -> None:
        self._aws, self._cluster = aws, aws.cluster(etcd_clusters=("main",), masters=1)
        with self._etcd.paused():
            put_on(aws, self._cluster, {"main/a": volume_with(self.home / "etcd", directory)})
        shutil.rmtree(directory / "files")  # etcd's logs take 128 MB
        self._cluster.back_up()

    def delete_namespace(self, name: str, kinds: str) -> None:
        self.run(f"""kubectl delete namespace {name} --wait=false && kubectl -n {name} delete {kinds} --all &&
            kubectl get namespace {name} -o json | jq '.spec = {{}}' | kubectl replace --raw /api/v1/namespaces/{name}/finalize -f -""")
        self.wait_for(f"! kubectl get namespace {name}")

    def undelete(self, **event: Any) -> Any:
        self._answer = self._aws.invoke("undelete", {"cluster": self._cluster.name, **event})
        (self.home / "answer.json").write_text(json.dumps(self._answer))
        return self._answer

    def paste(self, words: str, line: int = 1, status: int = 0) -> str:
        """Runs a line below these words in the text of the last answer."""
        text = self._answer["text"].replace("127.0.0.1:8001", self._proxy)
        [define] = re.findall(r"^send\(\) \{\n.*?^\}$", text, re.DOTALL | re.MULTILINE)
        return self.run(f"{define}\n{text[text.index(words):].splitlines()[line]}", status=status)


@pytest.fixture(scope="module")
def k8s(tmp_path_factory) -> Iterator[Kubernetes]:
    with ExitStack() as at_end:
        yield Kubernetes(tmp_path_factory.mktemp("kubernetes"), at_end)


def new(version_and_kind: str, name: str, namespace: str = "", **fields: Any) -> dict[str, Any]:
    version, kind = version_and_kind.split()
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": namespace}, **fields}


def volume(name: str, policy: str, **more: Any) -> dict[str, Any]:
    spec = {"capacity": {"storage": "1Gi"}, "csi": {"driver": "ebs.csi.aws.com", "volumeHandle": "vol-0a"}, **DISK, **more}
    return new("v1 PersistentVolume", name, spec={"persistentVolumeReclaimPolicy": policy, **spec})


def test_the_objects_of_a_deleted_namespace_come_back(aws, k8s, tmp_path):
    """Somebody has debugged the pod. The API server refuses new pods that have such an ephemeral container."""
    k8s.run("""set -e; kubectl create namespace shop
        kubectl -n shop create configmap settings --from-literal=colour=blue
        kubectl -n shop create secret generic database --from-literal=password=1234
        kubectl -n shop create deployment web --image=nginx
        kubectl -n shop create service clusterip web --tcp=80
        kubectl -n shop run bare --image=nginx
        kubectl -n shop debug bare --image=busybox --container=debugger --profile=general""")
    assert k8s.get("-n shop pod bare", "{.spec.ephemeralContainers[*].name}") == "debugger"
    contents = ("-n shop configmap,secret,deployment,service", "{.items[*].data} {.items[*].spec}")
    before = k8s.get(*contents)
    k8s.back_up(aws, tmp_path)
    k8s.delete_namespace("shop", "configmap,secret,deployment,service,pod")

    k8s.undelete(namespace="shop", secrets=True)
    assert "# 201 Namespace shop" in k8s.paste("Create the namespace first")
    k8s.paste("Review the objects")
    assert "colour: blue" in (k8s.home / "review.yaml").read_text()
    created = ["ConfigMap settings", "Secret database", "Service web", "Deployment web", "Pod bare"]
    assert k8s.paste("Create them").splitlines() == [f"# 201 {object}" for object in created]
    assert k8s.get(*contents) == before


def test_overwritten_objects_are_compared_and_replaced(aws, k8s, tmp_path):
    def paint(colour: str) -> None:
        data = {"data": {"colour": colour}}
        k8s.apply(new("v1 ConfigMap", "door", "house", **data), new("example.com/v1 Gadget", "door", "house", **data))

    k8s.install("Gadget", v1=True)
    k8s.apply(new("v1 Namespace", "house"))
    paint("blue")
    k8s.back_up(aws, tmp_path)
    paint("red")

    k8s.undelete(namespace="house", names=["door"])
    assert re.findall(r"^# \d+", k8s.paste("Create them"), re.MULTILINE) == ["# 409"] * 2
    assert k8s.paste("Compare and replace", status=1).count("\n-  colour: red\n+  colour: blue\n") == 2
    assert k8s.get("-n house configmap,gadget", "{.items[*].data.colour}") == "red red"
    k8s.paste("Compare and replace", line=2)
    assert k8s.get("-n house configmap,gadget", "{.items[*].data.colour}") == "blue blue"


def test_the_objects_of_a_deleted_definition_come_back_in_all_namespaces(aws, k8s, tmp_path):
    k8s.install("Widget", v1=True)
    for name in ("east", "west"):
        k8s.apply(new("v1 Namespace", name), new("example.com/v1 Widget", "sign", name, spec={"text": name}))
    k8s.back_up(aws, tmp_path)
    k8s.run("kubectl delete crd widgets.example.com")
    k8s.install("Widget", v1=True)

    k8s.undelete(kinds=["Widget"])
    assert k8s.paste("Create them") == "# 201 Widget sign\n" * 2
    assert k8s.get("widgets -A", "{.items[*].metadata.namespace}: {.items[*].spec.text}") == "east west: east west"


def test_objects_without_a_namespace_do_no_harm(aws, k8s, tmp_path):
    """Nothing runs behind the webhook, so it refuses all StorageClasses."""
    rule = {"apiGroups": ["storage.k8s.io"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["storageclasses"]}
    hook = {"name": "guard.example.com", "clientConfig": {"url": "https://127.0.0.1:1"}, "rules": [rule]}
    hook |= {"sideEffects": "None", "admissionReviewVersions": ["v1"]}
    k8s.apply(volume("gone", "Delete"), volume("kept", "Retain"), new("storage.k8s.io/v1 StorageClass", "fast", provisioner="ebs"))
    k8s.apply(new("admissionregistration.k8s.io/v1 MutatingWebhookConfiguration", "guard", webhooks=[hook]))
    k8s.back_up(aws, tmp_path)
    k8s.run("kubectl delete pv/gone pv/kept storageclass/fast mutatingwebhookconfiguration/guard")

    answer = k8s.undelete(namespace="")
    assert {"kind": "PersistentVolume", "name": "gone", "reason": "if it was deleted, so was its disk"} in answer["left_out"]
    assert answer["objects"][-1]["name"] == "guard"
    # The objects of the other tests still exist.
    results = re.findall(r"^# (?!409)(.*)", k8s.paste("Create them"), re.MULTILINE)
    assert results == ["201 PersistentVolume kept", "201 StorageClass fast"]
    assert k8s.paste("Create the webhooks") == "# 201 MutatingWebhookConfiguration guard\n"


def test_an_object_in_a_version_that_is_no_longer_served_is_left_out(aws, k8s, tmp_path):
    k8s.install("Report", v1=True)
    k8s.apply(new("v1 Namespace", "office"), new("example.com/v1 Report", "old", "office"))
    k8s.install("Report", v1=False, v2=True)
    k8s.apply(new("example.com/v2 Report", "recent", "office"))
    k8s.back_up(aws, tmp_path)
    k8s.run("kubectl -n office delete reports.v2.example.com old recent")

    reason = "stored in example.com/v1, which its definition no longer serves"
    assert k8s.undelete(namespace="office")["left_out"] == [{"kind": "Report", "name": "old", "reason": reason}]
    assert k8s.paste("Create them") == "# 201 Report recent\n"


def test_the_commands_for_a_claim_and_its_volume(aws, k8s, tmp_path):
    [annotate] = re.findall(r"^kubectl .* annotate pvc .*$", (ROOT / "docs/undelete.md").read_text(), re.MULTILINE)
    claim = new("v1 PersistentVolumeClaim", "my-claim", "bank", spec={"volumeName": "data", "resources": {"requests": {"storage": "1Gi"}}, **DISK})
    claim["metadata"]["annotations"] = {"pv.kubernetes.io/bind-completed": "yes"}
    k8s.apply(new("v1 Namespace", "bank"), claim)
    reference = {"namespace": "bank", "name": "my-claim", "uid": "of-the-old-claim", "resourceVersion": "1"}
    k8s.apply(volume("data", "Retain", claimRef=reference))
    set_phase = """kubectl patch pv data --subresource=status -p '{"status":{"phase":"%s"}}'"""
    k8s.run(set_phase % "Bound")
    k8s.back_up(aws, tmp_path)

    k8s.run(annotate.replace("shop", "bank"))
    assert "bind-completed" not in k8s.get("-n bank pvc my-claim", "{.metadata.annotations}")

    k8s.undelete(namespace="bank")
    k8s.paste("Give the claims their volumes back", status=1)  # The volume is still in use.
    k8s.run(f"kubectl -n bank delete pvc my-claim && {set_phase % 'Released'}")
    assert k8s.paste("Create them") == "# 201 PersistentVolumeClaim my-claim\n"
    k8s.paste("Give the claims their volumes back")
    assert json.loads(k8s.get("pv data", "{.spec.claimRef}")) == {"namespace": "bank", "name": "my-claim"}

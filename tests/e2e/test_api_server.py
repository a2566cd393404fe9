"""Compares `get` with kubectl, and runs the lines that `undelete` prints, with a real control plane of Kubernetes. This
needs the programs in PROGRAMS on the PATH.
"""

import base64
import json
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from harness.kubernetes import ApiServer
from harness.lambda_runtime import ROOT
from harness.programs import require
from harness.recording import snapshot_now, volume_of
from harness.shell import blocks, section

pytestmark = pytest.mark.slow

PROGRAMS = ("etcd", "etcdctl", "kube-apiserver", "kube-controller-manager", "kubectl")

DISK = {"accessModes": ["ReadWriteOnce"], "storageClassName": "manual"}
# Strings that YAML 1.1 or 1.2 reads as something else, unless they are quoted or escaped.
TRICKY = [
    "on",
    "No",
    "y",
    "~",
    "null",
    "",
    "0755",
    "0o17",
    "0x1F",
    "1e3",
    "1_000",
    "12:30:45",
    ".inf",
    "2026-11-22",
    "=",
    "<<",
]
TRICKY += [
    " a",
    "a ",
    "a: b",
    "a #b",
    "- a",
    "*a",
    "&a",
    "!a",
    "%a",
    "@a",
    "`a",
    "{a}",
    "[a]",
    "'",
    '"',
    "\\",
    "|",
    "---",
    "...",
]
TRICKY += [
    "a\n",
    "a\n\n",
    "\na",
    " a\nb",
    "a\r\nb",
    "a \nb",
    "a\n---\nb",
    "\ta",
    "\x1b[2J",
    "\0",
    "\x7f",
    "\x85",
    "\u2028",
    "\ufeff",
    "é🙂",
]


class Kubernetes(ApiServer):
    """etcd, an API server and its controllers. All tests share them, so each uses names of its own."""

    def __init__(self, home: Path, at_end: ExitStack) -> None:
        super().__init__(home, at_end)
        self._start(
            """kube-controller-manager --kubeconfig=.kube/config --leader-elect=false --secure-port=0 --root-ca-file=apiserver.crt
            --service-account-private-key-file=apiserver.key --pvclaimbinder-sync-period=1s --kube-api-qps=500 --kube-api-burst=500"""
        )
        self.wait_for("kubectl get serviceaccount default")

    def wait_until(self, what: str, path: str, value: str) -> None:
        self.wait_for(f"""[ "$(kubectl get {what} -o 'jsonpath={path}')" = '{value}' ]""")

    def apply(self, *objects: dict[str, Any], verb: str = "apply --server-side") -> None:
        self.run(f"kubectl {verb} --validate=false -f -", "\n".join(map(json.dumps, objects)))

    def get(self, what: str, path: str) -> str:
        return self.run(f"kubectl get {what} -o 'jsonpath={path}'").stdout

    def json(self, command: str) -> Any:
        return json.loads(self.run(f"{command} -o json").stdout)

    def install(self, kind: str, **is_served: bool) -> None:
        """Defines custom resources, which are stored in the last of the versions."""
        plural, schema = (
            f"{kind.lower()}s",
            {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
        )
        stored = list(is_served)[-1]
        common = {"schema": schema, "subresources": {"status": {}}}
        common["additionalPrinterColumns"] = [{"name": "Text", "type": "string", "jsonPath": ".spec.text"}]
        versions = [
            {"name": name, "served": served, "storage": name == stored, **common} for name, served in is_served.items()
        ]
        spec = {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": versions,
        }
        self.apply(new("apiextensions.k8s.io/v1 CustomResourceDefinition", f"{plural}.example.com", spec=spec))
        self.wait_for(
            f"kubectl get --raw /apis/example.com/{stored}/{plural} && kubectl api-resources | grep -w {plural}"
        )

    def back_up(self) -> None:
        self._source = "./backup.db"
        self.run(f"etcdctl --endpoints=127.0.0.1:{self.etcd.port} snapshot save {self._source}")

    def back_up_in(self, aws: Any, cluster: Any, directory: Path) -> None:
        """Takes a snapshot of a volume instead."""
        aws.clock.move_to(datetime.now(UTC).replace(tzinfo=None))
        snapshot_now(aws, cluster, "main/a", volume_of(self.etcd, directory))
        self._source, self._environment = cluster.name, aws.environment_of("person") | self._environment

    def undelete(self, arguments: str) -> str:
        """Returns what the command says on standard error."""
        self._said = self.run(f"etcd-backup undelete {self._source} {arguments}").stderr
        return self._said

    def lines(self, pattern: str) -> list[str]:
        """The commands with this pattern that the last `undelete` has printed."""
        lines = [
            line
            for line in self._said.splitlines()
            if re.match(r" *(etcd-backup|kubectl) ", line) and re.search(pattern, line)
        ]
        assert lines, self._said
        return lines

    def paste(self, pattern: str, status: int = 0) -> str:
        return self.run("\n".join(self.lines(pattern)), status=status).stdout

    def create(self, arguments: str, status: int = 0) -> list[str]:
        """Returns the objects that were created. kubectl may only refuse those that exist."""
        run = self.run(
            f"etcd-backup undelete {self._source} {arguments} 2> /dev/null | kubectl create -o name -f -", status=status
        )
        assert not [
            line
            for line in run.stderr.splitlines()
            if not re.match(r"Warning: |Error from server \(AlreadyExists\)", line)
        ]
        return [re.sub(r"\.[^/]*/", "/", line) for line in run.stdout.split()]


@pytest.fixture(scope="module")
def k8s(tmp_path_factory) -> Iterator[Kubernetes]:
    require(*PROGRAMS)
    with ExitStack() as at_end:
        yield Kubernetes(tmp_path_factory.mktemp("kubernetes"), at_end)


def new(version_and_kind: str, name: str, namespace: str = "", **fields: Any) -> dict[str, Any]:
    version, kind = version_and_kind.split()
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": namespace}, **fields}


def volume(name: str, policy: str, **more: Any) -> dict[str, Any]:
    spec = {
        "capacity": {"storage": "1Gi"},
        "csi": {"driver": "ebs.csi.aws.com", "volumeHandle": "vol-0a"},
        **DISK,
        **more,
    }
    return new("v1 PersistentVolume", name, spec={"persistentVolumeReclaimPolicy": policy, **spec})


def claim(name: str, namespace: str, **more: Any) -> dict[str, Any]:
    return new(
        "v1 PersistentVolumeClaim",
        name,
        namespace,
        spec={"resources": {"requests": {"storage": "1Gi"}}, **DISK, **more},
    )


def application(namespace: str) -> list[dict[str, Any]]:
    """A namespace with objects of the usual kinds.

    The pod needs its ServiceAccount, and a quota refuses objects while it is new.
    """
    container = {
        "name": "web",
        "image": "nginx",
        "args": TRICKY,
        "resources": {"limits": {"cpu": "500m", "memory": "1Gi"}},
    }
    container |= {
        "readinessProbe": {"httpGet": {"port": "http"}},
        "securityContext": {"runAsUser": 0, "privileged": False},
    }
    pod = {"serviceAccountName": "web", "containers": [container]}

    def pods(app: str, **more: Any) -> dict[str, Any]:
        return {
            "selector": {"matchLabels": {"app": app}},
            "template": {"metadata": {"labels": {"app": app}}, "spec": pod},
            **more,
        }

    job = {"template": {"spec": {**pod, "restartPolicy": "Never"}}}
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "web"}
    strings = {f"s{number}": text for number, text in enumerate(TRICKY)} | {
        "on": "a",
        "0755": "b",
        "1e3": "c",
        "null": "d",
    }
    kinds = {
        "v1 ServiceAccount": {"automountServiceAccountToken": False},
        "v1 ConfigMap": {"data": strings, "binaryData": {"bytes": base64.b64encode(bytes(range(256))).decode()}},
        "v1 Secret": {"stringData": {"password": "1234", "empty": ""}},
        "v1 Service": {
            "spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}
        },
        "v1 LimitRange": {"spec": {"limits": [{"type": "Container", "max": {"cpu": "2"}}]}},
        "v1 Pod": {"spec": pod},
        "v1 PodTemplate": {"template": {"spec": pod}},
        "v1 ReplicationController": {"spec": {**pods("old", replicas=0), "selector": {"app": "old"}}},
        "apps/v1 Deployment": {
            "spec": pods("web", replicas=1, strategy={"rollingUpdate": {"maxSurge": "50%", "maxUnavailable": 0}})
        },
        "apps/v1 StatefulSet": {"spec": pods("queue", replicas=0)},
        "apps/v1 DaemonSet": {"spec": pods("agent")},
        "batch/v1 Job": {"spec": job},
        "batch/v1 CronJob": {"spec": {"schedule": "0 3 * * *", "suspend": True, "jobTemplate": {"spec": job}}},
        "autoscaling/v2 HorizontalPodAutoscaler": {
            "spec": {"maxReplicas": 3, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}
        },
        "policy/v1 PodDisruptionBudget": {"spec": {"minAvailable": 0, "selector": {}}},
        "networking.k8s.io/v1 Ingress": {
            "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
        },
        "networking.k8s.io/v1 NetworkPolicy": {"spec": {"podSelector": {}, "ingress": [{}]}},
        "rbac.authorization.k8s.io/v1 Role": {"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["*"]}]},
        "rbac.authorization.k8s.io/v1 RoleBinding": {
            "roleRef": role,
            "subjects": [{"kind": "ServiceAccount", "name": "web"}],
        },
        "example.com/v1 Gadget": {
            "spec": {"strings": strings, "numbers": [0, -1, 2**53 + 1, 0.5, 1e-7], "empty": [{}, [], None]}
        },
    }
    quota = new(
        "v1 ResourceQuota",
        "web",
        namespace,
        spec={"hard": {"pods": "50", "services": "5", "count/deployments.apps": "5"}},
    )
    objects = [new(kind, "web", namespace, **fields) for kind, fields in kinds.items()]
    return [new("v1 Namespace", namespace), *objects, claim("web", namespace, storageClassName="none"), quota]


def test_get_shows_objects_as_kubectl_does(k8s):
    k8s.install("Gadget", v1=True)
    hook = {
        "name": "a.example.com",
        "clientConfig": {"url": "https://127.0.0.1:1"},
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }
    k8s.apply(
        *application("zoo"),
        volume("zoo", "Retain", storageClassName="zoo"),
        new("v1 Node", "zoo", spec={"providerID": "aws:///eu-west-2a/i-0a", "unschedulable": True}),
        new("coordination.k8s.io/v1 Lease", "zoo", "zoo", spec={"renewTime": "2026-11-22T07:30:00.120000Z"}),
        new("scheduling.k8s.io/v1 PriorityClass", "zoo", value=-5),
        new("storage.k8s.io/v1 StorageClass", "zoo", provisioner="ebs", parameters={"encrypted": "true"}),
        new("storage.k8s.io/v1 CSIDriver", "zoo", spec={"attachRequired": False}),
        new("admissionregistration.k8s.io/v1 ValidatingWebhookConfiguration", "zoo", webhooks=[hook]),
        verb="create",  # `apply` refuses control codes
    )
    k8s.wait_for(
        "kubectl -n zoo get replicasets,endpointslices,controllerrevisions,events -o name | cut -d/ -f1 | uniq | wc -l | grep 4"
    )
    resources = set(k8s.run("kubectl api-resources --verbs=watch -o name").stdout.split()) - {"events.events.k8s.io"}

    def everything() -> list[dict[str, Any]]:
        return k8s.json(f"kubectl get -A {','.join(resources)}")["items"]

    # Controllers are at work, so only the objects count that are the same before and after the backup.
    before = everything()
    k8s.back_up()
    shown = [object for object in everything() if object in before]
    kinds = {object["kind"]: object for object in shown}
    assert len(kinds) >= 25 and {"CustomResourceDefinition", "Gadget", "Secret", "ConfigMap"} <= set(kinds)

    def identity(object: dict[str, Any]) -> tuple[str, str, str]:
        return object["kind"], object["metadata"].get("namespace", ""), object["metadata"]["name"]

    got = {
        identity(object): object
        for object in k8s.json(f"etcd-backup get ./backup.db {','.join(kinds)} --secrets")["items"]
    }
    assert not [(object, got[identity(object)]) for object in shown if got[identity(object)] != object]
    for object in kinds.values():
        kind, namespace, name = identity(object)
        assert (
            k8s.json(f"etcd-backup get ./backup.db {kind} {name} {namespace and '-n'} {namespace} --secrets") == object
        )

    as_yaml = (
        "etcd-backup get ./backup.db {} web -n zoo -o yaml | kubectl create --dry-run=client --validate=false -f -"
    )
    for kind in ("ConfigMap", "Gadget"):
        assert k8s.json(as_yaml.format(kind)) == got[kind, "zoo", "web"]
    k8s.run("kubectl delete node/zoo validatingwebhookconfiguration/zoo")


def test_the_objects_of_a_deleted_namespace_come_back(k8s):
    """Somebody has debugged the pod. The API server refuses new pods that have such an ephemeral container."""
    k8s.install("Gadget", v1=True)
    objects = application("shop")
    k8s.apply(*objects, verb="create")
    k8s.run("kubectl -n shop debug web --image=busybox --container=debugger --profile=general")
    assert k8s.get("-n shop pod web", "{.spec.ephemeralContainers[*].name}") == "debugger"
    k8s.wait_for(
        "kubectl -n shop get pods -l app=web -o name | grep . && kubectl -n shop get configmap kube-root-ca.crt"
    )
    names = [f"{object['kind'].lower()}/web" for object in objects[1:]]

    def contents() -> dict[str, Any]:
        items = k8s.json(f"kubectl -n shop get {' '.join(names)}")["items"]
        found = {object["kind"]: {**object, "metadata": None, "status": None} for object in items}
        found["Pod"]["spec"].pop("ephemeralContainers", None)
        # A Job finds its pods by its uid.
        del found["Job"]["spec"]["selector"], found["Job"]["spec"]["template"]["metadata"]
        return found

    before = contents()
    k8s.back_up()
    # The controller of namespaces pauses for seconds if pods or claims are slow to go.
    k8s.run("kubectl -n shop delete deployment,job,pod,pvc web && kubectl delete namespace shop")

    created = k8s.create("-n shop --secrets")
    assert created[0] == "namespace/shop" and sorted(created[1:]) == sorted(names)
    assert contents() == before
    k8s.wait_for("kubectl -n shop get pods -l app=web -o name | grep .")

    k8s.run("kubectl -n shop set image deployment/web web=httpd && kubectl -n shop set selector service/web app=other")
    k8s.undelete("deploy,svc,secret,pvc web -n shop --secrets")
    # kubectl gets a conflict if a controller writes the status at the same moment.
    k8s.wait_for("\n".join(k8s.lines("kubectl replace")))
    assert contents() == before


def test_overwritten_objects_are_compared_and_replaced(k8s):
    def paint(colour: str) -> None:
        data = {"data": {"colour": colour}}
        k8s.apply(new("v1 ConfigMap", "door", "house", **data), new("example.com/v1 Gadget", "door", "house", **data))

    k8s.install("Gadget", v1=True)
    k8s.apply(new("v1 Namespace", "house"))
    paint("blue")
    k8s.back_up()
    paint("red")

    assert k8s.create("configmap,gadget door -n house", status=1) == []
    k8s.undelete("configmap,gadget door -n house")
    assert k8s.paste("kubectl diff", status=1).count("\n-  colour: red\n+  colour: blue\n") == 2
    assert k8s.get("-n house configmap/door gadget/door", "{.items[*].data.colour}") == "red red"
    k8s.paste("kubectl replace")
    assert k8s.get("-n house configmap/door gadget/door", "{.items[*].data.colour}") == "blue blue"


def test_the_runbook_brings_back_an_overwritten_deployment_webhook_and_job(aws, k8s, tmp_path):
    page = "docs/runbooks/undo-a-deletion.md"
    [example] = re.findall("overwritten .*no `--since`: `(.*?)`", section(page, "Other kinds of mistakes"))
    [save], [create] = blocks(page, "3. Save the deleted objects"), blocks(page, "4. Create them again")
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    hook = {"name": "a.example.com", "clientConfig": {"url": "https://a.example.com"}, "sideEffects": "None"}
    hook |= {"admissionReviewVersions": ["v1"], "timeoutSeconds": 3}
    k8s.apply(new("admissionregistration.k8s.io/v1 ValidatingWebhookConfiguration", "guard", webhooks=[hook]))
    k8s.run("""kubectl create namespace mall
        kubectl -n mall create deployment web --image=nginx
        kubectl -n mall create job report --image=busybox""")
    names = ["deployment/web -n mall", "validatingwebhookconfiguration/guard", "job/report -n mall"]
    fields = "{.spec.template.spec.containers[0].image}{.webhooks[0].timeoutSeconds}{.spec.activeDeadlineSeconds}"
    before = [k8s.get(name, fields) for name in names]
    k8s.back_up_in(aws, cluster, tmp_path)
    # `history` has whole seconds.
    time.sleep(2)
    k8s.run("""kubectl -n mall set image deployment/web nginx=httpd
        kubectl patch validatingwebhookconfiguration guard -p '{"webhooks":[{"name":"a.example.com","timeoutSeconds":9}]}'
        kubectl -n mall patch job report -p '{"spec":{"activeDeadlineSeconds":9000}}'""")
    k8s.back_up_in(aws, cluster, tmp_path)

    for name in names:
        history = k8s.run(f"etcd-backup history {cluster.name} {name}").stdout
        at = re.findall(r"^(\S+ \S+)  changed .* by kubectl-(?:set|patch)", history, re.MULTILINE)[0]
        arguments = re.sub("'.*'", f"'{at}'", example).replace("deployment/web -n shop", name)
        k8s.undelete(save.partition(cluster.name)[2].replace("-n blog", arguments))
        if "job" in name:
            k8s.paste("kubectl replace", status=1)
            k8s.run(f"kubectl delete {name}\n{create}")
        else:
            assert "\n+" in k8s.paste("kubectl diff", status=1)
            k8s.paste("kubectl replace")
    assert [k8s.get(name, fields) for name in names] == before


def test_a_deleted_definition_comes_back_with_its_objects_in_all_namespaces(k8s):
    k8s.install("Widget", v1=True)
    for name in ("east", "west"):
        k8s.apply(new("v1 Namespace", name), new("example.com/v1 Widget", "sign", name, spec={"text": name}))
    definition = k8s.get("crd widgets.example.com", "{.spec}")
    k8s.back_up()
    signs = ("widgets -A", "{.items[*].metadata.namespace}: {.items[*].spec.text}")

    k8s.run("kubectl delete crd widgets.example.com")
    assert k8s.create("crd/widgets.example.com") == ["customresourcedefinition/widgets.example.com"]
    k8s.undelete("crd/widgets.example.com")
    k8s.paste("kubectl (create|wait)")
    assert k8s.get("crd widgets.example.com", "{.spec}") == definition
    assert k8s.get(*signs) == "east west: east west"

    # Somebody only knows that the objects are missing.
    k8s.run("kubectl delete crd widgets.example.com")
    k8s.undelete("widgets")
    k8s.paste("kubectl (create|wait)")
    assert k8s.get(*signs) == "east west: east west"

    # Somebody has installed the definition from its source.
    k8s.run("kubectl delete crd widgets.example.com")
    k8s.install("Widget", v1=True)
    assert k8s.create("Widget") == ["widget/sign"] * 2
    assert k8s.get(*signs) == "east west: east west"


def test_objects_without_a_namespace_do_no_harm(k8s):
    """Nothing runs behind the webhook, so it refuses all StorageClasses."""
    rule = {
        "apiGroups": ["storage.k8s.io"],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["storageclasses"],
    }
    hook = {"name": "guard.example.com", "clientConfig": {"url": "https://127.0.0.1:1"}, "rules": [rule]}
    hook |= {"sideEffects": "None", "admissionReviewVersions": ["v1"]}
    k8s.apply(
        volume("gone", "Delete"),
        volume("kept", "Retain"),
        new("storage.k8s.io/v1 StorageClass", "fast", provisioner="ebs"),
    )
    k8s.apply(new("storage.k8s.io/v1 StorageClass", "slow", provisioner="ebs"))
    k8s.apply(new("admissionregistration.k8s.io/v1 MutatingWebhookConfiguration", "guard", webhooks=[hook]))
    k8s.back_up()
    k8s.run("kubectl delete pv/gone pv/kept storageclass/fast mutatingwebhookconfiguration/guard")

    asked = "mutatingwebhookconfigurations,pv,storageclasses,nodes,clusterroles,priorityclasses,apiservices,flowschemas"
    assert re.search(r"gone.*if it was deleted, so was its disk", k8s.undelete(asked))
    created = k8s.create(asked, status=1)  # The StorageClass `slow` still exists.
    assert sorted(created[:-1]) == ["persistentvolume/kept", "storageclass/fast"]
    assert created[-1] == "mutatingwebhookconfiguration/guard"
    k8s.run("kubectl delete mutatingwebhookconfiguration/guard")


def test_an_object_in_a_version_that_is_no_longer_served_is_left_out(k8s):
    k8s.install("Report", v1=True)
    k8s.apply(new("v1 Namespace", "office"), new("example.com/v1 Report", "old", "office"))
    k8s.install("Report", v1=False, v2=True)
    k8s.apply(new("example.com/v2 Report", "recent", "office"))
    k8s.back_up()
    k8s.run("kubectl -n office delete reports.v2.example.com old recent")

    assert re.search(r"old.*stored in example.com/v1, which its definition no longer serves", k8s.undelete("-n office"))
    assert k8s.create("-n office", status=1) == ["report/recent"]  # The namespace still exists.


def test_the_commands_for_a_claim_and_its_volume(k8s):
    page = (ROOT / "docs/runbooks/undo-a-deletion.md").read_text()
    [annotate] = re.findall(r"^kubectl .* annotate pvc .*$", page, re.MULTILINE)
    phase = ("-n bank pvc my-claim", "{.status.phase}")
    k8s.apply(new("v1 Namespace", "bank"), volume("data", "Retain"), claim("my-claim", "bank", volumeName="data"))
    k8s.wait_until(*phase, "Bound")
    k8s.back_up()

    k8s.undelete("pvc -n bank")
    k8s.paste("kubectl patch", status=1)  # The volume is still in use.
    k8s.run("kubectl -n bank delete pvc my-claim")
    k8s.wait_until("pv data", "{.status.phase}", "Released")
    assert k8s.create("pvc -n bank") == ["persistentvolumeclaim/my-claim"]
    k8s.paste("kubectl patch")
    k8s.wait_until(*phase, "Bound")

    # Now only the volume is deleted.
    k8s.run("""kubectl delete pv data --wait=false; kubectl patch pv data -p '{"metadata":{"finalizers":null}}'""")
    k8s.wait_until(*phase, "Lost")
    assert k8s.create("pv data") == ["persistentvolume/data"]
    k8s.run(annotate.replace("shop", "bank"))
    k8s.wait_until(*phase, "Bound")
    assert k8s.get("pv data", "{.spec.claimRef.uid}") == k8s.get("-n bank pvc my-claim", "{.metadata.uid}")


def test_the_disk_of_a_claim_that_a_pod_still_uses_is_saved(k8s):
    spec = {
        "nodeName": "node",
        "containers": [{"name": "app", "image": "nginx"}],
        "automountServiceAccountToken": False,
    }
    spec["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": "used"}}]
    k8s.apply(new("v1 Namespace", "mill"), volume("used", "Delete"), claim("used", "mill", volumeName="used"))
    k8s.wait_for("kubectl -n mill get serviceaccount default")
    k8s.wait_until("-n mill pvc used", "{.status.phase}", "Bound")
    k8s.apply(new("v1 Pod", "app", "mill", spec=spec))
    k8s.run("kubectl -n mill delete pvc used --wait=false")
    k8s.back_up()

    # On a busy machine, lines of progress come first.
    assert re.match(r"(Reading .*\n)*These claims are being deleted, but were still bound", k8s.undelete("pvc -n mill"))
    k8s.paste("kubectl patch")
    assert k8s.get("pv used", "{.spec.persistentVolumeReclaimPolicy}") == "Retain"
    k8s.run("kubectl -n mill delete pod app --force && kubectl -n mill delete pvc --all && kubectl delete pv used")


def delete_a_namespace_whose_pod_hangs(aws, k8s, name: str, tmp_path: Path) -> Any:
    """Returns the cluster. The disk is the folder `disk`, which the controller manager can delete if it is below /tmp."""
    (tmp_path / "disk").mkdir()
    disk = volume(name, "Delete", csi=None, hostPath={"path": str(tmp_path / "disk")}, storageClassName=name)
    spec = {"nodeName": name, "terminationGracePeriodSeconds": 1, "containers": [{"name": "db", "image": "postgres"}]}
    scratch = {"spec": claim("", "", storageClassName="none")["spec"]}
    spec["volumes"] = [{"name": "scratch", "ephemeral": {"volumeClaimTemplate": scratch}}]
    pods = {
        "selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": spec},
        "volumeClaimTemplates": [claim("data", "", storageClassName=name)],
    }
    # The node has no kubelet, so nothing ends the pod.
    k8s.apply(new("v1 Namespace", name), new("v1 Node", name), disk, verb="create")
    k8s.apply(new("apps/v1 StatefulSet", "db", name, spec=pods), verb="create")
    k8s.wait_until(f"-n {name} pvc data-db-0 db-0-scratch", "{.items[*].status.phase}", "Bound Pending")
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    k8s.back_up_in(aws, cluster, tmp_path)
    k8s.run(f"kubectl delete namespace {name} --wait=false")
    k8s.wait_for(f"kubectl -n {name} get pod db-0 | grep Terminating")
    return cluster


def end_the_pod(k8s, name: str) -> None:
    k8s.run(f"kubectl -n {name} delete pod db-0 --force")
    k8s.wait_for(f"kubectl wait --for=delete namespace/{name}")
    k8s.wait_for(f"! kubectl get pv {name} | grep Bound")


def assert_the_claim_has_its_disk(k8s, name: str, tmp_path: Path) -> None:
    k8s.wait_until(f"-n {name} pvc data-db-0", "{.status.phase} {.spec.volumeName}", f"Bound {name}")
    assert (tmp_path / "disk").exists()
    k8s.wait_until(f"-n {name} pvc db-0-scratch", "{.metadata.ownerReferences[*].name}", "db-0")
    k8s.run(f"kubectl delete node {name}")


def test_the_runbook_saves_the_disk_of_a_namespace_whose_pod_hangs(aws, k8s, tmp_path):
    page = "docs/runbooks/undo-a-deletion.md"
    [backup] = blocks(page, "1. Take a backup now")
    step_1 = blocks(page).index(backup)
    history, undelete, create = blocks(page)[step_1 + 1 :][:3]
    cluster = delete_a_namespace_whose_pod_hangs(aws, k8s, "blog", tmp_path)

    saved = k8s.run("".join(blocks(page)[:step_1])).stdout
    k8s.back_up_in(aws, cluster, tmp_path)
    assert "still terminating" in k8s.run(history).stdout
    said = k8s.run(undelete).stderr
    end_the_pod(k8s, "blog")
    assert k8s.get("pv blog", "{.status.phase}") == "Released" and saved == "persistentvolume/blog patched\n"
    assert "is still Terminating" in said and "--at" not in said

    assert "begin again at step 1, with a `--since`" in section(page, "Other kinds of mistakes")
    k8s.back_up_in(aws, cluster, tmp_path)
    k8s.undelete(undelete.partition(cluster.name)[2].replace(" > ", " --since 2h > "))
    k8s.run(create)
    k8s.paste("kubectl patch")
    assert_the_claim_has_its_disk(k8s, "blog", tmp_path)


def test_the_notes_of_undelete_save_the_disk_of_a_namespace_whose_pod_hangs(aws, k8s, tmp_path):
    cluster = delete_a_namespace_whose_pod_hangs(aws, k8s, "wiki", tmp_path)
    k8s.back_up_in(aws, cluster, tmp_path)
    for arguments in ("", "namespace/wiki", "statefulsets -n wiki || true", "-n wiki"):
        said = k8s.undelete(arguments)
        assert said.count("kubectl patch pv wiki -p") == 1 and "--at" not in said, said
    assert said.index("kubectl patch") < said.index("wait until")
    k8s.paste("kubectl patch pv wiki -p")
    backup, again = k8s.lines("etcd-backup")
    assert backup.startswith(f"etcd-backup backup {cluster.name}")

    end_the_pod(k8s, "wiki")
    k8s.back_up_in(aws, cluster, tmp_path)
    said = k8s.undelete(f"{again.partition(cluster.name)[2]} | kubectl create -f -")
    assert "db-0-scratch (its owner creates it again)" in said
    k8s.paste("kubectl patch")
    assert_the_claim_has_its_disk(k8s, "wiki", tmp_path)


@pytest.mark.parametrize("name", ["at", "gitops", "step-4"])
def test_the_runbook_gives_a_claim_with_an_empty_disk_its_saved_one(aws, k8s, tmp_path, name):
    """`name` is the namespace. Its claim gets an empty disk through `--at`, or because GitOps creates it first.

    In the end, its StatefulSet creates it again, or else only the page's step 4.
    """
    page = "docs/runbooks/undo-a-deletion.md"
    save, *_ = blocks(page)
    [undelete], [create] = blocks(page, "3. Save the deleted objects"), blocks(page, "4. Create them again")
    [patch] = [block for block in blocks(page, "PersistentVolumes") if " NAME " in block]
    save, undelete, create = (block.replace("blog", name) for block in (save, undelete, create))
    cluster = delete_a_namespace_whose_pod_hangs(aws, k8s, name, tmp_path)
    arguments, new_volume = undelete.partition(cluster.name)[2], f"{name}-new"
    k8s.run(save)
    end_the_pod(k8s, name)

    # This is what a provisioner would create.
    (tmp_path / "empty").mkdir()
    k8s.apply(volume(new_volume, "Delete", csi=None, hostPath={"path": str(tmp_path / "empty")}, storageClassName=name))
    has_empty_disk = (f"-n {name} pvc data-db-0", "{.status.phase} {.spec.volumeName}", f"Bound {new_volume}")
    if name == "gitops":
        k8s.apply(new("v1 Namespace", name), claim("data-db-0", name, storageClassName=name))
        k8s.wait_until(*has_empty_disk)
        k8s.back_up_in(aws, cluster, tmp_path)
        k8s.undelete(arguments)
        k8s.run(create, status=1)  # The namespace and the claim exist.
        k8s.paste("kubectl patch")
        k8s.wait_until(f"pv {name}", "{.status.phase}", "Available")
    else:
        # The only backup is from before `Retain`.
        assert "kubectl patch" not in k8s.undelete(arguments.replace(" > ", f" --at {aws.now:%FT%TZ} > "))
        k8s.run(create)
    k8s.wait_until(*has_empty_disk)
    k8s.wait_for(f"kubectl -n {name} get pod db-0")

    k8s.run(save)
    k8s.run(patch.replace("NAME", new_volume), status=1)  # It is in use.
    if name == "gitops":
        assert "already `Available`, skip this patch" in section(page, "PersistentVolumes")
    else:
        [old] = re.findall(rf"^(\S+) .* Released +{name}/data-db-0 ", k8s.run("kubectl get pv").stdout, re.MULTILINE)
        k8s.run(patch.replace("NAME", old))
    if name == "step-4":
        k8s.run(f"kubectl -n {name} delete statefulset db --cascade=orphan")
    [delete] = re.findall("`(kubectl -n blog delete .*?)`", section(page, "PersistentVolumes"))
    # There is no kubelet to end the pod, and no scheduler to keep its successor away from the old claim.
    k8s.run(delete.replace("blog", name).replace("CLAIM", "data-db-0").replace("POD", "db-0") + " --wait=false")
    k8s.wait_for(
        f"kubectl get pv {new_volume} | grep Released || {{ kubectl -n {name} delete pod db-0 --force; false; }}"
    )
    if name == "step-4":
        k8s.run(create, status=1)  # The namespace exists.
    assert_the_claim_has_its_disk(k8s, name, tmp_path)
    assert k8s.get(f"pv {name} {new_volume}", "{.items[*].spec.persistentVolumeReclaimPolicy}") == "Retain Retain"
    assert (tmp_path / "empty").exists()


def test_the_claim_of_a_stateful_set_that_was_scaled_down_comes_back(k8s):
    """With `whenScaled: Delete`, Kubernetes makes the pod the owner of its claim, and then deletes the pod."""
    [pods] = [object for object in application("queue") if object["kind"] == "StatefulSet"]
    pods["spec"] |= {
        "replicas": 2,
        "podManagementPolicy": "Parallel",
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
        "volumeClaimTemplates": [claim("data", "", storageClassName="none")],
    }
    pods["spec"]["template"]["metadata"]["finalizers"] = ["example.com/slow"]
    k8s.apply(new("v1 Namespace", "queue"), new("v1 ServiceAccount", "web", "queue"), pods, verb="create")
    k8s.wait_for("kubectl -n queue get pod/web-1 pvc/data-web-1")
    k8s.run("kubectl -n queue scale statefulset web --replicas=1")
    k8s.wait_until("-n queue pvc data-web-1", "{.metadata.ownerReferences[*].kind}", "Pod")
    k8s.back_up()
    k8s.run("""kubectl -n queue patch pod web-1 -p '{"metadata":{"finalizers":null}}'""")
    k8s.wait_for("kubectl -n queue wait --for=delete pvc/data-web-1")
    assert k8s.create("pvc -n queue", status=1) == ["persistentvolumeclaim/data-web-1"]  # The other one still exists.


def test_a_definition_from_before_v1_is_accepted_and_drops_no_field(k8s):
    """No current API server creates it, so it is written to etcd."""
    fields = {"port": {"anyOf": [{"type": "string"}, {"type": "integer"}]}, "list": {"type": "array"}}
    schema = {"properties": {"metadata": {"required": ["name"]}, "spec": {"type": "object", "properties": fields}}}
    names = {"kind": "Relic", "listKind": "RelicList", "plural": "relics", "singular": "relic"}
    spec = {"group": "old.k8s.io", "version": "v1", "names": names, "validation": {"openAPIV3Schema": schema}}
    spec |= {"preserveUnknownFields": True, "subresources": {"status": {}}}
    old = new("apiextensions.k8s.io/v1beta1 CustomResourceDefinition", "relics.old.k8s.io", spec=spec)
    old["metadata"]["uid"] = "6f1c2a34-0000-4000-8000-000000000000"
    k8s.etcd.put("/registry/apiextensions.k8s.io/customresourcedefinitions/relics.old.k8s.io", json.dumps(old))
    k8s.back_up()
    k8s.run("kubectl delete crd relics.old.k8s.io")

    assert "converted for v1" in k8s.undelete("crd/relics.old.k8s.io")
    assert k8s.create("crd/relics.old.k8s.io") == ["customresourcedefinition/relics.old.k8s.io"]
    k8s.wait_for("kubectl get relics")
    relic = {"port": 1, "list": [{"a": 1}], "unknown": {"b": 2}}
    k8s.apply(new("old.k8s.io/v1 Relic", "one", "default", spec=relic))
    assert k8s.json("kubectl get relic one")["spec"] == relic
    k8s.run("kubectl delete crd relics.old.k8s.io")


def test_after_four_accidents_all_comes_back_in_its_last_good_version(aws, k8s, tmp_path):
    """All objects are made or changed after the first snapshot, so only the log in the second has them."""
    require("helm")
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    k8s.back_up_in(aws, cluster, tmp_path)

    kinds = ("Namespace", "Deployment", "Service", "ConfigMap", "Secret", "ServiceAccount")
    k8s.apply(*(object for object in application("pruned") if object["kind"] in kinds), verb="create")
    k8s.install("Lamp", v1=True)
    for name in ("north", "south"):
        k8s.apply(new("v1 Namespace", name), new("example.com/v1 Lamp", "lamp", name, spec={"text": name}))
    (tmp_path / "chart/templates").mkdir(parents=True)
    (tmp_path / "chart/Chart.yaml").write_text("{apiVersion: v2, name: site, version: 1.0.0}")
    page = new("v1 ConfigMap", "page", "site", data={"text": "{{ .Values.text }}"})
    (tmp_path / "chart/templates/page.yaml").write_text(json.dumps(page))
    upgrade = f"helm upgrade site {tmp_path}/chart -n site --set text="
    k8s.run(f"""{upgrade}first --install --create-namespace; {upgrade}second
        kubectl -n pruned set image deployment/web web=httpd
        kubectl -n default create secret generic key --from-literal=password=old""")
    specs = "-n pruned deploy,svc,cm,secret,sa web", "{.items[*].spec}{.items[*].data}"
    before = k8s.get(*specs)

    k8s.run("""kubectl -n pruned delete deployment,service,configmap web; kubectl delete namespace pruned --wait=false
        kubectl delete crd lamps.example.com
        helm uninstall site -n site
        kubectl -n default delete secret key; kubectl -n default create secret generic key --from-literal=password=new
        kubectl wait --for=delete namespace/pruned --timeout=120s""")
    k8s.back_up_in(aws, cluster, tmp_path)

    assert len(k8s.create("-n pruned --secrets")) == len(kinds) and k8s.get(*specs) == before

    assert k8s.create("crd,lamps") == ["customresourcedefinition/lamps.example.com"]
    k8s.undelete("crd,lamps")
    k8s.paste("kubectl (create|wait)")
    assert k8s.get("lamps -A", "{.items[*].metadata.namespace}: {.items[*].spec.text}") == "north south: north south"

    k8s.undelete("-n site --secrets")
    k8s.paste("kubectl apply --server-side --field-manager=helm -f -")
    assert k8s.get("-n site configmap page", "{.data.text}") == "second"
    assert "REVISION: 3" in k8s.run(f"{upgrade}third").stdout
    assert k8s.get("-n site configmap page", "{.data.text}") == "third"

    assert "exists again" in k8s.undelete("-n default --secrets")
    k8s.paste("kubectl replace")
    assert base64.b64decode(k8s.get("-n default secret key", "{.data.password}")) == b"old"


def test_a_bad_upgrade_by_helm_is_undone_by_each_offered_command(k8s, tmp_path):
    require("helm")
    (tmp_path / "chart/templates").mkdir(parents=True)
    (tmp_path / "chart/Chart.yaml").write_text("{apiVersion: v2, name: store, version: 1.0.0}")
    labels = {"app": "web"}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "{{ .Values.tag }}"}]}}
    web = new("apps/v1 Deployment", "web", "store", spec={"selector": {"matchLabels": labels}, "template": pod})
    for object in web, new("v1 ConfigMap", "settings", "store", data={"tag": "{{ .Values.tag }}"}):
        (tmp_path / f"chart/templates/{object['kind']}.yaml").write_text(json.dumps(object))

    def upgrade(tag):
        k8s.run(f"helm upgrade store {tmp_path}/chart -n store --install --create-namespace --set tag={tag}")
        k8s.wait_for(f"kubectl -n store get replicasets -o wide | grep -w {tag}")
        assert tags() == tag * 2

    def tags():
        return k8s.get("-n store deployment/web configmap/settings", "{.items[*]..image}{.items[*].data.tag}")

    upgrade("good")
    k8s.back_up()
    said = k8s.undelete("deployment/web configmap/settings -n store")
    first, *others = [line for line in said.splitlines() if re.match(" *(helm|etcd-backup) ", line)]
    assert first.strip() == "helm rollback store 1 --namespace store" and others
    for number, command in enumerate([first, *others]):
        upgrade(f"bad{number}")
        is_diff = "kubectl diff" in command
        k8s.run(command, status=int(is_diff))
        assert is_diff or tags() == "goodgood"
    k8s.run("""kubectl -n store patch configmap settings -p '{"data":{"tag":"by-hand"}}'""")
    k8s.run(f"{first} --force-conflicts")
    assert tags() == "goodgood"
    upgrade("next")

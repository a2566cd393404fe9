"""Tests the whole function `undelete` with a real Kubernetes database, and the commands that it returns."""

import base64
import http.server
import json
import re
import subprocess
import threading
from typing import Any

import pytest

from function import FunctionError
from images import FIXTURES, damaged, damaged_volume, kubernetes_objects, put_on

OBJECTS = json.loads((FIXTURES / "kubernetes-objects/objects.json").read_text())["objects"]


@pytest.fixture
def cluster(aws):
    """The namespace `shop` is in the first backup, and was deleted before the second."""
    cluster = aws.cluster(etcd_clusters=("main",), masters=1)
    for name in ("before", "after"):
        put_on(aws, cluster, {"main/a": kubernetes_objects(name)})
        cluster.back_up()
        aws.advance(hours=24)
    yield cluster
    logs = aws.logs("undelete")
    assert not [object["name"] for object in OBJECTS if len(object["name"]) > 6 and object["name"] in logs]
    assert "shop" not in logs


def undelete(aws, cluster, timeout_seconds=900, **event) -> Any:
    return aws.invoke("undelete", {"cluster": cluster.name, "namespace": "shop", **event}, timeout_seconds=timeout_seconds)


def names(objects) -> list[str]:
    return [f"{object['kind']} {object['name']}" for object in objects]


def test_a_deleted_namespace_comes_from_the_newest_backup_that_has_it(aws, cluster):
    answer = undelete(aws, cluster, secrets=True)

    assert answer["backup"]["at"].startswith("2026-11-22T07:30:")
    assert answer["revision"] == 389
    # A ConfigMap was deleted before the snapshot was taken.
    expected = {
        (object["path"], object["name"]): object["body"]
        for object in OBJECTS
        if object["offer"] and "shop" in (object["namespace"], object["name"]) and object["name"] != "old-flags"
    }
    assert {(object["path"], object["name"]): object["body"] for object in answer["objects"]} == expected
    assert names(answer["objects"])[0] == "Namespace shop"
    assert [(object["name"], object["reason"]) for object in answer["left_out"]] == [
        ("seed-catalogue", "finished, and would run again"),
        ("payment-key", "encrypted at rest"),
        ("web-token", "a token of the old ServiceAccount, which is no longer valid"),
    ]
    assert len(answer["text"].splitlines()) < 60


def test_secrets_are_left_out_unless_asked_for(aws, cluster):
    answer = undelete(aws, cluster, kinds=["Secret", "ConfigMap"])
    assert names(answer["objects"]) == ["ConfigMap prices", "ConfigMap settings"]
    assert "database" in [object["name"] for object in answer["left_out"]]


def test_objects_can_be_chosen_by_kind_name_and_time(aws, cluster):
    assert names(undelete(aws, cluster, kinds=["Service", "Deployment"], names=["web"])["objects"]) == [
        "Service web",
        "Deployment web",
    ]
    later = undelete(aws, cluster, namespace="kube-system", names=["cluster-settings"])
    earlier = undelete(aws, cluster, namespace="kube-system", names=["cluster-settings"], at="2026-11-22T08:00:00Z")
    assert (later["revision"], earlier["revision"]) == (516, 389)
    assert names(later["objects"]) == ["ConfigMap cluster-settings"]


def test_objects_without_a_namespace(aws, cluster):
    answer = undelete(aws, cluster, namespace="")
    assert names(answer["objects"]) == ["PersistentVolume pv-invoices", "StorageClass manual", "Region north"]
    assert {object["kind"] for object in answer["left_out"]} == {"CustomResourceDefinition"}


def test_an_unknown_namespace_is_an_error_with_the_searched_backups(aws, cluster):
    with pytest.raises(FunctionError, match="2026-11-23T07:30:.*, 2026-11-22T07:30:") as error:
        undelete(aws, cluster, namespace="payments")
    assert error.value.type == "NamespaceNotFound"


def test_the_search_ends_before_the_timeout(aws, cluster):
    # The function gives up a call after 15 seconds at the earliest.
    aws.fail("ebs", "ListSnapshotBlocks", nth=2, count=10_000, code="RequestThrottledException")
    with pytest.raises(FunctionError, match="backups: 2026-11-23T07:30:[^,]*Z\\. ") as error:
        undelete(aws, cluster, timeout_seconds=20, namespace="payments")
    assert error.value.type == "NamespaceNotFound"


def test_an_object_that_lived_for_minutes_comes_from_kopss_own_backup(aws, cluster):
    """It was created 20 minutes ago, and deleted 2 minutes ago."""
    store = cluster.write_control_files("my-kops-state")
    put_on(aws, cluster, {"main/a": kubernetes_objects("before")})
    aws.advance(minutes=18)
    backup = cluster.back_up_by_kops(store)
    put_on(aws, cluster, {"main/a": kubernetes_objects("after")})
    aws.advance(minutes=2)
    cluster.back_up()
    event = {"cluster": cluster.name, "namespace": "shop", "names": ["web"]}
    answer = aws.invoke("undelete", event, settings={"STATE_STORE": store})
    assert answer["backup"]["id"] == backup
    assert "Deployment web" in names(answer["objects"])


def test_objects_that_only_one_of_the_latest_backups_has_are_found(aws):
    cluster = aws.cluster(etcd_clusters=("main",), masters=1)
    taken = []
    for number in range(8):
        put_on(aws, cluster, {"main/a": kubernetes_objects("before" if number == 2 else "after")})
        taken.append(cluster.back_up()["main/a"])
        aws.advance(minutes=14)
    assert undelete(aws, cluster)["backup"]["id"] == taken[2]


def test_the_text_says_if_the_backups_of_kops_are_missing(aws, cluster):
    aws.settings["STATE_STORE"] = "s3://no-such-bucket"
    assert "NoSuchBucket" in undelete(aws, cluster)["text"]
    with pytest.raises(FunctionError, match="NoSuchBucket"):
        undelete(aws, cluster, namespace="payments")


def test_the_newest_backup_is_found_among_many(aws):
    """The namespace was deleted between two of 40 backups."""
    cluster = aws.cluster(etcd_clusters=("main",), masters=1)
    taken = []
    for number in range(40):
        put_on(aws, cluster, {"main/a": kubernetes_objects("before" if number < 17 else "after")})
        taken.append(cluster.back_up()["main/a"])
        aws.advance(hours=1)
    aws.calls.clear()
    assert undelete(aws, cluster)["backup"]["id"] == taken[16]
    assert len({call.parameters["SnapshotId"] for call in aws.calls if call.service == "ebs"}) < 12


def left_out(answer) -> dict[str, str]:
    return {f"{object['kind']} {object['name']}": object["reason"] for object in answer["left_out"]}


def test_custom_resources_that_a_controller_creates_again_are_left_out(aws):
    cluster = aws.cluster(etcd_clusters=("main",), masters=1)
    put_on(aws, cluster, {"main/a": damaged_volume("owned-custom-resources")})
    cluster.back_up()
    answer = undelete(aws, cluster, kinds=["PipelineRun", "TaskRun", "Order", "Report"])

    reasons = left_out(answer)
    assert reasons.pop("PipelineRun deploy-2025-01-07") == "finished, and would run again"
    assert reasons.pop("TaskRun deploy-2025-01-07-push") == "its owner creates it again"
    assert reasons.pop("Order tls-1-42") == "its owner creates it again"
    # The rest are 12 objects of 700 KB, of which six fit into an answer. The others can be asked for by name.
    assert set(reasons.values()) == {"too large: ask for it by name"}
    others = undelete(aws, cluster, names=[report.removeprefix("Report ") for report in reasons])
    assert len(names(answer["objects"])) == 6
    assert {*names(answer["objects"]), *names(others["objects"])} == {f"Report report-{number:02}" for number in range(12)}


def test_objects_that_the_api_server_would_refuse_are_left_out(aws):
    cluster = aws.cluster(etcd_clusters=("main",), masters=1)
    put_on(aws, cluster, {"main/a": damaged_volume("old-api-version")})
    cluster.back_up()
    reasons = left_out(undelete(aws, cluster, kinds=["Ingress", "Widget"]))
    assert list(reasons) == ["Ingress web-2020", "Widget being-deleted"]
    assert "API version that Kubernetes has removed" in reasons["Ingress web-2020"]
    assert "was being deleted" in reasons["Widget being-deleted"]


def test_a_misspelt_kind_is_an_error_with_the_kinds_there_are(aws, cluster):
    with pytest.raises(FunctionError, match="there is no Deploymnet, only ConfigMap, .*Deployment") as error:
        undelete(aws, cluster, kinds=["Deploymnet"])
    assert error.value.type == "InvalidEvent"
    with pytest.raises(FunctionError, match="there is no Deploymnet, only .*ConfigMap, .*Deployment"):
        aws.invoke("undelete", {"cluster": cluster.name, "kinds": ["Deploymnet"]})
    assert "There is no Deploymnet.\n" in undelete(aws, cluster, kinds=["Deploymnet", "ConfigMap"])["text"]


def test_custom_resources_of_all_namespaces(aws, cluster):
    """Their definition was deleted."""
    answer = aws.invoke("undelete", {"cluster": cluster.name, "kinds": ["Widget", "Region"], "at": "2026-11-22T08:00:00Z"})
    assert names(answer["objects"]) == ["Region north", "Widget blue"]
    with pytest.raises(FunctionError, match="only be left out if the event has kinds"):
        aws.invoke("undelete", {"cluster": cluster.name})


def test_an_unknown_name_is_an_error(aws, cluster):
    with pytest.raises(FunctionError, match="or the objects with these names") as error:
        undelete(aws, cluster, namespace="kube-system", names=["deleted"])
    assert error.value.type == "NamespaceNotFound"
    with pytest.raises(FunctionError, match="NamespaceNotFound"):
        undelete(aws, cluster, kinds=["Deployment"], names=["wbe"])


def test_a_wrong_event_is_not_logged(aws, cluster):
    """The fixture `cluster` checks that the name isn't in the log."""
    with pytest.raises(FunctionError, match="payment-key") as error:
        undelete(aws, cluster, names="payment-key")
    assert error.value.type == "InvalidEvent"


def test_another_backup_is_used_if_one_is_damaged(aws, tmp_path):
    cluster = aws.cluster(etcd_clusters=("main",), masters=3)
    image = kubernetes_objects("before")
    broken = damaged(image, tmp_path)
    put_on(aws, cluster, {"main/a": broken, "main/b": image, "main/c": broken})
    good = cluster.back_up()["main/b"]
    put_on(aws, cluster, {"main/b": broken})
    aws.advance(hours=24)
    cluster.back_up()
    assert undelete(aws, cluster)["backup"]["id"] == good


def test_a_cluster_without_snapshots_is_an_error(aws):
    with pytest.raises(FunctionError, match="Check the Region") as error:
        aws.invoke("undelete", {"cluster": "k8s.mycompany.tld", "namespace": "shop"})
    assert error.value.type == "ClusterNotFound"
    cluster = aws.cluster(etcd_clusters=("main",), masters=1)
    with pytest.raises(FunctionError) as error:
        undelete(aws, cluster)
    assert error.value.type == "NoBackup"


class ApiServer(http.server.BaseHTTPRequestHandler):
    """A minimal API server behind `kubectl proxy`."""

    received: list[tuple[str, str, bytes]]

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        assert self.headers["Accept"] == "application/yaml"
        self.received.append((self.path, self.headers["Content-Type"], body))
        status, answer = (409, b"kind: Status\nmessage: it exists") if self.path.endswith("/services") else (201, b"kind: X\n")
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    do_PUT = do_POST

    def log_message(self, *_: Any) -> None:
        pass


def test_the_commands_in_the_text_create_the_objects(aws, cluster, tmp_path):
    answer = undelete(aws, cluster)
    (tmp_path / "answer.json").write_text(json.dumps(answer))
    [define] = re.findall(r"^send\(\) \{\n.*?^\}$", answer["text"], re.DOTALL | re.MULTILINE)
    create_namespace, review, create, _, replace = re.findall(r"^send '.*$", answer["text"], re.MULTILINE)

    received: list[tuple[str, str, bytes]] = []
    handler = type("Handler", (ApiServer,), {"received": received})
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        define = define.replace(":8001", f":{server.server_port}")

        def paste(command: str) -> tuple[str, list[tuple[str, str, bytes]]]:
            received.clear()
            script = f"{define}\n{command}"
            run = subprocess.run(["bash", "-c", script], cwd=tmp_path, check=True, capture_output=True, text=True)
            assert not run.stderr
            return run.stdout, list(received)

        try:
            bodies = [(object["path"], object["content_type"], base64.b64decode(object["body"])) for object in answer["objects"]]
            output, sent = paste(create_namespace)
            assert sent == bodies[:1]
            assert "# 201 Namespace shop" in output

            _, sent = paste(review)
            assert sent == [(f"{path}?dryRun=All", content_type, body) for path, content_type, body in bodies[1:]]
            assert "# 201 ConfigMap settings" in (tmp_path / "review.yaml").read_text()

            output, sent = paste(create)
            assert sent == bodies[1:]
            assert "# 201 Deployment web\n" in output
            assert "message: it exists\n# 409 Service web\n" in output

            output, sent = paste(f"kubectl() {{ jq -r .kind; }}; {replace}")
            assert "ConfigMap settings" in output and output.endswith("\nWidget\n")
            assert not [path for path, *_ in sent if "persistentvolume" in path]
        finally:
            server.shutdown()

"""Tests the command `undelete` with a real Kubernetes database. e2e/test_api_server.py gives what it
prints to kubectl.
"""

import gzip
import json
import re
import shlex
import shutil
from datetime import timedelta
from typing import Any

import pytest
import yaml

from harness.command import without_control_codes
from harness.etcd import Member, encode, free_port
from harness.history import image, shop, snapshot_of, step, time
from harness.images import FIXTURES, damaged, damaged_volume, database_in, kubernetes_objects, put_on, volume_with
from harness.programs import require

OBJECTS = json.loads((FIXTURES / "kubernetes-objects/objects.json").read_text())["objects"]
BEFORE = FIXTURES / "kubernetes-objects/before.db.gz"
AFTER = FIXTURES / "kubernetes-objects/after.db.gz"


@pytest.fixture
def cluster(aws):
    """The namespace `shop` is in the first backup, and was deleted before the second."""
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    cluster.taken = back_up(aws, cluster, ["before", "after"], hours=24)
    return cluster


def back_up(aws, cluster, databases: list[str], **interval: int) -> list[str]:
    taken = []
    for name in databases:
        put_on(aws, cluster, {"main/a": kubernetes_objects(name)})
        taken.append(cluster.back_up()["main/a"])
        aws.advance(**interval)
    return taken


def undelete(aws, source, line: str = "-n shop", **options) -> Any:
    run = aws.command("undelete", str(source), *line.split(), **options)
    assert run.returncode == 0, run.stderr
    return run


def error_of(aws, source, line: str, **options) -> str:
    run = aws.command("undelete", str(source), *line.split(), "-o", "json", **options)
    assert run.returncode == 1, run.stderr
    return "{errorType}: {errorMessage}".format(**json.loads(run.stdout))


def names(run) -> list[str]:
    return [f"{object['kind']} {object['metadata']['name']}" for object in yaml.safe_load_all(run.stdout)]


def left_out(run) -> list[str]:
    return re.findall("^  (.*)", run.stderr.partition("Left out:\n")[2].partition("\n\n")[0], re.MULTILINE)


def offered(run) -> list[str]:
    return re.findall(r"^(?:etcd-backup|kubectl) .*", run.stderr, re.MULTILINE)


def paste(aws, line: str) -> Any:
    """Runs the part of an offered line before kubectl."""
    run = aws.command(*shlex.split(line.partition(" | kubectl ")[0])[1:], environment={"AWS_REGION": None})
    assert run.returncode == 0, run.stderr
    return run


def file_of(volume: str, directory) -> Any:
    (directory / "db").write_bytes(database_in(str(damaged_volume(volume))))
    return directory / "db"


def test_a_deleted_namespace_comes_from_the_newest_backup_that_has_it(aws, cluster):
    run = undelete(aws, cluster.name, "-n shop --secrets")

    assert re.search("deleted from 2026-11-22 07:30:.. UTC to 2026-11-23 07:30:", run.stderr)
    assert run.stderr.count("etcd's log can't be replayed") == 1
    # A ConfigMap was deleted before the snapshot was taken.
    expected = {
        f"{object['kind']} {object['name']}": object["json"]
        for object in OBJECTS
        if object["offer"] and "shop" in (object["namespace"], object["name"]) and object["name"] != "old-flags"
    }
    objects = list(yaml.safe_load_all(run.stdout))
    assert dict(zip(names(run), objects, strict=True)) == expected
    assert names(run)[0] == "Namespace shop"
    assert left_out(run) == [
        "Job: seed-catalogue (finished, and would run again)",
        "Secret: web-token (a token of the old ServiceAccount, which is no longer valid)",
        "Secret: payment-key (encrypted at rest)",
    ]
    assert "invoices: vol-0123456789abcdef0, reclaim policy Retain\n" in run.stderr
    assert len(run.stderr.splitlines()) < 60
    as_json = undelete(aws, BEFORE, "-n shop --secrets -o json")
    assert json.loads(as_json.stdout) == {"apiVersion": "v1", "kind": "List", "items": objects}

    # The offered lines read the same backup. They replace no claim.
    run = undelete(aws, cluster.name, "-n shop --secrets --at 2026-11-22T08:00:00Z")
    patch, compare, replace = offered(run)[-3:]
    assert patch.startswith("kubectl patch pv pv-invoices ")
    assert compare.replace("kubectl diff", "kubectl replace") == replace and f"--backup {cluster.taken[0]}" in replace
    assert names(paste(aws, replace)) == [name for name in names(run) if not name.startswith("PersistentVolume")]


def test_secrets_are_left_out_unless_asked_for(aws):
    run = undelete(aws, BEFORE, "Secret,ConfigMap -n shop")
    assert names(run) == ["ConfigMap prices", "ConfigMap settings"]
    assert "Secret: database, registry-login, sh.helm.release.v1.web.v3 (not asked for; add --secrets)" in left_out(run)
    assert "kubectl create namespace shop" in offered(run)
    [secret] = [object["json"] for object in OBJECTS if (object["kind"], object["name"]) == ("Secret", "database")]
    run = undelete(aws, BEFORE)
    assert secret["data"] and not [value for value in secret["data"].values() if value in run.stdout + run.stderr]
    assert not aws.calls


def test_objects_can_be_chosen_by_kind_name_and_time(aws, cluster):
    assert names(undelete(aws, cluster.name, "Service,Deployment web -n shop")) == ["Service web", "Deployment web"]
    settings = "cm cluster-settings -n kube-system"
    later = undelete(aws, cluster.name, f"{settings} --at 0s")
    assert names(later) == ["ConfigMap cluster-settings"] and cluster.taken[1] in later.stderr
    assert cluster.taken[0] in undelete(aws, cluster.name, f"{settings} --at 2026-11-22T08:00:00Z").stderr
    assert "ObjectNotFound" in error_of(aws, cluster.name, f"-n shop --backup {cluster.taken[1]}")


def test_objects_without_a_namespace(aws):
    run = undelete(aws, BEFORE, "pv,storageclass,Region,clusterrole,apiservice,flowschema,priorityclass,node")
    assert names(run) == ["PersistentVolume pv-invoices", "StorageClass manual", "Region north"]
    assert not left_out(run)


def test_what_is_not_found_is_an_error_with_the_searched_backups(aws, cluster):
    error = error_of(aws, cluster.name, "-n kube-system")
    assert re.match("ObjectNotFound: .*from 2026-11-22 07:30:.* to 2026-11-23 07:30:", error)
    [backup] = re.findall(r"^etcd-backup .*", error, re.MULTILINE)
    assert backup.startswith("etcd-backup backup ") and error.endswith("explain undo-a-deletion")
    newest = re.search(r"--at \S+", error)[0]
    assert "ConfigMap cluster-settings" in names(undelete(aws, cluster.name, f"-n kube-system {newest}"))
    error = error_of(aws, cluster.name, "-n shpo")
    [earlier] = re.findall(r"^etcd-backup .*", error, re.MULTILINE)
    assert "no namespace shpo" in error and "--since 2026-11-21T07:30:" in earlier
    for line, name in (("cm deleted -n kube-system", "cm/deleted"), ("deploy web wbe -n shop", "deploy/wbe")):
        assert error_of(aws, cluster.name, line).startswith(f"ObjectNotFound: No {name} was deleted")
    assert re.match("ObjectNotFound: .*\n.*\n.*add --secrets", error_of(aws, cluster.name, "secret/database svc/web"))
    assert error_of(aws, cluster.name, "secret/payment-key --secrets").startswith("ObjectUnreadable")
    assert "ObjectNotFound" in error_of(aws, AFTER, "-n shop")
    assert "Kubernetes itself brings back" in error_of(aws, BEFORE, "replicasets -n shop")
    for wrong in ([cluster.name, "--at", "1h"], [cluster.name, "cm", "--at", "1h", "--since", "2h"], [str(BEFORE)]):
        assert aws.command("undelete", *wrong).returncode == 2


def test_an_object_that_lived_for_minutes_comes_from_kopss_own_backup(aws):
    """It was created 20 minutes ago, and deleted 2 minutes ago."""
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    store = cluster.write_control_files("my-kops-state")
    put_on(aws, cluster, {"main/a": kubernetes_objects("before")})
    aws.advance(minutes=18)
    backup = cluster.back_up_by_kops(store)
    put_on(aws, cluster, {"main/a": kubernetes_objects("after")})
    aws.advance(minutes=2)
    cluster.back_up()
    run = undelete(aws, cluster.name, "deploy/web -n shop", environment={"KOPS_STATE_STORE": store})
    assert f"{time(backup.removesuffix('-000042'))} to " in run.stderr and names(run) == ["Deployment web"]


def test_objects_that_only_one_of_the_latest_backups_has_are_found(aws):
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    back_up(aws, cluster, ["before"] + ["after"] * 5, minutes=14)
    assert "Deployment web" in names(undelete(aws, cluster.name, "-n shop --since 2h"))


def test_the_log_gives_objects_as_they_were_before_their_deletion(aws):
    cluster = shop(aws)
    # It was created, edited and deleted between the two backups.
    fresh = undelete(aws, cluster.name, "cm/fresh -n blog")
    assert yaml.safe_load(fresh.stdout)["data"] == {"text": "last edit"}
    assert "Warning" not in fresh.stderr and "kubectl create namespace blog" in offered(fresh)

    # While the namespace was being deleted, the Deployment lost its pods.
    blog = undelete(aws, cluster.name, "-n blog")
    assert names(blog) == ["Namespace blog", "ConfigMap fresh", "ConfigMap theme", "Service blog", "Deployment blog"]
    assert "deletionTimestamp" not in blog.stdout
    [deleted] = [line for line in blog.stderr.splitlines() if "  deleted " in line]
    assert re.match(r"2026-12-25 21:4.*2 ConfigMaps \(fresh, theme\), 1 Deployment \(blog\), 1 Namespace", deleted)
    # With these and the Secret, they are the 7 objects that `history` counts.
    assert "Kubernetes itself brings back ConfigMap kube-root-ca.crt, ServiceAccount default, and what" in blog.stderr

    # This namespace still exists. `guarded` had waited for its finalizer.
    for line in ("-n shop", "cm -n shop"):
        run = undelete(aws, cluster.name, line)
        assert {"ConfigMap guarded", "ConfigMap plain"} <= set(names(run)) and "deletionTimestamp" not in run.stdout
        assert ("crd/widgets.example.com" in run.stderr) == (line == "-n shop")

    definition = undelete(aws, cluster.name, "crd/widgets.example.com")
    assert names(definition) == ["CustomResourceDefinition widgets.example.com"]
    widgets = paste(aws, offered(definition)[1])
    assert names(widgets) == ["Widget green", "Widget red"]


def test_objects_that_were_only_shown_come_with_the_command_that_creates_them(aws):
    screen = without_control_codes(undelete(aws, BEFORE, "deploy/web -n shop", terminal=True).stdout)
    [line] = re.findall(r"To create the objects:\n(.* \| kubectl create -f -)\n", screen)
    passed_on = paste(aws, line)
    assert names(passed_on) == ["Deployment web"] and "To create the objects" not in passed_on.stderr


def test_the_logs_of_several_snapshots_are_searched(aws):
    """Nothing has happened since the second snapshot. A backup from the future doesn't count as the newest."""
    cluster = shop(aws)
    for _ in range(2):
        aws.advance(minutes=30)
        snapshot_of(aws, cluster, image("later"), aws.now)
    snapshot_of(aws, cluster, image("later"), aws.now + timedelta(days=365))
    fresh = undelete(aws, cluster.name, "cm/fresh -n blog --since 2h")
    assert yaml.safe_load(fresh.stdout)["data"] == {"text": "last edit"}
    assert "Warning" not in fresh.stderr


def test_the_backup_with_the_objects_is_only_read_once(aws):
    cluster = shop(aws)
    aws.calls.clear()
    undelete(aws, cluster.name, "-n blog")
    assert [call.parameters["SnapshotId"] for call in aws.calls if call.operation == "ListSnapshotBlocks"].count(
        cluster.base
    ) == 1


def test_a_missing_permission_is_named(aws, cluster):
    aws.fail("ebs", "ListSnapshotBlocks", count=100, code="AccessDeniedException", status=403)
    assert re.match("NoBackup: .*\n.*AccessDeniedException", error_of(aws, cluster.name, "-n shop"))


def test_with_a_time_it_prints_that_state_and_does_not_search(aws):
    cluster = shop(aws)

    def before(name: str) -> str:
        return f"--at {step(name)[0] - timedelta(seconds=1):%FT%TZ}"

    first = undelete(aws, cluster.name, f"cm/fresh -n blog {before('edit the ConfigMap blog/fresh')}")
    assert yaml.safe_load(first.stdout)["data"] == {"text": "first"}
    assert paste(aws, offered(first)[-1]).stdout == first.stdout
    at = before("delete the ConfigMap shop/guarded, which has a finalizer")
    then = names(undelete(aws, cluster.name, f"cm -n shop {at}"))
    assert "ConfigMap guarded" in then and "ConfigMap plain" not in then
    assert "has no cm/plain" in error_of(aws, cluster.name, f"cm/plain -n shop {at}")
    # The namespace was only waiting for its objects then.
    assert "ConfigMap fresh" in names(undelete(aws, cluster.name, "-n blog --until 2026-12-25T21:44:30Z"))
    assert "Namespace: blog (was being deleted; for an earlier backup, add --at)" in left_out(
        undelete(aws, cluster.name, "-n blog --at 2026-12-25T21:44:01Z")
    )


def test_a_deletion_begins_with_that_of_the_namespace_or_the_owner(aws, tmp_path):
    require("etcd")
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    etcd = Member("etcd-a", tmp_path / "data", free_port())
    going = {"deletionTimestamp": f"{aws.now:%FT%TZ}"}

    def put(key: str, text: str = "good", **metadata: Any) -> None:
        kind, name = "Namespace" if key.startswith("namespaces/") else "ConfigMap", key.rpartition("/")[2]
        metadata |= {"name": name, "uid": name, "labels": {"text": text}}
        etcd.put(f"/registry/{key}", json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata}))

    def delete(*keys: str) -> None:
        for key in keys:
            etcd.call("kv/deleterange", {"key": encode(f"/registry/{key}")})

    def snapshot(name: str) -> None:
        with etcd.paused():
            put_on(aws, cluster, {"main/a": volume_with(tmp_path / "data", tmp_path / name)})
        cluster.back_up()
        aws.advance(hours=1)

    def texts(line: str) -> dict[str, str]:
        objects = yaml.safe_load_all(undelete(aws, cluster.name, f"{line} --since 1d").stdout)
        return {object["metadata"]["name"]: object["metadata"]["labels"]["text"] for object in objects}

    try:
        for key in (
            "namespaces/kube-system",
            "namespaces/a",
            "namespaces/b",
            "configmaps/a/unwanted",
            "configmaps/a/wanted",
        ):
            put(key)
        snapshot("earlier")
        delete("configmaps/a/unwanted")
        put("namespaces/a", **going)
        put("configmaps/a/wanted", "spoiled")
        delete("configmaps/a/wanted", "namespaces/a")
        # A tool creates the namespace again, but not its objects.
        put("namespaces/a", "again")
        put("configmaps/b/owner")
        put("configmaps/b/owned", ownerReferences=[{"uid": "owner"}])
        put("configmaps/b/owner", **going)
        put("configmaps/b/owned", "spoiled", ownerReferences=[{"uid": "owner"}])
        delete("configmaps/b/owned")
        snapshot("later")
    finally:
        etcd.stop()

    assert texts("-n a") == {"a": "good", "unwanted": "good", "wanted": "good"}
    assert texts("cm/unwanted -n a") == {"unwanted": "good"}
    assert texts("cm -n b") == {"owned": "good", "owner": "good"}


def test_the_text_says_if_the_backups_of_kops_are_missing(aws, cluster):
    assert "NoSuchBucket" in undelete(aws, cluster.name, "-n shop --state s3://no-such-bucket").stderr
    assert (
        "NoSuchBucket"
        in aws.command("undelete", cluster.name, "-n", "payments", "--state", "s3://no-such-bucket").stderr
    )


def test_custom_resources_that_a_controller_creates_again_are_left_out(aws, tmp_path):
    run = undelete(aws, file_of("owned-custom-resources", tmp_path), "PipelineRun,TaskRun,Order,Report -n shop -o json")
    assert left_out(run) == [
        "Order: tls-1-42 (its owner creates it again)",
        "PipelineRun: deploy-2025-01-07 (finished, and would run again)",
        "TaskRun: deploy-2025-01-07-push (its owner creates it again)",
    ]
    # Each has 700 KB.
    assert [report["metadata"]["name"] for report in json.loads(run.stdout)["items"]] == [
        f"report-{number:02}" for number in range(12)
    ]


def test_objects_that_the_api_server_would_refuse_are_left_out(aws, tmp_path):
    ingress, widget = left_out(undelete(aws, file_of("old-api-version", tmp_path), "Ingress,Widget -n shop"))
    assert re.match(r"Ingress: web-2020 .*API version that Kubernetes has removed", ingress)
    assert widget.startswith("Widget: being-deleted (was being deleted")


def test_a_misspelt_kind_is_an_error(aws, cluster):
    for line in ("Deploymnet -n shop", "Deploymnet"):
        assert re.match("ObjectNotFound: .*Unknown kind Deploymnet", error_of(aws, cluster.name, line))
    assert "Unknown kind Deploymnet" in error_of(aws, BEFORE, "Deploymnet,ConfigMap -n shop")


def test_a_definition_and_its_custom_resources_of_all_namespaces(aws, tmp_path):
    file = shutil.copy(BEFORE, tmp_path / "it's $(odd).gz")
    assert names(undelete(aws, file, "Widget,Region")) == ["Region north", "Widget blue"]
    wait = "kubectl wait --for=condition=established crd/widgets.example.com"

    for line in ("crd/widgets.example.com", "crd/widgets.example.com widget/blue"):
        run = undelete(aws, file, line)
        assert names(run) == ["CustomResourceDefinition widgets.example.com"]
        assert yaml.safe_load(run.stdout)["apiVersion"] == "apiextensions.k8s.io/v1"
        assert offered(run)[0] == wait
        assert names(paste(aws, offered(run)[1])) == ["Widget blue"]

    definition, waits, objects, *_ = offered(undelete(aws, file, "widgets.example.com"))
    assert names(paste(aws, definition)) == ["CustomResourceDefinition widgets.example.com"]
    assert waits == wait and names(paste(aws, objects)) == ["Widget blue"]


def test_a_load_balancer_and_a_field_of_a_newer_kubernetes_cause_warnings(aws, tmp_path):
    """The field 99 takes the place of sessionAffinity."""
    database, old, new = (
        gzip.decompress(BEFORE.read_bytes()),
        b"LoadBalancer\x3a\x04None",
        b"LoadBalancer\x9a\x06\x03new",
    )
    assert old in database and len(old) == len(new)
    (tmp_path / "db").write_bytes(database.replace(old, new))
    run = undelete(aws, tmp_path / "db", "svc web web-public -n shop")
    assert names(run) == ["Service web", "Service web-public"]
    assert "Warning: Service: web-public (stored by a newer Kubernetes; 1 field is missing)\n" in run.stderr
    assert "Warning: Service: web-public (a Service of the type LoadBalancer gets a new address)\n" in run.stderr


def test_another_backup_is_used_if_one_is_damaged(aws, tmp_path):
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=3)
    image = kubernetes_objects("before")
    broken = damaged(image, tmp_path)
    put_on(aws, cluster, {"main/a": broken, "main/b": image, "main/c": broken})
    good = cluster.back_up()["main/b"]
    put_on(aws, cluster, {"main/b": broken})
    aws.advance(hours=24)
    cluster.back_up()
    assert good in undelete(aws, cluster.name, "-n shop --at 0s").stderr


def test_a_cluster_without_snapshots_is_an_error(aws):
    assert re.match("ClusterNotFound: .*Check the name, the Region", error_of(aws, "k8s.mycompany.tld", "-n shop"))
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    assert error_of(aws, cluster.name, "-n shop").startswith("NoBackup")

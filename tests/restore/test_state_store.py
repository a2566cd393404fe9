"""Tests what `audit` and `restore` say about etcd-manager's files in kops's state store, and that their
advice helps.
"""

import json
import re
import subprocess

import pytest
import yaml

from harness.invariants import invoke_offered, run_commands
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import operations, plan, refusal

BUCKET = "my-kops-state"
SETTINGS = {"STATE_STORE": f"s3://{BUCKET}"}
CREATED, SPEC = "control/etcd-cluster-created", "control/etcd-cluster-spec"
COMMAND = "control/2026-11-20T15:02:11Z-000000/_command.json"

# `aws s3` for files in the current folder. If there is ever a spec alone, etcd-manager empties etcd.
AWS_CLI = """
aws() {
    case "$2 $3" in
        "cp -") cat >"${4#s3://}" ;;
        cp*) cat "${3#s3://}" ;;
        *) "$2" "${3#s3://}" ;;
    esac || return
    local control="${E#s3://}/control"
    [ -e "$control/etcd-cluster-created" ] || [ ! -e "$control/etcd-cluster-spec" ] || touch etcd-is-empty
}
sleep() { :; }
"""


class Store:
    """The files of the etcd cluster `main` in the state store."""

    def __init__(self, aws, cluster, region="eu-west-2"):
        cluster.write_control_files(BUCKET, region=region)
        self.s3 = aws.boto("s3", region)
        self.folder = f"{cluster.name}/backups/etcd/main/"

    def read(self):
        listed = self.s3.list_objects_v2(Bucket=BUCKET, Prefix=self.folder).get("Contents", [])
        return {file["Key"]: self.s3.get_object(Bucket=BUCKET, Key=file["Key"])["Body"].read() for file in listed}

    def write(self, file, content=b"{}"):
        self.s3.put_object(Bucket=BUCKET, Key=self.folder + file, Body=content)

    def lose(self, *files):
        for file in files:
            self.s3.delete_object(Bucket=BUCKET, Key=self.folder + file)

    def follow(self, advice, path):
        """Runs the commands in a message, like somebody who pastes them into a shell."""
        [script] = re.findall(r"^E=.*\n.+(?:\n  .+)*", advice, re.MULTILINE)
        folder = path / BUCKET / self.folder
        (folder / "control").mkdir(parents=True)
        for file, content in self.read().items():
            (path / BUCKET / file).parent.mkdir(exist_ok=True)
            (path / BUCKET / file).write_bytes(content)
        subprocess.run(["bash", "-c", AWS_CLI + script], cwd=path, check=True)
        assert not (path / "etcd-is-empty").exists()
        self.lose(*(file.removeprefix(self.folder) for file in self.read()))
        for file in folder.rglob("*"):
            if file.is_file():
                self.write(str(file.relative_to(folder)), file.read_bytes())


@pytest.fixture
def cluster(aws):
    cluster = aws.cluster()
    aws.advance(hours=2)
    return cluster


def audit(aws):
    """The messages about the state store, and the text of the answer."""
    answer = aws.invoke("audit", {}, settings=SETTINGS)
    found = [finding for finding in answer["findings"] if finding["kind"] == "state_store_unsafe"]
    assert all((finding["severity"], finding["etcd_cluster"]) == ("critical", "main") for finding in found)
    return [finding["message"] for finding in found], answer["text"]


@pytest.mark.parametrize(
    ("lost", "added", "message"),
    [
        ([CREATED, SPEC], [], "etcd-cluster-created and etcd-cluster-spec of main"),
        ([SPEC], [], "etcd-cluster-spec of main"),
        ([CREATED], [], "etcd-cluster-created of main"),
        ([], [COMMAND], "A command to restore a backup waits"),
    ],
    ids=["both files", "spec", "created", "command"],
)
def test_the_printed_commands_repair_the_state_store(aws, cluster, tmp_path, lost, added, message):
    store = Store(aws, cluster)
    healthy = store.read()
    assert audit(aws)[0] == []
    store.lose(*lost)
    for file in added:
        store.write(file)

    [found], text = audit(aws)
    assert message in found
    store.follow(text, tmp_path)
    if lost == [CREATED]:
        assert run_commands(aws, text, "kubectl ") == "get namespace kube-system\n"

    assert audit(aws)[0] == []
    assert store.read().keys() == healthy.keys()
    spec = store.folder + SPEC
    assert json.loads(store.read()[spec]) == json.loads(healthy[spec])


def test_nothing_else_is_advised_until_the_state_store_is_repaired(aws, cluster, tmp_path):
    """The advice for a lost volume is `kops update cluster`, which would empty etcd now."""
    aws.settings = dict(SETTINGS)
    store = Store(aws, cluster)
    store.lose(CREATED, SPEC)
    cluster.lose_volumes("main/b")
    _, text = audit(aws)
    assert "\nkops update cluster" not in text
    store.follow(text, tmp_path)
    assert "one-lost-member" in invoke_offered(aws, text.partition("Then ask again")[2])["text"]


def test_kops_is_only_advised_when_it_can_empty_no_etcd_cluster(aws, cluster):
    """Everything has expired, so only kops knows what belongs into the specs. It writes those of all etcd clusters."""
    s3, kops = Store(aws, cluster).s3, re.compile("^kops update", re.MULTILINE)
    for file in s3.list_objects_v2(Bucket=BUCKET, Prefix=f"{cluster.name}/backups/")["Contents"]:
        s3.delete_object(Bucket=BUCKET, Key=file["Key"])
    cluster.back_up()
    assert not kops.search(aws.plan_and_restore({"cluster": cluster.name}, settings=SETTINGS)["text"])
    for etcd_cluster in ("events", "main"):
        text = aws.invoke("audit", {}, settings=SETTINGS)["text"]
        assert (
            "no files of main" in text
            and ("applies to events" in text) == (etcd_cluster == "events")
            and not kops.search(text)
        )
        s3.put_object(Bucket=BUCKET, Key=f"{cluster.name}/backups/etcd/{etcd_cluster}/{CREATED}", Body=b"{}")
    assert kops.search(aws.invoke("audit", {}, settings=SETTINGS)["text"])


@pytest.mark.slow
def test_a_restore_goes_on_without_the_state_store_if_s3_keeps_failing(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    snapshots = cluster.back_up()
    aws.fail("s3", "*", count=99_999, code="ServiceUnavailable", status=503)
    answer = aws.plan_and_restore({"cluster": cluster.name}, settings=SETTINGS)
    assert (answer["stage"], answer["backup"]["id"]) == ("done", snapshots["main/a"])
    assert "The state store was not checked" in answer["warnings"][0]


def test_a_plan_takes_a_snapshot_if_s3_lists_files_but_returns_none(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    snapshot = cluster.back_up()["main/a"]
    aws.advance(minutes=10)
    cluster.write_spec(cluster.write_control_files(BUCKET))
    aws.fail("s3", "GetObject", count=99_999, code="ServiceUnavailable", status=503)
    for fields in ({}, {"backup": snapshot}):
        planned = plan(aws, cluster, settings=SETTINGS, **fields)
        assert planned["backup"]["id"] == snapshot
        assert "s3:GetObject failed" in planned["text"]


def test_a_listing_may_take_minutes(aws, monkeypatch):
    """It does if etcd-manager may not delete its old backups. Here the pages are short and slow instead."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.write_control_files(BUCKET)
    for _ in range(15):
        aws.advance(minutes=1)
        newest = cluster.back_up_by_kops(SETTINGS["STATE_STORE"])
    monkeypatch.setenv("MOTO_S3_DEFAULT_MAX_KEYS", "1")
    # Only these pages are slow. Other calls that run at the same time would add to the time of a page.
    aws.before_each_call.append(
        lambda call: "/etcd/main/" in call.parameters.get("Prefix", "") and aws.advance(seconds=4)
    )
    assert plan(aws, cluster, settings=SETTINGS)["backup"]["id"] == newest
    assert operations(aws).count("ListObjectsV2") > 30


def test_a_cluster_with_folders_in_two_state_stores_is_refused(aws):
    """Whoever may write to the other one would supply the data."""
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    stores = [cluster.write_control_files(bucket) for bucket in (BUCKET, "other-team")]
    refused = refusal(plan, aws, cluster, settings={"STATE_STORE": ",".join(stores)})
    assert refused.type == "StateStoreUnsafe" and all(store in refused.message for store in stores)


def test_a_backup_with_a_huge_version_of_etcd_is_not_good(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    store = Store(aws, cluster)
    aws.advance(minutes=15)
    newest = cluster.back_up_by_kops(SETTINGS["STATE_STORE"])
    store.write(f"{newest}/_etcd_backup.meta", json.dumps({"etcdVersion": "3.5." + "1" * 400_000}))
    planned = plan(aws, cluster, settings=SETTINGS)
    assert planned["backup"]["id"] != newest and "too large" in planned["text"]


def test_a_lifecycle_rule_is_found_before_it_deletes_a_file(aws, cluster):
    store = Store(aws, cluster, region="us-east-1")
    rule = {"ID": "old files", "Status": "Enabled", "Filter": {"Prefix": store.folder}, "Expiration": {"Days": 90}}
    store.s3.put_bucket_lifecycle_configuration(Bucket=BUCKET, LifecycleConfiguration={"Rules": [rule]})
    [found], text = audit(aws)
    assert "old files" in run_commands(aws, text)
    assert 'etcd-cluster-created: expiry-date="Sun, 21 Feb 2027 00:00:00 GMT", rule-id="old files"' in found
    store.s3.delete_bucket_lifecycle(Bucket=BUCKET)
    assert audit(aws)[0] == []


def test_old_backups_are_found(aws, cluster):
    aws.advance(days=3)
    store = Store(aws, cluster)
    for file in store.read():
        if file.endswith(("_etcd_backup.meta", "etcd.backup.gz")):
            store.lose(file.removeprefix(store.folder))
    for file in ("_etcd_backup.meta", "etcd.backup.gz"):
        store.write(f"2026-11-23T06:00:12Z-000042/{file}")
    text = aws.invoke("audit", {}, settings=SETTINGS)["text"]
    assert "backups_stopped" in text and "The newest is from 2026-11-23 06:00 UTC" in text
    log = 'kubectl() { echo "GRPC server listening"; echo "$@: backup failed"; }'
    assert run_commands(aws, f"{log}\n{text}", "kubectl").endswith("k8s-app=etcd-manager-main: backup failed\n")


@pytest.mark.parametrize(("interval", "minutes"), [(None, 45), ("15m0s", 45), ("1h0m0s", 180)])
def test_backups_are_overdue_after_three_intervals(aws, cluster, interval, minutes):
    store = SETTINGS["STATE_STORE"]
    Store(aws, cluster)
    cluster.write_spec(store)
    if interval:
        s3, file = aws.boto("s3"), cluster.file_in(store, "cluster-completed.spec")
        spec = yaml.safe_load(s3.get_object(**file)["Body"])
        for etcd_cluster in spec["spec"]["etcdClusters"]:
            etcd_cluster["manager"] = {"backupInterval": interval}
        s3.put_object(**file, Body=yaml.dump(spec))
    cluster.back_up_by_kops(store)
    aws.advance(minutes=minutes - 5)
    overdue = f"has stopped making backups of main of {cluster.name}"
    assert overdue not in aws.invoke("audit", {}, settings=SETTINGS)["text"]
    aws.advance(minutes=10)
    assert overdue in aws.invoke("audit", {}, settings=SETTINGS)["text"]


def test_an_unreadable_state_store_is_a_warning(aws, cluster):
    Store(aws, cluster).lose(CREATED)
    aws.fail("s3", "ListObjectsV2", count=99, code="AccessDenied", status=403)
    text = aws.invoke("audit", {}, settings=SETTINGS)["text"]
    assert "s3:ListBucket failed" in text and f"WARNING  {cluster.name}  state_store_unsafe" in text


def test_a_restore_that_etcd_manager_would_undo_is_refused(aws, cluster, tmp_path):
    cluster.back_up()
    volumes = cluster.volumes
    store = Store(aws, cluster)
    store.write(COMMAND)
    with pytest.raises(FunctionError, match="overwrites newer data") as error:
        aws.plan_and_restore({"cluster": cluster.name}, settings=SETTINGS)
    assert error.value.type == "StateStoreUnsafe"
    assert cluster.volumes == volumes

    store.follow(error.value.message, tmp_path)
    store.lose(SPEC)
    answer = aws.plan_and_restore({"cluster": cluster.name}, settings=SETTINGS)
    assert answer["stage"] == "done"
    assert any("etcd-cluster-spec of main" in warning for warning in answer["warnings"])


def test_the_objects_that_stand_for_folders_are_no_private_keys(aws, cluster):
    s3, keys = Store(aws, cluster).s3, f"{cluster.name}/pki/private/"
    for folder in ("", "kubernetes-ca/"):
        s3.put_object(Bucket=BUCKET, Key=keys + folder)
    assert plan(aws, cluster, settings=SETTINGS)["stage"] == "planned"
    s3.delete_object(Bucket=BUCKET, Key=f"{keys}kubernetes-ca/keyset.yaml")
    audit = aws.invoke("audit", {}, settings=SETTINGS)
    assert audit["clusters"][0]["restorable"] is False and "no private keys" in audit["text"]
    assert refusal(plan, aws, cluster, settings=SETTINGS).type == "StateStoreUnsafe"


@pytest.mark.parametrize("missing", ["bucket", "private keys"])
def test_a_restore_is_refused_if_new_control_plane_nodes_could_not_boot(aws, cluster, missing):
    cluster.back_up()
    if missing == "private keys":
        Store(aws, cluster).s3.delete_object(Bucket=BUCKET, Key=f"{cluster.name}/pki/private/kubernetes-ca/keyset.yaml")
    wanted = {"bucket": "bucket doesn't exist. Check its name", "private keys": "no private keys .* can't boot"}
    with pytest.raises(FunctionError, match=wanted[missing]) as error:
        aws.plan_and_restore({"cluster": cluster.name}, settings=SETTINGS)
    assert error.value.type == "StateStoreUnsafe"

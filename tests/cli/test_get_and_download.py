"""`get` and `download`, and what all commands that look into backups do with Secrets and with hostile files. Some tests
need `etcd` and `etcdctl` on the PATH.
"""

import base64
import gzip
import hashlib
import json
import os
import random
import re
import shutil
import subprocess
import zlib
from pathlib import Path
from typing import Any

import pytest

from harness.etcd import Member, encode, free_port
from harness.images import FIXTURES, kubernetes_objects, message, put_on, replaced_image
from harness.lambda_runtime import binary
from harness.programs import require

OBJECTS = json.loads((FIXTURES / "kubernetes-objects/objects.json").read_text())["objects"]
BEFORE = gzip.decompress((FIXTURES / "kubernetes-objects/before.db.gz").read_bytes())
# Far more than any of these files may take. Unlike the time on the clock, they don't depend on how busy the machine is.
LIMITS = ["prlimit", "--cpu=30", f"--data={256 << 20}", f"--fsize={64 << 20}", "--core=0"]
PASSWORDS = ("correct-horse-battery", "tr0ub4dor-and-three")
CONTROL_CODES = "\x1b]0;title\x07\x1b[2J\r\x9b31m"


def run(*arguments: Any, status: int | None = 0, cwd: Path | None = None) -> subprocess.CompletedProcess:
    """Runs the command without any settings of AWS. With `status=None`, both a result and an error will do."""
    line = [*LIMITS, binary("etcd-backup"), *arguments]
    done = subprocess.run(
        line, env={"PATH": os.environ["PATH"]}, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, timeout=300
    )
    done.stdout, done.stderr = done.stdout.decode(), done.stderr.decode()
    assert done.returncode in ((0, 1) if status is None else (status,)) and "panicked" not in done.stderr, (
        arguments,
        done.stderr,
    )
    assert done.returncode == 0 or (done.stderr + done.stdout).strip()
    return done


def get(*arguments: Any) -> Any:
    return json.loads(run("get", *arguments, "-o", "json").stdout)


def names(listed: dict[str, Any]) -> list[str]:
    assert (listed["apiVersion"], listed["kind"]) == ("v1", "List")
    return sorted(f"{item['kind']} {item['metadata']['name']}" for item in listed["items"])


def written(path: Path, content: bytes) -> Path:
    path.write_bytes(content)
    return path


@pytest.fixture
def before(tmp_path) -> Path:
    """member/snap/db of a cluster with the namespace `shop`."""
    return written(tmp_path / "db", BEFORE)


@pytest.fixture
def cluster(aws):
    """The namespace `shop` is in a backup of kops and in a snapshot. It was deleted before the next snapshot."""
    cluster = aws.cluster(etcd_clusters=("main",), control_plane_nodes=1)
    cluster.store = cluster.write_control_files("my-kops-state")
    put_on(aws, cluster, {"main/a": kubernetes_objects("before")})
    cluster.by_kops = cluster.back_up_by_kops(cluster.store)
    aws.advance(hours=1)
    cluster.snapshot = cluster.back_up()["main/a"]
    aws.advance(hours=1)
    put_on(aws, cluster, {"main/a": kubernetes_objects("after")})
    cluster.back_up()
    aws.advance(hours=1)
    return cluster


def stored(kind: str, name: str, namespace: str, *fields: tuple[int, Any], metadata: bytes = b"") -> bytes:
    """A built-in object as the API server stores it."""
    metadata = message((1, name.encode()), (3, namespace.encode())) + metadata
    return b"k8s\0" + message((1, message((1, b"v1"), (2, kind.encode()))), (2, message((1, metadata), *fields)))


def entry(key: str, value: str) -> bytes:
    return message((1, key.encode()), (2, value.encode()))


def secret(name: str, password: str, *more: tuple[int, Any]) -> bytes:
    """As `kubectl apply` leaves it."""
    applied = json.dumps({"kind": "Secret", "data": {"password": encode(password)}, "stringData": {"again": password}})
    annotation = message((12, entry("kubectl.kubernetes.io/last-applied-configuration", applied)))
    return stored("Secret", name, "bank", (2, entry("password", password)), (3, b"Opaque"), *more, metadata=annotation)


def widget(namespace: str, name: str, spec: str, kind: str = "Widget") -> str:
    metadata = {"name": name, "namespace": namespace}
    return json.dumps({"apiVersion": "example.com/v1", "kind": kind, "metadata": metadata})[:-1] + f', "spec": {spec}}}'


@pytest.fixture(scope="module")
def snapshots(tmp_path_factory) -> list[Path]:
    """Two snapshots by etcdctl. The passwords and the hostile objects were changed between them."""
    require("etcd", "etcdctl")
    directory = tmp_path_factory.mktemp("snapshots")
    etcd, paths = Member("etcd-a", directory / "etcd", free_port()), []
    values: dict[str, str | bytes] = {
        **{
            f"namespaces/{name}": stored("Namespace", name, "")
            for name in ("kube-system", "bank", "odd", "big", "evil")
        },
        "configmaps/odd/newer": stored("ConfigMap", "newer", "odd", (2, entry("colour", "blue")), (999, b"new")),
        "configmaps/odd/encrypted": b"k8s:enc:aescbc:v1:key1:" + bytes(range(64)),
        "example.com/widgets/odd/cbor": b"\xd9\xd9\xf7\xa1\x44kind\x46Widget",
        "configmaps/big/big": stored("ConfigMap", "big", "big", (2, entry("lines", "a line\n" * 100_000))),
    }
    try:
        for number, password in enumerate(PASSWORDS):
            codes = f"{CONTROL_CODES}{number}"
            values |= {
                "secrets/bank/changed": secret("changed", password),
                f"secrets/bank/only-{number}": secret(f"only-{number}", password),
                "secrets/bank/newer": secret("newer", password, (999, password.encode())),
                "secrets/bank/cut": secret("cut", password)[:-12],
                "secrets/bank/json": json.dumps(
                    {
                        "apiVersion": "v1",
                        "kind": "Secret",
                        "metadata": {"name": "json", "namespace": "bank"},
                        "data": {"a": encode(password)},
                    }
                ),
                "secrets/bank/bad-json": json.dumps(
                    {"apiVersion": "v1", "kind": "Secret", "data": password, "stringData": [password]}
                ),
                f"configmaps/evil/a{codes}": stored("ConfigMap", f"a{codes}", "evil"),
                f"configmaps/{codes}/a": stored("ConfigMap", "a", codes),
                "configmaps/evil/value": stored(
                    "ConfigMap", "value", "evil", (2, entry(codes, codes)), (2, entry("lines", f"a\n{codes}\n"))
                ),
                "configmaps/evil/long": b"k8s\0\x12" + b"\xff" * 8 + bytes([number + 1]),
                "configmaps/evil/empty": b"",
                "example.com/widgets/evil/kind": widget("evil", "kind", "1", kind=codes),
                "example.com/widgets/evil/value": widget("evil", "value", json.dumps({codes: codes})),
                "example.com/widgets/evil/deep": widget("evil", "deep", "[" * 100_000 + str(number) + "]" * 100_000),
                "example.com/widgets/evil/array": f"[{number}]",
            }
            for key, value in values.items():
                etcd.put(f"/registry/{key}", value)
            paths.append(directory / f"{number}.db")
            subprocess.run(
                ["etcdctl", f"--endpoints=127.0.0.1:{etcd.port}", "snapshot", "save", paths[-1]],
                check=True,
                capture_output=True,
            )
            del values[f"secrets/bank/only-{number}"]
            etcd.call("kv/deleterange", {"key": encode(f"/registry/secrets/bank/only-{number}")})
    finally:
        etcd.stop()
    return paths


def test_a_database_and_a_backup_of_kops_are_read_without_aws(aws, before, tmp_path):
    by_kops = written(tmp_path / "etcd.backup.gz", gzip.compress(BEFORE + hashlib.sha256(BEFORE).digest()))
    for file in (before, by_kops):
        assert re.search(r"Deployment\S* +1\b|\b1 +Deployment", run("get", file).stdout)
        assert re.search(r"shop +.*web", run("get", file, "deployments").stdout)
    in_parts = written(tmp_path / "parts.gz", gzip.compress(BEFORE[:100_000]) + gzip.compress(BEFORE[100_000:]))
    assert get(before, "deploy") == get(by_kops, "deploy") == get(in_parts, "deploy")
    assert "--at" not in run("get", before, "deploy/nope", status=1).stderr  # a file has no other times

    for arguments in (
        ["get", before],
        ["undelete", before, "-n", "shop"],
        ["diff", before, by_kops],
        ["download", before, tmp_path / "copy"],
    ):
        done = aws.command(*map(str, arguments), environment={"KOPS_STATE_STORE": "s3://my-kops-state"})
        assert done.returncode == 0, done
    assert not aws.calls
    assert before.read_bytes() == BEFORE


def test_a_file_without_a_slash_is_an_error_that_suggests_one(tmp_path):
    written(tmp_path / "snapshot.db", BEFORE)
    line = [binary("etcd-backup"), "get", "snapshot.db"]
    done = subprocess.run(line, env={}, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode and "./snapshot.db" in done.stderr
    run("get", "./snapshot.db", cwd=tmp_path)


def test_a_database_that_is_too_large_is_not_called_damaged(before):
    os.truncate(before, 17 << 30)
    error = json.loads(run("get", before, "-o", "json", status=1).stdout)
    assert error["errorType"] == "FileError" and "too large" in error["errorMessage"]


def test_kinds_are_named_as_for_kubectl(before):
    for kind in ("Deployment", "deployment", "deployments", "deploy", "deployments.apps"):
        assert names(get(before, kind)) == ["Deployment web"]
    assert names(get(before, "widgets.example.com", "-A")) == ["Widget blue"]
    assert names(get(before, "svc,deploy,hpa,ing", "web", "-n", "shop")) == [
        f"{kind} web" for kind in ("Deployment", "HorizontalPodAutoscaler", "Ingress", "Service")
    ]
    assert names(get(before, "cm", "prices", "settings", "-n", "shop")) == ["ConfigMap prices", "ConfigMap settings"]
    assert names(get(before, "deploy", "-n", "kube-system")) == []
    assert {item["metadata"]["namespace"] for item in get(before, "cm")["items"]} >= {"shop", "kube-system"}
    assert "Deploymnet" in run("get", before, "Deploymnet", status=1).stderr
    assert "wbe" in run("get", before, "deploy", "wbe", "-n", "shop", status=1).stderr


def test_a_named_object_has_its_revision_and_no_managed_fields(before):
    [expected] = [object for object in OBJECTS if object["key"] == "/registry/deployments/shop/web"]
    web = get(before, "deployment/web", "-n", "shop")
    assert web == get(before, "deploy", "web", "-n", "shop") == get(before, "deploy")["items"][0]
    assert web["spec"] == expected["json"]["spec"] and web["status"]
    assert web["metadata"]["resourceVersion"] == str(expected["revision"])
    assert "managedFields" not in web["metadata"]
    assert "\nkind: Deployment\n" in run("get", before, "deployment/web", "-n", "shop", "-o", "yaml").stdout


def test_a_backup_of_a_cluster_is_chosen_by_time_or_id(aws, cluster, before):
    def command(*options: str) -> Any:
        return aws.command(
            "get",
            cluster.name,
            "deploy/web",
            "-n",
            "shop",
            "-o",
            "json",
            *options,
            environment={"KOPS_STATE_STORE": cluster.store},
        )

    assert command().returncode == 1
    for options, used in [
        (["--at", "2026-11-22T09:00:00Z"], cluster.snapshot),
        (["--at", "2026-11-22T08:00:00Z"], cluster.by_kops),
        (["--backup", cluster.snapshot], cluster.snapshot),
        (["--backup", cluster.by_kops], cluster.by_kops),
    ]:
        done = command(*options)
        assert done.returncode == 0 and used in done.stderr, done
        assert json.loads(done.stdout) == get(before, "deploy/web", "-n", "shop")
    assert command("--at", "2026-11-22T07:00:00Z").returncode == 1
    assert not [call for call in aws.calls if call.is_write]


def test_an_object_from_a_newer_kubernetes_is_printed_with_a_warning(snapshots):
    for command in (["get", snapshots[0], "cm/newer", "-o", "yaml"], ["undelete", snapshots[0], "cm/newer"]):
        done = run(*command, "-n", "odd")
        assert "colour: blue" in done.stdout
        assert "stored by a newer Kubernetes; 1 field is missing" in done.stderr


@pytest.mark.parametrize(
    ("kind", "name", "words"), [("configmaps", "encrypted", "encrypted at rest"), ("widgets", "cbor", "unknown format")]
)
def test_an_object_that_cannot_be_read_is_named_as_such(snapshots, kind, name, words):
    for command, *options in (
        ["get"],
        ["get", "-o", "yaml"],
        ["get", name, "-o", "json"],
        ["undelete"],
        ["undelete", name],
    ):
        done = run(command, snapshots[0], kind, *options, "-n", "odd", status=None)
        assert re.search(f"{name}.*{words}", done.stdout + done.stderr), done


def test_a_reader_that_has_enough_is_no_error(snapshots):
    for arguments in ("get $1 cm -n big -o yaml", "get $1 cm -n big -o json", "undelete $1 cm -n big"):
        line = ["bash", "-c", f"$0 {arguments} | head -1; exit $PIPESTATUS", binary("etcd-backup"), snapshots[0]]
        done = subprocess.run(line, capture_output=True, text=True)
        assert done.returncode in (0, 141) and done.stdout and not re.search("panicked|pipe", done.stderr), done


def all_output(snapshots: list[Path], kinds: str, *options: str) -> str:
    """What `get`, `undelete` and `diff` print about these kinds, in all their forms."""
    commands: list[list[Any]] = [["diff", *snapshots, kinds, *more] for more in ([], ["--patch"], ["--patch", "--all"])]
    commands += [
        ["get", snapshots[1]],
        ["get", snapshots[1], kinds],
        ["undelete", snapshots[1], kinds],
        ["diff", *snapshots, "--patch"],
    ]
    runs = [
        run(*command, *options, *form, status=None)
        for command in commands
        for form in ([], ["-o", "json"], ["-o", "yaml"])
    ]
    return "".join(done.stdout + done.stderr for done in runs)


def test_values_of_secrets_are_only_printed_if_asked_for(snapshots):
    def passwords_in(text: str) -> list[str]:
        # Base64 has three forms, depending on what comes before.
        forms = {password: [password, *(encode(password[skip:])[:16] for skip in range(3))] for password in PASSWORDS}
        return [password for password in PASSWORDS if any(form in text for form in forms[password])]

    text = all_output(snapshots, "secrets") + all_output(snapshots, "secrets", "-n", "bank")
    for name in ("changed", "newer", "cut", "json", "bad-json"):
        done = run("get", snapshots[1], "secret", name, "-n", "bank", "-o", "yaml", status=None)
        text += done.stdout + done.stderr
    done = run("undelete", snapshots[1], "-n", "bank")
    assert not passwords_in(text + done.stdout + done.stderr)
    changes = json.loads(run("diff", *snapshots, "secrets", "-o", "json").stdout)["changes"]
    assert {("changed", "changed"), ("deleted", "only-0"), ("created", "only-1")} <= {
        (it["change"], it["name"]) for it in changes
    }

    assert get(snapshots[1], "secret/changed", "-n", "bank", "--secrets")["data"] == {"password": encode(PASSWORDS[1])}
    assert passwords_in(run("undelete", snapshots[0], "secret/changed", "-n", "bank", "--secrets").stdout) == [
        PASSWORDS[0]
    ]
    assert passwords_in(run("diff", *snapshots, "secret/changed", "--patch", "--secrets").stdout) == list(PASSWORDS)


@pytest.mark.slow
def test_hostile_objects_send_no_control_codes_to_the_terminal(snapshots):
    text = all_output(snapshots, "configmaps,widgets", "-n", "evil") + all_output(snapshots, "configmaps,widgets")
    assert "title" in text
    assert not re.findall(r".{0,60}[\0-\x08\x0b-\x1f\x7f-\x9f]", text)
    codes = f"{CONTROL_CODES}1"
    assert get(snapshots[1], "cm/value", "-n", "evil")["data"][codes] == codes


def commands_for(file: Path | str, other: Path) -> list[list[Any]]:
    return [
        ["get", file],
        ["get", file, "deploy,cm,widgets", "-o", "yaml"],
        ["undelete", file, "-n", "shop"],
        ["diff", other, file, "--patch"],
    ]


def gzip_of_zeros(start: bytes = b"") -> bytes:
    """Unpacks to 4 GiB."""
    packer = zlib.compressobj(wbits=31)
    first, zeros = [packer.compress(part) + packer.flush(zlib.Z_FULL_FLUSH) for part in (start, bytes(4 << 20))]
    return first + zeros * 1024


def test_what_is_no_database_is_an_error_that_names_the_file(before, tmp_path):
    packed = gzip.compress(BEFORE)
    contents = {
        "empty": b"",
        "text": b"apiVersion: v1\n" * 1000,
        "cut": BEFORE[: len(BEFORE) // 8],
        "cut.gz": packed[: len(packed) // 2],
    }
    contents |= {"zeros.gz": gzip_of_zeros(), "twice.gz": gzip.compress(packed)}
    os.mkfifo(tmp_path / "fifo")
    files = [written(tmp_path / name, content) for name, content in contents.items()]
    for file in [*files, tmp_path, tmp_path / "fifo", tmp_path / "missing", "/dev/zero"]:
        for command in [*commands_for(file, before), ["download", file, tmp_path / "copy"]]:
            done = run(*command, status=1)
            assert str(file) in done.stderr and not done.stdout, done
        assert not (tmp_path / "copy").exists()


def test_no_more_is_unpacked_than_the_database_has(before, tmp_path):
    assert get(written(tmp_path / "padded.gz", gzip_of_zeros(BEFORE)), "deploy") == get(before, "deploy")


def test_flipped_bits_cause_no_crash(before, tmp_path):
    """Half of them are in the headers of pages, which tell where everything else is."""
    for seed in range(12):
        chance, content = random.Random(seed), bytearray(BEFORE)
        used = [at for at in range(0, len(BEFORE), 4096) if any(BEFORE[at : at + 64])]
        for _ in range(2 ** (seed // 2 + 3)):
            content[chance.choice(used) + chance.randrange(64 if seed % 2 else 4096)] ^= 1 << chance.randrange(8)
        file = written(tmp_path / f"flipped-{seed}", content)
        for command in commands_for(file, before):
            run(*command, status=None)


def test_a_snapshot_with_a_wrong_checksum_is_not_used_silently(snapshots, tmp_path):
    """Otherwise a download would give the damage a right checksum."""
    file = written(tmp_path / "snapshot.db", snapshots[0].read_bytes().replace(b"colour", b"cOlour"))
    assert "checksum" in run("download", file, tmp_path / "copy", status=1).stderr
    assert not (tmp_path / "copy").exists()


def served_from(snapshot: Path) -> dict[str, dict[str, Any]]:
    """The keys that etcd returns after its own tool has restored a snapshot."""
    assert snapshot.stat().st_mode & 0o777 == 0o600
    data = snapshot.with_suffix(".etcd")
    tool = shutil.which("etcdutl") or "etcdctl"
    done = subprocess.run([tool, "snapshot", "restore", snapshot, "--data-dir", data], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    etcd = Member("default", data, free_port())
    try:
        return {base64.b64decode(entry["key"]).decode(): entry for entry in etcd.entries()}
    finally:
        etcd.stop()
        shutil.rmtree(data)  # etcd's logs take 128 MB


def test_etcd_starts_from_a_download_of_a_cluster(aws, cluster, before, tmp_path):
    require("etcd", "etcdctl")
    run("download", before, tmp_path / "file.db")
    expected = served_from(tmp_path / "file.db")
    assert {object["key"] for object in OBJECTS if object["namespace"] == "shop" and object["offer"]} - set(
        expected
    ) == {
        "/registry/configmaps/shop/old-flags"  # deleted before the backup
    }
    for name, backup in {"snapshot.db": cluster.snapshot, "kops.db": cluster.by_kops}.items():
        done = aws.command("download", cluster.name, str(tmp_path / name), "--backup", backup, "--state", cluster.store)
        assert done.returncode == 0, done
        served = served_from(tmp_path / name)
        assert served.keys() == expected.keys()
        # The emulated AWS renews the Leases.
        assert not [key for key in served if served[key] != expected[key] and "leases/" not in key]


def test_a_download_of_a_snapshot_by_etcdctl_has_the_secrets(snapshots, tmp_path):
    run("download", snapshots[0], tmp_path / "copy.db")
    assert base64.b64decode(served_from(tmp_path / "copy.db")["/registry/secrets/bank/changed"]["value"]) == secret(
        "changed", PASSWORDS[0]
    )


def test_a_download_refuses_an_emptied_etcd_unless_it_is_named_and_warns_of_an_old_backup(aws, tmp_path):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    store = cluster.write_control_files("my-kops-state")

    def download(name, *options):
        return aws.command("download", cluster.name, str(tmp_path / name), "--state", store, *options)

    assert download("fresh").stderr == ""
    aws.advance(hours=3)
    old = download("old")
    assert old.returncode == 0 and "is 3 hours old" in old.stderr

    good = cluster.back_up_by_kops(store)
    aws.advance(minutes=15)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    empty = cluster.back_up_by_kops(store)
    refused = download("new", "-o", "json")
    assert refused.returncode == 1 and json.loads(refused.stdout)["errorType"] == "BackupDoubtful"
    assert f"{tmp_path}/new -o json --backup {good}" in refused.stdout and not (tmp_path / "new").exists()
    assert download("new", "--backup", empty).returncode == 0
    assert aws.command("get", cluster.name, "namespaces", "--state", store).returncode == 0


def test_a_download_overwrites_nothing(before, tmp_path):
    mine = written(tmp_path / "mine", b"mine")
    (tmp_path / "link").symlink_to(tmp_path / "elsewhere")
    for target in (mine, before, tmp_path / "link", tmp_path):
        assert str(target) in run("download", before, target, status=1).stderr
    assert (mine.read_bytes(), before.read_bytes()) == (b"mine", BEFORE)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["db", "link", "mine"]


def test_get_names_the_missing_permission_and_offers_itself_again(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    cluster.back_up()
    aws.fail("ebs", "ListSnapshotBlocks", count=99, code="AccessDeniedException", status=403)
    run = aws.command("get", cluster.name, "deployments", "web", "-n", "shop")
    assert run.returncode == 1
    assert "ebs:ListSnapshotBlocks" in run.stderr
    assert run.stderr.splitlines()[-3:-1] == [
        "When that is solved, try again:",
        f"etcd-backup get {cluster.name} deployments web -n shop --region eu-west-2",
    ]
    for advice in ("restore", "--copy", "replace"):
        assert advice not in run.stderr.lower()

"""Labels, the kind `all`, `-o name` and mistyped kinds; standard output; files that must be unpacked first."""

import gzip
import hashlib
import json
import shutil
import subprocess
from pathlib import Path

import pytest
import zstandard

from harness.history import shop, step
from harness.images import FIXTURES
from harness.lambda_runtime import binary

BEFORE, AFTER = (FIXTURES / f"kubernetes-objects/{name}.db.gz" for name in ("before", "after"))
DATABASE = gzip.decompress(BEFORE.read_bytes())


def run(*arguments, status=0, **options):
    options = {"stdout": subprocess.PIPE, "text": True} | options
    done = subprocess.run([binary("etcd-backup"), *arguments], env={}, stderr=subprocess.PIPE, **options)
    assert done.returncode == status, done
    return done


def names(*arguments):
    return run("get", BEFORE, *arguments, "-o", "name").stdout.split()


def test_get_prints_names_as_kubectl_does():
    assert names("ing/web", "deploy/web", "widget/blue", "ns/shop") == [
        "deployment.apps/web",
        "widget.example.com/blue",
        "ingress.networking.k8s.io/web",
        "namespace/shop",
    ]
    kinds = {name.partition("/")[0] for name in names("all", "-n", "shop")}
    assert {"pod", "service", "deployment.apps", "cronjob.batch"} <= kinds and not {"configmap", "secret"} & kinds
    assert "only for the command get" in run("diff", BEFORE, AFTER, "-o", "name", status=2).stderr


def test_labels_select_the_same_objects_in_get_diff_and_undelete():
    asked = ["secrets", "-n", "shop", "-l", "owner=helm"]
    release = "sh.helm.release.v1.web.v3"
    assert names(*asked) == [f"secret/{release}"]
    assert set(names(*asked[:-1], "owner!=helm")) == set(names(*asked[:3])) - {
        f"secret/{release}",
        "secret/payment-key",
    }
    assert "-l leaves out some objects" in run("get", BEFORE, *asked).stderr  # payment-key is encrypted
    assert run("diff", BEFORE, AFTER, *asked).stdout == f"deleted  Secret shop/{release}\n"
    done = run("undelete", BEFORE, *asked, "--secrets", "-o", "json")
    assert [item["metadata"]["name"] for item in json.loads(done.stdout)["items"]] == [release]
    [replace] = [line for line in done.stderr.splitlines() if "kubectl replace" in line]
    assert "owner=helm" in replace and "payment-key" in done.stderr
    assert "KEY=VALUE" in run("get", BEFORE, "-l", "app in (web)", status=2).stderr


def test_a_mistyped_kind_is_an_error_in_diff():
    done = run("diff", BEFORE, AFTER, "Deploymnet,cm", status=1)
    assert "Deploymnet" in done.stderr and "No changes" not in done.stderr and not done.stdout
    assert "No changes" in run("diff", BEFORE, BEFORE, "widgets,csidrivers").stderr


def test_history_takes_labels_and_refuses_a_mistyped_kind(aws):
    name = shop(aws).name
    done = aws.command("history", name, "Deploymnet")
    assert done.returncode == 1 and "Unknown kind Deploymnet" in done.stderr, done
    assert "Widget shop/red" in aws.command("history", name, "widgets").stdout  # its definition was deleted
    assert "Deployment shop/web" in aws.command("history", name, "all", "-l", "!canary").stdout
    done = aws.command("history", name, "all", "-l", "canary", "-n", "shop")
    assert done.returncode == 0 and not done.stdout and "no namespace" not in done.stderr, done
    assert "no namespace shpo" in aws.command("history", name, "-n", "shpo").stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ["get", BEFORE],
        ["get", BEFORE, "cm", "-o", "json"],
        ["diff", BEFORE, AFTER],
        ["undelete", BEFORE, "-n", "shop"],
        ["download", BEFORE, "-"],
        ["completions", "bash"],
        ["--help"],
    ],
)
def test_a_full_disk_for_standard_output_is_an_error(arguments):
    with Path("/dev/full").open("w") as full:
        assert "Standard output can't be written" in run(*arguments, status=1, stdout=full).stderr


def test_download_writes_to_standard_output_unless_it_is_a_terminal(aws, tmp_path):
    for more in ([], ["-o", "json"]):
        done = run("download", BEFORE, "-", *more, text=False, cwd=tmp_path)
        assert done.stdout == DATABASE + hashlib.sha256(DATABASE).digest()
    assert not list(tmp_path.iterdir())
    done = aws.command_in_background("download", str(BEFORE), "-", terminal=True).result()
    assert done.returncode == 1 and "is a terminal" in done.stdout and len(done.stdout) < 300


def test_the_error_says_what_to_unpack_or_to_name(tmp_path):
    database = tmp_path / "etcd/member/snap/db"
    database.parent.mkdir(parents=True)
    database.write_bytes(DATABASE)
    (tmp_path / "a.zst").write_bytes(zstandard.compress(DATABASE))
    for form in ("zip", "gztar"):
        shutil.make_archive(tmp_path / "a", form, tmp_path / "etcd")
    for name, words in {"a.zip": "unzip", "a.zst": "zstd -d", "a.tar.gz": "tar -xf", "etcd": str(database)}.items():
        assert words in run("get", tmp_path / name, status=1).stderr


def test_a_part_of_a_replayed_state_has_the_objects_of_the_whole(aws, tmp_path):
    name, at = shop(aws).name, ["--at", f"{step('delete the namespace blog')[0]:%Y-%m-%dT%H:%M:%SZ}"]
    assert aws.command("download", name, str(tmp_path / "whole"), *at).returncode == 0
    for asked in (["deploy/web", "-n", "shop"], ["all,cm,ns"], ["widgets", "-n", "shop"]):
        done = aws.command("get", name, *asked, *at, "-o", "json")
        assert "etcd's log in" in done.stderr and "metadata" in done.stdout, done
        assert done.stdout == run("get", tmp_path / "whole", *asked, "-o", "json").stdout

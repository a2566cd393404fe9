"""Compares this project with what people would use instead. `make bench` runs all parts, and `make bench ONLY=objects`
one.

`make bench ONLY=restore SIZE=8GiB` restores a database of that size. It needs six times as much room in TMPDIR, and as
much memory for the function's disk.

The emulated AWS answers at once. Calls to the real AWS take longer, for the functions and for the alternatives.
Seconds depend on the machine, so a time is only compared with another one of the same run.
"""

import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from breadth import breadth
from harness import lambda_runtime, large_database
from harness.aws import SCHEDULED_EVENT, Aws
from harness.command import Command
from harness.emulated_aws.aws import OPERATIONS
from harness.emulated_aws.call import Answer, Call
from harness.fleet import FULL_SIZE, Cluster
from harness.history import snapshot_of
from harness.images import put_on
from harness.small_disk import small_disk
from harness.terraform import start_terraform
from measuring import RELEASE, cost_of, peak_kib, programs_in, report, report_target, seconds
from scale import daily_runs, large_audit, morning, quarter_report, table

# `EphemeralStorage` of the function restore in template.yaml.
LAMBDA_DISK_MIB = 10240
# An efficient script: it lists the volumes and the snapshots once, and counts them in memory.
AUDIT_BY_BOTO3 = """
import boto3, collections, resource
ec2 = boto3.client("ec2")
def read(operation, member, **options):
    filters = [{"Name": "tag-key", "Values": ["k8s.io/etcd/*"]}]
    for page in ec2.get_paginator(operation).paginate(Filters=filters, PaginationConfig={"PageSize": 1000}, **options):
        yield from page[member]
volumes = [volume["VolumeId"] for volume in read("describe_volumes", "Volumes")]
snapshots = collections.Counter(snapshot["VolumeId"] for snapshot in read("describe_snapshots", "Snapshots", OwnerIds=["self"]))
assert len(volumes) > 10_000 and all(snapshots[volume] == 14 for volume in volumes)
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
"""


def cold_start(aws: Aws) -> None:
    """The time from the start of a new process of `converge` to its answer."""
    aws.invoke("converge", {})

    def start() -> None:
        for running in list(aws.functions.values()):
            running.kill()
        aws.invoke("converge", {"action": "plan"})

    report("converge: plan in a new process", min(seconds(start) for _ in range(5)), peak_kib(aws, "converge"))


def plan(aws: Aws) -> None:
    """`converge` and Terraform compare the same role and DLM policy with the desired ones."""
    with tempfile.TemporaryDirectory() as directory:
        try:
            terraform = start_terraform(aws, Path(directory), checks_provider=True)
        except pytest.skip.Exception as reason:
            print(f"converge and Terraform: not measured. {str(reason).partition(':')[0]}.")
            return
        aws.invoke("converge", {"action": "plan"})
        duration = min(seconds(aws.invoke, "converge", {"action": "plan"}) for _ in range(5))
        report("converge: plan in a process that runs", duration, peak_kib(aws, "converge"))
        report("  terraform plan", min(seconds(terraform, "plan") for _ in range(5)))


def hourly_read(aws: Aws) -> None:
    """What one read of the newest backup uses, from kops's backup and from a snapshot. `SIZE` is the database's."""
    size, size_bytes = database_size()
    with tempfile.TemporaryDirectory() as directory, patch.object(aws, "wait", partial(aws.wait, real_seconds=3600)):
        image = large_database.volume(Path(directory), size_bytes)
        for store in ("s3://my-kops-state", "none"):
            aws.reset()
            cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), volume=FULL_SIZE)
            cluster.write_control_files("my-kops-state")
            aws.settings |= {"STATE_STORE": store, "DRILL_INTERVAL_DAYS": "0"}
            cluster.back_up()
            aws.invoke("restore", SCHEDULED_EVENT)
            aws.advance(hours=1)
            put_on(aws, cluster, {"main/a": image})
            if store == "none":
                cluster.back_up()
            else:
                cluster.back_up_by_kops(store)
            aws.calls.clear()
            duration = seconds(aws.invoke, "restore", SCHEDULED_EVENT)
            report(f"hourly read of {size}, state store {store}", duration, peak_kib(aws, "restore"))
            print("  calls:", dict(Counter(call.operation for call in aws.calls)))


def restore(aws: Aws) -> None:
    """Three members with a database in which all keys are live.

    If Lambda's disk is too small, the command does the work.
    """
    size, size_bytes = database_size()
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        try:
            aws.settings["TMPDIR"] = str(stack.enter_context(small_disk(LAMBDA_DISK_MIB)))
        except pytest.skip.Exception as reason:
            print(f"restore: the function's disk has no limit, because {reason}.")
        stack.enter_context(patch.object(aws, "wait", partial(aws.wait, real_seconds=3 * 3600)))
        image = large_database.volume(Path(directory), size_bytes)
        cluster = lost_cluster(aws, image)
        event, began = {"cluster": cluster.name}, time.perf_counter()
        try:
            aws.invoke("restore", {**event, "action": "plan"})
            refusal = None
        except lambda_runtime.FunctionError as error:
            assert error.type == "DiskTooSmall", error
            refusal = error
        report(f"restore: a plan with a database of {size}", time.perf_counter() - began, peak_kib(aws, "restore"))
        aws.calls.clear()
        began = time.perf_counter()
        if refusal:
            print(f"  {refusal}")
            answer, peak = restore_locally(aws, cluster.name, directory)
        else:
            answer, peak = aws.restore(event), peak_kib(aws, "restore")
        duration = time.perf_counter() - began
        assert answer.get("stage") == "done", answer
        written = sum(call.operation == "PutSnapshotBlock" for call in aws.calls) // 2
        report(f"restore{' --local' if refusal else ''}: three members, {written} MiB written", duration, peak)


def restore_cpu(aws: Aws) -> None:
    """The CPU time of a plan and of its restore. `BEFORE` is the folder with the programs of another release build."""
    (size, size_bytes), before, times = database_size(), os.environ.get("BEFORE"), []
    with tempfile.TemporaryDirectory() as directory, patch.object(aws, "wait", partial(aws.wait, real_seconds=3600)):
        image = large_database.volume(Path(directory), size_bytes)
        for folder in [RELEASE, Path(before).absolute()] if before else [RELEASE]:
            aws.reset()
            event = {"cluster": lost_cluster(aws, image).name}
            with programs_in(folder):
                with cost_of(aws) as plan:
                    aws.invoke("restore", {**event, "action": "plan"})
                with cost_of(aws) as whole:
                    assert aws.restore(event)["stage"] == "done"
            print(f"restore_cpu: {size}, {'this build' if folder == RELEASE else before}")
            report("  a plan", plan.cpu_seconds)
            report("  a restore of three members", whole.cpu_seconds)
            times.append((plan.cpu_seconds, whole.cpu_seconds))
    for what, (now, then) in zip(("a plan", "a restore"), zip(*times, strict=True), strict=True) if before else []:
        report_target(f"{what}, ratio", now / then, 1 / 2)


def file(aws: Aws) -> None:
    """The command restores the same data to the same cluster, from a backup and from a file."""
    size, size_bytes = database_size()
    with (
        tempfile.TemporaryDirectory() as directory,
        patch.object(aws, "wait", partial(aws.wait, real_seconds=3 * 3600)),
    ):
        image, path = large_database.volume(Path(directory), size_bytes), f"{directory}/etcd.db"
        run = aws.command("download", lost_cluster(aws, image).name, path, environment={"TMPDIR": directory})
        assert run.returncode == 0, run

        def measure(*options: str) -> tuple[float, int]:
            aws.reset()
            aws.has_stack = False
            cluster, began = lost_cluster(aws, image), time.perf_counter()
            answer, peak = restore_locally(aws, cluster.name, directory, *options)
            assert answer.get("stage") == "done", answer
            return time.perf_counter() - began, peak

        (usual, usual_peak), (duration, peak) = measure(), measure("--file", path)
    report(f"file: restore --local of a backup with {size}", usual, usual_peak)
    report(f"  --file: {duration / usual:.2f} times the time, {peak / usual_peak:.2f} times the memory", duration, peak)


def database_size() -> tuple[str, int]:
    """SIZE as it was written, and in bytes."""
    size = os.environ.get("SIZE") or "1GiB"
    if not (match := re.fullmatch(r"(\d+) ?([MG])iB", size)):
        sys.exit("SIZE: expected a size like 300MiB or 8GiB")
    return size, int(match[1]) << {"M": 20, "G": 30}[match[2]]


def lost_cluster(aws: Aws, image: Path) -> Cluster:
    """Only a snapshot of this image is left of each of its three members."""
    cluster = aws.cluster(etcd_clusters=("main",), volume=FULL_SIZE)
    put_on(aws, cluster, dict.fromkeys(cluster.volumes, image))
    cluster.back_up()
    cluster.lose_volumes()
    aws.call_seconds = 0.002  # calls run in parallel
    aws.after_each_call.append(forget_block)
    return cluster


def restore_locally(aws: Aws, cluster: str, directory: str, *options: str) -> tuple[Any, int]:
    """The answer of the command, and its peak memory in KiB at its last call to EC2."""
    peaks = []
    aws.after_each_call.append(lambda call: call.service == "ec2" and peaks.append(peak_kib(aws, "etcd-backup")))
    run = aws.command("restore", cluster, "--local", "--yes", "-o", "json", *options, environment={"TMPDIR": directory})
    return json.loads(run.stdout), peaks[-1]


def forget_block(call: Call) -> None:
    """The emulated AWS keeps all calls. With their blocks, it would need the memory of all written databases."""
    if call.operation == "PutSnapshotBlock":
        call.request.body = call.parameters["BlockData"] = b""


def audit(aws: Aws) -> None:
    """1,667 clusters with 10,002 volumes and 140,028 snapshots, in an account with 60,000 other snapshots."""
    policy_id = aws.invoke("converge", {})["policy_id"]
    volumes, snapshots = [], []
    for number in range(10_002):
        cluster, etcd_cluster, member = (
            f"k{number // 6}.mycompany.tld",
            ("main", "events")[number % 2],
            "abc"[number % 3],
        )
        tags = {
            "Name": f"{member}.etcd-{etcd_cluster}.{cluster}",
            "KubernetesCluster": cluster,
            f"kubernetes.io/cluster/{cluster}": "owned",
            f"k8s.io/etcd/{etcd_cluster}": f"{member}/a,b,c",
            "k8s.io/role/master": "1",
        }
        volume = f"<volumeId>vol-{number:017x}</volumeId>"
        volumes.append(
            f"<item>{volume}<size>20</size><snapshotId/><availabilityZone>eu-west-2{member}</availabilityZone>"
            "<status>available</status><createTime>2026-01-01T00:00:00.000Z</createTime><volumeType>gp3</volumeType>"
            f"<encrypted>false</encrypted>{tag_set(tags)}</item>"
        )
        tags |= {
            "SnapshotCreator": "DLM",
            "aws:dlm:lifecycle-policy-id": policy_id,
            "aws:dlm:lifecycle-schedule-name": "Daily 2 week etcd snapshots",
        }
        for day in range(9, 23):
            snapshots.append(
                f"<item><snapshotId>snap-{len(snapshots):017x}</snapshotId>{volume}<status>completed</status>"
                f"<startTime>2026-11-{day:02}T06:04:11.000Z</startTime><progress>100%</progress><ownerId>{aws.account}</ownerId>"
                f"<volumeSize>20</volumeSize><storageTier>standard</storageTier>{tag_set(tags)}</item>"
            )
    for _ in range(60_000):
        snapshots.append(
            f"<item><snapshotId>snap-{len(snapshots):017x}</snapshotId><ownerId>{aws.account}</ownerId></item>"
        )
    operations = {
        "ec2:DescribeVolumes": lambda _, call: page(call, "volumeSet", volumes),
        "ec2:DescribeSnapshots": lambda _, call: page(call, "snapshotSet", snapshots),
    }
    with patch.dict(OPERATIONS, operations):
        durations = [seconds(aws.invoke, "audit", {})]
        calls, peak = sum(call.operation == "DescribeSnapshots" for call in aws.calls), peak_kib(aws, "audit")
        # One run is so short that its time varies by a third.
        durations += [seconds(aws.invoke, "audit", {}) for _ in range(4)]
        report("audit: 10,002 volumes with 140,028 snapshots", statistics.median(durations), peak)
        print(f"  it made {calls} calls for {len(snapshots) // 1000 + 1} pages of snapshots")
        by_boto3 = report_python("  only reading them with boto3", aws, AUDIT_BY_BOTO3)
        report_target("ratio", statistics.median(durations) / by_boto3, 1 / 10)


def velero(aws: Aws, snapshots: int = 200_000) -> None:
    """The same work in two accounts. In one of them, Velero has given the cluster's tags to snapshots of pods."""
    name = "k8s.mycompany.tld"
    work = {
        "the daily check": ("restore", SCHEDULED_EVENT),
        "a plan": ("restore", {"cluster": name, "action": "plan"}),
        "list": ("restore", {"cluster": name, "action": "list"}),
        "the audit": ("audit", {}),
    }

    def measure(of_pods: int) -> Iterator[tuple[float, int, int]]:
        """The seconds, the peak memory in KiB and the number of received snapshots, each in a new process."""
        aws.reset()
        aws.invoke("converge", {})
        cluster = aws.cluster(name)
        aws.advance(hours=24)
        cluster.back_up_by_velero(snapshots=of_pods, volumes=of_pods // 200)
        for function, event in work.values():
            for running in list(aws.functions.values()):
                running.kill()
            aws.calls.clear()
            duration = seconds(aws.invoke, function, event)
            received = sum(call.listed for call in aws.calls if call.operation == "DescribeSnapshots")
            yield duration, peak_kib(aws, function), received

    print(f"velero: without and with {snapshots:,} snapshots of pods. The times are mostly those of the emulation")
    for what, without, with_them in zip(work, [*measure(0)], [*measure(snapshots)], strict=True):
        is_within = with_them[2] == without[2] and with_them[1] <= without[1] + 20 * 1024
        report(f"  {what}: {without[2]} snapshots received", *without[:2])
        report(f"    with them: {with_them[2]}, {'within' if is_within else 'NOT WITHIN'} 20 MiB more", *with_them[:2])


def objects(_: Aws) -> None:
    """`get` and `diff` on snapshots of 500 MB with 250,000 objects, and the restore with which a look into one begins
    otherwise.
    """
    etcd = shutil.which("etcdutl") or shutil.which("etcdctl")
    if not etcd or not shutil.which("time"):
        print("objects: not measured. etcdctl or GNU time isn't installed.")
        return
    before, after = large_database.snapshots(objects=250_000, megabytes=500)
    command = lambda_runtime.binary("etcd-backup")
    limit, peak, _ = fastest_run(etcd, "snapshot", "restore", before, "--data-dir", "restored")
    report(f"objects: {Path(etcd).name} snapshot restore, {before.stat().st_size / 1e6:.0f} MB", limit, peak)
    one = ["deployment/web", "-n", large_database.namespace(7), "-o", "yaml"]
    for what, factor, arguments, is_right in (
        ("get", 1 / 3, ["get", before], lambda text: "Deployment" in text),
        ("get of one object", 1 / 3, ["get", before, *one], lambda text: "kind: Deployment" in text),
        ("diff", 1 / 2, ["diff", before, after, "-o", "json"], lambda text: len(json.loads(text)["changes"]) > 1000),
        ("diff --patch", 1 / 2, ["diff", before, after, "--patch"], lambda text: text.count("web:2") >= 1000),
    ):
        duration, peak, printed = fastest_run(command, *arguments)
        assert is_right(printed), printed[:1000]
        report(f"  {what}", duration, peak)
        report_target("ratio", duration / limit, factor)


def replay(aws: Aws, megabytes: int = 500, log_megabytes: int = 320) -> None:
    """`get --at` with a log of 320 MB on a database of 500 MB. The times are those of the command's processor."""
    if not shutil.which("time"):
        print("replay: not measured. GNU time isn't installed.")
        return
    cluster, start = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), volume=FULL_SIZE), Command._start

    def start_measured(run: Command, line: list[Any], *rest: Any) -> None:
        start(run, ["time", "--format=%U %S %M", *line], *rest)

    def get(*options: str) -> tuple[float, int, datetime]:
        """The seconds, the peak memory in KiB, and when a Lease was last renewed."""
        with (
            patch.object(Command, "_start", start_measured),
            patch.object(aws, "wait", partial(aws.wait, real_seconds=3600)),
        ):
            run = aws.command("get", cluster.name, f"lease/node-{0:031}", "-n", "kube-system", "-o", "yaml", *options)
        assert run.returncode == 0, run
        user, system, peak = run.stderr.split()[-3:]
        return (
            float(user) + float(system),
            int(peak),
            datetime.fromisoformat(re.search(r"renewTime: \D?([-:T\d]+)", run.stdout)[1]),
        )

    with tempfile.TemporaryDirectory() as directory:
        began = aws.now.replace(microsecond=0)
        epoch = int(began.replace(tzinfo=UTC).timestamp())
        earlier, later, between = large_database.volumes_with_log(Path(directory), megabytes, log_megabytes, epoch)
        ended = began + timedelta(seconds=between)
        snapshot_of(aws, cluster, earlier, began)
        aws.advance(seconds=between)
        snapshot_of(aws, cluster, later, ended)
        at = ended - timedelta(seconds=30)
        plain, plain_peak, _ = get()
        duration, peak, renewed = get("--at", f"{at:%Y-%m-%dT%H:%M:%SZ}")
    assert at - timedelta(seconds=25) <= renewed <= at, (renewed, at)
    print(f"replay: processor time with a log of {log_megabytes} MB on a database of {megabytes} MB")
    report("  get, which reads one snapshot", plain, plain_peak)
    report("  get --at", duration, peak)
    report_target("ratio", duration / plain, 2)
    report_target("MiB", peak / 1024, 267)


def history(aws: Aws) -> None:
    """`history` over 3 and over 24 backups of kops with 64 MiB each. Its memory must not grow with their number."""
    cluster, peaks = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",), volume=FULL_SIZE), []
    with tempfile.TemporaryDirectory() as directory:
        put_on(aws, cluster, {"main/a": large_database.volume(Path(directory), 64 << 20)})
        store = cluster.write_control_files("my-kops-state")
        for _ in range(23):
            aws.advance(hours=1)
            cluster.back_up_by_kops(store)
    aws.after_each_call.append(lambda call: call.service == "s3" and peaks.append(peak_kib(aws, "etcd-backup")))
    for count in (3, 24):
        aws.calls.clear()
        with patch.object(aws, "wait", partial(aws.wait, real_seconds=3600)):
            duration = seconds(
                aws.command, "history", cluster.name, "--local", "--state", store, "--since", f"{count - 1}h"
            )
        reads = sum(call.operation == "GetObject" and call.parameters["Key"].endswith(".gz") for call in aws.calls)
        report(f"history: {count} backups of kops with 64 MiB, {reads} reads", duration, peaks[-1])


def fastest_run(*command: Any) -> tuple[float, int, str]:
    """The seconds, the peak memory in KiB and the output of the fastest of three runs, each in a new directory."""

    def run() -> tuple[float, int, str]:
        with tempfile.TemporaryDirectory(dir=lambda_runtime.ROOT / "target") as directory:
            # The peak memory of a child of this process would include that of this process.
            line, environment = ["time", "--format=%M", *command], {**os.environ, "ETCDCTL_API": "3"}
            began = time.perf_counter()
            done = subprocess.run(line, cwd=directory, env=environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stderr
            return time.perf_counter() - began, int(done.stderr.split()[-1]), done.stdout

    return min(run() for _ in range(3))


def tag_set(tags: dict[str, str]) -> str:
    items = (f"<item><key>{key}</key><value>{value}</value></item>" for key, value in tags.items())
    return f"<tagSet>{''.join(items)}</tagSet>"


def page(call: Call, name: str, items: list[str]) -> Answer:
    """A page of up to 1,000 items. Like EC2, this cuts the page first and filters it afterwards."""
    start = int(call.parameters.get("NextToken", 0))
    end = start + 1000
    token = f"<nextToken>{end}</nextToken>" if end < len(items) else ""
    selected = items[start:end]
    for requested in call.parameters["Filters"]:
        if requested["Name"] == "snapshot-id":  # as in `snap-*f`
            selected = [item for item in selected if f"{requested['Values'][0][-1]}</snapshotId>" in item]
        else:
            selected = [item for item in selected if "<key>k8s.io/etcd/" in item]
    text = f"<{call.operation}Response><{name}>{''.join(selected)}</{name}>{token}</{call.operation}Response>"
    return Answer(200, {"Content-Type": "text/xml;charset=UTF-8"}, text.encode())


def report_python(what: str, aws: Aws, script: str, *arguments: str) -> float:
    """Measures a script that prints its peak memory in KiB."""
    command = [sys.executable, "-c", script, *arguments]
    began = time.perf_counter()
    printed = subprocess.run(command, env=aws.environment_of("script"), check=True, stdout=subprocess.PIPE).stdout
    report(what, duration := time.perf_counter() - began, int(printed))
    return duration


def main() -> None:
    of_data = hourly_read, restore, restore_cpu, file, objects, replay, history
    of_accounts = audit, velero, large_audit, quarter_report, daily_runs, morning, table, breadth
    parts = {part.__name__: part for part in (cold_start, plan, *of_data, *of_accounts)}
    if not set(sys.argv[1:]) <= set(parts):
        sys.exit(f"The parts are: {' '.join(parts)}")
    aws = Aws()
    with programs_in(RELEASE):
        for name in sys.argv[1:] or parts:
            aws.reset()
            aws.take_usual_time()
            parts[name](aws)
    aws.reset()


if __name__ == "__main__":
    main()

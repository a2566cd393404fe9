"""Follows each page that shows output, and compares that output. `make docs` writes it; see harness/pages.py."""

import json
import os
import re
import subprocess
import textwrap
import time
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.command import QUESTION, without_control_codes
from harness.etcd import Member, free_port
from harness.history import image, shop
from harness.images import node, put_on, replaced_image, sound_image, with_objects
from harness.invariants import assert_runs_on
from harness.lambda_runtime import ROOT
from harness.pages import COLUMNS, FIRST_RESTORE, OUTPUT, Page
from harness.programs import require
from harness.restore_helpers import resources
from harness.shell import blocks, run_bash, run_with_real_cli

NAME = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"
ETCD = "3.5.21"


def deploy(aws, **options):
    """A cluster with a state store, and a stack that has just been deployed."""
    cluster = aws.cluster(**options)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    for etcd_cluster in {member.partition("/")[0] for member in cluster.members}:
        spec = {"memberCount": len(cluster.control_plane_nodes), "etcdVersion": ETCD}
        file = cluster.file_in(STORE, f"backups/etcd/{etcd_cluster}/control/etcd-cluster-spec")
        aws.boto("s3").put_object(**file, Body=json.dumps(spec))
    cluster.write_spec(STORE, etcd=ETCD)
    aws.invoke("converge", {})
    return cluster


def wait_until(aws, cluster, moment):
    """kops makes a backup then, and 4 more minutes pass. Days are those of November 2026."""
    aws.advance(seconds=(datetime.fromisoformat(f"2026-11-{moment}") - aws.now).total_seconds())
    cluster.back_up_by_kops(STORE, etcd=ETCD)
    aws.advance(minutes=4)


def restore(page, name, values=None):
    """Agrees to the plan. Returns the plan with the question, the progress, and the rest."""
    screen = page.screen(name, values, typed=f"{NAME}\n")
    plan, progress, rest = re.fullmatch(rf"(.*{QUESTION}.*?){NAME}\n+((?:✓[^\n]*\n)+)(.*)", screen, re.DOTALL).groups()
    assert "etcd was healthy" in " ".join(rest.split()), screen
    return plan, progress, rest


def wrapped(text):
    """As an e-mail program would. Indented lines, commands and events stay whole."""
    lines = text.splitlines()
    is_whole = re.compile(" |etcd-backup |aws |Or invoke ").match
    return "\n".join(line if is_whole(line) else textwrap.fill(line, COLUMNS, break_on_hyphens=False) for line in lines)


def test_each_page_with_output_is_followed_here():
    pages = [page for page in [ROOT / "README.md", *ROOT.glob("docs/**/*.md")] if OUTPUT.search(page.read_text())]
    followed = re.findall(r'Page\(aws, "(.*?)"\)', (ROOT / __file__).read_text())
    assert sorted(str(page.relative_to(ROOT)) for page in pages) == sorted(followed)


def test_readme(aws, tmp_path, monkeypatch):
    require("jq")
    monkeypatch.chdir(tmp_path)
    cluster = deploy(aws)
    wait_until(aws, cluster, "22 09:15")
    cluster.lose_volumes()
    with Page(aws, "README.md") as page:
        invoke = page.command_before("response")
        status, _, text = run_bash(aws, invoke).partition("\n")
        assert "FunctionError" not in status
        page.show("response", wrapped(text.partition("\n  Volumes")[0]) + "\n…")
    [status_event] = re.findall('`({.*"status"})`', page.text)
    assert text in run_bash(aws, re.sub("{.*}", status_event, invoke))
    assert_runs_on(aws, cluster, {})
    # If the call fails, the file still has the last response.
    assert "is done" not in run_bash(aws, f"aws() {{ false; }}\n{invoke}\ntrue")


def test_getting_started(aws):
    aws.settings["DRILL_INTERVAL_DAYS"] = "7"
    cluster = deploy(aws)
    wait_until(aws, cluster, "22 07:45")
    with Page(aws, "docs/getting-started.md") as page:
        assert page.run("converge").startswith("Nothing to change.")
        assert page.run("audit").startswith("OK")
        assert re.search(r"main/a\W+(snap-\w+)", page.run("backup"))[1] in aws.ec2.snapshots
        before = resources(aws)
        assert "has passed" in page.run("drill") and resources(aws) == before


# Runbooks


def test_lost_cluster(aws, restore_rules):
    cluster = deploy(aws)
    wait_until(aws, cluster, "22 09:15")
    cluster.lose_volumes()
    aws.take_usual_time()
    with Page(aws, "docs/runbooks/lost-cluster.md") as page:
        assert "volume_missing" in page.run("audit", code=3)
        for name, part in zip(["plan", "progress", "done"], restore(page, "plan"), strict=True):
            page.show(name, re.sub(r"( *terraform state rm .*\n)+", "    terraform state rm …\n", part))
    assert_runs_on(aws, cluster, {})


@pytest.mark.slow
def test_roll_back(aws, restore_rules):
    cluster = deploy(aws, control_plane_nodes=1)
    wait_until(aws, cluster, "22 09:15")
    old = cluster.volumes
    first = aws.plan_and_restore({"cluster": NAME})["restore_id"]
    aws.advance(minutes=10)
    with Page(aws, "docs/runbooks/roll-back.md") as page:
        assert first in page.show("status", page.screen("status").partition("\n\n")[0] + "\n…")
        plan, *_ = restore(page, "plan", {FIRST_RESTORE: first})
        page.show("plan", plan.partition("\n  Volumes")[0] + "\n…")
    assert aws.ec2.snapshots[re.search(r"snap-\w+", plan)[0]].volume_id in old.values()
    assert_runs_on(aws, cluster, {})


def test_undo_a_deletion(aws, tmp_path):
    aws.clock.move_to(datetime(2026, 12, 25, 20, 30))
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    put_on(aws, cluster, {"main/a": image("earlier")})
    environment = {"KOPS_STATE_STORE": cluster.write_control_files("my-kops-state")}
    shop(aws, cluster, with_later=False)
    # The emulated AWS would renew the Leases in a new snapshot, and so break the checksums of the log.
    aws.after_each_call.append(lambda _: [setattr(one, "live_until", None) for one in aws.ec2.snapshots.values()])
    with Page(aws, "docs/runbooks/undo-a-deletion.md") as page, open(tmp_path / "blog.yaml", "w+") as file:
        run_bash(aws, *blocks(page.path, "1. Take a backup now"))
        history = page.run("history", environment=environment)
        page.run("undelete", stdout=file.fileno(), environment=environment)
        assert "name: fresh" in (tmp_path / "blog.yaml").read_text()
    [take_back] = blocks(page.path, "Take the whole cluster back in time")
    assert re.search("'(.*)'", take_back)[1] + "  deleted  Namespace blog" in history
    assert "replayed from" in run_bash(aws, take_back)


def test_deleted_cluster(aws):
    """test_deleted_cluster.py follows all steps, in both ways."""
    cluster = deploy(aws, control_plane_nodes=1)
    wait_until(aws, cluster, "22 09:15")
    cluster.delete_by_kops(STORE)
    with Page(aws, "docs/runbooks/deleted-cluster.md") as page:
        backup = re.search(r"snap-\w+", page.run("list", {"$CLUSTER": NAME}))[0]
        cluster.update_by_kops(control_plane_nodes=1)
        aws.advance(minutes=10)
        put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a"), "events/a": sound_image("events", "a", "a")})
        cluster.write_control_files("my-kops-state")
        cluster.write_spec(STORE, etcd=ETCD)
        plan, *_ = restore(page, "plan", {"$CLUSTER": NAME, "$BACKUP": backup})
        page.show("plan", plan.partition("\nWarning")[0] + "…")


def test_failed_upgrade(aws, tmp_path):
    cluster = deploy(aws, control_plane_nodes=1)
    put_on(aws, cluster, {"main/a": with_objects(sound_image("main", "a", "a"), tmp_path, node("i-0a", "v1.33.4"))})
    wait_until(aws, cluster, "22 09:15")
    aws.advance(minutes=30)
    cluster.write_spec(STORE, kubernetes="1.34.3", etcd=ETCD)
    with Page(aws, "docs/runbooks/failed-upgrade.md") as page:
        warnings = re.findall("^Warning: (?:.+\n)+", page.screen("warning"), re.MULTILINE)
        page.show("warning", *[warning for warning in warnings if "1.33" in warning])
        cluster.write_spec(STORE, kubernetes="1.33.4", etcd=ETCD)
        [command] = blocks(page.path, "5. Restore")
        plan = run_bash(aws, f"{command.strip()} --dry-run")
        assert "upgraded" not in plan and "Kubernetes 1.33.4" in " ".join(plan.split())
        page.show("contents", re.search("  Contents .*", plan)[0])
        assert "is done" in run_bash(aws, f"{command.strip()} --yes")


@pytest.mark.slow
def test_restore_by_hand(aws):
    require("aws")
    cluster = aws.cluster(etcd_clusters=("main",))
    snapshots, old, nodes = cluster.back_up(), cluster.volumes, cluster.control_plane_nodes
    store = cluster.write_control_files("my-kops-state")
    aws.boto("s3").delete_object(**cluster.file_in(store, "backups/etcd/main/control/etcd-cluster-created"))
    with Page(aws, "docs/runbooks/restore-by-hand.md") as page:
        prepare, list_files, write_file, *_, create, untag, terminate, wait, function, give_tags, _, _ = blocks(
            page.path
        )

        def paste(block, values=None):
            for example, value in (values or {}).items():
                block, count = re.subn(example, value, block)
                assert count, block
            return run_with_real_cli(prepare + block, aws.environment_of("person"))

        assert "etcd-cluster-created" not in paste(list_files)
        assert "etcd-cluster-created" in paste(write_file + list_files)
        for name, ids in {"snapshots": snapshots.values(), "volumes": old.values(), "nodes": nodes}.items():
            printed = page.show(name, paste(page.command_before(name)).replace("\t", "  "))
            assert re.findall(r"\b(?:snap|vol|i)-\w+", printed) == [*ids]
    new = {
        member: paste(create, {r"snap-\w+": id, "eu-west-2a": f"eu-west-2{member[-1]}"}).strip()
        for member, id in snapshots.items()
    }
    paste(untag, {r"vol-\w+ vol-\w+": " ".join(old.values())})
    paste(terminate, {r"i-\w+ i-\w+": " ".join(nodes)})
    aws.advance(minutes=2)
    paste(wait, {r"i-\w+ i-\w+": " ".join(nodes)})
    assert not cluster.volumes
    for id in new.values():
        paste(function + give_tags, {r"vol-\w+": id})

    assert_runs_on(aws, cluster, new)
    volumes = {*aws.ec2.volumes}
    cluster.update_by_kops()
    assert {*aws.ec2.volumes} == volumes and cluster.volumes == new and not aws.violations


def test_alerts(aws):
    cluster = deploy(aws, control_plane_nodes=1)
    wait_until(aws, cluster, "23 04:45")
    aws.planned_snapshots[cluster.volumes["main/a"]] = ["missing"] * 10
    wait_until(aws, cluster, "23 07:00")
    aws.invoke("restore", SCHEDULED_EVENT)
    wait_until(aws, cluster, "23 07:56")
    assert [finding["kind"] for finding in aws.invoke("audit", {})["findings"]] == ["snapshot_missing"]
    with Page(aws, "docs/runbooks/alerts.md") as page:
        page.show("alert", wrapped(aws.messages[-1]["message"]))
    run_bash(aws, "set -e\n" + "".join(blocks(page.path, "snapshot_missing")))
    assert [finding["kind"] for finding in aws.invoke("audit", {})["findings"]] == ["retention_wrong"]


# Runbooks with a real etcd


# Where an etcd-manager pod has etcdctl, by kops's manifests. A folder has either etcd's whole image, or its programs.
PODS = {
    "images": ["/opt/etcd-v3.5.4/usr/local/bin/etcdctl", "/opt/etcd-v3.6.5/usr/local/bin/etcdctl"],
    "programs": ["/opt/etcd-v3.5.4/etcdctl", "/opt/etcd-v3.6.5/etcdctl"],
    "without etcd 3.6": ["/opt/etcd-v3.5.4/etcdctl"],
}


def with_etcdctl(member, script, pod="images", shell="bash"):
    """Runs a script after docs/guides/etcdctl.md. `kubectl exec` starts this machine's etcdctl, without TLS."""
    port = 4002 if member.name.startswith("etcd-events-") else 4001
    _, values, function, *_ = blocks("docs/guides/etcdctl.md")
    stand_in = f"""
    kubectl() {{
      case "$6" in {"|".join(PODS[pod])}) ;; *) echo "$6: no such file or directory" >&2; return 1 ;; esac
      if [ "$7" = version ]; then command etcdctl version; return; fi
      [ "$8" = https://127.0.0.1:{port} ] && shift 14 &&
      command etcdctl --endpoints http://127.0.0.1:{member.port} --dial-timeout 60s --command-timeout 60s "$@"
    }}
    """
    command = [shell, "-e", "-o", "pipefail", "-c", stand_in + values + function + script]
    run = subprocess.run(
        command, env={"PATH": os.environ["PATH"]}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    version = re.match("etcdctl version: .*\nAPI version: .*\n", run.stdout)
    assert version, run.stdout
    run.stdout = run.stdout.removeprefix(version[0])
    return run


def until_it_works(member, script):
    """etcd refuses to change its members until it has known for some seconds which of them are up."""
    for _ in range(120):
        if (run := with_etcdctl(member, script)).returncode == 0:
            return run.stdout
        time.sleep(0.5)
    pytest.fail(run.stdout)


def wait_until_the_first_knows_all(members):
    """A member only answers when it has published its name and its address.

    The first member is then asked again, because it only answers when it has applied what the others have published.
    """
    for member in [*members, members[0]]:
        member.revision()


@contextmanager
def started(directory, names):
    """The members of a new etcd cluster."""
    ports = {name: free_port() for name in names}
    peers = ",".join(f"{name}=https://127.0.0.1:{port + 1}" for name, port in ports.items())
    with ExitStack() as running:
        members = []
        for name, port in ports.items():
            members.append(Member(name, directory / name, port, options=["--initial-cluster", peers]))
            running.callback(members[-1].stop)
        wait_until_the_first_knows_all(members)
        yield members


def test_etcdctl_is_found_in_each_kind_of_pod(tmp_path, shell):
    require("etcd", "etcdctl")
    [try_it] = blocks("docs/guides/etcdctl.md", "3. Try it")
    with started(tmp_path, ["etcd-a"]) as [etcd]:
        for pod in PODS:
            [line] = with_etcdctl(etcd, try_it, pod, shell).stdout.splitlines()
            assert ", etcd-a," in line, pod


def test_one_lost_member(aws, tmp_path):
    require("etcd", "etcdctl")
    cluster = deploy(aws)
    wait_until(aws, cluster, "22 09:15")
    node = cluster.attached()["main/c"]
    cluster.lose_volumes("main/c")
    ports = {f"etcd-{name}": free_port() for name in "abc"}
    peers = {name: f"https://127.0.0.1:{port + 1}" for name, port in ports.items()}
    options = ["--initial-cluster", ",".join(f"{name}={url}" for name, url in peers.items())]

    with Page(aws, "docs/runbooks/one-lost-member.md") as page, ExitStack() as running:
        _, backup, _, terminate, health, remove, last_backup, _ = blocks(page.path)
        assert "main/c" in page.run("audit", code=3)
        run_bash(aws, backup)
        cluster.update_by_kops()
        run_bash(aws, terminate.replace("i-0123456789abcdef0", node))
        assert_runs_on(aws, cluster, {})

        a, b, c = members = [Member(name, tmp_path / name, port, options=options) for name, port in ports.items()]
        for member in members:
            running.callback(member.stop)
        c.put("/registry/before", "x")
        c.stop()
        page.show("remove", until_it_works(a, remove))
        a.put("/registry/meanwhile", "x")
        # This is etcd-manager's part.
        until_it_works(a, f"etcdctl member add etcd-c --peer-urls {peers['etcd-c']}")
        blank = Member("etcd-c", tmp_path / "blank", c.port, options=[*options, "--initial-cluster-state", "existing"])
        running.callback(blank.stop)
        assert len(blank.entries()) == 2
        wait_until_the_first_knows_all([a, b, blank])
        assert until_it_works(a, health).count("is healthy") == 3
        assert "main/c" in run_bash(aws, last_backup)


@pytest.mark.parametrize(("members", "staying", "are_nodes_gone"), [("abcde", "abc", True), ("abc", "a", False)])
@pytest.mark.slow
def test_change_members(aws, tmp_path, members, staying, are_nodes_gone):
    """Shrinks a control plane. audit/test_removed_members.py has the rest of the page."""
    require("etcd", "etcdctl", "aws")
    cluster, going = deploy(aws, members=members), members.removeprefix(staying)
    wait_until(aws, cluster, "22 09:15")
    with Page(aws, "docs/runbooks/change-members.md") as page:
        prepare, health, remove, listing, _, _, find, audit, *_ = blocks(page.path, "Shrink the control plane")
        [untag] = blocks("docs/runbooks/one-lost-member.md", "Take a volume out of the cluster")
        run_bash(aws, f"set -e\n{prepare}")
        for prefix, port in {"etcd": "", "etcd-events": blocks("docs/guides/etcdctl.md")[-1]}.items():
            with started(tmp_path, [f"{prefix}-{name}" for name in members]) as etcd:
                assert until_it_works(etcd[0], port + health).count("is healthy") == len(members)
                for member in etcd[len(staying) :] if are_nodes_gone else []:
                    member.stop()
                for name in going:
                    page.show("remove", until_it_works(etcd[0], port + remove.replace("etcd-e", f"{prefix}-{name}")))
                    # If that was the leader, the next request would be lost before the election.
                    etcd[0].revision()
                listed = re.findall(rf", {prefix}-(\w),", until_it_works(etcd[0], port + listing))
                assert sorted(listed) == [*staying]
                # The nodes go, and a minority of the others may fail.
                for member in etcd[len(staying) // 2 + 1 :]:
                    member.stop()
                etcd[0].put("/registry/afterwards", "x")
    cluster.delete_groups(going)
    cluster.update_by_kops(members=staying)
    cluster.write_spec(STORE, etcd=ETCD)
    for name in going:
        for id in run_with_real_cli(find.replace("=e.", f"={name}."), aws.environment_of("person")).split():
            run_bash(aws, untag.replace("vol-0123456789abcdef0", id))
    assert cluster.members == [f"{etcd}/{name}" for etcd in ("events", "main") for name in staying]
    assert run_bash(aws, audit).startswith("OK")


def test_etcd_is_full(aws, tmp_path):
    require("etcd", "etcdctl", "jq")
    with Page(aws, "docs/runbooks/etcd-is-full.md") as page, ExitStack() as running:
        etcd = Member("etcd-a", tmp_path / "etcd", free_port(), options=["--quota-backend-bytes", "1000000"])
        running.callback(etcd.stop)
        etcd.put("/registry/first", "x")
        put = "etcdctl put /registry/large " + "x" * 100_000
        runs = (with_etcdctl(etcd, put) for _ in range(200))
        assert "database space exceeded" in next(run for run in runs if run.returncode).stdout

        _, alarms, compact, defrag, disarm, *_ = blocks(page.path)
        # etcdctl prints this id as a decimal number.
        alarm = re.sub(r"(?<=memberID:)\d+", "10276657743932975437", until_it_works(etcd, alarms))
        assert "NOSPACE" in page.show("alarm", alarm)
        page.show("compact", re.sub(r"\d+", "389", until_it_works(etcd, compact)))
        assert "Finished defragmenting" in until_it_works(etcd, defrag + disarm)
        assert with_etcdctl(etcd, put).returncode == 0 and until_it_works(etcd, alarms) == ""


# Guides


def test_look_into_backups(aws, monkeypatch):
    monkeypatch.chdir(ROOT)
    shop(aws)
    with Page(aws, "docs/guides/look-into-backups.md") as page:
        assert "by kubectl-set" in page.show("history", run_bash(aws, page.command_before("history")))
        assert "web" in page.run("file")


def test_costs(aws):
    aws.settings["HOURLY_RETAIN_COUNT"] = "0"
    cluster = deploy(aws)
    aws.advance(days=14)
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(days=15)
    cluster.back_up_by_kops(STORE, etcd=ETCD)
    before = len(aws.ec2.snapshots)
    with Page(aws, "docs/guides/costs.md") as page:
        page.run("prune", typed=f"{NAME}\n", environment={"KOPS_STATE_STORE": STORE})
    assert before - len(aws.ec2.snapshots) == 3 * 14


def test_report(aws):
    aws.settings["DRILL_INTERVAL_DAYS"] = "7"
    cluster = deploy(aws, control_plane_nodes=1)
    for step in range(17):
        wait_until(aws, cluster, f"{datetime(2026, 11, 23, 7, 45) + timedelta(minutes=90 * step):%d %H:%M}")
        aws.invoke("restore", SCHEDULED_EVENT)
        aws.invoke("audit", {"alert": "changes"})
    with Page(aws, "docs/guides/report.md") as page:
        assert "Daily runs: 2 of 2" in page.run("report")
    assert f"2026-11-24,{NAME},good" in run_bash(aws, blocks(page.path)[1].replace(" > q4.csv", ""))
    [*_, day] = aws.invoke("audit", {"action": "report"})["days"]
    assert [field for field in day if f"`{field}`" not in page.text] == []


def test_migrate_from_terraform(aws):
    """deployment/test_terraform.py does this with the real Terraform."""
    policy = aws.invoke("converge", {}, settings={"RETAIN_COUNT": "7", "HOURLY_RETAIN_COUNT": "0"})["policy_id"]
    aws.policies[policy].tags.clear()
    with Page(aws, "docs/guides/migrate-from-terraform.md") as page:
        assert "7 → 14" in page.run("plan", code=3)


# Reference


def test_settings(aws):
    aws.cluster()
    aws.invoke("converge", {})
    aws.settings["RETAIN_COUNT"] = "30"
    with Page(aws, "docs/reference/settings.md") as page:
        assert "14 → 30" in page.run("retention", typed="yes\n")
        del aws.settings["RETAIN_COUNT"]
        assert "30 → 14" in page.run("consent", code=3)


def test_commands(aws):
    def help_of(*command):
        screen = aws.command(*command, "-h", terminal=True, columns=80).stdout
        return without_control_codes(screen)

    with Page(aws, "docs/reference/commands.md") as page:
        commands = re.findall(r"^  ([a-z]+)  ", page.show("etcd-backup", help_of()), re.MULTILINE)
        for command in {*commands} - {"help"}:
            text = re.sub(r"  -[hV], .*\n|Options of all commands:\n(( .*)?\n)*", "", help_of(command))
            assert (
                f"  etcd-backup {command}"
                in page.show(command, text.replace("Options:\n\n", "")).partition("Example")[2]
            )


def test_events(aws):
    def short(value):
        """Only the first item of each list, without long texts and those that are for the command."""
        if isinstance(value, dict):
            return {key: short(item) for key, item in value.items()}
        if isinstance(value, list):
            return [short(item) for item in value[:1]]
        return "…" if isinstance(value, str) and (len(value) > 50 or value.startswith("{")) else value

    def fields(value):
        if isinstance(value, list):
            return {field for item in value for field in fields(item)}
        return {*value, *fields([*value.values()])} if isinstance(value, dict) else set()

    cluster = deploy(aws, control_plane_nodes=1, etcd_clusters=("main",))
    wait_until(aws, cluster, "22 09:15")
    plan = aws.invoke("restore", {"cluster": NAME, "action": "plan"})
    listed = aws.invoke("restore", {"cluster": NAME, "action": "list"})
    aws.boto("dlm").update_lifecycle_policy(PolicyId=next(iter(aws.policies)), State="DISABLED")
    audit, converge = aws.invoke("audit", {}), aws.invoke("converge", {})
    with Page(aws, "docs/reference/events.md") as page:
        for name, response in {"converge": converge, "audit": audit, "restore": plan, "list": listed}.items():
            page.show(name, json.dumps(short(response), indent=2, ensure_ascii=False))
            assert {field for field in fields(response) if f"`{field}`" not in page.text} == set()

"""Tests that a person sees what the command will do, in which account, and with which state store."""

import json
import re
from datetime import datetime

import pytest

from harness.command import QUESTION, without_control_codes
from harness.invariants import invoke_offered
from harness.large_database import _Writer
from harness.restore_helpers import changes, small_cluster, stopped_at

NAME = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"


def run(aws, line, code=0, **options):
    done = aws.command(*line.split(), **options)
    assert done.returncode == code, done
    return done


def answer_of(aws, line, **options):
    return json.loads(run(aws, f"{line} -o json", **options).stdout)


def words(text):
    """Without colours, line breaks, and what differs between two plans."""
    return " ".join(re.sub(r"r-[0-9a-f]+|\d+ (second|minute)s?", "", without_control_codes(text)).split())


def test_a_plan_of_the_stack_names_the_account_and_each_line_has_the_profile(aws):
    small_cluster(aws)
    planned = aws.invoke("restore", {"cluster": NAME, "action": "plan"})
    assert (planned["account"], planned["region"]) == (aws.account, aws.region)
    assert f"{aws.account}, Region {aws.region}" in planned["summary"] and "--profile" not in planned["text"]

    (aws.home / ".aws").mkdir()
    (aws.home / ".aws/config").write_text("[profile ops]\naws_access_key_id = AKIAOPS\naws_secret_access_key = s\n")
    as_ops = {"access_key_id": "AKIAOPS", "environment": {"AWS_ACCESS_KEY_ID": "AKIAPRODUCTION"}}
    for line, code in [
        (f"restore {NAME} --dry-run", 0),
        (f"status {NAME} --id r-1f2e3d4c5b6a", 1),
        (f"list {NAME}", 0),
        ("audit", 3),
        (f"restore {NAME} --yes", 0),
    ]:
        done = run(aws, f"{line} --profile ops", code, **as_ops)
        offered = re.findall("^ *(?:etcd-backup|aws) .*", done.stdout + done.stderr, re.MULTILINE)
        assert offered and all(f"--region {aws.region} --profile ops" in one for one in offered), done
    begun, alert = aws.messages
    assert "--profile" not in begun["message"]
    assert "etcd-backup restore" in alert["message"] and "--profile" not in alert["message"]


@pytest.mark.parametrize("of_stack", ["none", "s3://another-store"])
def test_if_the_stack_does_not_know_the_state_store_the_command_offers_to_run_here(aws, of_stack):
    cluster = small_cluster(aws)
    aws.boto("s3", "us-east-1").create_bucket(Bucket="another-store")
    cluster.write_control_files("my-kops-state")
    aws.advance(minutes=50)
    newest = cluster.back_up_by_kops(STORE)
    aws.settings["STATE_STORE"] = of_stack
    mine = {"environment": {"KOPS_STATE_STORE": STORE}}
    said = f"Your state store {STORE} isn't"
    for line in ["audit", f"list {NAME}", f"restore {NAME} --at 2020-01-01T00:00Z", f"restore {NAME}"]:
        done = aws.command(*line.split(), **mine)
        offer = (done.stdout + done.stderr).partition(said)[2]
        assert re.search(f"^ *etcd-backup {line.split()[0]} .* --state {STORE} --local$", offer, re.MULTILINE), done
    assert invoke_offered(aws, offer)["backup"]["id"] == newest

    aws.settings["STATE_STORE"] = f"s3://another-store,{STORE}/"
    assert said not in run(aws, f"list {NAME}", **mine).stdout


def test_the_state_store_comes_from_where_kops_reads_it(aws):
    small_cluster(aws)

    def used(**variables):
        return re.search(r"--state (\S+)", run(aws, f"list {NAME}", environment=variables).stdout)[1]

    (aws.home / ".kops").mkdir()
    (aws.home / ".kops/config").write_text("kops_state_store: s3://of-config\n")
    assert used() == "s3://of-config"
    (aws.home / ".kops.yaml").write_text("KOPS_STATE_STORE: 's3://of-yaml' # ours\nother: [1]\n")
    assert (used(), used(KOPS_STATE_STORE="s3://of-variable")) == ("s3://of-yaml", "s3://of-variable")
    (aws.home / ".kops.yaml").write_text("")
    assert "Warning" not in run(aws, f"list {NAME}").stderr
    (aws.home / ".kops.yaml").write_text("kops_state_store: [")
    assert ".kops.yaml can't be read" in words(run(aws, f"list {NAME}").stderr)


def test_a_file_with_another_prefix_is_not_taken_for_an_empty_cluster(aws, tmp_path):
    def file(name, *keys):
        writer = _Writer(tmp_path / name)
        writer.add((key, b"{}") for key in keys)
        writer.finish()
        return tmp_path / name

    other = file("openshift.db", b"compact_rev_key", b"/kubernetes.io/pods/shop/web")
    for line in [f"get {other}", f"diff {other} {other}", f"undelete {other} -n shop"]:
        assert "Its keys begin with /kubernetes.io/." in words(run(aws, line, 1).stderr)
    mixed = file("calico.db", b"/calico/v1/ready", b"/registry/pods/shop/web")
    assert "web" in run(aws, f"get {mixed} pods").stdout


def test_the_question_comes_after_the_same_text_as_that_of_a_dry_run(aws):
    small_cluster(aws)
    shown = words(run(aws, f"restore {NAME} --dry-run", terminal=True).stdout).partition("Plan ")[2]
    for advice in ["All changes since the backup are lost", "first take a backup", "Pause kops and Terraform"]:
        assert advice in shown
    # The question takes the place of the command that applies the plan.
    shown, applies = shown.split(": etcd-backup restore ")
    assert "--id" in applies
    for options in ["", "-o json"]:
        asked = words(run(aws, f"restore {NAME} {options}", 1, typed="no\n").stdout)
        assert f"{shown}. To restore, {QUESTION}" in asked


@pytest.mark.parametrize(
    ("stage", "has_newer_backup", "resumes"),
    [("creating_volumes", True, False), ("creating_volumes", False, True), ("starting_etcd", False, True)],
)
def test_after_a_restore_has_stopped_a_dry_run_shows_what_yes_does(
    aws, restore_rules, stage, has_newer_backup, resumes
):
    aws.snapshot_pending_seconds = aws.terminating_seconds = aws.launching_seconds = 4
    cluster = aws.cluster(NAME, control_plane_nodes=1)
    cluster.back_up()
    stopped = stopped_at(aws, cluster, stage)
    aws.advance(minutes=90)
    backup = cluster.back_up()["main/a"] if has_newer_backup else stopped["backup"]["id"]
    aws.advance(minutes=10)
    calls = len(aws.calls)
    shown = answer_of(aws, f"restore {NAME} --dry-run")
    assert not changes(aws, calls)
    assert ("since the backup" in shown["text"]) == (stage == "creating_volumes")
    done = answer_of(aws, f"restore {NAME} --yes")
    for answer in shown, done:
        assert (answer["backup"]["id"], answer["restore_id"] == stopped["restore_id"]) == (backup, resumes)


@pytest.mark.parametrize("line", ["restore --at", "get --at", "diff --from", "diff --to", "history --since"])
@pytest.mark.parametrize(("zone", "offset"), [("CET-1", "+01:00"), ("EET-2", "+02:00"), ("UTC0", "+01:00")])
def test_a_time_without_a_date_that_looks_like_local_time_is_refused(aws, line, zone, offset):
    aws.advance(seconds=(datetime(2026, 11, 22, 21, 45) - aws.now).total_seconds())
    error = run(aws, f"{line} 22:43:53 {NAME}", 2, environment={"TZ": zone}).stderr
    assert "2026-11-21T22:43:53Z" in error and f"2026-11-22T22:43:53{offset}" in error
    assert not aws.calls


@pytest.mark.parametrize(
    "line",
    ["restore --yes --at", "get --at", "download - --at", "undelete -A --at", "diff --from", "diff --from 1h --to"],
)
def test_a_time_in_the_future_is_refused_before_anything_is_read(aws, line):
    aws.advance(seconds=(datetime(2026, 12, 25, 21, 46) - aws.now).total_seconds())
    command, *options = line.split()
    for time in ("2026-12-25 22:43", "2026-12-25T21:47:01Z", "2026-12-25T21:00-01:00"):
        done = aws.command(command, NAME, *options, time)
        assert done.returncode == 2 and re.search(r"future.* 2026-12-25 21:46:00 UTC.*offset.*\+01:00", done.stderr)
        assert "id of a backup" not in done.stderr
    assert not aws.calls


def test_a_time_may_be_a_minute_ahead_or_have_an_offset_and_until_may_be_in_the_future(aws):
    small_cluster(aws)
    aws.advance(seconds=(datetime(2026, 11, 22, 21, 46) - aws.now).total_seconds())
    for time in ("2026-11-22T21:47", "2026-11-22T22:43+01:00"):
        assert answer_of(aws, f"restore {NAME} --dry-run --at {time}")["stage"] == "planned"
    run(aws, f"history {NAME} --since 15h --until 2027-01-01")


def test_the_help_of_each_command_has_an_example(aws):
    overview = run(aws, "").stdout
    assert overview == run(aws, "--help").stdout
    helps = {name: run(aws, f"{name} --help").stdout for name in re.findall(r"^  ([a-z]+)  ", overview, re.MULTILINE)}
    assert not [line for text in (overview, *helps.values()) for line in text.splitlines() if len(line) > 80]
    for name, text in helps.items():
        assert re.search(f"Examples?:\n  etcd-backup {name}\\b", text), text
    assert "terminates all control-plane nodes" in words(helps["restore"])

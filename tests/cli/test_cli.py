"""Tests the command `etcd-backup`, with a stack and without one.

tests/fixtures/command has the whole output of each command. After a change, run these tests with UPDATE_SNAPSHOTS=1,
and read the difference.
"""

import json
import os
import re
import shutil
import subprocess

import pytest

from harness.command import CTRL_C, QUESTION, without_control_codes
from harness.crashes import without_ids
from harness.invariants import assert_runs_on, invoke_offered, volumes_of
from harness.lambda_runtime import ROOT, Invocation
from harness.restore_helpers import ask, changes, resources, stopped_at, when_first, writes
from harness.shell import blocks

pytestmark = pytest.mark.usefixtures("restore_rules")

NAME = "k8s.mycompany.tld"
STORE = "s3://my-kops-state"
ONLY_INVOKE = {
    "Statement": {
        "Effect": "Allow",
        "Action": "lambda:InvokeFunction",
        "Resource": "arn:aws:lambda:*:*:function:etcd-backup-*",
    }
}
# Which of these lines appear depends on the moments at which the command asks for the status.
PROGRESS = "Creating volumes: |Replacing control-plane nodes: |Starting etcd: |✓ "
# These lines appear after a second, and the SDK waits for a random time before it repeats a call.
SLOW_WORK = (
    "Reading the backup|Comparing DLM|Making the changes|Checking the clusters|Asking for|Listing the|Taking snapshots"
)
both_ways = pytest.mark.parametrize("has_stack", [True, False], ids=["stack", "no-stack"])


@pytest.fixture(autouse=True)
def _short_waits(aws):
    """While it waits, the command asks for the status every 3 seconds, and each answer takes real time."""
    aws.snapshot_pending_seconds = aws.terminating_seconds = aws.launching_seconds = 4
    aws.first_backup_seconds = (4, 4)


@pytest.fixture
def cluster(aws):
    """A healthy cluster with one member. Its only backup is the one of kops."""
    cluster = aws.cluster(NAME, control_plane_nodes=1, etcd_clusters=("main",))
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    cluster.write_spec(STORE)
    aws.advance(minutes=12)
    return cluster


def start(aws, line, environment=None, **options):
    return aws.command_in_background(
        *line.split(), environment={"KOPS_STATE_STORE": STORE, **(environment or {})}, **options
    )


def run(aws, line, code=0, environment=None, **options):
    done = aws.command(*line.split(), environment={"KOPS_STATE_STORE": STORE, **(environment or {})}, **options)
    assert done.returncode == code, done
    return done


def answer_of(aws, line, code=0):
    return json.loads(run(aws, f"{line} -o json", code).stdout)


def wait_for_call(aws, operation):
    earlier = len(aws.calls)
    aws.wait(
        until=lambda: any(
            call.operation == operation and "DryRun" not in call.parameters for call in aws.calls[earlier:]
        )
    )


def assert_is_restored(aws, cluster):
    """Control-plane nodes run on a new volume, and kops finds no other one."""
    volumes = cluster.volumes
    assert aws.ec2.volumes[volumes["main/a"]].snapshot_id
    assert_runs_on(aws, cluster, volumes)
    assert volumes_for_kops(aws) == [volumes["main/a"]]


def volumes_for_kops(aws):
    return [id for id in aws.ec2.volumes if aws.ec2.tags[id].get("Name") == f"a.etcd-main.{NAME}"]


def masked(text):
    """Without what differs from run to run."""
    text = re.sub(r"\b(r|snap|vol|i|policy)-[0-9a-f]{8,}\b", r"\1-ID", text)
    text = re.sub(r"(?<![\d:])\d?\d:\d\d(:\d\d(\.\d+)?)?(?!\d)", "TIME", text)
    text = re.sub(r"\b\d+ (second|minute)s?\b", "SOME TIME", text)
    text = re.sub(r"\b\d+ min ago +", "SOME TIME ago  ", text)
    text = re.sub(r"\b[0-9a-f]{8}-[0-9a-f-]{27}\b|AKIA\w{16}", "ID", text)
    return re.sub(r" +$", "", text, flags=re.MULTILINE)


def assert_snapshot(name, runs):
    """Compares the output with a file, in which `!` marks standard error. No output may have control codes."""
    text = ""
    for done in runs:
        assert not re.search(r"[\0-\x09\x0b-\x1f]", done.stdout + done.stderr), done
        errors = "".join(
            f"! {line}\n" for line in done.stderr.splitlines() if not re.match(f"{PROGRESS}|{SLOW_WORK}", line)
        )
        text += masked(
            f"$ etcd-backup {' '.join(done.arguments)}\n{errors}{done.stdout}[exit code {done.returncode}]\n\n"
        )
    file = ROOT / f"tests/fixtures/command/{name}.txt"
    if os.environ.get("UPDATE_SNAPSHOTS"):
        file.write_text(text)
    assert text == file.read_text()


# What each command does and prints


def test_a_person_who_has_prepared_nothing_gets_a_lost_cluster_back(aws, cluster):
    aws.has_stack = False
    cluster.lose_volumes()
    [audited] = answer_of(aws, "audit", 3)["clusters"]
    assert (audited["cluster"], audited["restorable"], audited["last_drill"]) == (NAME, True, None)
    assert "nothing was done" in run(aws, f"restore {NAME}", 1, typed="yes\n").stdout
    assert not writes(aws)

    shown = run(aws, f"restore {NAME}", typed=f"{NAME}\n").stdout
    assert_is_restored(aws, cluster)
    plan, _, progress = shown.partition(QUESTION)
    assert "No stack in eu-west-2" in plan and "Plan r-" in plan
    assert "--yes" not in plan and "All changes since the backup are lost." in " ".join(plan.split())
    # Of a line that was drawn again and again, only the last version stays.
    lines = [without_control_codes(line.rpartition("\x1b[2K")[2]) for line in progress.split("\r\n")]
    assert "Starting etcd: " in progress
    stages = [masked(line).split("  ")[0] for line in lines if re.search(PROGRESS, line)]
    assert (stages[0], stages[-1]) == ("✓ Created the new volumes", "✓ Started etcd on the new volumes")
    assert len(stages) <= 3


@both_ways
def test_the_output_of_each_command(aws, cluster, has_stack):
    """The person has only the permissions that the documentation asks for."""
    aws.has_stack = has_stack
    policies = [json.loads(block) for block in blocks("docs/guides/security.md", "Run without a stack", "json")]
    permissions = aws.allow("etcd-backup", [ONLY_INVOKE] if has_stack else policies)
    runs = [
        run(aws, line, code) for line, code in [("audit", 3 * has_stack), (f"status {NAME}", 0), (f"backup {NAME}", 0)]
    ]
    assert [snapshot.status for snapshot in aws.ec2.snapshots.values()] == ["completed"]
    runs += [run(aws, line) for line in (f"list {NAME}", f"drill {NAME}")]

    calls = len(aws.calls)
    runs += [run(aws, f"restore {NAME} --at 5m --dry-run"), run(aws, f"restore {NAME}")]
    assert not changes(aws, calls)
    runs += [run(aws, f"restore {NAME} --yes")]
    assert_is_restored(aws, cluster)
    progress = [line for line in runs[-1].stderr.splitlines() if re.match(PROGRESS, line)]
    assert len(progress) == len({*progress}) and progress[-1].startswith("✓ Started etcd")
    runs += [run(aws, f"status {NAME}"), run(aws, f"cancel {NAME}", 1)]
    assert not permissions.denied

    if not has_stack:
        del aws.permissions["etcd-backup"]  # the policy is for restores
    runs += [
        run(aws, line, code)
        for line, code in [("converge", 3), ("converge --yes", 0), ("converge", 0), (f"audit {NAME}", 0)]
    ]
    subjects = [f"The restore of {NAME} {what}" for what in ("has begun", "is done")]
    assert [message["subject"] for message in aws.messages] == subjects * has_stack
    assert_snapshot("with-a-stack" if has_stack else "without-a-stack", runs)


@both_ways
def test_json_is_the_functions_answer_or_its_error(aws, cluster, has_stack):
    aws.has_stack = has_stack
    assert answer_of(aws, f"list {NAME}")["backups"] == ask(aws, cluster, "list")["backups"]
    assert answer_of(aws, "converge", 3)["outcome"] == "drifted"
    assert answer_of(aws, f"audit {NAME}", 3 * has_stack)["worst"] == ("critical" if has_stack else "warning")
    assert answer_of(aws, f"backup {NAME}")["backups"][0]["id"] in aws.ec2.snapshots
    assert answer_of(aws, f"status {NAME}")["stage"] is None
    error = answer_of(aws, f"status {NAME} --id r-000000000000", 1)
    assert (error.keys(), error["errorType"]) == ({"errorType", "errorMessage"}, "RestoreNotFound")

    before = resources(aws)
    id = answer_of(aws, f"restore {NAME} --dry-run")["restore_id"]
    aws.before_each_call.append(
        lambda call: (
            call.operation == "CreateVolume"
            and aws.fail("ec2", "CreateVolume", code="UnauthorizedOperation", status=403)
        )
    )
    stopped = answer_of(aws, f"restore {NAME} --id {id} --yes", 1)
    assert (stopped["restore_id"], stopped["stage"]) == (id, "creating_volumes") and "UnauthorizedOperation" in stopped[
        "problem"
    ]
    assert answer_of(aws, f"status {NAME}")["problem"] == stopped["problem"]
    assert answer_of(aws, f"cancel {NAME}")["stage"] == "cancelled"
    assert resources(aws) == before


def test_wrong_usage_ends_with_2(aws):
    lines = ["restore", f"restore {NAME} --yes --dry-run", f"restore {NAME} --at noon", f"restore {NAME} --zone a"]
    assert_snapshot("usage", [run(aws, "--help"), *(run(aws, line, 2) for line in lines)])
    assert not aws.calls


def test_the_shell_completes_an_option(aws, shell, tmp_path):
    script = run(aws, f"completions {shell}", environment={"AWS_REGION": None}).stdout
    (tmp_path / "script").write_text(script)
    asking = {
        "bash": """source ./script
            COMP_WORDS=(etcd-backup restore x --dr) COMP_CWORD=3
            $(complete -p etcd-backup | grep -o '_[^ ]*') etcd-backup --dr x
            echo "${COMPREPLY[@]}" """,
        "zsh": r"""zmodload zsh/zpty
            zpty inner zsh -f -i
            zpty -w inner 'autoload compinit; compinit -u -D; source ./script; etcd-backup() { echo "got $* end$((1+1))" }'
            zpty -w inner $'etcd-backup restore x --dr\t'
            zpty -r inner line '*end2*'
            echo ${line##*got }""",
    }
    assert "--dry-run" in subprocess.check_output([shell, "-c", asking[shell]], cwd=tmp_path, text=True, timeout=60)


def test_it_is_no_error_if_nobody_reads_the_output(aws, cluster):
    """As in `| head`."""
    reader, writer = os.pipe()
    os.close(reader)
    for line in (f"list {NAME}", f"list {NAME} -o json", "completions bash"):
        assert run(aws, line, stdout=writer).stderr == ""
    os.close(writer)


def test_a_terminal_gets_no_control_codes_with_no_color(aws, cluster):
    shown = run(aws, f"backup {NAME}", environment={"NO_COLOR": "1"}, terminal=True).stdout
    assert "Waiting until" in shown and "\x1b" not in shown


def test_a_terminal_shows_each_finding_under_a_coloured_heading(aws, cluster):
    shown = run(aws, "audit", 3, terminal=True).stdout
    assert "\x1b[31mCRITICAL  policy_missing\x1b[0m\r\n  Nothing takes snapshots" in shown
    assert "\r\n    etcd-backup converge" in shown and "\r\n  More: etcd-backup explain policy_missing" in shown


@pytest.mark.parametrize(("function", "field"), [("audit", "worst"), ("converge", "outcome")])
def test_a_response_without_its_verdict_is_an_error(aws, monkeypatch, function, field):
    end = Invocation.end

    def end_without_field(invocation, response, *error):
        end(invocation, {name: value for name, value in response.items() if name != field}, *error)

    monkeypatch.setattr(Invocation, "end", end_without_field)
    assert f"missing field `{field}`" in run(aws, function, 1).stderr


# Interruptions


def test_the_stack_goes_on_after_the_command_is_killed(aws, cluster):
    cluster.lose_volumes()
    permissions = aws.allow("etcd-backup", [ONLY_INVOKE])
    command = start(aws, f"restore {NAME} --yes")
    wait_for_call(aws, "StartSnapshot")
    command.kill()
    answer = answer_of(aws, f"status {NAME} --watch")
    assert (answer["stage"], answer["healthy"], permissions.denied) == ("done", True, [])
    assert_is_restored(aws, cluster)


def test_the_command_goes_on_after_the_function_is_killed_or_an_answer_is_lost(aws, cluster):
    """No schedule helps."""
    cluster.lose_volumes()
    aws.fail("lambda", "Invoke", nth=2, drop_answer=True)
    when_first(aws, "CompleteSnapshot", lambda: aws.functions[aws.calls[-1].access_key_id].kill())
    assert answer_of(aws, f"restore {NAME} --yes")["healthy"] is True
    assert_is_restored(aws, cluster)


@pytest.mark.slow
@pytest.mark.parametrize("keeps_file", [True, False], ids=["with its file", "without its file"])
def test_without_a_stack_it_is_killed_before_and_after_each_call_and_run_again(aws, cluster, keeps_file):
    """Each run is killed at the first call that no run has reached before.

    `restore_rules` watches the control-plane nodes. Without its file, it could be a colleague's restore, so a person
    answers the question.
    """
    aws.has_stack = False
    moments = set()

    def kill_if_new(call, when):
        assert volumes_for_kops(aws), "kops would create a blank volume"
        # Only the tags and the filters tell the calls of one operation apart.
        what = [call.parameters.get(name) for name in ("Tags", "Filters")] if call.service == "ec2" else None
        moment = (when, call.name, re.sub(r"\b(vol|i)-\w+", "", without_ids(json.dumps(what))))
        if moment not in moments:
            moments.add(moment)
            aws.functions[call.access_key_id].kill()

    aws.before_each_call.append(lambda call: kill_if_new(call, "before"))
    aws.after_each_call.append(lambda call: kill_if_new(call, "after"))
    for _ in range(200):
        command = start(aws, f"restore {NAME} --yes -o json").result()
        if not keeps_file and "on another computer" in command.stdout:
            command = aws.command("restore", NAME, "--state", STORE, typed=f"{NAME}\n")
        if command.returncode != -9:
            break
        if not keeps_file:
            shutil.rmtree(aws.home / "state", ignore_errors=True)
    assert command.returncode == 0, command
    aws.before_each_call.pop(), aws.after_each_call.pop()
    assert answer_of(aws, f"status {NAME}")["healthy"] is True
    assert_is_restored(aws, cluster)
    steps = {"ebs:PutSnapshotBlock", "ec2:CreateVolume", "ec2:DeleteTags", "ec2:TerminateInstances", "ec2:CreateTags"}
    assert {name for when, name, _ in moments if when == "after"} >= steps


@pytest.mark.parametrize("stage", ["creating_volumes", "starting_etcd"])
@pytest.mark.slow
def test_a_restore_of_the_stack_ends_as_replaced_after_a_local_one(aws, stage):
    cluster = aws.cluster(NAME, control_plane_nodes=1)
    cluster.back_up()
    stopped = stopped_at(aws, cluster, stage)
    restored = json.loads(aws.command("restore", NAME, "--local", "--yes", "-o", "json").stdout)
    assert restored["stage"] == "done", restored
    assert_runs_on(aws, cluster, volumes_of(restored))
    before = resources(aws)
    assert answer_of(aws, f"restore {NAME} --id {stopped['restore_id']} --yes", 1)["stage"] == "replaced"
    assert resources(aws) == before


@both_ways
def test_ctrl_c_says_where_things_stand_and_how_to_go_on(aws, cluster, has_stack):
    aws.has_stack = has_stack

    def interrupt(command):
        command.type(CTRL_C)
        assert command.result().returncode == 130, command
        return without_control_codes(command.stdout).partition("Interrupted. ")[2]

    command = start(aws, f"restore {NAME}", terminal=True)
    command.wait_for(QUESTION)
    assert interrupt(command) == "This command has changed nothing.\n"
    assert not changes(aws)

    command = start(aws, f"restore {NAME} --yes", terminal=True)
    wait_for_call(aws, "CompleteSnapshot")
    said = interrupt(command)
    assert f"etcd-backup cancel {NAME}" in said
    if has_stack:
        assert "The restore continues in AWS" in said
        aws.advance(minutes=10)
    else:
        assert "has not changed anything that the cluster uses" in said
        command = start(aws, f"restore {NAME}", terminal=True)
        command.wait_for(f"To resume this restore, {QUESTION}")
        assert "--yes" not in command.stdout
        command.type(f"{NAME}\n")
        wait_for_call(aws, "TerminateInstances")
        said = interrupt(command)
        assert "the API server may be down" in said and "cancel" not in said
        command = start(aws, f"restore {NAME}", terminal=True)
        command.wait_for(f"To resume this restore, {QUESTION}")
        assert interrupt(command) == "This command has changed nothing.\n"
    assert invoke_offered(aws, said)["stage"] == "done"
    assert_is_restored(aws, cluster)


# Errors


def test_the_usual_errors_say_what_to_do(aws, cluster):
    line = f"restore {NAME} --yes"
    runs = [
        run(aws, line, 1, {"AWS_ACCESS_KEY_ID": None, "AWS_SECRET_ACCESS_KEY": None}),
        run(aws, line, 1, {"AWS_REGION": None}),
        run(aws, "restore k8s.mycompany.tdl", 1),
        run(aws, "restore k8s.mycompany.tdl --local", 1),
        run(aws, "status k8s.mycompany.tdl", 1),
        run(aws, "cancel k8s.mycompany.tdl", 1),
        run(aws, f"{line} --local", 1, {"KOPS_STATE_STORE": None}),
        run(aws, f"{line} --local --state none", 1),
    ]
    expired = "The security token included in the request is expired"
    aws.fail("lambda", "Invoke", code="ExpiredTokenException", status=403, message=expired)
    runs.append(run(aws, line, 1))
    aws.fail("sts", "GetCallerIdentity", count=99, code="ExpiredToken", status=403, message=expired)
    runs.append(run(aws, f"{line} --local", 1))
    aws.allow("etcd-backup", [])
    runs.append(run(aws, line, 1))

    advice = [
        "aws sso login",
        "--region",
        NAME,
        NAME,
        NAME,
        NAME,
        "--state",
        "--state",
        "aws sso login",
        "aws sso login",
        "--local",
    ]
    for done, wanted in zip(runs, advice, strict=True):
        assert (done.stdout, done.stderr.count("Error: ")) == ("", 1) and wanted in done.stderr.partition("Error: ")[
            2
        ], done
        assert done.stderr.count("Sign in") <= 1, done
        assert ("clock" in done.stderr) == (expired in done.stderr), done
    assert not changes(aws)
    assert_snapshot("errors", runs)


def test_a_stack_without_a_state_store_says_how_to_use_one(aws, cluster):
    del aws.settings["STATE_STORE"]
    refused = run(aws, f"restore {NAME}", 1).stderr
    assert all(word in refused for word in ("StateStore", "--state", "--local")) and "ignored" not in refused
    assert "--state is ignored" in run(aws, f"restore {NAME} --state {STORE}", 1).stderr
    assert "ignored" not in run(aws, f"restore {NAME} --state {STORE} --local").stderr


def test_a_broken_file_of_state_only_stops_what_needs_records(aws, cluster):
    aws.has_stack = False
    run(aws, f"restore {NAME}")
    [file] = (aws.home / "state/etcd-backup").glob("*.json")
    file.write_text("{")
    run(aws, f"list {NAME}")
    assert "kube-system" in run(aws, f"get {NAME} namespaces").stdout
    assert "A new plan needs nothing from it" in run(aws, f"restore {NAME}", 1).stderr


def test_a_profile_with_credential_process_works(aws, cluster):
    credentials = aws.home / "credentials.json"
    credentials.write_text(json.dumps({"Version": 1, "AccessKeyId": "AKIAOFTHEPROCESS", "SecretAccessKey": "secret"}))
    (aws.home / ".aws").mkdir()
    (aws.home / ".aws/config").write_text(
        f"[profile ops]\nregion = {aws.region}\ncredential_process = cat {credentials}\n"
    )
    nothing_else = dict.fromkeys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION"])
    planned = run(aws, f"restore {NAME} --profile ops --local", 0, nothing_else, access_key_id="AKIAOFTHEPROCESS")
    assert re.search("^etcd-backup restore .* --profile ops", planned.stdout, re.MULTILINE), planned


def test_converge_with_the_default_settings_leaves_the_policy_of_a_stack_alone(aws, cluster):
    aws.settings["RETAIN_COUNT"] = "90"
    run(aws, "converge --yes")
    calls = len(writes(aws))
    refused = run(aws, "converge --local --yes", 1)
    aws.fail("lambda", "Invoke", code="AccessDeniedException", status=403)
    run(aws, "converge --local --yes", 1)
    run(aws, "converge --local", 3)
    assert invoke_offered(aws, refused.stderr)["outcome"] != "drifted"
    assert len(writes(aws)) == calls


@pytest.mark.slow
def test_exit_codes_never_claim_a_restore_that_does_not_serve(aws, cluster):
    # The first drill fails, with the initialization rate and without.
    aws.fail("ec2", "CreateVolume", count=2, code="VolumeLimitExceeded", status=400)
    for code in (1, 0):
        drill = answer_of(aws, f"drill {NAME}", code)
        error = answer_of(aws, f"restore {NAME} --id {drill['restore_id']} --yes", 1)
        assert drill["drill"] is True and error["errorType"] == "RestoreNotFound"

    aws.first_backup_seconds = (5000, 5000)
    restore = aws.plan_and_restore({"cluster": NAME})
    assert restore["healthy"] is False and restore["drill"] is False
    run(aws, f"status {NAME} --watch", 1)


def test_an_interrupted_restore_without_a_stack_is_found_again_and_not_left_behind(aws, cluster):
    aws.has_stack = False
    planned = answer_of(aws, f"restore {NAME} --at 5m --dry-run")
    command = start(aws, f"restore {NAME} --id {planned['restore_id']} --yes")
    wait_for_call(aws, "CreateVolume")
    command.kill()
    aws.advance(minutes=2)
    status = answer_of(aws, f"status {NAME}")
    assert f"--id {status['restore_id']} --yes" in status["summary"]
    # The time is another one by now, but it leads to the same backup.
    assert answer_of(aws, f"restore {NAME} --at 5m")["restore_id"] == status["restore_id"]

    aws.advance(hours=3)
    run(aws, f"restore {NAME} --yes")
    assert_is_restored(aws, cluster)
    assert not [id for id, tags in aws.ec2.tags.items() if tags.get("etcd-backup/unused") == status["restore_id"]]


def test_the_limits_of_lambda_are_explained(aws, cluster):
    aws.has_concurrency = False
    errors = run(aws, f"list {NAME}", code=1).stderr
    assert "Lambda has not run etcd-backup-restore" in errors and "--local" in errors
    aws.has_concurrency, aws.response_bytes_max = True, 10
    errors = run(aws, f"list {NAME}", code=1).stderr
    assert "Lambda can't return its response" in errors and "--local" in errors


def test_a_function_that_cannot_start_is_named_at_once(aws, cluster):
    aws.cannot_start = {"restore"}
    error = answer_of(aws, f"restore {NAME} --yes", 1)
    assert error["errorType"] == "Runtime.InvalidEntrypoint"
    assert re.search("etcd-backup-restore can't start.*exec format error\n.*add --local", error["errorMessage"])
    assert [call.operation for call in aws.calls].count("Invoke") == 1
    run(aws, f"restore {NAME} --dry-run --local")
    for command, status in (("status", 0), ("cancel", 1)):
        assert "only knows the restores of this computer" in run(aws, f"{command} {NAME} --local", status).stderr

    # The stored check has passed, but the stack couldn't restore.
    aws.invoke("converge", {})
    assert ask(aws, cluster, "check")["restorable"]
    assert "etcd-backup-restore can't start" in run(aws, "audit", 1).stderr

"""Runs the code blocks of the documentation as they are printed.

Those that deploy are in deployment/test_template.py, and those whose output a page shows in docs/test_output.py.
"""

import json
import re
import subprocess
from fnmatch import fnmatch

import pytest

from harness.images import kubernetes_objects, put_on, replaced_image
from harness.invariants import assert_runs_on
from harness.lambda_runtime import ROOT
from harness.offers import send_offered
from harness.programs import require
from harness.restore_helpers import ask, changes, refusal
from harness.shell import blocks, run_bash, run_with_real_cli, section

PAGES = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
ALL_BLOCKS = [block for page in PAGES for block in blocks(page)]
# The options that these programs have both on Linux and on macOS. `sed -i`, for example, differs.
PORTABLE_OPTIONS = {
    "base64": "",
    "comm": "123",
    "date": "u",
    "echo": "",
    "grep": "Eciqv",
    "head": "n",
    "readlink": "",
    "sed": "Een",
    "sort": "nru",
    "stat": "",
    "tail": "n",
    "tar": "fxz",
    "xargs": "n",
}
# Upper and lower case, associative arrays and so on. macOS has bash 3.2.
ONLY_IN_NEWER_BASH = r"\$\{\w+(\^|,|@)|\b(declare|local) -[An]|\b(mapfile|readarray)\b|\|&|&>>"


def test_each_statement_of_a_topic_policy_has_its_own_sid():
    """Otherwise SNS refuses the policy."""
    [block] = [block for block in ALL_BLOCKS if "set-topic-attributes" in block]
    assert len(set(re.findall(r'"Sid": "(\w+)"', block))) == block.count('"Effect"') > 1


def statements(text):
    """The statements of policies, whether they are in JSON, in a shell script or in Terraform."""
    for effect in re.finditer(r'\bEffect"? *[:=]', text):
        start, depth = text.rindex("{", 0, effect.start()), 0
        for end in range(start, len(text)):
            depth += {"{": 1, "}": -1}.get(text[end], 0)
            if depth == 0:
                break
        yield text[start : end + 1]


def values(statement, name):
    found = re.search(rf'\b{name}"? *[:=]\s*(\[.*?\]|\S+)', statement, re.DOTALL)
    return re.findall('"(.*?)"', found[1])


def test_no_policy_decrypts_all_that_the_account_has_encrypted():
    """A statement with a `Principal` is for the policy of one resource, in which `*` only means that resource."""
    with_any_key = [
        statement
        for page in PAGES
        for statement in statements(page.read_text())
        if "Principal" not in statement
        and any(fnmatch("kms:decrypt", action.lower()) for action in values(statement, "Action"))
        and any(resource.endswith("*") for resource in values(statement, "Resource"))
    ]
    assert with_any_key and [statement for statement in with_any_key if "kms:ViaService" not in statement] == []


def test_no_deployment_sets_a_parameter_back():
    """SAM only keeps the stack's values for the parameters that it neither asks for nor finds in its file."""
    assert not [block for block in ALL_BLOCKS if "--guided" in block]
    assert "parameter_overrides" not in (ROOT / "samconfig.toml").read_text()


def test_nothing_offers_converge_without_its_question():
    """The changes may be others by the time that somebody pastes the line."""
    sources = [file for folder in ("cli", "functions", "shared") for file in (ROOT / folder).glob("**/src/**/*.rs")]
    for file in [*PAGES, *sources, ROOT / "template.yaml"]:
        assert not re.search(r"converge( --?[\w-]+( [\w:/-]+)?)* (--yes|-y)\b", file.read_text()), file


def test_every_block_is_valid(shell):
    for block in ALL_BLOCKS:
        subprocess.run([shell, "-n", "-c", block], check=True)


def test_every_block_can_be_pasted_on_macos():
    assert len(ALL_BLOCKS) > 30
    for block in ALL_BLOCKS:
        unquoted = re.sub(r"""'[^']*'|"[^"]*\"""", "quoted", block)
        assert not re.search(r"(^|\s)#", unquoted), f"an interactive zsh doesn't know comments:\n{block}"
        assert not re.search(ONLY_IN_NEWER_BASH, block), block
        for text in (block, unquoted):
            for program, words in re.findall(rf"(?<![\w.-])({'|'.join(PORTABLE_OPTIONS)}) ([^|;&)'\"\n]*)", text):
                options = "".join(re.findall(r"(?:^| )-(\S+)", words))
                assert {*options} <= {*PORTABLE_OPTIONS[program]}, f"{program} {words}"
        assert not re.search(r"%N|\bsed .*\\[sSwWb+?|]|\b(tac|timeout|sha256sum) ", block.replace("-timeout", "")), (
            block
        )


@pytest.fixture
def cluster(aws):
    """A cluster of which only kops has made backups."""
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    return cluster


def test_the_readme_begins_with_the_demo_and_the_tests_and_names_what_ci_runs():
    heading = "Try it without AWS"
    assert re.findall("^## (.*)", (ROOT / "README.md").read_text(), re.MULTILINE)[0] == heading
    assert blocks("README.md", heading) == ["make demo\n", "make test\n"]
    [in_ci] = re.findall("^make test.*", (ROOT / ".ci/run").read_text(), re.MULTILINE)
    assert f"`{in_ci}`" in section("README.md", heading)


def test_the_first_commands_of_the_readme_need_no_stack_and_change_nothing(aws, cluster, shell):
    aws.has_stack = False
    _, install, first_commands = blocks("README.md", "Restore a cluster")
    assert 'name = "etcd-backup"' in (ROOT / install.split()[-1] / "Cargo.toml").read_text()
    _, plan = run_bash(aws, first_commands, shell).split("Plan r-")
    assert cluster.name in plan and "by kops" in plan
    assert not changes(aws)


def test_the_reference_invokes_each_function_and_changes_nothing(aws, cluster, shell, tmp_path, monkeypatch):
    require("jq")
    monkeypatch.chdir(tmp_path)
    [invoke] = blocks("docs/reference/events.md", "Send an event")
    _, converge, audit, plan = re.split('{"StatusCode".*\n', run_bash(aws, invoke, shell))
    assert converge.startswith("To change") and cluster.name in audit and plan.startswith("Plan r-")
    assert json.loads((tmp_path / "response.json").read_text())["text"] == plan.strip()
    assert not changes(aws) and not aws.messages


def test_invoke_takes_what_a_message_offers_and_prints_errors(aws, cluster, shell, tmp_path, monkeypatch):
    require("jq")
    monkeypatch.chdir(tmp_path)
    function, end, _ = blocks("docs/reference/events.md", "Send an event")[0].partition("\n}\n")

    def invoke(arguments):
        run_bash(aws, f"{function}{end}invoke {arguments} > saved.txt", shell)
        return (tmp_path / "saved.txt").read_text()

    name, event = re.search("Or invoke (.*) with (.*)", invoke("""restore '{"action":"list"}'""")).groups()
    assert f"The backups of {cluster.name}" in invoke(f"{name} '{event}'")
    assert "\naction: unknown variant `undo`" in invoke("""restore '{"action":"undo"}'""")


def test_converge_only_takes_over_what_terraform_has_let_go(aws, shell):
    """test_terraform.py does this with the real Terraform."""
    policy = aws.policies[aws.invoke("converge", {})["policy_id"]]
    policy.tags.clear()
    policy.state = "DISABLED"
    plan, hand_over = blocks("docs/guides/migrate-from-terraform.md")
    assert "DISABLED → ENABLED" in run_bash(aws, f"{plan}[ $? = 3 ]", shell)
    with pytest.raises(subprocess.CalledProcessError):
        run_bash(aws, "terraform() { false; }\n" + hand_over, shell, typed="yes\n")
    assert policy.state == "DISABLED"
    run_bash(aws, "terraform() { true; }\n" + hand_over, shell, typed="yes\n")
    assert policy.state == "ENABLED"


@pytest.mark.slow
def test_monthly_snapshots_are_kept_as_the_guide_says(aws, shell):
    require("jq")
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings |= {"RETAIN_COUNT": "2", "HOURLY_RETAIN_COUNT": "0"}
    policy = aws.invoke("converge", {})["policy_id"]
    aws.advance(seconds=1)
    [add] = blocks("docs/guides/retention.md", "Keep monthly snapshots")
    assert "cron(0 3 1 * ? *), 12 kept" in run_bash(aws, add, shell)
    aws.settings["RETAIN_COUNT"] = "3"
    assert aws.invoke("converge", {})["outcome"] == "changed"

    aws.advance(days=45)
    assert aws.invoke("converge", {})["outcome"] == "unchanged"
    monthly = aws.policies[policy].snapshots["Monthly etcd snapshots", cluster.volumes["main/a"]]
    assert [str(aws.ec2.snapshots[id].start_time)[:10] for id in monthly] == ["2026-12-01", "2027-01-01"]
    assert aws.invoke("restore", {"cluster": cluster.name, "action": "check"})["restorable"]
    assert aws.invoke("audit", {})["findings"] == []
    assert aws.plan_and_restore({"cluster": cluster.name, "backup": monthly[0]})["stage"] == "done"
    aws.advance(days=20)
    assert aws.command("prune", cluster.name, "--yes", "--state", "none").returncode == 0
    assert {*monthly} <= aws.ec2.snapshots.keys()


def test_a_stack_without_a_state_store_is_bypassed_as_the_runbook_says(aws, cluster, shell):
    [options] = re.findall("`(--local --state .*?)`", section("docs/runbooks/lost-cluster.md", "If it goes wrong"))
    del aws.settings["STATE_STORE"]
    assert "by kops" in run_bash(aws, f"etcd-backup restore {cluster.name} {options}", shell)


def test_a_snapshot_without_tags_is_restored_as_the_page_on_errors_says(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    [snapshot] = cluster.back_up().values()
    aws.ec2.tags[snapshot].clear()
    *_, tag_and_plan = blocks("docs/runbooks/errors.md", "NoBackup")
    assert re.search(f"Backup .*{snapshot}", run_bash(aws, tag_and_plan.replace("snap-0123456789abcdef0", snapshot)))


def test_the_earlier_cluster_is_restored_with_events_as_the_page_on_errors_says(aws):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    [good] = cluster.back_up().values()
    aws.advance(hours=1)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.back_up()
    plan = send_offered(aws, refusal(ask, aws, cluster, "plan").message, "restore")
    done = send_offered(aws, plan["text"], "restore .* --id")
    assert (done["stage"], done["backup"]["id"]) == ("done", good)


@pytest.mark.slow
def test_each_shell_reads_what_is_piped_to_the_cli(aws):
    """This is more than a pipe holds. So its writer gets SIGPIPE unless somebody reads it, however fast the two are."""
    require("aws")
    require("zsh")
    aws.boto("s3").create_bucket(Bucket="piped", CreateBucketConfiguration={"LocationConstraint": aws.region})
    run_with_real_cli("printf '%200000s' x | aws s3 cp - s3://piped/file", aws.environment_of("person"))
    assert aws.boto("s3").head_object(Bucket="piped", Key="file")["ContentLength"] == 200_000


@pytest.mark.slow
def test_uninstalling_leaves_no_policy_no_lock_and_no_role(aws):
    """deployment/test_template.py deletes the stack. The snapshots are deleted in the console."""
    require("aws")
    page, policy = "docs/guides/uninstall.md", aws.invoke("converge", {})["policy_id"]
    [snapshot] = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",)).back_up().values()
    aws.boto("ec2").lock_snapshot(SnapshotId=snapshot, LockMode="governance", LockDuration=7)
    script = "".join(blocks(page)[1:]).replace("ROLE", "dlm-lifecycle-role")
    script = script.replace("policy-0123456789abcdef0", policy).replace("snap-0123456789abcdef0", snapshot)
    printed = run_with_real_cli(script, aws.environment_of("person"))
    assert re.findall(r"^(?:policy|snap)-\w+", printed, re.MULTILINE) == [policy, snapshot, snapshot]
    assert not aws.policies and not aws.boto("iam").list_roles()["Roles"]
    aws.boto("ec2").delete_snapshot(SnapshotId=snapshot)


@pytest.mark.slow
def test_the_commands_for_a_new_role_leave_the_shared_role_alone(aws):
    require("aws")
    iam, person = aws.boto("iam"), aws.environment_of("person")

    def roles():
        names = [role["RoleName"] for role in iam.list_roles()["Roles"]]
        return {
            name: iam.get_role(RoleName=name)["Role"]
            | {"Policies": iam.list_attached_role_policies(RoleName=name)["AttachedPolicies"]}
            for name in names
        }

    aws.invoke("converge", {})
    only_shared = roles()
    aws.invoke("converge", {}, settings={"ROLE_NAME": "etcd-snapshots"})
    both = roles()
    assert [bool(role["PermissionsBoundary"] and role["Policies"]) for role in both.values()] == [True, True]
    [remove_boundary] = blocks("docs/guides/security.md", "The boundary of DLM's role")
    [delete_role] = blocks("docs/guides/uninstall.md", "5. Delete the role")
    run_with_real_cli(f"set +e\n{remove_boundary}{delete_role}true", person)
    assert roles() == both

    run_with_real_cli(remove_boundary.replace("ROLE", "etcd-snapshots"), person)
    assert "PermissionsBoundary" not in roles()["etcd-snapshots"]
    run_with_real_cli(delete_role.replace("ROLE", "etcd-snapshots"), person)
    assert roles() == only_shared


@pytest.mark.slow
@pytest.mark.parametrize("are_gone", [False, True])
def test_a_restore_by_hand_moves_other_target_tags_too(aws, are_gone):
    """test_output.py follows all steps with the default."""
    require("aws")
    page, cluster = "docs/runbooks/restore-by-hand.md", aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    old, [node] = cluster.volumes["main/a"], cluster.control_plane_nodes
    aws.boto("ec2").create_tags(Resources=[old], Tags=[{"Key": "backup", "Value": "etcd"}])
    aws.invoke("converge", {}, settings={"TARGET_TAGS": "backup=etcd"})
    aws.advance(days=2, minutes=30)
    prepare, *_, create, untag, terminate, _, function, give_tags, _, _ = blocks(page)
    [key] = re.findall("such as `(.*?)`", section(page, "5. Take the tags off the old volumes"))
    [add_tag] = re.findall("run `(.*?)`", section(page, "7. Give the tags to the new volumes"))

    def paste(block, id):
        block = re.sub(r"( (snap|vol|i)-0\w+)+| VOLUME", f" {id}", block)
        return run_with_real_cli(prepare + block, aws.environment_of("person")).strip()

    def snapshots_of(volume):
        return [one.id for one in aws.ec2.snapshots.values() if one.volume_id == volume]

    earlier = snapshots_of(old)
    new = paste(create, earlier[-1])
    if are_gone:
        cluster.lose_volumes()
    else:
        paste(f"{untag.strip()} {key}", old)
    paste(terminate, node)
    aws.advance(minutes=2)
    paste(function + give_tags + add_tag, new)
    assert_runs_on(aws, cluster, {"main/a": new})
    aws.advance(days=2)
    assert snapshots_of(old) == earlier and len(snapshots_of(new)) >= 24 + 2


@pytest.mark.parametrize(("name", "is_deleted"), [("acceptance.k8s.local", True), ("k8s.mycompany.tld", False)])
def test_the_acceptance_guide_only_deletes_its_own_cluster_and_then_its_bucket(aws, shell, name, is_deleted):
    """Hours after step 1, the variables may be those of production."""
    clusters = {"s3://etcd-backup-acceptance-1": "acceptance.k8s.local", "s3://my-kops-state": "k8s.mycompany.tld"}

    def kops(store, *arguments):
        store = arguments[arguments.index("--state") + 1] if "--state" in arguments else store
        return clusters[store] == arguments[2] and clusters.pop(store)

    [delete] = blocks("docs/guides/acceptance.md", "4. Delete the cluster")
    variables = f"CLUSTER={name} ACCOUNT=1 KOPS_STATE_STORE=s3://my-kops-state"
    printed = run_bash(aws, f'aws() {{ echo "$@"; }}\n{variables}\n{delete}true', shell, kops=kops)
    assert "s3://my-kops-state" in clusters and ("s3 rb" in printed) == is_deleted


def test_earlier_objects_and_the_snapshots_of_a_volume_are_found(aws, shell, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cluster = aws.cluster(control_plane_nodes=1)
    put_on(aws, cluster, {"main/a": kubernetes_objects("before")})
    snapshots = cluster.back_up()
    aws.advance(hours=3)
    put_on(aws, cluster, {"main/a": kubernetes_objects("after")})
    later = cluster.back_up()
    look = "".join(blocks("docs/guides/look-into-backups.md")[:-1])
    assert "name: web" in run_bash(aws, f"set -e\n{look}", shell)

    _, find_snapshots, _ = blocks("docs/runbooks/undo-a-deletion.md", "PersistentVolumes")
    printed = run_bash(aws, find_snapshots.replace("vol-0123456789abcdef0", cluster.volumes["events/a"]), shell)
    assert {*re.findall(r"snap-\w+", printed)} == {snapshots["events/a"], later["events/a"]}

"""The audit says what is the case now, and what it hasn't looked at. functions/audit/src/tests/ has more cases."""

import json

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.images import put_on, replaced_image
from harness.invariants import assert_audit_is_consistent, invoke_offered
from harness.restore_helpers import apply, ask, deny, operations, plan, protect_node, refusal, stopped_at

pytestmark = pytest.mark.slow

STORE = "s3://my-kops-state"


def outline(answer):
    """Whether the only cluster can be restored, and the findings."""
    assert_audit_is_consistent(answer)
    [cluster] = answer["clusters"]
    return cluster["restorable"], [f"{found['severity']} {found['kind']}" for found in answer["findings"]]


def by_stack(aws, **event):
    aws.invoke("restore", SCHEDULED_EVENT, settings={"DRILL_INTERVAL_DAYS": "0"})
    return aws.invoke("audit", event)


def by_command(aws, *options, code):
    run = aws.command("audit", "--local", "-o", "json", *options)
    assert run.returncode == code, run
    return json.loads(run.stdout)


@pytest.fixture
def cluster(aws):
    """A healthy cluster whose only backup is the one of kops."""
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings["STATE_STORE"] = cluster.write_control_files("my-kops-state")
    aws.advance(hours=2)
    cluster.back_up_by_kops(STORE)
    return cluster


def test_without_a_stack_only_what_cannot_be_restored_is_critical(aws, cluster):
    assert outline(by_command(aws, "--state", STORE, code=0)) == (True, ["warning policy_missing"])
    mistyped = by_command(aws, "--state", "s3://typo", code=3)
    assert outline(mistyped) == (False, ["critical not_restorable", "warning policy_missing"])


@pytest.mark.parametrize("line", ["audit", "restore NAME --dry-run", "drill NAME", "list NAME"])
def test_without_a_stack_a_state_store_must_be_named(aws, cluster, line):
    aws.has_stack = False
    run = aws.command(*line.replace("NAME", cluster.name).split(), environment={"KOPS_STATE_STORE": None})
    assert (run.returncode, run.stdout) == (1, "") and run.stderr.count("--state none") == 1, run


@pytest.mark.parametrize("line", ["converge --yes", "backup NAME", "list"])
def test_other_commands_need_no_state_store(aws, cluster, line):
    aws.has_stack = False
    run = aws.command(*line.replace("NAME", cluster.name).split(), environment={"KOPS_STATE_STORE": None})
    assert run.returncode == 0, run


def test_with_the_state_store_none_nobody_says_that_kops_has_no_backups(aws, cluster):
    cluster.lose_volumes()
    answer = by_command(aws, "--state", "none", code=3)
    for text in (answer["text"], aws.command("restore", cluster.name, "--local", "--dry-run").stderr):
        assert "kops's backups weren't searched" in text and "--state" in text


def test_backups_that_may_not_be_read_are_not_missing(aws, cluster):
    aws.invoke("converge", {})
    cluster.lose_volumes()
    words = deny(aws, "s3:GetObject")
    aws.permissions["audit"] = aws.permissions["restore"]
    answer = by_stack(aws)
    assert outline(answer) == (False, ["critical volume_missing", "warning state_store_unsafe"])
    assert "Its backups can't be read" in answer["findings"][0]["message"]
    for text in (answer["text"], refusal(plan, aws, cluster).message):
        assert words.split()[-1] in text and "can't be read" in text


def test_a_backup_store_that_the_functions_may_not_read_is_not_ok(aws, cluster):
    aws.invoke("converge", {})
    cluster.back_up()
    cluster.write_spec(STORE, backup_store="s3://elsewhere/etcd")
    answer = by_stack(aws)
    assert outline(answer) == (True, ["warning state_store_unsafe"])
    assert "s3://elsewhere/etcd" in answer["unchecked"][0] and not answer["text"].startswith("OK")


def test_a_killed_local_restore_is_found_by_the_stack(aws, cluster):
    aws.invoke("converge", {})
    command = aws.command_in_background("restore", cluster.name, "--local", "--state", STORE, "--yes")
    aws.wait(until=lambda: "TerminateInstances" in operations(aws))
    command.kill()
    aws.advance(minutes=5)
    answer = by_stack(aws, clusters=[cluster.name])
    assert outline(answer) == (True, ["critical restore_unfinished"])
    assert outline(by_command(aws, "--state", STORE, code=3)) == (True, ["critical restore_unfinished"])
    assert apply(aws, invoke_offered(aws, answer["text"]))["stage"] == "done"
    assert outline(by_stack(aws)) == (True, [])


@pytest.mark.parametrize("stage", ["replacing_control_plane", "starting_etcd"])
def test_a_restore_that_has_ended_between_the_volumes_is_unfinished(aws, stage):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.invoke("converge", {})
    cluster.back_up()
    stopped_at(aws, cluster, stage)
    assert outline(aws.invoke("audit", {}))[1] == ["critical restore_unfinished"]
    aws.advance(hours=3)
    answer = by_stack(aws)
    assert outline(answer)[1] == ["critical restore_unfinished"], answer["text"]
    assert apply(aws, invoke_offered(aws, answer["text"]))["stage"] == "done"


def test_attached_volumes_whose_tags_name_no_cluster_are_not_lost(aws, cluster):
    aws.invoke("converge", {})
    for volume in cluster.volumes.values():
        for key in ("Name", "KubernetesCluster", f"kubernetes.io/cluster/{cluster.name}"):
            del aws.ec2.tags[volume][key]
    answer = by_stack(aws, clusters=[cluster.name])
    assert "critical volume_missing" not in outline(answer)[1]
    assert "whose tags name no etcd member" in answer["unchecked"][0]


def test_etcd_that_is_emptied_after_the_daily_check(aws, cluster):
    aws.invoke("converge", {})
    assert by_stack(aws)["unchecked"] == []
    aws.advance(minutes=15)
    cluster.back_up_by_kops(STORE)
    assert aws.invoke("audit", {})["text"].startswith("OK")

    aws.advance(minutes=15)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    cluster.write_control_files("my-kops-state")  # as etcd-manager does when it has created an etcd cluster
    aws.invoke("restore", SCHEDULED_EVENT)
    answer = aws.invoke("audit", {})
    assert outline(answer) == (False, ["critical not_restorable"]) and "may have lost its data" in answer["text"]
    assert refusal(plan, aws, cluster).type == "BackupDoubtful"


def test_the_command_checks_each_cluster_before_it_audits(aws, cluster):
    other = aws.cluster("other.mycompany.tld", control_plane_nodes=1)
    other.write_control_files("my-kops-state")
    aws.invoke("converge", {})
    assert by_stack(aws)["worst"] == "ok"
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    aws.advance(hours=1)
    cluster.back_up_by_kops(STORE)

    run = aws.command("audit")
    assert run.returncode == 3 and run.stdout.startswith("CRITICAL: 1 of 2 clusters may have lost its data"), run
    assert run.stderr == f"Checking {cluster.name} (1 of 2)\nChecking {other.name} (2 of 2)\n"
    assert "another Kubernetes cluster" in run.stdout


def test_a_check_that_crashes_hides_no_other_cluster(aws, cluster):
    other = aws.cluster("other.mycompany.tld", control_plane_nodes=1)
    other.write_control_files("my-kops-state")
    aws.invoke("converge", {})
    protect_node(aws, other)

    def crash(call):
        if call.operation == "GetObject" and cluster.name in call.parameters["Key"] and ".gz" in call.parameters["Key"]:
            aws.functions[call.access_key_id].kill()

    aws.before_each_call.append(crash)
    run = aws.command("audit", "-o", "json")
    assert [one["restorable"] for one in json.loads(run.stdout)["clusters"]] == [None, False]
    assert run.returncode == 3 and f"{cluster.name} could not be checked now" in run.stderr
    assert aws.command("audit", cluster.name).returncode == 1


def test_a_person_who_may_not_invoke_restore_gets_the_stored_check(aws, cluster):
    aws.invoke("converge", {})
    by_stack(aws)
    allowed = {"Effect": "Allow", "Action": "lambda:InvokeFunction", "Resource": "*:etcd-backup-audit"}
    aws.allow("etcd-backup", [{"Statement": [allowed]}])
    run = aws.command("audit")
    assert run.returncode == 0 and run.stdout.startswith("OK") and "the last stored check" in run.stderr, run


def test_a_check_answers_with_the_refusal(aws, cluster):
    assert ask(aws, cluster, "check")["restorable"] is True
    protect_node(aws, cluster)
    answer = ask(aws, cluster, "check")
    assert (answer["restorable"], answer["problem_type"]) == (False, "ControlPlaneNotReplaceable")
    assert refusal(aws.invoke, "restore", {"action": "check", "cluster": "typo"}).type == "ClusterNotFound"
    assert "typo" not in str(aws.boto("dynamodb").scan(TableName="restores")["Items"])


def test_etcd_that_is_emptied_on_the_day_of_a_restore(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.invoke("converge", {})
    cluster.back_up()
    aws.advance(minutes=40)
    assert aws.plan_and_restore({"cluster": cluster.name})["stage"] == "done"
    aws.advance(minutes=40)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    aws.advance(hours=2)
    restorable, findings = outline(by_command(aws, code=3))
    assert (restorable, findings[0]) == (False, "critical not_restorable")


def test_a_refused_plan_overrules_the_daily_check_until_a_plan_succeeds(aws, cluster):
    aws.invoke("converge", {})
    assert outline(by_stack(aws)) == (True, [])
    protect_node(aws, cluster)
    refusal(plan, aws, cluster, at="2020-01-01T00:00:00Z")
    assert outline(aws.invoke("audit", {})) == (True, [])

    assert refusal(plan, aws, cluster).type == "ControlPlaneNotReplaceable"
    answer = aws.invoke("audit", {})
    assert outline(answer) == (False, ["critical not_restorable"])
    assert f"The check of {aws.now:%F %H:%M} UTC found" in answer["text"]

    # What the audit sees itself comes first, and no check has found that.
    answer = aws.invoke("audit", {}, settings={"STATE_STORE": "s3://typo"})
    assert "protected" not in answer["text"] and "found this" not in answer["text"], answer["text"]
    assert outline(answer)[0] is False

    [node] = cluster.control_plane_nodes
    aws.boto("ec2").modify_instance_attribute(InstanceId=node, DisableApiTermination={"Value": False})
    plan(aws, cluster)
    assert outline(aws.invoke("audit", {})) == (True, [])


def test_a_cause_outside_the_clusters_is_one_finding(aws, cluster):
    other = aws.cluster("other.mycompany.tld", control_plane_nodes=1)
    other.write_control_files("my-kops-state")
    aws.advance(minutes=90)

    def about_both(answer, kind):
        assert_audit_is_consistent(answer)
        found = [finding.get("clusters") for finding in answer["findings"] if finding["kind"] == kind]
        return found == [[cluster.name, other.name]]

    assert about_both(by_command(aws, "--state", "s3://typo", code=3), "not_restorable")
    rule = {"ID": "old", "Status": "Enabled", "Filter": {"Prefix": ""}, "Expiration": {"Days": 90}}
    aws.boto("s3").put_bucket_lifecycle_configuration(Bucket="my-kops-state", LifecycleConfiguration={"Rules": [rule]})
    aws.fail("ec2", "CreateVolume", count=99, code="UnauthorizedOperation", status=403)
    answer = by_command(aws, "--state", STORE, code=3)
    assert about_both(answer, "state_store_unsafe") and about_both(answer, "not_restorable"), answer["text"]


def test_it_names_the_restore_that_works_on_a_cluster_that_is_down(aws, cluster):
    aws.invoke("converge", {})
    planned = plan(aws, cluster)
    aws.invoke_in_background("restore", planned["next_event"])
    aws.wait(until=lambda: "TerminateInstances" in operations(aws))
    assert f"The restore {planned['restore_id']} has begun" in aws.invoke("audit", {})["text"]


def test_a_volume_that_is_kept_again_outranks_the_check_that_has_refused_it(aws, cluster):
    attachment = aws.ec2.volumes[cluster.volumes["main/a"]].attachment
    mapping = attachment.instance.block_device_mapping[attachment.device]
    mapping.delete_on_termination = True
    restorable, findings = outline(by_stack(aws))
    assert restorable is False and "critical volume_would_be_deleted" in findings

    mapping.delete_on_termination = False
    restorable, findings = outline(aws.invoke("audit", {}))
    assert restorable is None and not {"critical not_restorable", "critical volume_would_be_deleted"} & {*findings}

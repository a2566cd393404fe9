"""Tests the whole function `audit`. Its rules are tested with plain data in functions/audit/src/tests.rs."""

import json
import re
from datetime import timedelta

import pytest

from harness.aws import SCHEDULED_EVENT
from harness.copies import Backups, Data
from harness.emulated_aws.ec2 import tag_list
from harness.images import put_on, replaced_image
from harness.invariants import invoke_offered, run_commands
from harness.lambda_runtime import ROOT, FunctionError
from harness.restore_helpers import apply
from harness.shell import run_bash, section


@pytest.fixture
def backed_up(aws):
    """A cluster that DLM has backed up for so long that it deletes old snapshots."""
    cluster = aws.cluster()
    aws.invoke("converge", {})
    aws.advance(days=17)
    check_clusters(aws)
    return cluster


def check_clusters(aws):
    """The function `restore` does this once a day, for one cluster in each invocation."""
    aws.invoke("restore", SCHEDULED_EVENT)


def kinds(audit):
    return sorted({finding["kind"] for finding in audit["findings"]})


def snapshots_of(aws, volume, since):
    return [
        snapshot
        for snapshot in aws.ec2.snapshots.values()
        if snapshot.volume_id == volume and f"{snapshot.start_time}" >= since
    ]


def test_a_healthy_cluster(aws, backed_up):
    aws.page_size = 3  # so that listings have several pages
    audit = aws.invoke("audit", {})

    [cluster] = audit.pop("clusters")
    assert cluster.pop("latest_backup") > "2026-12-09T06:"
    assert cluster.pop("backups") >= 3 * 38
    assert cluster.pop("oldest_backup") < "2026-11-27"
    assert cluster.pop("locked_until").startswith("2026-12-16T07:30")
    assert cluster == {"cluster": backed_up.name, "volumes": 6, "restorable": True, "last_drill": None}
    assert ["state store" in line for line in audit.pop("unchecked")] == [True]
    assert audit.pop("text").startswith("OK: 1 cluster can be restored (eu-west-2, account 123456789012)\n")
    assert audit.pop("audited_at").startswith("2026-12-09T07:30")
    assert audit == {
        "worst": "ok",
        "alerted": False,
        "findings": [],
        "orphaned_snapshots": {"count": 0, "gib": 0},
    }
    assert not aws.messages
    metrics = [json.loads(line) for line in aws.logs("audit").splitlines() if line.startswith('{"')]
    assert [line.get("FindingsCritical") for line in metrics] == [0, 0]
    assert metrics[0]["Cluster"] == backed_up.name
    assert 0 < metrics[0]["BackupAgeHours"] < 1.5


def test_a_missing_snapshot_is_found_and_published(aws, backed_up):
    aws.advance(hours=22)
    aws.planned_snapshots[backed_up.volumes["main/b"]] = ["error"] * 3
    aws.advance(hours=2)
    check_clusters(aws)
    asked = aws.invoke("audit", {"now": f"{aws.now:%Y-%m-%dT%H:%M:%SZ}"})
    assert (asked["worst"], asked["alerted"], aws.messages) == ("critical", False, [])

    audit = aws.invoke("audit", {})

    [finding] = audit["findings"]
    assert finding.pop("message").startswith(f"main/b of {backed_up.name} has no snapshot since")
    assert finding == {
        "severity": "critical",
        "kind": "snapshot_missing",
        "cluster": backed_up.name,
        "etcd_cluster": "main",
        "member": "b",
        "volume_id": backed_up.volumes["main/b"],
    }
    assert (audit["worst"], audit["alerted"]) == ("critical", True)
    [message] = aws.messages
    assert message["subject"] == f"CRITICAL: snapshot missing for {backed_up.name} in eu-west-2, account 123456789012"
    assert message["message"].startswith(f"CRITICAL  {backed_up.name}  snapshot_missing\n")
    aws.fail("sns", "Publish", code="AuthorizationError", status=403)
    with pytest.raises(FunctionError, match="sns:Publish"):
        aws.invoke("audit", {})


def test_snapshots_without_their_etcd_tag_are_found(aws, backed_up):
    """Other snapshots are listed by this tag."""
    for snapshot in snapshots_of(aws, backed_up.volumes["events/a"], since="2026-12-09 06"):
        del aws.ec2.tags[snapshot.id]["k8s.io/etcd/events"]

    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["snapshot_tag_wrong"] and "events/a of k8s.mycompany.tld has no snapshot" in audit["text"]
    run_commands(aws, audit["text"])
    assert kinds(aws.invoke("audit", {})) == []


def test_a_tag_that_many_snapshots_lack_is_one_finding(aws):
    aws.cluster()
    aws.invoke("converge", {})
    aws.advance(days=1)
    for snapshot in aws.ec2.snapshots.values():
        del aws.ec2.tags[snapshot.id]["SnapshotCreator"]
    audit = aws.invoke("audit", {})
    assert [finding["kind"] for finding in audit["findings"]] == ["snapshot_tag_wrong"]
    run_commands(aws, audit["text"])
    assert kinds(aws.invoke("audit", {})) == []


def test_the_name_of_a_volume_counts_if_it_has_the_etcd_tag_of_another_member(aws):
    cluster = aws.cluster()
    aws.invoke("converge", {})
    tags = aws.ec2.tags[cluster.volumes["main/a"]]
    tags["k8s.io/etcd/main"] = "b/a,b,c"
    audit = aws.invoke("audit", {})
    assert [(one["kind"], one["member"]) for one in audit["findings"]] == [("volume_tag_wrong", "a")]
    assert "\naws " not in audit["text"]


def test_the_printed_command_keeps_a_volume_that_would_be_deleted_with_its_control_plane_node(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.invoke("converge", {})
    attachment = aws.ec2.volumes[cluster.volumes["main/a"]].attachment
    attachment.instance.block_device_mapping[attachment.device].delete_on_termination = True
    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["volume_would_be_deleted"]
    run_commands(aws, audit["text"])
    assert kinds(aws.invoke("audit", {})) == []


def test_the_printed_commands_keep_the_node_of_a_member_that_has_caught_up(aws):
    cluster = aws.cluster()
    nodes = cluster.attached()
    aws.advance(hours=4)
    aws.ec2.snapshots[cluster.back_up()["main/c"]].live_until = aws.now - timedelta(hours=3)
    check_clusters(aws)
    audit = aws.invoke("audit", {})
    assert "etcd_warning" in kinds(audit) and nodes["main/c"] in audit["text"]
    assert "terminate-instances" not in audit["text"]
    run_commands(aws, audit["text"], "etcd-backup (?:backup|audit) ")
    assert "etcd_warning" not in kinds(aws.invoke("audit", {})) and cluster.attached() == nodes


@pytest.mark.slow
def test_the_alarm_corrupt_has_no_command_and_its_runbook_ends_it(aws, tmp_path):
    backups = Backups(aws, tmp_path)
    aws.invoke("converge", {})
    backups.by_kops(Data(5_000, aws.now))
    taken = {
        member: backups.snapshot(member, Data(revision, aws.now, corrupt="c"))
        for member, revision in {"a": 5_000, "b": 4_000, "c": 5_000}.items()
    }
    audit = json.loads(aws.command("audit", "-o", "json").stdout)
    alarm, lacking = [finding for finding in audit["findings"] if finding["kind"] == "etcd_warning"]
    assert "main/b of k8s.mycompany.tld has lost writes" in lacking["message"] and "CORRUPT" in alarm["message"]
    assert alarm["severity"] == "critical"
    assert audit["text"].count("so don't replace any member") == 2 and "delete-tags" not in audit["text"]

    [back_up] = re.findall("`(etcd-backup backup.*?)`", section("docs/runbooks/alerts.md", "etcd_warning"))
    run_bash(aws, back_up)
    aws.plan_and_restore({"cluster": backups.cluster.name, "backup": taken["a"]})
    assert "etcd_warning" not in aws.command("audit").stdout


@pytest.mark.parametrize("event", [{}, {"clusters": ["a.tld"]}, {"clusters": ["b.tld"]}], ids=str)
def test_a_second_policy_is_only_spare_if_the_first_targets_the_volumes_of_all_clusters(aws, event):
    for name in ("a.tld", "b.tld"):
        aws.cluster(name, control_plane_nodes=1)
    first = aws.policies[aws.invoke("converge", {})["policy_id"]]
    aws.advance(minutes=1)
    second = aws.boto("dlm").create_lifecycle_policy(
        ExecutionRoleArn=first.role_arn,
        Description=first.description,
        State="ENABLED",
        PolicyDetails=first.details | {"TargetTags": tag_list({"KubernetesCluster": "b.tld"})},
    )
    assert f"--policy-id {second['PolicyId']}\n" in aws.invoke("audit", event)["text"]

    first.details["TargetTags"] = tag_list({"KubernetesCluster": "a.tld"})
    text = aws.invoke("audit", event)["text"]
    assert "is enough" not in text and "delete-lifecycle-policy" not in text


def test_the_printed_commands_help_if_there_has_never_been_a_policy(aws):
    aws.cluster(control_plane_nodes=1)
    aws.advance(days=3)
    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["not_restorable", "policy_missing"]
    assert "No snapshot since the run" in audit["text"]
    run_commands(aws, audit["text"], "etcd-backup ", typed="yes\n")
    aws.advance(minutes=5)
    assert kinds(aws.invoke("audit", {})) == []


def test_the_printed_commands_correct_tags(aws, backed_up):
    """Afterwards, the tags are the same as before, so `kops update cluster` has nothing to do."""
    tags = aws.ec2.tags[backed_up.volumes["main/a"]]
    right = dict(tags)
    names = (
        "Name",
        "KubernetesCluster",
        f"kubernetes.io/cluster/{backed_up.name}",
        "k8s.io/role/master",
        "k8s.io/etcd/main",
    )
    for name in names:
        # Without an etcd tag, it isn't an etcd volume.
        for wrong in [{name: "wrong"}, {}] if name != "k8s.io/etcd/main" else [{name: "wrong"}]:
            del tags[name]
            tags.update(wrong)
            audit = aws.invoke("audit", {})
            assert kinds(audit) == ["volume_not_targeted" if name == "k8s.io/role/master" else "volume_tag_wrong"], name
            assert audit["text"].count("aws ec2 create-tags") == 1
            run_commands(aws, audit["text"], "aws ec2 create-tags")
            assert tags == right
    assert aws.invoke("audit", {})["worst"] == "ok"


@pytest.mark.parametrize("other", [{}, {"Name": "before the upgrade"}, {"k8s.io/role/master": "0"}])
def test_the_printed_command_for_a_duplicate(aws, backed_up, other):
    """Nothing offers to correct the tags of the copy, which would undo that command."""
    original = backed_up.volumes["main/a"]
    tags = [{"Key": key, "Value": value} for key, value in (aws.ec2.tags[original] | other).items()]
    copy = aws.boto("ec2").create_volume(
        AvailabilityZone=f"{aws.region}a", Size=20, TagSpecifications=[{"ResourceType": "volume", "Tags": tags}]
    )
    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["volume_duplicated"] and not audit["clusters"][0]["restorable"]
    run_commands(aws, re.search(f"To keep {original} .*:\n(.*)", audit["text"])[1])

    volumes = len(aws.ec2.volumes)
    backed_up.update_by_kops()
    assert len(aws.ec2.volumes) == volumes
    assert backed_up.volumes["main/a"] == original
    assert "KubernetesCluster" in aws.ec2.tags[copy["VolumeId"]]
    aws.violations.clear()
    assert aws.invoke("audit", {})["worst"] == "ok"


def test_each_choice_of_a_joined_finding_says_which_volume_is_attached(aws):
    cluster = aws.cluster()
    aws.invoke("converge", {})
    in_use = cluster.volumes
    for id in in_use.values():
        tags = [{"ResourceType": "volume", "Tags": tag_list(aws.ec2.tags[id])}]
        aws.boto("ec2").create_volume(AvailabilityZone=f"{aws.region}a", Size=20, TagSpecifications=tags)
    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["volume_duplicated"]
    for member in in_use:
        [command] = re.findall(rf"To keep \S+ \({member}, attached, created .*\):\n(.*)", audit["text"])
        run_commands(aws, command)
    assert cluster.volumes == in_use


@pytest.mark.parametrize("is_attached", [True, False])
def test_a_copy_does_not_hide_a_wrong_tag_of_the_volume_that_is_kept(aws, is_attached):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.invoke("converge", {})
    original = cluster.volumes["main/a"]
    tags = [{"ResourceType": "volume", "Tags": tag_list(aws.ec2.tags[original])}]
    if not is_attached:
        cluster.scale_groups(0)
        aws.advance(minutes=3)
    aws.boto("ec2").create_volume(AvailabilityZone=f"{aws.region}a", Size=20, TagSpecifications=tags)
    aws.ec2.tags[original]["Name"] = "wrong"
    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["volume_duplicated", *["volume_tag_wrong"] * is_attached]
    run_commands(aws, re.search(f"To keep {original} .*:\n(.*)", audit["text"])[1])
    assert kinds(aws.invoke("audit", {})) == ["volume_tag_wrong"]


@pytest.mark.parametrize(("newer", "severity"), [("forbidden", "critical"), ("blank", "critical")])
def test_one_good_check_does_not_hide_that_newer_backups_are_useless(aws, newer, severity):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings["HOURLY_RETAIN_COUNT"] = "0"
    aws.invoke("converge", {})
    aws.advance(days=1)
    check_clusters(aws)
    if newer == "forbidden":
        aws.fail("ebs", "ListSnapshotBlocks", count=99, code="AccessDeniedException", status=403)
    else:
        aws.ec2.volumes[cluster.volumes["main/a"]].image = None
    aws.advance(days=3)
    check_clusters(aws)
    audit = aws.invoke("audit", {})
    assert {finding["kind"] for finding in audit["findings"]} == {"not_restorable"} and audit["worst"] == severity
    checked_again = run_commands(aws, audit["text"].partition("check again")[2], "etcd-backup audit")
    assert f"{severity.upper()}  {cluster.name}  not_restorable" in checked_again


def test_a_member_that_has_lost_both_volumes_gets_its_runbook(aws, backed_up):
    backed_up.lose_volumes("main/b", "events/b")
    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["volume_missing"]
    assert "etcd-backup explain one-lost-member" in audit["text"]
    assert "etcd-backup restore" not in audit["text"] and "kops update" not in audit["text"]


@pytest.mark.parametrize(
    "has_control_plane", [False, True], ids=["without control-plane nodes", "with control-plane nodes"]
)
@pytest.mark.slow
def test_a_lost_cluster_keeps_its_backups_and_its_finding_over_the_weekend(aws, backed_up, has_control_plane):
    """Afterwards the audit gives up on it, unless it still has control-plane nodes."""
    backed_up.lose_volumes()
    assert invoke_offered(aws, aws.invoke("audit", {})["text"])["stage"] == "planned"
    if not has_control_plane:
        aws.autoscaling.autoscaling_groups.clear()
    for days in range(5):
        audit, is_lost = aws.invoke("audit", {}), has_control_plane or days < 4
        assert kinds(audit) == (["volume_missing"] if is_lost else [])
        assert (audit["orphaned_snapshots"]["count"] == 0) == is_lost
        aws.advance(days=1)


def test_the_advice_keeps_the_last_backup_of_an_etcd_that_was_emptied(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings |= {"RETAIN_COUNT": "3", "HOURLY_RETAIN_COUNT": "0", "SNAPSHOT_LOCK": "none"}
    aws.invoke("converge", {})
    aws.advance(days=2)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    aws.advance(days=1)
    check_clusters(aws)
    text = aws.invoke("audit", {})["text"]
    assert re.search("etcd-backup restore .*If this was on purpose.*etcd-backup accept ", text, re.DOTALL), text
    run_commands(aws, text)

    aws.advance(days=7)
    check_clusters(aws)
    assert kinds(aws.invoke("audit", {})) == ["not_restorable"]
    assert apply(aws, invoke_offered(aws, text))["stage"] == "done"


def test_a_day_of_damaged_backups_of_kops_is_found(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.settings["STATE_STORE"] = store = cluster.write_control_files("my-kops-state")
    aws.invoke("converge", {})
    for _ in range(5):
        aws.advance(hours=5)
        file = cluster.file_in(store, f"backups/etcd/main/{cluster.back_up_by_kops(store)}/etcd.backup.gz")
        aws.boto("s3").put_object(**file, Body=aws.boto("s3").get_object(**file)["Body"].read()[:5000])
    check_clusters(aws)
    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["etcd_warning"] and "kops's backups" in audit["text"]


def test_what_is_wrong_with_the_whole_state_store_is_one_finding(aws):
    clusters = [aws.cluster(f"{name}.mycompany.tld", control_plane_nodes=1) for name in ("k8s", "other")]
    for cluster in clusters:
        aws.settings["STATE_STORE"] = store = cluster.write_control_files("my-kops-state", region="us-east-1")
    aws.invoke("converge", {})
    aws.advance(minutes=90)
    for cluster in clusters:
        cluster.back_up_by_kops(store, "us-east-1")
    s3 = aws.boto("s3", "us-east-1")

    def found():
        audit = aws.invoke("audit", {})
        assert kinds(audit) in ([], ["state_store_unsafe"]), audit["text"]
        return [finding["severity"] for finding in audit["findings"]], audit["text"]

    s3.put_bucket_versioning(Bucket="my-kops-state", VersioningConfiguration={"Status": "Suspended"})
    aws.fail("s3", "GetBucketVersioning", code="AccessDenied", status=403)
    severities, text = found()
    assert severities == [] and "versioning of the bucket my-kops-state was not checked" in text
    severities, text = found()
    assert severities == ["warning"] and "kops delete cluster" in text, text
    run_commands(aws, text)
    assert found()[0] == []

    # The functions may not read the backups there.
    cluster.write_spec(store, "us-east-1", backup_store="s3://elsewhere/etcd")
    for file in s3.list_objects_v2(Bucket="my-kops-state", Prefix=f"{cluster.name}/backups/")["Contents"]:
        s3.delete_object(Bucket="my-kops-state", Key=file["Key"])
    check_clusters(aws)
    severities, text = found()
    assert severities == ["warning"] and "s3://elsewhere/etcd/main" in text

    s3.put_object(
        **cluster.file_in(store, "pki/private/kubernetes-ca/keyset.yaml"), Body=b"secret", StorageClass="GLACIER"
    )
    severities, text = found()
    assert severities == ["critical", "warning"] and "keyset.yaml" in text

    for file in s3.list_objects_v2(Bucket="my-kops-state", Prefix=cluster.name)["Contents"]:
        s3.delete_object(Bucket="my-kops-state", Key=file["Key"])
    severities, text = found()
    assert severities == ["critical"] and f"has no files of {cluster.name}" in text


def test_blank_volumes_stay_a_loss_although_nobody_has_read_their_snapshots(aws, backed_up):
    backed_up.lose_volumes()
    backed_up.update_by_kops()
    for minutes in (1, 120):
        aws.advance(minutes=minutes)
        check_clusters(aws)
        audit = aws.invoke("audit", {})
        assert (kinds(audit), audit["orphaned_snapshots"]["count"]) == (["volume_missing"], 0)


def test_everything_else_is_checked_if_dlm_answers_nonsense(aws, backed_up):
    backed_up.lose_volumes("main/b")
    aws.fail("dlm", "GetLifecyclePolicies", count=99, code="Unreadable", status=400)
    audit = aws.invoke("audit", {})
    assert "volume_missing" in kinds(audit) and "policy_missing" not in kinds(audit)
    assert "The DLM policy was not checked, because dlm:GetLifecyclePolicies failed" in audit["text"]


def test_the_text_says_if_nobody_gets_the_alerts(aws, backed_up):
    [subscription] = aws.boto("sns").list_subscriptions()["Subscriptions"]
    aws.boto("sns").unsubscribe(SubscriptionArn=subscription["SubscriptionArn"])
    text = aws.invoke("audit", {})["text"]
    assert text.startswith("WARNING: subscriber missing") and "Nobody gets the alerts" in text
    run_commands(aws, f"YOUR_ADDRESS=me@mycompany.tld\n{text}", "YOUR_ADDRESS|aws ")
    aws.unconfirmed_addresses = {"me@mycompany.tld"}
    text = aws.invoke("audit", {})["text"]
    assert text.startswith("WARNING") and "isn't confirmed yet" in text and "Nobody gets the alerts" not in text
    aws.unconfirmed_addresses = set()
    text = aws.invoke("audit", {})["text"]
    assert "isn't confirmed yet" not in text and "Nobody gets the alerts" not in text


def test_another_policy_that_takes_all_snapshots_is_enough(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    policy_id = aws.invoke("converge", {})["policy_id"]
    aws.boto("dlm").update_lifecycle_policy(PolicyId=policy_id, Description="Our backups")
    aws.boto("dlm").untag_resource(
        ResourceArn=f"arn:aws:dlm:eu-west-2:123456789012:policy/{policy_id}", TagKeys=["managed-by"]
    )
    aws.advance(days=3)
    check_clusters(aws)
    audit = aws.invoke("audit", {})
    assert kinds(audit) == ["policy_unmanaged"], audit["text"]
    assert cluster.name in audit["text"]

    for snapshot in snapshots_of(aws, cluster.volumes["main/a"], since="2026-11-24"):
        aws.boto("ec2").delete_snapshot(SnapshotId=snapshot.id)
    audit = aws.invoke("audit", {})
    assert "snapshot_missing" in kinds(audit)
    run_commands(aws, audit["text"], "aws |etcd-backup ")
    assert len(aws.boto("dlm").get_lifecycle_policies()["Policies"]) == 1
    run_commands(aws, aws.invoke("audit", {})["text"], "etcd-backup converge", typed="yes\n")
    aws.advance(minutes=5)
    assert kinds(aws.invoke("audit", {})) == []


def test_the_printed_command_deletes_a_second_policy(aws):
    ours = aws.boto("dlm").get_lifecycle_policy(PolicyId=aws.invoke("converge", {})["policy_id"])["Policy"]
    for schedule in ours["PolicyDetails"]["Schedules"]:
        schedule["RetainRule"] = {"Count": 7}
    aws.boto("dlm").create_lifecycle_policy(
        **{key: ours[key] for key in ("ExecutionRoleArn", "Description", "State", "PolicyDetails")}
    )
    run_commands(aws, aws.invoke("audit", {})["text"])
    assert [policy["PolicyId"] for policy in aws.boto("dlm").get_lifecycle_policies()["Policies"]] == [ours["PolicyId"]]


def test_the_snapshots_of_the_root_volume_of_a_replaced_control_plane_node_are_counted(aws):
    cluster = aws.cluster(control_plane_nodes=1)
    [root] = aws.ec2.volumes.keys() - {*cluster.volumes.values()}
    aws.invoke("converge", {})
    aws.advance(hours=3)
    aws.boto("ec2").terminate_instances(InstanceIds=cluster.control_plane_nodes)
    aws.advance(minutes=5)
    audit = aws.invoke("audit", {}, settings={"DELETE_ROOT_SNAPSHOTS": "false"})
    assert audit["orphaned_snapshots"]["count"] == len(snapshots_of(aws, root, since="")) > 0
    assert aws.invoke("audit", {})["orphaned_snapshots"]["count"] == 0, "the stack deletes them itself"


def test_the_target_tags_on_the_page_on_costs_leave_root_volumes_alone(aws):
    [tags] = re.findall(r"^k8s.io/etcd/main=.*", (ROOT / "docs/guides/costs.md").read_text(), re.MULTILINE)
    aws.settings["TARGET_TAGS"] = tags
    cluster = aws.cluster()
    aws.invoke("converge", {})
    aws.advance(days=1)
    assert {snapshot.volume_id for snapshot in aws.ec2.snapshots.values()} == {*cluster.volumes.values()}
    assert kinds(aws.invoke("audit", {})) == []

    only_main = aws.invoke("audit", {}, settings={"TARGET_TAGS": tags.partition(",k8s.io/etcd/events")[0]})
    assert kinds(only_main) == ["volume_not_targeted"]
    assert "create-tags" not in only_main["text"], "this would make the volumes of events members of main"


def test_an_unreadable_record_hides_no_other_cluster(aws, backed_up):
    item = {"cluster": {"S": "old.mycompany.tld"}, "version": {"S": "1"}, "record": {"S": "{}"}}
    aws.default_settings()
    aws.boto("dynamodb").put_item(TableName="restores", Item=item)
    backed_up.lose_volumes("main/c")

    audit = aws.invoke("audit", {})

    assert kinds(audit) == ["volume_missing"]
    assert "old.mycompany.tld can't be read" in audit["text"]


def test_the_widget_of_a_dashboard(aws, backed_up):
    backed_up.lose_volumes("main/c")

    html = aws.invoke("audit", {"widgetContext": {"theme": "dark", "width": 900}})

    assert html.startswith('<div class="etcdb cwdb-no-default-styles dark"><style>') and "volume missing" in html
    assert "<script" not in html
    assert not aws.messages
    assert "clusters" in aws.invoke("audit", {"describe": True})


def test_a_cluster_that_does_not_exist(aws, backed_up):
    with pytest.raises(FunctionError, match="typo"):
        aws.invoke("audit", {"clusters": [backed_up.name, "typo"]})
    assert aws.invoke("audit", {"clusters": [backed_up.name]})["worst"] == "ok"

"""A keyset that is gone from the state store is critical, and holds a plan, until it is back or accepted."""

import json

import pytest

from harness.cases import cases
from harness.images import put_on, replaced_image
from harness.lambda_runtime import FunctionError
from harness.restore_helpers import apply, ask, calls_of, changes, plan
from harness.stack import STORE, Stack, down

NAME = "k8s.mycompany.tld"
CRITICAL, RESOLVED = (f"{word}: state store unsafe for {NAME}" for word in ("CRITICAL", "RESOLVED"))
CA = "kubernetes-ca/keyset.yaml"


def write(aws, cluster, path, body=b"secret"):
    aws.boto("s3").put_object(**cluster.file_in(STORE, f"pki/private/{path}"), Body=body)


def delete(aws, cluster, path):
    aws.boto("s3").delete_object(**cluster.file_in(STORE, f"pki/private/{path}"))


def without_ca(aws):
    aws.advance(hours=1)
    stack = Stack(aws)
    cluster = stack.add_cluster()
    write(aws, cluster, "service-account/keyset.yaml")
    assert stack.run(minutes=15) == []
    delete(aws, cluster, CA)
    write(aws, cluster, "kubernetes-ca/.keep", b"#")
    assert stack.run(minutes=30) == [CRITICAL]
    return stack, cluster


def accepted_record(aws):
    return aws.boto("dynamodb").get_item(TableName="restores", Key={"cluster": {"S": f"{NAME}/accepted"}})["Item"]


def test_a_missing_keyset_is_critical_and_holds_the_plan_until_it_is_back(aws):
    stack, cluster = without_ca(aws)
    assert "kubernetes-ca" in stack.text and "etcd-backup accept" in stack.text
    assert ask(aws, cluster, "check")["restorable"] is False
    calls = len(aws.calls)
    for options in ([], ["--local", "--state", STORE]):
        run = aws.command("restore", NAME, "--yes", *options, "-o", "json")
        assert run.returncode == 1 and "keyset" in json.loads(run.stdout)["held_because"], run
    assert not changes(aws, calls)
    write(aws, cluster, CA)
    assert stack.run(minutes=30, only=("audit",)) == [RESOLVED]


@pytest.mark.slow
def test_accept_only_forgets_the_keysets_that_it_has_shown(aws):
    stack, cluster = without_ca(aws)
    write(aws, cluster, "etcd-manager-ca-main/keyset.yaml")
    assert stack.run(minutes=15) == []
    shown, before = ask(aws, cluster, "accept"), accepted_record(aws)
    assert "kubernetes-ca" in shown["summary"]
    assert aws.invoke("restore", shown["next_event"])["outcome"] == "accepted"
    assert accepted_record(aws) == before and stack.run(minutes=30) == [RESOLVED]
    delete(aws, cluster, "etcd-manager-ca-main/keyset.yaml")
    assert stack.run(minutes=30) == [CRITICAL]
    assert "changed again" in str(pytest.raises(FunctionError, aws.invoke, "restore", shown["next_event"]).value)


@pytest.mark.slow
def test_beside_a_loss_of_data_accept_is_only_offered_for_that(aws):
    stack, cluster = without_ca(aws)
    put_on(aws, cluster, {"main/a": replaced_image("main", "a", "a")})
    assert stack.run(minutes=90) == [f"CRITICAL: data may be lost for {NAME}"]
    of_keys = stack.text.partition("state_store_unsafe\n")[2].partition("\nCRITICAL")[0]
    assert "kubernetes-ca" in of_keys and "accept" not in of_keys
    assert "another Kubernetes cluster" in aws.command("accept", NAME, "--yes").stderr + aws.messages[-1]["message"]
    stack.run(minutes=45)
    assert [finding["kind"] for finding in stack.audits[-1]["findings"]] == ["state_store_unsafe"]


@pytest.mark.slow
def test_the_keysets_are_forgotten_after_an_accepted_deletion(aws):
    stack, cluster = without_ca(aws)
    stack.delete(cluster)
    assert aws.command("accept", NAME, "--yes").returncode == 0
    stack.create(cluster)
    assert CRITICAL not in stack.run(hours=1) and stack.text.startswith("OK")


@pytest.mark.slow
def test_keys_outside_the_config_base_are_listed_there(aws):
    stack = Stack(aws)
    cluster, s3 = stack.add_cluster(etcd_clusters=("main",)), aws.boto("s3")
    for path in (CA, "service-account/keyset.yaml"):
        delete(aws, cluster, path)
    for key in ("keys/pki/private/ca/keyset.yaml", "keys/secrets/encryptionconfig", "own/private/ca/keyset.yaml"):
        s3.put_object(Bucket="my-kops-state", Key=key, Body=b"secret")
    stores = {"keyStore": f"{STORE}/keys/pki", "secretStore": f"{STORE}/keys/secrets", "encryptionConfig": True}
    cluster.write_spec(STORE, more=stores)
    assert stack.run(minutes=15) == [] and stack.text.startswith("OK")
    unread = aws.fail("s3", "GetObject", code="AccessDenied", status=403)
    assert "no private keys" not in aws.invoke("audit", {"alert": False})["text"] and unread.seen
    s3.delete_object(Bucket="my-kops-state", Key="keys/secrets/encryptionconfig")
    assert "secrets/encryptionconfig" in aws.invoke("audit", {"alert": False})["text"]
    cluster.write_spec(STORE, more={"keyStore": f"{STORE}/own"})
    [warning] = plan(aws, cluster)["warnings"]
    assert "bucket policy of my-kops-state" in warning and "own/private/*" in warning


@pytest.mark.slow
@pytest.mark.parametrize("call", [("s3", "ListObjectsV2"), ("dynamodb", "Scan")])
def test_a_failed_read_resolves_nothing(aws, call):
    stack, _ = without_ca(aws)
    down(aws, *call)
    assert RESOLVED not in stack.run(minutes=45, only=("audit",))


@pytest.mark.parametrize(("has_others", "end"), cases([(True, "back")], [(True, "accept"), (False, "back")]))
def test_another_key_in_the_place_of_a_missing_one_resolves_nothing(aws, has_others, end):
    if has_others:
        stack, cluster = without_ca(aws)
        assert "Don't run kops" in stack.text
    else:
        stack = Stack(aws)
        cluster = stack.add_cluster()
        stack.run(minutes=15)
        delete(aws, cluster, CA)
        assert stack.run(minutes=30) == [CRITICAL]
    write(aws, cluster, CA, b"another key")
    assert {*stack.run(minutes=45)} <= {CRITICAL} and "another key" in stack.text
    assert "held_because" in plan(aws, cluster)
    if end == "back":
        write(aws, cluster, CA)
    else:
        assert aws.command("accept", NAME, "--yes").returncode == 0
    assert stack.run(minutes=30) == [RESOLVED]
    write(aws, cluster, CA, b"rotated")
    assert stack.run(minutes=30) == [f"Keys of {NAME} were overwritten"] and stack.text.startswith("OK")
    assert f"pki/private/{CA}" in aws.messages[-1]["message"] and "held_because" not in plan(aws, cluster)


@pytest.mark.slow
def test_accepting_a_rebuild_accepts_its_keys(aws):
    stack, cluster = without_ca(aws)
    stack.delete(cluster)
    stack.create(cluster)
    write(aws, cluster, "service-account/keyset.yaml", b"new secret")
    stack.run(minutes=45)
    assert "kubernetes-ca" in ask(aws, cluster, "accept")["summary"]
    assert aws.command("accept", NAME, "--yes").returncode == 0
    assert stack.run(minutes=45) == [] and stack.text.startswith("OK")


def test_only_the_file_that_kops_reads_is_a_keyset(aws):
    stack = Stack(aws)
    cluster = stack.add_cluster()
    for path in ("kubernetes-ca/6543.key", "unused/6544.key"):
        write(aws, cluster, path)
    assert stack.run(minutes=15) == []
    delete(aws, cluster, CA)
    assert stack.run(minutes=30) == [CRITICAL] and "kubernetes-ca" in stack.text and "unused" not in stack.text


def test_the_encryption_config_counts_like_a_keyset(aws):
    stack = Stack(aws)
    cluster = stack.add_cluster()
    s3, file = aws.boto("s3"), cluster.file_in(STORE, "secrets/encryptionconfig")
    s3.put_object(**file, Body=b"secret")
    cluster.write_spec(STORE, more={"encryptionConfig": True})
    assert stack.run(minutes=15) == []
    s3.delete_object(**file)
    assert stack.run(minutes=30) == [CRITICAL] and "secrets/encryptionconfig" in stack.text
    assert "held_because" in plan(aws, cluster) and ask(aws, cluster, "accept")["outcome"] == "unchanged"
    denial = down(aws, "s3", "ListObjectsV2", "AccessDenied", 403)
    denial.parameters = {"Prefix": file["Key"]}
    assert "held_because" not in plan(aws, cluster) and stack.run(minutes=30, only=("audit",))[:1] != [RESOLVED]
    denial.count = 0
    s3.put_object(**file, Body=b"secret")
    assert stack.run(minutes=30)[-1] == RESOLVED
    assert not [call for call in aws.calls if call.parameters.get("Key") == file["Key"]]


def test_a_marker_is_no_key(aws):
    stack = Stack(aws)
    cluster = stack.add_cluster()
    write(aws, cluster, ".keep", b"")
    delete(aws, cluster, CA)
    assert "has no private keys" in aws.invoke("audit", {"alert": False})["text"]


@pytest.mark.slow
def test_a_keyset_that_goes_after_the_plan_stops_the_restore(aws):
    cluster = Stack(aws).add_cluster()
    cluster.back_up()
    write(aws, cluster, "service-account/keyset.yaml")
    planned = plan(aws, cluster)
    delete(aws, cluster, CA)
    stopped = aws.invoke("restore", planned["next_event"])
    assert "kubernetes-ca" in stopped["text"] and not calls_of(aws, "TerminateInstances")
    write(aws, cluster, CA)
    assert apply(aws, planned)["stage"] == "done"


@pytest.mark.slow
def test_other_advice_waits_and_a_keyset_that_returns_is_no_news(aws):
    stack, cluster = without_ca(aws)
    write(aws, cluster, "apiserver-aggregator-ca/keyset.yaml")
    stack.run(minutes=15)
    delete(aws, cluster, "service-account/keyset.yaml")
    assert stack.run(minutes=30) == [CRITICAL]
    write(aws, cluster, CA)
    assert stack.run(minutes=30) == []
    cluster.lose_volumes("events/a")
    assert "First solve state_store_unsafe" in aws.invoke("audit", {"alert": False})["text"]


@pytest.mark.slow
def test_this_computer_can_accept_for_itself(aws):
    without_ca(aws)
    assert aws.command("accept", NAME, "--yes", "--local", "--state", STORE).returncode == 0
    assert aws.command("restore", NAME, "--yes", "--local", "--state", STORE).returncode == 0


@pytest.mark.slow
def test_an_older_etcd_in_the_spec_is_a_warning_until_the_spec_is_right(aws):
    stack = Stack(aws)
    cluster = stack.add_cluster(etcd_clusters=("main",))
    aws.advance(hours=1)  # The daily audit would also list the finding.
    cluster.write_spec(STORE, etcd="3.4.13")
    assert stack.run(minutes=30) == [f"WARNING: a restore would be held for {NAME}"]
    cluster.write_spec(STORE)
    assert stack.run(minutes=90) == [] and stack.text.startswith("OK")

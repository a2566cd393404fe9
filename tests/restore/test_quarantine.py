"""A snapshot from the time in which etcd-manager copies a backup into a new etcd, with real volumes."""

from harness.images import put_on, trashcan_set
from harness.restore_helpers import apply, plan


def test_the_complete_data_comes_back_instead_of_a_half_filled_etcd(aws, stack):
    cluster = aws.cluster(etcd_clusters=("main",))
    aws.settings["STATE_STORE"] = "none"
    put_on(aws, cluster, trashcan_set("before-the-copy"))
    complete = cluster.back_up()
    assert stack.run(minutes=15) == []
    put_on(aws, cluster, trashcan_set("half-copied"))
    assert aws.command("backup", cluster.name).returncode == 0

    audit = aws.command("audit").stdout
    planned = plan(aws, cluster)

    assert not audit.startswith(("OK", "CRITICAL")) and "had quarantined etcd" in audit, audit
    assert planned["backup"]["id"] in complete.values() and "quarantined" in planned["text"]
    assert apply(aws, planned)["stage"] == "done"

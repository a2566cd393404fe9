"""An account with many clusters stays within Lambda's limits."""

import pytest

from harness.aws import SCHEDULED_EVENT

pytestmark = pytest.mark.slow


def add_detached_volume(ec2, cluster):
    tags = {
        "Name": f"a.etcd-main.{cluster}",
        "KubernetesCluster": cluster,
        "k8s.io/etcd/main": "a/a,b,c",
        "k8s.io/role/master": "1",
    }
    ec2.create_volume(
        AvailabilityZone="eu-west-2a",
        Size=1,
        TagSpecifications=[{"ResourceType": "volume", "Tags": [{"Key": key, "Value": tags[key]} for key in tags]}],
    )


def test_a_loss_in_500_clusters_is_told_without_running_out_of_file_descriptors(aws):
    aws.settings["STATE_STORE"] = "s3://my-kops-state"
    aws.boto("s3").create_bucket(Bucket="my-kops-state", CreateBucketConfiguration={"LocationConstraint": aws.region})
    aws.invoke("converge", {})
    ec2 = aws.boto("ec2")
    for number in range(500):
        add_detached_volume(ec2, f"k{number}.mycompany.tld")
    aws.messages.clear()

    answer = aws.invoke("audit", SCHEDULED_EVENT)

    assert "Too many open files" not in aws.logs("audit") + str(answer)
    assert len({one["cluster"] for one in answer["findings"] if one["kind"] == "volume_missing"}) == 500
    assert "CRITICAL" in aws.messages[0]["subject"]

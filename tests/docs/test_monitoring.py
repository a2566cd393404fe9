"""The alarm for one cluster, and the filter for one team, in monitoring.md."""

import json
import re
import subprocess

from harness.lambda_runtime import ROOT
from harness.shell import blocks, run_bash
from harness.stack import delete_policy, metric

[TEMPLATE] = blocks("docs/guides/monitoring.md", "An alarm for one cluster", "yaml")


def test_the_alarm_passes_cfn_lint(tmp_path):
    (tmp_path / "alarm.yaml").write_text(TEMPLATE)
    subprocess.run([ROOT / ".venv-sam/bin/cfn-lint", tmp_path / "alarm.yaml"], check=True)


def test_its_metric_is_only_above_0_for_its_own_cluster(aws, stack):
    name, dimension = re.search(r"EtcdBackup\s+MetricName: (\w+)\s+Dimensions: \[{Name: (\w+)", TEMPLATE).groups()
    prod, dev = stack.add_cluster("prod.io"), stack.add_cluster("dev.io")
    stack.run(minutes=15)
    dev.lose_volumes()
    stack.run(minutes=30)
    prod.lose_volumes()
    stack.run(minutes=30)
    assert metric(aws, name, **{dimension: "prod.io"}) == [1]
    assert metric(aws, name, **{dimension: "dev.io"}) == [1]


def test_the_filter_lets_the_messages_of_a_team_and_of_the_account_through(aws, stack):
    sns, sqs, topic = aws.boto("sns"), aws.boto("sqs"), aws.default_settings()["ALERT_TOPIC_ARN"]
    queue = sqs.create_queue(QueueName="team")["QueueUrl"]
    arn = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
    subscription = sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn)["SubscriptionArn"]
    script = "".join(blocks("docs/guides/monitoring.md", "A filter for one team"))
    run_bash(aws, f"SUBSCRIPTION={subscription} TOPIC={topic}\n{script}")
    clusters = [stack.add_cluster(name) for name in ("other.io", "prod.mycompany.tld")]
    stack.run(minutes=15)
    for change in (*(cluster.lose_volumes for cluster in clusters), lambda: delete_policy(aws)):
        change()
        assert len(stack.run(minutes=30, only=("audit",))) == 1
    received = sqs.receive_message(QueueUrl=queue, MaxNumberOfMessages=10)["Messages"]
    subjects = [json.loads(message["Body"])["Subject"].partition(" in eu-")[0] for message in received]
    assert subjects == [
        "Test of the filter",
        "CRITICAL: etcd is down, volumes lost for prod.mycompany.tld",
        "CRITICAL: policy missing",
    ]

"""`make acceptance`: deletes the etcd volumes of a throwaway cluster in a real account, and restores it.

docs/guides/acceptance.md describes it. The report goes to stdout, and everything else to stderr.
"""

import json
import os
import re
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from time import sleep, time
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError, HTTPClientError

# Its value is the cluster's name, so a copy of the cluster's spec doesn't mark another cluster.
DISPOSABLE = "etcd-backup-disposable"
STAGES_ON_THE_WAY = ("creating_volumes", "replacing_control_plane", "starting_etcd")
# As in the README: wait for Lambda's 15 minutes, and never send an event twice.
ONCE = Config(read_timeout=920, retries={"total_max_attempts": 1})


class Failure(Exception):
    pass


ERRORS = (Failure, BotoCoreError, ClientError, OSError)


def main(cluster: str, account: str) -> int:
    # botocore doesn't read AWS_REGION. An argument wouldn't reach the client that renews credentials of `aws login`.
    if region := os.environ.get("AWS_REGION"):
        os.environ["AWS_DEFAULT_REGION"] = region
    try:
        test = Acceptance(cluster, account)
        ask(cluster, account)
    except ERRORS as error:
        print(f"Refused, and nothing was changed. {error}", file=sys.stderr)
        return 2
    return 0 if test.run() else 1


def ask(cluster: str, account: str) -> None:
    print(
        f"This DELETES the etcd volumes of {cluster} in the account {account},\n"
        "and terminates its control-plane nodes. The stack's subscribers get a critical alert.\n"
        "To go on, type the name of the cluster: ",
        end="",
        file=sys.stderr,
        flush=True,
    )
    expect(sys.stdin.readline().strip() == cluster, "That is not the name of the cluster.")


class Acceptance:
    def __init__(self, cluster: str, account: str) -> None:
        """Only reads. Fails unless AWS and kubectl both show this cluster, and it is disposable."""
        expect(cluster and account, "Usage: make acceptance CLUSTER=name ACCOUNT=id")
        self.cluster, self.account = cluster, account
        own = client("sts").get_caller_identity()["Account"]
        expect(own == account, f"Your credentials are of the account {own}, not of {account}.")

        self.ec2, self.sns, self.sqs = map(client, ("ec2", "sns", "sqs"))
        self.region = self.ec2.meta.region_name
        volumes = self.volumes({"tag:KubernetesCluster": [cluster], "tag-key": ["k8s.io/etcd/*"]})
        expect(volumes, f"{cluster} has no etcd volumes in {self.region}.")
        for id, volume in volumes.items():
            is_marked = {"Key": DISPOSABLE, "Value": cluster} in volume["Tags"]
            expect(is_marked, f"The volume {id} lacks the tag {DISPOSABLE}={cluster}.")
        self.volume_ids = [*volumes]

        # The person may switch to another context while the test runs. Its name proves nothing, but its nodes do.
        self.context = kubectl("config", "current-context")
        nodes = re.findall(r"\bi-\w+", self.kubectl("get", "nodes", "--output=jsonpath={.items[*].spec.providerID}"))
        expect(
            holders(volumes) & {*nodes},
            f"kubectl doesn't point to {cluster}: no node of the context {self.context} has one of its etcd volumes.",
        )

        audit = client("lambda").get_function_configuration(FunctionName="etcd-backup-audit")
        self.topic = audit["Environment"]["Variables"]["ALERT_TOPIC_ARN"]
        # Of the queue and of the ConfigMap.
        self.name = f"etcd-backup-acceptance-{secrets.token_hex(4)}"
        self.earlier = self.made_by_restore()
        self.removals: dict[str, Callable[[], object]] = {}
        self.is_down = self.has_failed = False

    def run(self) -> bool:
        self.report(f"\nAcceptance test of etcd-backup in {self.region}, with {len(self.volume_ids)} etcd volumes\n")
        try:
            if (
                self.step("converge has nothing to change", self.converge)
                and self.step("A queue is subscribed to the alerts", self.subscribe)
                and self.step("Two drills leave nothing behind", self.drill)
                and self.step("A ConfigMap is written and backed up", self.back_up)
                and self.step("The etcd volumes are deleted", self.lose_volumes)
            ):
                # The restore is worth trying even without an alert.
                self.step("The alert arrives in the queue", self.await_alert)
                if self.step("The README's event restores the cluster", self.restore):
                    self.step("The ConfigMap is back", self.await_config_map)
        except KeyboardInterrupt:
            self.has_failed = True
            self.report("Interrupted. Please wait for the clean-up.")
        finally:
            self.step("All that the test has created is removed", self.clean_up)
        self.report(f"\nThe test has {'FAILED' if self.has_failed else 'passed'}.")
        if self.is_down:
            self.report("The cluster may still be down.")
        return not self.has_failed

    def step(self, title: str, work: Callable[[], None]) -> bool:
        began, problem = time(), ""
        try:
            work()
        except ERRORS as error:
            self.has_failed, problem = True, f"\n{error}".replace("\n", "\n    ")
        minutes, seconds = divmod(round(time() - began), 60)
        self.report(f"{'FAILED' if problem else 'ok':6} {minutes:3}:{seconds:02}  {title}{problem}")
        return not problem

    def report(self, text: str) -> None:
        """AWS's errors name accounts, and the person who is signed in."""
        print(re.sub(rf"arn:[\w-]+:(sts|iam)::\S+|\b\d{{12}}\b|{self.account}", "[hidden]", text), flush=True)

    # The steps

    def converge(self) -> None:
        plan = invoke("converge", action="plan")
        expect(plan["outcome"] == "unchanged", plan["text"])

    def subscribe(self) -> None:
        self.queue = self.sqs.create_queue(QueueName=self.name)["QueueUrl"]
        self.removals[f"the queue {self.name}"] = lambda: self.sqs.delete_queue(QueueUrl=self.queue)
        arn = self.sqs.get_queue_attributes(QueueUrl=self.queue, AttributeNames=["QueueArn"])["Attributes"]["QueueArn"]
        statement = {
            "Effect": "Allow",
            "Principal": {"Service": "sns.amazonaws.com"},
            "Action": "sqs:SendMessage",
            "Resource": arn,
            "Condition": {"ArnEquals": {"aws:SourceArn": self.topic}},
        }
        policy = json.dumps({"Version": "2012-10-17", "Statement": [statement]})
        self.sqs.set_queue_attributes(QueueUrl=self.queue, Attributes={"Policy": policy})
        subscription = self.sns.subscribe(TopicArn=self.topic, Protocol="sqs", Endpoint=arn)["SubscriptionArn"]
        self.removals["the queue's subscription"] = lambda: self.sns.unsubscribe(SubscriptionArn=subscription)

    def drill(self) -> None:
        def check() -> None:
            left = sorted(self.made_by_restore() - self.earlier)
            expect(not left, f"A drill has left these behind: {', '.join(left)}")

        # The first event may only join a drill that the schedule has begun.
        for _ in range(2):
            earlier = self.last_drill()
            try:
                status = invoke("restore", cluster=self.cluster, action="drill")
            except HTTPClientError:  # as in `restore`
                self.await_drill(earlier)
            else:
                self.finish(status)
            retry(check, minutes=2)

    def back_up(self) -> None:
        def remove() -> None:
            if not self.is_down:
                self.kubectl("delete", "configmap", self.name, "--ignore-not-found")

        def check() -> None:
            states = [snapshot["State"] for snapshot in self.snapshots({"snapshot-id": ids}).values()]
            expect(states == ["completed"] * len(self.volume_ids), f"The snapshots are: {', '.join(states)}")

        self.removals[f"the ConfigMap {self.name}"] = remove
        self.kubectl("create", "configmap", self.name, f"--from-literal=proof={self.name}")
        ids = [backup["id"] for backup in invoke("restore", cluster=self.cluster, action="backup")["backups"]]
        retry(check, minutes=30)

    def lose_volumes(self) -> None:
        """EC2 deletes no attached volume. If a new node attaches one before it is deleted, that node goes too."""

        def delete() -> None:
            left = self.volumes({"volume-id": self.volume_ids})
            if nodes := holders(left):
                self.ec2.terminate_instances(InstanceIds=[*nodes])
                self.is_down = True
            for id, volume in left.items():
                if volume["State"] == "available":
                    self.ec2.delete_volume(VolumeId=id)
            expect(not left, f"These still exist: {', '.join(left)}")

        retry(delete, minutes=15)

    def await_alert(self) -> None:
        """The stack audits every 15 minutes, and sends a finding when two audits in a row have it."""

        def check() -> None:
            received = self.sqs.receive_message(QueueUrl=self.queue, MaxNumberOfMessages=10).get("Messages", [])
            texts = [json.loads(message["Body"])["Message"] for message in received]
            heading = f"CRITICAL  {self.cluster}  volume_missing"
            expect(any(heading in text.splitlines() for text in texts), "No alert has the finding volume_missing.")

        retry(check, minutes=40)

    def restore(self) -> None:
        try:
            status = invoke("restore", cluster=self.cluster)
        except HTTPClientError:  # a NAT gateway drops a connection that is silent for 350 seconds
            status = invoke("restore", cluster=self.cluster, action="status")
        self.finish(status)

    def await_config_map(self) -> None:
        read = ("get", "configmap", self.name, "--ignore-not-found", "--output=jsonpath={.data.proof}")
        proof = retry(lambda: self.kubectl(*read), minutes=15)
        self.is_down = False
        expect(proof == self.name, "The API server answers, but doesn't have the ConfigMap as it was written.")

    def clean_up(self) -> None:
        problems = []

        def attempt(what: str, remove: Callable[..., object], **arguments: str) -> None:
            try:
                remove(**arguments)
            except ERRORS as error:
                problems.append(f"Remove {what} yourself. {error}")

        def remove_disks() -> None:
            for id in sorted(self.made_by_restore() - self.earlier):
                if id.startswith("vol-"):
                    attempt(id, self.ec2.delete_volume, VolumeId=id)
                else:
                    attempt(id, self.ec2.delete_snapshot, SnapshotId=id)

        if self.is_down:
            # An unfinished restore would create more. This fails if there is none, or if it has all that it needs.
            with suppress(*ERRORS):
                invoke("restore", cluster=self.cluster, action="cancel")
        for what, remove in reversed(self.removals.items()):
            attempt(what, remove)
        attempt("the cluster's new snapshots", remove_disks)
        expect(not problems, "\n".join(problems))

    # What the steps share

    def finish(self, status: dict[str, Any]) -> None:
        """Waits for the end of a restore or a drill. The schedule continues one that outlasts its invocation."""

        def ended() -> dict[str, Any]:
            now = invoke("restore", cluster=self.cluster, action="status", restore_id=status["restore_id"])
            expect(now["problem"] or now["stage"] not in STAGES_ON_THE_WAY, now["text"])
            return now

        end = retry(ended, minutes=30) if status["stage"] in STAGES_ON_THE_WAY else status
        expect(end["stage"] == "done" and end["healthy"] is not False, end["text"])

    def last_drill(self) -> dict[str, Any] | None:
        [audited] = invoke("audit", clusters=[self.cluster], alert=False)["clusters"]
        return audited["last_drill"]

    def await_drill(self, earlier: dict[str, Any] | None) -> None:
        """Without a drill's id, only the audit tells how it has ended. A second event might begin another drill."""

        def ended() -> dict[str, Any]:
            last = self.last_drill()
            expect(last != earlier, "The connection was dropped, and no drill has ended since.")
            return last

        has_passed = retry(ended, minutes=30)["seconds"] is not None
        expect(has_passed, f"The drill has failed. To see why: etcd-backup audit {self.cluster}")

    def made_by_restore(self) -> set[str]:
        """The ids of the cluster's unused volumes, and of its snapshots, except those of DLM and of AWS Backup."""
        marked = {f"tag:{DISPOSABLE}": [self.cluster]}
        found = self.volumes(marked | {"tag-key": ["etcd-backup/unused"]})
        found |= self.snapshots(marked | {"tag-key": ["k8s.io/etcd/*"]})
        found |= self.snapshots({"tag:etcd-backup/cluster": [self.cluster]})
        return {id for id, item in found.items() if not any(tag["Key"].startswith("aws:") for tag in item["Tags"])}

    def volumes(self, wanted: dict[str, list[str]]) -> dict[str, Any]:
        found = self.ec2.describe_volumes(Filters=filters(wanted))["Volumes"]
        return {volume["VolumeId"]: volume for volume in found if volume["State"] not in ("deleting", "deleted")}

    def snapshots(self, wanted: dict[str, list[str]]) -> dict[str, Any]:
        found = self.ec2.describe_snapshots(OwnerIds=["self"], Filters=filters(wanted))["Snapshots"]
        return {snapshot["SnapshotId"]: snapshot for snapshot in found}

    def kubectl(self, *arguments: str) -> str:
        return kubectl(f"--context={self.context}", "--namespace=default", "--request-timeout=60s", *arguments)


def expect(condition: object, otherwise: str) -> None:
    if not condition:
        raise Failure(otherwise)


def retry(attempt: Callable[[], Any], minutes: int) -> Any:
    give_up_at = time() + minutes * 60
    while time() < give_up_at:
        with suppress(*ERRORS):
            return attempt()
        sleep(10)
    return attempt()


def client(service: str, config: Config | None = None) -> Any:
    return boto3.client(service, config=config)


def invoke(function: str, **event: Any) -> Any:
    """Each call has its own client, because an idle connection may have been dropped."""
    response = client("lambda", ONCE).invoke(FunctionName=f"etcd-backup-{function}", Payload=json.dumps(event))
    answer = json.load(response["Payload"])
    expect("FunctionError" not in response, f"{answer.get('errorType')}: {answer.get('errorMessage')}")
    return answer


def kubectl(*arguments: str) -> str:
    run = subprocess.run(["kubectl", *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True)
    expect(run.returncode == 0, f"kubectl has failed: {run.stderr.strip()}")
    return run.stdout.strip()


def filters(wanted: dict[str, list[str]]) -> list[dict[str, Any]]:
    return [{"Name": name, "Values": values} for name, values in wanted.items()]


def holders(volumes: dict[str, Any]) -> set[str]:
    """The instances to which these volumes are attached."""
    return {attachment["InstanceId"] for volume in volumes.values() for attachment in volume["Attachments"]}


if __name__ == "__main__":
    # A closed terminal ends the test as Ctrl-C does, with the clean-up.
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main(*sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)

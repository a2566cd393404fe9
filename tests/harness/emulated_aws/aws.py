"""The emulated AWS. It uses moto, corrects it, and adds DLM, the control-plane nodes of clusters, and a clock that
skips waits.

There is one instance for all tests in a process, and `reset` empties it for the next test. Functions call it over HTTP,
and the tests' own boto3 clients directly. Only the functions' calls are recorded, can fail on purpose, and need
permissions.
"""

import os
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from typing import Any

for _name in ("AWS_PROFILE", "AWS_DEFAULT_PROFILE"):  # boto3 would load the person's profile
    os.environ.pop(_name, None)
os.environ["MOTO_EC2_LOAD_DEFAULT_AMIS"] = "false"  # 1,300 snapshots of AMIs would look like the account's own
os.environ["MOTO_ACCOUNT_ID"] = "123456789012"  # moto would look for the owner of the key in each call

import boto3
from botocore.awsrequest import AWSPreparedRequest, AWSResponse
from botocore.handlers import disable_signing
from moto.autoscaling.models import autoscaling_backends
from moto.core.base_backend import BackendDict
from moto.core.botocore_stubber import MockRawResponse
from moto.core.exceptions import ServiceException
from moto.core.model_instances import reset_model_data
from moto.ec2.models import ec2_backends
from moto.s3.models import s3_backends

from . import control_plane, dlm, ebs, ec2, invoke, kms, other_services, replication, s3
from .by_moto import answer_by_moto
from .call import LATER, Answer, AwsError, Call, answer_of, answer_of_error, read_call
from .clock import Clock
from .living_etcd import LivingEtcd
from .permissions import Permissions, check_bucket_policies, read_policies
from .server import Request, Server

Operation = Callable[["EmulatedAws", Call], "dict[str, Any] | Answer"]
OPERATIONS: dict[str, Operation] = {
    name: operation
    for service in (ec2, dlm, ebs, kms, s3, replication, invoke, other_services)
    for name, operation in service.OPERATIONS.items()
}


@dataclass
class Fault:
    """A failure of `count` calls of an operation, beginning with the `nth`. If `error` is None, the answer is lost."""

    service: str
    operation: str
    nth: int
    count: int
    error: AwsError | None
    in_dry_runs: bool = False
    # AWS doesn't handle the call, and the connection stays open.
    hangs: bool = False
    # Only calls with these parameters count. Concurrent calls arrive in any order, so `nth` can't tell them apart.
    parameters: dict[str, Any] = field(default_factory=dict)
    seen: int = 0

    def applies_to(self, call: Call) -> bool:
        if self.service not in ("*", call.service) or self.operation not in ("*", call.operation):
            return False
        if any(call.parameters.get(name) != value for name, value in self.parameters.items()):
            return False
        is_denial = self.error and self.error.code == "UnauthorizedOperation"
        if call.parameters.get("DryRun") and not (is_denial or self.in_dry_runs):
            return False
        self.seen += 1
        return self.nth <= self.seen < self.nth + self.count


class EmulatedAws:
    """tests/README.md describes how tests use it."""

    account = "123456789012"
    region = "eu-west-2"
    # The key that the tests' own clients sign with.
    access_key_id = "AKIATESTS00000000000"
    # Those of the programs and of the tests' own clients. `reset` leaves it alone.
    calls_of_process = 0

    def __init__(self) -> None:
        self.clock = Clock(self._settle)
        self.server = Server()
        port = self.server.listen(self._serve).getsockname()[1]
        self.endpoint = f"http://127.0.0.1:{port}"
        self._clients: dict[tuple[str, str], Any] = {}
        # Running functions, by the access key that they sign with.
        self.functions: dict[str, Any] = {}
        self.reset()

    def reset(self) -> None:
        """Deletes everything and resets the clock. No function may be running."""
        # moto's reset would set these up anew, which is slow, before it drops them.
        ec2_backends.clear()
        autoscaling_backends.clear()
        BackendDict.reset()
        reset_model_data()
        self.clock.reset()
        self.server.failure = None
        self.move_to(EmulatedAws.region)

        # How long things take. Only calls of functions and other programs take time, not those of the tests.
        self.call_seconds = 0.02
        # A listing of EC2 takes at least this time for each item that it returns.
        self.listed_item_seconds = 0.0005
        # A function asks AWS every few seconds while it waits, so the waits are short. See `take_usual_time`.
        self.volume_creating_seconds = 5.0
        self.snapshot_pending_seconds = 8.0
        # From one volume's snapshot to the next one's, in a run of DLM.
        self.seconds_between_snapshots = 7.0
        # By volume: how long after its start time EBS cuts a snapshot, which has the data of that later moment.
        self.late_cut_seconds: dict[str, float] = {}
        # From StartSnapshot until the blocks can be listed.
        self.snapshot_unreadable_seconds = 12.0
        # How long EC2 refuses another snapshot of a volume.
        self.snapshot_interval_seconds = 15.0
        self.terminating_seconds = 8.0
        self.launching_seconds = 8.0
        # How often control-plane nodes look for a volume that they lack.
        self.nodes_look_seconds = 6.0
        # From attached blank volumes to the start of an empty etcd, in a new cluster.
        self.empty_etcd_seconds = 30.0
        # From a quorum of attached volumes to etcd-manager's first backup: for `main`, and for other etcd clusters.
        self.first_backup_seconds = (8.0, 4.0)
        # The delay until DescribeVolumes and DescribeInstances show a change.
        self.reads_lag_seconds = 0.0
        # The delay until IAM sees a change of a volume's tags. It sees the tags of a new volume at once.
        self.iam_lag_seconds = 0.0
        # The final states of the next volumes: "available", "creating", "error" or "vanished".
        self.next_volumes: list[str] = []
        self.zones_without_capacity: set[str] = set()
        self.deregistered_images: set[str] = set()
        self.refuses_initialization_rate = False
        self.role_assumable_after_seconds = 10.0
        self.demanded_role_tags: set[str] = set()
        self.page_size = 1000
        # "Snapshots" and "Volumes" of other people. EC2 only lists them, because moto is too slow to create so many.
        self.only_listed: dict[str, list[dict[str, Any]]] = {"Snapshots": [], "Volumes": []}
        # Whether Lambda knows the functions.
        self.has_stack = True
        self.has_alias = True
        self.has_concurrency = True
        # The functions whose program Lambda can't run, such as "restore".
        self.cannot_start: set[str] = set()
        self.response_bytes_max = 6_291_556
        # The addresses whose subscriptions SNS shows as not confirmed.
        self.unconfirmed_addresses: set[str] = set()
        # The EBS direct APIs: blocks in a page, and functions that damage the next blocks.
        self.blocks_page_size = 10_000
        self.encrypts_by_default = False
        self.damaged_blocks: list[Callable[[bytes], bytes]] = []
        # Changes each block on its way into a written snapshot, after its checksum was checked.
        self.change_written_block: Callable[[bytes], bytes] = lambda block: block
        # By ARN, the KMS keys that aren't enabled: "Disabled", "PendingDeletion" or "gone".
        self.key_states: dict[str, str] = {}
        # How long S3 takes to replicate an object.
        self.replication_seconds = 30.0
        # The buckets of another account, each with what its policy allows our account.
        self.foreign_buckets: dict[str, Permissions] = {}
        # The names of the programs that have the credentials of that account.
        self.foreign_callers = {"owner"}

        # The images of snapshots that functions write.
        self.images = tempfile.TemporaryDirectory(prefix="written-snapshots-")
        # The images of volumes on which etcd-manager has replaced etcd.
        self.replaced_images = tempfile.TemporaryDirectory(prefix="replaced-etcds-")
        self.snapshot_tokens: dict[str, tuple[Any, dict[str, Any]]] = {}
        self.volume_tokens: dict[str, tuple[Any, dict[str, Any]]] = {}
        self.deleting_volumes: dict[str, dict[str, Any]] = {}
        self.watched_clusters: dict[str, control_plane.WatchedCluster] = {}
        self.living_etcds: dict[str, LivingEtcd] = {}
        # By cluster: how often kops has made new private keys. A root volume and its snapshots have it as `keys`.
        self.keys: Counter[str] = Counter()
        # The clusters whose new nodes get no private keys, and attach no volume.
        self.cannot_boot: set[str] = set()
        # The members, such as `events/c`, whose blank volume etcd doesn't fill, as with kops before 1.35.2.
        self.never_join: set[str] = set()
        self.nodes_look_soon = False
        # By cluster: what happens after a control-plane node has attached a volume. It gets the etcd cluster and the
        # volume's id.
        self.after_attaching: dict[str, Callable[[str, str], object]] = {}
        # By request, what IAM has answered since its last change.
        self.iam_answers: dict[bytes, Answer] = {}
        self.policies: dict[str, dlm.Policy] = {}
        # How long after its scheduled time a run of DLM begins: at least and at most. In reality, it may take an hour.
        self.dlm_delay_seconds = (120, 300)
        # Whether a schedule only begins at its next start time, however short its interval is. AWS doesn't say.
        self.dlm_awaits_start_time = False
        # The error with which DLM stops a policy at each run, as if the organization denied CreateSnapshot.
        self.dlm_error: str | None = None
        # Whether DLM misses its runs, although the policy stays enabled.
        self.dlm_misses_runs = False
        self.dlm_deletes_nothing = False
        # The final states of DLM's next snapshots of a volume: "completed", "pending", "error" or "missing".
        self.planned_snapshots: dict[str, list[str]] = {}

        self.calls: list[Call] = []
        self.messages: list[dict[str, Any]] = []
        # Commands in responses and alerts that aren't followed by their events. See harness/offers.py.
        self.wrong_offers: list[str] = []
        self.violations: list[dict[str, Any]] = []
        self._known_duplicates: set[str] = set()
        # By access key: what the template allows each process of a function.
        self.role_permissions: dict[str, Permissions] = {}
        # By function name: what a test allows instead.
        self.permissions: dict[str, Permissions] = {}
        self._is_settled = True
        self._faults: list[Fault] = []
        self._actions: list[tuple[int, str, Callable[[], object]]] = []
        self.before_each_call: list[Callable[[Call], object]] = []
        self.after_each_call: list[Callable[[Call], object]] = []
        self._past: list[tuple[datetime, dict[str, list[dict[str, Any]]]]] = []
        self._past_tags: dict[str, list[tuple[datetime, dict[str, str]]]] = {}

    def move_to(self, region: str) -> None:
        """Only one Region has clusters. From now on it is this one. The buckets of all Regions stay."""
        self.region = region
        self.ec2 = ec2_backends[self.account][region]
        self.autoscaling = autoscaling_backends[self.account][region]

    # Time

    def take_usual_time(self) -> None:
        """From now on, snapshots, instances and etcd take about as long as real ones."""
        self.snapshot_unreadable_seconds = self.nodes_look_seconds = 60.0
        self.snapshot_pending_seconds, self.terminating_seconds, self.launching_seconds = 30.0, 40.0, 60.0
        self.first_backup_seconds = (50.0, 15.0)

    @property
    def now(self) -> datetime:
        return self.clock.now()

    def advance(self, **duration: float) -> None:
        """Lets time pass, as in `advance(hours=24)`. Everything that is due in this time happens, and functions go on.

        If this is called while a function's call is handled, functions can't go on. They only see that time has passed.
        """
        end = self.now + timedelta(**duration)
        with self.server.lock:
            if self.server.is_current_thread():
                self.clock.move_to(end)
            else:
                self.clock.at(end, lambda: None)
        self.wait(lambda: self.now >= end)

    def wait(self, until: Callable[[], bool], real_seconds: float = 600) -> None:
        """Lets functions run until a condition is true. Skips the time in which all of them only wait."""
        give_up_at = time.monotonic() + real_seconds
        with self.server.lock:
            self._settle()
        pause, calls = 0.0, len(self.calls)
        while True:
            with self.server.lock:
                if self.server.failure:
                    raise self.server.failure
                if until():
                    return
                # A function that has just made a call most likely still works.
                has_moved = calls == len(self.calls) and self._skip_wait()
                calls = len(self.calls)
            if time.monotonic() > give_up_at:
                raise TimeoutError(f"the condition is still false after {real_seconds} seconds")
            # Looking costs time, too. The longer the functions have worked, the less it matters when we notice the end.
            pause = 0.0 if has_moved else min(pause + 0.0007, 0.008)
            if pause:
                time.sleep(pause)

    def _skip_wait(self) -> bool:
        """Moves the clock to the next moment at which something happens, unless a function works."""
        waits = []
        latest = self.calls and self.calls[-1].access_key_id  # most likely, it still works
        for key in sorted(self.functions, key=lambda key: key != latest):
            if self.functions[key].is_working():
                waits.append(self.functions[key].waits_until())
                if waits[-1] is None:
                    return False
        if not self.server.is_idle():
            return False
        if not self._is_settled:
            self._settle()
        next_moment = min([self.clock.next_event(), *waits])
        if next_moment == datetime.max:
            raise TimeoutError("the condition is false, and nothing will happen any more")
        self.clock.move_to(next_moment)
        return True

    def _settle(self) -> None:
        """Does what AWS and the control-plane nodes do by themselves: launches missing instances, and
        attaches volumes.
        """
        self._is_settled = True
        control_plane.complete_launches(self)
        control_plane.replace_instances(self)
        control_plane.let_nodes_look(self)
        for etcd in self.living_etcds.values():
            etcd.settle()
        if self.reads_lag_seconds:
            self._past.append((self.now, {"volumes": self._items("volumes"), "instances": self._items("instances")}))
        for id in self.ec2.volumes if self.iam_lag_seconds else []:
            past = self._past_tags.setdefault(id, [])
            if not past or past[-1][1] != self.ec2.tags[id]:
                past.append((self.now, dict(self.ec2.tags[id])))

    # Resources

    def tags_for_iam(self, id: str) -> dict[str, str]:
        """The tags of a resource. With `iam_lag_seconds`, those of a volume are from an earlier time."""
        if past := self._past_tags.get(id):
            latest = self.now - timedelta(seconds=self.iam_lag_seconds)
            return next((tags for at, tags in reversed(past) if at <= latest), past[0][1])
        return self.ec2.tags.get(id, {})

    def instances(self) -> list[Any]:
        return [instance for reservation in self.ec2.reservations.values() for instance in reservation.instances]

    def shown(self, kind: str) -> list[dict[str, Any]]:
        """Volumes or instances as EC2 shows them. With `reads_lag_seconds`, this is an earlier state."""
        if self.reads_lag_seconds and self._past:
            latest = self.now - timedelta(seconds=self.reads_lag_seconds)
            past = [items for at, items in self._past if at <= latest]
            return (past[-1] if past else self._past[0][1])[kind]
        return self._items(kind)

    def _items(self, kind: str) -> list[dict[str, Any]]:
        if kind == "volumes":
            existing = [ec2.volume_item(self, volume) for volume in self.ec2.volumes.values()]
            return [*existing, *self.deleting_volumes.values()]
        return [ec2.instance_item(self, instance) for instance in self.instances()]

    def begin_creating(self, volume: Any) -> None:
        control_plane.begin_creating(self, volume)

    def is_accepted(self, volume: Any) -> bool:
        """Whether control-plane nodes can use the data on a volume."""
        return True

    def invoke_for_caller(self, name: str, event: Any) -> Any:
        """Starts an invocation for a call of Lambda's Invoke API."""
        raise NotImplementedError

    def begin_terminating(self, instance: Any) -> None:
        control_plane.begin_terminating(self, instance)

    def take_snapshot(
        self, volume_id: str, tags: dict[str, str], description: str = "", outcome: str = "completed"
    ) -> Any:
        """Creates a pending snapshot, which is completed later."""
        snapshot, volume = self.ec2.create_snapshot(volume_id, description), self.ec2.volumes[volume_id]
        self.ec2.tags[snapshot.id].update(tags)
        volume.last_snapshot_at = self.now
        snapshot.kms_key_id = volume.kms_key_id
        snapshot.image = getattr(volume, "image", None)
        snapshot.keys = getattr(volume, "keys", None)

        def cut() -> None:
            snapshot.live_until = self.now if volume.attachment else getattr(volume, "live_until", None)
            for etcd in self.living_etcds.values():
                etcd.fill(snapshot)

        if volume_id in self.late_cut_seconds:
            self.clock.after(self.late_cut_seconds[volume_id], cut)
        else:
            cut()
        snapshot.status = "pending"
        self.clock.after(self.snapshot_pending_seconds, lambda: setattr(snapshot, "status", outcome))
        return snapshot

    def findable(self) -> dict[tuple[str, str], list[str]]:
        """The etcd volumes that control-plane nodes find now, by cluster and member (`main/a`)."""
        return control_plane.findable(self)

    def boto(self, service: str, region: str | None = None) -> Any:
        """A boto3 client for tests.

        It doesn't use HTTP, so tests can also call it while a function's call is handled.
        """
        region = region or self.region
        if (service, region) not in self._clients:
            client = boto3.client(
                service,
                region_name=region,
                endpoint_url=self.endpoint,
                aws_access_key_id=self.access_key_id,
                aws_secret_access_key="tests",
            )
            # Nothing checks a signature, and signing is slow.
            client.meta.events.register_first("choose-signer", disable_signing)
            scope = f"{self.access_key_id}/20261122/{region}/{client.meta.service_model.signing_name}/aws4_request"
            client.meta.events.register("before-send", partial(self._answer_boto, scope))
            self._clients[service, region] = client
        return self._clients[service, region]

    def put_file(self, region: str, **parameters: Any) -> None:
        """`put_object` with a `Bucket`, a `Key` and bytes. For a plain bucket, it skips boto3, which is much slower."""
        backend = s3_backends[self.account]["aws"]
        bucket = backend.buckets.get(parameters["Bucket"])
        if not bucket or getattr(bucket, "replication", None) or bucket.encryption or bucket.policy:
            self.boto("s3", region).put_object(**parameters)
            return
        with self.server.lock:
            backend.put_object(bucket.name, parameters["Key"], parameters["Body"])

    def _answer_boto(self, scope: str, request: AWSPreparedRequest, **_: Any) -> AWSResponse:
        EmulatedAws.calls_of_process += 1
        headers = {name.lower(): _text(value) for name, value in request.headers.items()}
        headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={scope}, Signature=0"
        body = request.body.read() if hasattr(request.body, "read") else request.body or b""
        body = body if isinstance(body, bytes) else body.encode()
        path = request.url.removeprefix(self.endpoint)
        with self.server.lock:
            answer = self._answer(read_call(Request(request.method, path, headers, body, None), self.now))
            self._known_duplicates = self._duplicates()
            self._settle()
        return AWSResponse(request.url, answer.status, answer.headers, MockRawResponse(answer.body))

    # Faults

    def fail(
        self,
        service: str,
        operation: str,
        *,
        nth: int = 1,
        count: int = 1,
        code: str = "InternalError",
        status: int = 500,
        message: str = "This call fails on purpose.",
        drop_answer: bool = False,
    ) -> Fault:
        """Lets calls fail from now on. With `drop_answer`, AWS handles the call, but the answer is lost."""
        error = None if drop_answer else AwsError(code, message, status)
        self._faults.append(Fault(service, operation, nth, count, error))
        return self._faults[-1]

    def at_call(self, call: int, action: Callable[[], object], when: str = "before") -> None:
        """Calls `action` right before or after a function's nth call from now."""
        self._actions.append((len(self.calls) + call, when, action))

    def kill_at(self, call: int, when: str = "before") -> None:
        """Kills the function that makes the nth call from now, before or after AWS handles the call."""
        self.at_call(call, lambda: self.functions[self.calls[-1].access_key_id].kill(), when)

    def allow(self, function: str, policies: list[dict[str, Any]]) -> Permissions:
        """From now on, a function has only the permissions in these IAM policy documents."""
        self.permissions[function] = read_policies(policies)
        return self.permissions[function]

    # Calls

    def _serve(self, request: Request) -> None:
        EmulatedAws.calls_of_process += 1
        self.clock.move_to(self.now + timedelta(seconds=self.call_seconds))
        call = read_call(request, self.now)
        if function := self.functions.get(call.access_key_id):
            self._serve_function(call, function)
        else:
            request.close_connection()  # the function has been killed since it sent this
        # What a test changes during another call can wait until time is skipped, unless earlier states are shown.
        self._is_settled = False
        if (call.is_write and call.service in ("autoscaling", "ec2")) or self.reads_lag_seconds or self.iam_lag_seconds:
            self._settle()

    def _serve_function(self, call: Call, function: Any) -> None:
        self.calls.append(call)
        call.number = len(self.calls)
        self._act(call, "before")
        # Tests that wait for an operation mean the real one.
        is_observed = not call.parameters.get("DryRun")
        for observe in self.before_each_call if is_observed else []:
            observe(call)
        if not function.is_running():
            return
        faults = [fault for fault in self._faults if fault.applies_to(call)]
        if any(fault.hangs for fault in faults):
            return
        errors = [fault.error for fault in faults if fault.error]
        permissions = self.permissions.get(function.name) or self.role_permissions.get(call.access_key_id)
        policies = {} if function.name in self.foreign_callers else self.foreign_buckets
        answer = answer_of_error(call, errors[0]) if errors else self._answer(call, permissions, policies)
        self.clock.move_to(call.at + timedelta(seconds=call.listed * self.listed_item_seconds - self.call_seconds))
        self._note_violations(call)
        self._act(call, "after")
        if not function.is_running():
            return
        for observe in self.after_each_call if is_observed else []:
            observe(call)
        if faults and not errors:
            call.request.close_connection()
        elif answer is not LATER:
            headers = {**answer.headers, **s3.region_header(self, call), "x-amzn-RequestId": call.request_id}
            call.request.answer(answer.status, headers, answer.body)

    def _act(self, call: Call, when: str) -> None:
        due = [action for number, moment, action in self._actions if (number, moment) == (call.number, when)]
        for action in due:
            action()

    def _answer(
        self, call: Call, permissions: Permissions | None = None, bucket_policies: dict[str, Permissions] | None = None
    ) -> Answer:
        try:
            if call.service == "s3":
                s3.check_region(self, call)
                check_bucket_policies(self, call, bucket_policies or {})
            if call.service == "iam" and call.is_write:
                self.iam_answers.clear()
            if call.name == "ec2:CreateVolume":
                ec2.check_new_volume(self, call.parameters)
            if permissions:
                permissions.check(self, call)
            if call.service == "ec2" and call.parameters.get("DryRun"):
                raise AwsError("DryRunOperation", "Request would have succeeded, but DryRun flag is set.", 412)
            if operation := OPERATIONS.get(call.name):
                result = operation(self, call)
                return result if isinstance(result, Answer) else answer_of(call, result)
            return answer_by_moto(call)
        except AwsError as error:
            return answer_of_error(call, error)
        except ServiceException as error:  # moto's
            return answer_of_error(call, AwsError(error.code, error.message))

    def _duplicates(self) -> set[str]:
        return {f"{cluster} {member}: {ids}" for (cluster, member), ids in self.findable().items() if len(ids) > 1}

    def _note_violations(self, call: Call) -> None:
        """Notes if control-plane nodes now find two volumes for a member.

        Duplicates that the tests create themselves are ignored.
        """
        if call.service != "ec2" or not call.is_write:
            return
        duplicates = self._duplicates()
        for duplicate in sorted(duplicates - self._known_duplicates):
            self.violations.append({"call": call.number, "operation": call.operation, "duplicate": duplicate})
        self._known_duplicates = duplicates


def _text(value: str | bytes) -> str:
    return value if isinstance(value, str) else value.decode()

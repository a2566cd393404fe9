"""A shell in which the real `etcd-backup` works on an emulated AWS. Commands can also come from standard input.

The shell's commands are links to playground_client.py, which asks this process. The shell gets an empty home and almost
none of the person's variables, and the command only gets the address of the emulated AWS.
"""

import argparse
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import nullcontext, suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, NoReturn

import boto3

from harness.history import step
from harness.images import put_on, with_other_uid
from harness.lambda_runtime import FunctionError, Process, binary
from harness.shell import blocks
from scene import CLUSTER, EARLIER, ETCD, STORE, Scene, wrapped

WELCOME = f"""\
This shell has an emulated AWS account with the kops cluster {CLUSTER}
and three days of backups. Nothing is deployed. The command etcd-backup is real,
and can't reach the real AWS. Begin with `etcd-backup explain`, or with these:

  lose-volumes      deletes all etcd volumes. Then restore the cluster
  delete-namespace  deletes the namespace blog, and says what to do next
  rebuild-cluster   deletes the cluster, and creates it again with its name
  deploy-stack      deploys the stack. Then run etcd-backup audit, or
                    lose-volumes for the README's restore with one event
  stop-dlm          lets DLM miss its runs, for an alert. Then: pass-time 26h
  start-dlm         ends that, so the alert is resolved. Then: pass-time 2h
  add-replica       replicates the state store to another account
  stop-replica      deletes S3's rule for that. Then: pass-time 3h
  forbid-volumes    lets restores fail, until allow-volumes. Then: pass-time 1d
  pass-time 2h      lets time pass (m, h or d), and shows the stack's alerts.
                    It only runs the schedules once a day and at the end, so
                    alerts look hours late

`date` shows the emulated time, `welcome` this text, and `exit` ends the shell.
It begins in a temporary folder, which is deleted with your files at the end."""
# The output of etcd-backup suggests these programs. The real ones must not run here.
ABSENT = ("aws", "kubectl", "kops", "terraform")
[RESTORE_BY_EVENT] = [block.strip() for block in blocks("README.md") if "aws lambda invoke" in block]
FUNCTIONS = {f"etcd-backup-{name}": name for name in ("audit", "converge", "restore", "restore:nondestructive")}
OF_THE_TERMINAL = ("TERM", "LANG", "LC_ALL", "NO_COLOR")
REGIONS = boto3.Session().get_available_regions("ec2")
# How much faster the time passes while a person watches a command.
SPEED = 15


class Playground:
    """Each public method is a command of the shell, and returns what it prints."""

    def __init__(self, aws: Scene) -> None:
        self._aws = aws
        aws.begin(days_before_deletion=2, days_of_backups=3)

    def welcome(self) -> str:
        return WELCOME

    def date(self, *_options: str) -> str:
        return f"{self._aws.now:%F %T} UTC"

    def lose_volumes(self) -> str:
        self._aws.kops.lose_volumes()
        text = f"All etcd volumes of {CLUSTER} are gone. To restore it:\netcd-backup restore {CLUSTER}"
        if not self._aws.has_stack:
            return f"{text}\nTo restore it with one event instead, first run deploy-stack."
        return f"{text}\n{self._restore_by_event()}"

    def _restore_by_event(self) -> str:
        one_line = " ".join(RESTORE_BY_EVENT.replace("\\\n", "").split())
        return f"To restore it with one event, as in the README:\n{one_line}"

    def delete_namespace(self) -> str:
        aws, note = self._aws, ""
        if aws.now > EARLIER:
            had_stack, had_replica = aws.has_stack, aws.replica
            aws.begin(days_before_deletion=0, days_of_backups=3)
            if had_stack:
                aws.deploy_stack()
            if had_replica:
                aws.add_replica()
            note = "This accident is a recording, and its time had passed. So the playground has begun again.\n"
        if len(aws.kops.attached()) < 2:
            raise ValueError("The cluster doesn't run. Restore it first.")
        aws.delete_namespace()
        return (
            f"{note}Time has passed, and it is now {self.date()}. A minute ago, somebody deleted the namespace blog.\n"
            "1. Take a snapshot, because it has etcd's log, and see what has happened:\n"
            f"etcd-backup backup {CLUSTER} && etcd-backup history {CLUSTER}\n"
            "2. Print the deleted objects for `kubectl create`. The playground has no kubectl, so it can't create them:\n"
            f"etcd-backup undelete {CLUSTER} -n blog\n"
            "If too much is gone for that, take the whole cluster back to the second before:\n"
            f"etcd-backup restore {CLUSTER} --at {step('delete the namespace blog')[0]:%T}"
        )

    def rebuild_cluster(self) -> str:
        aws = self._aws
        aws.kops.delete_by_kops(STORE)
        aws.kops.create_by_kops(STORE, etcd=ETCD)
        aws.kops.validate_by_kops(minutes=20)
        # All emulated new clusters have the same UID of `kube-system`, so a second one would look like the first.
        empty = aws.ec2.volumes[aws.kops.volumes["main/a"]].image
        put_on(aws, aws.kops, {"main/a": with_other_uid(empty, aws.home, int(aws.now.timestamp()))})
        aws.pass_time(timedelta(minutes=15))
        return (
            f"{CLUSTER} is a new, empty cluster. That looks like a loss of its data:\n"
            "etcd-backup audit\n"
            "Say that it was on purpose:\n"
            f"etcd-backup accept {CLUSTER}"
        )

    def deploy_stack(self) -> str:
        self._aws.deploy_stack()
        self._aws.pass_time(timedelta(minutes=1))
        text = "The stack is deployed. It has created the DLM policy and made its first check. From now on, etcd-backup invokes its functions."
        return text if self._aws.kops.volumes else f"{text}\nThe cluster is lost. {self._restore_by_event()}"

    def stop_dlm(self) -> str:
        """A day isn't always enough for the alert, because the audit gives each daily run 90 minutes."""
        note = ""
        if not self._aws.has_stack:
            note = f"Only the stack sends alerts, so deploy-stack has run first.\n{self.deploy_stack()}\n"
        self._aws.dlm_misses_runs = True
        return (
            f"{note}DLM now misses its runs without an error, until `start-dlm`. To see the alert about the missing "
            "daily snapshot, run `pass-time 26h`. It may come twice: as news, and in the daily list."
        )

    def start_dlm(self) -> str:
        if not self._aws.dlm_misses_runs:
            raise ValueError("DLM isn't stopped. `stop-dlm` does that.")
        self._aws.dlm_misses_runs = False
        return "DLM takes its snapshots again. If there was an alert, `pass-time 2h` shows its end."

    def add_replica(self) -> str:
        if self._aws.replica:
            self._aws.replica.start()
        else:
            self._aws.add_replica()
        url = self._aws.replica.url
        return (
            f"S3 replicates the state store to {url}, as in `etcd-backup explain disaster-recovery`. This account may "
            "only list names there. To see the age of the replica:\n"
            f"etcd-backup audit{'' if self._aws.has_stack else f' --replica {url}'}"
        )

    def stop_replica(self) -> str:
        if not self._aws.replica:
            raise ValueError("There is no replica yet. `add-replica` makes one.")
        self._aws.replica.stop()
        return "Somebody has deleted the replication rule. `add-replica` adds it again."

    def forbid_volumes(self) -> str:
        self._aws.forbid_volumes()
        return "A rule of the organization now forbids new volumes. `allow-volumes` removes it."

    def allow_volumes(self) -> str:
        self._aws.allow_volumes()
        return "New volumes are allowed."

    def pass_time(self, *duration: str) -> str:
        if not (found := re.fullmatch(r"(\d{1,2})([mhd])", "".join(duration))):
            raise ValueError("Say how long, with at most two digits: pass-time 10m, pass-time 2h or pass-time 1d.")
        self._aws.pass_time(timedelta(minutes=int(found[1]) * {"m": 1, "h": 60, "d": 24 * 60}[found[2]]))
        alerts = self._aws.alerts()
        sent = (
            f" Since the last pass-time, the stack has sent:\n\n{alerts}" if alerts else " The stack has sent no alert."
        )
        return f"It is now {self.date()}.{sent if self._aws.has_stack else ''}"


COMMANDS = [name.replace("_", "-") for name in vars(Playground) if not name.startswith("_")]


class Client:
    """A child of the shell, with the methods of Popen. Its connection stays open until it ends."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        request = json.loads(connection.recv(1 << 20))
        self.pid, self.line, self.variables = request["pid"], request["line"], request["variables"]

    def answer(self, files: tuple[int, ...] = (), **answer: Any) -> None:
        with suppress(OSError):  # somebody has pressed Ctrl-C
            socket.send_fds(self.connection, [json.dumps(answer).encode()], files)

    def poll(self) -> int | None:
        return 0 if select.select([self.connection], [], [], 0)[0] else None

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)

    def wait(self) -> None:
        self.connection.close()


class CommandInShell(Process):
    """The client replaces itself with etcd-backup. So the terminal, pipes and signals are those of the shell."""

    def __init__(self, aws: Scene, client: Client) -> None:
        super().__init__(aws, "etcd-backup")
        self._process = client
        passed_on = {name: client.variables.get(name) for name in (*OF_THE_TERMINAL, "KOPS_STATE_STORE", "AWS_REGION")}
        variables = {**passed_on, "HOME": str(aws.home), "AWS_EC2_METADATA_DISABLED": "true"}
        # As in reality, the address of a Region that doesn't exist isn't found. This name is too long for DNS, so
        # no server is asked. The emulated clock would run out while it waits for one.
        named = re.search(r" --region[ =](\S+)", " ".join(client.line))
        if (named[1] if named else passed_on["AWS_REGION"]) not in (None, "", *REGIONS):
            variables["AWS_ENDPOINT_URL"] = f"http://{'a' * 64}.invalid"
        self._start([str(binary(self.name)), *client.line[1:]], variables, None, None, None)

    def _spawn(self, line: list[Any], environment: dict[str, str], **_streams: Any) -> Client:
        self._process.answer(self._clock.files, line=line, environment=environment)
        return self._process

    def is_working(self) -> bool:
        return True

    def waits_until(self) -> datetime | None:
        """The time stands still while the command waits for an answer, and when it has ended."""
        moment = super().waits_until()
        return moment if moment and not self._reads_input() and self.is_running() else None

    def _reads_input(self) -> bool:
        """`read` has the number 0 on x86-64, and 63 on arm64."""
        with suppress(OSError):  # a thread has just ended
            calls = Path(f"/proc/{self._process.pid}/task").glob("*/syscall")
            return any(call.read_text().startswith(("0 0x0 ", "63 0x0 ")) for call in calls)
        return False


class InvokeInShell:
    """`aws lambda invoke`. This process invokes the function itself, so no option can name another account."""

    def __init__(self, aws: Scene, client: Client) -> None:
        parser = argparse.ArgumentParser("aws lambda invoke", add_help=False)
        parser.error = refuse_usage
        parser.add_argument("--function-name", required=True)
        parser.add_argument("--payload", default="{}", type=json.loads)
        parser.add_argument("--cli-binary-format", required=True, choices=["raw-in-base64-out"])
        parser.add_argument("--cli-read-timeout", type=int)
        parser.add_argument("--region", default=client.variables.get("AWS_REGION"))
        parser.add_argument("outfile")
        options = parser.parse_args(client.line[3:])
        name = FUNCTIONS.get(options.function_name)
        if not (name and aws.has_stack and options.region == aws.region):
            hint = f"The stack is in {aws.region}." if aws.has_stack else "To deploy the stack, run deploy-stack."
            raise ValueError(f"ResourceNotFoundException: Function not found: {options.function_name}\n{hint}")
        self._client, self._outfile = client, options.outfile
        self._invocation = aws.invoke_for_caller(name, options.payload)

    def is_running(self) -> bool:
        """As in Lambda, the function goes on after Ctrl-C."""
        return not self._invocation.is_done and self._client.poll() is None

    def kill(self) -> None:
        """Answers as the AWS CLI does, which also succeeds if the function has failed."""
        if self._invocation.is_done:
            result = {"StatusCode": 200, "ExecutedVersion": "$LATEST"}
            try:
                response = self._invocation.result()
            except FunctionError as error:
                response = {"errorType": error.type, "errorMessage": error.message}
                result["FunctionError"] = "Unhandled"
            self._client.answer(text=json.dumps(result, indent=4), outfile=self._outfile, response=response)
        self._client.wait()


def refuse_usage(message: str) -> NoReturn:
    raise ValueError(f"aws lambda invoke: {message}. The playground only knows the options that the README uses.")


def open_shell(folder: Path, region: str) -> subprocess.Popen:
    (folder / "bin").mkdir()
    client = folder / "client"
    client.write_text(
        f"#!{os.path.realpath(sys.executable)} -IS\n{Path(__file__).with_name('playground_client.py').read_text()}"
    )
    client.chmod(0o755)
    for name in ("etcd-backup", *COMMANDS, *ABSENT, *([] if shutil.which("jq") else ["jq"])):
        (folder / "bin" / name).symlink_to(client)
    # The system's start-up files may have changed PATH.
    for name in (".bashrc", ".zshrc"):
        (folder / name).write_text(f"PS1='playground$ '\nPATH='{folder}/bin':$PATH\n")
    variables = {name: os.environ[name] for name in OF_THE_TERMINAL if name in os.environ}
    variables |= {
        "PATH": f"{folder}/bin:{os.environ['PATH']}",
        "HOME": str(folder),
        "PLAYGROUND": str(folder / "socket"),
    }
    shell = "zsh" if os.environ.get("SHELL", "").endswith("zsh") and shutil.which("zsh") else "bash"
    (folder / "work").mkdir()
    variables |= {"KOPS_STATE_STORE": STORE, "AWS_REGION": region}
    return subprocess.Popen([shell], env=variables, cwd=folder / "work")


def follow(aws: Scene, commands: list[CommandInShell | InvokeInShell], listener: socket.socket) -> None:
    """Lets time pass until one of the commands has ended, or another one begins."""

    def has_changed() -> bool:
        return not all(command.is_running() for command in commands) or bool(select.select([listener], [], [], 0)[0])

    with aws.schedule() if aws.has_stack else nullcontext():
        while not has_changed():
            before = aws.now
            aws.wait(lambda before=before: aws.now > before or has_changed(), real_seconds=float("inf"))
            if sys.stdin.isatty():
                time.sleep(min((aws.now - before).total_seconds() / SPEED, 1))


def serve(aws: Scene, playground: Playground, listener: socket.socket, shell: subprocess.Popen) -> None:
    commands: list[CommandInShell | InvokeInShell] = []
    while shell.poll() is None:
        if commands:
            follow(aws, commands, listener)
            for ended in [command for command in commands if not command.is_running()]:
                ended.kill()
                commands.remove(ended)
        if not select.select([listener], [], [], 0 if commands else 0.2)[0]:
            continue
        try:
            client = Client(listener.accept()[0])
        except ValueError:  # it has ended before it asked
            continue
        name, *arguments = client.line
        if name == "etcd-backup":
            commands.append(CommandInShell(aws, client))
            continue
        try:
            if client.line[:3] == ["aws", "lambda", "invoke"]:
                commands.append(InvokeInShell(aws, client))
                continue
            if name in ABSENT:
                raise ValueError(
                    f"The playground has no {name}{', except aws lambda invoke' * (name == 'aws')}. With a real cluster, you would run this. Here, look with: etcd-backup get {CLUSTER} namespaces"
                )
            if arguments and name not in ("pass-time", "date"):
                raise ValueError(f"{name} takes no arguments. `welcome` says what it does.")
            client.answer(text=wrapped(getattr(playground, name.replace("-", "_"))(*arguments)))
        except ValueError as error:
            client.answer(error=wrapped(str(error)))
        client.wait()


def main() -> int:
    aws = Scene()
    playground = Playground(aws)
    with (
        tempfile.TemporaryDirectory(prefix="playground-") as folder,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
    ):
        listener.bind(f"{folder}/socket")
        listener.listen()
        print(WELCOME, flush=True)
        shell = open_shell(Path(folder), aws.region)
        try:
            serve(aws, playground, listener, shell)
        finally:
            shell.kill()
            aws.reset()
    # In an interactive shell, the last exit code is no failure of the playground.
    return 0 if sys.stdin.isatty() else shell.returncode


if __name__ == "__main__":
    sys.exit(main())

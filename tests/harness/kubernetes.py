"""Runs a real API server of Kubernetes on this machine."""

import os
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path

from harness.etcd import Member, free_port
from harness.lambda_runtime import binary


class ApiServer:
    """etcd with the data in `home`/etcd, and an API server. Scripts run in `home`, with kubectl pointing to it."""

    def __init__(self, home: Path, at_end: ExitStack) -> None:
        self.home, self._at_end = home, at_end
        self._environment = {"PATH": f"{binary('etcd-backup').parent}:{os.environ['PATH']}", "HOME": str(home)}
        self._processes: list[subprocess.Popen] = []
        self.etcd = Member("etcd-a", home / "etcd", free_port())
        at_end.callback(self.etcd.stop)
        self.etcd.revision()
        port = free_port()
        (home / "tokens.csv").write_text("secret,admin,admin,system:masters\n")
        self._start(
            f"""kube-apiserver --etcd-servers=http://127.0.0.1:{self.etcd.port} --bind-address=127.0.0.1 --secure-port={port}
            --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=. --token-auth-file=tokens.csv
            --service-account-issuer=test --service-account-key-file=apiserver.key --service-account-signing-key-file=apiserver.key"""
        )
        self.run(f"""kubectl config set-cluster test --server=https://127.0.0.1:{port} --insecure-skip-tls-verify
            kubectl config set-credentials test --token=secret
            kubectl config set-context test --cluster=test --user=test && kubectl config use-context test""")
        self.wait_for("kubectl get --raw /readyz && kubectl get namespace kube-system")

    def empty_etcd(self) -> None:
        """Like etcd-manager, starts an empty etcd on the same port. The API server goes on running."""
        self.etcd.stop()
        self.etcd = Member("etcd-a", self.home / "empty-etcd", self.etcd.port)
        self._at_end.callback(self.etcd.stop)
        self.etcd.revision()

    def _start(self, command: str) -> None:
        log = self._at_end.enter_context((self.home / f"{command.split()[0]}.log").open("w"))
        process = self._at_end.enter_context(
            subprocess.Popen(command.split(), cwd=self.home, env=self._environment, stderr=log)
        )
        self._at_end.callback(process.kill)
        self._processes.append(process)

    def _bash(self, script: str, typed: str = "") -> subprocess.CompletedProcess:
        line = ["bash", "-e", "-o", "pipefail", "-c", script]
        return subprocess.run(line, cwd=self.home, env=self._environment, input=typed, capture_output=True, text=True)

    def run(self, script: str, typed: str = "", status: int = 0) -> subprocess.CompletedProcess:
        run = self._bash(script, typed)
        assert run.returncode == status, f"{script}\n{run.stdout}{run.stderr}"
        return run

    def wait_for(self, script: str) -> None:
        give_up_at = time.monotonic() + 300
        while (run := self._bash(script)).returncode:
            assert all(process.poll() is None for process in self._processes) and time.monotonic() < give_up_at, (
                run.stderr
            )
            time.sleep(0.3)

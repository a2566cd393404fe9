"""A disk of a certain size for temporary files, without any privileges."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.programs import require, skip_outside_ci


@contextmanager
def small_disk(mebibytes: int) -> Iterator[Path]:
    """A folder for TMPDIR.

    It is in memory, and mounted in the namespace of a process that lives as long as it is needed.
    """
    script = f"mount -t tmpfs -o size={mebibytes}m tmpfs /tmp && echo mounted && read _"
    require("unshare")
    line = ["unshare", "--map-root-user", "--mount", "sh", "-c", script]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            skip_outside_ci("this system allows no user namespaces")
        yield Path(f"/proc/{holder.pid}/root/tmp")

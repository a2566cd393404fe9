"""The real programs of etcd and Kubernetes, which not every machine has."""

import os
import shutil
import zlib

import pytest

# CI sets this. Then the slow tests run, too, and the long ones try more cases.
IS_THOROUGH = os.environ.get("ETCD_BACKUP_NO_SKIPS") == "1"


def require(*programs: str) -> None:
    """Skips the test if a program isn't on the PATH. With ETCD_BACKUP_NO_SKIPS=1, the test fails instead."""
    if missing := [program for program in programs if not shutil.which(program)]:
        end = pytest.fail if IS_THOROUGH else pytest.skip
        end(f"not installed: {', '.join(missing)}")


def is_sampled(case: object) -> bool:
    """Whether a long test tries this one of its many cases. CI tries all, and other runs a random, but fixed quarter."""
    return IS_THOROUGH or zlib.crc32(repr(case).encode()) % 4 == 0

"""Packs the archives of a release into dist/, each with our licences and the notices of the dependencies.

As a program, it packs the command for one platform. It only needs cargo, and no Python package:

    python3 deployment/archives.py macos-arm64 target/release/etcd-backup
"""

import json
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parent.parent
DIST = ROOT / "dist"
TARGETS = {
    "linux-x86_64": "x86_64-unknown-linux-gnu",
    "linux-arm64": "aarch64-unknown-linux-gnu",
    "macos-arm64": "aarch64-apple-darwin",
}
NOTICE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)
INTRODUCTION = """\
etcd-backup contains Rust's standard library (MIT OR Apache-2.0, The Rust Project Developers), and a table that is made
from the API definitions of Kubernetes (Apache-2.0, The Kubernetes Authors).

It is built with the following crates. Their licences and notices are below this list. For a crate that comes without
such a file, the standard text of its licence applies.
"""


def pack_command(platform: str, program: bytes, dist: Path = DIST) -> None:
    folder = dist / f"etcd-backup-{platform}"
    folder.mkdir(parents=True)
    (folder / "etcd-backup").write_bytes(program)
    (folder / "etcd-backup").chmod(0o755)
    pack(folder, platform)


def pack(folder: Path, platform: str) -> None:
    """Adds the licences to a folder, and writes its archive beside it."""
    for licence in ROOT.glob("LICENSE-*"):
        shutil.copy(licence, folder)
    (folder / "THIRD-PARTY-NOTICES").write_text(notices(dependencies(platform)), "utf-8")
    shutil.make_archive(str(folder), "gztar", folder.parent, folder.name)


def dependencies(platform: str) -> list[dict[str, Any]]:
    """Other people's crates, without those that only tests and build scripts need."""
    command = ["cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={TARGETS[platform]}"]
    metadata = json.loads(subprocess.check_output(command, cwd=ROOT))
    needs = {
        node["id"]: {needed["pkg"] for needed in node["deps"] if any(not use["kind"] for use in needed["dep_kinds"])}
        for node in metadata["resolve"]["nodes"]
    }
    used = {*metadata["workspace_members"]}
    while more := {needed for id in used for needed in needs[id]} - used:
        used |= more
    return [crate for crate in metadata["packages"] if crate["id"] in used and crate["source"]]


def notices(crates: list[dict[str, Any]]) -> str:
    """A line for each crate, and each text once. Subfolders count too, because crates bundle other people's code."""
    lines, files_with = [INTRODUCTION], defaultdict(list)
    for crate in crates:
        facts = filter(None, [crate["license"], *crate["authors"], crate["repository"]])
        lines.append(f"{crate['name']} {crate['version']}: {', '.join(facts)}")
        folder = Path(crate["manifest_path"]).parent
        for file in sorted(file for file in folder.rglob("*") if NOTICE_FILE.match(file.name) and file.is_file()):
            files_with[file.read_text("utf-8", "replace").strip()].append(str(file.relative_to(folder.parent)))
    for text, files in files_with.items():
        lines += ["", "=" * 80, *files, "=" * 80, "", text]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    pack_command(sys.argv[1], Path(sys.argv[2]).read_bytes())

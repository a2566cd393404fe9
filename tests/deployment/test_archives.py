"""Tests what the archives of a release have besides the programs."""

import runpy
import tarfile

from harness.lambda_runtime import ROOT


def test_the_command_comes_with_our_licences_and_the_notices_of_what_it_contains(tmp_path):
    runpy.run_path(str(ROOT / "deployment/archives.py"))["pack_command"]("linux-x86_64", b"program", tmp_path)
    with tarfile.open(tmp_path / "etcd-backup-linux-x86_64.tar.gz") as archive:
        files = {file.name.removeprefix("etcd-backup-linux-x86_64/"): file for file in archive if file.isfile()}
        notices = archive.extractfile(files["THIRD-PARTY-NOTICES"]).read().decode()
    assert files.keys() == {"etcd-backup", "LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY-NOTICES"}
    assert files["etcd-backup"].mode == 0o755
    for wanted in ("\nrustls ", "\nlambda_runtime ", "/aws-lc/third_party/fiat/LICENSE\n", "(c) Tokio Contributors"):
        assert wanted in notices
    assert "\nproptest " not in notices

"""Tests the shell functions with which people restore clusters."""

import re
from pathlib import Path

from bash import blocks, run_bash, runbook_functions
from restore_rules import assert_runs_on


def test_restore_shows_a_plan_and_the_progress(aws, tmp_path, shell):
    cluster = aws.cluster()
    older = cluster.back_up()["main/c"]
    before_the_mistake = f"{aws.now:%FT%TZ}"
    aws.advance(hours=1)
    cluster.back_up()
    functions = "".join(blocks("docs/runbook.md", "1. Set up your shell"))
    restore, restore_older, follow = blocks("docs/runbook.md", "2. Restore")

    restore_older = restore_older.replace("2026-11-21T06:04:11Z", before_the_mistake)
    refused = run_bash(aws, f"{functions}{restore_older}true", shell, typed="yes\n")
    assert older in refused and "Nothing has been changed." in refused
    assert not [call for call in aws.calls if call.operation == "CreateVolume"]

    functions = _lose_calls(tmp_path, "3|5|7|9|[1-9][13579]") + functions
    with aws.schedule():
        printed = run_bash(aws, functions + restore, shell, typed=f"{cluster.name}\n")
    assert "Trying again." in printed
    progress = re.findall("^Now: .*", printed, re.MULTILINE)
    assert 4 < len(progress) < 12
    assert any("Those in eu-west-2a, eu-west-2b, eu-west-2c usually follow within 5 minutes" in line for line in progress)
    assert re.search(r"^Plan r-.*^To restore, type", printed, re.MULTILINE | re.DOTALL)
    restore_id = re.search(r"The restore (r-\w+) of \S+ is done", printed)[1]
    assert_runs_on(aws, cluster, {})

    again = run_bash(aws, functions + follow.replace("r-1f2e3d4c5b6a", restore_id), shell)
    assert f"The restore {restore_id} of {cluster.name} is done." in again


def test_a_plan_that_takes_long_is_shown(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.fail("ebs", "GetSnapshotBlock", count=100, code="RequestThrottledException")
    with aws.schedule():
        printed = run_bash(aws, f"{runbook_functions(cluster.name)}\nrestore || true", typed="\n")
    assert re.search(r"^Plan r-.*Nothing has been changed", printed, re.MULTILINE | re.DOTALL)


def test_a_failure_is_shown_although_the_restore_waits_for_the_same(aws):
    cluster = aws.cluster(masters=1, etcd_clusters=("main",))
    cluster.back_up()
    aws.fail("ec2", "CreateVolume", count=120, code="InsufficientVolumeCapacity", status=500)
    with aws.schedule():
        printed = run_bash(aws, f"{runbook_functions(cluster.name)}\nrestore", typed=f"{cluster.name}\n")
    assert 0 < printed.count("InsufficientVolumeCapacity") < 3


def test_a_restore_that_has_not_begun_is_no_success(aws, tmp_path):
    cluster = aws.cluster()
    cluster.back_up()
    functions = _lose_calls(tmp_path, "2") + runbook_functions(cluster.name)
    printed = run_bash(aws, f"{functions}\nrestore || echo failed", typed=f"{cluster.name}\n")
    assert printed.endswith("The restore has not begun. Run restore again.\nfailed\n")


def _lose_calls(folder: Path, pattern: str) -> str:
    """A shell function `aws` that gets no answer to the calls whose numbers match."""
    count = folder / "calls"
    return f'''
aws() {{
  echo >> {count}
  case $(($(wc -l < {count}))) in {pattern}) ;; *) call aws "$@" ;; esac
}}
'''


def test_an_error_is_shown(aws):
    printed = run_bash(aws, f"{runbook_functions('typo')}\nrestore || true")
    assert printed.startswith("ClusterNotFound: There is no etcd volume and no backup of typo")

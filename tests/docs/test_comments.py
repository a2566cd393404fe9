"""A comment on a rule may name the Rust test that shows its accident, as in "Test: `the_volumes_show_the_state`"."""

import re

from harness.cases import USUAL_CASES
from harness.lambda_runtime import ROOT


def text_of(*patterns):
    return "\n".join(path.read_text() for pattern in patterns for path in ROOT.glob(pattern))


def test_each_test_that_a_comment_names_exists():
    rust = text_of("cli/**/*.rs", "functions/**/*.rs", "shared/**/*.rs")
    lists = re.findall(r"\bTests?\b[\w ]*:((?:[\s/!,]*`\w+`)+)", rust)
    named = {*re.findall(r"\w+", " ".join(lists))}
    tests = {*re.findall(r"#\[test\]\s+fn (\w+)", rust)}
    assert named and not named - tests


def test_each_usual_case_exists():
    """Otherwise a renamed test would drop out of `make test` unnoticed."""
    files = {path.name for path in ROOT.glob("tests/*/*.py")}
    assert not USUAL_CASES - files - {*re.findall(r"def (test_\w+)", text_of("tests/**/*.py"))}

"""A journal of commit ca03db30 opens whole, and its days keep their verdicts.

`fixtures/journal-of-ca03db30.json` has the `items` that this commit has written in eight days, and the `days` of its own
report. One cluster was restored, one deleted, one excluded, and one has lost a snapshot. On one day no audit ran, and on
the last day DLM missed its run.
"""

import json

from harness.lambda_runtime import ROOT
from harness.stack import report


def only_fields_of(old, new):
    """`new` without the fields that `old` lacks."""
    if isinstance(old, dict):
        return {name: only_fields_of(value, new[name]) for name, value in old.items()}
    if isinstance(old, list):
        return [only_fields_of(*pair) for pair in zip(old, new, strict=True)]
    return new


def test_each_field_of_each_day_keeps_its_value(aws, stack):
    fixture = json.loads((ROOT / "tests/fixtures/journal-of-ca03db30.json").read_text())
    for item in fixture["items"]:
        aws.boto("dynamodb").put_item(TableName="journal", Item=item)
    aws.advance(days=8)
    shown = report(aws, **{"from": "2026-11-22", "to": "2026-11-29"})
    # A cluster has no row after its recorded deletion.
    expected = [day for day in fixture["days"] if (day["cluster"], day["day"]) != ("gone.io", "2026-11-29")]
    assert {day["verdict"] for day in expected} == {"good", "bad", "excluded", "no_record"}
    assert only_fields_of(expected, shown["days"]) == expected
    assert shown["verdict"] == "bad"

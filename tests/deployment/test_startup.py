"""Tests that every function starts, and refuses wrong events and settings."""

import tomllib

import pytest

from harness import template
from harness.aws import SCHEDULED_EVENT
from harness.lambda_runtime import ROOT, FunctionError
from harness.restore_helpers import small_cluster
from harness.stack import metric


def test_cargo_lambda_builds_for_the_processor_of_the_template_and_in_several_pieces():
    """SAM doesn't tell cargo-lambda that a function is x86-64, so on ARM Linux none of them would start."""
    cargo = tomllib.loads((ROOT / "Cargo.toml").read_text())
    for function in ("converge", "audit", "restore"):
        [architecture] = template.function_properties(function)["Architectures"]
        assert cargo["workspace"]["metadata"]["lambda"]["build"][architecture] is True
    assert cargo["profile"]["release"]["codegen-units"] > 1


@pytest.mark.parametrize("function", ["converge", "audit", "restore"])
def test_an_unknown_field_is_an_error_with_its_name(aws, function):
    with pytest.raises(FunctionError, match="colour") as error:
        aws.invoke(function, {"colour": "red"})
    assert error.value.type == "InvalidEvent"


@pytest.mark.parametrize("function", ["converge", "audit", "restore"])
def test_a_bad_setting_stops_the_function_at_start(aws, function):
    with pytest.raises(FunctionError, match=r"INTERVAL_HOURS.*5.*1, 2, 3, 4, 6, 8, 12"):
        aws.invoke(function, {}, settings={"INTERVAL_HOURS": "5"})


@pytest.fixture
def without_variables(aws, monkeypatch):
    """As after `aws lambda update-function-configuration --environment`, which replaces all of them."""
    monkeypatch.setattr(aws, "default_settings", lambda: {"RUST_LOG": "debug"})


@pytest.mark.parametrize("function", ["converge", "audit", "restore"])
def test_a_function_that_has_lost_its_variables_fails_and_keeps_no_alarm_quiet(aws, without_variables, function):
    for event in [{}, *(event or SCHEDULED_EVENT for _, event in template.schedules(function))]:
        with pytest.raises(FunctionError, match="RESTORES_TABLE isn't set, so this function may have lost") as error:
            aws.invoke(function, event)
        assert error.value.type == "InvalidSetting"
    assert not aws.calls
    if function == "audit":
        assert metric(aws, "NewFindingsCritical") == []


def test_local_works_while_the_functions_have_lost_their_variables(aws, without_variables):
    cluster = small_cluster(aws)
    cluster.lose_volumes()
    assert "RESTORES_TABLE isn't set" in aws.command("restore", cluster.name, "--yes").stderr
    assert "volume_missing" in aws.command("audit", "--local", "--state", "none").stdout
    assert aws.command("converge", "--local", "--dry-run").returncode == 3
    assert aws.command("restore", cluster.name, "--yes", "--local", "--state", "none").returncode == 0
    assert [*cluster.attached()] == ["main/a"]

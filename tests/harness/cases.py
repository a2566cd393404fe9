"""Which tests and cases `make test` runs. tests/README.md has the rule."""

from collections.abc import Iterable
from typing import Any

import pytest

# The tests with these fixtures are slow: they run restores, the stack's schedules, or the real AWS CLI.
SLOW_FIXTURES = {"restore_rules", "stack", "paste"}
# Except for these tests and files, which have the usual case of a feature.
USUAL_CASES = {
    # Restores
    "test_a_name_alone_brings_a_lost_cluster_back_without_a_schedule",
    "test_a_cluster_with_protokube_from_the_migration_to_its_restore",
    "test_a_name_alone_only_plans_if_a_volume_of_main_is_left",
    "test_blank_and_damaged_backups_are_passed_over",
    "test_backups_after_etcd_lost_its_data_are_refused",
    "test_a_plan_is_outdated_after",
    "test_cancel_leaves_everything_as_it_was_before",
    "test_the_rollback_is_a_restore_of_the_replaced_data",
    "test_new_volumes_are_like_the_old_ones_and_get_their_tags",
    "test_new_volumes_are_encrypted_like_the_old_ones",
    "test_a_block_that_changes_on_its_way_into_a_snapshot_is_noticed",
    "test_etcd_serves_when_kops_has_backed_up_every_etcd_cluster",
    "test_the_command_in_the_message_solves_the_problem",
    "test_a_drill_writes_reads_back_creates_and_deletes",
    "test_the_stack_accepts_the_data_of_another_cluster_and_can_roll_it_back",
    "test_yes_is_refused_with_any_backup_until_24_hours_have_passed",
    # Alerts
    "test_a_loss_is_told_once_and_does_not_hide_the_next",
    "test_a_rebuilt_cluster_pages_once_and_is_ok_after_accept",
    "test_a_replica_that_falls_behind_is_told_once",
    "test_many_leftovers_warn_once_and_never_beside_a_loss_until_they_are_pruned",
    "test_a_state_store_that_is_denied_resolves_nothing",
    "test_a_missing_snapshot_is_taken",
    "test_the_alerts_event_only_plans_for_a_cluster_that_has_lost_all_volumes",
    # The commands, also with a restore that is killed and resumed, and their output on the pages
    "test_cli.py",
    "test_output.py",
}


def cases(usual: Iterable[Any], slow: Iterable[Any]) -> list[Any]:
    """Values for `parametrize`. Only `make test-all` runs the `slow` ones. A tuple has several arguments."""
    arguments = (case if isinstance(case, tuple) else (case,) for case in slow)
    return [*usual, *(pytest.param(*case, marks=pytest.mark.slow) for case in arguments)]

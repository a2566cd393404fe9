"""Which tests and cases `make test` runs. tests/README.md has the rule."""

from collections.abc import Iterable
from typing import Any

import pytest

# `make test` runs these tests and files, which have the usual case of a feature. All others are slow.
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
    "test_an_emptied_etcd_comes_back_with_its_last_change_once_it_has_a_snapshot",
    "test_every_moment_has_no_later_change_and_lacks_at_most_5_seconds",
    "test_etcd_serves_the_last_change_before_it_was_emptied",
    "test_the_printed_commands_repair_the_state_store",
    # Keeping and deleting backups
    "test_a_lower_retention_waits_while_all_else_is_corrected",
    "test_each_day_one_daily_snapshot_is_read_and_locked",
    "test_expired_snapshots_of_a_replaced_root_volume_go_and_those_of_etcd_stay",
    "test_it_deletes_the_orphans_that_the_audit_counts",
    # Alerts
    "test_a_healthy_cluster",
    "test_a_missing_snapshot_is_found_and_published",
    "test_each_missing_or_wrong_tag_is_found_and_corrected",
    "test_deleted_snapshots_are_told_around_an_adoption_and_a_repair",
    "test_a_script_that_deletes_most_days_is_critical_once_and_ends_when_they_are_back",
    "test_a_missing_keyset_is_critical_and_holds_the_plan_until_it_is_back",
    "test_a_cluster_that_begins_anew_is_critical_within_90_minutes",
    "test_a_rolling_update_across_the_run_is_no_finding",
    "test_a_loss_is_told_once_and_does_not_hide_the_next",
    "test_a_rebuilt_cluster_pages_once_and_is_ok_after_accept",
    "test_a_replica_that_falls_behind_is_told_once",
    "test_a_state_store_that_is_denied_resolves_nothing",
    "test_a_missing_snapshot_is_taken",
    "test_the_alerts_event_only_plans_for_a_cluster_that_has_lost_all_volumes",
    # The commands, also with a restore that is killed and resumed, and their output on the pages
    "test_cli.py",
    "test_output.py",
    "test_converge.py",
    "test_diff.py",
    "test_history.py",
    # The deployment and the manual
    "test_functions_need_exactly_their_permissions",
    "test_each_parameter_of_the_stack_is_a_variable_of_terraform",
    "test_wiring.py",
    "test_code_blocks.py",
    "test_example_events.py",
    "test_explain.py",
}


def cases(usual: Iterable[Any], slow: Iterable[Any]) -> list[Any]:
    """Values for `parametrize`. Only `make test-all` runs the `slow` ones. A tuple has several arguments."""
    arguments = (case if isinstance(case, tuple) else (case,) for case in slow)
    return [*usual, *(pytest.param(*case, marks=pytest.mark.slow) for case in arguments)]

"""A pytest plugin that chooses tests: the quick run of plain `bin/test`, and a run that continues an earlier one.

`--quick` keeps the unit tests that are not marked `slow` or listed in NEED_NUMPY, and the tests in CHOSEN. All of them
must pass with only the `test` extra of pyproject.toml installed.
`--passed FILE` leaves out the tests that the file lists, and adds each test that passes to it. If another Python has
written the file, add `--repeat-unit`: the unit tests then run again, except for those of PURE_CORES.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from zcluster import platform

UNIT = "tests/unit/"
PURE_CORES = tuple(f"{UNIT}{name}/" for name in ("checker", "consensus", "machines", "node", "storage"))
"""One Python is enough for these tests, because the simulations run the same code on another."""
NEED_NUMPY = {
    "tests/unit/jobs/test_results.py",
    "tests/unit/mapreduce/test_keys.py",
    "tests/unit/mapreduce/test_steps.py",
    "tests/unit/services/test_shell_calls.py",
    "tests/unit/shipping/test_arrays.py",
    "tests/unit/shipping/test_arrays_together.py",
}
"""NumPy takes 56 MB, so only the `dev` extra has it."""
CHOSEN = {
    "cluster.md": [
        "e2e/faults/test_stalled_syncs.py::test_buffered_puts_go_on_then_wait_and_survive_kills[1]",
        "e2e/faults/test_stalled_syncs.py::test_no_put_is_acknowledged_once_every_disk_stalls[3]",
    ],
    "store.md": [
        "e2e/faults/test_survival.py::test_kill_cycles_lose_nothing",
        "e2e/store/test_cached_reads.py::test_every_kind_of_change_is_seen_at_once",
        "e2e/store/test_shared_state.py::test_watches_tell_every_change_once_while_leaders_die",
        "e2e/interruptions/test_timers.py::test_timers_disturb_no_other_call_thread_lease_or_watch",
        "e2e/interruptions/test_timers.py::test_an_exception_that_cannot_be_deferred_applies_no_write_twice_and_swaps_no_answer",
        "e2e/interruptions/test_timers.py::test_such_an_exception_leaves_no_lock_held_while_a_lane_is_opened",
    ],
    "coordination.md": [
        "e2e/coordination/test_coordination.py::test_holder_that_hangs_loses_its_turn_and_can_do_no_harm"
    ],
    "streams.md": ["e2e/streams/test_streams.py::test_records_come_back_from_files_and_from_the_tail"],
    "consumer-groups.md": [
        "e2e/streams/test_groups_and_objects.py::test_sums_are_exact_and_keys_in_order_while_consumers_and_leaders_are_killed"
    ],
    "objects.md": [
        "e2e/streams/test_groups_and_objects.py::test_an_object_keeps_every_acknowledged_call_while_callers_and_leaders_are_killed"
    ],
    "tasks.md": [
        "e2e/tasks/test_task_survival.py::test_killing_a_node_moves_its_tasks",
        "e2e/tasks/test_executor.py::test_a_call_that_kills_its_worker_is_lost_alone",
        "generated/runs/test_runs.py::test_without_faults_every_call_runs_once",
        "integration/tasks/test_simulation.py::test_seeds_keep_every_promise",
        "integration/tasks/test_simulated_sharing.py::test_generated_programs_finish_and_keep_the_rules[turns-auto]",
        "integration/tasks/test_simulated_sharing.py::test_task_of_a_dead_worker_is_not_overtaken",
    ],
    "pipelines.md": ["e2e/manual/test_readme.py::test_program_runs[pipelines_1]"],
    "actors.md": ["e2e/actors/test_hosting.py::test_under_random_kills_every_call_ends_and_none_runs_twice"],
    "services.md": [
        "e2e/services/test_services.py::test_a_deploy_lets_calls_finish_and_a_broken_one_changes_nothing",
        "integration/test_undefined_annotations.py::test_decorators_accept_undefined_names",
    ],
    "map-reduce.md": ["e2e/tasks/test_map_reduce.py::test_words_of_files_are_counted_into_the_result_and_the_output"],
    "hadoop-streaming.md": ["e2e/cli/test_mapreduce.py::test_keyed_input_is_aggregated_and_compressed"],
    "jobs.md": ["e2e/cli/test_jobs.py::test_a_job_outlives_its_job_runner_the_supervisor_and_down"],
    "job-controls.md": ["e2e/jobs/test_job_faults.py::test_hooks_hear_of_every_kind_of_final_failure"],
    "deploying.md": ["e2e/apps/test_deployed_consumers.py::test_consumers_are_deployed_replaced_and_undeployed"],
    "job-runners.md": ["e2e/jobs/test_processes.py::test_a_job_has_the_import_and_the_hooks_of_the_deployed_program"],
    "job-monitoring.md": ["e2e/jobs/test_monitoring.py::test_metrics_commands_and_dashboard_agree"],
    "sharing.md": ["e2e/neighbours/test_guests.py::test_a_group_is_admitted_and_can_be_shut_out_again"],
    "web.md": ["integration/test_fixtures.py::test_fastapi_example_passes_its_test_and_a_failure_shows_the_jobs"],
    "gateway.md": ["e2e/gateway/test_routes.py::test_repeated_writes_get_the_first_answer"],
    "command-line.md": [
        "e2e/cli/test_commands.py::test_demo",
        "e2e/cli/test_dashboard.py::test_kill_from_the_page",
        "e2e/cli/test_nothing_left.py::test_a_signal_to_a_running_owner_leaves_nothing[script-9]",
    ],
    "messages.md": ["e2e/consensus/test_messages.py::test_a_buffered_write_is_answered_before_any_sync"],
    "faults.md": [
        "e2e/faults/test_network_faults.py::test_the_smaller_side_waits_and_the_larger_one_serves",
        "crash/test_crash_points.py::test_sample_of_crash_states_during_background_syncs_recovers",
        "integration/node/test_death_watch.py::test_only_the_exit_of_that_incarnation_is_a_death",
        "integration/node/test_death_watch.py::test_process_that_cannot_be_watched_is_not_dead",
        "integration/transport/test_liveness.py::test_death_is_believed_on_proof_only",
        "e2e/power/test_power_cut.py::test_log_votes_checkpoints_and_streams_survive",
        "e2e/power/test_power_cut.py::test_buffered_log_loses_only_its_unsynced_end_and_knows_a_power_cut_from_a_kill",
        "e2e/power/test_power_cut.py::test_settings_secrets_deployments_actors_and_output_survive",
        "e2e/power/test_power_cut.py::test_backups_archives_restores_and_removals_survive",
        "e2e/power/test_power_cut.py::test_changes_of_members_and_a_recovery_survive",
    ],
    "testing.md": ["e2e/testing/test_pytest_plugin.py::test_program_finds_the_cluster_by_itself"],
    "your-process.md": [
        "e2e/guest/test_changes.py::test_naming_an_error_changes_nothing_and_reads_no_other_sources",
        "e2e/guest/test_first_imports.py::test_the_first_import_may_happen_under_a_fake[package-patch.dict]",
    ],
    "checking.md": ["e2e/faults/test_histories.py::test_a_killed_supervisor_and_a_killed_leader_at_once"],
    "simulator.md": ["sim/test_runs.py::test_report_is_independent_of_process_count"],
    "benchmarking.md": ["e2e/cli/test_commands.py::test_bench_kv_tasks_sweep_and_compare"],
    "operations.md": [
        "e2e/backups/test_engines.py::test_a_backup_is_restored_into_the_other_engine",
        "e2e/supervisor/test_scale.py::test_client_finds_new_nodes",
        "e2e/cli/test_config.py::test_replicas_agree_about_limits_through_kills_replays_and_interruptions",
        "e2e/upgrades/test_versions.py::test_stored_data_open_whole_and_go_on[1]",
    ],
    "archive.md": ["e2e/backups/test_archive_restore.py::test_the_drills_bring_deleted_keys_and_a_lost_cluster_back"],
    "moving.md": ["e2e/manual/test_moving.py::test_a_rollback_loses_none_of_the_newer_jobs"],
    "metrics.md": ["e2e/monitoring/test_metrics.py::test_counts_are_those_of_what_clients_did"],
    "tracing.md": ["e2e/tracing/test_traces.py::test_one_request_is_one_trace_without_secrets"],
    "postgresql.md": ["adapters/test_postgres_hosts.py::test_every_client_of_a_host_uses_the_database"],
    "etcd-and-nats.md": [
        "adapters/test_restore.py::test_jobs_messages_objects_and_coordination_go_on",
        "adapters/test_shared_data.py::test_every_client_of_a_host_uses_the_shared_data",
    ],
    "adapters.md": ["adapters/test_promises.py::test_backend_keeps_promise[dask-submit]"],
}
"""For each guide of the manual, the end-to-end tests that show its feature at work. An id covers all its cases."""
ABOVE_THE_PLATFORM = (
    "adapters/",
    "crash/",
    *(f"e2e/power/test_power_cut.py::test_{name}" for name in ("settings", "backups", "changes")),
    "e2e/manual/test_moving.py",
    "e2e/testing/",
    "integration/test_fixtures.py",
)
"""Portable mode's quick run leaves these out. They are slow, and reach the platform only as its other tests do."""

_outcomes: dict[str, bool] = {}


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="only fast unit tests, and a few others for each feature")
    parser.addoption("--passed", metavar="FILE", help="leave out the tests listed in FILE, and add those that pass")
    parser.addoption("--repeat-unit", action="store_true", help="despite --passed, except for the pure cores")


def _chosen_ids() -> set[str]:
    ids = set()
    for tests in CHOSEN.values():
        ids.update(f"tests/{test}" for test in tests)
    return ids


def pytest_ignore_collect(collection_path, config):
    """Keep the quick run from importing other test modules, which takes time and may need the `dev` extra."""
    if not config.option.quick or not collection_path.match("test_*.py"):
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    if path in NEED_NUMPY:
        return True
    if path.startswith(UNIT) or any(test.startswith(f"{path}::") for test in _chosen_ids()):
        return None
    return True


def _left_out_of_quick_run(items) -> set[str]:
    chosen = _chosen_ids()
    missing = set(chosen)
    left_out = set()
    for item in items:
        names = {item.nodeid, item.nodeid.partition("[")[0]}
        missing -= names
        is_fast_unit_test = item.nodeid.startswith(UNIT) and not item.get_closest_marker("slow")
        is_repeat = platform.PORTABLE and item.nodeid.removeprefix("tests/").startswith(ABOVE_THE_PLATFORM)
        if is_repeat or (not is_fast_unit_test and chosen.isdisjoint(names)):
            left_out.add(item.nodeid)
    if missing:
        raise pytest.UsageError(f"tests/quick.py chooses tests that do not exist: {sorted(missing)}")
    return left_out


def _already_passed(option) -> list[str]:
    if not option.passed or not Path(option.passed).exists():
        return []
    tests = Path(option.passed).read_text().splitlines()
    if option.repeat_unit:
        return [test for test in tests if test.startswith(PURE_CORES) or not test.startswith(UNIT)]
    return tests


def pytest_collection_modifyitems(config, items):
    left_out = _left_out_of_quick_run(items) if config.option.quick else set()
    left_out.update(_already_passed(config.option))
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in left_out])
    items[:] = [item for item in items if item.nodeid not in left_out]


def pytest_runtest_logreport(report):
    if report.when == "call" or not report.passed:
        _outcomes[report.nodeid] = report.passed


def pytest_sessionfinish(session):
    if (passed := session.config.option.passed) and not hasattr(session.config, "workerinput"):
        with open(passed, "a") as file:
            file.writelines(f"{test}\n" for test, has_passed in _outcomes.items() if has_passed)

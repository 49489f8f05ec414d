"""In a port and with `import_script`, the standard library starts the runners, and nothing of the program is sent."""

from __future__ import annotations

import os
import signal
import sys

import pytest

from tests.e2e.tasks.importing.running import HERE, all_methods, is_running, methods, noted, programs_of, run, start
from tests.polling import until
from zcluster import LocalCluster


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(nodes=1, workers=2) as one:
        yield f"{one.directory}/"


@pytest.mark.medium(
    only=[
        "state_at_the_creation-forkserver",
        "own_children-fork",
        "a_blocked_callback_holds_up_only_results-fork",
        "a_blocked_input_holds_up_no_result-fork",
        "calls_wait_for_each_other_after_quick_calls-fork",
    ]
)
@all_methods
@pytest.mark.parametrize("name", programs_of("like_standard.py"))
def test_program_prints_what_it_prints_with_the_standard_module(tmp_path, name, method):
    check_like_standard(tmp_path, "zcluster.multiprocessing", name, method)


ONLY_OF_PORTS = {
    "calls_wait_for_each_other_after_quick_calls",
    "signals_of_the_program_and_the_workers",
    "terminate_ends_only_the_workers",
}


@pytest.mark.medium(only=["memory_maps-spawn", "replacements-forkserver"])
@methods
@pytest.mark.parametrize("name", [name for name in programs_of("like_standard.py") if name not in ONLY_OF_PORTS])
def test_program_prints_the_same_with_import_script(tmp_path, name, method):
    check_like_standard(tmp_path, "zcluster", name, method)


def check_like_standard(directory, our_module, name, method):
    standard, ours = (
        run(directory / module, HERE / "like_standard.py", module, method, name)
        for module in ("multiprocessing", our_module)
    )
    assert standard[0]
    assert ours == standard


@pytest.mark.medium(
    only=[
        "state_at_the_first_submit-fork",
        "rules_of_calls-fork",
        "an_idle_worker_dies-spawn",
        "ctrl_c_reaches_the_workers-fork",
        "what_breaks_the_pool-fork",
        "cancelling_after_quick_calls_have_turned_slow-fork",
    ]
)
@all_methods
@pytest.mark.parametrize("name", programs_of("like_standard_futures.py"))
def test_program_prints_what_it_prints_with_concurrent_futures(tmp_path, name, method):
    (standard, standard_errors), (ours, our_errors) = (
        run(tmp_path / module, HERE / "like_standard_futures.py", module, method, name)
        for module in ("concurrent.futures", "zcluster.futures")
    )
    assert standard
    assert ours == standard
    for text in "Traceback", "Exception in initializer", "zcluster: ":
        assert our_errors.count(text) == standard_errors.count(text), our_errors


@pytest.mark.medium(
    only=[
        "nothing_of_the_analysis_is_imported-fork",
        "a_death_is_noticed_while_the_workers_fork_lives_on-fork",
        "a_death_costs_only_its_own_call-forkserver",
        "buffersize_bounds_what_imap_reads_ahead-fork",
        "a_replacement_keeps_its_worker_number-fork",
        "a_call_runs_in_a_child_of_its_submitters_span-fork",
        "large_values_travel_when_no_file_can_hold_them-fork",
        "a_port_starts_no_cluster_and_leaves_nothing-fork",
        "an_ended_pool_needs_no_collection_to_close_its_descriptors-fork",
    ]
)
@all_methods
@pytest.mark.parametrize("name", programs_of("port_promises.py"))
def test_promise_of_the_ports(tmp_path, name, method):
    _, errors = run(tmp_path, HERE / "port_promises.py", method, name)
    assert "Traceback" not in errors


@pytest.mark.medium(
    only=["a_killed_worker_loses_only_its_call-forkserver", "an_executor_keeps_its_calls_or_refuses_them-spawn"]
)
@methods
@pytest.mark.parametrize("name", programs_of("promises.py"))
def test_promise(tmp_path, cluster, name, method):
    _, errors = run(tmp_path, HERE / "promises.py", method, name, cluster)
    assert "Traceback" not in errors


CAUSES = {
    "no guard": "if __name__ == '__main__':",
    "import raises": "LookupError: no settings",
    "import exits": "exit code",
    "import ends": "exit code 0",
    "import crashes": "SIGSEGV",
    "initializer raises": "OSError: no database",
    "initializer exits": "exit code 5",
}


@pytest.mark.medium(only=["no guard-pool-spawn", "import ends-executor-forkserver", "import raises-unread-forkserver"])
@methods
@pytest.mark.parametrize("use", ["pool", "executor", "unread"])
@pytest.mark.parametrize("trouble", CAUSES)
def test_a_failed_start_gives_one_error_with_its_cause(tmp_path, cluster, trouble, use, method):
    _, errors = run(tmp_path, HERE / "troubled.py", method, trouble, use, cluster, code=int(use != "unread"))
    _, kind, report = errors.partition("zcluster: the pool has failed" if use == "unread" else "InitializerFailed: ")
    assert kind, errors
    assert errors.count(CAUSES[trouble]) == report.count(CAUSES[trouble]) == 1, errors
    assert errors.count("zcluster: ") == int(use == "unread"), errors
    assert len(noted(tmp_path / "imports")) < 10


def test_a_fork_server_that_cannot_import_its_preload_gives_an_error(tmp_path, cluster):
    (tmp_path / "broken.py").write_text("raise LookupError('no settings')")
    (tmp_path / "program.py").write_text(
        "import sys, zcluster.multiprocessing as mp\n"
        "mp.set_forkserver_preload(['broken'])\n"
        "mp.get_context('forkserver').Pool(cluster=sys.argv[1])"
    )
    _, errors = run(tmp_path, "program.py", cluster, code=1)
    assert errors.count("LookupError: no settings") == errors.count("InitializerFailed: the fork server") == 1


def test_the_fork_servers_on_error_stays(tmp_path):
    """Before Python 3.15, the stand-in shows that the function which resets `on_error` is not called."""
    (tmp_path / "program.py").write_text(
        "import multiprocessing.forkserver, sys, zcluster.multiprocessing as mp\n"
        "if __name__ == '__main__':\n"
        "    if sys.version_info >= (3, 15):\n"
        "        mp.set_forkserver_preload(['absent'], on_error='warn')\n"
        "    multiprocessing.forkserver.set_forkserver_preload = None\n"
        "    mp.get_context('forkserver').Pool(1).apply(int)"
    )
    _, errors = run(tmp_path, "program.py")
    assert ("absent" in errors) == (sys.version_info >= (3, 15))


@pytest.mark.parametrize("use", ["pool", "fork"])
def test_forked_runners_and_their_children_end_with_a_killed_program(tmp_path, cluster, use):
    test_runners_and_their_children_end_with_a_killed_program(tmp_path, cluster, False, "call hangs", use, "fork")


@pytest.mark.medium(only=["True-import hangs-fork-forkserver", "True-call hangs-pool-spawn"])
@methods
@pytest.mark.parametrize("use", ["pool", "executor", "fork"])
@pytest.mark.parametrize("trouble", ["import hangs", "call hangs"])
@pytest.mark.parametrize("is_private", [False, True])
def test_runners_and_their_children_end_with_a_killed_program(tmp_path, cluster, is_private, trouble, use, method):
    hanging = 4 if trouble == "import hangs" else 2
    with start(tmp_path, HERE / "troubled.py", method, trouble, use, "" if is_private else cluster) as program:
        try:
            until(lambda: len(noted(tmp_path / "hanging")) == hanging and (use != "fork" or noted(tmp_path / "fork")))
            program.kill()
            until(lambda: not any(map(is_running, noted(tmp_path / "hanging") + noted(tmp_path / "imports"))))
        finally:
            os.killpg(program.pid, signal.SIGKILL)  # its fork is still there
            for pid in filter(is_running, noted(tmp_path / "hanging") + noted(tmp_path / "imports")):
                os.kill(pid, signal.SIGKILL)


@methods
@pytest.mark.parametrize("use", ["pool", "executor"])
@pytest.mark.parametrize("trouble", ["import hangs", "call hangs"])
def test_ctrl_c_reaches_only_the_program(tmp_path, trouble, use, method):
    launch = "import os, signal, sys; signal.signal(2, signal.SIG_DFL); os.execv(sys.executable, sys.argv[1:])"
    with start(tmp_path, "-c", launch, sys.executable, HERE / "troubled.py", method, trouble, use, "") as program:
        try:
            until(lambda: len(noted(tmp_path / "imports")) == 2 and len(noted(tmp_path / "hanging")) >= 2)
            os.killpg(program.pid, signal.SIGINT)
            assert program.wait(60) == -signal.SIGINT
        finally:
            program.kill()
    assert (tmp_path / "errors").read_text().count("KeyboardInterrupt") == 1
    until(lambda: not any(map(is_running, noted(tmp_path / "hanging"))))


@all_methods
def test_without_a_script_the_pool_sends_the_programs_functions(tmp_path, cluster, method):
    program = f"""if True:
        import zcluster, zcluster.multiprocessing as mp
        rate, context = 3, mp.get_context({method!r})
        with context.Pool(cluster={cluster!r}) as pool, zcluster.Executor(1, context, import_script=True) as executor:
            print(pool.apply(lambda: rate), executor.submit(lambda: rate).result())
    """
    assert run(tmp_path, "-c", program) == ("3 3\n", "")


@all_methods
def test_without_a_script_the_ported_executor_sends_functions_and_breaks(tmp_path, method):
    program = f"""if True:
        import multiprocessing, os, zcluster, zcluster.futures
        rate = 3
        with zcluster.futures.ProcessPoolExecutor(1, multiprocessing.get_context({method!r})) as executor:
            print(executor.submit(lambda: rate).result())
            try:
                executor._processes
            except zcluster.NotSupported:
                print(type(executor.submit(os._exit, 1).exception()).__name__, bool(executor._broken))
    """
    assert run(tmp_path, "-c", program) == ("3\nBrokenProcessPool True\n", "")


@pytest.mark.medium(guide="tasks.md")
def test_futures_has_the_standard_objects_and_loads_no_executor_or_import_hook(tmp_path):
    run(tmp_path, HERE / "names_of_futures.py")


@pytest.mark.medium(guide="tasks.md")
def test_the_module_has_the_standard_objects_and_loads_no_pool_or_import_hook(tmp_path):
    run(tmp_path, HERE / "names.py")

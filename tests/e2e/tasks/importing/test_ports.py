"""The ports under kills, signals and failed starts. `test_import_script.py` has their other promises."""

import ast
import os
import signal
from contextlib import suppress

import pytest

from tests.depth import SEED, deep
from tests.e2e.tasks.importing.running import HERE, all_methods, is_running, methods, noted, run, start
from tests.polling import until

GONE_S = 2


@pytest.mark.medium(only=["fork"])
@all_methods
def test_no_call_runs_twice_and_none_hangs_under_kills(tmp_path, method):
    kills = deep(40)
    output, _ = run(tmp_path, HERE / "kills.py", method, str(kills), str(SEED), timeout_s=deep(100))
    assert ast.literal_eval(output)["kills"] >= kills


@pytest.mark.medium(only=["call-pool-fork", "call-executor-forkserver"])
@all_methods
@pytest.mark.parametrize("port", ["pool", "executor"])
@pytest.mark.parametrize("state", ["idle", "initializer", "call"])
def test_workers_end_with_a_killed_program_whose_fork_lives_on(tmp_path, state, port, method):
    with start(tmp_path, HERE / "orphans.py", method, port, state) as program:
        try:
            until(lambda: len(noted(tmp_path / "workers")) == 2 and noted(tmp_path / "fork"))
            program.kill()
            program.wait()
            until(lambda: not any(map(is_running, noted(tmp_path / "workers"))), GONE_S)
            assert is_running(*noted(tmp_path / "fork"))
        finally:
            os.killpg(program.pid, signal.SIGKILL)


CAUSES = {
    "no guard": "if __name__ == '__main__':",
    "import raises": "LookupError: no settings",
    "import exits": "has ended (exit ",  # the standard fork server turns the code into 1
    "import ends": "exit 0",
    "import crashes": "SIGSEGV",
    "initializer raises": "OSError: no database",
    "initializer exits": "exit 5",
}


@pytest.mark.medium(only=["initializer raises-port-forkserver"])
@methods
@pytest.mark.parametrize("use", ["port", "unread port"])
@pytest.mark.parametrize("trouble", CAUSES)
def test_a_failed_start_ends_the_pool_and_shows_its_cause(tmp_path, trouble, use, method):
    _, errors = run(tmp_path, HERE / "troubled.py", method, trouble, use, "", code=int(use == "port"))
    assert CAUSES[trouble] in errors
    assert errors.count("zcluster: the pool has failed") == 1, errors
    assert ("InitializerFailed: " in errors) == (use == "port"), errors
    assert len(noted(tmp_path / "imports")) < 10


@methods
def test_a_worker_that_ends_before_it_has_read_its_arguments_fails_the_pool(tmp_path, method):
    _, errors = run(tmp_path, HERE / "troubled.py", method, "import raises", "large port", "", code=1)
    assert CAUSES["import raises"] in errors
    assert "InitializerFailed: a worker " in errors


@all_methods
def test_ctrl_c_reaches_the_workers_and_their_children(tmp_path, method):
    with start(tmp_path, HERE / "troubled.py", method, "call hangs", "port", "") as program:
        try:
            until(lambda: len(noted(tmp_path / "hanging")) == 2)
            assert set(map(os.getpgid, noted(tmp_path / "hanging"))) == {program.pid}
            os.killpg(program.pid, signal.SIGINT)
            assert program.wait(60) == -signal.SIGINT
            until(lambda: not any(map(is_running, noted(tmp_path / "hanging") + noted(tmp_path / "imports"))))
        finally:
            with suppress(ProcessLookupError):
                os.killpg(program.pid, signal.SIGKILL)

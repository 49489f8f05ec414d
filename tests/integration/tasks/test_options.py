"""Tasks honour their options for timeouts, retries, priority and output, and can be cancelled while they run."""

from __future__ import annotations

import asyncio
import importlib
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError
from pathlib import Path

import pytest

from tests.integration.tasks.functions import square, touch_and_wait, wait_for
from tests.integration.tasks.processes import TIMEOUT_S, Processes
from tests.polling import until
from zcluster.errors import TaskTimeout
from zcluster.tasks.client.aio import AsyncTasks
from zcluster.tasks.client.futures import gather
from zcluster.tasks.client.pool import TaskPool


@pytest.fixture
def pool(shared: Processes) -> Iterator[TaskPool]:
    with TaskPool(shared.spec) as one:
        yield one


def fail_until(path: str, runs: int) -> int:
    with open(path, "a") as file:
        file.write("x")
    if os.path.getsize(path) < runs:
        raise LookupError
    return runs


def sleep_after_touching(path: str) -> None:
    Path(path).touch()
    time.sleep(3600)


# -- limits and tries -------------------------------------------------------------------------------------------------
def test_a_task_over_its_time_is_ended_and_others_are_not(pool: TaskPool) -> None:
    limited = pool.options(timeout=0.3)
    slow, quick = limited.submit(time.sleep, 3600), limited.submit(pow, 3, 2)
    with pytest.raises(TaskTimeout):
        slow.result(TIMEOUT_S)
    assert quick.result(TIMEOUT_S) == 9
    assert pool.submit(square, 4).result(TIMEOUT_S) == 16


def test_a_task_is_run_again_as_often_as_asked(pool: TaskPool, tmp_path: Path) -> None:
    patient = pool.options(retries=2, backoff=0.001)
    assert patient.submit(fail_until, str(tmp_path / "3"), 3).result(TIMEOUT_S) == 3
    with pytest.raises(LookupError):
        patient.submit(fail_until, str(tmp_path / "4"), 4).result(TIMEOUT_S)
    assert (tmp_path / "4").stat().st_size == 3
    assert list(patient.map(fail_until, [str(tmp_path / f"m{n}") for n in range(5)], [2] * 5)) == [2] * 5


def test_what_a_task_imports_does_not_count_for_its_limit(
    pool: TaskPool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "slowly_imported.py").write_text("import time\ntime.sleep(2)\ndef call(s): time.sleep(s)\n")
    monkeypatch.syspath_prepend(tmp_path)
    call = importlib.import_module("slowly_imported").call
    limited = pool.options(timeout=1)
    assert limited.submit(call, 0).result(TIMEOUT_S) is None
    with pytest.raises(TaskTimeout):
        limited.submit(call, 3600).result(TIMEOUT_S)


def test_the_limit_counts_anew_for_each_run(pool: TaskPool, tmp_path: Path) -> None:
    mark = str(tmp_path / "mark")

    def hang_once() -> str:
        if not os.path.exists(mark):
            open(mark, "w").close()
            time.sleep(3600)
        return "second run"

    assert pool.options(timeout=5, retries=1).submit(hang_once).result(TIMEOUT_S) == "second run"


def test_cancel_ends_a_running_task_and_only_it(pool: TaskPool, tmp_path: Path) -> None:
    release = tmp_path / "release"
    other = pool.submit(touch_and_wait, str(tmp_path / "other"), str(release))
    future = pool.submit(sleep_after_touching, str(tmp_path / "started"))
    wait_for(tmp_path / "started")
    assert not future.cancel()
    assert future.cancel(running=True)
    with pytest.raises(CancelledError):
        future.result()
    wait_for(tmp_path / "other")
    release.touch()
    assert other.result(TIMEOUT_S) > 0
    assert not other.cancel(running=True)


def test_a_future_knows_whether_its_task_runs(pool: TaskPool, tmp_path: Path) -> None:
    futures = [pool.submit(touch_and_wait, str(tmp_path / str(n)), str(tmp_path / "release")) for n in range(2)]
    queued = pool.submit(square, 2)
    until(lambda: all(future.running() for future in futures))
    assert not queued.running()
    (tmp_path / "release").touch()
    queued.result(TIMEOUT_S)
    futures[0].result(TIMEOUT_S)
    assert not futures[0].running()


@pytest.mark.parametrize("how", ["map", "gather"])
def test_ctrl_c_frees_the_workers(how: str, pool: TaskPool, shared: Processes, tmp_path: Path) -> None:
    paths = [str(tmp_path / str(n)) for n in range(20)]

    def interrupt() -> None:
        wait_for(Path(paths[0]))
        os.kill(os.getpid(), signal.SIGINT)

    thread = threading.Thread(target=interrupt)
    with pytest.raises(KeyboardInterrupt):
        thread.start()
        if how == "map":
            list(pool.map(sleep_after_touching, paths))
        else:
            gather([pool.submit(sleep_after_touching, path) for path in paths])
    thread.join()
    assert pool.submit(square, 3).result(TIMEOUT_S) == 9
    shared.wait_status(lambda status: status["running"] == status["queued"] == 0)


# -- order and names --------------------------------------------------------------------------------------------------
def append(path: str, text: str) -> None:
    with open(path, "a") as file:
        file.write(text)


def test_a_higher_priority_goes_first(tmp_path: Path, short_directory: str) -> None:
    with Processes(tmp_path / "c", short_directory + "/o", workers=1) as processes, TaskPool(processes.spec) as pool:
        held = pool.submit(touch_and_wait, str(tmp_path / "started"), str(tmp_path / "release"))
        wait_for(tmp_path / "started")
        order = str(tmp_path / "order")
        futures = [pool.options(priority=n).submit(append, order, str(n)) for n in (0, -1, 2, 1)]
        processes.wait_status(lambda status: status["queued"] == 4)
        (tmp_path / "release").touch()
        gather([held, *futures])
        assert Path(order).read_text() == "210-1"


# -- output -----------------------------------------------------------------------------------------------------------
def speak(text: str) -> None:
    print(text)
    print(text.upper(), file=sys.stderr)


def test_output_of_tasks_is_the_programs(pool: TaskPool, capsys: pytest.CaptureFixture[str]) -> None:
    pool.submit(speak, "hello").result(TIMEOUT_S)
    assert capsys.readouterr() == ("hello\n", "HELLO\n")
    pool.options(output="prefix").submit(speak, "hello").result(TIMEOUT_S)
    assert capsys.readouterr().out in ("n1.w1 | hello\n", "n1.w2 | hello\n")
    pool.options(output="log").submit(speak, "only in the log").result(TIMEOUT_S)
    pool.submit(speak, "last").result(TIMEOUT_S)
    assert capsys.readouterr() == ("last\n", "LAST\n")


def test_coroutines_have_options_too(shared: Processes) -> None:
    tasks = AsyncTasks(shared.spec)

    async def main() -> None:
        with pytest.raises(TaskTimeout):
            await tasks.options(timeout=0.2).submit(time.sleep, 3600)
        assert await tasks.submit(square, 2) == 4

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))
    tasks.close()


# -- data sent ahead --------------------------------------------------------------------------------------------------
def look_up(table: dict[int, str], number: int) -> tuple[str, int]:
    return table[number], id(table)


def test_scattered_data_is_there_once_for_all_tasks(pool: TaskPool) -> None:
    table = pool.scatter({n: str(n) for n in range(10_000)})
    found = [pool.submit(look_up, table, n).result(TIMEOUT_S) for n in range(20)]
    assert [text for text, _ in found] == [str(n) for n in range(20)]
    assert len({place for _, place in found}) <= 2  # one a worker
    assert [text for text, _ in pool.map(look_up, [table] * 50, range(50))] == [str(n) for n in range(50)]

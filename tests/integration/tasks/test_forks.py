"""A process that a task forks ends when it leaves the task."""

from __future__ import annotations

import os
from pathlib import Path

from tests.integration.tasks.processes import TIMEOUT_S, Processes
from zcluster.tasks.client.pool import TaskPool
from zcluster.tasks.shipping.program import Program

CODES = {"return": 0, "exit": 7, "raise": 1}


def fork(ending: str, log: Path | None = None) -> object:
    """Return the exit code of a forked child that leaves the function."""
    if log is not None:
        with log.open("a") as file:
            file.write(f"{ending} ")
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if ending == "return":
        return "from the child"
    raise SystemExit(7) if ending == "exit" else ValueError("in the child")


def test_the_child_of_a_task_or_an_initializer_reports_nothing(shared: Processes) -> None:
    with TaskPool(shared.spec, Program(initializer=fork, initargs=("return",))) as pool:
        assert {ending: pool.submit(fork, ending).result(TIMEOUT_S) for ending in CODES} == CODES


def test_the_child_of_a_map_makes_no_further_calls(shared: Processes, tmp_path: Path) -> None:
    log = tmp_path / "log"
    with TaskPool(shared.spec) as pool:
        assert list(pool.map(fork, CODES, chunksize=3, timeout=TIMEOUT_S)) == [0, 7, 1]
        assert list(pool.map(fork, CODES, [log] * 3, chunksize=3, timeout=TIMEOUT_S)) == [0, 7, 1]
    assert log.read_text().split() == list(CODES)

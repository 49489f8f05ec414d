"""`Executor` can replace an executor of concurrent.futures. These tests use no stand-in processes."""

from __future__ import annotations

import asyncio
import concurrent.futures
import time
from pathlib import Path

import pytest

from tests.e2e.supervisor.owners import assert_nothing_left
from zcluster import Executor
from zcluster.system import control


@pytest.fixture(autouse=True)
def real_commands(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control, "COMMANDS", control.DEFAULT_COMMANDS)


def test_concurrent_futures_code(home: Path) -> None:
    with Executor(max_workers=2) as executor:
        assert isinstance(executor, concurrent.futures.Executor)
        futures = [executor.submit(pow, 2, n) for n in range(8)]
        assert sorted(f.result() for f in concurrent.futures.as_completed(futures, 20)) == [2**n for n in range(8)]
        assert executor.submit(dict, rerun=7, timeout=1).result(20) == {"rerun": 7, "timeout": 1}
        assert list(executor.map(pow, [1, 2], [3, 4], timeout=20)) == [1, 16]
        with pytest.raises(TimeoutError):
            list(executor.map(time.sleep, [5], timeout=0.1))

        async def through_a_loop() -> int:
            return await asyncio.get_running_loop().run_in_executor(executor, max, 3, 5)

        assert asyncio.run(through_a_loop()) == 5
        executor.shutdown(cancel_futures=True)
        with pytest.raises(RuntimeError, match="after shutdown"):
            executor.submit(pow, 1, 1)
        with pytest.raises(RuntimeError, match="after shutdown"):
            executor.map(abs, [1])
    assert_nothing_left(home)

"""A change that is found only when a pool ends reaches its caller, and takes the place of no other exception."""

from __future__ import annotations

import subprocess
import sys

import pytest

SHOP = """
_data = dict.fromkeys(range(30_000), 0)
def step(n): globals()["_da" + "ta"[: n + 2]][7] = n
def task(): return _data[7]
"""
SCRIPT = """
import multiprocessing, shop, zcluster
from zcluster.tasks.shipping.setup.ownership import tables
tables.TIME_SHARE_MAX = 1e-9

def leave(pool): pass
def fail(pool): raise KeyError
def interrupt(pool): raise KeyboardInterrupt
def join(pool): pool.close(); pool.join(); print("joined")
def close(pool): pool.close(); pool._feeder.backend._has_ended.wait()

try:
    with OPEN as pool:
        CALL; CALL; shop.step(1); CALL
        END(pool)
except BaseException as error:
    print(type(error).__name__)
"""
POOL = "zcluster.Pool(1, context=multiprocessing.get_context('spawn'), track_changes=True)", "pool.apply(shop.task)"
EXECUTOR = "zcluster.Executor(1)", "pool.submit(shop.task).result()"


@pytest.mark.medium
@pytest.mark.parametrize(
    ("kind", "end", "raised", "is_notice"),
    [
        (POOL, "join", "Conflict", False),
        (POOL, "close", "Conflict", True),
        (POOL, "interrupt", "KeyboardInterrupt", True),
        (EXECUTOR, "fail", "KeyError", True),
    ],
)
def test_the_end_of_a_pool_reports_a_late_change(tmp_path, kind, end, raised, is_notice):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "main.py").write_text(SCRIPT.replace("OPEN", kind[0]).replace("CALL", kind[1]).replace("END", end))
    done = subprocess.run(
        [sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, timeout=120, check=True
    )
    assert done.stdout.split() == [raised]
    assert "Traceback" not in done.stderr
    if is_notice:
        assert "zcluster: the program has changed shop._data" in done.stderr

"""A runner keeps the pickle of a large global on disk, where a merge and a spawned child still find it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script
from tests.skips import needs_proc


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    directory = tmp_path / "temporary"
    directory.mkdir()
    monkeypatch.setenv("TMPDIR", str(directory))
    return directory


@needs_proc
def test_a_runner_holds_a_large_global_once(tmp_path: Path, temporary: Path) -> None:
    text = """
        import mmap
        table = bytearray(b"x") * 50_000_000
        def resident(): return int(open("/proc/self/statm").read().split()[1]) * mmap.PAGESIZE
        before = run(resident)
        assert run(lambda: len(table)) == len(table)
        print((run(resident) - before) / len(table))
    """
    assert 0.9 < float(script(tmp_path, text)) < 1.3
    assert list(temporary.iterdir()) == []


@pytest.mark.parametrize("has_directory", [True, False])
def test_a_large_global_is_merged_and_reaches_a_task_s_child(
    tmp_path: Path, temporary: Path, has_directory: bool
) -> None:
    if not has_directory:
        temporary.rmdir()
    text = """
        import multiprocessing
        from zcluster.tasks.shipping.definitions import ON_DISK_BYTES_MIN as SIZE
        from zcluster.tasks.shipping.program import Program
        state = {"table": bytes(SIZE), "rate": 1}
        def connect(): state["connection"] = "open"
        def look(): return len(state["table"]), state["rate"], state.get("connection")
        def look_in_child():
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                return pool.apply(look)
        runner.program = Program(initializer=connect)
        assert run(look) == (SIZE, 1, "open")
        state["rate"] = 2
        assert run(look) == (SIZE, 2, "open")
        assert run(look_in_child) == (SIZE, 2, None)
    """
    script(tmp_path, text)

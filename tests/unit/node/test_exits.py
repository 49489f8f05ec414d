"""A replica that cannot go on leaves the reason in its error file, and exits with the code of that reason."""

from __future__ import annotations

import errno
import mmap
import os
import threading
from types import SimpleNamespace

import pytest

from zcluster.base.exit_codes import EXIT_CANNOT_WRITE, EXIT_DATA_REFUSED, EXIT_DISK_FAILED, EXIT_MEMORY
from zcluster.base.problems import DISK_FULL, OUT_OF_MEMORY
from zcluster.errors import StorageError
from zcluster.node import __main__ as node_main
from zcluster.node import memory_exit
from zcluster.node.histories import Diverged
from zcluster.node.memory_exit import MemoryExit, lacks_memory


@pytest.fixture
def error_file(tmp_path, monkeypatch):
    """Return the path of the error file. `os._exit` raises SystemExit, and the thread hook is restored afterwards."""
    opened = []

    def open_file(*arguments):
        opened.append(os.open(*arguments))
        return opened[-1]

    def exit_now(code):
        raise SystemExit(code)

    monkeypatch.setattr(memory_exit, "os", SimpleNamespace(**vars(os) | {"_exit": exit_now, "open": open_file}))
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    (tmp_path / "run").mkdir()
    yield tmp_path / "run" / "n1.error"
    for descriptor in opened:
        os.close(descriptor)


def serve_until(error, error_file, monkeypatch):
    def run():
        raise error

    monkeypatch.setattr(node_main, "load_spec", lambda directory: None)
    monkeypatch.setattr(node_main, "prepare", lambda spec, node, create: SimpleNamespace(run=run))
    return node_main.main([str(error_file.parents[1]), "n1"])


@pytest.mark.parametrize(
    ("error", "code", "reason"),
    [
        (Diverged("at entry 4"), EXIT_DATA_REFUSED, "Diverged"),
        (StorageError("the sync failed"), EXIT_DISK_FAILED, "StorageError"),
        (OSError(errno.ENOSPC, "No space left on device"), EXIT_CANNOT_WRITE, DISK_FULL),
    ],
    ids=["diverged", "disk-failed", "disk-full"],
)
def test_exit_code_tells_why_a_serving_replica_stopped(error, code, reason, error_file, monkeypatch):
    assert serve_until(error, error_file, monkeypatch) == code
    assert error_file.read_text() == f"{reason}: {error}\n"


def test_bug_keeps_its_traceback_and_is_not_blamed_on_the_disk(error_file, monkeypatch):
    error_file.write_text("the reason of an earlier process")
    with pytest.raises(KeyError):
        serve_until(KeyError("a bug"), error_file, monkeypatch)
    assert not error_file.exists()


def test_failed_allocation_ends_the_process_at_once(error_file, monkeypatch, capfd):
    with pytest.raises(SystemExit) as ended:
        serve_until(MemoryError(), error_file, monkeypatch)
    assert ended.value.code == EXIT_MEMORY
    assert error_file.read_text().startswith(f"{OUT_OF_MEMORY}: ")
    assert capfd.readouterr().err == error_file.read_text()


def test_only_a_thread_that_lacks_memory_ends_the_process(error_file):
    reported = []
    threading.excepthook = reported.append
    MemoryExit(error_file).cover_threads()
    bug, starved = (threading.ExceptHookArgs((type(e), e, None, None)) for e in (KeyError(), MemoryError()))
    threading.excepthook(bug)
    assert reported == [bug] and not error_file.exists()
    with pytest.raises(SystemExit) as ended:
        threading.excepthook(starved)
    assert (ended.value.code, reported) == (EXIT_MEMORY, [bug])


def test_thread_that_cannot_start_counts_as_lack_of_memory_only_without_headroom(monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    error = RuntimeError("can't start new thread")
    assert not lacks_memory(error)
    monkeypatch.setattr(mmap, "mmap", refuse)
    assert lacks_memory(error)
    assert not lacks_memory(KeyError("a bug"))

"""A replica that has not opened the change table still protects that table's clients from stale reads."""

from __future__ import annotations

import errno
import time
from types import SimpleNamespace

from zcluster.host import platform
from zcluster.transport.cached_reads.table_file import CONFIRM_EVERY_NS
from zcluster.transport.cached_reads.writer import TableWriter


def test_without_room_for_a_table_every_batch_waits_for_the_clients(tmp_path, monkeypatch):
    def refuse(descriptor, size_bytes):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(platform, "reserve", refuse)
    (tmp_path / "run").mkdir()
    logged = []
    writer = TableWriter(SimpleNamespace(path=tmp_path, cluster_id="id"), "n1", logged.append)
    for _ in range(3):
        began = time.monotonic_ns()
        assert writer.column() is None
        assert time.monotonic_ns() - began >= CONFIRM_EVERY_NS
    assert len(logged) == 1
    assert "No space left" in logged[0]
    assert list((tmp_path / "run").iterdir()) == []

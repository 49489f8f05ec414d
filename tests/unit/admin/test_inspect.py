"""Inspection reports on the files of a stopped node and never changes them, even if they are damaged."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.unit.storage import stores
from zcluster.admin.inspect import read_files
from zcluster.admin.status.plain import plain
from zcluster.storage.checkpoint import CheckpointWriter
from zcluster.storage.disk import PosixDisk

CLUSTER = stores.IDENTITY.cluster_id


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> stores.Node:
    """Voted for 2 in term 3; has the entries 1 to 40 in several segments, and a checkpoint of the first 10."""
    monkeypatch.setattr(stores, "ROOT", tmp_path / "n1")
    made = stores.Node(PosixDisk(), create=True)
    made.vote(3, 2)
    made.put(*range(1, 41), size=400)
    checkpoint = CheckpointWriter(made.disk, tmp_path / "n1" / "checkpoints", stores.meta(10), CLUSTER)
    checkpoint.write(b"state")
    checkpoint.finish()
    made.writer.close(clean=False)
    made.store.close()
    return made


def contents(directory: Path) -> dict[str, Any]:
    return {str(p): (p.stat().st_mtime_ns, p.read_bytes()) for p in sorted(directory.rglob("*")) if p.is_file()}


def test_read_files(node: stores.Node, tmp_path: Path) -> None:
    before = contents(tmp_path)
    found, hard_state = read_files(tmp_path / "n1", CLUSTER, whole=True)
    assert contents(tmp_path) == before
    assert (hard_state.term, hard_state.voted_for, hard_state.incarnation) == (3, 2, 1)
    assert (found.log.first_index, found.log.last_index, found.log.clean_stop) == (1, 40, False)
    assert found.log.segments > 1
    assert [(c.index, c.sound) for c in found.checkpoints] == [(10, True)]
    assert found.unreadable == []


def test_read_damaged_files(node: stores.Node, tmp_path: Path) -> None:
    checkpoint = next((tmp_path / "n1" / "checkpoints").iterdir())
    segment = min((tmp_path / "n1" / "wal").glob("*.wal"))
    for path in (checkpoint, segment):
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)
    before = contents(tmp_path)
    found, _ = read_files(tmp_path / "n1", CLUSTER, whole=True)
    assert contents(tmp_path) == before
    assert found.checkpoints[0].sound is False
    assert any(str(checkpoint) in text for text in found.unreadable)
    assert any(str(segment) in text for text in found.unreadable)


def test_read_running_node(node: stores.Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.admin.inspect.read_segments", None)
    monkeypatch.setattr("zcluster.admin.inspect.verify_checkpoint", None)
    found, hard_state = read_files(tmp_path / "n1", CLUSTER, whole=False)
    assert hard_state.voted_for == 2
    assert "last_index" not in plain(found.log)


def test_read_missing_data(tmp_path: Path) -> None:
    assert read_files(tmp_path / "n1", CLUSTER, whole=True)[0].unreadable == [f"there is no data in {tmp_path / 'n1'}"]


def test_read_missing_log(node: stores.Node, tmp_path: Path) -> None:
    for path in (tmp_path / "n1" / "wal").iterdir():
        path.unlink()
    found, hard_state = read_files(tmp_path / "n1", CLUSTER, whole=True)
    assert hard_state is None
    assert found.log.clean_stop is None
    assert (found.log.first_index, found.log.last_index) == (11, 10)

"""A backup keeps waiting for a node while that node's checkpoint grows."""

from pathlib import Path

import pytest

from zcluster.admin import backup


def test_node_is_waited_for_while_its_checkpoint_grows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0
    monkeypatch.setattr(backup, "monotonic", lambda: now)
    working = backup._while_written(tmp_path, 10, lambda: ["n3"])
    for now in (9, 18, 27):
        assert working() == ["n3"]
        (tmp_path / "7.ckpt.tmp").write_bytes(bytes(now))
        assert working() == ["n3"]
    now = 37
    assert working() == []

"""A backup keeps waiting for a node while that node's checkpoint grows."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from zcluster.admin.backups import backup
from zcluster.base import wire
from zcluster.errors import Timeout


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


class SlowNodes:
    """Two followers on a virtual clock. Each writes for the given seconds, and then answers or stalls."""

    def __init__(self, directory: Path, writing_s: dict[str, int], answers: set[str]) -> None:
        self.now = 0
        self.directory = directory
        self.spec = SimpleNamespace(data_directory=lambda name: directory)
        self._writing_s = writing_s
        self._answers = answers
        (directory / "checkpoints").mkdir()

    def still_answering(self):
        return lambda: ["n2", "n3"]

    def leader_name(self) -> str:
        return "n1"

    def ask(self, spec, names, kind, question, *, timeout_s, still):
        (name,), began = names, self.now
        while self.now - began < timeout_s and name in still():
            self.now += 1
            if self.now - began <= self._writing_s[name]:
                (self.directory / "checkpoints" / "7.ckpt.tmp").write_bytes(bytes(self.now))
            elif name in self._answers:
                return {name: (wire.RESULT, b"")}
        return {}


@pytest.mark.parametrize(
    ("writing_s", "answers", "is_explicit", "source", "ends_at"),
    [
        ({"n3": 50}, {"n3"}, False, "n3", 51),
        ({"n3": 50, "n2": 50}, {"n2"}, False, "n2", 116),
        ({"n3": 0, "n2": 0}, set(), False, None, 30),
        ({"n3": 50, "n2": 50}, {"n2", "n3"}, True, None, 31),
    ],
)
def test_only_an_explicit_timeout_counts_the_time_of_progress(
    tmp_path, monkeypatch, writing_s, answers, is_explicit, source, ends_at
) -> None:
    nodes = SlowNodes(tmp_path, writing_s, answers)
    monkeypatch.setattr(backup, "monotonic", lambda: nodes.now)
    monkeypatch.setattr(backup, "ask", nodes.ask)
    try:
        found = backup._write_checkpoint(nodes, None, 1, 30, counts_progress=is_explicit)
    except Timeout:
        found = None
    assert (found, nodes.now) == (source, ends_at)

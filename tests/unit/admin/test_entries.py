"""The end of a log is read from its newest segments, and an entry's keys from any frame that a client may send."""

from __future__ import annotations

import random
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.depth import deep
from tests.unit.storage import stores
from zcluster.admin import entries
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, Entry
from zcluster.storage.disk import PosixDisk

WANTED = 20


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> stores.Node:
    monkeypatch.setattr(stores, "ROOT", tmp_path)
    monkeypatch.setattr(entries, "ENTRIES_MAX", WANTED)
    return stores.Node(PosixDisk(), create=True, durability="buffered")


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(deep(8)))
def test_the_newest_segments_give_the_end_of_the_whole_log(node: stores.Node, tmp_path: Path, seed: int) -> None:
    chooser = random.Random(seed)
    terms: list[int] = []
    for term in range(1, 9):
        del terms[chooser.randint(len(terms) // 2, len(terms)) :]
        node.write(truncate_after=len(terms))
        for _ in range(chooser.choice([0, 3, 40])):
            terms.append(term)
            node.put(len(terms), epoch=term, size=400)

        log = entries._replay_end(tmp_path / "wal", stores.IDENTITY.cluster_id, 0)

        found = sorted((index, entry.epoch) for index, entry in log.replay.entries.items())
        assert found[-WANTED:] == list(enumerate(terms, 1))[-WANTED:]
        assert not log.chain.lost
    node.stop()


@pytest.mark.medium
def test_older_segments_are_not_read(node: stores.Node, tmp_path: Path) -> None:
    node.put(*range(1, 201), size=400)
    node.stop()
    log = entries._replay_end(tmp_path / "wal", stores.IDENTITY.cluster_id, 0)
    assert log.segments <= 4 and len(list((tmp_path / "wal").glob("*.wal"))) > 16


def test_the_files_are_read_when_they_hold_what_the_node_had_at_first(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = iter(SimpleNamespace(log=SimpleNamespace(last=last, durable=last - 2)) for last in range(7, 20))
    monkeypatch.setattr(entries, "_ask_node", lambda *_: next(replies))
    monkeypatch.setattr(entries, "ANSWER_S", 600)
    assert entries._ask_until_written(None, "n1").log.durable == 7


def frame(*ops: object) -> bytes:
    return wire.encode([1, 1, 1, list(ops)])


def transaction(success: list[object], failure: list[object]) -> list[object]:
    return [wire.OP_TRANSACT, wire.encode([[["compared", None]], success, failure])]


PUT = [wire.OP_PUT, "a", b""]


@pytest.mark.parametrize(
    ("frames", "keys"),
    [
        ([frame(PUT, [wire.OP_GET, "read"]), frame([wire.OP_DELETE, "b"], PUT)], ["a", "b"]),
        ([frame(transaction([PUT], [[wire.OP_INCREMENT, "b", 1]]))], ["a", "b"]),
        ([frame([wire.OP_EXPIRE, "a", 1], [wire.OP_EXPIRE, 77, 1], [wire.OP_REGISTER])], ["a"]),
        ([frame(*([wire.OP_PUT, key, b""] for key in "abcdefghijkl"))], list("abcdefghij")),
        ([b"\xc1", frame([wire.OP_TRANSACT, b"\xc1"]), frame([], 5, [[]], [wire.OP_PUT, 5]), frame(PUT)], ["a"]),
    ],
    ids=["each once", "transaction", "expiry", "many", "garbage"],
)
def test_keys_of_an_entry(frames: list[bytes], keys: list[str]) -> None:
    assert entries.keys_of(Entry(1, 1, KIND_FRAMES, wire.encode_payload(wire.GROUP_FRAMES, 0, frames))) == keys

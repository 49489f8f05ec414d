"""What the tap finds out about a node's log."""

from __future__ import annotations

import msgspec
import pytest

from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, KIND_NOOP, Entry, WriteBatch
from zcluster.node.tap import _span_of, find_discarded
from zcluster.system.message_notes import Note


def entry(index: int, epoch: int, data: bytes = b"old") -> Entry:
    return Entry(index, epoch, KIND_FRAMES, data)


@pytest.mark.parametrize(
    ("truncate_after", "new", "runs"),
    [
        (None, [entry(9, 3)], []),
        (5, [entry(6, 3)], [[6, 7], [8]]),
        (6, [], [[7], [8]]),
        (6, [entry(7, 1), entry(8, 2)], []),
        (None, [entry(5, 3), entry(6, 3)], []),
        (None, [entry(5, 3, b"new"), entry(6, 3), entry(7, 3, b"")], [[5], [7]]),
    ],
    ids=["appended", "conflict", "cut", "held-before-it-was-written", "only-the-ballot", "other-values"],
)
def test_discarded_entries_are_found(truncate_after: int | None, new: list[Entry], runs: list[list[int]]) -> None:
    held = {5: entry(5, 1), 6: entry(6, 1), 7: entry(7, 1), 8: entry(8, 2)}
    found = find_discarded(held, WriteBatch(1, truncate_after=truncate_after, entries=tuple(new)))
    assert [[old.index for old in run] for run in found] == runs


def test_the_writes_of_all_frames_and_entries_are_counted() -> None:
    frames = [msgspec.msgpack.encode(wire.Frame(1, 1, 0, [[1, b"key"]] * count)) for count in (1, 3)]
    batch = entry(1, 1, wire.encode_payload(wire.GROUP_FRAMES, 0, frames))
    others = [Entry(2, 1, KIND_NOOP, b""), entry(3, 1, wire.encode_version(0, 2))]
    assert _span_of([batch, *others, batch])["writes"] == 8
    assert _span_of([entry(1, 1, b"not a payload")])["writes"] is None


def test_a_reader_accepts_the_notes_of_older_and_newer_nodes() -> None:
    note = Note("n1", 1, "sent")
    fields = msgspec.to_builtins(note)
    assert msgspec.convert(fields[:11], Note) == msgspec.convert([*fields, "newer"], Note) == note

"""A reader's saved position goes on with the very next record, or raises Compacted."""

from __future__ import annotations

from itertools import count
from random import Random

import pytest

from tests.unit.streams.leader import Leader
from zcluster import Compacted, InvalidInput, NotSupported
from zcluster.base import wire


class Rollbacks:
    """A stream whose cluster goes back to any of its copies. `values` are all that it was ever given, in order."""

    def __init__(self):
        self.leader = Leader()
        self.stream = self.leader.stream()
        self.values, self.first = ["created"], 0
        self.numbers = count(1)
        self.copies = []
        self.stream.configure()
        self.copy()

    def append(self):
        self.values.append(b"%d" % next(self.numbers))
        self.stream.append(self.values[-1])

    def trim(self):
        self.first = self.stream.trim(min(self.first + 2, len(self.values) - 1))

    def recreate(self):
        self.stream.delete()
        self.stream.configure()
        self.values, self.first = [f"created {next(self.numbers)}"], 0

    def copy(self):
        self.copies.append((list(self.leader.machine.capture().chunks()), self.values.copy(), self.first))

    def put_back(self, chunks, values, first, *, is_restore):
        machine, revision = self.leader.machine, 1000 * next(self.numbers)
        machine.restore(iter(chunks))
        self.values, self.first = values.copy(), first
        if is_restore:
            machine.kv.revision = revision
            machine.start_new_cluster("restored")
            self.leader._register()
        else:
            self.leader.apply(wire.leader_frame([[wire.OP_JUMP, 1, revision]]))
        self.leader.take_over()


@pytest.mark.parametrize("seed", range(6))
def test_position_works_exactly_if_the_stream_has_all_that_was_read_before(seed):
    draw, world = Random(seed), Rollbacks()
    saved, outcomes = [], set()
    for _ in range(60):
        (step,) = draw.choices((world.append, world.copy, None, world.trim, world.recreate), (12, 4, 4, 1, 1))
        if step is None:
            world.put_back(*draw.choice(world.copies[-3:]), is_restore=draw.random() < 0.2)
        else:
            step()
        reader = world.stream.read()
        for _ in range(draw.choice((1, 100))):
            next(reader, None)
        saved.append((reader.position, world.values[: reader.offset + 1]))
        for position, read in draw.sample(saved, min(4, len(saved))):
            is_kept = world.values[: len(read)] == read and len(read) > world.first
            outcomes.add(is_kept)
            if is_kept:
                assert [record.value for record in world.stream.read(position)] == world.values[len(read) :]
            else:
                with pytest.raises(Compacted):
                    next(world.stream.read(position))
    assert outcomes == {True, False}


def test_position_is_unknown_before_the_first_read_unless_it_was_given():
    stream = Leader().stream()
    stream.append(b"one")
    reader = stream.read()
    assert reader.position is None
    next(reader)
    assert stream.read(reader.position).position == reader.position


@pytest.mark.parametrize("text", ["", "3", "3:1", "3:1:x", "-2:1:0", "1:1:" + "9" * 30])
def test_other_text_is_no_position(text):
    with pytest.raises(InvalidInput, match="position"):
        Leader().stream().read(text)


def test_reader_works_with_a_leader_that_knows_no_jumps(monkeypatch):
    leader = Leader(8)
    ask = leader.ask

    def ask_old_node(kind, *arguments):
        if kind != wire.FETCH:
            raise NotSupported("unknown request kind")
        return ask(kind, *arguments)

    monkeypatch.setattr(leader, "ask", ask_old_node)
    leader.stream().append_all([b"one", b"two"])
    reader = leader.stream().read()
    next(reader)
    assert [record.value for record in leader.stream().read(reader.position)] == [b"two"]

"""A shared record is read whole or not at all, wherever its writer stops."""

import struct
from contextlib import closing
from itertools import combinations_with_replacement
from types import SimpleNamespace

from zcluster.tasks.protocol import TaskId
from zcluster.tasks.running import RunningTask, worker_of
from zcluster.tasks.shared_memory import Gate, SharedRecord


class Film:
    """Memory that keeps each of its states, byte by byte. Each load shows the state that `moments` names next."""

    def __init__(self):
        self.states = [{"stamp": 0, 8: 0, 9: 0}]
        self.moments = []

    def __setitem__(self, place, value):
        stores = enumerate(value, place.start) if isinstance(place, slice) else [("stamp", value)]
        for address, stored in stores:
            self.states.append(self.states[-1] | {address: stored})

    def __getitem__(self, place):
        if isinstance(place, slice):
            return bytes(self.load(address) for address in range(place.start, place.stop))
        return self.load("stamp")

    def load(self, address):
        moment = self.moments.pop(0) if len(self.moments) > 1 else self.moments[0]
        return self.states[moment][address]


def test_no_interleaving_or_death_of_the_writer_shows_a_mixture():
    film = Film()
    record = SharedRecord(SimpleNamespace(words=film, bytes=film), stamp_at=0, content_at=1)
    record.write(1, b"aa")
    record.write(2, b"bb")
    seen = set()
    for moments in combinations_with_replacement(range(len(film.states)), 5):
        film.moments = list(moments)
        seen.add(record.read(2))
    assert seen == {None, (0, b"\0\0"), (1, b"aa"), (2, b"bb")}


def test_each_side_of_a_gate_fences_between_its_store_and_its_load(monkeypatch):
    words = [0, 0]
    gate = Gate(SimpleNamespace(words=words), reached_at=0, closed_at=1)

    def show_the_other_sides_store():
        words[:] = [max(words)] * 2

    monkeypatch.setattr("zcluster.host.platform.fence", show_the_other_sides_store)
    assert gate.close(5) == 5
    assert not gate.enter(6, 6)


def test_running_task_has_the_layout_that_processes_of_0_12_0_share():
    with closing(RunningTask.in_memory("n1.w1")) as record:
        memory = record._memory.bytes
        record.set(7, 8, 9, 10)
        assert struct.unpack_from("<QQQQ", memory, 24) == (7, 8, 9, 10)
        assert worker_of(record.fd) == "n1.w1"
        struct.pack_into("<QQQQ", memory, 24, 1, 2, 3, 0)  # the stamp 0 means no task
        assert record.run() is None
        struct.pack_into("<QQQQ", memory, 24, 1, 2, 3, 4)
        assert record.run() == (TaskId(1, 2), 3, 4)


def test_two_tasks_never_share_a_stamp_under_a_coarse_clock():
    with closing(RunningTask.in_memory("n1.w1")) as record:
        record.set(7, 1, 0, 1000)
        record.set(7, 2, 0, 1000)
        assert record.run().began > 1000

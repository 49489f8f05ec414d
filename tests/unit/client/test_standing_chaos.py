"""Leases and watches keep their guarantees despite lost and late replies and leader changes."""

from __future__ import annotations

import heapq
from typing import Any

import pytest

from tests.depth import deep
from tests.unit.client.fake_cluster import changes_after
from tests.unit.client.unreliable_cluster import SECOND, World
from zcluster.base import wire
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.standing import keep_alive, poll_changes
from zcluster.client.kv.watch import Reader

TROUBLE_S = 60


class Slow(Reader):
    """Asks for more some time after each answer."""

    def __init__(self, world: SharedWorld, prefix: str) -> None:
        connection: Any = None
        super().__init__(connection, prefix, 0)
        self.seen: list[Any] = []
        self._world = world

    def receive(self, answer: Any) -> None:
        assert type(answer) is list
        self.seen += answer
        world = self._world
        world.at(world.random.choice([0, 0, SECOND]), lambda: poll_changes(world.session, self, world.now))


class SharedWorld(World):
    """Beside it the leader counts leases, from its answers on, and holds the questions of watches."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.machine.upgrade(wire.VERSION)
        self.over_at: dict[int, int] = {}
        self.questions: dict[int, tuple[int, int, str, int]] = {}
        self.readers = [Slow(self, prefix) for prefix in ("", "", "k", "other")]
        self.leases = [HeldLease(ttl) for ttl in (0.5, 2, 10)]

    def begin(self) -> None:
        for reader in self.readers:
            poll_changes(self.session, reader, self.now)
        for lease in self.leases:
            lease.confirm(self.now)
            self.over_at[lease.id] = self.now + lease.ttl_ns
            keep_alive(self.session, lease)
        for _ in range(60):
            self.at(self.random.uniform(0, TROUBLE_S) * SECOND, self.submit)
        for _ in range(self.random.choice([0, 3, 12])):
            self.at(self.random.uniform(0, TROUBLE_S) * SECOND, self.elect)

    # -- the cluster ----------------------------------------------------------------------------------------------
    def arrive(self, replica: int, head: bytes, body: bytes) -> None:
        kind, request = wire.HEAD.unpack(head)
        if kind not in (wire.KEEP_ALIVE, wire.WATCH) or replica != self.leader:
            super().arrive(replica, head, body)
        elif self.chance(0.2):
            self.answer(replica, wire.BUSY, request, wire.encode(["busy"]))
        elif kind == wire.WATCH:
            number, prefix, revision, _ = wire.decode(body)
            self.questions[number] = replica, request, prefix, revision
            self.tell()
        else:
            alive = [self.over_at.get(lease, 0) > self.now for lease in wire.decode(body)]
            for lease in self.leases:
                if self.over_at[lease.id] > self.now and lease.id in wire.decode(body):
                    self.over_at[lease.id] = self.now + lease.ttl_ns
            self.answer(replica, wire.RESULT, request, wire.encode(alive))

    def commit(self, replica: int, request: int, body: bytes) -> None:
        super().commit(replica, request, body)
        self.tell()

    def tell(self) -> None:
        changes = self.machine.kv.changes
        for number, (replica, request, prefix, revision) in tuple(self.questions.items()):
            up_to, found = changes_after(changes, revision, prefix, 3)
            if up_to > revision and (found or up_to < changes.last or self.chance()):
                del self.questions[number]
                self.answer(replica, wire.RESULT, request, wire.encode([up_to, found]))

    def elect(self) -> None:
        if self.random.random() < 0.5:
            self.questions.clear()  # else the old leader still answers
        super().elect()
        for lease in self.leases:
            if self.over_at[lease.id] > self.now:
                self.over_at[lease.id] = self.now + lease.ttl_ns

    # -- the client -----------------------------------------------------------------------------------------------
    def pump(self) -> None:
        super().pump()
        told, self.session.standing.notices = self.session.standing.notices, []
        for receiver, value in told:
            receiver.receive(value)
        for lease in self.leases:
            believed = not lease.ended and lease.valid_until > self.now
            assert not believed or self.over_at[lease.id] > self.now, "a lease is believed in that is gone"

    def run_until(self, end: int) -> None:
        while self.now < end:
            self.pump()
            due = self.session.next_deadline()
            if self.events and self.events[0][0] <= due:
                self.now, _, action = heapq.heappop(self.events)
                action()
            else:
                self.now = max(self.now, due)
                self.session.deadline(self.now)


@pytest.mark.medium
@pytest.mark.parametrize("block", range(deep(1)))
def test_every_change_once_and_no_lease_believed_in_too_long(block: int) -> None:
    for seed in range(block * 15, block * 15 + 15):
        world = SharedWorld(seed)
        world.begin()
        world.run_until(TROUBLE_S * SECOND)
        world.trouble = 0.0
        world.leader, world.term = 2, world.term + 1
        world.questions.clear()
        world.answer(2, wire.LEADER, 0, wire.encode([2, world.term]))
        world.run_until(world.now + 30 * SECOND)
        changes = world.machine.kv.changes
        assert changes.last, f"seed {seed}"
        for reader in world.readers:
            assert reader.seen == changes_after(changes, 0, reader.prefix, 1 << 30)[1], f"seed {seed}"


@pytest.mark.medium
def test_without_trouble_no_lease_is_lost() -> None:
    world = SharedWorld(1)
    world.trouble = 0.0
    world.begin()
    world.elect = lambda: None  # type: ignore[method-assign]
    world.run_until(TROUBLE_S * SECOND)
    assert not [lease for lease in world.leases if lease.ended]

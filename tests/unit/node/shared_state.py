"""A leader with a real machine over a scripted core, for tests of leases and watches."""

from __future__ import annotations

from typing import Any

from tests.unit.node.scripted import META0, ScriptedCore
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, MS, Entry
from zcluster.consensus.api import Ready, Status
from zcluster.machines.host import ClusterMachine
from zcluster.node.invariants import check_invariants
from zcluster.node.kv.duties import WATCHES_SINCE, store_duties
from zcluster.node.replica import Replica
from zcluster.node.snapshots import CheckpointPolicy

A, B = b"client-a", b"client-b"
SECOND = 1_000 * MS


class Core(ScriptedCore):
    """What is proposed waits in `log` for `commit_all`; barriers wait for `confirm`."""

    def __init__(self) -> None:
        super().__init__()
        self.log: list[bytes] = []
        self.barriers: list[int] = []

    def propose(self, data: bytes, now: int) -> tuple[int, int]:
        index, term = super().propose(data, now)
        self.log.append(data)
        return index, term

    def read_barrier(self, token: int, now: int, *, lease: bool = False) -> None:
        super().read_barrier(token, now, lease=lease)
        self.barriers.append(token)

    def status(self) -> Status:
        self.log_end = self.last_index
        return super().status()

    def commit_all(self) -> None:
        entries = []
        for data in self.log:
            self.commit_index += 1
            entries.append(Entry(self.commit_index, self.term, KIND_FRAMES, data))
        self.log.clear()
        self.readys.append(Ready(seq=0, committed=entries))

    def confirm(self) -> None:
        self.readys.append(Ready(seq=0, reads=[(token, self.commit_index) for token in self.barriers]))
        self.barriers.clear()


class Leader:
    """`now` is in nanoseconds; every method that lets something happen takes a turn and returns its answers."""

    def __init__(self, version: int = WATCHES_SINCE, watchers_max: int = 100) -> None:
        self.now = 0
        self.core = Core()
        self.machine = ClusterMachine(64, 1 << 20, 100)
        self.machine.upgrade(version)
        self.watchers_max = watchers_max
        self.request = 0
        self.start()

    def start(self) -> None:
        """Build a new replica around the machine, as a process does after it has restored a checkpoint."""
        self.replica = Replica(
            self.core,
            self.machine,
            CheckpointPolicy(checkpoint_bytes=1 << 30, checkpoint_interval=0),
            cluster_id="c",
            applied=META0,
            now=0,
            verify_death=lambda replica, incarnation: False,
            duties=store_duties(self.machine.kv, self.watchers_max),
        )
        _, _, expiry, _, watching = self.replica.duties
        self.lease_clock, self.watches = expiry.clock, watching.watches

    def install(self, machine: ClusterMachine) -> None:
        """Replace the state under the running replica, as a received checkpoint does."""
        self.machine = self.replica.applied.machine = machine
        for duty in self.replica.duties:
            duty.service = machine.kv

    def turn(self) -> list[tuple[bytes, int, int, Any]]:
        """Returns: (client, request, kind, content) of each answer."""
        replies = self.replica.turn(self.now, 100).replies
        check_invariants(self.replica)
        return [(client, *wire.HEAD.unpack(head)[::-1], wire.decode(body)) for client, head, body in replies]

    def run_until(self, now: int) -> int:
        """Sleep as the loop does. Returns: how often it woke up."""
        turns = 0
        while (due := self.replica.next_deadline()) < now:
            self.now = max(self.now, due)
            self.turn()
            turns += 1
            assert turns < 10_000, "the loop spins"
        self.now = now
        self.turn()
        return turns

    def apply(self, *ops: list[Any]) -> list[Any]:
        """Apply the operations as a log entry would. The replica sees their effect in its next turn."""
        return self.machine.kv.apply(list(ops))

    def ask(self, kind: int, *body: Any, client: bytes = A) -> int:
        """Returns: the number of the request."""
        self.request += 1
        self.replica.client_message(client, kind, self.request, wire.encode(body), self.now)
        return self.request

    def ended(self) -> list[Any]:
        """What the entries that wait to be committed are to end."""
        return [lease for data in self.core.log for lease in ended_by(data)]


def ended_by(payload: bytes) -> list[Any]:
    """The leases and keys that an entry is to end; nothing if it is another one."""
    frames = wire.decode_payload(payload).frames
    ops = [op for frame in frames if frame.startswith(b"\x94") for op in wire.decode_frame(frame).ops]
    return [op[1] for op in ops if op[0] == wire.OP_EXPIRE]

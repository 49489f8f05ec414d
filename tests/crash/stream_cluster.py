"""A simulated cluster with one stream, driven step by step: the production nodes, without random faults or checkers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import msgspec

from zcluster.base import wire
from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import MS
from zcluster.config import Settings
from zcluster.consensus import engine_class
from zcluster.consensus.api import CoreSettings
from zcluster.machines.streams import operations
from zcluster.machines.streams.blocks import decode_records, encode_payload
from zcluster.machines.streams.operations import Fetch, Fetched
from zcluster.machines.streams.records import NewRecords
from zcluster.sim.world import World
from zcluster.sim.world.cluster import Cluster
from zcluster.sim.world.generation import spec_of
from zcluster.sim.world.network import Network
from zcluster.sim.world.process import Life, Options
from zcluster.storage.files import FileDirectory

STREAM = "s"
SETTINGS: dict[str, Any] = {
    "election_timeout_ms": 2000,
    "heartbeat_ms": 500,
    "segment_bytes": 4096,
    "checkpoint_bytes": 3000,
    "checkpoint_seconds": 0,
    "verify_seconds": 0,
    "stream_segment_bytes": 1000,
}
"""Four records make a stream segment, and eight a checkpoint."""


def value_at(offset: int) -> bytes:
    return Random(offset).randbytes(250)


class Answer(NamedTuple):
    kind: int
    content: Any


class _NoCheckers:
    """Takes any call and any attribute, and contains everything."""

    def __contains__(self, item: object) -> bool:
        return True

    def __getattr__(self, name: str) -> _NoCheckers:
        return self

    def __getitem__(self, key: object) -> _NoCheckers:
        return self

    def __setitem__(self, key: object, value: object) -> None:
        pass

    def __call__(self, *arguments: object, **keywords: object) -> None:
        pass


class StreamCluster:
    """See above. `disks` replace the simulated disks of some nodes; `boot` is the number of the machine's boot."""

    def __init__(
        self, engine: str = "raft", nodes: int = 3, disks: Mapping[int, Any] = {}, boot: int = 1, **settings: Any
    ) -> None:
        replicas = tuple(range(1, nodes + 1))
        self.spec = spec_of("streams", replicas, Settings(nodes=nodes, engine=engine, **SETTINGS | settings))
        self.world = World(boot)
        self.network = Network(self.world, replicas)
        core = CoreSettings(election_timeout=2000 * MS, heartbeat_interval=500 * MS, retained_bytes_max=0)
        self.options = Options(spec=self.spec, core=core, core_class=engine_class(engine), chunk_bytes=400)
        checkers: Any = _NoCheckers()
        self.cluster = Cluster(self.world, self.network, checkers, self.options)
        self.cluster.boot = boot
        self.cluster.loop.on_reply = self._take_reply
        self.answers: dict[int, Answer] = {}
        self.end = 0
        self._requests = self._session = 0
        for node in self.cluster.nodes.values():
            node.damaged_files = node.log_model = checkers  # tests damage files by hand
        for replica, disk in disks.items():
            self.cluster.nodes[replica].disk = disk

    def start(self) -> StreamCluster:
        """Start all nodes, and wait until they serve streams."""
        for replica in self.cluster.nodes:
            self.cluster.start(replica)
        self.until(lambda: self.cluster.leader() and self.life(self.leader).replica.version >= operations.VERSION)
        self.sleep(50)  # for the leader to log the limits
        return self

    # -- time ---------------------------------------------------------------------------------------------------------
    def sleep(self, ms: int) -> None:
        self.world.run_until(self.world.now + ms * MS)

    def until(self, condition: Callable[[], object], seconds: int = 120) -> None:
        done = condition() or self.world.run_until(self.world.now + seconds * 1000 * MS, lambda: bool(condition()))
        assert done, "\n".join(["it never happens", *self.cluster.describe()])

    # -- nodes --------------------------------------------------------------------------------------------------------
    @property
    def leader(self) -> int:
        self.until(self.cluster.leader)
        return self.cluster.leader()

    @property
    def followers(self) -> list[int]:
        leader = self.leader
        return [replica for replica in self.cluster.nodes if replica != leader]

    def life(self, replica: int) -> Life:
        life = self.cluster.nodes[replica].life
        assert life is not None
        return life

    def disk(self, replica: int) -> Any:
        return self.cluster.nodes[replica].disk

    def directory(self, replica: int) -> FileDirectory:
        return FileDirectory(self.disk(replica), self.spec.data_directory(f"n{replica}"))

    def named(self, replica: int) -> list[OwnedFile]:
        """Return the files that a node's state names, oldest first."""
        return list(self.life(replica).replica.applied.machine.services["streams"].files)

    def path(self, replica: int, number: int = 0) -> Path:
        return self.directory(replica).path_of(self.named(self.leader)[number])

    def events(self, replica: int) -> list[str]:
        return [event for event, _ in self.life(replica).file_loop.events]

    def is_settled(self, replica: int) -> bool:
        """Return whether a node has the leader's state, and on its disk exactly the files of that state."""
        life, leader = self.cluster.nodes[replica].life, self.cluster.leader()
        if life is None or not leader or life.replica.applied.index != self.life(leader).replica.core.commit_index:
            return False
        return sorted(self.directory(replica).stored()) == sorted(self.named(leader))

    def settle(self) -> None:
        """Let time pass until `is_settled` holds for all running nodes."""
        for _ in range(1000):
            if all(self.is_settled(life.node.id) for life in self.cluster.lives()):
                return
            self.sleep(100)
        raise AssertionError("\n".join(["the files never settle", *self.cluster.describe()]))

    # -- requests -----------------------------------------------------------------------------------------------------
    def send(self, kind: int, body: bytes, replica: int = 0) -> int:
        """Send a request, by default to the leader. Return its key in `answers`."""
        self._requests += 1
        self.cluster.ask(b"c", replica or self.leader, kind, body, self._requests)
        return self._requests

    def ask(self, kind: int, body: bytes, replica: int = 0) -> Answer:
        request = self.send(kind, body, replica)
        self.until(lambda: request in self.answers)
        return self.answers.pop(request)

    def frame(self, *op: Any) -> bytes:
        if not self._session:
            (self._session,) = self.ask(
                wire.WRITE, wire.encode([self.cluster.boot, 0, 0, [[wire.OP_REGISTER]]])
            ).content
        return wire.encode([self._session, self._requests + 1, self._requests + 1, [op]])

    def run(self, *op: Any) -> Any:
        answer = self.ask(wire.WRITE, self.frame(*op))
        assert answer.kind == wire.RESULT, answer
        return answer.content[0]

    def append_frame(self) -> bytes:
        payload = encode_payload(NewRecords(None, [value_at(self.end)]))
        return self.frame(operations.APPEND.code, STREAM, payload, 1, None)

    def append(self, count: int) -> None:
        for _ in range(count):
            assert self.ask(wire.WRITE, self.append_frame()) == (wire.RESULT, [self.end])
            self.end += 1

    def trim(self, before: int) -> None:
        assert self.run(operations.TRIM.code, STREAM, before, 0) == before

    def fetch(self, offset: int | None) -> Answer:
        return self.ask(wire.FETCH, fetch_body(offset))

    def read(self) -> range:
        """Read the whole stream as a client would, check each record, and return their offsets."""
        first = offset = None
        while True:
            answer = self.fetch(offset)
            if answer.kind == wire.BUSY:
                continue
            assert answer.kind == wire.RESULT, answer
            page = msgspec.convert(answer.content, Fetched)
            assert page.start is not None and offset in (None, page.start)
            offset = page.start
            first = offset if first is None else first
            for record in decode_records(page.index, page.payloads, page.start):
                assert (record.offset, record.value) == (offset, value_at(offset))
                offset += 1
            if offset == page.end:
                return range(first, offset)

    def _take_reply(self, client: bytes, replica: int, head: bytes, body: bytes) -> None:
        kind, request = wire.HEAD.unpack(head)
        assert request not in self.answers, "a request has one answer"
        self.answers[request] = Answer(kind, wire.decode(body))


def fetch_body(offset: int | None) -> bytes:
    return wire.encode(Fetch(STREAM, 0, offset, None, 0))

"""A fake cluster in one thread: a ROUTER socket for each node, and one state machine that applies writes at once."""

from __future__ import annotations

import shutil
import tempfile
import threading
from collections import Counter
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import Any

import zmq

from zcluster.base import wire
from zcluster.config import CLIENT, ClusterSpec, NodeSpec, make_settings
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.history import ChangeHistory
from zcluster.transport.sockets import make_socket


def changes_after(history: ChangeHistory, revision: int, prefix: str, look_max: int) -> tuple[int, list[Any]]:
    """Answer a watch from at most `look_max` changes: the last revision among them, and [revision, key, value, ...]."""
    looked = list(islice(history.recent(revision), look_max))
    changes = [field for change in looked if change[1].startswith(prefix) for field in change]
    return revision + len(looked), changes


class FakeCluster:
    """Nodes 1..count; node `leader` serves writes. `filter(kind, replica)` may return False to swallow a request, or
    (kind, body) to answer with. The machine and `leader` are only touched by the thread, or with
    `lock` held."""

    def __init__(self, count: int = 1, *, in_place_of: FakeCluster | None = None) -> None:
        """`in_place_of`: one that has ended; its directory is this one's."""
        self.directory = tempfile.mkdtemp(prefix="zc") if in_place_of is None else in_place_of.directory
        Path(self.directory).mkdir(exist_ok=True)
        self.spec = ClusterSpec(
            format=1,
            name="fake",
            cluster_id="fake" if in_place_of is None else f"after {in_place_of.spec.cluster_id}",
            settings=make_settings(nodes=count, value_bytes_max=1 << 20),
            nodes=tuple(NodeSpec(name=f"n{i}", replica_id=i) for i in range(1, count + 1)),
            socket_directory=self.directory,
            directory=self.directory,
        )
        self.machine = ClusterMachine(4096, 1 << 20, 100)
        self.machine.upgrade(wire.VERSION)
        self.questions: dict[tuple[bytes, int], tuple[int, int, str, int]] = {}  # of watches, by client and number
        self.leader, self.term = 1, 1
        self.index = 0
        self.lock = threading.Lock()
        self.changed = threading.Condition(self.lock)
        self.counts: Counter[int] = Counter()
        self.frame_sizes: list[int] = []
        self.filter: Callable[[int, int], bool | tuple[int, bytes]] = lambda kind, replica: True
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.routers = {
            n.replica_id: make_socket(self.context, zmq.ROUTER, bind=self.spec.endpoint(n.name, CLIENT))
            for n in self.spec.nodes
        }
        self.known: dict[int, dict[bytes, None]] = {replica: {} for replica in self.routers}
        bell = f"inproc://bell-{id(self)}"
        self.bell_in = make_socket(self.context, zmq.PAIR, bind=bell)
        self.bell_out = make_socket(self.context, zmq.PAIR, connect=bell)
        self.thread = threading.Thread(target=self._serve)
        self.thread.start()

    def __enter__(self) -> FakeCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.bell_out.send(b"stop")
        self.thread.join()
        for socket in (*self.routers.values(), self.bell_in, self.bell_out):
            socket.close(0)
        self.context.term()
        shutil.rmtree(self.directory)

    def lead(self, replica: int) -> None:
        """Another node leads from now on, and says so."""
        with self.lock:
            self.leader, self.term = replica, self.term + 1
        self.bell_out.send(b"announce")

    def wait_for(self, predicate: Callable[[], bool]) -> None:
        """Until something about the counts is true."""
        with self.changed:
            assert self.changed.wait_for(predicate, 60)

    def _serve(self) -> None:
        poller = zmq.Poller()
        poller.register(self.bell_in, zmq.POLLIN)
        for socket in self.routers.values():
            poller.register(socket, zmq.POLLIN)
        while True:
            ready = dict(poller.poll())
            if self.bell_in in ready:
                if self.bell_in.recv() == b"stop":
                    return
                self._announce()
            for replica, socket in self.routers.items():
                if socket in ready:
                    self._take(replica, socket)

    def _announce(self) -> None:
        for replica, socket in self.routers.items():
            for client in self.known[replica]:
                self._reply(socket, client, wire.LEADER, 0, wire.encode([self.leader, self.term]))

    def _take(self, replica: int, socket: zmq.Socket[bytes]) -> None:
        client, head, *bodies = socket.recv_multipart()
        self.known[replica][client] = None
        if not bodies:
            return  # a probe: the client has just connected
        (body,) = bodies
        kind, request = wire.HEAD.unpack(head)
        with self.changed:
            self.counts[kind] += 1
            self.changed.notify_all()
            verdict = self.filter(kind, replica)
            if not verdict:
                return
            if verdict is not True:
                answer = verdict
            elif kind == wire.HELLO and wire.decode(body)[1] != self.spec.cluster_id:
                answer = wire.FAILED, wire.encode([wire.E_BAD_REQUEST, "another cluster"])
            elif kind == wire.HELLO:
                answer = wire.LEADER, wire.encode([self.leader, self.term])
            elif kind == wire.READ and wire.decode(body)[0] >= wire.BOUNDED:
                answer = wire.RESULT, self._query(wire.decode(body)[2])
            elif replica != self.leader:
                answer = wire.NOT_LEADER, wire.encode([self.leader, self.term])
            elif kind == wire.READ:
                answer = wire.RESULT, self._query(wire.decode(body)[2])
            elif kind == wire.KEEP_ALIVE:
                alive = [lease in self.machine.kv.leases.ttls for lease in wire.decode(body)]
                answer = wire.RESULT, wire.encode(alive)
            elif kind == wire.WATCH:
                number, prefix, revision, _ = wire.decode(body)
                self.questions[client, number] = replica, request, prefix, revision
                self._answer_watches()
                return
            elif kind == wire.UNWATCH:
                return
            else:
                self.index += 1
                self.frame_sizes.append(len(wire.decode(body)[3]))
                answer = wire.RESULT, self.machine.apply(self.index, self.index, [body])[0]
                self._answer_watches()
        self._reply(socket, client, answer[0], request, answer[1])

    def _answer_watches(self) -> None:
        for (client, number), (replica, request, prefix, revision) in tuple(self.questions.items()):
            up_to, changes = changes_after(self.machine.kv.changes, revision, prefix, 5_000)
            if changes or up_to < self.machine.kv.changes.last:
                del self.questions[client, number]
                self._reply(self.routers[replica], client, wire.RESULT, request, wire.encode([up_to, changes]))

    def _query(self, ops: list[Any]) -> bytes:
        while (answer := self.machine.query(ops)) is None:
            self.machine.maintain()
        return answer

    def _reply(self, socket: zmq.Socket[bytes], client: bytes, kind: int, request: int, body: bytes) -> None:
        try:
            socket.send_multipart((client, wire.pack_head(kind, request), body), zmq.NOBLOCK)
        except zmq.ZMQError as error:
            assert error.errno in (zmq.EHOSTUNREACH, zmq.EAGAIN)

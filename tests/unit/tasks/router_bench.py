"""A test bench that drives a whole router by messages. Its sockets, its clock and the peers' processes are simulated.

The workers' running-task records and gates are real files. Each message is followed by one turn of the router, and by
further turns until its disk threads are idle or stalled.
"""

from __future__ import annotations

import errno
import os
import struct
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
import zmq

from tests.unit.held_disk import HeldDisk
from tests.unit.tasks.dispatcher_bench import LONG, A, C, F, P
from zcluster.base import wire
from zcluster.base.types import NEVER, SECOND
from zcluster.config import CLIENT, WORKER, ClusterSpec, NodeSpec, make_settings
from zcluster.tasks import protocol as p
from zcluster.tasks import queries
from zcluster.tasks.hosting import RouterActors
from zcluster.tasks.revocation import Entrance
from zcluster.tasks.router import backend, frontend, loop, sockets, tap
from zcluster.tasks.router.invariants import check_invariants
from zcluster.tasks.running import RunningTask

CLUSTER_ID = "c1"
PID_OFFSET = 8  # in a running-task record


class Socket:
    """One of the router's two sockets."""

    def __init__(self) -> None:
        self.incoming: deque[list[bytes]] = deque()
        self.peers: dict[bytes, Peer] = {}
        self.on_readable = None

    def get(self, option):
        return self  # its descriptor

    def receive(self):
        return self.incoming.popleft() if self.incoming else None

    def is_readable(self):
        return bool(self.incoming)

    def send(self, parts, shared_bytes=0):
        peer = self.peers.get(parts[0])
        if peer is None:
            raise zmq.ZMQError(errno.EHOSTUNREACH)
        if peer.send_errno:
            raise zmq.ZMQError(peer.send_errno)
        peer.inbox.append(parts[1:])

    def close(self):
        self.peers.clear()


class Reactor:
    """Keeps the handlers of the sockets and of the watched processes."""

    def __init__(self) -> None:
        self.on_exit = {}

    def watch(self, descriptor, handler):
        if isinstance(descriptor, Socket):
            descriptor.on_readable = handler

    def watch_process(self, watch, handler):
        self.on_exit[watch] = handler

    def unwatch_process(self, watch):
        self.on_exit.pop(watch, None)

    def polled_processes(self):
        return []

    def handle_exits(self):
        """Exits are announced at once."""

    close = handle_exits


class Peer:
    """A process with one connection. While `send_errno` is set, the router's sends to it fail with that number."""

    role = CLIENT

    def __init__(self, bench: RouterBench) -> None:
        self.bench = bench
        self.pid = next(bench.numbers)
        self.identity = b""
        self.inbox: list[list[bytes]] = []
        self.send_errno = 0
        self.connect()

    def connect(self) -> None:
        self.disconnect()
        self.identity = b"%d" % next(self.bench.numbers)
        self.bench.sockets[self.role].peers[self.identity] = self

    def disconnect(self) -> None:
        self.bench.sockets[self.role].peers.pop(self.identity, None)

    def post(self, *frames: bytes) -> None:
        """Send a message without a turn of the router."""
        socket = self.bench.sockets[self.role]
        socket.incoming.append([self.identity, *frames])
        socket.on_readable()

    def send(self, kind: int, *body: object, buffers=()) -> None:
        self.post(p.pack(kind, *body), *buffers)
        self.bench.turn()

    def read(self, kind: int) -> list:
        """Empty the inbox, and return the bodies of the messages of this kind."""
        bodies, self.inbox = self.peek(kind), []
        return bodies

    def peek(self, kind: int) -> list:
        return [p.unpack(first)[1] for first, *_ in self.inbox if first[0] == kind]

    def exit(self) -> None:
        self.disconnect()
        self.bench.exited.add(self.pid)
        for watch, handler in list(self.bench.reactor.on_exit.items()):
            if watch.pid == self.pid:
                handler()
        self.bench.turn()


class Client(Peer):
    def __init__(self, bench: RouterBench, number: int = A) -> None:
        super().__init__(bench)
        self.id = number

    def join(self, **changes) -> Client:
        hello = p.Hello(p.PROTOCOL, CLUSTER_ID, self.id, p.PYTHON, self.pid, 1)
        self.send(p.HELLO, msgspec.structs.replace(hello, **changes))
        return self

    def submit(self, *numbers: int, flags: int = 0, context: p.Context = C, lender: str = "") -> None:
        tasks = [p.Submission(number, F.key, context.key, b"", flags) for number in numbers]
        self.send(p.SUBMIT, p.Submit([P, F], [context], [], tasks, lender))

    def results(self) -> list[p.Result]:
        return [result for update in self.read(p.UPDATE) for result in update.results]


class Worker(Peer):
    role = WORKER

    def __init__(self, bench: RouterBench, name: str = "w1", *, has_record=True, has_gates=True) -> None:
        super().__init__(bench)
        self.name = name
        self.sequence = 0
        if has_record:
            self.record = RunningTask.create(bench.spec.path / "run", name)
            bench.files.callback(self.record.close)
            os.pwrite(self.record.fd, struct.pack("<Q", self.pid), PID_OFFSET)
        if has_gates:
            entrance = Entrance(bench.spec.path / "run", name)
            bench.files.callback(entrance.close)
            entrance.gates.memory.words[0] = self.pid

    def join(self, *held: int, **changes) -> Worker:
        task_ids = [p.TaskId(A, number) for number in held]
        report = p.Report(p.PROTOCOL, CLUSTER_ID, self.name, p.PYTHON, self.pid, 1, None, task_ids)
        self.send(p.REPORT, msgspec.structs.replace(report, **changes))
        return self

    def tasks(self) -> list[int]:
        return [task.id.number for work in self.read(p.WORK) for task in work.tasks]

    def start(self, number: int) -> None:
        self.record.set(A, number, 0, self.bench.now)

    def done(self, *numbers: int, status=p.RETURNED, ns=LONG, payload=b"", **fields) -> None:
        self.sequence += 1
        results = [p.RunResult(p.TaskId(A, number), status, payload, ns) for number in numbers]
        self.send(p.DONE, p.Done(self.sequence, results, **fields))


class Watch:
    def __init__(self, pid: int, dead: bool) -> None:
        self.pid, self.dead = pid, dead

    def close(self):
        """There is nothing to release."""


class RouterBench:
    """A router. `exited` and `stopped` hold the pids of the peers that are in these states."""

    def __init__(self, directory: Path, patch: pytest.MonkeyPatch) -> None:
        (directory / "run").mkdir()
        self.spec = ClusterSpec(
            format=1,
            name="t",
            cluster_id=CLUSTER_ID,
            settings=make_settings(nodes=1, workers=1),
            nodes=(NodeSpec("n1", 1),),
            socket_directory=str(directory),
            directory=str(directory),
        )
        self.now = SECOND
        self.numbers = count(1000)
        self.exited: set[int] = set()
        self.stopped: set[int] = set()
        self.files = ExitStack()
        self.actors = Mock(RouterActors, due=NEVER)
        self._simulate(patch)
        self._start()

    def _simulate(self, patch: pytest.MonkeyPatch) -> None:
        def watch(pid, ticks):
            return Watch(pid, pid in self.exited)

        def probe(pid):
            return SimpleNamespace(is_stopped=lambda: pid in self.stopped, close=lambda: None)

        def make_socket(context, kind, bind, **options):
            return self.sockets[CLIENT if bind == self.spec.endpoint("router", CLIENT) else WORKER]

        for module in (loop, backend, frontend, tap):
            patch.setattr(module, "time", SimpleNamespace(monotonic_ns=lambda: self.now))
        for name in ("zmq", "Admission"):
            patch.setattr(loop, name, Mock())
        patch.setattr(loop, "Reactor", lambda: self.reactor)
        patch.setattr(sockets, "DiskThread", HeldDisk)
        patch.setattr(sockets, "make_socket", make_socket)
        patch.setattr(sockets, "receive_multipart", Socket.receive)
        patch.setattr(sockets, "send_multipart", Socket.send)
        patch.setattr(sockets, "is_readable", Socket.is_readable)
        patch.setattr(backend, "ProcessWatch", watch)
        patch.setattr(backend, "platform", SimpleNamespace(StopProbe=probe))
        patch.setattr(frontend, "marks", SimpleNamespace(watch=lambda path, pid, ticks, *_: watch(pid, ticks)))

    def _start(self) -> None:
        def make_actors(workers):
            self.backend = workers
            return self.actors

        self.sockets = {CLIENT: Socket(), WORKER: Socket()}
        self.reactor = Reactor()
        self.router = loop.Router(self.spec, make_actors)

    def restart(self) -> None:
        """Replace the router. Each peer must connect and join again."""
        self.router.close()
        self._start()

    def turn(self) -> None:
        self.router.turn()
        check_invariants(self.router.dispatcher)
        for disk in vars(self.backend.disks).values():
            if isinstance(disk, HeldDisk) and disk.jobs and not disk.is_stalled:
                disk.notify()
                self.turn()

    def wait(self, duration_ns: int) -> None:
        """Let time pass, with a turn after each second and at the end."""
        end = self.now + duration_ns
        while self.now < end:
            self.now = min(end, self.now + SECOND)
            self.turn()

    def ask(self, *asked: queries.Query) -> dict:
        """Return the status, with the answers to these queries."""
        peer = Peer(self)
        peer.post(wire.pack_head(queries.QUERY, 1), msgspec.msgpack.encode(asked))
        self.turn()
        ((_, answer),) = peer.inbox
        return wire.decode(answer)

    def client(self, number: int = A) -> Client:
        return Client(self, number).join()

    def worker(self, name: str = "w1", **files: bool) -> Worker:
        return Worker(self, name, **files).join()


@contextmanager
def open_bench(directory: Path) -> Iterator[RouterBench]:
    with pytest.MonkeyPatch.context() as patch:
        bench = RouterBench(directory, patch)
        with bench.files:
            try:
                yield bench
            finally:
                bench.router.close()

"""Build raw calls and play a worker, for tests of the messages between pools, the router and workers."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import zmq

from tests.integration.tasks.processes import TIMEOUT_S, raw_dealer
from zcluster.config import WORKER, ClusterSpec
from zcluster.tasks import protocol as p
from zcluster.tasks.client.connection import RouterConnection
from zcluster.transport.liveness import start_ticks

PROGRAM = p.Definition(b"program", b"where it lies")


def make_ready(function: bytes = b"f", *needs: p.Definition, blob: bytes = b"code", **options: Any) -> Any:
    """Build a prepared function like the one that `Program.prepare` returns."""
    key = b"context " + repr((needs, options)).encode()
    wire = p.Context(key, PROGRAM.key, tuple(need.key for need in needs), b"", p.Options(**options))
    return SimpleNamespace(
        function=p.Definition(function, blob, "m:f"), context=SimpleNamespace(wire=wire, definitions=(PROGRAM, *needs))
    )


class HandCall:
    """A call that remembers what became of it."""

    def __init__(self, prepared: Any = None, payload: bytes = b"", buffers: Any = None, flags: int = 0) -> None:
        self.number = 0
        self.prepared = prepared if prepared is not None else make_ready()
        self.payload, self.buffers, self.flags = payload, buffers, flags
        self.trace = b""
        self.sent = False
        self.on_reclaimed: Any = None
        self.results: list[Any] = []
        self.starts = 0

    def settle(self, status: int, data: bytes, buffers: Any) -> None:
        self.results.append((status, data, buffers))
        self.payload, self.buffers = b"", None

    def settle_error(self, error: BaseException) -> None:
        self.results.append(error)

    def settle_cancelled(self) -> None:
        self.results.append("cancelled")

    def started(self) -> None:
        self.starts += 1

    def done(self) -> bool:
        return bool(self.results)


def run(link: RouterConnection, *calls: HandCall) -> None:
    """Put them and wait for all."""
    for call in calls:
        link.put(call, gather=True)  # type: ignore[arg-type]
    link.flush()
    wait(link, lambda: all(call.done() for call in calls))


def wait(link: RouterConnection, holds: Callable[[], bool]) -> None:
    assert link.channel.wait(holds, TIMEOUT_S)


class HandWorker:
    """A worker that does what the test says. It lives in this process, and has no running-task record."""

    def __init__(self, spec: ClusterSpec, name: str = "n1.w1") -> None:
        self.name, self.spec = name, spec
        self.context = zmq.Context()
        self.socket = raw_dealer(self.context, spec.endpoint("router", WORKER))
        self.sequence = 0
        self.tasks: list[p.Assignment] = []  # not answered yet
        self.known: dict[bytes, Any] = {}  # definitions and contexts
        self.sent: list[bytes] = []  # keys, in their order
        self.recalled: list[p.TaskId] = []
        self.ended: list[p.TaskId] = []
        self.acknowledged = 0

    def __enter__(self) -> HandWorker:
        self.report()
        return self

    def report(self) -> None:
        """That it holds nothing."""
        pid = os.getpid()
        report = p.Report(p.PROTOCOL, self.spec.cluster_id, self.name, p.PYTHON, pid, start_ticks(pid) or 0, None, [])
        self.socket.send(p.pack(p.REPORT, report))

    def __exit__(self, *_: object) -> None:
        self.socket.close()
        self.context.term()

    def receive_until(self, holds: Callable[[], bool]) -> None:
        until = time.monotonic() + TIMEOUT_S
        while not holds():
            assert time.monotonic() < until
            if self.socket.poll(10):
                self._receive()

    def _receive(self) -> None:
        frame, *_ = self.socket.recv_multipart()
        kind, body = p.unpack(frame)
        if kind == p.WORK:
            self.acknowledged = body.acknowledged
            for key in body.forgotten:
                del self.known[key]
            for thing in (*body.definitions, *body.contexts):
                assert thing.key not in self.known
                self.known[thing.key] = thing
                self.sent.append(thing.key)
            self.tasks += body.tasks
        elif kind == p.RECALL:
            self.recalled += body
        elif kind == p.END:
            self.ended += body
        elif kind == p.PING:
            self.socket.send(p.pack(p.PONG))

    def done(
        self,
        *results: tuple[p.TaskId, int, bytes],
        recalled: list[p.RecallReply] | None = None,
        output: list[p.ClientOutput] | None = None,
    ) -> None:
        self.sequence += 1
        entries = [p.RunResult(*result, 1000) for result in results]
        self.socket.send(p.pack(p.DONE, p.Done(self.sequence, entries, recalled or [], output or [])))

    @contextmanager
    def echoing(self) -> Iterator[None]:
        """Meanwhile a thread returns the arguments of each task."""
        stop = threading.Event()

        def serve() -> None:
            while not stop.is_set():
                tasks, self.tasks = self.tasks, []
                if tasks:
                    self.done(*((task.id, p.RETURNED, task.arguments) for task in tasks))
                if self.socket.poll(10):
                    self._receive()

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

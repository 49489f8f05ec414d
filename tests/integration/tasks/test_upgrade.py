"""A peer of 0.12.0, which has task protocol 7, is refused promptly, with the remedy, and causes no retry loop.

The messages are spelled out as that release sends them.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import zmq

from tests.integration.tasks.processes import TIMEOUT_S, Processes, raw_dealer
from zcluster.base import wire
from zcluster.config import CLIENT, WORKER
from zcluster.errors import Conflict
from zcluster.tasks import protocol as p
from zcluster.tasks.client.pool import TaskPool
from zcluster.tasks.queries import QUERY, GetAccounts, ListTasks

Context = zmq.Context[zmq.Socket[bytes]]


@pytest.fixture
def processes(tmp_path: Path, short_directory: str) -> Iterator[Processes]:
    """A cluster in which nothing runs yet."""
    sockets = tempfile.mkdtemp(dir=short_directory)
    processes = Processes(tmp_path / "c", sockets, workers=1)
    yield processes
    processes.__exit__()


@pytest.fixture
def context() -> Iterator[Context]:
    context: Context = zmq.Context()
    context.rcvtimeo, context.linger = int(TIMEOUT_S * 1000), 0
    yield context
    context.destroy()


def test_older_peers_are_refused_once_and_can_still_see_the_router(processes: Processes, context: Context) -> None:
    processes.start_router()
    hello = p.pack(p.HELLO, [7, "c1", 7, p.PYTHON, os.getpid(), 1])
    report = p.pack(p.REPORT, [7, "c1", "n1.w1", p.PYTHON, os.getpid(), 1, [7, 1], [[7, 1]], [], True])
    later = {CLIENT: p.pack(p.SUBMIT, [[], [], [], []]), WORKER: p.pack(p.PONG, [])}
    for role, introduction in ((CLIENT, hello), (WORKER, report)):
        with raw_dealer(context, processes.spec.endpoint("router", role)) as socket:
            for frame in (introduction, later[role], introduction):
                socket.send(frame)
            replies = [p.unpack(socket.recv()) for _ in range(2)]
        assert [kind for kind, _ in replies] == [p.REFUSED, p.REFUSED]  # a WHO would start the exchange again
        assert all("upgrade it" in refused.text and refused.protocol == p.PROTOCOL for _, refused in replies)
    with raw_dealer(context, processes.spec.endpoint("router", CLIENT)) as socket:
        socket.send_multipart([wire.pack_head(QUERY, 1), wire.encode([ListTasks(1), GetAccounts()])])  # `zcluster top`
        assert {"workers", "tasks", "queue", "functions", "metrics"} <= set(wire.decode(socket.recv_multipart()[1]))


def test_a_client_of_an_older_router_is_told_to_restart_and_works_afterwards(
    processes: Processes, context: Context
) -> None:
    with TaskPool(processes.spec) as pool, ThreadPoolExecutor(1) as thread:
        future = thread.submit(lambda: pool.submit(abs, -1).result(TIMEOUT_S))  # `submit` waits for a router
        with context.socket(zmq.ROUTER) as router:
            router.bind(processes.spec.endpoint("router", CLIENT))
            identity, _ = router.recv_multipart()
            router.send_multipart([identity, p.pack(p.WHO, [1, True, True])])
            while router.recv_multipart()[1][:1] != bytes([p.HELLO]):
                pass
            router.send_multipart([identity, p.pack(p.REFUSED, ["an older version; run: zcluster restart", 7])])
            with pytest.raises(Conflict, match=r"older version.* restart$"):
                future.result(TIMEOUT_S)
        context.term()  # frees the socket's name for the new router
        processes.__enter__()
        until = time.monotonic() + TIMEOUT_S
        while True:
            try:
                assert pool.submit(abs, -2).result(TIMEOUT_S) == 2
                break
            except Conflict:  # the new router has not accepted the client yet
                assert time.monotonic() < until
                processes.status()

"""A fake cluster for the dashboard's server, and an HTTP client that calls the server."""

from __future__ import annotations

import json
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.unit.cli.conftest import a_node, a_status
from zcluster.admin.status.network import Network
from zcluster.admin.status.records import Down, Status, WorkerStatus
from zcluster.admin.status.replies import RegisteredWorker, RouterReply
from zcluster.base.problems import Fix, Problem
from zcluster.cli.dashboard.server import TOKEN_HEADER, Dashboard


class FakeCluster:
    """Two nodes; remembers what it was asked."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.calls: list[tuple[str, str]] = []
        self.raises: Exception | None = None
        self.found = a_status(
            cluster="mine",
            state="degraded",
            leader="n1",
            term=3,
            nodes=[a_node("n1", role="leader", term=3), a_node("n2", down=Down(code="killed"), term=3, lag=7)],
            network=Network(cuts=[("n1", "n2")]),
            workers=[WorkerStatus(name="n1.w1", node="n1", pid=7)],
            router=RouterReply(workers=[RegisteredWorker(name="n1.w1", pid=7, running=1)]),
            problem_details=[Problem("node_down", ("n2",))],
            fix_details=[Fix("start", ("n2",))],
        )

    def describe(self) -> Status:
        if self.raises is not None:
            raise self.raises
        return self.found

    def _record(self, verb: str, selector: str = "") -> None:
        if self.raises is not None:
            raise self.raises
        self.calls.append((verb, selector))

    def kill(self, selector: str) -> None:
        self._record("kill", selector)

    def start(self, selector: str) -> None:
        self._record("start", selector)

    def pause(self, selector: str) -> None:
        self._record("pause", selector)

    def resume(self, selector: str) -> None:
        self._record("resume", selector)

    def isolate(self, selector: str) -> None:
        self._record("isolate", selector)

    def answering(self) -> list[str]:
        return ["n1"]

    def partition(self, *sides: str) -> None:
        self._record("partition", *sides)

    def slow(self, selector: str, ms: float) -> None:
        self._record("slow", selector)

    def flaky(self, selector: str, loss: float) -> None:
        self._record("flaky", selector)

    def transfer(self, selector: str) -> None:
        self._record("transfer", selector)

    def heal(self) -> None:
        self._record("heal")


def ask(server: Dashboard, path: str, body: Any = None, **headers: str) -> tuple[int, bytes]:
    """GET, or POST if there is a body; with the token, unless `token` says otherwise. Returns: status, answer."""
    connection = HTTPConnection("127.0.0.1", server.server_port, timeout=10)
    sent = {TOKEN_HEADER: headers.pop("token", server.token)} | headers
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    connection.request("GET" if body is None else "POST", path, data, sent)
    answer = connection.getresponse()
    found = answer.status, answer.read()
    connection.close()
    return found

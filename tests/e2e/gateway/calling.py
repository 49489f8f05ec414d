"""An HTTP client for the gateway's tests, which sends paths exactly as they are given."""

from __future__ import annotations

import http.client
import importlib.util
import json
import socket
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

import pytest

import zcluster
from tests.ports import free_ports
from zcluster.gateway import SERVER_PACKAGES, tokens

EVERYTHING = ("kv/", "streams/*", "jobs/*", "services/*")
needs_gateway = pytest.mark.skipif(
    not all(map(importlib.util.find_spec, SERVER_PACKAGES)), reason="the extra `gateway` is not installed"
)


class Answer(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def problem(self) -> tuple[int, str]:
        assert self.headers["content-type"] == "application/problem+json", self
        return self.status, self.json["code"]


class Event(NamedTuple):
    name: str | None
    id: str | None
    data: Any


class Caller(NamedTuple):
    """Headers are keywords, with `_` for `-`. A body that is not bytes is sent as JSON."""

    port: int
    token: str | None
    root: str = "/v1"

    def begin(self, method: str, path: str, body: Any = None, **headers: str) -> http.client.HTTPConnection:
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        if self.token is not None:
            sent["authorization"] = f"Bearer {self.token}"
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body).encode()
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=90)
        try:
            connection.request(method, self.root + path, body, sent)
        except BaseException:
            connection.close()
            raise
        return connection

    def __call__(self, method: str, path: str, body: Any = None, **headers: str) -> Answer:
        with closing(self.begin(method, path, body, **headers)) as connection, connection.getresponse() as response:
            return Answer(response.status, response.headers, response.read())

    @contextmanager
    def events(self, path: str, body: Any = None, method: str = "GET", **headers: str) -> Iterator[Iterator[Event]]:
        connection = self.begin(method, path, body, accept="text/event-stream", **headers)
        with closing(connection), connection.getresponse() as response:
            assert response.status == 200, response.read()
            yield _events(response)


def _events(response: http.client.HTTPResponse) -> Iterator[Event]:
    """Yield the events, and the ids that come without data."""
    fields = {}
    for line in response:
        if line != b"\n":
            name, _, value = line.decode().removesuffix("\n").partition(": ")
            fields[name] = value
            continue
        if "data" in fields or "id" in fields:
            yield Event(fields.get("event"), fields.get("id"), json.loads(fields.get("data", "null")))
        fields = {}


def with_data(events: Iterator[Event], count: int) -> list[Event]:
    having_data = (event for event in events if event.data is not None)
    return [next(having_data) for _ in range(count)]


def new_caller(client: zcluster.Client, port: int, *, read=(), write=(), name: str = "") -> Caller:
    return Caller(port, tokens.add(client.kv, name or uuid.uuid4().hex, read=read, write=write))


def free_port() -> int:
    return free_ports(1)[0]


def exchange_bytes(port: int, request: bytes) -> bytes:
    """Send raw bytes, and return all that comes back until the gateway closes the connection."""
    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection, connection.makefile("rb") as file:
        connection.sendall(request)
        return file.read()

"""Fake clusters, sessions and an echo server for the tests of the client."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator

import pytest

from tests.unit.client.echo_server import Echo
from tests.unit.client.fake_cluster import FakeCluster
from tests.unit.client.session_driver import Driver
from zcluster.base.types import MS
from zcluster.client import requests
from zcluster.client.kv.blocking import KV


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with FakeCluster() as cluster:
        yield cluster


@pytest.fixture
def three() -> Iterator[FakeCluster]:
    with FakeCluster(3) as cluster:
        yield cluster


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """No frame is sent again because the thread that is to answer has to wait for a processor."""
    for name in ("SILENCE_NS", "SILENCE_NS_MAX"):
        monkeypatch.setattr(requests, name, 60_000 * MS)


@pytest.fixture
def driver() -> Driver:
    return Driver()


@pytest.fixture
def ready() -> Driver:
    driver = Driver()
    driver.hellos()
    driver.register()
    return driver


@pytest.fixture
def endpoint() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="zch-") as directory:
        yield f"ipc://{directory}/echo"


@pytest.fixture
def echo(endpoint: str) -> Iterator[Echo]:
    one = Echo(endpoint)
    yield one
    one.close()


@pytest.fixture
def kv(cluster: FakeCluster) -> Iterator[KV]:
    kv = KV(cluster.spec)
    yield kv
    kv.close()

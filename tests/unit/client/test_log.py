"""A client logs the leader's name through `logging`, and is silent unless logging is configured."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from queue import SimpleQueue

import pytest

from tests.unit.client.fake_cluster import FakeCluster
from tests.unit.client.session_driver import Driver
from zcluster.client.kv.blocking import KV
from zcluster.client.log import LOGGER


class Listener(logging.Handler):
    """Uses the cluster when it is told something, as a handler that stores its records would."""

    def __init__(self) -> None:
        super().__init__()
        self.told: SimpleQueue[str] = SimpleQueue()
        self.kv: KV | None = None

    def emit(self, record: logging.LogRecord) -> None:
        if self.kv is not None:
            self.kv.put("log", record.getMessage().encode())
        self.told.put(record.getMessage())

    def wait_for(self, text: str) -> None:
        while self.told.get(timeout=30) != text:
            pass


@pytest.fixture
def listener(caplog: pytest.LogCaptureFixture) -> Iterator[Listener]:
    caplog.set_level(logging.INFO, LOGGER.name)
    made = Listener()
    LOGGER.addHandler(made)
    yield made
    LOGGER.removeHandler(made)


def test_new_leader_is_told_by_name_and_the_handler_may_use_the_client(three: FakeCluster, listener: Listener) -> None:
    kv = KV(three.spec)
    kv.put("k", b"v")
    listener.wait_for("n1 leads, in term 1")
    listener.kv = kv
    three.lead(2)
    listener.wait_for("n2 leads, in term 2")
    assert kv.get("log") == b"n2 leads, in term 2"
    kv.close()


def test_silent_node_is_told_once_for_each_search(ready: Driver) -> None:
    ready.session.log_messages.clear()
    ready.put("k", timeout_ms=60_000)
    ready.flush()
    ready.advance(30_000)
    assert [news.text for news in ready.session.log_messages].count("no answer: asking all nodes who leads") == 1

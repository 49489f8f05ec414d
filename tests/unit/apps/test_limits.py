"""A deploy warns of what the backend lacks, by what the consumers declare."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

import zcluster
from zcluster.apps import limits, parts
from zcluster.errors import NotRunning, NotSupported

NATS = SimpleNamespace(appends_in_transactions=False)
POSTGRES = SimpleNamespace(appends_in_transactions=True)


class Client:
    """`streams` is a backend, or the error of opening it."""

    def __init__(self, operations_max: int, streams: object) -> None:
        self._streams = streams
        settings = SimpleNamespace(transaction_ops_max=16_384)
        self.kv = SimpleNamespace(backend=SimpleNamespace(operations_max=lambda: operations_max, settings=settings))
        self.systems = SimpleNamespace(
            store=SimpleNamespace(name="etcd", spec=None), streams=SimpleNamespace(name="NATS")
        )

    @property
    def stream_backend(self) -> object:
        if isinstance(self._streams, Exception):
            raise self._streams
        return self._streams


@pytest.mark.parametrize(
    ("operations_max", "streams", "options", "phrases"),
    [
        (124, NATS, {"batch_size": 120}, []),
        (124, NATS, {"batch_size": 121}, ["lower batch_size"]),
        (124, NATS, {"dead_letters": "bad"}, ["cannot be replayed", "lower batch_size"]),
        (124, NotSupported("etcd has no streams"), {"batch_size": 1}, ["etcd has no streams"]),
        (124, NotRunning("absent"), {"batch_size": 1, "dead_letters": "bad"}, []),
        (16_384, POSTGRES, {"batch_size": 10_000, "dead_letters": "bad"}, []),
    ],
)
def test_warnings_follow_the_declaration(monkeypatch, operations_max, streams, options, phrases) -> None:
    monkeypatch.setattr(parts, "declared", set())
    consumer = parts.declaration_of(zcluster.consumer("orders", group="billing", **options)(lambda batch: None))
    warnings = limits.backend_warnings(Client(operations_max, streams), [consumer])
    if phrases:
        assert "PostgreSQL" in warnings.pop()
    assert len(warnings) == len(phrases)
    assert all(phrase in text and "orders/billing" in text for phrase, text in zip(phrases, warnings, strict=True))

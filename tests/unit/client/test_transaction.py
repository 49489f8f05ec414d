"""A transaction is validated before it is sent, and its request and results are translated correctly."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from zcluster.base import wire
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.operations import OperationBuilder, Versioned
from zcluster.client.kv.transaction import AsyncTransaction, Transaction
from zcluster.config import make_settings
from zcluster.errors import InvalidInput, LeaseExpired, NoQuorum, TooLarge, WrongType

BUILDER = OperationBuilder(make_settings(transaction_ops_max=4))


class Sender:
    def __init__(self, answer: Any) -> None:
        self.answer = answer
        self.sent: list[Any] = []

    def __call__(self, op: Any, size_bytes: int, timeout: float) -> Any:
        code, blob = op
        assert code == wire.OP_TRANSACT
        assert size_bytes >= len(blob)
        self.sent.append(wire.decode(blob))
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer

    async def soon(self, op: Any, size_bytes: int, timeout: float) -> Any:
        return self(op, size_bytes, timeout)


def test_the_branch_that_was_applied_has_results() -> None:
    sender = Sender([True, [7, [7, b"v"]]])
    transaction = Transaction(BUILDER, sender)
    transaction.compare("a", None)
    put, found = transaction.put("k", b"v"), transaction.get("k", meta=True)
    other = transaction.otherwise.get("a")
    done = transaction.commit()
    assert done
    assert done == (True, [7, Versioned(b"v", 7)])
    assert (put.result(), found.result()) == (7, Versioned(b"v", 7))
    with pytest.raises(InvalidInput, match="not applied"):
        other.result()
    assert sender.sent == [[[["a", None]], [[wire.OP_PUT, "k", b"v"], [wire.OP_GET_META, "k"]], [[wire.OP_GET, "a"]]]]


def test_otherwise() -> None:
    transaction = Transaction(BUILDER, Sender([False, [b"5"]]))
    transaction.compare_revision("a", 3)
    put = transaction.put("k", b"v")
    found = transaction.otherwise.get("a")
    done = transaction.commit()
    assert not done
    assert (done.succeeded, done.results, found.result()) == (False, [b"5"], b"5")
    with pytest.raises(InvalidInput):
        put.result()


def test_a_transaction_that_fails() -> None:
    transaction = Transaction(BUILDER, Sender(NoQuorum("none")))
    result = transaction.increment("k")
    with pytest.raises(InvalidInput, match="not executed"):
        result.result()
    with pytest.raises(NoQuorum):
        transaction.commit()
    with pytest.raises(NoQuorum):
        result.result()


def test_a_committed_transaction_cannot_be_used_again() -> None:
    transaction = Transaction(BUILDER, Sender([True, []]))
    transaction.commit()
    for again in (transaction.commit, lambda: transaction.get("k"), lambda: transaction.otherwise.get("k")):
        with pytest.raises(InvalidInput, match="was committed"):
            again()


def test_both_branches_count() -> None:
    transaction = Transaction(BUILDER, Sender(None))
    transaction.compare("k", b"v")
    transaction.delete("k")
    transaction.append("k", b"v")
    transaction.otherwise.get("k")
    for add in (transaction.get, transaction.otherwise.get, lambda key: transaction.compare(key, None)):
        with pytest.raises(TooLarge, match="transaction_ops_max"):
            add("k")


def test_its_bytes_are_bounded() -> None:
    transaction = Transaction(OperationBuilder(make_settings(value_bytes_max=16 << 20)), Sender(None))
    transaction.compare("k", b"x" * (8 << 20))
    transaction.otherwise.put("k", b"x" * (7 << 20))
    with pytest.raises(TooLarge, match="bytes"):
        transaction.put("k", b"x" * (1 << 20))


def test_wrong_values_are_refused() -> None:
    wrong: Any = 5
    transaction = Transaction(BUILDER, Sender(None))
    with pytest.raises(WrongType):
        transaction.compare("k", wrong)
    with pytest.raises(InvalidInput):
        transaction.compare_revision("k", -1)
    with pytest.raises(WrongType, match="lease must be"):
        transaction.put("k", b"", lease=wrong)
    with pytest.raises(InvalidInput, match="30 days"):
        transaction.put("k", b"", ttl=0.01)
    lease = HeldLease(5)
    with pytest.raises(InvalidInput, match="not granted"):
        transaction.put("k", b"", lease=lease)
    lease.confirm(1)
    with pytest.raises(LeaseExpired):
        transaction.put("k", b"", lease=lease)
    assert len(transaction) == 0


def test_in_event_loops() -> None:
    async def commit() -> None:
        transaction = AsyncTransaction(BUILDER, Sender([True, [True]]).soon)
        deleted = transaction.delete("k")
        assert await transaction.commit()
        assert deleted.result() is True

    asyncio.run(commit())

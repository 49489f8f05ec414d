"""Chaos traffic records an accurate history, which exposes an incorrect store. The store here is in memory."""

from __future__ import annotations

import io
import threading
from collections import deque
from functools import cached_property
from typing import Any

import pytest

from zcluster.chaos.traffic import Traffic, longest_gap_ns
from zcluster.checker.history import Operation, parse_history
from zcluster.checker.verdict import check_history
from zcluster.client.kv.transaction import TransactionResult
from zcluster.errors import NoQuorum, Timeout, Unknown
from zcluster.machines.kv.operations import Versioned


class MemoryStore:
    """A correct store; subclasses are wrong. `closed` counts what was closed."""

    def __init__(self) -> None:
        self.data: dict[str, bytes] = {}
        self.revisions: dict[str, int] = {}
        self.revision = 0
        self.lock = threading.RLock()
        self.levels: set[str] = set()
        self.closed = 0

    def read(self, key: str) -> bytes | None:
        return self.data.get(key)

    def store(self, key: str, value: bytes | None) -> int:
        with self.lock:
            self.revision += 1
            if value is None:
                del self.data[key], self.revisions[key]
            else:
                self.data[key], self.revisions[key] = value, self.revision
            return self.revision

    def get(self, key: str, *, meta: bool = False, consistency: str = "linearizable", timeout: float = 10) -> Any:
        with self.lock:
            self.levels.add(consistency)
            found = self.read(key)
            return Versioned(found, self.revisions.get(key, 0)) if meta else found

    def put(self, key: str, value: bytes, *, timeout: float = 10) -> int:
        return self.store(key, value)

    def delete(self, key: str, *, timeout: float = 10) -> bool:
        with self.lock:
            return key in self.data and bool(self.store(key, None))

    def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        with self.lock:
            if self.data.get(key) != expected:
                return False
            return bool(self.store(key, new))

    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        with self.lock:
            self.store(key, self.data.get(key, b"") + data)
            return self.data[key]

    def increment(self, key: str, by: int = 1, *, timeout: float = 10) -> int:
        with self.lock:
            self.store(key, b"%d" % (int(self.data.get(key, b"0")) + by))
            return int(self.data[key])

    def transaction(self) -> MemoryTransaction:
        return MemoryTransaction(self)


class MemoryTransaction:
    def __init__(self, store: MemoryStore) -> None:
        self.memory = store
        self.compared: list[tuple[str, bytes | None]] = []
        self.calls: list[tuple[str, tuple[Any, ...]]] = []

    @cached_property
    def otherwise(self) -> MemoryTransaction:
        return MemoryTransaction(self.memory)

    def compare(self, key: str, value: bytes | None) -> None:
        self.compared.append((key, value))

    def put(self, key: str, value: bytes) -> None:
        self.calls.append(("put", (key, value)))

    def get(self, key: str) -> None:
        self.calls.append(("get", (key,)))

    def commit(self, *, timeout: float = 10) -> TransactionResult:
        with self.memory.lock:
            held = all(self.memory.data.get(key) == value for key, value in self.compared)
            return TransactionResult(held, self.apply() if held else self.otherwise.apply())

    def apply(self) -> list[Any]:
        return [getattr(MemoryStore, name)(self.memory, *arguments) for name, arguments in self.calls]


class FakeClient:
    def __init__(self, store: MemoryStore) -> None:
        self.kv = store

    def close(self) -> None:
        self.kv.closed += 1

    def __enter__(self) -> FakeClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def traffic(store: MemoryStore, **options: Any) -> Traffic:
    return Traffic(lambda: FakeClient(store), pace_s=0.0005, **options)  # type: ignore[arg-type,return-value]


@pytest.mark.medium
def test_traffic_records_a_linearizable_history() -> None:
    store, stream = MemoryStore(), io.StringIO()
    with traffic(store, consistency=("linearizable", "lease"), stream=stream) as running:
        running.wait_progress(40)
    found = running.operations()
    assert {operation.kind for operation in found} == {"get", "put", "append", "cas", "delete", "increment", "transact"}
    assert {operation.client for operation in found} == set(range(7))  # the last one reads at the end
    assert any(operation.kind == "cas" and operation.output for operation in found)
    assert store.levels == {"linearizable", "lease"}
    assert running.verdict().result == "linearizable"
    assert check_history(parse_history(stream.getvalue().splitlines())).operations == len(found)
    assert store.closed == 4


class OutdatesCopiesLate(MemoryStore):
    """Answers a cached read from a copy if the caller has read the key in one of its last two operations."""

    def __init__(self) -> None:
        super().__init__()
        self.recent: deque[tuple[Any, Any]] = deque(maxlen=2)
        self.hits = 0

    def get(self, key: str, *, meta: bool = False, consistency: str = "linearizable", timeout: float = 10) -> Any:
        copies = dict(self.recent)
        if consistency == "cached" and (key, meta) in copies:
            self.hits += 1
            result = copies[key, meta]
        else:
            result = super().get(key, meta=meta)
        self.recent.append(((key, meta), result))
        return result

    def store(self, key: str, value: bytes | None) -> int:
        self.recent.append((None, None))
        return super().store(key, value)


@pytest.mark.medium
def test_cached_reads_are_repeated_at_once_and_around_a_write() -> None:
    store = OutdatesCopiesLate()
    with traffic(store, clients=1, callers=1, keys=1000, consistency=("cached",)) as running:
        running.wait_progress(100)
    assert store.hits > 30
    assert running.verdict().result == "not_linearizable"


class LosesTheLast(MemoryStore):
    """Forgets everything when the callers have ended, as far as the last reads (of the test's own thread) can see."""

    def read(self, key: str) -> bytes | None:
        found = super().read(key)
        return None if threading.current_thread() is threading.main_thread() else found


class Stale(MemoryStore):
    """Answers reads from a copy that is behind."""

    def read(self, key: str) -> bytes | None:
        self.copy = getattr(self, "copy", dict(self.data))
        return self.copy.get(key)


class Twice(MemoryStore):
    """Applies an append again, as a retry that is not recognized does."""

    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        super().append(key, data)
        super().append(key, data)
        return data


class AppliesHalf(MemoryStore):
    """A transaction whose first put is lost."""

    def transaction(self) -> MemoryTransaction:
        transaction = MemoryTransaction(self)
        transaction.apply = lambda: [*map(self._half, transaction.calls)]  # type: ignore[method-assign]
        return transaction

    def _half(self, call: tuple[str, tuple[Any, ...]]) -> Any:
        name, arguments = call
        return getattr(self, name)(*arguments) if name == "get" or b"also" in arguments[1] else 0


class RevisionsFall(MemoryStore):
    def put(self, key: str, value: bytes, *, timeout: float = 10) -> int:
        return 1_000_000 - super().put(key, value)


class CountsTwice(MemoryStore):
    def increment(self, key: str, by: int = 1, *, timeout: float = 10) -> int:
        super().increment(key, by)
        return super().increment(key, by) - by


@pytest.mark.parametrize("wrong", [Stale, Twice, AppliesHalf, RevisionsFall, CountsTwice, LosesTheLast])
@pytest.mark.medium
def test_a_wrong_store_is_noticed(wrong: type[MemoryStore]) -> None:
    """With one caller the seed alone decides what happens: among several, a lost write may always be overwritten
    before anybody reads it."""
    with traffic(wrong(), clients=1, callers=1, keys=6) as running:
        running.wait_progress(600)
    assert running.verdict().result == "not_linearizable"


class Lost(MemoryStore):
    """Does what it is told and does not say so."""

    def put(self, key: str, value: bytes, *, timeout: float = 10) -> int:
        super().put(key, value)
        raise Unknown("lost")


@pytest.mark.medium
def test_unknown_outcomes_are_recorded() -> None:
    with traffic(Lost()) as running:
        running.wait_progress(20)
    assert {o.status for o in running.operations() if o.kind == "put"} == {"unknown"}
    assert set(running.errors) == {"Unknown"}
    assert running.verdict().result == "linearizable"


class Broken(MemoryStore):
    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        raise ZeroDivisionError


class Silent(MemoryStore):
    def read(self, key: str) -> bytes | None:
        raise Timeout("nobody there")


def test_unexpected_exception_ends_traffic() -> None:
    running = traffic(Broken()).start()
    with pytest.raises(ZeroDivisionError):
        running.wait_progress(1000)
    with pytest.raises(ZeroDivisionError):
        running.stop()


def test_no_progress_names_waiting_callers() -> None:
    running = traffic(Silent(), clients=1, callers=1, read_share=1.0).start()
    with pytest.raises(Timeout, match=r"callers \[0\] got no 2 answers"):
        running.wait_progress(timeout=0.05)
    running.stop(final_reads=False)


@pytest.mark.medium
def test_prefix_is_absent_from_history() -> None:
    store = MemoryStore()
    store.data["mine"] = b"precious"
    with traffic(store, prefix="zcluster-chaos/r/", keys=5) as running:
        assert running.wait_writes(300, 30)
        assert set(store.data) <= {"mine", *(f"zcluster-chaos/r/k{number}" for number in range(5))}
    assert store.data["mine"] == b"precious"
    assert {key for operation in running.operations() for key in operation.keys} == {
        f"k{number}" for number in range(5)
    }
    assert running.verdict().result == "linearizable"


class Refuses(MemoryStore):
    """Every write ends with the same error."""

    error: Exception = NoQuorum("no")

    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        raise self.error

    def put(self, key: str, value: bytes, *, timeout: float = 10) -> int:
        raise self.error

    def increment(self, key: str, by: int = 1, *, timeout: float = 10) -> int:
        raise self.error

    def delete(self, key: str, *, timeout: float = 10) -> bool:
        raise self.error

    def transaction(self) -> MemoryTransaction:
        raise self.error

    def cas(self, key: str, expected: bytes | None, new: bytes | None, *, timeout: float = 10) -> bool:
        raise self.error


@pytest.mark.parametrize(("error", "status"), [(Unknown("?"), "unknown"), (NoQuorum("no"), "fail")])
def test_errors_are_recorded_as_what_they_mean(error: Exception, status: str) -> None:
    store = Refuses()
    store.error = error
    with traffic(store, read_share=0.0) as running:
        while running.errors.total() < 20:
            running.check()
        assert not running.wait_writes(1, 0.01)
    assert running.writes == 0
    assert {o.status for o in running.operations() if o.kind != "get"} == {status}


def test_waiting_for_writes_raises_a_callers_exception() -> None:
    running = traffic(Broken()).start()
    with pytest.raises(ZeroDivisionError):
        running.wait_writes(1_000_000, 30)
    with pytest.raises(ZeroDivisionError):
        running.stop()


def test_longest_write_gap() -> None:
    writes = [Operation(0, "put", "k", 0, returned, "ok", "v") for returned in (5, 90, 100, 250, 395, 400, 990)]
    others = [Operation(1, "get", "k", 0, 300), Operation(1, "put", "k", 0, None, "unknown", "v")]
    operations = [*writes, *others]
    assert longest_gap_ns(operations, 95, 450) == 150
    assert longest_gap_ns(operations, 95, 900) == 500
    assert longest_gap_ns(operations, 500, 600) == 100

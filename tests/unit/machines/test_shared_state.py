"""Revisions, transactions, leases and the history agree with a model, also across snapshots and restores."""

from __future__ import annotations

import copy
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zcluster.base import wire
from zcluster.machines.host import ClusterMachine
from zcluster.machines.kv.history import ChangeHistory
from zcluster.machines.kv.state import StateLimits

LIMITS = StateLimits(leases_max=3, lease_keys_max=2, transaction_ops_max=5, history_changes=10_000)
SESSION = 1 << 32 | 7


class Refused(Exception):
    """With a code of zcluster.base.wire."""


class Model:
    """What the operations mean, in the plainest way."""

    def __init__(self) -> None:
        self.revision = 0
        self.values: dict[str, tuple[int, bytes]] = {}
        self.ttls: dict[Any, int] = {}
        self.ties: dict[str, Any] = {}  # key -> lease, or the key itself
        self.changes: list[tuple[int, str, bytes | None]] = []

    def run(self, op: list[Any]) -> Any:
        before = copy.deepcopy(self.__dict__)
        try:
            return getattr(self, f"op_{op[0]}")(*op[1:])
        except Refused as refused:
            self.__dict__ = before
            return refused.args[0]

    def set(self, key: str, value: bytes | None, tie: Any = None) -> int:
        self.revision += 1
        self.changes.append((self.revision, key, value))
        if self.ties.pop(key, None) == key:
            del self.ttls[key]
        if tie is not None:
            self.ties[key] = tie
        self.values.pop(key, None)
        if value is not None:
            self.values[key] = self.revision, value
        return self.revision

    def op_10(self, key: str, value: bytes) -> int:
        return self.set(key, value)

    def op_11(self, key: str) -> bytes | None:
        return self.op_18(key)[1]

    def op_12(self, key: str) -> bool:
        return key in self.values and self.set(key, None) > 0

    def op_14(self, key: str, data: bytes) -> bytes:
        tie, ttl = self.ties.get(key), self.ttls.get(key)
        self.set(key, (self.op_11(key) or b"") + data, tie)
        if tie == key:
            self.ttls[key] = ttl  # type: ignore[assignment]
        return self.values[key][1]

    def op_18(self, key: str) -> list[Any]:
        return list(self.values.get(key, (0, None)))

    def op_19(self, blob: bytes) -> list[Any]:
        comparisons, first, second = wire.decode(blob)
        if len(comparisons) + len(first) + len(second) > LIMITS.transaction_ops_max:
            raise Refused(wire.E_LIMIT)
        holds = all(self.op_18(key)[0 if type(operand) is int else 1] == operand for key, operand in comparisons)
        return [holds, [getattr(self, f"op_{op[0]}")(*op[1:]) for op in (first if holds else second)]]

    def op_20(self, lease: int, ttl: int) -> int:
        if lease not in self.ttls and len(self.ttls) >= LIMITS.leases_max:
            raise Refused(wire.E_LIMIT)
        return self.ttls.setdefault(lease, ttl)

    def op_21(self, lease: int) -> bool:
        for key in [key for key, tie in self.ties.items() if tie == lease]:
            self.set(key, None)
        return self.ttls.pop(lease, None) is not None

    def op_22(self, key: str, value: bytes, lease: int) -> int:
        if lease not in self.ttls:
            raise Refused(wire.E_NO_LEASE)
        if sum(tie == lease for other, tie in self.ties.items() if other != key) >= LIMITS.lease_keys_max:
            raise Refused(wire.E_LIMIT)
        return self.set(key, value, lease)

    def op_23(self, key: str, value: bytes, ttl: int) -> int:
        if key not in self.ttls and len(self.ttls) >= LIMITS.leases_max:
            raise Refused(wire.E_LIMIT)
        revision = self.set(key, value, key)
        self.ttls[key] = ttl
        return revision


KEYS = st.sampled_from(["a", "ab", "b"])
VALUES = st.binary(max_size=2)
LEASES = st.integers(1, 4)
TTLS = st.integers(wire.TTL_MS_MIN, 200)
PLAIN = st.one_of(
    st.tuples(st.just(wire.OP_PUT), KEYS, VALUES),
    st.tuples(st.just(wire.OP_GET), KEYS),
    st.tuples(st.just(wire.OP_GET_META), KEYS),
    st.tuples(st.just(wire.OP_DELETE), KEYS),
    st.tuples(st.just(wire.OP_APPEND), KEYS, VALUES),
    st.tuples(st.just(wire.OP_PUT_LEASE), KEYS, VALUES, LEASES),
    st.tuples(st.just(wire.OP_PUT_TTL), KEYS, VALUES, TTLS),
)
COMPARISONS = st.tuples(KEYS, st.one_of(st.none(), VALUES, st.integers(0, 9)))
TRANSACTIONS = st.tuples(st.lists(COMPARISONS, max_size=2), st.lists(PLAIN, max_size=4), st.lists(PLAIN, max_size=2))
OPS = st.one_of(
    PLAIN,
    TRANSACTIONS.map(lambda parts: (wire.OP_TRANSACT, wire.encode(parts))),
    st.tuples(st.just(wire.OP_GRANT), LEASES, TTLS),
    st.tuples(st.just(wire.OP_REVOKE), LEASES),
)


def new_machine(version: int = 3) -> ClusterMachine:
    machine = ClusterMachine(64, 64, 10, LIMITS)
    machine.upgrade(version)
    machine.apply(1, 1, [wire.encode((7, 0, 0, [[wire.OP_REGISTER]]))])
    return machine


def run(machine: ClusterMachine, *ops: Any) -> list[Any]:
    """The results; of errors the codes."""
    index = machine.index + 1
    (body,) = machine.apply(index, index, [wire.encode((SESSION, index, index, ops))])
    results = wire.decode(body)
    assert type(results) is list, results
    return [found[0] if type(found) is list and type(found[-1]) is str else found for found in results]


def restored(machine: ClusterMachine) -> ClusterMachine:
    copied = ClusterMachine(64, 64, 10, LIMITS)
    copied.restore(machine.capture().chunks())
    return copied


def digest_of(machine: ClusterMachine) -> str | None:
    *_, digest = machine.capture().digest()
    return digest


@pytest.mark.medium
@settings(max_examples=300)
@given(st.lists(st.one_of(OPS, st.just("restart")), max_size=40))
def test_store_does_what_the_model_says(steps: list[Any]) -> None:
    machine, other, model = new_machine(), new_machine(), Model()
    for step in steps:
        if step == "restart":
            machine = restored(machine)
            continue
        expected = model.run(list(step))
        assert run(machine, step) == run(other, step) == [expected]
    assert dict(machine.kv.items()) == {key: value for key, (_, value) in model.values.items()}
    assert list(machine.kv.changes.recent(0)) == list(other.kv.changes.recent(0)) == model.changes
    assert {lease: ttl for lease, (ttl, _) in machine.kv.leases.ttls.items()} == model.ttls
    assert machine.kv.changes.last == machine.kv.revision == model.revision
    assert digest_of(machine) == digest_of(other) and machine.state_hash() == other.state_hash()


def test_expiry_takes_only_what_was_not_put_again() -> None:
    machine = new_machine()
    first, second = run(machine, [wire.OP_PUT_TTL, "k", b"1", 100], [wire.OP_PUT_TTL, "k", b"2", 100])
    assert machine.kv.leases.since(1) == [("k", 100, second)]

    def expire(lease: int | str, revision: int) -> Any:
        frame = wire.encode((1, 0, 0, [[wire.OP_EXPIRE, lease, revision]]))
        return wire.decode(machine.apply(machine.index + 1, 9, [frame])[0])

    assert expire("k", first) == [False] and run(machine, [wire.OP_GET, "k"]) == [b"2"]
    assert expire("k", second) == [True] and run(machine, [wire.OP_GET, "k"]) == [None]
    run(machine, [wire.OP_GRANT, 5, 100], [wire.OP_PUT_LEASE, "a", b"", 5], [wire.OP_PUT_LEASE, "b", b"", 5])
    assert expire(5, 0) == [True] and expire(5, 0) == [False] and not dict(machine.kv.items())


def test_values_older_than_revisions_have_the_same_one_everywhere() -> None:
    """Checkpoints of that time say nothing of it, the log does."""
    machine = new_machine(version=2)
    run(machine, [wire.OP_PUT, "a", b"1"], [wire.OP_PUT, "b", b"2"])
    fresh = restored(machine)
    for replica in (machine, fresh):
        assert run(replica, [wire.OP_GET_META, "a"]) == [wire.E_BAD_REQUEST]
        replica.upgrade(3)
        run(replica, [wire.OP_PUT, "c", b"3"])
        found = run(replica, *([wire.OP_GET_META, key] for key in "abc"))
        assert found == [[2, b"1"], [2, b"2"], [3, b"3"]]
    assert digest_of(machine) == digest_of(fresh) == digest_of(restored(machine))


@pytest.mark.parametrize(
    "blob",
    [b"", b"\xc1", wire.encode(5), wire.encode([[], []]), wire.encode([[["a"]], [], []]), wire.encode([[], 1, []])],
)
def test_nonsense_is_no_transaction(blob: bytes) -> None:
    machine = new_machine()
    assert run(machine, [wire.OP_TRANSACT, blob]) == [wire.E_BAD_ARGUMENTS]
    nested = wire.encode([[], [[wire.OP_PUT, "a", b""], [wire.OP_TRANSACT, blob]], []])
    assert run(machine, [wire.OP_TRANSACT, nested], [wire.OP_GET, "a"]) == [wire.E_BAD_REQUEST, None]


# -- the history ------------------------------------------------------------------------------------------------------
def filled(changes: int, *, changes_max: int = 5_000, value: bytes = b"revision" + b"v") -> ChangeHistory:
    history = ChangeHistory(100, changes_max)
    for number in range(changes):
        history.latest += (f"{number % 10}/{number}", value)
        history.settle()
    return history


@pytest.mark.medium
def test_history_is_bounded_by_number_and_by_size() -> None:
    assert filled(5_000).first == 100
    many = filled(20_000)
    assert many.last == 20_100 and 4_000 <= many.last - many.first <= 6_000
    assert next(many.recent(many.first))[:2] == (many.first + 1, f"{(many.first - 100) % 10}/{many.first - 100}")
    large = filled(100, value=bytes(1 << 20))
    assert 30 <= large.last - large.first <= 34


def test_reading_on_finds_every_change_once() -> None:
    history = filled(4_000)
    for since in (100, 101, 1_099, 1_100, 4_099, 4_100):
        assert [revision for revision, _, _ in history.recent(since)] == list(range(since + 1, 4_101))

"""Archives of random commands, beside an oracle: plain dictionaries that share no code with the store."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

from tests.unit.admin.archive.recorder import Recorder
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES

KEYS = [f"{folder}{name}" for folder in ("users/", "users/x/", "user", "other/") for name in ("a", "b", "\x1b[2J\né")]
VALUES = [b"", b"7", b"text"]
LEASE = 77


class Refused(Exception):
    pass


class Oracle:
    """`ties` has a key's ttl in milliseconds, or "lease". `changes` has (operation, key) of the present entry."""

    def __init__(self) -> None:
        self.values, self.ties, self.changes = {}, {}, []

    def put(self, key, value, tie=None):
        self.values[key] = value
        self.ties[key] = tie
        self.changes.append(("put", key))

    def remove(self, keys, operation="delete"):
        for key in keys:
            del self.values[key], self.ties[key]
            self.changes.append((operation, key))

    def apply(self, op):
        match op:
            case [wire.OP_PUT, key, value]:
                self.put(key, value)
            case [wire.OP_PUT_TTL, key, value, ttl_ms]:
                self.put(key, value, ttl_ms)
            case [wire.OP_PUT_LEASE, key, value, _]:
                self.put(key, value, "lease")
            case [wire.OP_DELETE, key]:
                self.remove({key} & self.values.keys())
            case [wire.OP_DELETE_PREFIX, prefix]:
                self.remove([key for key in self.values if key.startswith(prefix)])
            case [wire.OP_APPEND, key, data]:
                self.put(key, self.values.get(key, b"") + data, self.ties.get(key))
            case [wire.OP_INCREMENT, key, by]:
                if not self.values.get(key, b"0").isdigit() or len(self.values.get(key, b"")) > 18:
                    raise Refused
                self.put(key, b"%d" % (int(self.values.get(key, b"0")) + by), self.ties.get(key))
            case [wire.OP_CAS, key, expected, new] if self.values.get(key) == expected:
                self.apply([wire.OP_DELETE, key] if new is None else [wire.OP_PUT, key, new])
            case [wire.OP_TRANSACT, blob]:
                ((key, expected),), first, second = wire.decode(blob)
                before = dict(self.values), dict(self.ties), list(self.changes)
                try:
                    for step in first if self.values.get(key) == expected else second:
                        self.apply(step)
                except Refused:
                    self.values, self.ties, self.changes = before


class Generated(Recorder):
    """`changes` has each expected (index, time, operation, key), and `states` the values and ties after an entry."""

    def __init__(self, root: Path, seed: int) -> None:
        super().__init__(root)
        self.rng, self.oracle = random.Random(seed), Oracle()
        self.changes, self.states = [], {}
        self._frame_id, self._last_frame = 1000, None
        self._entry([self._frame([[wire.OP_GRANT, LEASE, 60_000]])])

    def generate(self, entries: int) -> None:
        for _ in range(entries):
            self.now_ms += self.rng.choice([0, 10])
            self._entry([self._random_frame() for _ in range(self.rng.randint(1, 3))])
            if self.rng.random() < 0.2:
                self.log()
        if self.unsent:
            self.log()

    def commands(self, *ops: list[Any]) -> None:
        self.now_ms += 10
        self._entry([self._frame(list(ops))])
        self.log()

    def _entry(self, frames: list[bytes]) -> None:
        self._add(KIND_FRAMES, wire.encode_payload(wire.GROUP_FRAMES, self.now_ms, frames))
        index = self.applied.index
        self.changes += [(index, self.now_ms, *change) for change in self.oracle.changes]
        self.oracle.changes = []
        self.states[index] = dict(self.oracle.values), dict(self.oracle.ties)

    def _frame(self, ops: list[Any]) -> bytes:
        for op in ops:
            try:
                self.oracle.apply(op)
            except Refused:
                continue
        self._frame_id += 1
        self._last_frame = wire.encode([self._session, self._frame_id, self._frame_id, ops])
        return self._last_frame

    def _random_frame(self) -> bytes:
        kind, oracle = self.rng.random(), self.oracle
        leased = [key for key, tie in oracle.ties.items() if tie == "lease"]
        if kind < 0.1:  # a retry
            return self._last_frame
        if kind < 0.15:
            oracle.remove(leased)
            return self._frame([[wire.OP_REVOKE, LEASE], [wire.OP_GRANT, LEASE, 60_000]])
        if kind < 0.25:  # the expiry of a key that may have been put again since, or a late one with a stale serial
            key = self.rng.choice(KEYS)
            if self.applied.index in self.states and not oracle.changes and type(oracle.ties.get(key)) is int:
                oracle.remove([key], "expire")
                return wire.leader_frame([[wire.OP_EXPIRE, key, self.machine.kv.leases.ttls[key][1]]])
            return wire.leader_frame([[wire.OP_EXPIRE, key, 10**9]])
        return self._frame([self._random_op() for _ in range(self.rng.randint(1, 3))])

    def _random_op(self, *, is_step: bool = False) -> list[Any]:
        choose = self.rng.choice
        key, value, maybe = choose(KEYS), choose(VALUES), choose([None, *VALUES])
        ops = [
            [wire.OP_PUT, key, value],
            [wire.OP_PUT_TTL, key, value, choose([3_600_000, 7_200_000])],
            [wire.OP_PUT_LEASE, key, value, LEASE],
            [wire.OP_DELETE, key],
            [wire.OP_APPEND, key, b"x"],
            [wire.OP_INCREMENT, key, 2],
        ]
        if self.rng.random() < 0.04:
            return [wire.OP_DELETE_PREFIX, choose(["users/", "user", "other/a"])]
        if not is_step:
            branches = [[self._random_op(is_step=True) for _ in range(3)] for _ in range(2)]
            ops.append([wire.OP_TRANSACT, wire.encode([[[key, maybe]], *branches])])
            ops.append([wire.OP_CAS, key, maybe, choose([None, value])])
        return choose(ops)

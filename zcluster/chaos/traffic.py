"""Recorded traffic: client threads that work on a few keys of a cluster while faults are injected.

    with Traffic(cluster.connect) as traffic:
        cluster.wait_leader().kill()
        traffic.wait_progress()
    assert traffic.verdict().result == "linearizable"

Each caller has one operation in flight, drawn from a seed: a read (with or without the revision), put, append, cas or
delete of one key, or a transaction on two keys. The last key holds a number, which is read, incremented and deleted.
Every written value is unique within a run, so a response identifies the write that it saw. At the end every key is read
once more, so that the loss of the last acknowledged writes is detected too.

The keys change too often for a copy to outlast a caller's pause. So a cached read is followed at once by more
operations on its key (`CACHED_SEQUELS`), and the caller makes up for their pauses afterwards.

Threads: a `Traffic` is used from one thread, and starts one thread per caller. Recording is in
`zcluster.checker.history` and checking in `zcluster.checker.verdict`; this module injects no faults.
"""

import random
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from types import TracebackType
from typing import Final, TextIO

from zcluster.api import Client
from zcluster.checker.history import Operation, RecordedStore, Recorder
from zcluster.checker.verdict import Verdict, check_record
from zcluster.client.requests import Strong
from zcluster.errors import Error, NotSupported, Timeout

INCREMENT_MAX: Final = 1 << 30
JOIN_S: Final = 10.0
"""Time for a caller to finish, in addition to its operation's own time limit."""
SHARES: Final = {"get": 40, "put": 25, "append": 12, "cas": 12, "transact": 6, "delete": 5}
CACHED_SEQUELS: Final = (("get", "get"), ("get", "put", "get", "get"))
"""The operations that may follow a cached read: reads for its copy to answer, and a put that must end the copy."""


class Traffic:
    """Callers that use the store from the start of a `with` block to its end.

    Args:
        connect: a function that creates a client, such as `cluster.connect`; or several, which are used in turn.
        clients: the number of clients, each with its own connection and session.
        callers: the number of threads per client, which share its frames.
        keys: the number of keys, shared by all callers. They must not exist at the start; `prefix` separates them from
            the cluster's other keys. The history names them without the prefix.
        seed: the seed of all callers' choices.
        consistency: the read consistencies to draw from for each read: "linearizable", "lease", "cached".
        read_share: the fraction of operations that are reads; None: as in SHARES.
        pace_s: the mean time between a caller's operations; slow responses lengthen it.
        timeout_s: the time limit of each operation.
        stream: receives the history as it happens, one JSON line per operation.
    """

    def __init__(
        self,
        connect: Callable[[], Client] | Sequence[Callable[[], Client]],
        *,
        clients: int = 3,
        callers: int = 2,
        keys: int = 3,
        prefix: str = "",
        seed: int = 0,
        consistency: Sequence[Strong] = ("linearizable",),
        read_share: float | None = None,
        pace_s: float = 0.005,
        timeout_s: float = 10.0,
        stream: TextIO | None = None,
    ) -> None:
        connects = [connect] if callable(connect) else list(connect)
        self.recorder = Recorder(stream)
        self.errors: Counter[str] = Counter()
        """The number of errors that callers received, by class name. Each is also in the history."""
        self.keys = [f"k{number}" for number in range(keys)]
        self._prefix = prefix
        self._last_connect = connects[0]
        self._clients = [connects[number % len(connects)]() for number in range(clients)]
        self._pace_s = pace_s
        self._timeout_s = timeout_s
        self._consistency = tuple(consistency)
        self._shares = _shares(read_share)
        self._stop = threading.Event()
        self._changed = threading.Condition()
        self._failure: BaseException | None = None
        self._answered = [0] * (clients * callers)
        self._written = [0] * (clients * callers)
        self._threads = [
            threading.Thread(target=self._run, args=(number, seed), name=f"caller {number}", daemon=True)
            for number in range(clients * callers)
        ]

    # -- from the outside ---------------------------------------------------------------------------------------------
    def start(self) -> Traffic:
        for thread in self._threads:
            thread.start()
        return self

    def wait_progress(self, answers: int = 2, timeout: float = 30.0, *, callers: Sequence[int] | None = None) -> float:
        """Wait until each caller (or each one numbered in `callers`) has received `answers` more successful responses.

        Returns:
            The seconds that it took.

        Raises:
            Timeout: A caller has too few responses after `timeout` seconds.
            Exception: The exception that ended a caller.
        """
        chosen = range(len(self._threads)) if callers is None else callers
        began = time.monotonic()
        with self._changed:
            goals = {number: self._answered[number] + answers for number in chosen}
            while late := [number for number, goal in goals.items() if self._answered[number] < goal]:
                self.check()
                left_s = began + timeout - time.monotonic()
                if left_s <= 0:
                    raise Timeout(f"callers {late} got no {answers} answers within {timeout:g} s; {dict(self.errors)}")
                self._changed.wait(left_s)
        self.check()
        return time.monotonic() - began

    def wait_writes(self, more: int, timeout: float) -> bool:
        """Wait until this many more writes are acknowledged.

        Returns:
            Whether that happened in time.

        Raises:
            Exception: The exception that ended a caller.
        """
        with self._changed:
            goal = self.writes + more
            done = self._changed.wait_for(lambda: self._failure is not None or self.writes >= goal, timeout)
        self.check()
        return done

    @property
    def writes(self) -> int:
        """The number of writes acknowledged so far."""
        return sum(self._written)

    def stop(self, *, final_reads: bool = True, abandon: bool = False, timeout: float = 30.0) -> None:
        """Stop the callers, read every key once more, and close the history. Idempotent.

        Args:
            final_reads: pass False if the cluster may be unable to respond.
            timeout: the time limit of each final read.
            abandon: the cluster is gone: do not wait for operations in flight, and skip the final reads.

        Raises:
            Exception: The exception that ended a caller or a final read.
        """
        if self._stop.is_set():
            return
        self._stop.set()
        try:
            if abandon:
                for client in self._clients:
                    client.close()
            self._join()
            self.check()
            if final_reads and not abandon:
                with self._last_connect() as client:
                    store = RecordedStore(client.kv, self.recorder, len(self._threads), self._prefix)
                    for key in self.keys:
                        store.get(key, timeout=timeout)
        finally:
            for client in self._clients:
                client.close()
            self.recorder.close()

    def verdict(self, timeout_s: float = 60.0) -> Verdict:
        """Check the history so far, and return the verdict."""
        return check_record(self.operations(), timeout_s)

    def operations(self) -> list[Operation]:
        return self.recorder.operations()

    def __enter__(self) -> Traffic:
        return self.start()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop(final_reads=error is None)

    def _join(self) -> None:
        give_up = time.monotonic() + self._timeout_s + JOIN_S
        for thread in self._threads:
            if thread.ident is not None:
                thread.join(max(0.0, give_up - time.monotonic()))
        hung = [thread.name for thread in self._threads if thread.is_alive()]
        if hung:
            raise Timeout(f"{', '.join(hung)} did not finish within {JOIN_S:g} s after an operation's time limit")

    def check(self) -> None:
        """Raise the exception that ended a caller, if any; such an exception is a bug."""
        if self._failure is not None:
            raise self._failure

    # -- one caller, in its thread ------------------------------------------------------------------------------------
    def _run(self, number: int, seed: int) -> None:
        draw = random.Random(f"{seed}/{number}")
        callers = len(self._threads) // len(self._clients)
        try:
            store = RecordedStore(self._clients[number // callers].kv, self.recorder, number, self._prefix)
            caller = _Caller(store, number, self.keys, draw, self._consistency, self._shares, self._timeout_s)
            pause_s = draw.random() * self._pace_s
            while not self._stop.wait(pause_s):
                began = time.monotonic()
                operations = 1
                self._act(number, caller)
                while caller.sequel and not self._stop.is_set():
                    operations += 1
                    self._act(number, caller)
                pause_s = max(0.0, draw.expovariate(1.0) * operations * self._pace_s - (time.monotonic() - began))
        except BaseException as failure:
            with self._changed:
                self._failure = failure
                self._changed.notify_all()

    def _act(self, number: int, caller: _Caller) -> None:
        try:
            wrote = caller.act()
        except Error as error:
            self._note(number, error)
        else:
            self._note(number, None, wrote=wrote)

    def _note(self, number: int, error: Error | None, *, wrote: bool = False) -> None:
        with self._changed:
            if error is None:
                self._answered[number] += 1
                self._written[number] += wrote
            else:
                self.errors[type(error).__name__] += 1
            self._changed.notify_all()


class _Caller:
    """One caller: draws operations and runs them one at a time.

    Attributes:
        sequel: The kind and key of each operation that is still to follow a cached read.
    """

    def __init__(
        self,
        store: RecordedStore,
        number: int,
        keys: Sequence[str],
        draw: random.Random,
        consistency: Sequence[Strong],
        shares: dict[str, float],
        timeout_s: float,
    ) -> None:
        self.sequel: deque[tuple[str, str]] = deque()
        self._store = store
        self._number = number
        self._keys = keys
        self._number_key = keys[-1] if len(keys) > 1 else None
        self._draw = draw
        self._consistency = consistency
        self._kinds = list(shares)
        self._weights = list(shares.values())
        self._timeout_s = timeout_s
        self._serial = 0
        self._seen: dict[str, bytes | None] = {}
        self._knows_revisions = True
        self._with_revision = False  # the same for a whole sequel, since each form of a get has its own copy

    def act(self) -> bool:
        """Run the sequel's next operation or a random one, and return whether it was a write.

        Raises:
            Error: The operation failed, or its outcome is unknown.
        """
        timeout = self._timeout_s
        kind, key, consistency = self._next_operation()
        if key == self._number_key and kind not in ("get", "delete"):
            return self._count(key)
        if kind == "get":
            self._seen[key] = self._read(key, consistency)
            return False
        self._serial += 1
        value = b"%d.%d;" % (self._number, self._serial)
        if kind == "put":
            self._store.put(key, value, timeout=timeout)
            self._seen[key] = value
        elif kind == "append":
            self._seen[key] = self._store.append(key, value, timeout=timeout)
        elif kind == "transact":
            return self._transact(key, value)
        elif kind == "delete":
            self._store.delete(key, timeout=timeout)
            self._seen[key] = None
        elif self._store.cas(key, self._seen.get(key), value, timeout=timeout):
            self._seen[key] = value
        return True

    def _next_operation(self) -> tuple[str, str, Strong]:
        """Return the kind and key of the next operation, and the consistency that it has if it is a read."""
        if self.sequel:
            kind, key = self.sequel.popleft()
            return kind, key, "cached"
        draw = self._draw
        key = draw.choice(self._keys)
        kind = draw.choices(self._kinds, self._weights)[0]
        consistency = draw.choice(self._consistency)
        self._with_revision = draw.random() < 0.5
        if kind == "get" and consistency == "cached":
            self.sequel.extend((following, key) for following in draw.choice(CACHED_SEQUELS))
        return kind, key, consistency

    # Until a cluster has raised its version, it refuses the operations of later cluster versions.
    def _read(self, key: str, consistency: Strong) -> bytes | None:
        if self._with_revision and self._knows_revisions:
            try:
                return self._store.get_versioned(key, consistency=consistency, timeout=self._timeout_s).value
            except NotSupported:
                self._knows_revisions = False
        return self._store.get(key, consistency=consistency, timeout=self._timeout_s)

    def _transact(self, key: str, value: bytes) -> bool:
        """If the key still has the value last seen, read a second key and then put both. Return whether it did."""
        other = self._draw.choice(self._keys[:-1] or self._keys)
        then = [("get", other), ("put", key, value), ("put", other, value + b"also;")]
        try:
            done = self._store.transact([(key, self._seen.get(key))], then, [("get", key)], timeout=self._timeout_s)
        except NotSupported:
            return False
        if done:
            self._seen |= {key: value, other: value + b"also;"}
        return done

    def _count(self, key: str) -> bool:
        """Increment the key by a random amount. Return False if the cluster does not support increments yet."""
        try:
            self._store.increment(key, self._draw.randrange(INCREMENT_MAX), timeout=self._timeout_s)
        except NotSupported:
            return False
        return True


def _shares(read_share: float | None) -> dict[str, float]:
    """Return the weight of each kind of operation, with the writes scaled to leave `read_share` for reads."""
    if read_share is None:
        return dict(SHARES)
    writes = sum(share for kind, share in SHARES.items() if kind != "get")
    left = 1.0 - read_share
    return {kind: read_share if kind == "get" else left * share / writes for kind, share in SHARES.items()}


def longest_gap_ns(operations: Iterable[Operation], begin: int, end: int) -> int:
    """Return the longest time without an acknowledged write between two moments (monotonic ns)."""
    answered = [o.returned for o in operations if o.kind != "get" and o.status == "ok" and o.returned is not None]
    moments = sorted([begin, *(moment for moment in answered if begin < moment < end), end])
    return max(after - before for before, after in pairwise(moments))

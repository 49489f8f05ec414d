"""A store in memory that keeps what `kv` promises: revisions, leases, transactions, watches. For many threads."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from types import SimpleNamespace
from typing import Any, NamedTuple

from zcluster.errors import Compacted, LeaseExpired, Timeout

GIVE_UP_S = 30.0


class Versioned(NamedTuple):
    value: bytes | None
    revision: int


class Changed(NamedTuple):
    key: str
    value: bytes | None
    revision: int


class Done(NamedTuple):
    succeeded: bool
    results: list[Any]

    def __bool__(self) -> bool:
        return self.succeeded


class Store:
    """What the clients share. `requests` counts calls and listed keys, `wakes` the changes that watches were told,
    apart from those of a holder's guard."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.data: dict[str, Versioned] = {}
        self.leases: dict[int, set[str]] = {}
        self.lease_of: dict[str, int] = {}
        self.history: list[Changed] = []
        self.forgotten = 0
        self.requests = 0
        self.wakes = 0
        self.ids = itertools.count(1)

    def set(self, key: str, value: bytes | None, lease: int | None = None) -> int:
        if lease is not None and lease not in self.leases:
            raise LeaseExpired("no such lease")
        self.leases.get(self.lease_of.pop(key, 0), set()).discard(key)
        revision = len(self.history) + 1
        self.history.append(Changed(key, value, revision))
        if value is None:
            self.data.pop(key, None)
        else:
            self.data[key] = Versioned(value, revision)
            if lease is not None:
                self.leases[lease].add(key)
                self.lease_of[key] = lease
        self.changed.notify_all()
        return revision

    def end(self, lease: int) -> bool:
        with self.changed:
            keys = self.leases.pop(lease, None)
            for key in sorted(keys or ()):
                self.set(key, None)
            return keys is not None

    def wait_for(self, happened: Callable[[], object]) -> None:
        with self.changed:
            assert self.changed.wait_for(happened, GIVE_UP_S)

    def forget(self) -> None:
        """What has happened so far can no longer be watched."""
        with self.changed:
            self.forgotten = len(self.history)
            self.changed.notify_all()


class Lease:
    def __init__(self, store: Store, ttl: float) -> None:
        self.store = store
        self.id = next(store.ids)
        self.ttl = ttl
        self.alive = True
        self.valid_until = float("inf")
        self.callbacks: list[Callable[[], object]] = []

    def grant(self) -> Lease:
        self.store.leases[self.id] = set()
        return self

    def revoke(self, *, timeout: float = 10) -> bool:
        self.alive = False
        return self.store.end(self.id)

    def on_lost(self, callback: Callable[[], object]) -> None:
        self.callbacks.append(callback)

    def expire(self) -> None:
        """As if its holder had not run for too long."""
        self.store.end(self.id)
        self.alive = False
        for callback in self.callbacks:
            callback()


class Watch:
    def __init__(self, store: Store, prefix: str, since: int) -> None:
        self.store, self.prefix, self.since, self.closed = store, prefix, since, False

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        with self.store.changed:
            self.closed = True
            self.store.changed.notify_all()

    def _next(self) -> Changed | None:
        if self.since < self.store.forgotten:
            raise Compacted(self.store.forgotten)
        for change in self.store.history[self.since :]:
            self.since = change.revision
            if change.key.startswith(self.prefix):
                return change
        return None

    def next(self, timeout: float) -> Changed:
        end = time.monotonic() + timeout
        with self.store.changed:
            while (change := self._next()) is None:
                if not self.store.changed.wait(end - time.monotonic()):
                    raise Timeout("no change")
            self.store.wakes += threading.current_thread().name != "zcluster-locks"
            return change

    def __iter__(self) -> Iterator[Changed]:
        while True:
            with self.store.changed:
                while not self.closed and (change := self._next()) is None:
                    assert self.store.changed.wait(GIVE_UP_S), f"nothing happens to {self.prefix}"
                if self.closed:
                    return
                self.store.wakes += 1
                self.store.changed.notify_all()
            yield change


class Operations:
    """A pipeline, or one branch of a transaction."""

    def __init__(self, kv: KV) -> None:
        self.kv = kv
        self.calls: list[Callable[[], Any]] = []

    def __getattr__(self, name: str) -> Callable[..., None]:
        method = getattr(self.kv, name)
        return lambda *arguments, **options: self.calls.append(lambda: method(*arguments, **options))

    def __len__(self) -> int:
        return len(self.calls)

    def lease(self, ttl: float) -> Lease:
        lease = Lease(self.kv.store, ttl)
        self.kv.held.append(lease)
        self.calls.append(lease.grant)
        return lease

    def revoke(self, lease: Lease) -> None:
        self.calls.append(lambda: Lease.revoke(getattr(lease, "inner", lease)))

    def execute(self, _: float = 10) -> list[Any]:
        with self.kv.store.changed:
            calls, self.calls = self.calls, []
            return [call() for call in calls]

    def __enter__(self) -> Operations:
        return self

    def __exit__(self, *_: object) -> None:
        self.execute()


class Transaction(Operations):
    def __init__(self, kv: KV) -> None:
        super().__init__(kv)
        self.otherwise = Operations(kv)
        self.holds: list[Callable[[], bool]] = []

    def compare(self, key: str, value: bytes | None) -> None:
        self.holds.append(lambda: self.kv.get(key) == value)

    def compare_revision(self, key: str, revision: int) -> None:
        self.holds.append(lambda: self.kv.get(key, meta=True).revision == revision)

    def commit(self, _: float = 10) -> Done:
        with self.kv.store.changed:
            succeeded = all(holds() for holds in self.holds)
            return Done(succeeded, (self if succeeded else self.otherwise).execute())


class KV:
    """One client's."""

    backend = SimpleNamespace(queued_waiters_max=None)

    def __init__(self, store: Store) -> None:
        self.store = store
        self.held: list[Lease] = []
        self.watches: list[Watch] = []

    def lease(self, ttl: float, **_: object) -> Lease:
        with self.store.changed:
            self.held.append(Lease(self.store, ttl))
            return self.held[-1].grant()

    def put(self, key: str, value: bytes, *, lease: Lease | None = None, **_: object) -> int:
        with self.store.changed:
            self.store.requests += 1
            return self.store.set(key, value, None if lease is None else lease.id)

    def get(self, key: str, *, meta: bool = False, **_: object) -> Any:
        with self.store.changed:
            self.store.requests += 1
            found = self.store.data.get(key, Versioned(None, 0))
            return found if meta else found.value

    def delete(self, key: str) -> bool:
        with self.store.changed:
            self.store.requests += 1
            existed = key in self.store.data
            if existed:
                self.store.set(key, None)
            return existed

    def list(
        self, prefix: str = "", after: str | None = None, limit: int | None = None, **_: object
    ) -> dict[str, bytes]:
        with self.store.changed:
            keys = sorted(key for key in self.store.data if key.startswith(prefix) and key > (after or ""))[:limit]
            self.store.requests += 1 + len(keys)
            return {key: self.store.data[key].value or b"" for key in keys}

    def count(self, prefix: str = "") -> int:
        return len(self.list(prefix))

    def delete_prefix(self, prefix: str) -> int:
        with self.store.changed:
            return sum(self.delete(key) for key in self.list(prefix))

    def revision(self, **_: object) -> int:
        return len(self.store.history)

    def watch(self, prefix: str = "", since: int | None = None) -> Watch:
        self.watches.append(Watch(self.store, prefix, self.revision() if since is None else since))
        return self.watches[-1]

    def pipeline(self) -> Operations:
        return Operations(self)

    def transaction(self) -> Transaction:
        return Transaction(self)


class Client:
    def __init__(self, store: Store) -> None:
        self.kv = KV(store)


class Awaited:
    """Something whose methods are awaited, but for those that only prepare a call."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.inner, name)
        if name == "backend":
            return attribute
        if name in ("pipeline", "transaction"):
            return lambda: Awaited(attribute())
        if isinstance(self.inner, Operations):
            if name == "lease":
                return lambda ttl: Awaited(attribute(ttl))
            return self._awaited(attribute) if name in ("commit", "execute") else attribute
        return self._awaited(attribute) if name == "revoke" or isinstance(self.inner, KV) else attribute

    def __len__(self) -> int:
        return len(self.inner)

    def _awaited(self, call: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
        async def wait(*arguments: Any, **options: Any) -> Any:
            result = call(*arguments, **options)
            await asyncio.sleep(0)
            return result

        return wait

    def watch(self, prefix: str, since: int) -> AwaitedWatch:
        return AwaitedWatch(self.inner.watch(prefix, since))


class AwaitedWatch:
    def __init__(self, inner: Watch) -> None:
        self.inner = inner

    async def __aenter__(self) -> AwaitedWatch:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.inner.close()

    async def next(self, timeout: float) -> Changed:
        return await asyncio.to_thread(self.inner.next, timeout)


class AsyncClient:
    def __init__(self, store: Store) -> None:
        self.kv = Awaited(KV(store))

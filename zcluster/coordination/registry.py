"""The open registrations of this process, and the threads that look after them.

The registry keeps each instance and its store alive, whatever the program keeps. It holds the client only weakly:
once neither the program nor a `Registration` refers to it, nothing can close its instances, and a repeat ends them.

A client has one thread, while it has an instance with a claim or without a lease. The thread polls: a watch would
count against `watchers_max`, and on some adapters it blocks all of gevent's greenlets.
"""

from __future__ import annotations

import threading
import weakref
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from zcluster.coordination.instances import Instance, read_keys
from zcluster.errors import Closed, Error
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.client.interface import StoreClient

ROUND_S: Final = 1.0
ROUND_S_PER_INSTANCE: Final = 0.001
"""The thread reads the keys once in ROUND_S plus this much for each instance, and when a lease is lost."""

_mutex = threading.RLock()
_by_name: dict[tuple[str, ...], list[Record]] = {}  # by the store's address and `Instance.identity`, the oldest first
_entering: weakref.WeakValueDictionary[tuple[str, ...], threading.RLock] = weakref.WeakValueDictionary()
_followers: dict[int, _Follower] = {}  # by the id of the client's `kv`


def _reset_after_fork() -> None:
    global _mutex, _by_name, _entering, _followers
    _mutex = threading.RLock()
    _by_name = {}
    _entering = weakref.WeakValueDictionary()
    _followers = {}


liveness.after_fork(_reset_after_fork)


class Record:
    """An instance, from its entry into the store until it is closed."""

    def __init__(self, instance: Instance, client: StoreClient) -> None:
        self.instance = instance
        self._client = weakref.ref(client)
        self._name = (client.systems.store.address, *instance.identity)
        self._spec = client.systems.store.spec
        self._forks = liveness.forks
        self._lease: Any = None
        with _mutex:
            entering = _entering.setdefault(self._name, threading.RLock())
        with entering:  # the records of a name must be in the order of their entries
            instance.enter()
            client.call_at_close(self.close)
            with _mutex:
                _by_name.setdefault(self._name, []).append(self)
        self.follow()
        try:
            self._close_unwanted()
        except BaseException:  # of a signal handler; the program gets no handle with which to close this one
            self._end()
            raise

    def follow(self) -> None:
        """Give the instance to its client's thread if it needs that now, and again when it loses its lease."""
        instance = self.instance
        if instance.has_claim or instance.is_waiting:
            _follow(self)
        if self._lease is not instance.lease:
            self._lease = instance.lease
            instance.lease.on_lost(partial(_follow, self, at_once=True))

    @property
    def is_stranded(self) -> bool:
        """Whether the cluster has been removed, and no client is left that could close the instance."""
        return self._client() is None and self._spec is not None and not self._spec.path.exists()

    def close(self) -> None:
        """End the instance, and forget it. Idempotent. In a forked child this does nothing."""
        if self._forks != liveness.forks:
            return
        try:
            self._close_unwanted()
        finally:
            self._end()

    def _end(self) -> None:
        with _mutex:
            records = _by_name.get(self._name, [])
            if self not in records:
                return
            records.remove(self)
            if not records:
                del _by_name[self._name]
        try:
            self.instance.end()
        finally:
            _unfollow(self)
            client = self._client()
            if client is not None:
                client.cancel_at_close(self.close)

    def _close_unwanted(self) -> None:
        """End the earlier instances of this name that must not come back.

        The address has moved, or their own client has registered the name again, or that client was dropped.
        Without a name, nothing is replaced, so an instance stays for as long as its client could close it.
        """
        with _mutex:
            records = list(_by_name.get(self._name, ()))
        if not records:
            return
        newest = records.pop()
        later_clients = {newest._client()}
        with ExitStack() as endings:  # it ends all of them, even if a signal handler raises during one
            for record in reversed(records):
                client = record._client()
                is_replaced = record.instance.is_named and client in later_clients
                if is_replaced or client is None or record.instance.address != newest.instance.address:
                    endings.callback(record._end)
                later_clients.add(client)


class _Follower:
    """The thread of one client. It ends when it has no instance left."""

    def __init__(self, kv: Any) -> None:
        self._kv = kv
        self.records: set[Record] = set()
        self.wakeup = threading.Event()

    def run(self) -> None:
        while True:
            self.wakeup.wait(ROUND_S + ROUND_S_PER_INSTANCE * len(self.records))
            self.wakeup.clear()
            with _mutex:
                records = list(self.records)
                if not records:
                    del _followers[id(self._kv)]
                    return
            try:
                self._mend(records)
            except Closed:
                for record in records:
                    record.close()
            except Error:  # an outage: the next round tries again
                for record in records:
                    if record.is_stranded:
                        record.close()

    def _mend(self, records: list[Record]) -> None:
        keys: list[str] = []
        for record in records:
            keys += record.instance.keys
        stored = read_keys(self._kv, keys)
        for record in records:
            instance = record.instance
            if not instance.is_ended:
                with suppress(Error):
                    instance.mend(stored)
            if instance.is_ended:
                record.close()
            if instance.is_ended or not (instance.has_claim or instance.is_waiting):
                _unfollow(record)
            record.follow()


def _follow(record: Record, *, at_once: bool = False) -> None:
    kv = record.instance.kv
    with _mutex:
        if record.instance.is_ended:
            return
        follower = _followers.get(id(kv))
        if follower is None:
            follower = _Follower(kv)
            threading.Thread(target=follower.run, name="zcluster-register", daemon=True).start()
            _followers[id(kv)] = follower
        follower.records.add(record)
        if at_once:
            follower.wakeup.set()


def _unfollow(record: Record) -> None:
    with _mutex:
        follower = _followers.get(id(record.instance.kv))
        if follower is not None:
            follower.records.discard(record)
            if not follower.records:
                follower.wakeup.set()

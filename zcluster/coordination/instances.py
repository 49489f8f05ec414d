"""One instance of a service in the store, and the rules by which it loses its name and gets it back.

    zcluster/service/SERVICE/NAME             the entry: an address
    zcluster/service-claim/DIGEST/holder      the id of the instance that wrote the entry
    zcluster/service-claim/DIGEST/open/ID     the claim of each instance that may come back: its address

Each key is bound to the lease of the instance that wrote it. DIGEST stands for the entry's key, which may be long.
An instance writes only its entry if zcluster has chosen its name, or if the store's limits are too low for the rest.

The store cannot say why a key is gone, so the other two keys do:
  * Entry and holder vanish together when a lease ends. Then the name is free, and an instance with a claim returns.
  * An entry that is gone while the holder remains was deleted by an operator. That voids all claims.
  * A successor deletes the claims of other addresses, so a former address never returns.

A write of a claim compares the revisions that it relies on, so the keys need not be read together. No thread is here.
"""

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from zcluster.client.steps import run
from zcluster.config import Settings
from zcluster.coordination.queue import Entry, in_order, path
from zcluster.errors import Error

CLOSE_S: Final = 2.0
INTERRUPTED_CLOSE_S: Final = 0.1
Stored = Mapping[str, Entry]


def read_keys(kv: Any, keys: list[str]) -> Stored:
    """Return those of the keys that exist."""
    return {entry.key: entry for entry in run(kv, in_order(keys))}


def _fit(limits: Settings, keys: list[str]) -> bool:
    """Return whether one transaction may compare and put these keys, with one lease."""
    return (
        max(map(len, keys)) <= limits.key_bytes_max
        and 2 * len(keys) <= limits.transaction_ops_max
        and len(keys) <= limits.lease_keys_max
    )


class Instance:
    """The keys and the lease of one registration.

    Attributes:
        keys: those of the entry and, with `has_claim`, of the holder and the own claim.
        is_named: the program has chosen the name, so a successor may take it.
        identity: what a repeated announcement shares with this one: its name, or else its address.
        has_claim: it returns after a successor of the same address.
        is_waiting: the lease was lost, and the entry has not been written since.
        is_ended: it was closed, or replaced for good.
    """

    def __init__(self, kv: Any, service: str, address: str, ttl: float, name: str | None) -> None:
        prefix = path("service", service)
        self.kv = kv
        self.address = address
        self.lease = kv.lease(ttl=ttl)
        self._id = f"{self.lease.id:016x}"
        self.is_named = name is not None
        self.name = self._id if name is None else name
        self.key = prefix + self.name
        self.identity = (self.key,) if self.is_named else (prefix, address)
        root = path("service-claim", hashlib.sha256(self.key.encode()).hexdigest()[:32])
        self._holder = root + "holder"
        self._claims = root + "open/"
        self._claim = self._claims + self._id
        self.keys = [self.key, self._holder, self._claim]
        self.has_claim = self.is_named and _fit(kv.backend.current_settings(), self.keys)
        if not self.has_claim:
            self.keys = [self.key]
        self.is_waiting = False
        self.is_ended = False

    def enter(self) -> None:
        """Write the entry, in place of any other of this name."""
        if not self.has_claim:
            self._put({})
            return
        while True:
            stored = read_keys(self.kv, self.keys)
            self._void_claims_if_deleted(stored)
            for claim, address in self.kv.list(self._claims).items():
                if address != self.address.encode():
                    self.kv.delete(claim)
            if self._put(stored):
                return

    def mend(self, stored: Stored) -> None:
        """Come back, wait or end, according to the state of `keys`."""
        entry, holder, claim = map(stored.get, (self.key, self._holder, self._claim))
        is_holder = holder is not None and holder.value == self._id
        if self.is_waiting or not self.lease.alive:
            self.is_waiting = True
            if (holder is None or is_holder) and (entry is None or entry.value == self.address):
                self._return_with_new_lease(stored)
        elif claim is None:
            if self.has_claim and not is_holder:
                self._end_unless_lease_is_lost()
        elif entry is None and holder is None:
            self._put(stored)
        else:
            self._void_claims_if_deleted(stored)

    def end(self) -> None:
        """Remove the keys at once. If the cluster is unreachable, they expire with the lease."""
        self.is_ended = True
        seconds = min(self.lease.ttl, CLOSE_S)
        try:
            if self.has_claim and self.kv.get(self.key, timeout=seconds / 2) is None:
                self._void_claims(self._id, seconds / 2)
        except Error:
            seconds /= 2
        except BaseException:  # of a signal handler, which must not wait long
            seconds = INTERRUPTED_CLOSE_S
            raise
        finally:
            with suppress(Error):
                self.lease.revoke(timeout=seconds)

    def _put(self, stored: Stored) -> bool:
        """Write the keys, and return whether they were written. With a claim, none may have changed since `stored`."""
        if not self.has_claim:
            self.kv.put(self.key, self.address.encode(), lease=self.lease)
            return True
        transaction = self.kv.transaction()
        for key in self.keys:
            transaction.compare_revision(key, stored.get(key, Entry(0, key, "")).token)
        transaction.put(self.key, self.address.encode(), lease=self.lease)
        transaction.put(self._holder, self._id.encode(), lease=self.lease)
        transaction.put(self._claim, self.address.encode(), lease=self.lease)
        return bool(transaction.commit())

    def _return_with_new_lease(self, stored: Stored) -> None:
        if not self.lease.alive:
            self.lease = self.kv.lease(ttl=self.lease.ttl)
        if self.is_ended:  # by another thread, which may have revoked the former lease
            self.lease.revoke()
            return
        self.is_waiting = not self._put(stored)

    def _end_unless_lease_is_lost(self) -> None:
        """The claim is gone. It was voided, unless the cluster has lost the lease and this client has not heard yet."""
        existed = True
        with suppress(Error):
            existed = self.lease.revoke()
        if existed:
            self.is_ended = True

    def _void_claims_if_deleted(self, stored: Stored) -> None:
        if self.key not in stored and self._holder in stored:
            self._void_claims(stored[self._holder].value)

    def _void_claims(self, holder: str, seconds: float = 10) -> None:
        """Delete all claims if the entry of this holder was deleted."""
        transaction = self.kv.transaction()
        transaction.compare(self.key, None)
        transaction.compare(self._holder, holder.encode())
        transaction.delete_prefix(self._claims)
        transaction.commit(seconds)

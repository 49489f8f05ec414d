"""The keys' way into etcd: check its limits, write them in batches, and compare them."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from zcluster.adapters.etcd import calls
from zcluster.adapters.etcd import messages as m
from zcluster.adapters.etcd.address import parse
from zcluster.adapters.etcd.attempts import READ, REPEATABLE
from zcluster.adapters.etcd.threads import ThreadConnection
from zcluster.adapters.etcd.usage import read_usage
from zcluster.coordination.steps import run
from zcluster.errors import Conflict, LeaseExpired, LimitReached, NotSupported, TooLarge
from zcluster.moving import mark
from zcluster.moving.contents import Pair, Progress, batches
from zcluster.moving.mark import Mark
from zcluster.text.formatting import plural, size_text

BATCH_KEYS: Final = calls.OPS_MAX - 1  # the mark takes one operation
BATCH_BYTES: Final = 256 << 10
GRANTS_IN_FLIGHT: Final = 16
ROW_BYTES: Final = 64
PAGE_BYTES: Final = 4_096
LARGEST_NUMBER: Final = (1 << 63) - 1


class KeyCopy:
    """Copies `pairs` to one etcd. Each request may take `timeout` seconds."""

    def __init__(self, address: str, pairs: Sequence[Pair], timeout: float, progress: Progress) -> None:
        self.is_quota_unknown = False
        self._connection = ThreadConnection(parse(address))
        self._pairs = pairs
        self._timeout = timeout
        self._progress = progress

    def close(self) -> None:
        self._connection.close()

    def _ask(self, method: m.Method, message: Any, kind: int) -> Any:
        def request() -> calls.Calls[Any]:
            return (yield calls.Request(method, message, kind))

        return self._connection.run(request(), self._timeout)

    def revision(self) -> int:
        return self._connection.run(calls.revision(), self._timeout)

    # -- checks -------------------------------------------------------------------------------------------------------
    def earlier_mark(self, backup: str) -> Mark | None:
        """Return the mark of an earlier attempt with this backup, or None if etcd is empty.

        Raises:
            NotRunning: No node takes a connection.
            Conflict: etcd has other data.
        """
        run(None, self._connection.find_node())
        found = mark.decode(self._connection.run(calls.get(mark.KEY), self._timeout))
        if found is not None and found.backup == backup:
            return found
        answer = self._ask(m.RANGE, m.RangeRequest(key=b"\0", range_end=b"\0", limit=1), READ)
        if not answer.count:
            return None
        origin = "from another backup" if found else f"such as {calls.key_text(answer.kvs[0].key)!r:.200}"
        raise Conflict(
            f"etcd at {self._connection.address.shown} already has {plural(answer.count, 'key')}, {origin}. "
            "Nothing was changed; restore into an empty etcd"
        )

    def check_limits(self, present: Mark) -> None:
        """Check that etcd takes the keys that are still to be written. This changes nothing.

        Raises:
            NotSupported: A key cannot have its name there.
            TooLarge: A request would be too large.
            LimitReached: The keys exceed the quota.
        """
        pairs = self._pairs[present.keys :]
        for pair in pairs:
            if pair.key in ("", mark.KEY):
                raise NotSupported(f"the key {pair.key!r} cannot move to etcd; rename it, and take another backup")
        if pairs:
            self._check_quota(pairs)
            self._probe(present, max(_batches(pairs), key=len))
            self._probe(present, max(_batches(pairs), key=lambda batch: sum(map(_request_bytes, batch))))

    def _check_quota(self, pairs: Sequence[Pair]) -> None:
        usage = read_usage(self._connection.address, self._connection.current, self._timeout)
        if usage is None:
            self.is_quota_unknown = True
            return
        needed_bytes = sum(map(_stored_bytes, pairs))
        if 0 < usage.quota_bytes < usage.size_bytes + needed_bytes:
            raise LimitReached(
                f"the keys need up to {size_text(needed_bytes)} in etcd, which uses {size_text(usage.size_bytes)} of "
                f"{size_text(usage.quota_bytes)}. Nothing was changed; raise --quota-backend-bytes on all its nodes"
            )

    def _probe(self, present: Mark, batch: list[Pair]) -> None:
        """Send a batch with a comparison that fails, because etcd does not tell its limits for requests."""
        impossible = replace(present, keys=LARGEST_NUMBER)
        try:
            self._ask(m.TXN, _transaction(impossible, impossible, batch, [LARGEST_NUMBER] * len(batch)), REPEATABLE)
        except TooLarge as error:
            largest = max(batch, key=_request_bytes)
            raise TooLarge(
                f"a write of {plural(len(batch), 'key')}, with {size_text(len(largest.value))} in "
                f"{largest.key!r:.200}, has {error}. Nothing was changed; raise that limit on all nodes of etcd"
            ) from None

    def verify(self, present: Mark) -> None:
        """Check that etcd has the keys that the mark counts, and no others.

        Raises:
            Conflict: It does not.
        """
        start = b"\0"
        done = 0
        for batch in _batches(self._pairs[: present.keys]):
            end = batch[-1].key.encode() + b"\0"
            self._compare(batch, start, end, present.began_s)
            start = end
            done += len(batch)
            self._progress("verifying keys", done, present.keys)
        self._compare([], start, b"\0", present.began_s)

    def _compare(self, batch: list[Pair], start: bytes, end: bytes, began_s: int) -> None:
        limit = len(batch) + 2  # room for the mark and one key too many
        answer = self._ask(m.RANGE, m.RangeRequest(key=start, range_end=end, limit=limit), READ)
        found = {calls.key_text(stored.key): stored for stored in answer.kvs}
        if others := found.keys() - {pair.key for pair in batch} - {mark.KEY}:
            raise mark.changed(f"the key {min(others)!r:.200} is new")
        for pair in batch:
            stored = found.get(pair.key)
            if stored is None:
                may_have_expired = 0 < pair.ttl_s <= time.time() - began_s
                if not may_have_expired:
                    raise mark.changed(f"the key {pair.key!r:.200} is gone")
            elif stored.value != pair.value or bool(stored.lease) != bool(pair.ttl_s):
                raise mark.changed(f"the key {pair.key!r:.200} differs")

    # -- writes -------------------------------------------------------------------------------------------------------
    def copy(self, present: Mark) -> Mark:
        """Write the keys that the mark does not count yet, and return the last mark."""
        with ThreadPoolExecutor(GRANTS_IN_FLIGHT, "zcluster-restore") as pool:
            for batch in _batches(self._pairs[present.keys :]):
                present = self._write(present, batch, pool)
                self._progress("copying keys", present.keys, len(self._pairs))
        return present

    def _write(self, present: Mark, batch: list[Pair], pool: ThreadPoolExecutor) -> Mark:
        following = replace(present, keys=present.keys + len(batch))
        try:
            self.advance(present, following, batch, list(pool.map(self._grant, batch)))
        except LeaseExpired:  # a short ttl has ended before its batch was complete
            if len(batch) == 1:
                raise
            for pair in batch:
                present = self._write(present, [pair], pool)
        return following

    def _grant(self, pair: Pair) -> int:
        if not pair.ttl_s:
            return 0
        return self._connection.run(calls.grant_at_least(pair.ttl_s), self._timeout)

    def advance(
        self, old: Mark | None, new: Mark | None, batch: Sequence[Pair] = (), leases: Sequence[int] = ()
    ) -> None:
        """Replace the mark and add a batch, in one transaction. None stands for no mark.

        Raises:
            Conflict: Another program has changed the mark, or has written one of the keys.
        """
        answer = self._ask(m.TXN, _transaction(old, new, batch, leases), REPEATABLE)
        if answer.succeeded:
            return
        if mark.decode(self._connection.run(calls.get(mark.KEY), self._timeout)) != new:  # or else an answer was lost
            raise Conflict("another restore or another program is writing to this etcd; stop it, and try again")


def _transaction(old: Mark | None, new: Mark | None, batch: Sequence[Pair], leases: Sequence[int]) -> Any:
    request = m.TxnRequest(compare=[calls.compare(mark.KEY, None if old is None else msgspec.json.encode(old))])
    if new is None:
        request.success.add(request_delete_range=m.DeleteRangeRequest(key=mark.KEY.encode()))
    else:
        request.success.add(request_put=m.PutRequest(key=mark.KEY.encode(), value=msgspec.json.encode(new)))
    for pair, lease in zip(batch, leases, strict=True):
        request.compare.append(calls.compare(pair.key, None))
        request.success.add(request_put=m.PutRequest(key=pair.key.encode(), value=pair.value, lease=lease))
    return request


def _request_bytes(pair: Pair) -> int:
    """Return about the size of a key's comparison and put."""
    return 2 * len(pair.key.encode()) + len(pair.value) + 32


def _stored_bytes(pair: Pair) -> int:
    """Estimate a key's share of etcd's file, whose pages are not full."""
    size_bytes = len(pair.key.encode()) + len(pair.value) + ROW_BYTES
    if pair.ttl_s:
        size_bytes += ROW_BYTES
    return size_bytes + min(size_bytes, PAGE_BYTES)


def _batches(pairs: Sequence[Pair]) -> Iterator[list[Pair]]:
    return batches(pairs, _request_bytes, BATCH_KEYS, BATCH_BYTES)

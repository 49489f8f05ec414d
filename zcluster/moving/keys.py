"""The keys' way into etcd: check its limits, write them in batches, and compare them.

The user needs permissions only for the backup's keys and those under `zcluster/`. etcd refuses to read a range that
exceeds them, and tells them only to root. So the restore tries which prefixes it may read, and looks only at those.
"""

import time
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from zcluster.adapters.etcd import calls
from zcluster.adapters.etcd import messages as m
from zcluster.adapters.etcd.address import parse
from zcluster.adapters.etcd.attempts import NOT_PERMITTED, READ, REPEATABLE
from zcluster.adapters.etcd.threads import ThreadConnection
from zcluster.adapters.etcd.usage import read_usage
from zcluster.base.text.formatting import plural, size_text
from zcluster.client.steps import run
from zcluster.errors import Conflict, InvalidInput, LeaseExpired, LimitReached, NotSupported, TooLarge
from zcluster.moving import mark
from zcluster.moving.contents import Pair, Progress, batches
from zcluster.moving.mark import Mark
from zcluster.storage.backup_file import DIGEST_BYTES

BATCH_KEYS: Final = calls.OPS_MAX - 1  # the mark takes one operation
BATCH_BYTES: Final = 256 << 10
GRANTS_IN_FLIGHT: Final = 16
ROW_BYTES: Final = 64
PAGE_BYTES: Final = 4_096
RESERVED_KEYS: Final = ("", mark.KEY)
LARGEST_NUMBER: Final = (1 << 63) - 1


class KeyRange(NamedTuple):
    start: bytes
    end: bytes


ALL_KEYS: Final = KeyRange(b"\0", b"\xff")
"""As an end, the byte 255 follows all text. `KeyCopy._read` sends it as "no end"."""


class KeyCopy:
    """Copies `pairs` to one etcd. Each request may take `timeout` seconds."""

    def __init__(self, address: str, pairs: Sequence[Pair], timeout: float, progress: Progress) -> None:
        self.is_quota_unknown = False
        self._connection = ThreadConnection(parse(address))
        self._pairs = pairs
        self._timeout = timeout
        self._progress = progress
        self._readable = [ALL_KEYS]

    @property
    def sees_all_keys(self) -> bool:
        return self._readable == [ALL_KEYS]

    def close(self) -> None:
        self._connection.close()

    def _ask(self, method: m.Method, message: Any, kind: int) -> Any:
        def request() -> calls.Calls[Any]:
            return (yield calls.Request(method, message, kind))

        return self._connection.run(request(), self._timeout)

    def revision(self) -> int:
        return self._connection.run(calls.revision(), self._timeout)

    def _read(self, keys: KeyRange, limit: int) -> Any:
        end = b"\0" if keys.end == ALL_KEYS.end else keys.end
        return self._ask(m.RANGE, m.RangeRequest(key=keys.start, range_end=end, limit=limit), READ)

    # -- permissions --------------------------------------------------------------------------------------------------
    def connect(self) -> None:
        """Find a node, and log in.

        Raises:
            NotRunning: No node takes a connection.
            InvalidInput: The login is refused.
        """
        run(None, self._connection.find_node())
        self._may_read(ALL_KEYS)

    def check_reading(self) -> None:
        """Find the widest prefixes that hold the keys and that the user may read. Raise InvalidInput if one lacks."""
        self._readable = []
        for key in sorted([mark.KEY, *(pair.key for pair in self._pairs if pair.key)]):
            if not self._readable or key.encode() >= self._readable[-1].end:
                self._readable.append(self._readable_around(key))

    def _readable_around(self, key: str) -> KeyRange:
        if self._may_read(ALL_KEYS):
            return ALL_KEYS
        prefixes = range(1, len(key) + 1)
        shortest = bisect_left(prefixes, True, key=lambda length: self._may_read(_prefix(key[:length])))
        if shortest < len(prefixes):
            return _prefix(key[: prefixes[shortest]])
        alone = KeyRange(key.encode(), key.encode() + b"\0")
        if not self._may_read(alone):
            raise _not_permitted("read", key)
        return alone

    def _may_read(self, keys: KeyRange) -> bool:
        return _is_permitted(partial(self._read, keys, 1))

    def check_writing(self) -> None:
        """Raise InvalidInput if the user may not write one of the keys."""
        address = self._connection.address
        if not address.name and "cert" not in address.files:
            return
        if not self._may_write([]):
            raise _not_permitted("write", mark.KEY)
        done = 0
        for batch in _batches([Pair(pair.key, b"", 0) for pair in self._pairs if pair.key not in RESERVED_KEYS]):
            if not self._may_write(batch):
                raise _not_permitted("write", next(pair.key for pair in batch if not self._may_write([pair])))
            done += len(batch)
            self._progress("checking the permissions for keys", done, len(self._pairs))

    def _may_write(self, batch: list[Pair]) -> bool:
        return _is_permitted(partial(self._probe, batch))

    # -- checks, which change nothing ---------------------------------------------------------------------------------
    def earlier_mark(self, backup: str) -> Mark | None:
        """Return the mark of an earlier attempt with this backup, or None if the user sees no key.

        Raises:
            Conflict: etcd has other data.
        """
        found = mark.decode(self._connection.run(calls.get(mark.KEY), self._timeout))
        if found is not None and found.backup == backup:
            return found
        answers = [answer for keys in self._readable if (answer := self._read(keys, 1)).count]
        if not answers:
            return None
        count = sum(answer.count for answer in answers)
        origin = "from another backup" if found else f"such as {calls.key_text(answers[0].kvs[0].key)!r:.200}"
        raise Conflict(
            f"etcd at {self._connection.address.shown} already has {plural(count, 'key')}, {origin}. "
            "Nothing was changed; restore into an empty etcd"
        )

    def check_names(self) -> None:
        """Raise NotSupported if a key cannot have its name in etcd."""
        for pair in self._pairs:
            if pair.key in RESERVED_KEYS:
                raise NotSupported(f"the key {pair.key!r} cannot move to etcd; rename it, and take another backup")

    def check_sizes(self, present: Mark) -> None:
        """Raise TooLarge if etcd would refuse a request for the keys that are still to be written."""
        if pairs := [pair for pair in self._pairs[present.keys :] if pair.key not in RESERVED_KEYS]:
            self._probe(max(_batches(pairs), key=len))
            self._probe(max(_batches(pairs), key=lambda batch: sum(map(_request_bytes, batch))))

    def check_quota(self, present: Mark) -> None:
        """Raise LimitReached if etcd has no room for the keys that are still to be written."""
        pairs = self._pairs[present.keys :]
        if not pairs:
            return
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

    def _probe(self, batch: list[Pair]) -> None:
        """Send a batch with a comparison that fails, because etcd does not tell its limits for requests."""
        impossible = Mark("0" * 2 * DIGEST_BYTES, LARGEST_NUMBER, LARGEST_NUMBER)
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
        start = ALL_KEYS.start
        done = 0
        for batch in _batches(self._pairs[: present.keys]):
            end = batch[-1].key.encode() + b"\0"
            self._compare(batch, start, end, present.began_s)
            start = end
            done += len(batch)
            self._progress("verifying keys", done, present.keys)
        self._compare([], start, ALL_KEYS.end, present.began_s)

    def _compare(self, batch: list[Pair], start: bytes, end: bytes, began_s: int) -> None:
        limit = len(batch) + 2  # room for the mark and one key too many
        parts = (KeyRange(max(start, keys.start), min(end, keys.end)) for keys in self._readable)
        answers = [self._read(part, limit) for part in parts if part.start < part.end]
        found = {calls.key_text(stored.key): stored for answer in answers for stored in answer.kvs}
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
        return self._connection.run(calls.grant_at_least(pair.key, pair.ttl_s), self._timeout)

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


def _prefix(prefix: str) -> KeyRange:
    return KeyRange(*calls.prefix_range(prefix))


def _is_permitted(request: Callable[[], object]) -> bool:
    try:
        request()
    except InvalidInput as error:
        if str(error) != NOT_PERMITTED:
            raise
        return False
    return True


def _not_permitted(action: str, key: str) -> InvalidInput:
    return InvalidInput(
        f"etcd does not permit this user to {action} the key {key!r:.200}. Nothing was changed; grant readwrite for "
        "the backup's keys and those under zcluster/: etcdctl role grant-permission ROLE readwrite PREFIX --prefix"
    )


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

"""Put the keys of an earlier state back into a running cluster.

    saved_keys  ->  compare: which keys differ, and at which revisions  ->  the user agrees  ->  write

Each write requires the revision that `compare` saw, so it never replaces a later change. The writes are batches, each
atomic, and keys that are right already are not written: after an interruption, the same steps do the rest.

Keys of a lease are left out, because their holder alone may put them. So are zcluster's own keys, such as jobs, locks
and tokens, which are only consistent with each other and with the streams.

No read tells a present key's lease from a ttl. So the write of a key that expires begins with a `renew`, which the
store refuses for a key of a lease.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from zcluster.admin.archive.reading import Tell
from zcluster.base.operations import TABLE
from zcluster.base.types import MS
from zcluster.base.wire import KEY_IS_LEASED, OP_TTL, TTL_MS_MIN
from zcluster.client.kv.blocking import KV
from zcluster.client.kv.operations import Versioned
from zcluster.client.kv.transaction import Transaction
from zcluster.errors import InvalidInput, TooLarge
from zcluster.gateway.tokens import RESERVED
from zcluster.machines.kv.leases import OWN
from zcluster.machines.kv.store import KvStore
from zcluster.node.kv.ttl_clock import INTERVAL_MAX

BATCH_KEYS: Final = 500
BATCH_BYTES: Final = 1 << 20
TTL_SLACK_S: Final = INTERVAL_MAX / MS / 1000
"""The log's record of the time left can be this much too high."""


class SavedKey(NamedTuple):
    """A key of the earlier state. `ttl_s` is the time that it had left, or None if it did not expire."""

    key: str
    value: bytes
    ttl_s: float | None


@dataclass
class SavedKeys:
    """The keys with a prefix in an earlier state, in order. `leased` and `internal` are not restored."""

    prefix: str
    keys: list[SavedKey] = field(default_factory=list)
    leased: list[str] = field(default_factory=list)
    internal: int = 0


class KeyWrite(NamedTuple):
    """A key to put, if it still has `revision`. That is 0 for a key that does not exist.

    `may_be_leased`: the present key expires, by a ttl or by a lease.
    """

    saved: SavedKey
    revision: int
    may_be_leased: bool = False


class Differences(NamedTuple):
    """How the cluster differs from the saved keys. Only the cluster has the `newer` keys. `kept` differ, but stay."""

    writes: list[KeyWrite]
    unchanged: int
    newer: list[str]
    kept: list[str]


@dataclass
class Written:
    """The outcome of the writes so far. Left were `conflicts`, changed since the comparison, and `leased`."""

    created: list[str] = field(default_factory=list)
    overwritten: list[str] = field(default_factory=list)
    conflicts: list[str] = field(default_factory=list)
    leased: list[str] = field(default_factory=list)


def saved_keys(store: KvStore, prefix: str) -> SavedKeys:
    saved = SavedKeys(prefix)
    for key, value in store.items():
        if not key.startswith(prefix):
            continue
        if key.startswith(RESERVED):
            saved.internal += 1
        elif store.leases.owner.get(key, OWN) != OWN:
            saved.leased.append(key)
        else:
            left_ms = store.leases.left_ms(key)
            saved.keys.append(SavedKey(key, value, None if left_ms is None else max(TTL_MS_MIN, left_ms) / 1000))
    return saved


class KeyRestore:
    """Compares saved keys with a cluster's, and writes them. Each request may take `timeout` seconds."""

    def __init__(self, kv: KV, transaction_ops_max: int, timeout: float, progress: Tell) -> None:
        self.written = Written()
        self._kv = kv
        self._batch_keys = max(1, min(BATCH_KEYS, transaction_ops_max // 3))
        self._timeout = timeout
        self._progress = progress

    def compare(self, saved: SavedKeys, age_s: float, only_missing: bool = False) -> Differences:
        """Find what to write. This changes nothing. `age_s` is the time since the keys were saved.

        Raises:
            TooLarge: A key to write exceeds a limit of this cluster.
        """
        writes = []
        for wanted, present, left_s in self._read(saved.keys):
            if present.value != wanted.value or not _is_same_ttl(wanted.ttl_s, left_s, age_s):
                writes.append(KeyWrite(wanted, present.revision, may_be_leased=left_s is not None))
        unchanged = len(saved.keys) - len(writes)
        kept = [write.saved.key for write in writes if only_missing and write.revision]
        writes = [write for write in writes if not (only_missing and write.revision)]
        for write in writes:
            try:
                self._transaction([write])
            except TooLarge as error:
                raise TooLarge(f"nothing was changed, because {write.saved.key!r:.200} does not fit: {error}") from None
        known = {*(one.key for one in saved.keys), *saved.leased}
        newer = [key for key in self._names(saved.prefix) if key not in known and not key.startswith(RESERVED)]
        return Differences(writes, unchanged, newer, kept)

    def write(self, writes: Sequence[KeyWrite]) -> None:
        """Put the keys, and note each in `written`. After an error, the last batch may be applied but not noted."""
        for batch in self._batches("writing", [write.saved for write in writes]):
            self._commit(writes[batch])

    def _commit(self, batch: Sequence[KeyWrite]) -> None:
        is_written = is_leased = False
        try:
            is_written = bool(self._transaction(batch).commit(self._timeout))
        except InvalidInput as error:
            is_leased = KEY_IS_LEASED in str(error)
            if not is_leased:
                raise
        if is_written:
            for write in batch:
                (self.written.overwritten if write.revision else self.written.created).append(write.saved.key)
        elif len(batch) == 1:
            (self.written.leased if is_leased else self.written.conflicts).append(batch[0].saved.key)
        else:
            self._commit(batch[: len(batch) // 2])
            self._commit(batch[len(batch) // 2 :])

    def _transaction(self, batch: Sequence[KeyWrite]) -> Transaction:
        transaction = self._kv.transaction()
        for saved, revision, may_be_leased in batch:
            transaction.compare_revision(saved.key, revision)
            if may_be_leased:
                transaction.renew(saved.key, ttl=1)
            transaction.put(saved.key, saved.value, ttl=saved.ttl_s)
        return transaction

    def _read(self, keys: Sequence[SavedKey]) -> Iterator[tuple[SavedKey, Versioned, float | None]]:
        """Yield each saved key with its present value, revision and time left."""
        for batch in self._batches("comparing", keys):
            with self._kv.pipeline(timeout=self._timeout) as reads:
                rows = [(one, reads.get(one.key, meta=True), reads.call(TABLE[OP_TTL], one.key)) for one in keys[batch]]
            for saved, present, left in rows:
                yield saved, present.result(), left.result()

    def _batches(self, work: str, keys: Sequence[SavedKey]) -> Iterator[slice]:
        """Cut keys into runs that fit into one request, and show the progress."""
        start = 0
        while start < len(keys):
            self._progress(f"{work} keys, {start:,} of {len(keys):,}")
            stop = start + _fitting(keys[start : start + self._batch_keys])
            yield slice(start, stop)
            start = stop

    def _names(self, prefix: str) -> Iterator[str]:
        """Yield the cluster's keys with a prefix. A listing brings their values too, so its pages are kept small."""
        after, limit = None, 8
        while page := self._kv.list(prefix, after=after, limit=limit, timeout=self._timeout):
            self._progress("looking for newer keys")
            yield from page
            after = next(reversed(page))
            limit = max(8, min(2 * limit, BATCH_KEYS, BATCH_BYTES // (1 + max(map(len, page.values())))))


def _fitting(keys: Sequence[SavedKey]) -> int:
    """Return how many of the first keys fit into one request. That is one at least."""
    size_bytes = 0
    for count, saved in enumerate(keys):
        size_bytes += 3 * len(saved.key) + len(saved.value)
        if count and size_bytes > BATCH_BYTES:
            return count
    return len(keys)


def _is_same_ttl(saved_s: float | None, left_s: float | None, age_s: float) -> bool:
    """Return whether the time left can stem from the saved ttl, running since then or since an earlier restore."""
    if saved_s is None or left_s is None:
        return saved_s is left_s
    return saved_s - age_s - TTL_SLACK_S <= left_s <= saved_s + 1

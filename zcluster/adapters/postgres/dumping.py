"""Read a whole schema within one transaction: for a backup, and to verify a restore.

All settings and cursors end with the transaction, so this works behind a pooler.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Final, NamedTuple

from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.connection import LOCK_TIMEOUT, Connection, Unavailable
from zcluster.errors import Busy, NotRunning, StorageError, Timeout
from zcluster.machines.streams.blocks import Entry
from zcluster.machines.streams.state import Head

PAGE_KEYS: Final = 500
PAGE_BYTES: Final = 1 << 20
_SETTING_MAX: Final = (1 << 31) - 1

Holds = dict[str, dict[int, int]]
"""Group -> partition -> the offset below which it has consumed everything."""


class StoredKey(NamedTuple):
    """A key. `lease` and `ttl_ms` are None if it has none; `left_ms` is the time left of either."""

    key: str
    value: bytes
    revision: int
    lease: int | None
    ttl_ms: int | None
    left_ms: int | None


class StoredStream(NamedTuple):
    head: Head
    holds: Holds


@contextmanager
def connected(address: PostgresAddress, timeout: float, consequence: str) -> Iterator[Connection]:
    """Yield a connection whose requests may take `timeout` seconds. Its end rolls back an open transaction.

    Raises:
        NotRunning: No server takes the connection.
        Busy: Another client holds a lock. Like the next, the message ends with `consequence`.
        Timeout: The server has not answered, or the connection was lost.
    """
    try:
        connection = Connection(address)
    except Unavailable as error:
        raise NotRunning(f"PostgreSQL at {address.shown} does not answer: {error}") from None
    connection.silence_s = min(timeout, _SETTING_MAX / 1000)
    try:
        with closing(connection):
            yield connection
    except Unavailable as error:
        if error.sqlstate == LOCK_TIMEOUT:
            raise Busy(
                f"another restore or client holds a lock in the schema {address.schema}. {consequence}"
            ) from None
        raise Timeout(f"PostgreSQL at {address.shown} did not complete a request: {error}. {consequence}") from None


def begin(connection: Connection, address: PostgresAddress, mode: str) -> None:
    """Begin a transaction in the schema. The server ends it if this client freezes, to free its locks and snapshot."""
    connection.execute(
        f'begin {mode}; set local search_path = "{address.schema}", pg_temp; '
        f"set local idle_in_transaction_session_timeout = {math.ceil(connection.silence_s * 1000)}"
    )


class SchemaReader:
    """Reads in a transaction that has one snapshot or the turn. Expired keys and aged records are still included.

    The rows of the outbox appear as the keys that they would become if they were collected now.

    Attributes:
        last_stream: The highest id that a stream has had.
        now_ms: The server's time of day when this reader was made. The time left of keys counts from there.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        (row,) = connection.execute(
            "select revision, last_stream, now_ms(), (select count(*) from keys) from read_head()"
        )
        self._outbox_rows = 0
        if connection.execute("select where to_regclass('outbox') is not null"):
            ((self._outbox_rows,),) = connection.execute("select count(*) from outbox")
        self.revision: int = row[0] + self._outbox_rows
        self.last_stream: int = row[1]
        self.now_ms: int = row[2]
        self.key_count: int = row[3] + self._outbox_rows

    def keys(self) -> Iterator[StoredKey]:
        """Yield all keys, in no particular order. Call this only once in a transaction."""
        query = (
            "select k.start || k.rest, k.value, k.revision, k.lease, "
            f"coalesce(k.ttl_ms, l.ttl_ms), coalesce(k.expires_ms, l.expires_ms) - {self.now_ms} "
            "from keys k left join leases l on l.id = k.lease"
        )
        if self._outbox_rows:
            query += (
                " union all select outbox_key(revision), value, revision, null, null, null from (select value, "
                f"{self.revision - self._outbox_rows} + row_number() over (order by added, backend, number) "
                "as revision from outbox) o"
            )
        self._connection.execute(f"declare all_keys no scroll cursor for {query}")
        while rows := self._connection.query(b"fetch %d from all_keys" % PAGE_KEYS, ()):
            for key, *columns in rows:
                yield StoredKey(key.decode(), *columns)

    def first_key(self) -> str | None:
        rows = self._connection.execute("select start || rest from keys order by start limit 1")
        return rows[0][0].decode() if rows else None

    def streams(self) -> list[StoredStream]:
        """Return the streams, in the order of their creation."""
        holds: defaultdict[int, Holds] = defaultdict(dict)
        for stream_id, group, partition, offset in self._connection.execute(
            "select stream, group_name, part, consumed from holds order by 1, 2, 3"
        ):
            holds[stream_id].setdefault(group.decode(), {})[partition] = offset
        rows = self._connection.execute(
            "select name, id, first, next, trimmed_ms, max_age_ms, max_bytes, until_consumed from streams order by id"
        )
        heads = [Head(name.decode(), *columns) for name, *columns in rows]
        return [StoredStream(head, holds[head.id]) for head in heads]

    def blocks(self, head: Head) -> Iterator[tuple[Entry, bytes]]:
        """Yield a stream's blocks, each with its payload. They are read a page at a time."""
        offset = head.first
        while offset < head.end:
            (page,) = self._connection.query(
                b"select nexts, counts, times, payloads from read_blocks($1, $2, null, $3)",
                (head.name.encode(), offset, PAGE_BYTES),
            )
            for end, count, time_ms, payload in zip(*page, strict=True) if page[0] else ():
                if end - count > offset:
                    raise _gap(head, offset)
                yield Entry(end - count, time_ms, count, len(payload)), payload
                offset = end
            if not page[0]:
                raise _gap(head, offset)


def _gap(head: Head, offset: int) -> StorageError:
    return StorageError(
        f"stream {head.name!r} lacks its record at offset {offset}: another program has changed the table `blocks`. "
        "Trim the stream past the gap, or delete it"
    )

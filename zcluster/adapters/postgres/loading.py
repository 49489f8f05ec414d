"""Fill an unused schema with the data of a backup, within one transaction that has the turn.

Rows are sent as arrays, a batch to a statement. Unlike COPY, such a statement has the connection's time limit.
"""

from collections.abc import Sequence
from itertools import accumulate
from typing import Final

from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.connection import Connection, Unavailable, blobs, numbers
from zcluster.adapters.postgres.dumping import StoredKey, StoredStream, begin
from zcluster.errors import Unknown
from zcluster.machines.streams.blocks import Entry, stored_size

_KEYS: Final = b"""
    insert into keys (start, digest, rest, value, revision, created, touched, ttl_ms, expires_ms)
    select start_of(k.key), digest_of(k.key), rest_of(k.key), k.value, k.revision, h.revision, h.commits + 1,
        k.ttl_ms, now_ms() + k.left_ms
    from head h, unnest($1::bytea[], $2::bytea[], $3::int8[], $4::int8[], $5::int8[])
        k (key, value, revision, ttl_ms, left_ms)"""
_BLOCKS: Final = b"""
    insert into blocks (stream, next, record_count, time_ms, start_bytes, payload)
    select $1::int8, * from unnest($2::int8[], $3::int8[], $4::int8[], $5::int8[], $6::bytea[])"""
# With an expires_ms in the past, the first reader applies max_age and sets the true one.
_STREAM: Final = b"""
    insert into streams (
        name, id, first, next, trimmed_ms, max_age_ms, max_bytes, until_consumed, next_bytes, last_ms, expires_ms
    ) values ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, case when $6::int8 > 0 then 1 end)"""
_HOLDS: Final = b"""
    insert into holds (stream, group_name, part, consumed)
    select $1::int8, $2::bytea, * from unnest($3::int8[], $4::int8[])"""


class Loader:
    """Begins the transaction, and waits for the turn. Add a stream's blocks in their order, and then the stream."""

    def __init__(self, connection: Connection, address: PostgresAddress) -> None:
        self._connection = connection
        self._address = address
        self._stream_bytes = 0
        self._last_ms = 0
        begin(connection, address, "isolation level read committed")
        connection.execute("select from take_turn()")

    def set_counters(self, revision: int, last_stream: int) -> None:
        """Set the store's revision, before which no watch can begin. Call this before `add_keys`."""
        self._connection.query(b"update head set revision = $1, last_stream = $2", (revision, last_stream))
        self._connection.query(b"update upkeep set pruned = $1", (revision,))

    def add_keys(self, keys: Sequence[StoredKey]) -> None:
        names, values, revisions, _, ttls_ms, left_ms = zip(*keys, strict=True)
        texts = blobs([name.encode() for name in names]), blobs(values)
        self._connection.query(_KEYS, (*texts, *map(numbers, (revisions, ttls_ms, left_ms))))

    def add_blocks(self, stream_id: int, blocks: Sequence[tuple[Entry, bytes]]) -> None:
        entries, payloads = zip(*blocks, strict=True)
        *starts, self._stream_bytes = accumulate(map(stored_size, payloads), initial=self._stream_bytes)
        self._last_ms = entries[-1].time_ms
        columns = zip(*((entry.end, entry.record_count, entry.time_ms) for entry in entries), strict=True)
        self._connection.query(_BLOCKS, (stream_id, *map(numbers, columns), numbers(starts), blobs(payloads)))

    def add_stream(self, stream: StoredStream) -> None:
        head = stream.head
        place = head.name.encode(), head.id, head.first, head.end, head.trimmed_ms
        retention = head.max_age_ms, head.max_bytes, head.until_consumed
        self._connection.query(_STREAM, (*place, *retention, self._stream_bytes, self._last_ms))
        self._stream_bytes = self._last_ms = 0
        for group, offsets in stream.holds.items():
            partitions = numbers(list(offsets)), numbers(list(offsets.values()))
            self._connection.query(_HOLDS, (head.id, group.encode(), *partitions))

    def commit(self) -> None:
        """Raise Unknown if the server's answer is lost."""
        self._connection.execute("select from end_turn(0, null)")
        try:
            self._connection.execute("commit")
        except Unavailable as error:
            raise Unknown(
                f"PostgreSQL at {self._address.shown} did not confirm the restore: {error}. It is there either whole "
                "or not at all; run it again"
            ) from None


def check_writable(connection: Connection) -> None:
    """Raise NoPermission if the user may not fill the schema. This changes no row."""
    connection.execute("update head set revision = revision where false")

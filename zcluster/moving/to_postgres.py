"""The move to PostgreSQL: one transaction copies all data and reads it back, so a restore is whole or absent.

Keys keep their revisions, and streams their ids and blocks. So no stored value needs a change, unlike in `contents`.
A repeated restore finds the schema in use, compares it with the backup, and writes nothing.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from itertools import zip_longest
from typing import Final

from msgspec.structs import replace

from zcluster.adapters.postgres import schema
from zcluster.adapters.postgres.address import parse
from zcluster.adapters.postgres.connection import Connection
from zcluster.adapters.postgres.dumping import SchemaReader, StoredKey, StoredStream, begin, connected
from zcluster.adapters.postgres.loading import Loader, check_writable
from zcluster.admin.restoring.removed_tokens import tokens_in
from zcluster.base.text.formatting import plural
from zcluster.base.wire import OP_GET_META
from zcluster.errors import Conflict, Error, FormatTooNew, NoPermission, NotSupported, StorageError
from zcluster.gateway.tokens import PREFIX
from zcluster.machines.kv.leases import OWN
from zcluster.machines.streams.blocks import Entry
from zcluster.machines.streams.setbacks import corrected, without_pauses
from zcluster.moving import differences
from zcluster.moving.contents import Progress, SavedStream, batches, streams_of
from zcluster.node.backup import SeedState
from zcluster.node.first_revision import first_revision
from zcluster.storage.backup_file import FROM_POSTGRES, Manifest

BATCH_ROWS: Final = 5_000
BATCH_BYTES: Final = 1 << 20
CLOCK_SKEW_MS_MAX: Final = 60_000


class PostgresMove:
    """The move of one backup to one schema; see `restoring.Move`."""

    def __init__(
        self, manifest: Manifest, state: SeedState, address: str, timeout: float, progress: Progress, accept_loss: bool
    ) -> None:
        self._accept_loss = accept_loss
        self._manifest = manifest
        self._address = parse(address)
        self._timeout = timeout
        self._progress = progress
        self._state = state
        self._store = state.machine.kv
        self._service = streams_of(state)
        self._setbacks = without_pauses(self._service.setbacks)  # the schema has no place for a pause
        self._leased_keys = sorted(key for key, owner in self._store.leases.owner.items() if owner != OWN)
        self._is_restored = False
        self._now_ms = 0  # by the server's clock
        self.key_count = len(self._store) - len(self._leased_keys)
        self.streams = [SavedStream(stream, state.read_file) for stream in self._service.streams.values()]

    def _connected(self) -> AbstractContextManager[Connection]:
        return connected(self._address, self._timeout, "Nothing was restored; run the command again")

    # -- the backup's data --------------------------------------------------------------------------------------------
    def _saved_key(self, key: str) -> StoredKey | None:
        """Return None for a key that is missing or bound to a lease."""
        revision, value = self._store.query([[OP_GET_META, key]])[0]
        leases = self._store.leases
        if value is None or leases.owner.get(key, OWN) != OWN:
            return None
        ttl_ms = leases.ttls[key][0] if key in leases.owner else None
        return StoredKey(key, value, revision, None, ttl_ms, leases.left_ms(key))

    def _saved_blocks(self, stream: SavedStream) -> Iterator[tuple[Entry, bytes]]:
        """Yield the blocks with times that never fall, as the schema needs them, although a clock was set back."""
        setbacks = self._setbacks
        latest_ms = 0
        for entry, payload in stream.blocks():
            if setbacks:
                latest_ms = max(latest_ms, corrected(setbacks, entry.time_ms, self._manifest.log_time_ms))
                yield replace(entry, time_ms=latest_ms), payload
            else:
                yield entry, payload

    def _first_revision(self) -> int:
        """A cluster is stopped for its move. But hosts keep writing to PostgreSQL, and take further fencing tokens."""
        if self._manifest.node == FROM_POSTGRES:
            return first_revision(self._store.revision, self._now_ms)
        return self._store.revision

    # -- checks -------------------------------------------------------------------------------------------------------
    def refusals(self) -> Iterator[Error]:
        with self._connected() as connection:
            ((self._now_ms,),) = connection.execute("select (date_part('epoch', clock_timestamp()) * 1000)::int8")
            try:
                self._check_target(connection)
            except (Conflict, FormatTooNew, NoPermission, NotSupported) as error:
                refusal: Error | None = error
            else:
                refusal = None
        if refusal is not None:
            yield refusal
        if not self._is_restored and not self._accept_loss and (losses := " ".join(self._losses())):
            yield Conflict(
                f"{losses} Nothing was changed. To give those records up, add --accept-loss, or accept_loss=True in "
                "Python. A restore into a cluster keeps them"
            )

    def _check_target(self, connection: Connection) -> None:
        if not schema.exists(connection, self._address):
            schema.create(connection, self._address, end="rollback")
            return
        begin(connection, self._address, "isolation level repeatable read")
        check_writable(connection)
        reader = SchemaReader(connection)
        if _is_unused(reader):
            return
        if reader.revision < self._store.revision or self._difference(reader):
            raise self._in_use(reader)
        self._is_restored = True

    def _in_use(self, reader: SchemaReader) -> Conflict:
        name = self._address.schema
        held = plural(reader.key_count, "key")
        if (example := reader.first_key()) is not None:
            held += f", such as {example!r:.200},"
        return Conflict(
            f"the schema {name} at {self._address.shown} has been written to, and differs from this backup: it has "
            f"{held} and {plural(len(reader.streams()), 'stream')}. A restore never overwrites data, so nothing was "
            "changed. Restore into another schema, with ?schema=NAME. Or, if this one holds nothing that you need, as "
            f"after a deploy before the restore, stop its hosts and programs and remove it: DROP SCHEMA {name} CASCADE"
        )

    def _difference(self, reader: SchemaReader) -> str | None:
        """Name a part of the schema that differs from the backup. The time left of keys may differ."""
        if reader.key_count != self.key_count:
            return "the number of keys"
        found = {stream.head.name: stream for stream in reader.streams()}
        if found != {stream.head.name: StoredStream(stream.head, stream.holds) for stream in self.streams}:
            return "the list of streams"
        for stream in self.streams:
            pairs = zip_longest(_batches(self._saved_blocks(stream)), _batches(reader.blocks(stream.head)))
            for saved_blocks, blocks in pairs:
                if saved_blocks != blocks:
                    return f"stream {stream.head.name!r}"
                self._report("verifying", stream, blocks[-1][0])
        for count, stored in enumerate(reader.keys(), 1):
            saved = self._saved_key(stored.key)
            if saved is None or saved._replace(left_ms=stored.left_ms) != stored:
                return f"the key {stored.key!r:.200}"
            if count % BATCH_ROWS == 0 or count == self.key_count:
                self._progress("verifying keys", count, self.key_count)
        return None

    def _report(self, work: str, stream: SavedStream, entry: Entry) -> None:
        head = stream.head
        self._progress(f"{work} stream {head.name!r}", entry.end - head.first, head.end - head.first)

    # -- writes -------------------------------------------------------------------------------------------------------
    def run(self) -> None:
        if self._is_restored:
            return
        with self._connected() as connection:
            if not schema.exists(connection, self._address):
                schema.create(connection, self._address)
            loader = Loader(connection, self._address)
            if not _is_unused(SchemaReader(connection)):
                raise Conflict(
                    f"another restore or program has just written to the schema {self._address.schema}. This restore "
                    "has changed nothing; stop that one, and try again"
                )
            loader.set_counters(self._first_revision(), self._service.last_id)
            self._copy(loader)
            if difference := self._difference(SchemaReader(connection)):
                raise StorageError(f"{difference} reads back differently from PostgreSQL. Nothing was restored")
            loader.commit()

    def _copy(self, loader: Loader) -> None:
        """Copy the keys last, because their ttls run from then on."""
        for stream in self.streams:
            for blocks in _batches(self._saved_blocks(stream)):
                loader.add_blocks(stream.head.id, blocks)
                self._report("copying", stream, blocks[-1][0])
            loader.add_stream(StoredStream(stream.head, stream.holds))
        done = 0
        keys = filter(None, (self._saved_key(key) for key, _ in self._store.items()))
        for batch in batches(keys, lambda key: len(key.key) + len(key.value), BATCH_ROWS, BATCH_BYTES):
            loader.add_keys(batch)
            done += len(batch)
            self._progress("copying keys", done, self.key_count)

    # -- what changes -------------------------------------------------------------------------------------------------
    def changes(self) -> Iterator[str]:
        if self._is_restored:
            yield "The schema already holds this backup, so nothing is written."
        if self._manifest.node == FROM_POSTGRES:
            yield "Keys keep their revisions. New ones jump above all that the original can have issued since."
        else:
            yield (
                f"Revisions and fencing tokens go on from {self._store.revision:,}. If the original has taken writes "
                "since the backup, those are lost and their revisions are issued again."
            )
        yield "The history of changes is left out, so a watch from an earlier revision gets Compacted."
        yield from differences.of_leases(self._leased_keys)
        if tokens := [key.removeprefix(PREFIX) for key in tokens_in(self._state)]:
            names = ", ".join(map(repr, tokens))
            yield f"These tokens of the gateway work, even if they were removed after the backup: {names}."
        if self._manifest.deployments:
            yield "Deployed modules, settings and named actors belong to a host, and do not move."
        yield from self._losses()
        yield from self._changes_of_times()

    def _losses(self) -> Iterator[str]:
        setbacks = self._setbacks
        for name, stream in self._service.streams.items():
            if stream.head.max_age_ms and (aged := stream.first_to_keep(self._now_ms, setbacks) - stream.head.first):
                yield f"Stream {name!r} loses {plural(aged, 'record')} at once, because of its max_age."

    def _changes_of_times(self) -> Iterator[str]:
        for saved in self.streams if self._setbacks else ():
            pairs = zip(saved.blocks(), self._saved_blocks(saved), strict=True)
            if count := sum(old.record_count for (old, _), (new, _) in pairs if old != new):
                yield (
                    f"The original's clock was set back, so the times of {plural(count, 'record')} in stream "
                    f"{saved.head.name!r} are corrected to be in order."
                )
        ahead_ms = self._manifest.log_time_ms - self._now_ms
        if self.streams and ahead_ms > CLOCK_SKEW_MS_MAX:
            yield (
                f"The backup is {ahead_ms // 1000:,} s ahead of the server's clock. Until that has caught up, a new "
                "record gets the time of the one before it."
            )


def _batches(blocks: Iterator[tuple[Entry, bytes]]) -> Iterator[list[tuple[Entry, bytes]]]:
    return batches(blocks, lambda block: len(block[1]), BATCH_ROWS, BATCH_BYTES)


def _is_unused(reader: SchemaReader) -> bool:
    """Whether no key and no stream has ever been written. Starting a cluster or connecting writes neither."""
    return not (reader.revision or reader.last_stream)

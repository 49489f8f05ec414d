"""Turn one snapshot of PostgreSQL into the checkpoint and the stream segments that a node would have written.

Keys are in memory, as in a node. Records go to a temporary file, a segment at a time. The snapshot has ended before the
backup is written, so a slow reader of a pipe does not keep the server from vacuuming.
"""

import secrets
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Final

from msgspec.structs import replace

import zcluster
from zcluster.adapters.postgres import schema
from zcluster.adapters.postgres.address import parse
from zcluster.adapters.postgres.batches import SETTINGS
from zcluster.adapters.postgres.dumping import SchemaReader, StoredStream, begin, connected
from zcluster.base import wire
from zcluster.base.owned_files import FileSet, OwnedFile, ReadAt, ReadFile
from zcluster.base.types import Configuration, SnapshotMeta
from zcluster.config import ClusterSpec, Settings, highest_value, to_stored
from zcluster.errors import Error, InvalidInput
from zcluster.host import platform
from zcluster.machines.kv import sections as key_sections
from zcluster.machines.kv.keymap import View
from zcluster.machines.kv.leases import OWN, Leases
from zcluster.machines.kv.limits import LoggedLimits
from zcluster.machines.kv.quota import total_size
from zcluster.machines.kv.state import revision_bytes
from zcluster.machines.service import Capture
from zcluster.machines.sessions import Sessions
from zcluster.machines.snapshot import MachineSnapshot
from zcluster.machines.streams import sections as stream_sections
from zcluster.machines.streams.blocks import decode_payload
from zcluster.machines.streams.service import GROUPS_MAX, Streams
from zcluster.machines.streams.state import StreamState
from zcluster.node.backup import FIRST_EPOCH
from zcluster.node.streams.upkeep import limits_of
from zcluster.storage.backup_file import FROM_POSTGRES, Manifest, file_reader
from zcluster.storage.checkpoint import CheckpointReader, CheckpointWriter
from zcluster.storage.disk import PosixDisk, storage_error

INDEX: Final = 1
PROGRESS_KEYS: Final = 5_000
SIZE_LIMITS: Final = ("key_bytes_max", "value_bytes_max", "record_bytes_max", "transaction_ops_max")
"""Programs may rely on PostgreSQL's values of these, whether or not the present data shows it."""

Reading = Callable[[str, int, int], None]


@contextmanager
def checkpoint_of(
    text: str, host: ClusterSpec | None, scratch: Path, timeout: float, reading: Reading, warn: Callable[[str], None]
) -> Iterator[tuple[Manifest, CheckpointReader, ReadFile]]:
    """Read the schema at an address. The manifest has the name and the settings of `host`, with limits that fit.

    Args:
        scratch: A directory with room for the data. Nothing stays there.
    """
    address = parse(text)
    with ExitStack() as stack:
        with _writing_in(scratch):
            state = _State(
                host.settings if host else Settings(), stack.enter_context(tempfile.TemporaryFile(dir=scratch))
            )
            with connected(address, timeout, "No backup was written; run the command again") as connection:
                if not schema.exists(connection, address):
                    raise InvalidInput(
                        f"PostgreSQL at {address.shown} has no data of zcluster in the schema {address.schema}; "
                        "check the database and ?schema=NAME in the address"
                    )
                begin(connection, address, "isolation level repeatable read, read only")
                state.read(SchemaReader(connection), reading)
            settings = state.fitting_settings(warn)
            cluster_id = host.cluster_id if host else secrets.token_hex(8)
            checkpoint = stack.enter_context(state.write_checkpoint(scratch, settings, cluster_id))
        manifest = Manifest(
            zcluster=zcluster.__version__,
            cluster=host.name if host else address.schema,
            cluster_id=cluster_id,
            engine=settings.engine,
            node=FROM_POSTGRES,
            created_ms=state.read_at_ms,
            index=INDEX,
            epoch=FIRST_EPOCH,
            revision=state.revision,
            keys=len(state.pairs),
            log_time_ms=state.log_time_ms,
            settings=to_stored(settings),
            deployments=[],
        )
        yield manifest, checkpoint, state.read_file


@contextmanager
def _writing_in(directory: Path) -> Iterator[None]:
    try:
        yield
    except Error:  # a Timeout is an OSError too
        raise
    except (FileNotFoundError, NotADirectoryError, PermissionError) as error:
        raise InvalidInput(f"cannot write in {directory}: {error.strerror}; choose another place") from None
    except OSError as error:
        raise storage_error("write in", directory, error) from error


class _State:
    """The state of a cluster's machine. `segments` takes the content of its stream segments, one after the other."""

    def __init__(self, settings: Settings, segments: IO[bytes]) -> None:
        self.revision = self.read_at_ms = self.log_time_ms = 0
        self.pairs: dict[str, bytes] = {}
        self._settings = settings
        self._leases = Leases()
        self._streams: list[StreamState] = []
        self._last_stream = 0
        self._tails_bytes = 0
        self._record_bytes = 0  # of the largest record, if a cluster would refuse it
        self._segments = segments
        self._starts: dict[OwnedFile, int] = {}

    def read(self, reader: SchemaReader, reading: Reading) -> None:
        self.revision, self._last_stream = reader.revision, reader.last_stream
        self.read_at_ms = self.log_time_ms = reader.now_ms
        self._read_keys(reader, reading)
        for stream in reader.streams():
            self._read_stream(reader, stream, reading)
        self._segments.flush()

    def _read_keys(self, reader: SchemaReader, reading: Reading) -> None:
        leases = self._leases
        for count, (key, value, revision, lease, ttl_ms, left_ms) in enumerate(reader.keys(), 1):
            if count % PROGRESS_KEYS == 0 or count == reader.key_count:
                reading("reading keys", count, reader.key_count)
            if ttl_ms is not None and left_ms is not None:
                if left_ms <= 0:  # it only waits for a client to remove it
                    continue
                if lease is None:  # the ttl clock starts at 0, so the time left is the deadline
                    leases.starts += 1
                    leases.tie_again(key, (OWN, (ttl_ms, leases.starts), min(left_ms, ttl_ms)))
                else:
                    leases.grant(lease, ttl_ms)
                    leases.bind(key, lease)
            self.pairs[key] = revision_bytes(revision) + value

    def _read_stream(self, reader: SchemaReader, stored: StoredStream, reading: Reading) -> None:
        head = stored.head
        stream = StreamState(head)
        stream.holds = stored.holds
        segment_bytes = self._settings.stream_segment_bytes
        work, total = f"reading stream {head.name!r}", head.end - head.first
        for entry, payload in reader.blocks(head):
            stream.tail.append(entry.offset, entry.time_ms, entry.record_count, payload)
            self.log_time_ms = max(self.log_time_ms, entry.time_ms)
            if len(payload) > highest_value("record_bytes_max"):
                self._record_bytes = max(self._record_bytes, _largest_record(payload))
            if stream.tail.size_bytes >= segment_bytes:
                self._seal(stream)
                reading(work, entry.end - head.first, total)
        if stream.tail and self._tails_bytes + stream.tail.size_bytes >= segment_bytes:
            self._seal(stream)
        self._tails_bytes += stream.tail.size_bytes
        self._streams.append(stream)
        reading(work, total, total)

    def _seal(self, stream: StreamState) -> None:
        files = FileSet()
        stream.seal(files, self._settings.stream_segment_bytes)
        ((file, parts),) = files.take_changes().created
        self._starts[file] = self._segments.tell()
        self._segments.writelines(parts)

    def read_file(self, file: OwnedFile) -> ReadAt:
        return file_reader(PosixDisk(), Path(platform.DESCRIPTORS, str(self._segments.fileno())), self._starts[file])

    def fitting_settings(self, warn: Callable[[str], None]) -> Settings:
        """Raise the limits, so that a cluster takes this data and as much again. Warn where no limit goes that high."""
        settings = self._settings
        used = {
            "streams_max": len(self._streams),
            "streams_bytes_max": sum(stream.sealed_bytes for stream in self._streams) + self._tails_bytes,
            "leases_max": self._leases.lease_count,
            "lease_keys_max": self._leases.largest_key_count(),
            "ttl_keys_max": self._leases.ttl_key_count,
            "quota_bytes": total_size(self.pairs, self.pairs.values()),
        }
        wanted = {name: 2 * amount for name, amount in used.items() if getattr(settings, name)}  # 0 is no fixed limit
        wanted |= {name: getattr(SETTINGS, name) for name in SIZE_LIMITS}
        for name, amount in (used | {"record_bytes_max": self._record_bytes}).items():
            if amount > highest_value(name):
                warn(
                    f"the data needs a {name} of {amount:,}, and a cluster allows {highest_value(name):,} at most. "
                    "A cluster that is restored from this backup has all the data, but refuses more of that kind"
                )
        for stream in self._streams:
            if len(stream.holds) > GROUPS_MAX:
                warn(
                    f"stream {stream.head.name!r} has {len(stream.holds):,} groups, and a cluster allows "
                    f"{GROUPS_MAX:,}. In a cluster restored from this backup, none can commit until you delete some"
                )
        raised = {name: max(getattr(settings, name), min(limit, highest_value(name))) for name, limit in wanted.items()}
        return replace(settings, **raised)

    def write_checkpoint(self, scratch: Path, settings: Settings, cluster_id: str) -> CheckpointReader:
        """Return an open checkpoint whose file has no name any more."""
        sessions = Sessions(settings.sessions_max)
        sessions.now_ms = self.log_time_ms
        counters = [self.revision, settings.quota_bytes, 0, self._leases.starts, list(LoggedLimits.of(settings))]
        keys = key_sections.write_sections(counters, self._leases.capture(), View(self.pairs, {}, None).pairs(), ())
        totals = stream_sections.Totals(self._last_stream, limits_of(settings))
        streams = stream_sections.write_sections(totals, self._streams, ())
        snapshot = MachineSnapshot(wire.VERSION, INDEX, sessions, Capture(keys), {Streams().name: Capture(streams)})
        meta = SnapshotMeta(INDEX, FIRST_EPOCH, Configuration(), self.log_time_ms)
        disk = PosixDisk()
        with tempfile.TemporaryDirectory(dir=scratch, prefix=".zcluster-backup-") as directory:
            writer = CheckpointWriter(disk, Path(directory), meta, cluster_id, list(self._starts))
            try:
                for chunk in snapshot.chunks():
                    writer.write(chunk)
                return CheckpointReader(disk, writer.finish())
            finally:
                writer.abort()


def _largest_record(payload: bytes) -> int:
    keys, values = decode_payload(payload)
    keys = keys or [None] * len(values)
    return max(len((key or "").encode()) + len(value) for key, value in zip(keys, values, strict=True))

"""Answers `wire.ENTRIES` requests, by which an archive fetches committed log entries.

Any replica answers with entries that it has applied. Recent entries come from memory, and a disk thread reads older
entries from the log's files. While the cluster has an archive, the replica keeps the log files that are not archived
yet. It stops keeping them if they exceed the size of HELD_SEGMENTS segments, or if the disk is low on free space.
"""

import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec

from zcluster.base import wire
from zcluster.base.types import NEVER, Entry, Index
from zcluster.consensus.core import Core
from zcluster.errors import StorageError
from zcluster.node.disk_thread import DiskThread
from zcluster.node.replica import Replica
from zcluster.node.requests import Waiter
from zcluster.storage.recover import Store
from zcluster.system.settings_watch import SettingsWatch

ANSWER_BYTES_MAX: Final = 8 << 20
HELD_SEGMENTS: Final = 16
FREE_BYTES_MIN: Final = 512 << 20
READS_MAX: Final = 8

_decode_request = msgspec.msgpack.Decoder(wire.EntriesRequest).decode


class LogExport:
    """Serves one replica's log to readers such as the archiver. `send` takes a client, a head and a body."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        settings: SettingsWatch,
        thread: DiskThread,
        send: Callable[[bytes, bytes, bytes], object],
    ) -> None:
        assert isinstance(replica.core, Core)
        self._replica = replica
        self._core = replica.core
        self._reader = store.log_reader
        self._thread = thread
        self._send = send
        self._final_from = store.recovered.final_from
        self._directory = store.directory
        self._settings = settings
        self._held_from: Index = 1  # the archive needs the whole log until the archiver reports its position
        self._reads = 0

    def checkpoint_received(self) -> None:
        """Stop serving the log files that precede a received checkpoint, since they may hold uncommitted entries."""
        self._final_from = self._core.log.first_index

    def keeps_from(self) -> Index:
        """Return the first index that the log's files must keep for the archive. The log's helper thread calls this."""
        settings, held_from = self._settings.spec.settings, self._held_from
        if not settings.archive or self._reader.stop_after(held_from, HELD_SEGMENTS * settings.segment_bytes) < NEVER:
            return NEVER
        with suppress(OSError):
            if shutil.disk_usage(self._directory).free >= FREE_BYTES_MIN:
                return held_from
        return NEVER

    def take(self, waiter: Waiter, body: bytes) -> None:
        """Answer a request, at once or after reading the files."""
        try:
            request = _decode_request(body)
        except wire.DecodeError as error:
            self._reply(waiter, wire.FAILED, [wire.E_BAD_REQUEST, f"not a request for entries: {error}"])
            return
        if request.hold_from:
            self._held_from = request.hold_from
        first, stop = request.first, self._replica.applied_index + 1
        bytes_max = min(request.bytes_max, ANSWER_BYTES_MAX)
        if first >= stop or bytes_max <= 0:
            self._answer(waiter, [])
        elif first > self._core.log.stored_index:
            self._answer(waiter, self._core.log.slice(first, stop, bytes_max))
        elif first < self._final_from:
            self._answer(waiter, None)
        else:
            self._read_files(waiter, first, min(stop, self._reader.stop_after(first, bytes_max)))

    def _read_files(self, waiter: Waiter, first: Index, stop: Index) -> None:
        stop = min(stop, self._core.log.stored_index + 1, self._core.unstable.first_in_flight())
        if stop <= first or self._reads >= READS_MAX:
            self._reply(waiter, wire.BUSY, ["the log's files are busy"])
            return
        self._reads += 1
        self._thread.submit(partial(self._reader.read, first, stop), partial(self._files_read, waiter))

    def _files_read(self, waiter: Waiter, result: list[Entry] | StorageError) -> None:
        self._reads -= 1
        self._answer(waiter, None if isinstance(result, StorageError) else result)

    def _answer(self, waiter: Waiter, entries: list[Entry] | None) -> None:
        replica = self._replica
        answer = wire.Entries(entries, replica.applied_index, self._core.log.last_index, replica.version)
        self._reply(waiter, wire.RESULT, answer)

    def _reply(self, waiter: Waiter, kind: int, content: object) -> None:
        client, request = waiter
        self._send(client, wire.pack_head(kind, request), wire.encode(content))

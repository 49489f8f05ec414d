"""A backup's keys and records, in the form that they need in etcd and NATS.

    a stored value depends on    where                                       what the move does
    a stream's id or offsets     groups, origins of dead letters, objects    keeps both
    a lease                      locks, elections, job runners, members      leaves the key out: its holder is gone
    a revision                   a workflow's later messages                 sorts them before all future ones
                                 the answers in the gateway's receipts       writes their revisions out
    an append in a transaction   parked dead letters                         appends them to their stream
    the cluster's id             the checksums in an object's calls          nothing: a copy ignores another cluster's

Keys are in memory, as in a node. Records are read from the file, a page at a time.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby, starmap
from typing import Final, NamedTuple
from urllib.parse import unquote

import msgspec

from zcluster.base.owned_files import ReadFile
from zcluster.base.wire import OP_GET_META
from zcluster.gateway import receipt_format
from zcluster.jobs.calls.messages import key_in_new_store
from zcluster.machines.kv.leases import OWN
from zcluster.machines.kv.store import KvStore
from zcluster.machines.streams.blocks import ENTRY, Blocks, Entry, Index, SegmentFile, decode_records
from zcluster.machines.streams.records import Record
from zcluster.machines.streams.service import Streams
from zcluster.machines.streams.state import Head, StreamState
from zcluster.node.backup import SeedState
from zcluster.storage.backup_file import Manifest
from zcluster.streams.groups import letters

PAGE_BYTES: Final = 256 << 10

Progress = Callable[[str, int, int], None]
"""Called with the name of the present work, such as "copying keys", the amount done and the amount in all."""


class Pair(NamedTuple):
    """A key. `ttl_s` is its remaining time, rounded up, or 0 if it does not expire."""

    key: str
    value: bytes
    ttl_s: int


class SavedStream:
    """One stream of a backup."""

    def __init__(self, state: StreamState, read_file: ReadFile) -> None:
        self.head = state.head
        self.holds = state.holds
        self.size_bytes = state.size_bytes
        self._state = state
        self._read_file = read_file

    def records(self, start: int) -> Iterator[Record]:
        """Yield the records that the stream holds, from this offset on."""
        start = max(start, self.head.first)
        for index, payloads in self._pages(start):
            while payloads:  # a block that cannot be decoded ends a list, and raises at the start of the next
                records = decode_records(index, payloads, start)
                yield from records
                done = Index(index).holding(records[-1].offset + 1)
                index, payloads = index[done * ENTRY.size :], payloads[done:]

    def blocks(self) -> Iterator[tuple[Entry, bytes]]:
        """Yield the blocks that the stream holds, each with its payload. The first may begin with trimmed records."""
        for index, payloads in self._pages(self.head.first):
            yield from zip(starmap(Entry, ENTRY.iter_unpack(index)), payloads, strict=True)

    def _pages(self, start: int) -> Iterator[tuple[bytes, list[bytes]]]:
        for segment in self._state.segments:
            if segment.end > start:
                file = SegmentFile(self._read_file(segment.file), segment.file.size_bytes, segment.block_count)
                yield from _pages_of(file, start)
        yield from _pages_of(self._state.tail, start)


def _pages_of(blocks: Blocks | SegmentFile, start: int) -> Iterator[tuple[bytes, list[bytes]]]:
    number = blocks.index.holding(start)
    while number < len(blocks.index):
        index, payloads = blocks.slice(number, PAGE_BYTES)
        yield index, payloads
        number += len(payloads)


@dataclass
class Contents:
    """All that moves.

    Attributes:
        pairs: In the order of their keys.
        leased_keys: The keys that are left out.
    """

    pairs: list[Pair] = field(default_factory=list)
    leased_keys: list[str] = field(default_factory=list)
    streams: list[SavedStream] = field(default_factory=list)


def streams_of(state: SeedState) -> Streams:
    (service,) = (service for service in state.machine.services.values() if isinstance(service, Streams))
    return service


def contents_of(state: SeedState, manifest: Manifest) -> Contents:
    """Convert a backup's state. The result depends on nothing else, so a repeated restore gets the same one."""
    store = state.machine.kv
    contents = Contents()
    parked = {}
    for key, value in store.items():
        if store.leases.owner.get(key, OWN) != OWN:
            contents.leased_keys.append(key)
        elif key.startswith(letters.ROOT):
            parked[key] = value
        else:
            contents.pairs.append(_moved_pair(store, key, value))
    contents.pairs.sort()
    streams = streams_of(state).streams
    _deliver(parked, streams, unused_id=manifest.created_ms)
    contents.streams = [SavedStream(stream, state.read_file) for stream in streams.values()]
    return contents


def _moved_pair(store: KvStore, key: str, value: bytes) -> Pair:
    if key.startswith(receipt_format.PREFIX):
        revision, _ = store.query([[OP_GET_META, key]])[0]
        value = _with_revisions(value, revision)
    left_ms = store.leases.left_ms(key)
    ttl_s = 0 if left_ms is None else max(1, (left_ms + 999) // 1000)
    return Pair(key_in_new_store(key), value, ttl_s)


def _with_revisions(stored: bytes, revision: int) -> bytes:
    """Replace the placeholders in a receipt, which count from its own revision. Return any other value as it is."""
    with suppress(ValueError):
        receipt = receipt_format.decode(stored)
        match receipt.answer:
            case [bool(), list(results)]:
                receipt_format.fill_revisions(results, revision, is_shared=False)
                return msgspec.msgpack.encode(receipt)
    return stored


def _deliver(parked: dict[str, bytes], streams: dict[str, StreamState], unused_id: int) -> None:
    """Append the parked dead letters to their streams, which may not exist yet; see `groups.letters`."""
    for prefix, keys in groupby(parked, lambda key: key.rpartition("/")[0]):
        name = unquote(prefix.removeprefix(letters.ROOT).partition("/")[0])
        stream = streams.setdefault(name, StreamState(Head(name, unused_id)))
        stream.tail.append(stream.head.end, 0, 1, b"".join(parked[key] for key in keys))
        stream.head.end += 1


def batches[T](items: Iterable[T], size_of: Callable[[T], int], count_max: int, bytes_max: int) -> Iterator[list[T]]:
    """Cut items into lists within both bounds. A larger item gets a list of its own."""
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        size_bytes = size_of(item)
        if batch and (len(batch) == count_max or batch_bytes + size_bytes > bytes_max):
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(item)
        batch_bytes += size_bytes
    if batch:
        yield batch

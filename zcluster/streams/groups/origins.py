"""Which group each dead letter comes from. A letter is only a key and a value, and groups may share their stream.

    zcluster/dead-letter-origins/STREAM/ID/latest    the Origin of the newest run
                                          /OFFSET    the Origin of the run of letters that begins at this offset

A run ends where the next one begins, so a stream that one group fills needs two keys, however many letters it has. The
letters before the first run, as those of earlier releases, have no known origin. ID is that of the stream of letters.
"""

from bisect import bisect_right
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import msgspec

from zcluster.client.steps import CALL_S, EitherKV, Steps
from zcluster.errors import InvalidInput
from zcluster.machines.streams.records import NewRecords, StreamInfo
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups.layout import encode

ROOT: Final = "zcluster/dead-letter-origins/"
PRUNED_AT_ONCE: Final = 100


class Origin(msgspec.Struct, frozen=True, omit_defaults=True):
    """The group that has given some letters up. Its names are empty if it is unknown."""

    stream: str = ""
    group: str = ""
    is_replayed: bool = False


UNKNOWN: Final = Origin()


class Run(NamedTuple):
    """The letters from offset `start` up to `stop`, which have one origin."""

    start: int
    stop: int
    origin: Origin


def _prefix_of(name: str) -> str:
    return f"{ROOT}{quote(name, safe='')}/"


def _latest_key(stream: StreamInfo) -> str:
    return f"{_prefix_of(stream.name)}{stream.id:020d}/latest"


def run_key(stream: StreamInfo, offset: int) -> str:
    """Return the key of the run that begins at an offset."""
    return f"{_prefix_of(stream.name)}{stream.id:020d}/{offset:020d}"


def queue_letter(
    backend: StreamBackend, transaction: Any, name: str, letter: NewRecords, origin: Origin
) -> Steps[None]:
    """Add the append of a letter, and the note of its origin, to a transaction.

    If another group is faster, the transaction's result is false or it raises Conflict. Build it again then.

    Raises:
        NotSupported: the streams are in another system than the keys.
    """
    backend.require_transactions()
    stream = yield from backend.info(name, CALL_S)
    if not stream.exists:
        stream = yield from backend.configure(name, {}, CALL_S)
    latest_key, value = _latest_key(stream), encode(origin)
    latest = yield lambda kv, seconds: kv.get(latest_key, timeout=seconds)
    if latest == value:
        backend.append_in(transaction, name, letter, None)
    else:
        backend.append_in(transaction, name, letter, stream.end)
        transaction.put(latest_key, value)
        transaction.put(run_key(stream, stream.end), value)
        yield from prune(backend, name)
    transaction.compare(latest_key, latest)


class Origins:
    """The runs of a stream of letters. `values` must have been read after `stream` was described."""

    def __init__(self, stream: StreamInfo, values: dict[str, bytes]) -> None:
        self.stream = stream
        self.values = values

    def runs(self) -> list[Run]:
        """Return the runs of the letters that the stream holds, in order.

        Raises:
            InvalidInput: The key of a run does not hold an Origin.
        """
        stream = self.stream
        starts = sorted(int(name) for key in self.values if (name := key.rpartition("/")[2]).isdecimal())
        passed = bisect_right(starts, stream.first)
        origin = self._origin_at(starts[passed - 1]) if passed else UNKNOWN
        runs = []
        start = stream.first
        for stop in starts[passed:]:
            if stop >= stream.end:
                break
            runs.append(Run(start, stop, origin))
            start = stop
            origin = self._origin_at(stop)
        if start < stream.end:
            runs.append(Run(start, stream.end, origin))
        return runs

    def _origin_at(self, offset: int) -> Origin:
        key = run_key(self.stream, offset)
        try:
            return msgspec.json.decode(self.values[key], type=Origin)
        except msgspec.DecodeError as error:
            raise InvalidInput(f"the key {key!r} does not hold an origin ({error}); delete it") from None

    def mark_replayed(self, transaction: Any, run: Run, stop: int) -> dict[str, bytes]:
        """Queue the note that a run is replayed up to `stop`. Return the values that this stores.

        The transaction fails if another replay has been faster, or if another run has begun at `stop` meanwhile.
        """
        start_key, stop_key = run_key(self.stream, run.start), run_key(self.stream, stop)
        changes = {start_key: encode(msgspec.structs.replace(run.origin, is_replayed=True))}
        if stop_key not in self.values:
            changes[stop_key] = encode(run.origin)
        for key, value in changes.items():
            transaction.compare(key, self.values.get(key))
            transaction.put(key, value)
        return changes


def read_origins(backend: StreamBackend, name: str) -> Steps[Origins]:
    stream = yield from backend.info(name, CALL_S)
    prefix = _latest_key(stream).removesuffix("latest")
    return Origins(stream, dict((yield lambda kv, seconds: kv.list(prefix, timeout=seconds))))


def prune(backend: StreamBackend, name: str) -> Steps[None]:
    """Delete the keys of the runs that a stream no longer holds, and those of deleted streams of this name."""
    while keys := sorted((yield lambda kv, seconds: kv.list(_prefix_of(name), limit=PRUNED_AT_ONCE, timeout=seconds))):
        stream = yield from backend.info(name, CALL_S)
        own_prefix = _latest_key(stream).removesuffix("latest")
        passed = [key for key in keys if key.startswith(own_prefix) and key <= run_key(stream, stream.first)]
        unneeded = [key for key in keys if not key.startswith(own_prefix)] + passed[:-1]
        if not unneeded:
            return
        yield partial(_delete, unneeded)


def _delete(keys: list[str], kv: EitherKV, seconds: float) -> object:
    transaction = kv.transaction()
    for key in keys:
        transaction.delete(key)
    return transaction.commit(seconds)

"""Dead letters that wait in the store, because the streams are full.

A stream with `until_consumed` frees its space only once the bad record is committed, and the commit needs space for the
dead letter. So the commit parks the letter in keys, and a member appends it when there is room:

    zcluster/dead-letters/STREAM/TIME-RANDOM-ORIGIN/PART     the pieces of its payload (`machines.streams.blocks`)

STREAM is the stream of dead letters. The keys belong to no group, so they outlast the deletion of the one that failed.
ORIGIN names that group (see `origins`); earlier releases leave it out.
"""

from functools import partial
from typing import Any, Final
from urllib.parse import quote, unquote

from zcluster.client.lookup import random_number
from zcluster.client.steps import CALL_S, EitherKV, Steps
from zcluster.errors import Conflict, LimitReached
from zcluster.machines.streams.blocks import decode_payload, encode_payload
from zcluster.machines.streams.records import NewRecords
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups import origins
from zcluster.streams.groups.origins import Origin

ROOT: Final = "zcluster/dead-letters/"


def prefix_of(stream: str) -> str:
    """Return the prefix of the letters that are parked for this stream."""
    return f"{ROOT}{quote(stream, safe='')}/"


def park(
    transaction: Any,
    stream: str,
    letter: NewRecords,
    time_ms: int,
    value_bytes_max: int,
    origin: Origin = origins.UNKNOWN,
) -> None:
    """Add the writes that park a letter for `stream` to a transaction."""
    group = f"{quote(origin.stream, safe='')}:{quote(origin.group, safe='')}"
    prefix = f"{prefix_of(stream)}{time_ms:015d}-{random_number():x}-{group}/"
    payload = encode_payload(letter)
    for part, start in enumerate(range(0, len(payload), value_bytes_max)):
        transaction.put(f"{prefix}{part:05d}", payload[start : start + value_bytes_max])


def deliver(kv: EitherKV, backend: StreamBackend, stream: str) -> Steps[bool]:
    """Append the parked letters, oldest first and each exactly once. Return False if there is no room for all."""
    while first := (yield partial(_list, prefix_of(stream), 1)):
        if parts := (yield partial(_list, min(first).rpartition("/")[0] + "/", None)):
            try:
                yield from _move(kv, backend, stream, parts)
            except LimitReached:
                return False
            except Conflict:  # another group has appended a letter meanwhile
                continue
    return True


def _list(prefix: str, limit: int | None, kv: EitherKV, seconds: float) -> object:
    return kv.list(prefix, limit=limit, timeout=seconds)


def _move(kv: EitherKV, backend: StreamBackend, stream: str, parts: dict[str, bytes]) -> Steps[None]:
    """Append one parked letter to its stream and delete its keys, in one transaction that only one member can win."""
    transaction = kv.transaction()
    last = max(parts)
    transaction.compare(last, parts[last])
    letter = NewRecords(*decode_payload(b"".join(parts.values())))
    if backend.appends_in_transactions:
        yield from origins.queue_letter(backend, transaction, stream, letter, _origin_of(last))
    else:  # it was parked before a move. A crash or a second member leaves it twice, rather than not at all
        yield from backend.append(stream, letter, None, CALL_S)
    for key in parts:
        transaction.delete(key)
    yield lambda _, seconds: transaction.commit(seconds)


def _origin_of(key: str) -> Origin:
    """Return the group that the key of a parked letter names, or UNKNOWN for a key of an earlier release."""
    fields = key.split("/")[-2].split("-", 2)
    if len(fields) < 3:
        return origins.UNKNOWN
    stream, _, group = fields[2].partition(":")
    return Origin(unquote(stream), unquote(group))

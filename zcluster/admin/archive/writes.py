"""Tells writes from the entries that even an idle cluster logs, and finds the oldest write after an index.

An entry is no write if it is a no-op, changes the members, or only registers sessions, marks a digest, or counts the
time of ttls and leases. Such entries are archived together with the next write. An expiry is a write.
"""

from typing import Final

import msgspec

from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, Entry, Index
from zcluster.config import ClusterSpec
from zcluster.host.platform.clock import monotonic
from zcluster.system.ask import ask

_UPKEEP: Final = (wire.OP_REGISTER, wire.OP_MARK, wire.OP_JUMP, wire.OP_TICK, wire.OP_IDLE, wire.OP_RESUME)
_LOOK_BYTES: Final = 64 << 10


class _FrameHead(msgspec.Struct, array_like=True, gc=False):
    session: int
    id: int


def is_write(entry: Entry) -> bool:
    if entry.kind != KIND_FRAMES:
        return False
    payload = wire.decode_payload(entry.data)
    return payload.group != wire.GROUP_FRAMES or not all(map(_is_upkeep, payload.frames))


def _is_upkeep(frame: bytes) -> bool:
    try:
        if wire.decode(frame, type=_FrameHead).id:
            return False
        return all(isinstance(op, list) and op and op[0] in _UPKEEP for op in wire.decode_frame(frame).ops)
    except wire.DecodeError:
        return False


def oldest_write_ms(spec: ClusterSpec, node: str, after: Index, timeout_s: float) -> int | None:
    """Return the wall time of the first write after an index, or None if `node` has applied none.

    Raises:
        LookupError: The node is silent, or no longer has these entries.
    """
    give_up = monotonic() + timeout_s
    while True:
        request = wire.encode(wire.EntriesRequest(after + 1, _LOOK_BYTES))
        kind, body = ask(spec, [node], wire.ENTRIES, request, timeout_s=give_up - monotonic()).get(node, (0, b""))
        answer = wire.decode(body, type=wire.Entries) if kind == wire.RESULT else None
        if answer is None or answer.entries is None:
            raise LookupError(f"{node} does not give the entries after {after}")
        for entry in filter(is_write, answer.entries):
            return wire.decode_payload(entry.data).log_time_ms
        after += len(answer.entries)
        if after >= answer.applied_index:
            return None

"""The lanes of a blocking client: which calls get one, and how a caller waits on it.

A lane carries the first attempt of a call, past the client's lock, queues, poller and background thread. It never
retries. After anything but a plain result, `ClientSession.adopt` takes over the same bytes, so retries have one logic.

A caller takes an idle lane out of its list. Other threads, finalizers and signal handlers then get another lane, or
none. A lane numbers its writes in a session that the connection has lent it, so it shares no state and needs no shield.
An exception may lose a lane at any point: garbage collection closes it, and a later call opens a new one.
"""

from __future__ import annotations

import sys
import weakref
from collections import defaultdict
from typing import Any, Final, Protocol

from zcluster.base import wire
from zcluster.base.types import MS, NO_REPLICA, Nanoseconds, ReplicaId
from zcluster.client.channel import DESCRIPTORS_MAX
from zcluster.client.requests import SILENCE_NS, Ops, ReadGroup, timeout_ns
from zcluster.client.session import ClientSession, FirstAttempt, SessionIds, is_error
from zcluster.client.shield import SignalArrived, shielded, sleep_until_signal
from zcluster.platform.clock import monotonic_ns
from zcluster.transport.lanes import MESSAGE_BYTES_MAX, Lane, lane_path

CALL_BYTES_MAX: Final = MESSAGE_BYTES_MAX - 1024
CLIENT_LANES_MAX: Final = 16
"""If more threads than this call at once, they share frames on the connection instead."""
FIRST_CALLS: Final = 2
"""This many calls take the connection first, so that a client that makes few needs no extra descriptor."""
CALLS_AFTER_REFUSAL: Final = 256
CALLS_AFTER_LARGE_REPLY: Final = 64
"""A reply that is too large for a lane must be asked for again, and similar calls tend to follow."""
LOOK_EVERY_MS: Final = 10
"""A waiting caller looks this often for a new leader."""

_TIMEOUT_S_MIN: Final = LOOK_EVERY_MS / 1000
_NUMBERS: Final = (int, float)
_RESULT: Final = wire.RESULT
_HEAD_BYTES: Final = wire.HEAD_BYTES
_encode: Final = wire.encode
_decode: Final = wire.decode
_loaded_modules: Final = sys.modules


class Owner(Protocol):
    """The connection that has the lanes."""

    session: ClientSession

    def endpoint_of(self, replica: ReplicaId) -> str:
        """Return the address of a node's socket for clients, or "" if it is not known."""

    def lend_session(self) -> SessionIds | None:
        """See `ClientSession.lend_session`."""

    def adopt_interrupted(self, attempt: FirstAttempt, timeout: float) -> None:
        """Go on with an attempt whose caller has left through an exception."""


class _SessionLane(Lane):
    """A lane, and the session of its writes once it has made one."""

    __slots__ = ("ids",)

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.ids: SessionIds | None = None


class Lanes:
    """All lanes of one connection, for any of its threads."""

    def __init__(self) -> None:
        self._idle: defaultdict[ReplicaId, list[_SessionLane]] = defaultdict(list)
        self._all: weakref.WeakValueDictionary[int, Lane] = weakref.WeakValueDictionary()
        self._calls_without = FIRST_CALLS  # the next calls that get no lane
        self._is_closed = False

    def call(self, owner: Owner, ops: Ops, group: ReadGroup | None, timeout: float) -> list[Any] | FirstAttempt | None:
        """Make the first attempt of a read, or of a write if `group` is None.

        This is one function, because each further call would cost a busy web server several percent of its writes.

        Returns:
            A result for each operation, none of them an error. Or the attempt, for `ClientSession.adopt`. Or None, if
                nothing was sent.
        """
        if self._calls_without > 0:
            self._calls_without -= 1
            return None
        if type(timeout) not in _NUMBERS or not timeout >= _TIMEOUT_S_MIN or "gevent.monkey" in _loaded_modules:
            return None  # under gevent, a wait on a lane would stop all greenlets
        session = owner.session
        replica = session.lane_target(group)
        try:
            lane: _SessionLane | None = self._idle[replica].pop()
        except IndexError:
            lane = self._open(owner, replica) if replica != NO_REPLICA else None
        if lane is None:
            return None
        ids = None
        if group is not None:
            kind, body = wire.READ, _encode((*group, ops))
        elif ids := lane.ids or owner.lend_session():
            lane.ids = ids
            frame_id = ids.next_id
            ids.next_id = frame_id + 1
            kind, body = wire.WRITE, _encode((ids.session, frame_id, frame_id, ops))
        else:
            self._idle[replica].append(lane)
            return None
        if len(body) > CALL_BYTES_MAX:
            self._idle[replica].append(lane)
            return None
        began, term = monotonic_ns(), session.nodes.term
        try:
            reply = lane.exchange(kind, body, LOOK_EVERY_MS)
            if reply is None:
                reply = _wait(lane, session, term, began + min(timeout_ns(timeout), SILENCE_NS))
        except BaseException:
            owner.adopt_interrupted(FirstAttempt(ops, group, body, replica, term, began, ids), timeout)
            raise
        if reply and reply[0] == _RESULT and len(reply) > _HEAD_BYTES:
            values = _decode(reply[_HEAD_BYTES:])
            if type(values) is list and (list not in map(type, values) or not any(map(is_error, values))):
                self._idle[replica].append(lane)
                return values
        return self._give_up(lane, FirstAttempt(ops, group, body, replica, term, began, ids), reply)

    def _give_up(self, lane: _SessionLane, attempt: FirstAttempt, reply: bytes | None) -> FirstAttempt:
        """Note in an attempt what became of it, and keep its lane if that is still sound."""
        attempt.is_unsent = lane.is_unsent
        if reply:
            attempt.reply_kind, attempt.reply_body = reply[0], reply[_HEAD_BYTES:]
            if not attempt.reply_body:
                self._calls_without = CALLS_AFTER_LARGE_REPLY
        if attempt.ids is not None and not attempt.is_settled:
            lane.ids = None  # its next frame would abandon this one
        if reply != b"":
            self._idle[attempt.replica].append(lane)
        elif not lane.has_answered:  # the node has as many lanes as it may
            self._calls_without = CALLS_AFTER_REFUSAL
        return attempt

    @shielded
    def _open(self, owner: Owner, replica: ReplicaId) -> _SessionLane | None:
        if self._is_closed:
            return None
        if len(self._all) >= CLIENT_LANES_MAX:
            for other, lanes in list(self._idle.items()):
                if other != replica:  # such as an earlier leader
                    lanes.clear()
            return None
        path = lane_path(owner.endpoint_of(replica))
        try:
            lane = None if path is None else _SessionLane(path)
        except ConnectionRefusedError:  # the node was killed
            return None
        except OSError:
            lane = None
        if lane is None or lane.fileno() >= DESCRIPTORS_MAX:
            self._calls_without = CALLS_AFTER_REFUSAL
            return None
        self._all[id(lane)] = lane
        return lane

    def close(self) -> None:
        """Close the idle lanes, and end the waits on the others."""
        self._is_closed = True
        self._idle.clear()
        for reference in self._all.valuerefs():
            if (lane := reference()) is not None:
                lane.shut()


def _wait(lane: Lane, session: ClientSession, term: int, until: Nanoseconds) -> bytes | None:
    """Wait for a late reply, and return as `Lane.receive` does. A new leader or a deferred signal ends the wait."""
    while (left_ns := until - monotonic_ns()) > 0 and term == session.nodes.term:
        try:
            is_readable = sleep_until_signal(lane.poll, min(LOOK_EVERY_MS, left_ns / MS))
        except SignalArrived:
            return None
        if is_readable and (reply := lane.receive()) is not None:
            return reply
    return lane.receive()

"""The lanes of a blocking client: which calls get one, and how a caller waits on it.

A lane carries the first attempt of a call, past the client's queues, poller and background thread. It never retries.
After anything but a plain result, `ClientSession.adopt` takes over the same bytes, so retries have one logic.
If no reply has come by then, the channel listens on the lane, so a slow node's first answer still counts.

A caller takes an idle lane out of its list, so other threads and finalizers get another lane, or none. Its frame is
numbered in the client's one session, whose floor shuts out abandoned writes. Signal handlers wait until the call has
its result or has been adopted, so a handler's write comes after the one that it interrupts. An exception that another
thread sends may lose a lane: garbage collection closes it, and a later call opens a new one.
"""

from __future__ import annotations

import select
import sys
import weakref
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.base.types import MS, NO_REPLICA, Nanoseconds, ReplicaId
from zcluster.client.channel import Channel
from zcluster.client.requests import SILENCE_NS, Ops, ReadGroup, timeout_ns
from zcluster.client.session import ClientSession, FirstAttempt, is_error
from zcluster.client.shield import SignalArrived, sleep_until_signal
from zcluster.client.socket_set import DESCRIPTORS_MAX
from zcluster.platform.clock import monotonic_ns
from zcluster.transport.lanes import MESSAGE_BYTES_MAX, Lane, lane_path

CALL_BYTES_MAX: Final = MESSAGE_BYTES_MAX - 1024
CLIENT_LANES_MAX: Final = 16
"""If more threads than this call at once, they share frames on the connection instead."""
FIRST_CALLS: Final = 1
"""This many calls take the connection first, so that a client that makes few needs no extra descriptor."""
CALLS_AFTER_REFUSAL: Final = 256
READS_AFTER_LARGE_REPLY: Final = 64
"""The connection carries a large reply faster than a lane does, and similar reads tend to follow."""
LOOK_EVERY_MS: Final = 10
"""A waiting caller looks this often for a new leader. Signal handlers wait for the first look, and no longer."""

_TIMEOUT_S_MIN: Final = LOOK_EVERY_MS / 1000
_NUMBERS: Final = (int, float)
_RESULT: Final = wire.RESULT
_HEAD_BYTES: Final = wire.HEAD_BYTES
_encode: Final = wire.encode
_decode: Final = wire.decode
_loaded_modules: Final = sys.modules

AdoptOrphan = Callable[[FirstAttempt, float], None]
OnMessage = Callable[[ReplicaId, list[bytes], Nanoseconds], None]


class UnfinishedAttempt(NamedTuple):
    """An attempt for `ClientSession.adopt`, and its lane if a reply may still come there."""

    attempt: FirstAttempt
    silent_lane: Lane | None


class _AdoptedAttempt(NamedTuple):
    replica: ReplicaId
    number: int


class Lanes:
    """All lanes of one connection, for any of its threads. Its methods are for shielded callers.

    Args:
        channel: Has the lock of the session, and the nodes' addresses.
        adopt_orphan: Gets a write whose caller has left through an exception, and its timeout.
        on_message: Gets a late reply, as the channel's callback of that name does.
    """

    def __init__(
        self, session: ClientSession, channel: Channel, adopt_orphan: AdoptOrphan, on_message: OnMessage
    ) -> None:
        self._adopt_orphan = adopt_orphan
        self._on_message = on_message
        self._session = session
        self._channel = channel
        self._idle: defaultdict[ReplicaId, list[Lane]] = defaultdict(list)
        self._opening: dict[ReplicaId, Lane] = {}  # connected, but not yet accepted
        self._silent: dict[Lane, _AdoptedAttempt] = {}  # the channel listens on them
        self._all: list[weakref.ref[Lane]] = []
        self._calls_without = FIRST_CALLS  # the next calls that open no lane
        self._reads_without = 0  # the next reads that take none

    def call(self, ops: Ops, group: ReadGroup | None, timeout: float) -> list[Any] | UnfinishedAttempt | None:
        """Make the first attempt of a read, or of a write if `group` is None.

        This is one function, because each further call would cost a busy web server several percent of its writes.

        Returns:
            A result for each operation, none of them an error. Or a handover. Or None, if nothing was sent.
        """
        if type(timeout) not in _NUMBERS or not timeout >= _TIMEOUT_S_MIN or "gevent.monkey" in _loaded_modules:
            return None  # under gevent, a wait on a lane would stop all greenlets
        session = self._session
        nodes = session.nodes
        if group is None:
            replica = nodes.leader
        elif self._reads_without > 0:
            self._reads_without -= 1
            return None
        else:
            replica = session.read_target(group)
        idle = self._idle[replica]
        try:
            lane = idle.pop()
        except IndexError:
            if (opened := self._open(replica)) is None:
                return None
            lane = opened
        frame = None
        began, term = monotonic_ns(), nodes.term
        try:
            if group is not None:
                kind, body = wire.READ, _encode((*group, ops))
            else:
                with self._channel.lock:
                    numbered = session.frame_for_lane(ops)
                if numbered is None:
                    idle.append(lane)
                    return None
                kind, (frame, body) = wire.WRITE, numbered
            reply = lane.exchange(kind, body, LOOK_EVERY_MS)
            if reply is None:
                reply = self._wait(lane, term, began + min(timeout_ns(timeout), SILENCE_NS))
        except BaseException:
            self._channel.release_leaked_lock()
            if frame is not None:
                self._adopt_orphan(FirstAttempt(ops, group, frame, body, replica, term, began), timeout)
            raise
        if reply and reply[0] == _RESULT and len(reply) > _HEAD_BYTES:
            values = _decode(reply[_HEAD_BYTES:])
            if type(values) is list and (list not in map(type, values) or not any(map(is_error, values))):
                if frame is not None:
                    session.on_lanes.discard(frame)
                idle.append(lane)
                return values
        attempt = FirstAttempt(ops, group, frame, body, replica, term, began, lane.is_unsent, reply or b"")
        if reply is not None and not lane.has_ended:
            idle.append(lane)
        return UnfinishedAttempt(attempt, lane if reply is None else None)

    def _wait(self, lane: Lane, term: int, until: Nanoseconds) -> bytes | None:
        """Wait for a late or large reply, and return as `Lane.receive` does. A new leader or a signal ends the wait."""
        reply = lane.receive()
        while reply is None and (left_ns := until - monotonic_ns()) > 0 and term == self._session.nodes.term:
            try:
                sleep_until_signal(lane.poll, min(LOOK_EVERY_MS, left_ns / MS))
            except SignalArrived:
                return None
            reply = lane.receive()
        if reply is not None and len(reply) > MESSAGE_BYTES_MAX:
            self._reads_without = READS_AFTER_LARGE_REPLY
        return reply

    def listen(self, lane: Lane, replica: ReplicaId, number: int) -> None:
        """Pass the lane's late reply on, as the reply to the session's attempt `number`. Needs the lock."""
        self._silent[lane] = _AdoptedAttempt(replica, number)
        self._channel.watch(lane.fileno(), select.POLLIN, partial(self._take_late_reply, lane))

    def _take_late_reply(self, lane: Lane, events: int) -> None:
        reply = lane.receive()
        if reply is None:
            return
        replica, number = self._stop_listening(lane)
        if not lane.has_ended:
            self._idle[replica].append(lane)
        if len(reply) > _HEAD_BYTES:
            self._on_message(replica, [wire.pack_head(reply[0], number), reply[_HEAD_BYTES:]], monotonic_ns())

    def _stop_listening(self, lane: Lane) -> _AdoptedAttempt:
        self._channel.unwatch(lane.fileno())
        return self._silent.pop(lane)

    def _open(self, replica: ReplicaId) -> Lane | None:
        """Return a new lane once its node has accepted it. An earlier call has connected it, and did not wait."""
        self._calls_without -= 1
        if self._calls_without >= 0 or replica == NO_REPLICA or self._channel.closed:
            return None
        lane = self._opening.pop(replica, None)
        if lane is None:
            try:
                self._connect(replica)
            except BaseException:
                self._channel.release_leaked_lock()
                raise
        elif lane.is_accepted():
            return lane
        elif lane.has_ended:  # the node has as many lanes as it may
            self._calls_without = CALLS_AFTER_REFUSAL
        else:
            self._opening[replica] = lane
        return None

    def _connect(self, replica: ReplicaId) -> None:
        with self._channel.lock:
            self._drop_unneeded()
            if len(self._all) >= CLIENT_LANES_MAX:
                return
            path = lane_path(self._channel.endpoint(replica))
            try:
                lane = None if path is None else Lane(path)
            except ConnectionRefusedError:  # the node was killed
                return
            except OSError:
                lane = None
            if lane is None or lane.fileno() >= DESCRIPTORS_MAX:
                self._calls_without = CALLS_AFTER_REFUSAL
                return
            self._all.append(weakref.ref(lane))
            self._opening[replica] = lane

    def _drop_unneeded(self) -> None:
        """Drop the silent lanes whose calls have ended, and idle ones to nodes that get no calls. Needs the lock."""
        session = self._session
        for lane in [lane for lane, attempt in self._silent.items() if not session.awaits_reply(*attempt)]:
            self._stop_listening(lane)
        for replica, lanes in list(self._idle.items()):
            if replica not in (session.nodes.leader, session.nodes.read_target):
                lanes.clear()
        self._all = [reference for reference in self._all if reference() is not None]

    def close(self) -> None:
        """Close the idle lanes, and end the waits on the others. Needs the lock."""
        for silent_lane in list(self._silent):
            self._stop_listening(silent_lane)
        self._idle.clear()
        self._opening.clear()
        for reference in self._all:
            if (lane := reference()) is not None:
                lane.shut()


# Former name, kept for released programs.
Handover = UnfinishedAttempt

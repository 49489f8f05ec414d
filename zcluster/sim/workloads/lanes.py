"""The lanes of a simulated client: first attempts outside its session, which the session then adopts.

The sockets of `client.lanes` are left out. Every attempt is adopted, also one with a plain result: at its reply, after
the usual silence, or early, as when a signal interrupts its caller.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.base.types import MS, NO_REPLICA, Nanoseconds, ReplicaId
from zcluster.client.requests import SILENCE_NS, Ops, ReadGroup
from zcluster.client.session import ClientSession, FirstAttempt
from zcluster.sim.world import World

BLOCKING_SHARE: Final = 0.4
"""Of all clients, those that use lanes."""
INTERRUPTED_SHARE: Final = 0.1
INTERRUPTED_WITHIN: Final[Nanoseconds] = 5 * MS
FIRST_REQUEST: Final = 1 << 62
"""The session never reaches this request number, so a reply shows whom it is for."""


class _Waiting(NamedTuple):
    attempt: FirstAttempt
    token: Any
    deadline: Nanoseconds
    is_pipeline: bool


class SimulatedLanes:
    """Makes the first attempts of one client's calls.

    Args:
        send: Takes (replica, kind, request number, body), and returns False if nothing was sent.
        pump: Carries out the session's output.
    """

    def __init__(
        self,
        world: World,
        session: ClientSession,
        label: str,
        send: Callable[[ReplicaId, int, int, bytes], bool],
        pump: Callable[[], None],
    ) -> None:
        self._world = world
        self._session = session
        self._send = send
        self._pump = pump
        self._random = world.random(label)
        self._is_used = self._random.random() < BLOCKING_SHARE
        self._waiting: dict[int, _Waiting] = {}  # by request number
        self._adopted: dict[int, int] = {}  # request number -> the session's number for that attempt
        self._request = FIRST_REQUEST

    def maybe_send(
        self, ops: Ops, group: ReadGroup | None, token: Any, deadline: Nanoseconds, *, is_pipeline: bool
    ) -> bool:
        """Begin a call on a lane, if it may take one."""
        session, now = self._session, self._world.now
        replica = session.nodes.leader if group is None else session.read_target(group)
        if not self._is_used or replica == NO_REPLICA or ops[0][0] == wire.OP_SCAN:
            return False
        frame = None
        if group is not None:
            kind, body = wire.READ, wire.encode((*group, ops))
        elif (numbered := session.frame_for_lane(ops)) is not None:
            kind, (frame, body) = wire.WRITE, numbered
        else:
            return False
        self._request += 1
        attempt = FirstAttempt(ops, group, frame, body, replica, session.nodes.term, now)
        self._waiting[self._request] = _Waiting(attempt, token, deadline, is_pipeline)
        wait = min(SILENCE_NS, deadline - now)
        if not self._send(replica, kind, self._request, body):
            attempt.is_unsent = True
            wait = 0
        elif self._random.random() < INTERRUPTED_SHARE:
            wait = min(wait, self._random.randrange(INTERRUPTED_WITHIN))
        self._world.after(wait, self._hand_over, self._request)
        return True

    def maybe_take_reply(self, replica: ReplicaId, kind: int, request: int, body: bytes) -> bool:
        """Take a reply if it is for a lane. The session gets one that comes after the adoption."""
        if not FIRST_REQUEST < request <= self._request:
            return False
        waiting = self._waiting.get(request)
        if waiting is not None:
            waiting.attempt.reply = wire.pack_head(kind, request) + body
            self._hand_over(request)
        elif request in self._adopted:
            self._session.received(replica, kind, self._adopted.pop(request), body, self._world.now)
            self._pump()
        return True

    def _hand_over(self, request: int) -> None:
        waiting = self._waiting.pop(request, None)
        if waiting is None:
            return
        attempt, token, deadline, is_pipeline = waiting
        number = self._session.adopt(attempt, token, deadline, self._world.now, is_pipeline=is_pipeline)
        if not attempt.reply:
            self._adopted[request] = number
        self._pump()

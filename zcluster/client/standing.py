"""Long-lived requests to the leader, such as long polls and keep-alives. Pure.

The code calls them *standing* requests. They have no timeout, and are resent until they are answered.

A feature that waits on the leader subclasses `StandingRequest` and passes an instance to `ClientSession.start`. The
session sends it, follows redirects, backs off while the leader is busy and resends it to every new leader. The request
validates and handles its own answer:

    RESULT      is_valid_answer, then handle_answer, which may return the next request
    FAILED      handle_refusal, which ends the request or asks for a retry
    PROGRESS    handle_progress; the request stays in flight
    client closed, cluster replaced     handle_error

A feature that starts requests on a timer, or keeps state between requests, adds a `StandingSource`. `kv.standing` has
two examples: lease keep-alives and the long polls of watches.

Handlers run inside the session, so they must not block or call user code. They queue a notice instead
(`StandingRequests.notify`), which the connection delivers afterwards.
"""

from abc import ABC, abstractmethod
from collections import deque
from typing import Any, ClassVar, Final, Protocol, TypeVar

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.client.requests import Attempts, InFlightRequest
from zcluster.errors import Closed, Error

LEADER_CHECK_NS: Final = 2_000 * MS
"""The interval at which the client asks for the leader while a `parked` request is pending.

The check is needed because the announcement of a new leader can be lost.
"""
LEADER_TRUST_NS: Final = 2 * LEADER_CHECK_NS
"""An answered keep-alive postpones the periodic check for a new leader until this long after the answer.

This is longer than the renewal interval of a lease with a ttl of 10 seconds.
"""
PARKED_RESEND_NS: Final = 10_000 * MS
"""Resend a `parked` request, which is a long poll without a time limit, after this long without an answer."""


class Receiver(Protocol):
    """The addressee of a notice, such as a lease or a watch."""

    def receive(self, answer: Any) -> None: ...


class StandingRequest(InFlightRequest, ABC):
    """A long-lived request to the leader, which stays in flight until it is answered or cancelled.

    Attributes:
        parked: The request is a long poll without a time limit. The leader holds it until there is something to report,
            so silence is normal. A request that is not parked is resent with the usual backoff, and silence makes the
            client look for another leader.
        sent_at: The time of the latest attempt.
    """

    __slots__ = ("sent_at",)

    parked: ClassVar[bool] = False

    def __init__(self, kind: int, body: bytes, now: Nanoseconds) -> None:
        """Prepare a message of this `kind` (see `zcluster.base.wire`) with an encoded `body`."""
        super().__init__(kind, body, None, None, to_leader=True)
        self.sent_at = now

    @abstractmethod
    def is_valid_answer(self, answer: Any) -> bool:
        """Check the shape of a decoded RESULT. An invalid answer is ignored, and the request is resent later."""

    @abstractmethod
    def handle_answer(self, answer: Any, number: int, now: Nanoseconds) -> StandingRequest | None:
        """Handle the answer to attempt `number`, which ends this request. Return the next request, if any."""

    @abstractmethod
    def handle_refusal(self, code: int, text: str, now: Nanoseconds) -> bool:
        """Handle an error from the leader. Return True to retry after a backoff, or False to end the request."""

    @abstractmethod
    def handle_error(self, error: Error) -> None:
        """Handle the end of the request without an answer."""

    def handle_cluster_replaced(self) -> None:
        """Handle the end of the request after a new cluster has replaced the old cluster."""
        self.handle_error(Closed("the cluster was removed, and a new one was created in its place"))

    def handle_progress(self, position: int) -> None:
        """Handle the leader's report that it still holds the request, and has found nothing up to `position`."""

    def sent(self, now: Nanoseconds) -> None:
        self.sent_at = now
        if self.parked:
            self.retry_at = NEVER
        else:
            super().sent(now)

    def wait_for_target(self, now: Nanoseconds) -> None:
        if self.parked:
            self.retry_at = NEVER  # the session sends it as soon as it learns of a leader
        else:
            super().wait_for_target(now)

    def is_due(self, now: Nanoseconds) -> bool:
        return self.retry_at <= now or (self.parked and self.sent_at <= now - PARKED_RESEND_NS)


class StandingSource:
    """Keeps the state for one kind of long-lived request, and creates those requests.

    Each session has at most one instance of each subclass; see `StandingRequests.source`.
    """

    def __init__(self, standing: StandingRequests) -> None:
        self.standing = standing

    def turn(self, now: Nanoseconds) -> None:
        """Run the timed work: add the requests that are due, and remove the obsolete requests."""

    def next_deadline(self, now: Nanoseconds) -> Nanoseconds:
        """Return the time at which `turn` must run next."""
        return NEVER

    def clean_up(self) -> list[tuple[int, bytes]]:
        """Do the work announced through `StandingRequests.dirty`. Return (kind, body) of messages for the leader.

        These messages are sent once and not acknowledged, so the loss of a message must be harmless.
        """
        return []

    def handle_cluster_replaced(self) -> None:
        """Forget the state that belonged to the old cluster."""

    def handle_close(self) -> None:
        """Forget everything: the client is closed."""


Source = TypeVar("Source", bound=StandingSource)


class StandingRequests:
    """The long-lived requests (long polls and keep-alives) of one session, and their schedule.

    Attributes:
        next_at: The time at which the session must next call `due`.
        notices: (receiver, value) pairs that the session's driver takes and delivers.
        dirty: Sources that need `clean_up`. Appending is thread-safe, so the callback of a weak reference may do it.
        leader_announced: Since the last periodic check, a node has named the leader or reported that there is none,
            or the leader has answered a keep-alive.
    """

    __slots__ = (
        "_attempts",
        "_check_leader_at",
        "_parked",
        "_prompt",
        "_sources",
        "dirty",
        "leader_announced",
        "next_at",
        "notices",
    )

    def __init__(self, attempts: Attempts) -> None:
        self.next_at: Nanoseconds = NEVER
        self.notices: list[tuple[Receiver, Any]] = []
        self.dirty: deque[StandingSource] = deque()
        self.leader_announced = True
        self._attempts = attempts
        self._prompt: dict[StandingRequest, None] = {}  # this dict and `_parked` serve as ordered sets
        self._parked: dict[StandingRequest, None] = {}
        self._sources: dict[type[StandingSource], StandingSource] = {}
        self._check_leader_at: Nanoseconds = 0

    # -- for requests and sources -------------------------------------------------------------------------------------
    def source(self, kind: type[Source]) -> Source:
        """Return this session's instance of a source class, creating it at first use."""
        source = self._sources.get(kind)
        if not isinstance(source, kind):
            source = self._sources[kind] = kind(self)
        return source

    def add(self, request: StandingRequest, now: Nanoseconds) -> None:
        """Register a request without sending it.

        If a source adds a request in its `turn` method, the session sends the request right after that method.
        """
        if not request.parked:
            self._prompt[request] = None
            return
        if not self._parked:
            self._check_leader_at = now + LEADER_CHECK_NS
            self.leader_announced = True
        self._parked[request] = None
        self.wake_by(self._check_leader_at)

    def remove(self, request: StandingRequest) -> None:
        """End a request. Late answers to its other attempts are ignored."""
        self._attempts.drop(request)
        del (self._parked if request.parked else self._prompt)[request]

    def notify(self, receiver: Receiver, value: Any) -> None:
        self.notices.append((receiver, value))

    def wake_by(self, time: Nanoseconds) -> None:
        self.next_at = min(self.next_at, time)

    def confirm_leader(self, now: Nanoseconds) -> None:
        """Note that the presumed leader has just proved that it leads. Call `schedule` afterwards."""
        self._check_leader_at, self.leader_announced = now + LEADER_TRUST_NS, True

    def schedule(self, now: Nanoseconds) -> None:
        """Recompute `next_at` from all requests and sources."""
        self.next_at = min(
            self._check_leader_at if self._parked else NEVER,
            min((request.retry_at for request in self.in_flight()), default=NEVER),
            *(source.next_deadline(now) for source in self._sources.values()),
        )

    # -- for the session ----------------------------------------------------------------------------------------------
    def in_flight(self) -> list[StandingRequest]:
        return [*self._prompt, *self._parked]

    def need_leader(self) -> bool:
        """Return whether a request expects a prompt answer from the leader."""
        return bool(self._prompt)

    def due(self, now: Nanoseconds) -> list[StandingRequest]:
        """Call `turn` on each source, and return the requests to send or resend."""
        for source in self._sources.values():
            source.turn(now)
        return [request for request in (*self._parked, *self._prompt) if request.is_due(now)]

    def maybe_check_leader(self, now: Nanoseconds) -> bool:
        """Return whether the periodic check of the leader is due, and if so schedule the next one."""
        if not self._parked or now < self._check_leader_at:
            return False
        self._check_leader_at = now + LEADER_CHECK_NS
        return True

    def handle_cluster_replaced(self) -> None:
        for source in self._sources.values():
            source.handle_cluster_replaced()
        for request in self.in_flight():
            self.remove(request)
            request.handle_cluster_replaced()

    def close(self, error: Error) -> None:
        for source in self._sources.values():
            source.handle_close()
        for request in self.in_flight():
            self.remove(request)
            request.handle_error(error)
        self.next_at = NEVER

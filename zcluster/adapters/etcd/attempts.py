"""Interpret etcd's failures, and decide whether a request may be retried. Pure: no clock, no sockets.

    etcd's answer                                       a read      a write               one that may be repeated
    no node was reached, "no leader", "too many ..."    again       again: it never began again
    "request timed out", "server stopped", silence      again       Unknown               again
    "database space exceeded"                           LimitReached Unknown              LimitReached
    anything else that etcd refuses by name             the typed error, at once

Unlike a zcluster cluster, etcd keeps no record of a client's requests. So a write whose answer was lost cannot
be sent again without the risk that it is applied twice; etcd's own client draws the line at the same place
(`client/v3/retry.go`: changes are repeated only if no connection had been made). "No leader" comes before a request is
looked at, because every request asks for that check (`hasleader`, server/etcdserver/api/v3rpc/interceptor.go), and
"too many requests" before it is proposed (`processInternalRaftRequestOnce`). The quota, however, is also checked when a
write is applied, and that write is kept although it is answered with the error (`quotaApplierV3`).
"""

from typing import Final

from zcluster.base.backoff import backoff as exponential
from zcluster.errors import (
    Busy,
    Closed,
    Compacted,
    Error,
    InvalidInput,
    LeaseExpired,
    LimitReached,
    NoQuorum,
    NotSupported,
    Timeout,
    TooLarge,
    Unknown,
)

READ: Final = 0
LOCAL: Final = 3
"""A read that any node may answer, even one that knows no leader."""
WRITE: Final = 1
REPEATABLE: Final = 2
"""An idempotent write: the grant of a lease under an id that the client chose, or a revoke."""

READ_S: Final = 3.0
"""An unanswered read goes to another node after this time, which doubles with each attempt."""
PAUSE_S: Final = 0.05
PAUSE_S_MAX: Final = 0.4
BACKOFF_S: Final = 0.004
BACKOFF_S_MAX: Final = 2.0
LAST_TRY_S: Final = 0.1
"""With less time left, another try would more likely end as Unknown than succeed."""

CLOSED: Final = "this client is closed; make a new one with zcluster.connect()"
NO_LOGIN: Final = "etcd did not answer the login in time; nothing was changed. Look at it: etcdctl endpoint status"
NOT_PERMITTED: Final = "etcd does not permit this user to do that with these keys"
UNREACHABLE: Final = "failed to connect to all addresses"
"""gRPC's message (pick_first) for a call that was never sent because no connection could be made."""
_NOT_BEGUN: Final = (
    UNREACHABLE,
    "etcdserver: no leader",
    "etcdserver: too many requests",
    "etcdserver: not capable",
    "etcdserver: rpc not supported for learner",
)
_AMBIGUOUS: Final = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED", "UNKNOWN", "INTERNAL", "ABORTED")


class LeaseExists(Error):
    """A repeated grant: the first one was applied."""


class LeaseGone(Error):
    """A repeated revoke that finds no lease: the first one was applied."""


class StaleToken(Error):
    """The login token has expired, and a new one is needed."""


_SPACE = (
    "etcd has reached its storage limit and takes no writes: compact and defragment it, disarm its alarm, or raise "
    "--quota-backend-bytes"
)
_REFUSALS: Final[tuple[tuple[str, type[Error], str], ...]] = (
    ("requested lease not found", LeaseExpired, "etcd has no such lease any more, and its keys went with it"),
    ("lease already exists", LeaseExists, ""),
    ("too large lease ttl", NotSupported, "etcd does not accept such a long ttl"),
    ("too many operations in txn", TooLarge, "more operations than etcd takes in a transaction (128, --max-txn-ops)"),
    ("request is too large", TooLarge, "more bytes than etcd takes in a request (1.5 MiB, --max-request-bytes)"),
    ("larger than max", TooLarge, "more bytes than etcd takes in a request (1.5 MiB, --max-request-bytes)"),
    ("database space exceeded", LimitReached, _SPACE),
    ("invalid auth token", StaleToken, ""),
    ("revision of auth store is old", StaleToken, ""),
    ("authentication failed", InvalidInput, "etcd does not know this name and password"),
    ("user name is empty", InvalidInput, "etcd asks for a user: connect to etcd://NAME:PASSWORD@HOST:PORT"),
    ("authentication is not enabled", InvalidInput, "this etcd has no users: connect without name and password"),
    ("permission denied", InvalidInput, NOT_PERMITTED),
)


def refusal(detail: str) -> Error | None:
    """Return the zcluster error for one of etcd's named refusals, or None for any other message."""
    plain = detail.lower()
    if "required revision has been compacted" in plain or "required revision is a future revision" in plain:
        return Compacted()
    for phrase, kind, message in _REFUSALS:
        if phrase in plain:
            return kind(message or detail)
    return None


def needs_login(error: Error | None, was_refused: bool) -> bool:
    """Return whether to restart a refused watch with a new token.

    etcd 3.4.16 also says "permission denied" for an expired token, so that message counts only the second time.
    """
    return isinstance(error, StaleToken) or (isinstance(error, InvalidInput) and not was_refused)


def backoff(conflicts: int, chance: float, left_s: float) -> float:
    """Return the seconds to wait after `conflicts` lost compare-and-sets, given a random `chance` from 0 to 1.

    The wait shrinks with the remaining time, so that a caller that has often lost still gets many tries.

    Raises:
        Busy: If too little time is left.
    """
    if left_s < LAST_TRY_S:
        raise Busy("other clients kept changing these keys in etcd; nothing was changed, try again or allow more time")
    return chance * exponential(BACKOFF_S, conflicts, min(BACKOFF_S_MAX, left_s / 10))


class Attempts:
    """The attempts of one request. Times are monotonic seconds."""

    def __init__(self, kind: int, give_up: float, where: str) -> None:
        """`where` names the addresses in error messages."""
        self._kind = kind
        self._give_up = give_up
        self._where = where
        self._span = READ_S
        self._pause = PAUSE_S
        self._was_begun = False  # an earlier attempt may have been applied

    def span(self, now: float) -> float:
        """Return the seconds that the next attempt may take."""
        left = max(self._give_up - now, 0.001)
        return left if self._kind == WRITE else min(left, self._span)

    def failed(self, code: str, detail: str, now: float) -> float:
        """Return the seconds to wait before the next attempt, or raise the error for the caller."""
        error = refusal(detail)
        if isinstance(error, LimitReached) and self._kind == WRITE:
            raise Unknown(f"{_SPACE}. It may have applied this write all the same: read what is there")
        if isinstance(error, LeaseExpired) and self._kind == REPEATABLE and self._was_begun:
            raise LeaseGone(detail)
        if error is not None:
            raise error
        if code == "CANCELLED" and self._kind in (READ, LOCAL):  # only `close` cancels calls
            raise Closed(CLOSED)
        begun = not any(phrase in detail for phrase in _NOT_BEGUN)
        if code not in _AMBIGUOUS and begun:
            raise Unknown(f"etcd at {self._where} answered {code}: {detail}")
        if begun and self._kind == WRITE:
            raise Unknown(
                f"etcd at {self._where} did not say whether it applied this ({detail}): read what is there, and "
                "write again if need be"
            )
        self._was_begun |= begun
        if now + self._pause >= self._give_up:
            raise self._late(detail, self._was_begun)
        pause, self._pause = self._pause, min(2 * self._pause, PAUSE_S_MAX)
        if begun:
            self._span *= 2
        return pause

    def _late(self, detail: str, begun: bool) -> Error:
        """Return the error for a request whose time has run out. `begun`: an attempt may have been applied."""
        if self._kind in (READ, LOCAL):
            return Timeout(f"etcd at {self._where} did not answer in time: {detail}")
        if begun:
            return Unknown(f"etcd at {self._where} did not answer in time: {detail}")
        if "too many requests" in detail:
            return Busy(f"etcd at {self._where} has too much to do; nothing was changed, try again later")
        return NoQuorum(
            f"etcd at {self._where} cannot write now; nothing was changed: {detail}. Look at its nodes: "
            "etcdctl endpoint status"
        )

"""A leader's record of the followers that respond but do not catch up. It is used only for the status. Pure."""

from dataclasses import dataclass
from typing import Any, Final

from zcluster.base.types import SECOND, Index, Nanoseconds, ReplicaId, Term
from zcluster.consensus.core import Core
from zcluster.consensus.leader import SNAPSHOT
from zcluster.node.replica import Replica

STUCK_AFTER: Final[Nanoseconds] = 10 * SECOND
FAILURES_MIN: Final = 3


@dataclass(slots=True)
class _Lag:
    """A follower that is behind the commit index and makes no progress.

    Attributes:
        position: The leader's term, and the follower's incarnation and match index.
        idle_since: The last time at which a checkpoint was being written for the follower or sent to it. Initially it
            equals `since`.
        failures, first_failure, last_failure: The number of failed checkpoint transfers, and the times of the first and
            the last failure.
    """

    position: tuple[Term, int, Index]
    since: Nanoseconds
    idle_since: Nanoseconds
    failures: int = 0
    first_failure: Nanoseconds = 0
    last_failure: Nanoseconds = 0

    def is_stuck(self, now: Nanoseconds) -> bool:
        keeps_failing = self.failures >= FAILURES_MIN and self.last_failure - self.first_failure >= STUCK_AFTER
        return keeps_failing or now - self.idle_since >= STUCK_AFTER


class CatchUpWatch:
    """Detects followers that respond to the leader but do not catch up.

    Call `sample` about once a second. A follower's record is dropped when the follower progresses or stops responding.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._lags: dict[ReplicaId, _Lag] = {}

    def sample(self, now: Nanoseconds) -> None:
        core = self._replica.core
        before, self._lags = self._lags, {}
        if not isinstance(core, Core) or core.leadership is None:
            return
        for peer, progress in core.leadership.progress.items():
            if progress.match_index >= core.commit_index or not progress.is_heard(now, core.settings.election_timeout):
                continue
            position = (core.term, progress.incarnation, progress.match_index)
            lag = before.get(peer)
            if lag is None or lag.position != position:
                lag = _Lag(position, now, now)
            if progress.state == SNAPSHOT or self._writes_needed_checkpoint():
                lag.idle_since = now
            self._lags[peer] = lag

    def transfer_failed(self, peer: ReplicaId, now: Nanoseconds) -> None:
        lag = self._lags.get(peer)
        if lag is not None and not self._writes_needed_checkpoint():
            lag.failures += 1
            lag.first_failure, lag.last_failure = lag.first_failure or now, now

    def describe(self, now: Nanoseconds) -> list[dict[str, Any]]:
        """Return the followers that are stuck (see `status.replies.StuckFollower`)."""
        self.sample(now)
        return [
            {"replica_id": peer, "seconds": (now - lag.since) // SECOND, "failed_transfers": lag.failures}
            for peer, lag in self._lags.items()
            if lag.is_stuck(now)
        ]

    def _writes_needed_checkpoint(self) -> bool:
        checkpoints = self._replica.checkpoints
        is_needed = checkpoints.is_lost or self._replica.core.checkpoint_needed > checkpoints.index
        return is_needed and checkpoints.capturing is not None

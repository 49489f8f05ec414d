"""Keeps a replica apart from peers that have applied other entries than it has. Pure.

Consensus assumes that committed entries agree, and never compares them. Files that were put back can break that. So
heartbeats and requests for votes carry a `Claim` with the sender's `History`. That states only what is committed, so a
late message raises no false alarm.

    a claim contradicts this replica     it ignores that process, as in a partition, and writes a checkpoint, so that
                                         a crash does not make it forget what it has applied
    a quorum goes on following that one  it stores a `Divergence`, and stops
    it starts again                      it is *quarantined*: it ignores each process whose claim has not yet matched
    it has a leader again                it removes the `Divergence`

Nothing is repaired, because either history may hold the wanted writes.

A restarted peer may not know yet which of its entries are committed. So a claim also describes the log that its sender
has found at its start, until any of that is replaced. That log is never a reason to stop. But a current leader is about
to commit its log. If that contradicts this replica, the leader is ignored until it follows, so that no log gets entries
of both histories.

In quarantine, a peer's log decides which of its messages count:

    the peer has this replica's whole history      all: as a leader, it would replace none of those entries
    it differs where the histories had parted      none: its vote would let this replica replace the other history
    otherwise                                      only its replies, so that this replica can lead

A peer whose checksums no longer reach back to where the histories had parted counts as contradicting.

Not here: the checksums (`base.history`), the file (`storage.divergence`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from zcluster.base.history import extended, first_difference, history_of
from zcluster.base.types import (
    Divergence,
    Entry,
    History,
    Index,
    Nanoseconds,
    ReplicaId,
    SnapshotMeta,
    Term,
    WriteBatch,
)
from zcluster.consensus import api
from zcluster.consensus.api import AnyMessage, Claim, Heartbeat
from zcluster.errors import StorageError
from zcluster.node.applier import Applied

WITH_CLAIM: Final = frozenset({Heartbeat, api.PreVoteRequest, api.VoteRequest, api.TrialPrepare, api.Prepare})
_REPLIES: Final = (
    *(api.PreVoteReply, api.VoteReply, api.AppendReply, api.HeartbeatReply),
    *(api.TrialPromise, api.Promised, api.Accepted, api.Rejected),
)

Process = tuple[ReplicaId, int]
"""A replica and its incarnation."""


class Diverged(StorageError):
    """A quorum follows a leader whose history contradicts this replica's."""


class Contradiction(msgspec.Struct, frozen=True):
    """The history of a peer's `incarnation` differs at `index`. It first said so at `since`, by its own clock.

    `is_committed` is false if only the log with which it has become the leader differs.
    """

    incarnation: int
    index: Index
    since: Nanoseconds
    is_committed: bool


class DivergenceDetector:
    """One replica's history, and its verdicts on those of its peers.

    Attributes:
        contradictions: The peers that it ignores.
        divergence: Why it is quarantined, or why it `must_stop`.
        needs_storing: The loop must bring the files into line with `divergence` and `own`, and then reset this.
        logged: The history of the log at the start, until that is applied or changed. Call `writes` while it is set.
        checkpoint_needed: A checkpoint should cover this index.
    """

    def __init__(self, applied: Applied) -> None:
        self.contradictions: dict[ReplicaId, Contradiction] = {}
        self.divergence: Divergence | None = None
        self.must_stop = False
        self.needs_storing = False
        self.checkpoint_needed: Index = 0
        self._applied = applied
        self.logged: History | None = None
        self._committed = applied.history  # of the entries that were known to be committed at the start
        self._received: set[History] = set()  # of the checkpoints on the disk that are ahead of this replica
        self._may_lead: set[Process] = set()  # in quarantine, all messages of these count
        self._may_reply: set[Process] = set()

    def recover(self, entries: Sequence[Entry], commit_index: Index, divergence: Divergence | None) -> None:
        """Take what the start has found on the disk. Call this before the first turn."""
        checkpointed = self._applied.history
        self.logged = extended(checkpointed, entries)
        if divergence is not None and is_in_log(divergence, self.logged):
            self.divergence = divergence
            commit_index = max(commit_index, divergence.history.last)
        self.needs_storing = divergence is not self.divergence
        self._committed = extended(checkpointed, entries, commit_index)

    def writes(self, batch: WriteBatch) -> None:
        """Note a change of the log."""
        assert self.logged is not None
        last = self.logged.last
        is_replaced = batch.truncate_after is not None or any(entry.index <= last for entry in batch.entries)
        if is_replaced or batch.snapshot is not None or self._applied.index >= last:
            self.logged = None

    @property
    def own(self) -> History:
        """The history that this replica has applied, or is about to apply again."""
        return self._committed if self._applied.index < self._committed.last else self._applied.history

    def with_claim(self, message: AnyMessage, now: Nanoseconds) -> AnyMessage:
        """Return an outgoing message with this replica's claim, if it is of a kind that has one."""
        if type(message) not in WITH_CLAIM:
            return message
        own = self.own
        logged = self.logged if self.logged is not None and self.logged.last > own.last else None
        return msgspec.structs.replace(message, claim=Claim(own, now, logged))

    def admits(self, sender: ReplicaId, incarnation: int, message: AnyMessage, term: Term) -> bool:
        """Compare a message's claim, if it has one. Return whether consensus, which is in `term`, may see it."""
        process = sender, incarnation
        claim: Claim | None = getattr(message, "claim", None)
        if claim is not None:
            self._compare(process, claim, leads=type(message) is Heartbeat and message.term >= term)
        contradiction = self._contradiction_of(process)
        if contradiction is None:
            return self._is_trusted(process) or (process in self._may_reply and isinstance(message, _REPLIES))
        if not contradiction.is_committed:
            if type(message) is api.HeartbeatReply:
                del self.contradictions[sender]
        elif type(message) is Heartbeat and message.quorum_time > contradiction.since:
            self.divergence = Divergence(contradiction.index, self.own)
            self.must_stop = self.needs_storing = True
        return False

    def admits_checkpoint(self, sender: ReplicaId, incarnation: int, meta: SnapshotMeta) -> bool:
        """Return whether a peer's checkpoint may replace the state, which may be the last copy of this history."""
        return self._is_trusted((sender, incarnation)) and not first_difference(self.own, history_of(meta))

    def received(self, meta: SnapshotMeta) -> None:
        """Note that a peer's checkpoint is on the disk. The next start would adopt it, even if it is not installed."""
        self._received.add(history_of(meta))

    def end_turn(self, *, has_leader: bool) -> None:
        """Look whether a received checkpoint contradicts this replica by now, and whether a quarantine is over."""
        if self._received:
            own = self.own
            foreign = {history for history in self._received if first_difference(own, history)}
            self._received = {history for history in self._received - foreign if history.last > own.last}
            self.needs_storing |= bool(foreign)
        is_quarantined = self.divergence is not None and not self.must_stop
        if is_quarantined and has_leader and self._applied.index >= self._committed.last:
            self.divergence = None
            self.needs_storing = True

    def _contradiction_of(self, process: Process) -> Contradiction | None:
        found = self.contradictions.get(process[0])
        return found if found is not None and found.incarnation == process[1] else None

    def _is_trusted(self, process: Process) -> bool:
        return self._contradiction_of(process) is None and (self.divergence is None or process in self._may_lead)

    def _compare(self, process: Process, claim: Claim, *, leads: bool) -> None:
        """Record that a claim contradicts this replica or, in quarantine, how far it agrees."""
        own, divergence = self.own, self.divergence
        index = first_difference(own, claim.history)
        if divergence is not None and claim.history.first > divergence.index:
            index = divergence.index
        logged_index = 0 if claim.logged is None else first_difference(own, claim.logged)
        known = self._contradiction_of(process)
        if index or (leads and logged_index):
            if known is None or (index and not known.is_committed):
                found = Contradiction(process[1], index or logged_index, claim.sent_at, is_committed=index > 0)
                self.contradictions[process[0]] = found
                self.checkpoint_needed = max(self.checkpoint_needed, found.index)
            return
        if known is not None and not known.is_committed and claim.history.last >= known.index:
            del self.contradictions[process[0]]  # another leader has replaced that log
        if divergence is not None:
            if not logged_index and (claim.logged or claim.history).last >= own.last:
                self._may_lead.add(process)
            if not 0 < logged_index <= divergence.index:
                self._may_reply.add(process)


def is_in_log(divergence: Divergence, logged: History) -> bool:
    """Return whether a log still holds the entry at which its replica has diverged. It may have been replaced since."""
    return logged.last >= divergence.index and not first_difference(divergence.history, logged)


# Former name, kept for released programs.
Histories = DivergenceDetector

"""Answers hellos, and the requests of operators: checkpoints, digests, handovers and changes of the members. Pure.

A request to change the members is safe to repeat. If it names the configuration that it starts from, a delayed copy
of it cannot undo a later change.
"""

import msgspec

from zcluster.base import wire
from zcluster.base.types import Configuration, Index, Nanoseconds
from zcluster.consensus.api import REMOVE, Consensus
from zcluster.errors import Busy, InvalidInput, NotLeader
from zcluster.node.applier import Applied
from zcluster.node.effects import Effects
from zcluster.node.requests import (
    MembershipRequest,
    Proposals,
    Reads,
    Waiter,
    decode,
    decode_membership,
    decode_number,
    encode_configuration,
    is_done,
)
from zcluster.node.snapshots import Checkpoints, Digests

_hello = msgspec.msgpack.Decoder(tuple[int, str]).decode


class AdminRequests:
    """Answers the operators' requests that reach one replica.

    Attributes:
        changes: The membership requests that have passed their read barrier. `propose_changes` proposes them.
    """

    def __init__(
        self, core: Consensus, cluster: str, applied: Applied, checkpoints: Checkpoints, digests: Digests, reads: Reads
    ) -> None:
        self.changes: list[tuple[Waiter, MembershipRequest]] = []
        self._core, self._cluster_id, self._applied = core, cluster, applied
        self._checkpoints, self._digests, self._reads = checkpoints, digests, reads

    def take(self, waiter: Waiter, kind: int, body: bytes, now: Nanoseconds, out: Effects) -> None:
        """Decode a request, and answer or queue it. Raise NotLeader, Busy or InvalidInput to refuse it."""
        if kind == wire.HELLO:
            check_hello(body, self._cluster_id)
            out.reply(waiter, wire.LEADER, wire.encode([self._core.leader, self._core.term]))
        elif kind == wire.CHECKPOINT:
            covering = decode_number(body, "a request for a checkpoint") if body else self._applied.index
            if not self._checkpoints.ask(waiter, self._in_log(covering)):
                raise Busy("too many requests are waiting for a checkpoint")
        elif kind == wire.VERIFY:
            if not self._digests.ask(waiter, self._in_log(decode_number(body, "a request to verify"))):
                raise Busy("too many requests are waiting for digests")
            # Hurry the checkpoint, because no digest is computed while a checkpoint is being written.
            self._checkpoints.awaited = True
        elif kind == wire.TRANSFER:
            self._core.transfer_leadership(decode_number(body, "a request to hand leadership over"), now)
            out.result(waiter, [True])  # without waiting for the outcome
        elif kind == wire.MEMBERSHIP:
            asked = decode_membership(body)
            self._reads.after_barrier(self._core, (waiter, asked))
        else:
            raise InvalidInput(f"unknown request kind {kind}")

    def answer_membership(self, waiter: Waiter, asked: MembershipRequest, out: Effects) -> None:
        """Answer a request that has passed its read barrier, or queue its change."""
        if is_done(asked, self._applied.configuration):
            out.reply(waiter, wire.RESULT, encode_configuration(self._applied.configuration))
        else:
            self.changes.append((waiter, asked))

    def propose_changes(self, proposals: Proposals, now: Nanoseconds, out: Effects) -> None:
        changes, self.changes = self.changes, []
        for waiter, change in changes:
            try:
                index = propose_change(self._core, change, self._applied.configuration, now)
            except (NotLeader, Busy, InvalidInput) as error:
                out.refuse(waiter, error)
            else:
                proposals.add_change(index, self._core.term, change, waiter)

    def _in_log(self, index: Index) -> Index:
        """Return `index`. Refuse an index beyond the leader's log, because the wait for it might never end."""
        if self._core.is_leader and index > self._core.status().last_index:
            raise InvalidInput(f"there is no entry {index} in the log")
        return index


def check_hello(body: bytes, cluster_id: str) -> None:
    """Raise InvalidInput unless the client has this node's cluster id and protocol."""
    protocol, wanted = decode(_hello, body, "a hello")
    if wanted != cluster_id:
        raise InvalidInput(f"this node belongs to cluster {cluster_id}, not {wanted!r}")
    if protocol != wire.PROTOCOL:
        raise InvalidInput(f"this node speaks protocol {wire.PROTOCOL}, you speak {protocol}")


def propose_change(core: Consensus, request: MembershipRequest, committed: Configuration, now: Nanoseconds) -> Index:
    """Propose a membership change and return its index. A leader that is to be removed starts a handover instead.

    A leader may remove itself (Raft thesis, §4.2.2), but the cluster would then be unavailable from the commit of the
    removal until the next election. A handover takes only a few milliseconds.

    Raises:
        NotLeader: This replica is not the leader.
        Busy: The request is outdated, the leader must hand over first, or consensus cannot take the change yet.
        InvalidInput: The change does not fit the members, such as the removal of the last voter.
    """
    if request.at is not None and request.at != committed.index:
        raise Busy(f"the configuration has changed meanwhile, at {committed.index}; retry", code="outdated")
    change = request.change
    if change.action == REMOVE and core.is_leader and change.replica == core.leader and len(committed.voters) > 1:
        try:
            core.transfer_leadership(0, now)
        except InvalidInput:
            text = f"replica {change.replica} leads, and no other voter is there to take over; retry"
            raise Busy(text, code="no_other_leader", replicas=[change.replica]) from None
        text = f"replica {change.replica} leads, and hands its leadership over first; retry"
        raise Busy(text, code="leads", replicas=[change.replica])
    return core.propose_config(change, now)

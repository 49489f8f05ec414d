"""When a leader makes the revision jump, so that no revision of a lost write is handed out again. Pure.

A replica that starts after a power cut with weak durability, from an older copy, or in a copied cluster records its
highest term as its *loss term* (`storage.witness`). Its envelope tells the other replicas. If writes were lost, the
replicas without such a record cannot elect a leader alone, so every leader has heard of the loss.

A jump is an entry of the log, and the store keeps the term of its proposer. A replica's record is never removed: it is
settled once the store has a jump of a later term. So a jump stays due until it has committed, under any leader. A
leader jumps at most once.

Until a due jump is applied, the leader proposes no write and answers no read. It serves without the jump only while an
old or absent member keeps the cluster version below `wire.JUMPS_SINCE`.
"""

from zcluster.base import wire
from zcluster.base.types import Term
from zcluster.machines.api import Machine
from zcluster.machines.kv.store import KvStore
from zcluster.node.first_revision import first_revision


class DueJumps:
    """One replica's knowledge of losses.

    Attributes:
        loss_term: The highest loss term of any replica, or 0 once it is known to be settled.
        replayed_in: The last term in which this replica has led, and has applied all entries of earlier leaders.
        proposed_in: The last term in which this replica has proposed a jump.
    """

    def __init__(self) -> None:
        self.loss_term: Term = 0
        self.replayed_in: Term = 0
        self.proposed_in: Term = 0

    def note_loss(self, loss_term: Term) -> None:
        self.loss_term = max(self.loss_term, loss_term)

    def is_due(self, machine: Machine, term: Term) -> bool:
        """Return whether the leader of `term` must jump, as far as the applied state shows."""
        store = machine.services.get("kv")
        if not isinstance(store, KvStore) or store.jump_term > self.loss_term:  # a user's own machine has no store
            self.loss_term = 0
            return False
        return store.jump_term < term


def jump_frame(machine: Machine, term: Term, wall_ms: int) -> bytes:
    """Encode the jump that the leader of `term` proposes."""
    store = machine.services["kv"]
    assert isinstance(store, KvStore)
    return wire.leader_frame([[wire.OP_JUMP, term, first_revision(store.revision, wall_ms)]])

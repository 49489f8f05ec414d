"""The STAGE requests by which `admin.stage` leads a node through a scenario, and the node's answers. Pure."""

from typing import Literal

import msgspec

from zcluster.base.types import NEVER, Index, Nanoseconds, ReplicaId, Term


class Cue(msgspec.Struct, frozen=True):
    """A request. The answer to "look" is a `Sight`, to "campaign" the term, and to "propose" and "trim" an index.

    Attributes:
        index: For "trim", the last entry to forget. For "look", the last entry that matters; clients may write more.
        frame: For "propose". Once the node has applied it, a second answer has its result.
        marker, peers: For "look": send a marker with this number to these replicas.
    """

    verb: Literal["look", "resign", "campaign", "propose", "trim"]
    index: Index = NEVER
    frame: bytes = b""
    marker: int = 0
    peers: tuple[ReplicaId, ...] = ()


class Standing(msgspec.Struct, frozen=True):
    """All that a step can change at a node. No index is above that of the `Cue`.

    Attributes:
        vote: The term and the candidate of the last vote or promise that this process has granted.
        followers: A leader's match index of each follower or, while it has none, the index after which it probes.
        writes: The number of the last write to the log; 0 if the log reaches beyond the index of the `Cue`.
        network: A number that changes whenever messages may arrive that were lost or delayed before.
    """

    incarnation: int
    term: Term
    leads: bool
    leader: ReplicaId
    vote: tuple[Term, ReplicaId]
    base_index: Index
    last_index: Index
    commit_index: Index
    followers: list[tuple[Index, Index]]
    writes: int
    network: int


class Sight(msgspec.Struct, frozen=True):
    """A node's answer to "look".

    Attributes:
        is_busy: Work is under way that changes a standing when it ends, such as a sync.
        is_flaky: Its links lose messages at random.
        round: A leader's last round of heartbeats; None if it has no followers.
        bound_until: It refuses candidates until then, unless it hears more.
        marked_by: The replicas whose marker has arrived.
    """

    standing: Standing
    is_held: bool
    is_busy: bool
    is_flaky: bool
    round: int | None
    bound_until: Nanoseconds
    marked_by: list[ReplicaId]

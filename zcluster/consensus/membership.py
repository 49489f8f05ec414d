"""Which configuration is in force: in Raft the last one in the log, committed or not (thesis §4.1).

Keeps the configurations of the log in memory as a stack over the one at its base, so that a truncated change reverts
and a checkpoint can be given the configuration of its index. Does not live here: when a change may be proposed.
"""

from collections.abc import Sequence

import msgspec

from zcluster.base.types import KIND_CONFIG, Configuration, Entry, Index, ReplicaId
from zcluster.consensus.api import ADD_LEARNER, PROMOTE, REMOVE, ConfigChange
from zcluster.errors import InvalidInput

REPLICA_ID_MAX = 0xFFFF

_decoder = msgspec.msgpack.Decoder(Configuration)
_encoder = msgspec.msgpack.Encoder()


def encode(configuration: Configuration) -> bytes:
    return _encoder.encode(configuration)


def decode(entry: Entry) -> Configuration:
    """The configuration that a KIND_CONFIG entry sets.

    Raises:
        ValueError: The entry's data is not a well-formed configuration.
    """
    decoded = _decoder.decode(entry.data)
    check(decoded)
    return Configuration(decoded.voters, decoded.learners, entry.index, decoded.accept_quorum)


def check(configuration: Configuration) -> None:
    """Check that a configuration is well formed.

    Raises:
        ValueError: The voters and learners are not sorted, disjoint, valid ids, or the accept quorum is out of range.
    """
    everyone = (*configuration.voters, *configuration.learners)
    if (
        len(set(everyone)) != len(everyone)
        or any(not 1 <= replica <= REPLICA_ID_MAX for replica in everyone)
        or list(configuration.voters) != sorted(configuration.voters)
        or list(configuration.learners) != sorted(configuration.learners)
        or not 0 <= configuration.accept_quorum <= REPLICA_ID_MAX
    ):
        raise ValueError(f"not a configuration: {configuration}")


def changed(now: Configuration, change: ConfigChange, index: Index) -> Configuration:
    """`now` after `change`, set by the entry at `index`; the accept quorum stays what it was.

    Raises:
        InvalidInput: The id or action is invalid, the replica's role does not fit it, or no voter would remain.
    """
    voters, learners, replica = set(now.voters), set(now.learners), change.replica
    if not 1 <= replica <= REPLICA_ID_MAX:
        raise InvalidInput(f"replica id {replica} is outside 1..{REPLICA_ID_MAX}")
    if change.action == ADD_LEARNER:
        if replica in voters or replica in learners:
            raise InvalidInput(f"replica {replica} is a member already", code="already_member", replicas=[replica])
        learners.add(replica)
    elif change.action == PROMOTE:
        if replica not in learners:
            raise InvalidInput(
                f"replica {replica} is not a learner; add it as one first", code="not_a_learner", replicas=[replica]
            )
        learners.remove(replica)
        voters.add(replica)
    elif change.action == REMOVE:
        if replica not in voters and replica not in learners:
            raise InvalidInput(f"replica {replica} is not a member", code="not_a_member", replicas=[replica])
        if voters == {replica}:
            raise InvalidInput(f"replica {replica} is the last voter", code="last_voter", replicas=[replica])
        voters.discard(replica)
        learners.discard(replica)
    else:
        raise InvalidInput(f"unknown configuration change {change.action!r}")
    return Configuration(tuple(sorted(voters)), tuple(sorted(learners)), index, now.accept_quorum)


class Membership:
    """The configurations in one replica's log: a base, and a stack of later ones with ascending indices.

    `current` is the top of the stack, or the base.
    """

    __slots__ = ("_base", "_stack", "current")

    def __init__(self, base: Configuration) -> None:
        self._base = base
        self._stack: list[Configuration] = []
        self.current = base

    def appended(self, configurations: Sequence[Configuration]) -> None:
        """Put newer configurations on the stack; the last one is now in force."""
        self._stack.extend(configurations)
        self._settle()

    def truncated(self, last_kept: Index) -> None:
        """Drop the configurations after `last_kept`, so that the one before them is in force again."""
        while self._stack and self._stack[-1].index > last_kept:
            self._stack.pop()
        self._settle()

    def compacted(self, base_index: Index) -> None:
        """Entries up to `base_index` are forgotten."""
        while self._stack and self._stack[0].index <= base_index:
            self._base = self._stack.pop(0)

    def replaced(self, index: Index, configuration: Configuration) -> None:
        """A checkpoint at `index` was installed; later changes stay if their entries do (else truncate first)."""
        self._base = configuration
        self._stack = [later for later in self._stack if later.index > index]
        self._settle()

    def at(self, index: Index) -> Configuration:
        """The configuration in force after applying `index`; not before the base of the log."""
        found = self._base
        for configuration in self._stack:
            if configuration.index > index:
                break
            found = configuration
        return found

    def always_alone(self, replica: ReplicaId) -> bool:
        """Return whether `replica` is the only voter of every logged configuration, so no other can have led."""
        return all(known.voters == (replica,) for known in (self._base, *self._stack))

    def _settle(self) -> None:
        self.current = self._stack[-1] if self._stack else self._base


def configurations_in(entries: Sequence[Entry]) -> list[Configuration]:
    """All configurations that `entries` set.

    Raises:
        ValueError: Raised where one cannot be read.
    """
    return [decode(entry) for entry in entries if entry.kind == KIND_CONFIG]


def are_sane(entries: Sequence[Entry]) -> bool:
    """Whether all configurations that `entries` set can be read."""
    try:
        configurations_in(entries)
    except ValueError:
        return False
    return True

"""Drive a single core of either engine: deliver messages to it, and inspect its exact output."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, TypeVar

import pytest

from zcluster.base.types import MS, Configuration, Entry, HardState, WriteBatch
from zcluster.consensus import invariants
from zcluster.consensus.api import (
    Accept,
    Accepted,
    AnyMessage,
    AppendReply,
    AppendRequest,
    Certificate,
    ConfigChange,
    CoreSettings,
    Heartbeat,
    HeartbeatReply,
    Load,
    Prepare,
    PreVoteReply,
    PreVoteRequest,
    Promised,
    Ready,
    Recovered,
    TrialPrepare,
    TrialPromise,
    VoteReply,
    VoteRequest,
)
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.quorum import ballot_proposer, make_ballot
from zcluster.consensus.raft import Raft
from zcluster.errors import Busy

T = TypeVar("T")


class Solo(ABC):
    """A core and what it said. `auto`: writes are durable at once, and what waited for them is sent.

    What a test of the contract tells it and sees of it goes by verbs that each engine puts into its own messages.
    Rounds of leadership are numbers here: `term(number, leader)` is the engine's term for one.
    """

    core_class: ClassVar[Any]
    core: Any
    trial: ClassVar[type]
    """The kind of message that asks whether it would be followed; disturbs nobody."""
    request: ClassVar[type]
    """The kind of message that asks for a vote, or a promise."""
    values: ClassVar[Any]
    """The kind of message that brings entries."""

    def __init__(
        self,
        replica_id: int = 1,
        voters: Sequence[int] = (1, 2, 3),
        *,
        term: int = 0,
        voted_for: int = 0,
        log: Sequence[Entry] = (),
        settings: CoreSettings | None = None,
        accept_quorum: int = 0,
        seed: int = 0,
        auto: bool = True,
        incarnation: int = 1,
        now: int = 1_000 * MS,
        **flags: Any,
    ) -> None:
        self.now = now
        recovered = Recovered(
            hard_state=HardState(term, voted_for or self.vote_of(term)),
            configuration=flags.pop("configuration", Configuration(tuple(voters), accept_quorum=accept_quorum)),
            entries=log,
            **flags,
        )
        rng = random.Random(seed)
        self.core = self.core_class(replica_id, incarnation, settings or CoreSettings(), recovered, rng, self.now)
        self.auto = auto
        self.in_a_turn = False
        self.sent: list[tuple[int, AnyMessage]] = []
        self.kept: list[tuple[int, int, AnyMessage]] = []
        self.writes: list[WriteBatch] = []
        self.committed: list[Entry] = []
        self.reads: dict[int, int] = {}
        self.reads_failed: list[int] = []
        self.loads: list[Load] = []
        self.may_apply = True
        self.pump()

    @contextmanager
    def one_turn(self) -> Iterator[list[Ready]]:
        """What is told to it meanwhile comes in one batch. Gives the Readys that come of it."""
        readys: list[Ready] = []
        self.in_a_turn = True
        yield readys
        self.in_a_turn = False
        readys += self.pump()

    def pump(self) -> list[Ready]:
        readys: list[Ready] = []
        while not self.in_a_turn:
            before = invariants.summarize(self.core)
            ready = self.core.ready(may_apply=self.may_apply)
            invariants.check_state(self.core)
            invariants.check_step(before, invariants.summarize(self.core))
            if ready is None:
                return readys
            readys.append(ready)
            self.sent += ready.messages
            if ready.write:
                self.writes.append(ready.write)
            self.kept += [(ready.seq, to, message) for to, message in ready.messages_after_persist]
            self.committed += ready.committed
            self.loads += ready.loads
            self.reads.update(ready.reads)
            self.reads_failed += ready.reads_failed
            if self.auto:
                self.persist(ready.seq, pump=False)
        return readys

    def persist(self, seq: int | None = None, *, pump: bool = True) -> None:
        seq = self.core.unstable.seq if seq is None else seq
        self.core.persisted(seq, self.now)
        self.sent += [(to, message) for kept, to, message in self.kept if kept <= seq]
        self.kept = [kept for kept in self.kept if kept[0] > seq]
        if pump:
            self.pump()

    def step(self, sender: int, *messages: AnyMessage, incarnation: int = 1) -> None:
        for message in messages:
            self.core.step(sender, incarnation, message, self.now)
        self.pump()

    def wait(self, span: int) -> None:
        self.now += span
        self.core.deadline(self.now)
        self.pump()

    def time_out(self) -> None:
        self.now = max(self.now, self.core.next_deadline())
        self.wait(0)

    def take(self) -> list[tuple[int, AnyMessage]]:
        sent, self.sent = self.sent, []
        return sent

    def last(self, kind: type[T], to: int | None = None) -> T:
        return [m for receiver, m in self.sent if isinstance(m, kind) and to in (None, receiver)][-1]

    def said(self, kind: type) -> int:
        return sum(isinstance(message, kind) for _, message in self.sent)

    # -- whole stories ------------------------------------------------------------------------------------------------

    def others(self) -> list[int]:
        return [voter for voter in self.core.membership.current.voters if voter != self.core.id]

    def campaign(self) -> None:
        """Its time has come, and as many others as it takes say that they would follow."""
        self.time_out()
        for other in self.others():
            if self.core.role == "pre_candidate":
                self.support(other)
        assert self.core.role == "candidate" or self.core.is_leader

    def become_leader(self) -> None:
        """By the votes of as many others as it takes; the no-op is not acknowledged by anybody yet."""
        self.campaign()
        for other in self.others():
            if self.core.role == "candidate":
                self.vote(other)
        assert self.core.is_leader

    def lead(self) -> None:
        """Leader, and everything is committed."""
        self.become_leader()
        for other in self.others():
            self.acknowledge(other)
        assert self.core.commit_index == self.core.log.last_index

    def propose(self, data: bytes = b"x") -> int:
        index, _ = self.core.propose(data, self.now)
        self.pump()
        return int(index)

    def read(self, token: int, *, lease: bool = False) -> bool:
        """Ask for a barrier. Returns whether it is answered at once."""
        self.core.read_barrier(token, self.now, lease=lease)
        self.pump()
        return token in self.reads

    def follow(
        self, leader: int = 2, term: int | None = None, *, round_: int = 1, incarnation: int = 1, **fields: Any
    ) -> None:
        """A heartbeat of `leader`, in its first term unless told otherwise. `incarnation_meant`: the field."""
        fields["incarnation"] = fields.pop("incarnation_meant", 0)
        self.step(
            leader,
            Heartbeat(self.term(1, leader) if term is None else term, round_, 0, **fields),
            incarnation=incarnation,
        )

    def confirm(self, peer: int, round_: int | None = None, **fields: Any) -> None:
        """It answers this round of heartbeats, or the last one."""
        incarnation = fields.pop("incarnation", 1)
        round_ = self.last(Heartbeat).round if round_ is None else round_
        self.step(peer, HeartbeatReply(self.core.term, round_, **fields), incarnation=incarnation)

    def sent_values(self) -> list[tuple[int, int]]:
        """(receiver, number of entries) of each message that brings some, since the last call."""
        return [(to, len(message.entries)) for to, message in self.take() if isinstance(message, self.values)]

    def written_vote(self) -> tuple[int, int]:
        """(term, vote) of the last write."""
        hard_state = self.writes[-1].hard_state
        assert hard_state is not None
        return hard_state.term, hard_state.voted_for

    def terms(self) -> list[int]:
        return [entry.epoch for entry in self.core.log.tail(self.core.log.first_index)]

    # -- what an engine has other messages for ------------------------------------------------------------------------

    @staticmethod
    @abstractmethod
    def term(number: int, leader: int = 2) -> int: ...

    @staticmethod
    def vote_of(term: int) -> int:
        """Return the stored vote of a replica that knows this term."""
        return 0

    @classmethod
    def log(cls, *numbers: int, first: int = 1, leader: int = 2, data: bytes = b"x") -> tuple[Entry, ...]:
        """Entries first, first + 1, .. of the given rounds of leadership."""
        return tuple(Entry(first + i, cls.term(number, leader), 0, data) for i, number in enumerate(numbers))

    @abstractmethod
    def ask(self, candidate: int, number: int, *, last: int = 0, certificate: Certificate | None = None) -> bool:
        """Whether it would follow a candidate that knows of `last` entries."""

    @abstractmethod
    def ask_for_vote(
        self, candidate: int, number: int, *, last: int = 0, certificate: Certificate | None = None, transfer: int = 0
    ) -> bool:
        """Whether it votes for, or promises to, the candidate. `transfer`: it says that this leader asked for it."""

    @abstractmethod
    def support(self, peer: int, granted: bool = True, *, suspect: bool = False) -> None:
        """The answer to a trial."""

    @abstractmethod
    def vote(self, peer: int, granted: bool = True, *, suspect: bool = False) -> None:
        """The answer to a request for votes."""

    @abstractmethod
    def replicate(self, leader: int, number: int, new: Sequence[Entry], *, commit: int = 0) -> None:
        """Entries that continue its log come from `leader`."""

    @abstractmethod
    def acknowledge(
        self, sender: int, index: int | None = None, *, term: int = 0, incarnation: int = 1, repair: bool = False
    ) -> None:
        """It has everything up to `index` (all there is), in this term or the present one."""

    @abstractmethod
    def lacks(self, sender: int, first: int, *, incarnation: int = 1) -> None:
        """It says of the last message that it cannot take it: it has nothing from `first` on."""

    @abstractmethod
    def acknowledged(self) -> list[tuple[int, int]]:
        """Return the leader and the index of each acknowledgement since the last call."""

    @abstractmethod
    def bring_into_force(self, *peers: int) -> None:
        """Whatever it takes that the change just proposed is in force; `peers` agree."""


class SoloRaft(Solo):
    core_class = Raft
    trial, request, values = PreVoteRequest, VoteRequest, AppendRequest

    @staticmethod
    def term(number: int, leader: int = 2) -> int:
        return number

    def ask(self, candidate: int, number: int, *, last: int = 0, certificate: Certificate | None = None) -> bool:
        self.step(candidate, PreVoteRequest(number, last, min(last, 1), certificate))
        return self.last(PreVoteReply, candidate).granted

    def ask_for_vote(
        self, candidate: int, number: int, *, last: int = 0, certificate: Certificate | None = None, transfer: int = 0
    ) -> bool:
        said = self.said(VoteReply)
        self.step(candidate, VoteRequest(number, last, min(last, 1), certificate, transfer > 0))
        return self.said(VoteReply) > said and self.last(VoteReply, candidate).granted

    def support(self, peer: int, granted: bool = True, *, suspect: bool = False) -> None:
        self.step(peer, PreVoteReply(self.core.term + granted, granted, suspect))

    def vote(self, peer: int, granted: bool = True, *, suspect: bool = False) -> None:
        self.step(peer, VoteReply(self.core.term, granted, suspect))

    def replicate(self, leader: int, number: int, new: Sequence[Entry], *, commit: int = 0) -> None:
        prev = new[0].index - 1
        self.append(leader, number, (prev, self.core.log.term(prev) or 0), *new, commit=commit)

    def append(self, leader: int, term: int, prev: tuple[int, int], *new: Entry, commit: int = 0) -> None:
        self.step(leader, AppendRequest(term, prev[0], prev[1], commit, new))

    def acknowledge(
        self, sender: int, index: int | None = None, *, term: int = 0, incarnation: int = 1, repair: bool = False
    ) -> None:
        index = self.core.log.last_index if index is None else index
        self.step(sender, AppendReply(term or self.core.term, True, index, repair=repair), incarnation=incarnation)

    def lacks(self, sender: int, first: int, *, incarnation: int = 1) -> None:
        prev = self.core.leadership.progress[sender].next_index - 1
        reply = AppendReply(self.core.term, False, 0, prev, conflict_term=min(first - 1, 1), conflict_index=first - 1)
        self.step(sender, reply, incarnation=incarnation)

    def acknowledged(self) -> list[tuple[int, int]]:
        return [(to, message.match_index) for to, message in self.take() if isinstance(message, AppendReply)]

    def bring_into_force(self, *peers: int) -> None:
        """On append."""


class SoloPaxos(Solo):
    core_class = Paxos
    trial, request, values = TrialPrepare, Prepare, Accept

    @staticmethod
    def term(number: int, leader: int = 2) -> int:
        return make_ballot(number, leader)

    @staticmethod
    def vote_of(term: int) -> int:
        return ballot_proposer(term)

    def ask(self, candidate: int, number: int, *, last: int = 0, certificate: Certificate | None = None) -> bool:
        self.step(candidate, TrialPrepare(self.term(number, candidate), last, last, certificate))
        return self.last(TrialPromise, candidate).granted

    def ask_for_vote(
        self, candidate: int, number: int, *, last: int = 0, certificate: Certificate | None = None, transfer: int = 0
    ) -> bool:
        word = self.core.term if transfer else 0
        said = self.said(Promised)
        self.step(candidate, Prepare(self.term(number, candidate), last + 1, certificate=certificate, transfer=word))
        return self.said(Promised) > said and self.last(Promised, candidate).granted

    def support(self, peer: int, granted: bool = True, *, suspect: bool = False) -> None:
        self.step(peer, TrialPromise(self.core._next_ballot(), granted, 0, suspect))

    def vote(self, peer: int, granted: bool = True, *, suspect: bool = False) -> None:
        self.promised(peer, granted=granted, suspect=suspect)

    def promised(self, sender: int, *accepted: Entry, first: int = 0, granted: bool = True, **fields: Any) -> None:
        """The answer to phase 1, with what is accepted there."""
        phase1 = self.core.phase1
        first = first or (phase1.first if phase1 is not None else 1)
        self.step(sender, Promised(self.core.term, granted, self.core.term, first, accepted, **fields))

    def prepare(self) -> int:
        """Phase 1 has begun; nobody has promised anything yet. Returns the ballot."""
        self.campaign()
        return int(self.core.term)

    def replicate(self, leader: int, number: int, new: Sequence[Entry], *, commit: int = 0) -> None:
        self.step(leader, Accept(self.term(number, leader), new[0].index, commit, tuple(new)))

    def accepted(self, sender: int, through: int | None = None, **fields: Any) -> None:
        through = self.core.log.last_index if through is None else through
        self.step(sender, Accepted(self.core.term, through, **fields))

    def acknowledge(
        self, sender: int, index: int | None = None, *, term: int = 0, incarnation: int = 1, repair: bool = False
    ) -> None:
        index = self.core.log.last_index if index is None else index
        self.step(sender, Accepted(term or self.core.term, index, repair=repair), incarnation=incarnation)

    def lacks(self, sender: int, first: int, *, incarnation: int = 1) -> None:
        self.step(sender, Accepted(self.core.term, first - 1, missing=True), incarnation=incarnation)

    def acknowledged(self) -> list[tuple[int, int]]:
        return [(to, message.through) for to, message in self.take() if isinstance(message, Accepted)]

    def bring_into_force(self, *peers: int) -> None:
        """When it is chosen."""
        for peer in peers:
            self.acknowledge(peer)

    def held(self) -> list[tuple[int, bytes]]:
        return [(entry.kind, entry.data) for entry in self.core.log.held_after(self.core.log.base_index)]


def refusal(core: Any, change: ConfigChange, now: int) -> tuple[str, tuple[int, ...], dict[str, int]]:
    """What a change of the members has to wait for: (code, replicas, facts)."""
    with pytest.raises(Busy) as caught:
        core.propose_config(change, now)
    return caught.value.code, caught.value.replicas, caught.value.facts


def entries(first: int, *terms: int, data: bytes = b"x") -> tuple[Entry, ...]:
    """Entries first, first + 1, .. of the given terms of Raft."""
    return SoloRaft.log(*terms, first=first, data=data)

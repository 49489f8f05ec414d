"""The simulated components beneath a script's replicas, and the formatting of the script's output.

    Words     terms, entries, messages and states in the words of the engine's literature
    Disk      what survives a crash, and the writes on their way there; one kind for each engine
    Wires     what is under way between the replicas, and which links carry nothing

Nothing here moves by itself. Does not live here: replicas and what must hold of them (`cluster`), the language
(`replay`).
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from typing import ClassVar, Final

import msgspec

from zcluster.base.types import (
    KIND_CONFIG,
    KIND_NOOP,
    PAXOS,
    Configuration,
    Entry,
    HardState,
    Index,
    ReplicaId,
    SnapshotMeta,
    Term,
    WriteBatch,
)
from zcluster.consensus import api
from zcluster.consensus import membership as members
from zcluster.consensus.api import Accept, AnyMessage, AppendRequest, InstallSnapshot, Promised, Recovered, TrialPromise
from zcluster.consensus.core import Core
from zcluster.consensus.quorum import ballot_text
from zcluster.consensus.slots import Slots
from zcluster.errors import Error, InvalidInput, NotLeader


class ScriptError(InvalidInput):
    """The script itself is wrong; `line` counts from 1."""

    def __init__(self, reason: str, line: int = 0) -> None:
        super().__init__(f"line {line}: {reason}" if line else reason)
        self.reason = reason
        self.line = line


class Violation(AssertionError):
    """The replicas did what no cluster may ever do. Not part of any right output."""


def number(word: str) -> int:
    if not word.isascii() or not word.isdigit():
        raise ScriptError(f"not a number: {word!r}")
    return int(word)


LEFT_OUT: Final = {"quorum_time", "quorum_commit", "incarnation"}
"""Fields of messages that only times and lives decide."""


class Words:
    """What a script prints, in the words of the engine's literature; these are Raft's.

    1 leader term=2 vote=1 leader=1 commit=3 log=1 1 2        entries as index/term:data
    """

    names: ClassVar[dict[str, str]] = {}
    """The printed names of those message fields for which another word is usual."""
    leads: ClassVar[str] = "leads term"
    leads_no_longer: ClassVar[str] = "leads no longer"
    applies: ClassVar[str] = "commits"
    suspect: ClassVar[str] = ""
    """Behind the status of one that is; Raft's says nothing of it, its elections do."""

    def term(self, term: Term) -> str:
        return str(term)

    def entry(self, entry: Entry) -> str:
        data = "config" if entry.kind == KIND_CONFIG else entry.data.decode()
        return f"{entry.index}/{entry.epoch}{':' + data if data else ''}"

    def entries(self, some: Iterable[Entry]) -> str:
        return " ".join(map(self.entry, some)) or "-"

    def configuration(self, configuration: Configuration) -> str:
        voters, learners = (",".join(map(str, some)) for some in (configuration.voters, configuration.learners))
        return f"{voters or '-'}{'+' + learners if learners else ''}"

    def message(self, message: AnyMessage) -> str:
        """Fields that are zero, false or none are left out."""
        if isinstance(message, AppendRequest):
            return (
                f"AppendRequest term={message.term} prev={message.prev_index}/{message.prev_term}"
                f" commit={message.commit_index} entries: {self.entries(message.entries)}"
            )
        if isinstance(message, InstallSnapshot):
            return f"InstallSnapshot {self._field('term', message.term)} at {self.place(message.meta)}"
        fields = ((name, getattr(message, name)) for name in message.__struct_fields__)
        shown = [
            self._field(k, v) for k, v in fields if k == "term" or (v not in (None, False, 0) and k not in LEFT_OUT)
        ]
        return f"{type(message).__name__} {' '.join(shown)}"

    def place(self, at: SnapshotMeta) -> str:
        return f"{at.index}/{self.term(at.epoch)}"

    def refusal(self, error: Error) -> str:
        """What a client is told."""
        return f"{type(error).__name__}: {error}"

    def status(self, core: Core) -> str:
        log = core.log
        return (
            f"{core.status().role} term={core.term} vote={core.voted_for} leader={core.leader}"
            f" commit={core.commit_index} log={self._base(core)}"
            f"{' '.join(str(e.epoch) for e in log.tail(log.first_index)) or '-'}"
        )

    def _field(self, name: str, value: object) -> str:
        return f"{self.names.get(name, name)}={value}"

    def _base(self, core: Core) -> str:
        return f"{core.log.base_index}/{self.term(core.log.base_term)} + " if core.log.base_index else ""


class PaxosWords(Words):
    """The same for Multi-Paxos. A ballot is number.replica.

    1 phase 2 promised=2.1 proposer=1 chosen=3 accepted=2.1 2.1 . 1.2     as slot/ballot:value, `.` a hole
    """

    names: ClassVar[dict[str, str]] = {"term": "ballot", "commit_index": "chosen"}
    roles: ClassVar[dict[str, str]] = {
        "follower": "acceptor",
        "pre_candidate": "trial",
        "candidate": "phase 1",
        "leader": "phase 2",
    }
    leads: ClassVar[str] = "has the promises for ballot"
    leads_no_longer: ClassVar[str] = "proposes no longer"
    applies: ClassVar[str] = "applies"
    suspect: ClassVar[str] = " suspect"

    def term(self, term: Term) -> str:
        return ballot_text(term) if term else "0"

    def entry(self, entry: Entry) -> str:
        if entry.kind == KIND_CONFIG:
            value = f"members={self.configuration(members.decode(entry))}"
        else:
            value = "no-op" if entry.kind == KIND_NOOP else entry.data.decode()
        return f"{entry.index}/{self.term(entry.epoch)}:{value}"

    def message(self, message: AnyMessage) -> str:
        if not isinstance(message, Accept | Promised | TrialPromise):
            return super().message(message)
        fields = {name: getattr(message, name) for name in message.__struct_fields__}
        values = fields.pop("entries", ())
        if not isinstance(message, Accept):
            fields["granted"] = "yes" if message.granted else "no"
            if message.promised == message.term:
                del fields["promised"]
        shown = " ".join(self._field(name, value) for name, value in fields.items() if value not in (None, False, 0))
        return (
            f"{type(message).__name__} {shown}{' values: ' if values else ''}{self.entries(values) if values else ''}"
        )

    def refusal(self, error: Error) -> str:
        if isinstance(error, NotLeader):
            return f"NotLeader: not the proposer (proposer: {error.leader}, ballot {self.term(error.term)})"
        return super().refusal(error)

    def status(self, core: Core) -> str:
        slots = core.log
        assert isinstance(slots, Slots)
        held = [slots.ballot(index) for index in range(slots.first_index, slots.highest + 1)]
        role = core.status().role
        return (
            f"{self.roles.get(role, role)} promised={self.term(core.term)} proposer={core.leader}"
            f" chosen={core.commit_index} accepted={self._base(core)}"
            f"{' '.join('.' if ballot is None else self.term(ballot) for ballot in held) or '-'}"
        )

    def _field(self, name: str, value: object) -> str:
        ballot = isinstance(value, int) and name in ("term", "promised", "held_ballot", "transfer")
        return super()._field(name, self.term(value) if ballot and isinstance(value, int) else value)


def words_of(engine: str) -> Words:
    return PaxosWords() if engine == PAXOS else Words()


class Disk:
    """What survives a crash: Raft's log, a row that is cut where it conflicts. It forgets what a checkpoint covers.

    `weak`: acknowledges before it is safe. suspect_after: the power failed, so what was acknowledged in terms up to
    this one may be missing. chosen: what is here up to it is known to be chosen (Paxos)."""

    def __init__(self, configuration: Configuration, *, weak: bool = False) -> None:
        self.configuration = configuration
        self.weak = weak
        self.stalled = weak
        self.queue: list[WriteBatch] = []
        self.wipe(repair=False)

    def wipe(self, *, repair: bool = True) -> None:
        self.hard_state = HardState()
        self.snapshot: SnapshotMeta | None = None
        self.entries: list[Entry] = []
        self.repair = repair
        self.suspect_after: Term | None = None
        self.chosen: Index = 0

    def finish(self) -> int:
        """The oldest write on its way becomes durable. Returns its seq."""
        batch = self.queue.pop(0)
        if batch.snapshot is not None:
            meta = self.snapshot = batch.snapshot
            kept = any((entry.index, entry.epoch) == (meta.index, meta.epoch) for entry in self.entries)
            self.entries = [entry for entry in self.entries if kept and entry.index > meta.index]
        if batch.hard_state is not None:
            self.hard_state = batch.hard_state
        if batch.truncate_after is not None:
            self.entries = [entry for entry in self.entries if entry.index <= batch.truncate_after]
        if batch.repair is not None:
            self.repair = batch.repair
        self.keep(batch)
        return batch.seq

    def keep(self, batch: WriteBatch) -> None:
        """Its entries."""
        self.entries += batch.entries

    def checkpoint(self, meta: SnapshotMeta, first_index: Index) -> None:
        """Entries before `first_index` are trimmed."""
        self.snapshot = meta
        self.entries = [entry for entry in self.entries if entry.index >= first_index]

    def holds(self, index: Index, term: Term) -> bool:
        if self.snapshot is not None and self.snapshot.index >= index:
            return True
        return any((entry.index, entry.epoch) == (index, term) for entry in self.entries)

    def recovered(self, *, hold_votes: bool, suspect: bool = False) -> Recovered:
        """`suspect`: the power has just failed."""
        return Recovered(
            hard_state=self.hard_state,
            configuration=self.configuration,
            snapshot=self.snapshot,
            entries=tuple(self.entries),
            repair=self.repair,
            hold_votes=hold_votes,
            suspect_after=self.hard_state.term if suspect else self.suspect_after,
            chosen=self.chosen,
        )


class SlotDisk(Disk):
    """Holds Paxos's slots one by one, with holes. Remembers that it is suspect, until a write says that it is sound."""

    def keep(self, batch: WriteBatch) -> None:
        slots = {entry.index: entry for entry in (*self.entries, *batch.entries)}
        self.entries = [slots[index] for index in sorted(slots)]
        self.chosen = max(self.chosen, batch.chosen)
        if batch.sound:
            self.suspect_after = None

    def recovered(self, *, hold_votes: bool, suspect: bool = False) -> Recovered:
        if suspect:
            self.suspect_after = self.hard_state.term
        return super().recovered(hold_votes=hold_votes)


KINDS: Final = {kind.__name__ for kind in api.Message.__subclasses__()}

Link = tuple[ReplicaId, ReplicaId]


class Wire(msgspec.Struct, eq=False):
    """One message under way; equal only to itself, since the same one may be there twice."""

    sender: ReplicaId
    incarnation: int
    to: ReplicaId
    message: AnyMessage


class Wires:
    """Messages in the order of sending. `replicas`: everybody there is. cut: links on which whatever is sent is lost.

    A *selector* is any number of links (`1->2`, `*->2`) and kinds of messages: a message is chosen when its link is
    named, or none is, and its kind is named, or none is. `do_x` is the command x, of those that only move messages.
    """

    def __init__(self, words: Words) -> None:
        self.words = words
        self.replicas: list[ReplicaId] = []
        self.wires: list[Wire] = []
        self.held: dict[str, list[Wire]] = {}
        self.cut: set[Link] = set()

    def put(self, wire: Wire) -> bool:
        """Returns whether it is under way now, not lost."""
        if (wire.sender, wire.to) in self.cut:
            return False
        self.wires.append(wire)
        return True

    def text(self, wire: Wire) -> str:
        return f"{wire.sender}->{wire.to} {self.words.message(wire.message)}"

    def to(self, replica: ReplicaId) -> list[Wire]:
        return [wire for wire in self.wires if wire.to == replica]

    def chosen(self, choice: Sequence[str], first: str = "", *, but_to: Container[ReplicaId] = ()) -> list[Wire]:
        """Of any of the named links (if any is named) and of any of the named kinds (likewise). `but_to`: not those."""
        kinds = {word for word in choice if word in KINDS}
        links = {link for word in choice if word not in kinds for link in self._links(word)}
        chosen = [
            wire
            for wire in self.wires
            if (not links or (wire.sender, wire.to) in links)
            and (not kinds or type(wire.message).__name__ in kinds)
            and wire.to not in but_to
        ]
        if not first:
            return chosen
        if number(first) > len(chosen):
            raise ScriptError(f"only {len(chosen)} such messages are on the wires")
        return chosen[: number(first)]

    def _links(self, word: str) -> list[Link]:
        """A->B as (A, B); `*` stands for everybody."""
        ends = word.split("->")
        if len(ends) != 2:
            raise ScriptError(f"neither A->B nor a kind of message: {word!r}")
        senders, receivers = (sorted(self.replicas) if end == "*" else [number(end)] for end in ends)
        return [(sender, to) for sender in senders for to in receivers if sender != to]

    # -- commands -----------------------------------------------------------------------------------------------------

    def do_show(self, *choice: str, first: str = "") -> list[str]:
        """show [SELECTOR ..] [first=N]: what is on the wires."""
        return [self.text(wire) for wire in self.chosen(choice, first)]

    def do_duplicate(self, *choice: str, first: str = "") -> list[str]:
        """duplicate [SELECTOR ..] [first=N]: it is there once more, after everything else."""
        chosen = self.chosen(choice, first)
        self.wires += [msgspec.structs.replace(wire) for wire in chosen]
        return [f"{self.text(wire)}: twice" for wire in chosen]

    def do_hold(self, name: str, *choice: str, first: str = "") -> list[str]:
        """hold NAME [SELECTOR ..] [first=N]: take it off the wires until `return NAME`."""
        chosen = self.held[name] = self.chosen(choice, first)
        self.wires = [wire for wire in self.wires if wire not in chosen]
        return [f"{self.text(wire)}: held" for wire in chosen]

    def do_return(self, name: str) -> list[str]:
        """return NAME: what was held under this name is on the wires again, after everything else."""
        if name not in self.held:
            raise ScriptError(f"nothing is held as {name!r}")
        back = self.held.pop(name)
        self.wires += back
        return [f"{self.text(wire)}: back" for wire in back]

    def do_cut(self, *links: str) -> None:
        """cut A->B ..: everything sent there is lost until `heal`."""
        self.cut.update(link for word in links for link in self._links(word))

    def do_partition(self, *sides: str) -> None:
        """partition A,B C ..: sides that do not hear each other until `heal`; those not named form one more side."""
        groups = [[number(word) for word in side.split(",") if word] for side in sides]
        named = [replica for group in groups for replica in group]
        if not named or len(set(named)) < len(named) or not set(named) <= set(self.replicas):
            raise ScriptError("sides are replicas with commas between, each named once: partition 1,2 3")
        groups.append([replica for replica in self.replicas if replica not in named])
        self.cut = {(a, b) for one in groups for a in one for other in groups if other is not one for b in other}

    def do_isolate(self, *ids: str, direction: str = "both") -> None:
        """isolate ID .. [direction=both|in|out]: it hears nobody, and nobody hears it, until `heal`."""
        if direction not in ("both", "in", "out"):
            raise ScriptError(f"direction is both, in or out, not {direction!r}")
        for alone in map(number, ids):
            if alone not in self.replicas:
                raise ScriptError(f"there is no replica {alone}")
            others = [replica for replica in self.replicas if replica != alone]
            if direction != "in":
                self.cut.update((alone, other) for other in others)
            if direction != "out":
                self.cut.update((other, alone) for other in others)

    def do_heal(self, *links: str) -> None:
        """heal [A->B ..]: these links (all) carry again."""
        healed = {link for word in links for link in self._links(word)}
        self.cut = self.cut - healed if links else set()

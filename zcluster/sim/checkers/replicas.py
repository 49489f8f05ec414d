"""Invariants of all replicas together, checked from outside.

`Checkers` is told what every replica writes, sends, persists, commits and applies, and what it recovers; it raises
`Violation` at the first broken invariant. It shares no code with consensus or storage; `consensus.invariants` (one
replica by itself) runs here after every step too. `applied` checks the applied log, and `promises` checks the clients'
answers.

    property                 how it is seen
    election safety          one leader a term, elected by votes that a majority has on disk
    vote once                hard states handed to the disk, and votes that leave; a vote leaves only when on disk
    leader append-only       `invariants.check_step`
    log matching             (index, term) names one entry and one predecessor, for ever, on all replicas
    lease                    no leader is elected while another's lease holds, and a handover ends the lease
    read without a round     only from the newest commit, on one clock, and within 10 ms of a quorum's answers
    repair                   a damaged replica neither votes nor acknowledges, until it has all that was committed
    suspicion                the vote of a replica that may lack entries counts only if every voter votes
    leader completeness      a new leader has every entry committed in an earlier term
    commit                   counts copies that are on the disks of a majority, and entries of the own term
    state-machine safety     one entry, one answer, one state hash at an index; applied in order: see `applied`
    amnesia                  no replica whose disk was replaced takes part again under its id
    durability               what was acknowledged by a disk is found again by recovery; no healthy disk is refused
    export                   the entries that recovery offers to an archive are the committed ones

Membership: which configurations the logs hold, and that each may follow the one before it.

    quorums intersect        every majority of a configuration meets every majority of the one before it in the log
    one change at a time     the configuration before is committed when the next is appended
    no change of a stranger  the leader that appends one has committed in its own term (the bug of 2015)
    in force when appended,  the core goes by the last configuration of the log as it was handed to the disk
    reverted when cut off

After a power cut in a weak durability mode the entries after `stable` may change (`power_cut`).
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.base import wire
from zcluster.base.types import (
    KIND_CONFIG,
    KIND_FRAMES,
    MS,
    Configuration,
    Entry,
    HardState,
    Index,
    Nanoseconds,
    ReplicaId,
    SnapshotMeta,
    StoredEntry,
    Term,
    WriteBatch,
)
from zcluster.consensus import invariants
from zcluster.consensus.api import AnyMessage, AppendReply, VoteReply, VoteRequest
from zcluster.consensus.core import LEADER, Core
from zcluster.sim.checkers.applied import HELD_MS_MAX, SETBACKS_SINCE, AppliedLog, FrameModel
from zcluster.sim.world import Violation, World
from zcluster.storage.recover import RecoveredStore


class Checkers:
    """The checkers of one cluster.

    Args:
        new_model: creates the model that the committed log is checked against.
        replicas: the voters of the first configuration.
        accept_quorum: the accept quorum of that configuration, for Paxos.
    """

    def __init__(
        self,
        world: World,
        replicas: tuple[ReplicaId, ...],
        new_model: Callable[[], FrameModel],
        accept_quorum: int = 0,
    ) -> None:
        self._world = world
        self.initial = Configuration(tuple(sorted(replicas)), accept_quorum=accept_quorum)
        self.configurations = Configurations(self.initial)
        self.applied_log = AppliedLog(new_model)
        self.replicas = {replica: ReplicaModel(self.initial) for replica in replicas}
        self.leases = True  # False: the clocks of this world drift, so no client relies on leases
        self.leaders: dict[Term, ReplicaId] = {}
        self.elections = 0
        self.answered_at: dict[tuple[ReplicaId, ReplicaId], Nanoseconds] = {}  # a heartbeat, by follower and leader
        self.handed_over: dict[ReplicaId, tuple[Core, Term]] = {}  # the last leadership that it has offered to another
        self._votes: dict[tuple[ReplicaId, Term], ReplicaId] = {}  # on disk
        self._doubts: dict[tuple[ReplicaId, Term], Term] = {}  # the voter's `suspect_after` when it voted
        self._written: dict[tuple[Index, Term], Written] = {}
        self._holders: dict[tuple[Index, Term], int] = {}  # bit set of replicas that have had it on disk
        self.committed: dict[Index, Term] = {}
        self._commit_terms: set[Term] = set()
        self.committed_at: list[tuple[Nanoseconds, Index]] = []
        self.highest: Index = 0  # the highest index that any replica has committed
        self._highest_in: dict[Term, Index] = {}  # committed in that term
        self._former: dict[Index, Term] = {}  # committed before a power cut that may have taken it away

    def begin_at(self, meta: SnapshotMeta) -> None:
        """Start the log here, in the state of `new_model`. All disks hold that state, and it counts as committed."""
        self.applied_log.begin_at(meta.index)
        self.committed[meta.index] = meta.epoch
        self.committed_at.append((0, meta.index))
        self.highest = self._highest_in[meta.epoch] = meta.index
        for model in self.replicas.values():
            model.hard_state = HardState(meta.epoch)
            model.last_index = model.highest = model.snapshot_index = meta.index

    def joined(self, replica: ReplicaId) -> None:
        """Add a replica that belongs to no configuration yet."""
        self.replicas[replica] = ReplicaModel(NO_MEMBERS)

    # -- the disk -----------------------------------------------------------------------------------------------------

    def submitted(self, replica: ReplicaId, batch: WriteBatch) -> None:
        """Note a batch that a replica hands to its disk, and check its vote, entries and configurations."""
        model = self.replicas[replica]
        model.pending.append(batch)
        if batch.repair is not None:
            model.repair = batch.repair
        hard = batch.hard_state
        if hard is not None and hard.voted_for:
            known = model.said.setdefault(hard.term, hard.voted_for)
            if known != hard.voted_for:
                raise Violation("vote once", f"{replica} in term {hard.term}: {known}, then {hard.voted_for}")
        terms = model.terms
        members = model.members
        if batch.snapshot is not None:
            meta = batch.snapshot
            members.install(meta.index, meta.configuration, kept=terms.get(meta.index) == meta.epoch)
            terms[meta.index] = meta.epoch
        if batch.truncate_after is not None:
            members.truncate(batch.truncate_after)
            for index in [index for index in terms if index > batch.truncate_after]:
                del terms[index]
        for entry in batch.entries:
            if entry.kind == KIND_CONFIG:
                self._change_written(replica, entry)
            self._match(replica, entry, terms.get(entry.index - 1))
            terms[entry.index] = entry.epoch

    def _change_written(self, replica: ReplicaId, entry: Entry) -> None:
        members = self.replicas[replica].members
        members.append(self.configurations.written(replica, entry, members.current))

    def _match(self, replica: ReplicaId, entry: Entry, previous_term: Term | None) -> None:
        """Check log matching: all entries with one index and term are equal, and follow the same term.

        `previous_term` is None for the first entry that a replica has read from its disk.
        """
        key = (entry.index, entry.epoch)
        known = self._written.get(key)
        if known is None:
            self._written[key] = Written(previous_term, entry.kind, entry.data)
            return
        if known.previous_term is None and previous_term is not None:
            self._written[key] = known = Written(previous_term, known.kind, known.data)
        same = known.kind == entry.kind and known.data == entry.data
        if not same or (previous_term is not None and previous_term != known.previous_term):
            raise Violation("log matching", f"{replica} has another entry {entry.index} of term {entry.epoch}")

    def with_data(self, replica: ReplicaId, index: Index, epoch: Term) -> Entry:
        """Return the entry that was written with this index and term, for a replica that has it only on disk."""
        written = self._written.get((index, epoch))
        if written is None:
            raise Violation("log matching", f"{replica} has an entry {index} of term {epoch} that was never written")
        return Entry(index, epoch, written.kind, written.data)

    def persisted(self, replica: ReplicaId, seq: int) -> None:
        """Note that a replica's disk has acknowledged all batches up to `seq`."""
        model = self.replicas[replica]
        bit = 1 << replica
        while model.pending and model.pending[0].seq <= seq:
            batch = model.pending.pop(0)
            if batch.snapshot is not None:
                model.last_index = max(model.last_index, batch.snapshot.index)
                model.snapshot_index = max(model.snapshot_index, batch.snapshot.index)
            if batch.hard_state is not None:
                self._on_disk(replica, batch.hard_state)
                model.hard_state = batch.hard_state
            if batch.truncate_after is not None:
                model.last_index = min(model.last_index, batch.truncate_after)
            if batch.entries:
                model.last_index = batch.entries[-1].index
                for entry in batch.entries:
                    key = (entry.index, entry.epoch)
                    self._holders[key] = self._holders.get(key, 0) | bit
            model.highest = max(model.highest, model.last_index)

    def _on_disk(self, replica: ReplicaId, hard: HardState) -> None:
        """Record the vote in a hard state that has reached a replica's disk, and check that the term has no other."""
        if hard.voted_for:
            known = self._votes.setdefault((replica, hard.term), hard.voted_for)
            if known != hard.voted_for:
                raise Violation("vote once", f"{replica} has voted for {known} and {hard.voted_for} in {hard.term}")

    def recovered(self, replica: ReplicaId, found: RecoveredStore) -> None:
        """Check the state that a starting replica has read from its disk."""
        model = self.replicas[replica]
        if model.wiped:
            raise Violation("amnesia", f"{replica} takes part again, although its disk was replaced")
        hard, last = model.hard_state, found.entries[-1].index if found.entries else 0
        if found.checkpoint is not None:
            last = max(last, found.checkpoint.index)
        if (found.hard_state.term, found.hard_state.voted_for) != (hard.term, hard.voted_for):
            newer = found.hard_state.term > hard.term or (found.hard_state.term == hard.term and not hard.voted_for)
            if not newer:
                raise Violation("durability", f"{replica} forgot {hard}, it came back with {found.hard_state}")
        if (found.damage is not None and not model.damaged) or (found.repair and not model.is_impaired):
            raise Violation("recovery", f"{replica}: a healthy disk is called damaged: {found.damage}")
        if not model.may_lack_entries(found):
            cuts = [batch.truncate_after for batch in model.pending if batch.truncate_after is not None]
            expected = min([model.last_index, *cuts])
            if last < expected:
                raise Violation("durability", f"{replica} lost what it had acknowledged: {last} of {expected}")
        self._on_disk(replica, found.hard_state)
        if found.checkpoint is not None:
            self._reinstate(found.checkpoint)
        model.terms = terms = {0: 0}
        if found.checkpoint is not None:
            terms[found.checkpoint.index] = found.checkpoint.epoch
        base = found.checkpoint.configuration if found.checkpoint else self._first_members(replica)
        model.members = LogOfMembers(base)
        for entry in found.entries:
            if entry.kind == KIND_CONFIG:
                model.members.append(configuration_of(entry))
            whole = self.with_data(replica, entry.index, entry.epoch) if isinstance(entry, StoredEntry) else entry
            self._match(replica, whole, terms.get(entry.index - 1))
            terms[entry.index] = entry.epoch
            key = (entry.index, entry.epoch)
            self._holders[key] = self._holders.get(key, 0) | 1 << replica
        self._check_final(replica, found)
        self._begin_life(model, found, last)
        self.applied_log.restarted(replica, found.checkpoint.log_time_ms if found.checkpoint else 0)

    def check_started(self, replica: ReplicaId, found: RecoveredStore, core: Core) -> None:
        """Check that a new core knows what its disk knows, and would apply and export only committed entries."""
        invariants.check_state(core, 0)
        if core.repair != found.repair or (found.suspect_after is not None and not core.status().suspect):
            raise Violation("amnesia", f"the core of {replica} is not told that it may lack entries")
        if (core.term, core.voted_for) < (found.hard_state.term, found.hard_state.voted_for):
            raise Violation("durability", f"the core of {replica} is not told of {found.hard_state}")
        self._check_final(replica, found)
        for entry in found.entries:
            if core.handed_index < entry.index <= core.commit_index and not self._is_committed(entry):
                raise Violation("state-machine safety", f"{replica} would apply a value that lost at {entry.index}")
            if entry.index > core.handed_index and self._epoch_in(core, entry.index) != entry.epoch:
                raise Violation("durability", f"the core of {replica} is not told of entry {entry.index}")

    def _epoch_in(self, core: Core, index: Index) -> Term | None:
        return core.log.term(index)

    def _check_final(self, replica: ReplicaId, found: RecoveredStore) -> None:
        """Check the entries from `final_from` to the checkpoint, which the replica would give to an archive."""
        covered = found.checkpoint.index if found.checkpoint else 0
        for entry in found.entries:
            if found.final_from <= entry.index <= covered and not self._is_committed(entry):
                raise Violation("export", f"{replica} would export an entry {entry.index} that was not committed")

    def _is_committed(self, entry: Entry) -> bool:
        return self.committed.get(entry.index) == entry.epoch

    def _committed_by(self, term: Term) -> Index:
        """Return the highest index that was committed in this term or an earlier one."""
        return max((index for earlier, index in self._highest_in.items() if earlier <= term), default=0)

    def _first_members(self, replica: ReplicaId) -> Configuration:
        return self.initial if replica in self.initial.voters else NO_MEMBERS

    def _begin_life(self, model: ReplicaModel, found: RecoveredStore, last: Index) -> None:
        """Reset a replica's model to what its new process has recovered."""
        model.hard_state = found.hard_state
        model.last_index = model.highest = last
        model.snapshot_index = found.checkpoint.index if found.checkpoint else 0
        model.committed = model.snapshot_index
        model.voters = model.members.current.voters
        model.pending = []
        model.before = None
        model.acknowledged = (0, 0)
        model.repair = found.repair
        model.owed = self._committed_by(found.hard_state.term) if found.repair else 0
        model.damaged = model.suspect_tail = False
        hard = found.hard_state
        model.said = {hard.term: hard.voted_for} if hard.voted_for else {}

    # -- messages -----------------------------------------------------------------------------------------------------

    def sent(self, replica: ReplicaId, to: ReplicaId, message: AnyMessage) -> None:
        """Check a message that reports durable state, as it is sent."""
        model = self.replicas[replica]
        if type(message) is VoteReply:
            if message.granted:
                self._check_vote(replica, to, message.term)
        elif type(message) is VoteRequest:
            self._check_vote(replica, replica, message.term)
        elif type(message) is AppendReply and message.success:
            if message.match_index > model.highest:
                raise Violation(
                    "durability", f"{replica} acknowledges {message.match_index}, its disk only {model.highest}"
                )
            if model.repair and not message.repair:
                raise Violation("repair", f"{replica} is damaged, but its acknowledgements count")
            model.acknowledged = max(model.acknowledged, (message.term, message.match_index))

    def _check_vote(self, replica: ReplicaId, candidate: ReplicaId, term: Term) -> None:
        """Check that a vote that is being sent is on the voter's disk, and that the voter is not in repair mode."""
        if self.replicas[replica].repair:
            raise Violation("repair", f"{replica} is damaged and votes in {term}")
        core = self.replicas[replica].core
        doubt = -1 if core is None else core.suspect_after
        self._doubts[replica, term] = min(self._doubts.get((replica, term), doubt), doubt)
        found = self._votes.get((replica, term))
        if found is None and self.replicas[replica].hard_state.term > term:
            # A later term reached the disk in the same write: no other vote in this one can follow.
            self._votes[replica, term] = candidate
        elif found != candidate:
            raise Violation("vote once", f"{replica} says it votes for {candidate} in {term}, on its disk is {found}")

    # -- steps --------------------------------------------------------------------------------------------------------

    def stepped(self, replica: ReplicaId, core: Core) -> None:
        """Check a replica after each of its turns."""
        model = self.replicas[replica]
        before, after = model.before, model.step(replica, core)
        if after.term == model.acknowledged[0] and after.last_index < model.acknowledged[1]:
            raise Violation(
                "log matching", f"{replica} cut its log to {after.last_index}, it had told {model.acknowledged}"
            )
        if model.owed and not core.repair:
            if core.log.last_index < min(model.owed, self.highest):
                raise Violation("repair", f"{replica} is repaired with {core.log.last_index} of {model.owed} entries")
            model.owed = 0
        if after.role == LEADER and (before is None or before.role != LEADER or before.term != after.term):
            self._elected(replica, core)
        if after.commit_index > model.committed:
            self._commit(replica, core, model, after)
        self._check_members(replica, core, model)
        self._check_repair_targets(core)

    def _check_repair_targets(self, core: Core) -> None:
        """Check that a leader will not end a repair before the follower has all that was committed at its start."""
        for peer, progress in core.leadership.progress.items() if core.leadership else ():
            if progress.repair_target is not None:
                model = self.replicas[peer]
                is_current = model.core is not None and model.core.incarnation == progress.incarnation
                if is_current and progress.repair_target < min(model.owed, self.highest):
                    raise Violation("repair", f"{peer} is to get {progress.repair_target} of {model.owed} entries")

    def _without_suspects(
        self, votes: list[ReplicaId], members: Configuration, term: Term, last_term: Term
    ) -> list[ReplicaId]:
        """Return the votes that count for the leader of `term`, whose log had ended in `last_term`."""
        if set(members.voters).issubset(votes):
            return votes
        return [voter for voter in votes if self._doubts.get((voter, term), -1) < last_term]

    def _check_members(self, replica: ReplicaId, core: Core, model: ReplicaModel) -> None:
        if core.is_leader:
            self.configurations.check_fresh(self.highest, self._commit_terms)
        current, handed = core.membership.current, model.members.current
        if (current.voters, current.learners) != (handed.voters, handed.learners):
            raise Violation("membership", f"{replica} goes by {current}, the log it wrote ends with {handed}")
        model.voters = current.voters

    def _elected(self, replica: ReplicaId, core: Core) -> None:
        """Record a new leader, and check for one leader a term, no other lease, a majority and a complete log."""
        term = core.term
        self.elections += 1
        known = self.leaders.setdefault(term, replica)
        if known != replica:
            raise Violation("election safety", f"{known} and {replica} both lead in term {term}")
        self._check_leases(replica, term)
        votes = [voter for voter in self.replicas if self._votes.get((voter, term)) == replica]
        assert core.leadership is not None
        last_term = core.log.term(core.leadership.term_start - 1) or term
        votes = self._without_suspects(votes, core.membership.current, term, last_term)
        if not has_majority(votes, core.membership.current.voters):
            raise Violation("election safety", f"{replica} leads in {term} by the votes of {votes}")
        # Votes may arrive late. A replica then leads in a term that is over, without the entries of later terms.
        highest = self._committed_by(term - 1)
        if highest > core.log.last_index:
            raise Violation(
                "leader completeness", f"{replica} leads in {term} with {core.log.last_index} of {highest} entries"
            )
        if highest >= core.log.base_index and core.log.term(highest) != self.committed.get(highest, 0):
            raise Violation("leader completeness", f"{replica} leads in {term} with another entry at {highest}")

    def _check_leases(self, elected: ReplicaId, term: Term) -> None:
        """Check that no leader is elected while another's lease holds: the lease's holder would answer stale reads."""
        if not self.leases:
            return
        for replica, model in self.replicas.items():
            core = model.core
            if replica == elected or core is None or core.leadership is None or core.term >= term:
                continue
            leadership = core.leadership
            if core.commit_index >= leadership.term_start and leadership.lease_holds(self._world.now):
                raise Violation("lease", f"{elected} is elected in {term} while {replica} has a lease in {core.term}")

    def check_read_index(self, replica: ReplicaId, core: Core, now: Nanoseconds) -> None:
        """Check the answer that a read would get at once, at the time `now` of the replica's clock."""
        has_successor = self.handed_over.get(replica) == (core, core.term) and len(core.membership.current.voters) > 1
        if has_successor and core.read_index(now, lease=True) is not None:
            raise Violation("lease", f"{replica} would read by lease, but has told another to succeed it")
        index = core.read_index(now)
        if index is None:
            return
        if index < self.highest:
            raise Violation("stale read", f"{replica} would answer at {index}, but {self.highest} is committed")
        members, since = core.membership.current, self._world.now - 10 * MS
        heard = [voter for voter in members.voters if self.leases and self.answered_at.get((voter, replica), 0) > since]
        needed = min(members.accept_quorum or majority(members.voters), len(members.voters))
        if len(heard) + (replica in members.voters) < needed:
            raise Violation("read without a round", f"{replica} would answer, confirmed only by {heard}")

    def exited(self, replica: ReplicaId) -> None:
        self.replicas[replica].core = None

    def _commit(self, replica: ReplicaId, core: Core, model: ReplicaModel, after: invariants.CoreSummary) -> None:
        """Check the entries that a replica's turn has newly committed."""
        log = core.log
        if after.role == LEADER and log.term(after.commit_index) != after.term:
            raise Violation(
                "commit", f"{replica}, leading in {after.term}, commits {after.commit_index} of an older term by count"
            )
        configurations = [model.voters, core.membership.current.voters]  # the turn may have changed them since
        if after.role != LEADER:  # that leader may have used a configuration that never reached this log
            configurations += [found.voters for found in self.configurations.possible()]
        for index in range(max(model.committed + 1, log.base_index), after.commit_index + 1):
            term = log.term(index)
            if index and term is not None and self.committed.get(index) != term:
                self._commit_one(replica, index, term, configurations)
                self._highest_in[after.term] = max(self._highest_in.get(after.term, 0), index)
        model.committed = after.commit_index

    def _commit_one(
        self, replica: ReplicaId, index: Index, term: Term, configurations: list[tuple[ReplicaId, ...]]
    ) -> None:
        """Record the first commit of an index, and check that a majority of one of `configurations` has it on disk."""
        if index in self.committed:
            raise Violation(
                "state-machine safety", f"{replica} commits {index} of term {term}, known is {self.committed[index]}"
            )
        mask = self._holders.get((index, term), 0)
        holders = [
            other
            for other, model in self.replicas.items()
            if mask >> other & 1 or model.snapshot_index >= index  # a checkpoint holds it too
        ]
        if not any(has_majority(holders, voters) for voters in configurations if voters):
            raise Violation("commit", f"{replica} commits {index} of term {term} with copies on disks of {holders}")
        self.committed[index] = term
        self._commit_terms.add(term)
        self.configurations.committed_at(index, term)
        self._former.pop(index, None)
        self.highest = max(self.highest, index)
        self.committed_at.append((self._world.now, index))
        self._compare_with_log(index, term)

    def _compare_with_log(self, index: Index, term: Term) -> None:
        """Check that the frames and time applied at `index`, if any, are those of the entry committed there."""
        applied, written = self.applied_log.entries.get(index), self._written.get((index, term))
        if applied is None or written is None:
            return
        if written.kind != KIND_FRAMES or wire.decode_payload(written.data).frames != applied.frames:
            raise Violation("state-machine safety", f"what was applied at {index} is not what the log holds")
        error_ms = applied.log_time_ms - wire.decode_payload(written.data).log_time_ms
        if applied.version >= SETBACKS_SINCE and not 0 <= error_ms <= HELD_MS_MAX:
            raise Violation("log time", f"the time of {index} differs from its leader's clock by {error_ms} ms")

    # -- weak durability ----------------------------------------------------------------------------------------------

    def power_cut(self, stable: Index) -> None:
        """Note that the entries after `stable` may be lost. From here on, the log is what the replicas recover."""
        gone = [index for index in sorted(self.committed) if index > stable]
        for index in gone:
            self._former[index] = self.committed.pop(index)
        self.highest = min(self.highest, stable)
        self._highest_in = {term: min(index, stable) for term, index in self._highest_in.items()}
        self.committed_at = [(at, index) for at, index in self.committed_at if index <= stable]
        self._holders = {key: mask for key, mask in self._holders.items() if key[0] <= stable}
        self.applied_log.power_cut(stable, gone)
        for model in self.replicas.values():
            model.suspect_tail = True

    def _reinstate(self, meta: SnapshotMeta) -> None:
        """Reinstate the entries of a checkpoint that survived a power cut."""
        for index in range(self.highest + 1, meta.index + 1):
            term = self._former.pop(index, None)
            if term is None:
                raise Violation("durability", f"a checkpoint of {meta.index}, but {index} was never committed")
            self.committed[index] = term
            self.committed_at.append((self._world.now, index))
            self.applied_log.reinstate(index)
            self.highest = index
        self._highest_in[meta.epoch] = max(self._highest_in.get(meta.epoch, 0), meta.index)

    def stable_before(self, time: Nanoseconds) -> Index:
        """Return the last index that was committed by `time`, or else the index at which the log began."""
        return max((index for at, index in self.committed_at if at <= time), default=self.applied_log.begin)


class Written(NamedTuple):
    """An entry as the first replica wrote it."""

    previous_term: Term | None
    kind: int
    data: bytes


class ReplicaModel:
    """The model of one replica: the writes that its disk has acknowledged, and its current incarnation."""

    __slots__ = (
        "acknowledged",
        "before",
        "committed",
        "core",
        "damaged",
        "hard_state",
        "highest",
        "last_index",
        "members",
        "owed",
        "pending",
        "repair",
        "said",
        "snapshot_index",
        "suspect_tail",
        "terms",
        "voters",
        "wiped",
    )

    def __init__(self, initial: Configuration) -> None:
        self.members = LogOfMembers(initial)
        self.voters = initial.voters  # in force after the last turn
        self.wiped = False  # its disk was replaced, so it must not take part again
        self.hard_state = HardState()
        self.last_index: Index = 0
        self.highest: Index = 0  # ever acknowledged in this life
        self.snapshot_index: Index = 0
        self.acknowledged: tuple[Term, Index] = (0, 0)  # told to the leader of that term
        self.core: Core | None = None  # while the process runs
        self.repair = False
        self.owed: Index = 0  # its repair must bring back the entries up to here
        self.pending: list[WriteBatch] = []
        self.before: invariants.CoreSummary | None = None
        self.committed: Index = 0
        self.said: dict[Term, ReplicaId] = {}  # votes of this life, also those on their way to the disk
        self.terms: dict[Index, Term] = {0: 0}  # of the entries as they were handed to the disk in this life
        self.damaged = False  # on purpose, since its last start
        self.suspect_tail = False  # a power cut in a weak durability mode

    @property
    def is_impaired(self) -> bool:
        """Whether its next start may be in repair mode."""
        return self.damaged or self.repair or any(batch.repair is not None for batch in self.pending)

    def may_lack_entries(self, found: RecoveredStore) -> bool:
        """Return whether a start is excused from finding all that was acknowledged."""
        return self.suspect_tail or (self.damaged and (found.repair or found.suspect_after is not None))

    def step(self, replica: ReplicaId, core: Core) -> invariants.CoreSummary:
        """Look at the core after a turn: each of its own invariants must hold."""
        before = self.before
        try:
            invariants.check_state(core, before.commit_index if before is not None else 0)
            self.before = after = invariants.summarize(core)
            if before is not None:
                invariants.check_step(before, after)
        except AssertionError as error:
            raise Violation("invariant", f"{replica}: {_where(error)}") from error
        self.core = core
        return after


def _where(error: BaseException) -> str:
    """Return the place and the text of a failed assertion."""
    text = str(error)
    trace: Any = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    place = f"{trace.tb_frame.f_code.co_filename.rsplit('/', 1)[-1]}:{trace.tb_lineno}" if trace is not None else ""
    return f"{text} ({place})" if text else place


# -- membership -------------------------------------------------------------------------------------------------------


NO_MEMBERS: Final = Configuration()

_decode = msgspec.msgpack.Decoder(Configuration).decode


def configuration_of(entry: Entry) -> Configuration:
    return msgspec.structs.replace(_decode(entry.data), index=entry.index)


def majority(voters: tuple[ReplicaId, ...]) -> int:
    return len(voters) // 2 + 1


def has_majority(replicas: Iterable[ReplicaId], voters: tuple[ReplicaId, ...]) -> bool:
    """Whether `replicas` hold a majority of `voters`; others do not count.

    >>> has_majority([1, 4, 5], (1, 2, 3)), has_majority([1, 2], (1, 2, 3))
    (False, True)
    """
    return len(set(replicas) & set(voters)) >= majority(voters)


def check_successor(replica: ReplicaId, before: Configuration, after: Configuration) -> None:
    """Check that one configuration may follow another.

    Raises:
        Violation: Their majorities need not intersect, or their accept quorums differ.
    """
    together = set(before.voters) | set(after.voters)
    if before.accept_quorum != after.accept_quorum:
        raise Violation("one accept quorum", f"{replica} goes from {before} to {after}")
    if not after.voters or majority(before.voters) + majority(after.voters) <= len(together):
        raise Violation("quorum intersection", f"{replica} goes from {before} to {after}")


class Configurations:
    """The configurations of all logs.

    `possible` has those that are, or may yet be, in force: the last committed one and all written after it.
    """

    def __init__(self, initial: Configuration) -> None:
        self.changes = 0  # committed so far
        self.committed = initial
        self._written: dict[tuple[Index, Term], Configuration] = {}
        self._fresh: list[tuple[ReplicaId, Term, Configuration, Configuration]] = []

    def written(self, replica: ReplicaId, entry: Entry, before: Configuration) -> Configuration:
        """Check a configuration entry as it is handed to the disk, and return its configuration.

        Args:
            before: The configuration that is in force before the entry.

        Raises:
            Violation: The configuration may not follow `before`.
        """
        after = configuration_of(entry)
        key = (entry.index, entry.epoch)
        if key not in self._written:
            self._written[key] = after
            check_successor(replica, before, after)
            self._fresh.append((replica, entry.epoch, before, after))
        return after

    def check_fresh(self, highest: Index, commits: set[Term]) -> None:
        """Check the configurations that a turn has written, at its end.

        Args:
            highest: The highest committed index.
            commits: The terms in which an entry has been committed.

        Raises:
            Violation: One was appended before its predecessor, or any entry of its term, was committed.
        """
        fresh, self._fresh = self._fresh, []
        for replica, term, before, after in fresh:
            if before.index > highest:
                raise Violation("one change at a time", f"{replica} appends {after}, {before} is not committed")
            if term not in commits:
                raise Violation("stranger's change", f"{replica} appends {after} before a commit in term {term}")

    def committed_at(self, index: Index, term: Term) -> None:
        """Note that an entry is committed. If it holds a configuration, that becomes `committed`."""
        found = self._written.get((index, term))
        if found is not None:
            self.changes += 1
            self.committed = found

    def check_answered(self, configuration: Configuration) -> None:
        """Check a configuration that a client was told is in force. Raft needs no check; Paxos overrides this."""

    def possible(self) -> list[Configuration]:
        last = self.committed.index
        return [self.committed, *(found for (index, _), found in self._written.items() if index > last)]


class LogOfMembers:
    """The configurations in one replica's log, as it was handed to its disk."""

    def __init__(self, base: Configuration = NO_MEMBERS) -> None:
        self._stack = [base]

    @property
    def current(self) -> Configuration:
        return self._stack[-1]

    def append(self, configuration: Configuration) -> None:
        self._stack.append(configuration)

    def truncate(self, last_kept: Index) -> None:
        while len(self._stack) > 1 and self._stack[-1].index > last_kept:
            self._stack.pop()

    def install(self, index: Index, base: Configuration, *, kept: bool) -> None:
        """Replace the log up to `index` by a checkpoint with the members `base`. Later ones stay if `kept`."""
        later = [found for found in self._stack if found.index > index] if kept else []
        self._stack = [base, *later]

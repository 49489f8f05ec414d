"""What a start must find on a replica's disk, judged by a model of the batches that were written to it.

    property      how it is seen
    vote          term, vote and incarnation are never older than those that the disk has acknowledged
    log           the entries are exactly those after some batch, and no acknowledged batch is missing
    honesty       a replica that lacks one is in repair mode or, after a power cut, suspect; it stays so until healed
    synced        a power cut takes no batch that needs a sync, and none that the writer has reported as synced
    no alarm      an unharmed disk is neither damaged nor suspect
    promise       a replica is not taken for new, cleanly stopped or rebooted unless it is: it would vote too early

The same rules hold for real starts and for rehearsed ones (`world.rehearsal`).
"""

import msgspec

from zcluster.base.types import KIND_FRAMES, HardState, Index, Term, WriteBatch
from zcluster.sim.world import Violation
from zcluster.storage.recover import RecoveredStore


class Stored(msgspec.Struct):
    """The content of a log.

    Attributes:
        epochs: those of its entries, by index.
        installed: it reaches at least this index, by entries or by a checkpoint.
        doubt: a power cut may have cost it entries up to this epoch.
    """

    epochs: dict[Index, Term] = {}
    hard_state: HardState = HardState()
    installed: Index = 0
    chosen: Index = 0
    repair: bool = False
    doubt: Term | None = None

    def apply(self, batch: WriteBatch, floor: Index = 0) -> None:
        """Apply a batch, but for its entries up to `floor`."""
        if batch.snapshot is not None:
            self.installed = batch.snapshot.index
        if batch.truncate_after is not None:
            self.epochs = {index: epoch for index, epoch in self.epochs.items() if index <= batch.truncate_after}
        self.epochs.update((entry.index, entry.epoch) for entry in batch.entries if entry.index > floor)
        self.hard_state = batch.hard_state or self.hard_state
        self.chosen = max(self.chosen, batch.chosen)
        if batch.repair is not None:
            self.repair = batch.repair
        if batch.sound:
            self.doubt = None


class Mishap(msgspec.Struct, frozen=True, kw_only=True):
    """What has happened to a disk since its replica last started.

    Attributes:
        harmed: its files were damaged, removed or replaced.
        put_back: they were replaced by an older copy.
        rebooted: the machine has another boot id.
        drops_unsynced: acknowledged batches that were not synced may be gone.
    """

    harmed: bool = False
    put_back: bool = False
    rebooted: bool = False
    drops_unsynced: bool = False


def covered_index(found: RecoveredStore) -> Index:
    return found.checkpoint.index if found.checkpoint else 0


class LogModel:
    """The model of one replica's log.

    Attributes:
        synced: what no power cut can take.
        fallback_from: the log reaches back to any kept checkpoint from this index on.
        forked_up_to: copies up to this incarnation may hold commits that were given up since.
    """

    def __init__(self, name: str) -> None:
        self.synced = Stored()
        self.incarnation = 0
        self.stopped_cleanly = False
        self.fallback_from: Index = 0
        self.forked_up_to = 0
        self._name = name
        self._later: list[WriteBatch] = []
        self._acknowledged_seq = 0
        self._started_from: Index = 0

    def recovered(self, found: RecoveredStore, *, was_harmed: bool = False) -> None:
        """Continue from what a start has found, all of which must be durable."""
        epochs = {entry.index: entry.epoch for entry in found.entries}
        covered = self._started_from = covered_index(found)
        self.synced = Stored(epochs, found.hard_state, covered, found.chosen, found.repair, found.suspect_after)
        self._later, self._acknowledged_seq = [], 0
        if found.suspect_after is not None:
            self.forked_up_to = found.incarnation
        if was_harmed or covered not in epochs:
            self.fallback_from = max(self.fallback_from, covered)

    def submitted(self, batch: WriteBatch) -> None:
        self._later.append(batch)
        if batch.snapshot is not None:
            self.fallback_from = max(self.fallback_from, batch.snapshot.index)

    def acknowledged(self, seq: int, *, all_synced: bool) -> None:
        """Note the writer's report: it has finished the batches up to `seq`."""
        if seq == self._acknowledged_seq and not all_synced:
            return
        self._acknowledged_seq = seq
        count = 0
        for position, batch in enumerate(self._later, 1):
            if batch.seq <= seq and (all_synced or _is_always_synced(batch)):
                count = position
        for batch in self._later[:count]:
            self.synced.apply(batch)
        del self._later[:count]

    def check(self, found: RecoveredStore, mishap: Mishap, *, is_paxos: bool) -> None:
        """Check what a start has found.

        Raises:
            Violation: It breaks a rule of this module.
        """
        hard, promised = found.hard_state, self.synced.hard_state
        is_newer = hard.term > promised.term or (hard.term == promised.term and not promised.voted_for)
        if (hard != promised and not is_newer) or found.incarnation < self.incarnation:
            before = f"{promised} of incarnation {self.incarnation}"
            raise Violation("durability", f"{self._name} forgot {before}: it has {hard} of {found.incarnation}")
        if found.fresh and self.incarnation:
            raise Violation("amnesia", f"{self._name} takes itself for new")
        if not mishap.harmed and (found.damage is not None or (found.repair and not self.synced.repair)):
            raise Violation("recovery", f"{self._name}: a healthy disk is called damaged: {found.damage}")
        if found.unpacked_over and not (mishap.harmed or found.clean_stop):
            raise Violation("recovery", f"{self._name} takes a crash for a copy that was put over its files")
        if found.repair and mishap.harmed:
            return
        if found.clean_stop and self.incarnation and not self.stopped_cleanly:
            raise Violation("recovery", f"{self._name} takes a crash for a clean stop")
        if self.incarnation and not (found.same_boot or mishap.rebooted or mishap.harmed or found.repair):
            raise Violation("recovery", f"{self._name} takes a crash for a new boot")
        if mishap.put_back and found.suspect_after is not None and found.suspect_after >= promised.term:
            return
        self.check_log(found, mishap, is_paxos=is_paxos)

    def check_log(self, found: RecoveredStore, mishap: Mishap, *, is_paxos: bool) -> None:
        """Check that the log is the one after some batch, and that the replica admits any loss."""
        floor = max(covered_index(found), self._started_from)
        held = {entry.index: entry.epoch for entry in found.entries if entry.index > floor}
        epochs = {index: epoch for index, epoch in self.synced.epochs.items() if index > floor}
        stored = msgspec.structs.replace(self.synced, epochs=epochs)
        mismatch = f"has other entries after {floor} than it wrote: {_span(held)}; it had synced {_span(epochs)}"
        complaints: dict[str, None] = {}
        for following in (*self._later, None):
            if stored.epochs == held:
                lacks_acknowledged = following is not None and following.seq <= self._acknowledged_seq
                if lacks_acknowledged and not mishap.drops_unsynced:
                    complaint = "lost what it had acknowledged"
                else:
                    doubt = stored.hard_state.term if lacks_acknowledged else stored.doubt
                    complaint = _difference(stored, found, mishap) or _wrong_doubt(doubt, found, mishap, is_paxos)
                if not complaint:
                    return
                complaints[complaint] = None
            if following is not None:
                stored.apply(following, floor)
        raise Violation("durability", f"{self._name} {', or '.join(complaints) or mismatch}")


def _is_always_synced(batch: WriteBatch) -> bool:
    marks = (batch.hard_state, batch.repair, batch.snapshot)
    return any(mark is not None for mark in marks) or any(entry.kind != KIND_FRAMES for entry in batch.entries)


def _difference(stored: Stored, found: RecoveredStore, mishap: Mishap) -> str:
    """Say what a start lacks, apart from entries. Return "" if it lacks nothing."""
    covered = covered_index(found)
    if stored.repair and not found.repair:
        return "has forgotten that it needs a repair"
    if stored.installed > covered and all(entry.index != stored.installed for entry in found.entries):
        return f"has forgotten the checkpoint {stored.installed}"
    if not mishap.harmed and stored.chosen > max(found.chosen, covered):
        return f"has forgotten that the slots up to {stored.chosen} are chosen"
    return ""


def _wrong_doubt(doubt: Term | None, found: RecoveredStore, mishap: Mishap, is_paxos: bool) -> str:
    """Say how a start misjudges power cuts, which may have taken entries up to the epoch `doubt`."""
    if doubt is None:
        # A log that was cut may end in an earlier boot, which looks like a power cut.
        is_groundless = found.suspect_after is not None and not (mishap.drops_unsynced or mishap.harmed or found.repair)
        return "is suspect without a power cut" if is_groundless else ""
    if mishap.harmed and found.checkpoint is not None and len(found.checkpoint.configuration.voters) == 1:
        return ""  # the only voter takes part in every election anyway
    epochs = [found.checkpoint.epoch if found.checkpoint else 0, *(entry.epoch for entry in found.entries)]
    is_healed = not is_paxos and max(epochs) > doubt
    is_admitted = found.repair or (found.suspect_after is not None and found.suspect_after >= doubt)
    return "" if is_healed or is_admitted else f"has forgotten a power cut in epoch {doubt}"


def _span(epochs: dict[Index, Term]) -> str:
    return f"{min(epochs)} to {max(epochs)} ({len(epochs)})" if epochs else "none"

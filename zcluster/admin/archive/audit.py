"""One search for lost and damaged objects in the history that the archiver writes. Nothing here writes to the target.

A listing shows what is missing. An object whose size or stamp has changed is read back at once. The others are read
back within an allowance, since a disk can rot without a trace. Only a read that finds no object, or content that
fails its check, counts as damage: neither a listing nor an error of the target proves anything. Objects that were lost
earlier are read when they appear or change.

An unchanged object is read back at most daily, and the start of the newest base hourly. `pace` has the allowance.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.admin.archive.format import Base, Chain, Head, Listed, Log, base_name, decode_log, log_digest, log_name
from zcluster.admin.archive.host import Host, NoRoom
from zcluster.admin.archive.inventory import UNREAD, Known
from zcluster.admin.archive.reading import checking, missing
from zcluster.admin.archive.repair import Hole, Patch
from zcluster.admin.archive.target import Target
from zcluster.base.types import Index
from zcluster.errors import DamagedBackup, Error

REREAD_MS: Final = 86_400_000
FINAL_OBJECTS_MAX: Final = 1000
FINAL_MS: Final = 2000
UNREADABLE_MAX: Final = 3
CONFIRMATIONS_MAX: Final = 16
"""Of a run of logs that the listing lacks, about this many are asked for."""


class Allowance(NamedTuple):
    """What may be read back without a suspicion. The last object may exceed `size_bytes`."""

    size_bytes: int = 0
    objects: int = 0


class Findings(NamedTuple):
    """The result of an audit.

    Attributes:
        bases: the lost ones, each with the reason.
        unreadable: the error of an object that the latest state needs, and that the target does not give; or empty.
        inventory: all that is known now, or None if nothing was learned.
        returned, patches: the bases and the logs that were lost, and are intact.
    """

    holes: list[Hole]
    bases: dict[Base, str]
    unreadable: str
    inventory: list[Known] | None
    objects: int
    read_bytes: int
    returned: Sequence[Base] = ()
    patches: Sequence[Patch] = ()


class _LostLogs(NamedTuple):
    chain: Chain
    first_index: Index
    last_index: Index
    reason: str


class Audit:
    """Checks what `head` names, in the background. `head` must have a base, and only those that are still trusted."""

    def __init__(self, host: Host, target: Target, head: Head, running_ms: int) -> None:
        self.is_abandoned = False
        self._host = host
        self._target = target
        self._head = head
        self._running_ms = running_ms
        self._known: dict[str, Known] = {}
        self._known_before: dict[str, Known] = {}
        self._listed: dict[str, Listed] = {}
        self._log_starts: list[Index] = []
        self._damaged: dict[str, str] = {}
        self._unreadable: dict[str, str] = {}
        self._intact: set[str] = set()
        self._omission = ""  # of an object that the latest state needs
        self._read_bytes = 0

    def whole(self, allowance: Allowance | None, *, probes: bool, rechecks: bool) -> Findings:
        """Check the whole history, and look for what was lost. Without an allowance, read all of it.

        `probes`: read at least the start of the newest base. `rechecks`: read lost objects even if they look unchanged.
        """
        self._load_inventory()
        self._list()
        lost_bases = (loss.base for loss in self._head.losses if loss.base)
        returned = [base for base in lost_bases if self._is_base_back(base, rechecks)]
        patches = [patch for gap in pairwise(self._head.chains) if (patch := self._patch(*gap, rechecks))]
        return self._check_whole(allowance, probes=probes)._replace(returned=returned, patches=patches)

    def _check_whole(self, allowance: Allowance | None, *, probes: bool = False) -> Findings:
        objects = self._needed(self._head)
        for name in self._by_urgency(objects):
            if allowance is None or self._has_changed(name):
                self._read(name, objects[name])
            elif self._read_bytes < allowance.size_bytes and allowance.objects and self._is_due(name):
                allowance = allowance._replace(objects=allowance.objects - 1)
                self._read(name, objects[name])
        if probes:
            self._probe_base()
        suspected = list(map(self._hole, list(self._lost_logs(self._head))))
        holes = list(filter(self._is_confirmed, suspected))
        if holes == suspected:
            self._known = {name: self._known[name] for name in self._listed}
        return self._findings(holes, self._lost_bases(self._head))

    def latest(self, size_bytes: int) -> Findings:
        """Check what the latest state needs, and read back up to `size_bytes` of it. This does not take long."""
        head = self._latest_part()
        self._load_inventory()
        first_log, limit = log_name(head.history, 0), log_name(head.history, head.bases[0].index + 1)
        start = max((name for name in self._known if first_log <= name <= limit), default=first_log)
        self._list(int(start.rpartition("/")[2]))
        objects = self._needed(head)
        give_up = self._host.monotonic_ms() + FINAL_MS
        for count, name in enumerate(self._by_urgency(objects)):
            fits = count < FINAL_OBJECTS_MAX and self._read_bytes + self._listed[name].size_bytes <= size_bytes
            if self._has_changed(name) or (fits and self._host.monotonic_ms() < give_up):
                self._read(name, objects[name])
        self._probe_base()
        if any(self._lost_logs(head)) or self._lost_bases(head):
            self._list()
            return self._check_whole(Allowance())
        return self._findings([], {})

    def _load_inventory(self) -> None:
        self._known_before = self._host.load_inventory()
        self._known = dict(self._known_before)

    def _findings(self, holes: list[Hole], bases: dict[Base, str]) -> Findings:
        needed = self._needed(self._latest_part()) if self._unreadable else {}
        unreadable = next((error for name, error in self._unreadable.items() if name in needed), self._omission)
        inventory = None if self._known == self._known_before else list(self._known.values())
        return Findings(holes, bases, unreadable, inventory, len(self._listed), self._read_bytes)

    def _latest_part(self) -> Head:
        chain = self._head.chains[-1]
        bases = tuple(base for base in self._head.bases if base.index <= chain.last_index)
        return replace(self._head, bases=bases[-1:], chains=(chain,))

    # -- the listing --------------------------------------------------------------------------------------------------
    def _list(self, first_log: Index = 0) -> None:
        history = self._head.history
        bases = self._target.objects(f"{history}/base")
        logs = self._target.objects(f"{history}/log", f"{first_log - 1:020}" if first_log else "")
        self._log_starts = sorted(int(name) for name in logs if re.fullmatch(r"[0-9]{20}", name))
        self._listed = {f"{history}/base/{name}": listed for name, listed in bases.items()}
        self._listed |= {f"{history}/log/{name}": listed for name, listed in logs.items()}
        for name, listed in self._listed.items():
            known = self._known.get(name) or Known(name, listed.size_bytes)
            self._known[name] = known if known.stamp else replace(known, stamp=listed.stamp)

    def _needed(self, head: Head) -> dict[str, Base | Index]:
        """Return the listed objects that some restore needs, newest first: each a base, or a log's first index."""
        objects: dict[str, Base | Index] = {base_name(head.history, base): base for base in head.bases}
        for chain in head.chains:
            if bases := _bases_before_end(head, chain):
                objects |= {log_name(head.history, first): first for first in self._logs_after(chain, bases[0])}
        return {name: objects[name] for name in reversed(objects) if name in self._listed}

    def _logs_after(self, chain: Chain, index: Index) -> Sequence[Index]:
        """Return the listed logs of a chain, from the one that should hold the entry after `index` on."""
        start = max(bisect_left(self._log_starts, chain.first_index), bisect_right(self._log_starts, index + 1) - 1)
        return self._log_starts[start : bisect_right(self._log_starts, chain.last_index)]

    def _has_changed(self, name: str) -> bool:
        known = self._known[name]
        return self._listed[name] != Listed(known.size_bytes, known.stamp)

    def _is_due(self, name: str) -> bool:
        read_at = self._known[name].read_at
        return read_at == UNREAD or self._running_ms - read_at >= REREAD_MS

    def _by_urgency(self, objects: dict[str, Base | Index]) -> list[str]:
        def urgency(name: str) -> tuple[bool, int, bool]:
            known = self._known[name]
            return not self._has_changed(name), known.read_at, bool(known.last_index)

        return sorted(objects, key=urgency)

    # -- reading back -------------------------------------------------------------------------------------------------
    def _read(self, name: str, what: Base | Index) -> None:
        if self.is_abandoned or name in self._damaged or len(self._unreadable) >= UNREADABLE_MAX:
            return
        listed = self._listed[name]
        try:
            if isinstance(what, Base):
                self._host.verify_base(self._target, self._head.history, what)
            else:
                self._read_log(what)
        except DamagedBackup as damage:
            self._damaged[name] = str(damage)
        except NoRoom:
            if listed.size_bytes != self._known[name].size_bytes:
                self._damaged[name] = f"{self._target.address}/{name} is damaged: its size has changed"
        except (Error, OSError) as error:
            self._unreadable[name] = str(error)
            if name in self._needed(self._latest_part()) or self._has_changed(name):  # the next audit tries again
                return
        else:
            self._read_bytes += listed.size_bytes
            self._intact.add(name)
        if name not in self._damaged:
            self._known[name] = replace(
                self._known[name], size_bytes=listed.size_bytes, stamp=listed.stamp, read_at=self._running_ms
            )

    def _probe_base(self) -> None:
        """Find out whether the target gives the base of the latest state at all. Cold storage lists it as usual."""
        for base in self._latest_part().bases:
            name = base_name(self._head.history, base)
            if name in self._listed and name not in self._intact:
                try:
                    if not self._exists(name):
                        self._damaged[name] = str(missing(self._target, name))
                except (Error, OSError) as error:
                    self._unreadable[name] = str(error)

    def _exists(self, name: str) -> bool:
        with suppress(FileNotFoundError):
            next(self._target.read(name), b"")
            return True
        return False

    def _read_log(self, first_index: Index) -> tuple[Log, str]:
        """Check a log, and return it with its digest."""
        name = log_name(self._head.history, first_index)
        with checking(self._target, name):
            data = b"".join(self._target.read(name))
            log, digest = decode_log(name, data), log_digest(data)
            if self._known[name].digest not in ("", digest):
                raise ValueError("it is another log than the one that was archived")
        self._known[name] = replace(self._known[name], last_index=log.entries[-1].index, digest=digest)
        return log, digest

    # -- what has come back -------------------------------------------------------------------------------------------
    def _may_be_back(self, name: str, rechecks: bool) -> bool:
        if self.is_abandoned or name not in self._listed:
            return False
        return rechecks or not self._known[name].is_damaged or self._has_changed(name) or self._is_due(name)

    def _note_check(self, name: str, *, is_damaged: bool) -> None:
        size_bytes, stamp = self._listed[name]
        self._known[name] = replace(
            self._known[name], size_bytes=size_bytes, stamp=stamp, read_at=self._running_ms, is_damaged=is_damaged
        )

    def _is_base_back(self, base: Base, rechecks: bool) -> bool:
        name = base_name(self._head.history, base)
        if not self._may_be_back(name, rechecks):
            return False
        try:
            self._host.verify_base(self._target, self._head.history, base)
        except (DamagedBackup, NoRoom) as failure:  # either has cost a download, which no audit should repeat soon
            if isinstance(failure, DamagedBackup):  # after a kill, the base may still be trusted
                self._damaged[name] = str(failure)
            self._note_check(name, is_damaged=True)
            return False
        except Error, OSError:
            return False
        self._note_check(name, is_damaged=False)
        return True

    def _patch(self, before: Chain, after: Chain, rechecks: bool) -> Patch | None:
        """Read the logs that lie in a gap, and return those that are intact and fit their neighbours."""
        chains = [before]
        for first in self._log_starts[
            bisect_right(self._log_starts, before.last_index) : bisect_left(self._log_starts, after.first_index)
        ]:
            name = log_name(self._head.history, first)
            if not self._may_be_back(name, rechecks):
                continue
            try:
                log, digest = self._read_log(first)
                follows = first == chains[-1].last_index + 1
                fits = chains[-1].digest in ("", log.previous) if follows else first > chains[-1].last_index
                fits = fits and self._may_precede(after, log.entries[-1].index, digest)
            except DamagedBackup:
                fits = False
            except Error, OSError:  # the next audit goes on from here
                break
            self._note_check(name, is_damaged=not fits)
            if fits:
                chains.append((chains.pop() if follows else _empty_chain(first)).extended(log.entries, digest))
        if chains == [before]:
            return None
        return Patch(before, after.first_index, chains, closes=chains[-1].last_index + 1 == after.first_index)

    def _may_precede(self, chain: Chain, last_index: Index, digest: str) -> bool:
        """Return whether a log ends before a chain. If they touch, the chain must not refer to another log."""
        if last_index + 1 != chain.first_index:
            return last_index < chain.first_index
        if chain.last_index < chain.first_index:
            return chain.digest == digest or (not chain.digest and chain != self._head.chains[-1])
        if log_name(self._head.history, chain.first_index) in self._listed:
            with suppress(DamagedBackup):  # that is a loss of its own, which the next audit finds
                return self._read_log(chain.first_index)[0].previous == digest
        return True

    # -- what is lost -------------------------------------------------------------------------------------------------
    def _lost_bases(self, head: Head) -> dict[Base, str]:
        lost = {}
        for base in head.bases:
            name = base_name(head.history, base)
            if name in self._damaged:
                lost[base] = self._damaged[name]
            elif name not in self._listed and not self._is_omitted(name, base in self._latest_part().bases):
                lost[base] = str(missing(self._target, name))
        return lost

    def _is_confirmed(self, hole: Hole) -> bool:
        """Ask for the logs of a hole that the listing lacks. If one is there, the listing proves nothing."""
        first, last = (log_name(self._head.history, index) for index in (hole.first_index, hole.last_index))
        unlisted = sorted({first, *(name for name in self._known if first <= name <= last)} - self._listed.keys())
        is_needed = any(base.index < hole.last_index for base in self._latest_part().bases)
        return not any(
            self._is_omitted(name, is_needed) for name in unlisted[:: 1 + len(unlisted) // CONFIRMATIONS_MAX]
        )

    def _is_omitted(self, name: str, is_needed: bool) -> bool:
        """Return whether an unlisted object exists. That counts as a failure, since restores need the listing."""
        exists = self._exists(name)
        if exists and is_needed:
            self._omission = f"{self._target.address}/{name} exists, but the target does not list it"
        return exists

    def _lost_logs(self, head: Head) -> Iterator[_LostLogs]:
        """Yield the first loss after each base. Further ones before the next base make no difference."""
        for chain in head.chains:
            intact_from = 0
            for index in _bases_before_end(head, chain):
                if index >= intact_from:
                    lost = self._first_loss(chain, index)
                    if lost is None:
                        break
                    yield lost
                    intact_from = lost.last_index

    def _first_loss(self, chain: Chain, after: Index) -> _LostLogs | None:
        history = self._head.history
        starts = [*self._logs_after(chain, after), chain.last_index + 1]
        if starts[0] > after + 1:
            return _LostLogs(chain, after + 1, starts[0] - 1, self._missing_text(after + 1))
        for first, following in pairwise(starts):
            name = log_name(history, first)
            last_index = self._known[name].last_index or following - 1
            if name in self._damaged:
                return _LostLogs(chain, first, following - 1, self._damaged[name])
            if last_index < following - 1:
                return _LostLogs(chain, last_index + 1, following - 1, self._missing_text(last_index + 1))
        return None

    def _missing_text(self, index: Index) -> str:
        return f"the log with entry {index} is missing from {self._target.address}/{self._head.history}/log"

    def _hole(self, lost: _LostLogs) -> Hole:
        """Widen a loss back to an intact log, which the head must name as the end of a chain."""
        start, stop = (bisect_left(self._log_starts, index) for index in (lost.chain.first_index, lost.first_index))
        for first in reversed(self._log_starts[start:stop]):
            try:
                log, digest = self._read_log(first)
            except DamagedBackup:
                continue
            before = _empty_chain(first).extended(log.entries, digest)
            return Hole(before.last_index + 1, lost.last_index, lost.reason, before.last_ms, before.digest)
        return Hole(lost.chain.first_index, lost.last_index, lost.reason)


def _empty_chain(first_index: Index) -> Chain:
    return Chain(first_index=first_index, last_index=first_index - 1)


def _bases_before_end(head: Head, chain: Chain) -> list[Index]:
    """Return the index of each base from which a replay goes on in this chain."""
    return [base.index for base in head.bases if chain.first_index - 1 <= base.index < chain.last_index]

"""Work out which moments an archive can restore, and where a wanted moment lies. This module does no I/O."""

import math
import shlex
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from zcluster.admin.archive.format import Base, Chain, Head
from zcluster.base.types import Index
from zcluster.errors import DamagedBackup, InvalidInput

EPOCH: Final = datetime.fromtimestamp(0, UTC)


class Moment(NamedTuple):
    """What to restore: the state at a time, the state after an entry, or else the latest state.

    Attributes:
        history: CLUSTER_ID/RUN, or one of the two. It is needed if several histories have the moment.
        command: the restore's command line without these choices, for advice.
        cluster_id: of the running cluster that gets the keys, if any. Its own history comes first.
        env_file, cluster: see `place.open_named`.
    """

    address: str
    at_ms: int | None = None
    entry: Index | None = None
    history: str | None = None
    command: str = ""
    cluster_id: str = ""
    env_file: str | None = None
    cluster: str | None = None

    @property
    def is_latest(self) -> bool:
        return self.at_ms is None and self.entry is None

    def __str__(self) -> str:
        if self.at_ms is not None:
            return time_text(self.at_ms)
        return "the latest state" if self.entry is None else f"entry {self.entry}"

    def advice(self, *options: str) -> str:
        """Return the command that restores from this history with `options`."""
        command = self.command or f"zcluster -c NEW_NAME restore {shlex.quote(self.address)}"
        if self.history:
            options = ("--history", self.history, *options)
        return f"{command} {shlex.join(options)}"


class Range(NamedTuple):
    """Consecutive states that can be restored, and whose times never fall. `bases` lead to them through `chain`."""

    first_index: Index
    last_index: Index
    first_ms: int
    last_ms: int
    chain: Chain
    bases: Sequence[Base]

    def holds(self, moment: Moment) -> bool:
        if moment.entry is not None:
            return self.first_index <= moment.entry <= self.last_index
        return moment.at_ms is None or self.first_ms <= moment.at_ms <= self.last_ms

    def reaches(self, moment: Moment, index: Index, time_ms: int) -> bool:
        """Return whether the entry with this index and time is part of the state at a moment in this range."""
        if moment.entry is not None:
            return index <= moment.entry
        if moment.at_ms is not None and index > self.first_index and time_ms > moment.at_ms:
            return False
        return index <= self.last_index

    def __str__(self) -> str:
        times = f"{time_text(self.first_ms)} to {time_text(self.last_ms)}"
        return f"{times} (entries {self.first_index} to {self.last_index})"


class History(NamedTuple):
    """A history as it was found.

    Attributes:
        head: the stored one, extended by the objects that were written after it.
        logs: the first index of each log that exists.
        doubts: the damage that makes the history's end uncertain, such as a missing head.
    """

    head: Head
    logs: Sequence[Index]
    doubts: Sequence[str]

    @property
    def name(self) -> str:
        return self.head.history

    @property
    def cluster_id(self) -> str:
        return self.name.partition("/")[0]

    @property
    def title(self) -> str:
        return f'cluster "{self.head.cluster}", history {self.name}'

    def is_called(self, name: str | None) -> bool:
        """Return whether the value of `--history` selects this history. None selects all."""
        return name in (None, self.name, *self.name.split("/"))

    def holds(self, moment: Moment) -> bool:
        return any(span.holds(moment) for span in self.ranges())

    def times(self) -> tuple[float, float]:
        """Return the first and the last time that can be restored, for sorting. Without a base, they are infinite."""
        ranges = self.ranges()
        return (ranges[0].first_ms, ranges[-1].last_ms) if ranges else (math.inf, math.inf)

    def stretches(self) -> list[tuple[Chain, list[Base]]]:
        """Return each chain that has bases, with them, oldest first. A base outside all chains gets an empty one."""
        served: dict[Chain, list[Base]] = {}
        for base in self.head.bases:
            chains = [chain for chain in self.head.chains if chain.first_index - 1 <= base.index <= chain.last_index]
            for chain in chains or [Chain(first_index=base.index + 1, last_index=base.index)]:
                served.setdefault(chain, []).append(base)
        return list(served.items())

    def ranges(self) -> list[Range]:
        """Return what can be restored, in the order of the log. A gap ends a range, and so does a clock's setback."""
        ranges = []
        for chain, bases in self.stretches():
            first_index, first_ms = bases[0].index, bases[0].time_ms
            for setback in chain.setbacks:
                if setback.index > first_index:
                    ranges.append(Range(first_index, setback.index - 1, first_ms, setback.from_ms, chain, bases))
                    first_index, first_ms = setback.index, setback.to_ms
            last_ms = max(first_ms, chain.last_ms, chain.until_ms)
            ranges.append(Range(first_index, chain.last_index, first_ms, last_ms, chain, bases))
        return ranges

    def without_base(self) -> str | None:
        """Describe the newest entries if they cannot be restored, because the base before them is not there yet."""
        ranges, chains = self.ranges(), self.head.chains
        if not ranges:
            return f"history {self.name} has no base yet, so none of it can be restored"
        if chains and chains[-1].last_index > ranges[-1].last_index:
            return (
                f"the cluster went on after {time_text(ranges[-1].last_ms)}, to entry {chains[-1].last_index} at "
                "least, but those writes cannot be restored: no base has been archived since a gap"
            )
        return None


def time_text(time_ms: int) -> str:
    """Return a time in the local zone, in a form that `--at` reads back exactly."""
    return (EPOCH + timedelta(milliseconds=time_ms)).astimezone().isoformat(timespec="milliseconds")


def writes_after_gap(history: History, histories: Sequence[History]) -> str | None:
    """Describe the writes after a history's last range, if the archive knows of any. The history must have a range.

    They may lie in a history of the same cluster, or of a namesake, that has no base.
    """
    last_index = history.ranges()[-1].last_index
    for later in histories:
        is_related = later.cluster_id == history.cluster_id or later.head.cluster == history.head.cluster
        if is_related and not later.ranges() and any(chain.last_index > last_index for chain in later.head.chains):
            return f"the cluster went on in history {later.name}, but those writes cannot be restored: it has no base"
    return history.without_base()


def choose_history(histories: Sequence[History], moment: Moment) -> History:
    """Return the one history that a moment can mean. It has a range."""
    usable = [history for history in histories if history.ranges() or history.doubts]
    if not usable:
        raise InvalidInput(f"{moment.address} has no base yet, so nothing can be restored; see the cluster's status")
    meant = [history for history in usable if history.is_called(moment.history)]
    if moment.history is None:
        meant = _of_running_cluster(meant, moment) or meant
    if len(meant) > 1 and not moment.is_latest:
        meant = _holding(meant, moment)
    continued = {name for history in meant if history.ranges() for name in history.head.continues}
    meant = [history for history in meant if history.name not in continued]
    if len(meant) != 1:
        problem = f"{len(meant)} histories" if meant else f"no history {moment.history!r} to restore"
        listed = meant or usable
        latest = max(filter(History.ranges, listed), key=lambda history: history.times()[1], default=None)
        choices = "\n".join(_choice(history, moment, is_latest=history is latest) for history in listed)
        raise InvalidInput(f"{moment.address} has {problem}; choose one:\n{choices}")
    if not meant[0].ranges():
        raise DamagedBackup(f"{meant[0].doubts[0]}. No base is left, so nothing can be restored")
    return meant[0]


def _of_running_cluster(histories: Sequence[History], moment: Moment) -> list[History]:
    """Return the histories of the cluster that gets the keys. For a moment before them, add those of its namesakes."""
    own = [history for history in histories if history.cluster_id == moment.cluster_id]
    for base in (base for history in own for base in history.head.bases):
        if base.index <= (moment.entry or math.inf) and base.created_ms <= (moment.at_ms or math.inf):
            return own
    names = {history.head.cluster for history in own}
    return [history for history in histories if history.head.cluster in names]


def _holding(histories: Sequence[History], moment: Moment) -> list[History]:
    """Return the histories that have a moment, or raise an InvalidInput that names their limits."""
    if holding := [history for history in histories if history.holds(moment)]:
        return holding
    listed = "".join(f"\n  {history.title}: {_ranges_text(history)}" for history in histories)
    raise InvalidInput(f"no history of the archive has {moment}. These times can be restored:{listed}")


def _ranges_text(history: History) -> str:
    return ", ".join(map(str, history.ranges())) or "damaged"


def _choice(history: History, moment: Moment, *, is_latest: bool) -> str:
    options = []
    if moment.at_ms is not None:
        options = ["--at", time_text(moment.at_ms)]
    elif moment.entry is not None:
        options = ["--index", str(moment.entry)]
    command = moment._replace(history=history.name).advice(*options)
    mark = ", the latest" if is_latest else ""
    return f'  cluster "{history.head.cluster}", {_ranges_text(history)}{mark}:\n    {command}'


def ranges_with(history: History, moment: Moment) -> list[Range]:
    """Return the ranges that hold a moment, or raise an InvalidInput that names the limits."""
    ranges = history.ranges()
    if holding := [one for one in ranges if one.holds(moment)]:
        return holding
    if moment.at_ms is not None:
        earlier = sum(one.last_ms < moment.at_ms for one in ranges)
    else:
        earlier = sum(one.last_index < (moment.entry or 0) for one in ranges)
    place = {0: "before the start", len(ranges): "after the end"}.get(earlier, "in a gap")
    listed = "".join(f"\n  {one}" for one in ranges)
    if earlier == len(ranges) and moment.at_ms is not None:
        listed += (
            "\nFor the latest state, leave out --at. If the cluster is running, you can also try again: the end trails "
            "the present by some seconds, or by a minute if nothing is written"
        )
    raise InvalidInput(f"{moment} lies {place} of the archive. These times can be restored:{listed}")

"""Entries that have left memory, on their way back from the disk.

    needed by a follower or the state machine --> Ready.loads --> the driver reads --> `loaded` --> the next Ready

Loaded entries serve that one Ready and are then dropped, so nothing here is a cache. Each follower and the state
machine wait for at most one load.

Does not live here: the disk, and which entries leave memory (`log`).
"""

from collections.abc import Sequence

from zcluster.base.types import Entry, Index
from zcluster.consensus.api import Load


class Loads:
    """The requests to read entries back from the disk, and the entries that have arrived.

    `unreadable`: no load begins at or below this index, because one that began there has failed.
    """

    __slots__ = ("_arrived", "_pending", "_unsent", "unreadable")

    def __init__(self) -> None:
        self.unreadable: Index = 0
        self._pending: dict[Index, Load] = {}
        self._unsent: list[Load] = []
        self._arrived: list[Sequence[Entry]] = []

    def __bool__(self) -> bool:
        return bool(self._unsent or self._arrived)

    @property
    def are_pending(self) -> bool:
        return bool(self._pending)

    def request(self, load: Load) -> None:
        """Queue a load for the next Ready, unless one from the same index is under way or that index is unreadable."""
        if load.first > self.unreadable and load.first not in self._pending:
            self._pending[load.first] = load
            self._unsent.append(load)

    def awaits(self, load: Load) -> bool:
        return self._pending.get(load.first) is load

    def finish(self, load: Load) -> bool:
        """Note that the driver has answered `load`. Return False if the load was cancelled."""
        if not self.awaits(load):
            return False
        del self._pending[load.first]
        return True

    def deliver(self, entries: Sequence[Entry]) -> None:
        """Offer consecutive entries to the next Ready."""
        self._arrived.append(entries)

    def arrived(self, first: Index, stop: Index) -> Sequence[Entry]:
        """Return the delivered entries from `first` on and below `stop`; none if `first` is not among them."""
        for run in self._arrived:
            if run[0].index <= first <= run[-1].index:
                return run[first - run[0].index : stop - run[0].index]
        return ()

    def take(self) -> list[Load]:
        """Return the new requests for a Ready, and drop the entries that were delivered for it."""
        unsent, self._unsent, self._arrived = self._unsent, [], []
        return unsent

    def cancel(self) -> None:
        """Ignore all answers that are under way: the entries that they were asked for have been replaced."""
        self._pending.clear()
        self.take()

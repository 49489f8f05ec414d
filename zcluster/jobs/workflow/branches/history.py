"""The order in which the body of a workflow got its events. This is a stored format.

    outcome/history EPOCH N    the Nth Page, from 0. See `Journal.epoch`

Entries collect in memory. They are written before the workflow does anything that outlasts the run, so an entry that a
crash loses has had no consequence. A step that is stored but has no entry counts as having ended after all entries.
"""

import threading
from typing import Final, NamedTuple

import msgspec

from zcluster.jobs.model import records
from zcluster.jobs.workflow.journal import Journal

NO_TIMER: Final = "no timer"
_PAGE_OVERHEAD_BYTES: Final = 16 + records.STEP_HEADER_BYTES


class Entry(msgspec.Struct, frozen=True, array_like=True, tag=0):
    """The body got an event.

    Attributes:
        is_cancelled: the step raised CancelledError.
        timers: the number of timers with this name that fired together; 0 for other events.
    """

    name: str
    is_cancelled: bool = False
    timers: int = 0


class Begun(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The body began to wait for an event. This tells a step that was in flight from one that a deploy has added."""

    name: str


class Deadline(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A timer was pending when a run was suspended.

    Attributes:
        name: that of the timer, or NO_TIMER for an item that only shows when a wait was called.
        place: identifies the point of the suspension.
        number: counts the pending timers with this name, from 0.
    """

    name: str
    place: str
    number: int
    at: int


class Reached(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The body called this step or wait. After the last entry, this shows how far a run got within that turn."""

    name: str


class StoredDeadline(NamedTuple):
    """The time of a Deadline, and the time at which its page was written."""

    at: int
    written_at: int


Item = Entry | Begun | Deadline | Reached
Page = list[Item]
_decode_page: Final = msgspec.msgpack.Decoder(Page).decode


class History:
    """The entries of earlier runs and of this one. Any thread may call `flush`.

    Attributes:
        position: the number of entries that this run has passed.
        last_call: the latest call of earlier runs after their last entry, until this run has come to it.
        by_name: the entries other than those of timers.
        deadlines: place -> the name and number of a timer -> the deadline that an earlier run has stored.
        left_at: place -> the time at which an earlier run has first stored a Deadline there.
    """

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._lock = threading.Lock()
        self._unwritten: list[Item] = []
        self._entries: list[Entry] = []
        self._pages = 0
        self._needs_write = False
        self.last_call = ""
        self.position = 0
        self.by_name: dict[str, Entry] = {}
        self.begun: set[str] = set()
        self.deadlines: dict[str, dict[tuple[str, int], StoredDeadline]] = {}
        self.left_at: dict[str, int] = {}
        while page := journal.outcomes.get(self._next_page()):
            self._pages += 1
            for item in _decode_page(page.value):
                self._index(item)
                if isinstance(item, Reached):
                    self.last_call = item.name
                elif isinstance(item, Deadline):
                    at_place = self.deadlines.setdefault(item.place, {})
                    at_place[item.name, item.number] = StoredDeadline(item.at, page.at)
                    self.left_at.setdefault(item.place, page.at)

    def _next_page(self) -> str:
        return f"history {self._journal.epoch} {self._pages}"

    def _index(self, item: Item) -> None:
        if isinstance(item, Begun):
            self.begun.add(item.name)
        elif isinstance(item, Entry):
            self.last_call = ""
            self._entries.append(item)
            if not item.timers:
                self.by_name[item.name] = item

    def upcoming(self) -> Entry | None:
        """Return the entry to replay next, if there is one."""
        return self._entries[self.position] if self.position < len(self._entries) else None

    def is_after_timeout(self) -> bool:
        """Return whether the latest event that this run has passed, apart from cancellations, is a timer or a sleep."""
        for position in reversed(range(self.position)):
            entry = self._entries[position]
            if not entry.is_cancelled:
                return bool(entry.timers) or entry.name.startswith("sleep ")
        return False

    def timeout_delay(self) -> float | None:
        """If this run's latest event apart from cancellations is a timer, return its delay."""
        for position in reversed(range(self.position)):
            entry = self._entries[position]
            if not entry.is_cancelled:
                return float(entry.name.rpartition(" ")[2]) if entry.timers else None
        return None

    def has_listened(self) -> bool:
        """Return whether the body has awaited a message or a child."""
        return any(name.startswith(("receive ", "result ")) for name in self.begun)

    def add(self, item: Item, *, can_wait: bool = False) -> None:
        """Add an item. One that can wait is stored only together with others."""
        with self._lock:
            self._needs_write |= not can_wait
            self._index(item)
            self._unwritten.append(item)

    def flush(self) -> None:
        """Store what has been added."""
        with self._lock:
            while self._needs_write and self._unwritten:
                count = self._count_fitting()
                self._journal.store_outcome(self._next_page(), "history", records.encode(self._unwritten[:count]))
                self._pages += 1
                del self._unwritten[:count]
            self._needs_write = False

    def _count_fitting(self) -> int:
        room_bytes = self._journal.value_bytes_max - _PAGE_OVERHEAD_BYTES
        for count, item in enumerate(self._unwritten):
            room_bytes -= len(records.encode(item))
            if room_bytes < 0:
                return max(count, 1)
        return len(self._unwritten)

"""One partition as its holder sees it: the records that it has fetched, and the position to store after each event.

    a batch fails, or its member dies  -->  its records are suspects, and come one at a time
    a single record is handed out      -->  the try is stored first, so that it counts if the process dies
    its attempts are used up           -->  it goes to the dead letters, or blocks the partition

A record is never given up without a try of its own, so a bad record takes no other with it. A *setback* is an
uncommitted batch that is not its records' fault (see `blame`): it comes again whole, after the same kind of pause.

Under `retry="split"`, a failed batch is cut in the middle, and the suspects come from one cut to the next. Only a
single record counts as a try. So halving uses no attempt, and a member that ignores the cuts blames no good record.
"""

import math
from bisect import bisect_left
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from zcluster.base.backoff import backoff
from zcluster.machines.streams.records import Page, Record
from zcluster.streams.groups.layout import Holder, Position, Witness, encode

BACKOFF_S: Final = 0.05
BACKOFF_S_MAX: Final = 5.0
CHOSEN_BACKOFF_S_MAX: Final = 300.0
"""The default limit of a group that has chosen its first pause."""
DIED: Final = "its consumer died or lost its lease"
MEMBER_LOST: Final = "its member ended or lost the partition before it could confirm the batch"
UNKNOWN: Final = 2**63
RECORD_BYTES: Final = 200
"""Roughly the memory of a record besides its key and value."""


class Partition:
    """One partition of a group, in the memory of the member that holds it.

    The methods that return a Position change nothing. The member stores the position, and then calls `move_to`.

    Attributes:
        holder: The value of the partition's holder key.
        stored: The value of its position key, or None if there is none.
        cursor: The offset of the next fetch.
        pending: The partition's uncommitted records below `cursor`.
        turn: See Position.
        history_id: That of the stream when the member took the partition.
        seen_ms: See Position.
        unchecked: The witnesses to check before the next fetch.
        retry_at: The monotonic time before which a failed record is not tried again.
        fill_at: The monotonic time until which `pending` waits to become a full batch.
    """

    def __init__(
        self,
        number: int,
        holder: Holder,
        position: Position,
        stored: bytes | None,
        *,
        died: bool,
        seen: int = UNKNOWN,
        halves: bool = False,
    ) -> None:
        """Prepare taking a partition at `position`.

        Args:
            died: A member has died while it held this position.
            seen: That member had fetched only the records below this offset, so later ones cannot have killed it.
            halves: Suspects come in halves.
        """
        self.number = number
        self.holder = encode(holder)
        self.stored = stored
        self.cursor = position.offset
        self.pending: list[Record] = []
        self._weighed = self._weighed_bytes = 0  # the first records of `pending`, and their memory
        self.turn = position.turn
        self.history_id = ""
        self.seen_ms = position.seen_ms
        self.unchecked: set[Witness] = set()
        self.retry_at = 0.0
        self.fill_at = self._newest_fill_at = -math.inf
        # A holder that died outside of the suspects may have been working on the partition's next batch.
        self._orphaned = died and not position.attempts and position.offset < seen
        self._seen = seen
        self._halves = halves
        if died and position.middle:
            position = replace(position, cuts=(position.middle, *position.cuts), error=DIED)
        if position.running:
            position = replace(position, running=False, error=DIED) if died else _excused(position)
        if position.doubted:
            position = replace(position, error=position.error or MEMBER_LOST)
        else:
            position = position.confirmed()
        self.position = replace(position, held=True, holder=holder, fetched=position.offset, middle=0)

    def skip_to(self, offset: int, witness: Witness) -> None:
        """Move the cursor past records that other partitions have committed, on the word of their witness."""
        if offset > self.cursor:
            self.cursor = offset
            self.seen_ms = 0
            if witness.offset >= offset:  # the stored positions of earlier releases have none
                self.seen_ms = witness.seen_ms
                self.unchecked.add(witness)

    def accept(self, page: Page, records: list[Record], newest_ms: int = 0, fill_at: float = -math.inf) -> None:
        """Buffer the partition's `records` of a page, unless the page does not fit on. They linger until `fill_at`."""
        page_end = page.start + len(page.records)
        if not page.start <= self.cursor <= page_end:
            return
        if not self.pending:
            self.fill_at = fill_at
        self._newest_fill_at = fill_at
        self.pending += records[bisect_left(records, self.cursor, key=attrgetter("offset")) :]
        self.cursor = page_end
        self.seen_ms = max(self.seen_ms, newest_ms)
        if page_end >= page.end:
            self._seen = min(self._seen, page_end)
        if self._offset_after(0) >= self._seen:
            self._orphaned = False

    def move_to(self, position: Position, stored: bytes) -> None:
        """Note that a position was stored."""
        if position.done != self.position.done:
            del self.pending[: position.done - self.position.done]
            self._weighed = self._weighed_bytes = 0
        self.position, self.stored = position, stored
        if position.attempts:
            self._orphaned = False

    def pending_bytes(self) -> int:
        """Return the memory of `pending`. It is counted on demand, which spares a member that does not linger."""
        for record in self.pending[self._weighed :]:
            self._weighed_bytes += RECORD_BYTES + len(record.key or "") + len(record.value)
        self._weighed = len(self.pending)
        return self._weighed_bytes

    def lacks_records(self, batch_size: int) -> bool:
        """Whether no batch can be formed yet. That of a dead member must be fetched whole, to be suspected whole."""
        if self._orphaned and self.cursor < self._seen:
            return len(self.pending) < batch_size
        return not self.pending

    def ready_at(self, batch_size: int, deadline: float) -> float:
        """Return when the next batch may be handed out. The wait for a fuller batch ends at the caller's `deadline`."""
        if self.lacks_records(batch_size):
            return math.inf
        if len(self.pending) >= batch_size or self._has_all_suspects:
            return self.retry_at
        return max(self.retry_at, min(self.fill_at, deadline))

    def stop_filling(self, count: int) -> None:
        """Note that `count` records are handed out. Any others have come with the last page, and wait from then on."""
        self.fill_at = -math.inf
        if len(self.pending) > count:
            self.fill_at = self._newest_fill_at

    def next_records(self, batch_size: int) -> list[Record]:
        """Return the next batch. A suspect comes alone, or with those before the next cut."""
        if self._is_suspect:
            return self._records_below(self._next_cut(self._suspected(batch_size)), batch_size)
        return self.pending[:batch_size]

    def _records_below(self, offset: int, batch_size: int) -> list[Record]:
        return self.pending[: min(batch_size, bisect_left(self.pending, offset, key=attrgetter("offset")))]

    def _next_cut(self, position: Position) -> int:
        """Return the offset at which the next batch of suspects ends."""
        first = self.pending[0].offset
        if position.tries or not self._halves:
            return first + 1
        return min((cut for cut in (*position.cuts, position.suspect_until) if cut > first), default=self._seen)

    @property
    def _has_all_suspects(self) -> bool:
        """Whether the next batch consists of suspects, and no further fetch can add to it."""
        return self._is_suspect and self.cursor >= self._next_cut(self.position)

    @property
    def _is_suspect(self) -> bool:
        return self._orphaned or self.current().attempts > 0

    def is_exhausted(self, attempts: int) -> bool:
        """Whether the next record has failed on its own, and has no attempt left."""
        return self.position.tries > 0 and self.position.attempts >= attempts

    # -- positions ----------------------------------------------------------------------------------------------------
    def current(self) -> Position:
        """The position past the records of other partitions."""
        return replace(self.noted(), offset=self._offset_after(0), turn=self.turn, middle=0)

    def noted(self) -> Position:
        """The position that notes the fetched records, and moves past none."""
        return replace(self.position, fetched=self.cursor, seen_ms=self.seen_ms)

    def trying(self, batch_size: int, attempts: int) -> Position | None:
        """The position to store before the next records are handed out, or None if they are not under suspicion."""
        if not self._is_suspect:
            return None
        position = self._suspected(batch_size)
        count = len(self.next_records(batch_size))
        if count > 1:
            return replace(position, middle=self._middle(count))
        return replace(position, tries=position.tries + 1, running=True, limit=attempts)

    def _suspected(self, batch_size: int) -> Position:
        """The current position, in which the batch that a dead member may have had counts as failed."""
        if not self._orphaned:
            return self.current()
        count = len(self._records_below(self._seen, batch_size))
        return self._blamed(replace(self.current(), error=DIED), count)

    def _blamed(self, position: Position, count: int) -> Position:
        """Return `position` with the next `count` records as suspects."""
        if self._halves and count > 1:
            position = replace(position, cuts=(self._middle(count), *position.cuts))
        return replace(position, suspect_until=max(position.suspect_until, self.pending[count - 1].offset + 1))

    def _middle(self, count: int) -> int:
        return self.pending[count // 2].offset

    def committed(self, count: int) -> Position:
        """The position after the next `count` records."""
        old = self.position
        offset = self._offset_after(count)
        suspect_until = old.suspect_until if offset < old.suspect_until else 0
        cuts = tuple(cut for cut in old.cuts if cut > offset)
        position = Position(old.generation, offset, old.done + count, held=True, suspect_until=suspect_until, cuts=cuts)
        return replace(position, holder=old.holder, fetched=self.cursor, turn=self.turn, seen_ms=self.seen_ms)

    def failed(self, count: int, error: str, attempts: int) -> Position:
        """The position after a failure of the next `count` records."""
        position = replace(self.current(), running=False, limit=attempts, error=error, unsupported="")
        if self.position.running:
            return position
        if count == 1 and not position.attempts:  # the rest of a half has not had a try of its own
            return replace(position, tries=1)
        return self._blamed(position, count)

    def set_back(self, *, timed_out: bool, unsupported: str = "") -> Position:
        """The position after a setback. The arguments are as in a Position."""
        old = self.current()
        position = replace(
            old, setbacks=old.setbacks + 1, timed_out=old.timed_out or timed_out, unsupported=unsupported
        )
        if position.running:
            return _excused(position)
        return position

    def released(self) -> Position:
        """The position for the next holder. An unfinished try does not count, but an inherited suspicion stays."""
        position = replace(self.current(), held=self._orphaned)
        if self._orphaned and position.holder is not None:  # the next holder must not find this member alive
            position = replace(position, holder=replace(position.holder, consumer=""))
        if position.running:
            return _excused(position)
        return position

    def _offset_after(self, count: int) -> int:
        """Return the offset that follows the next `count` records, past any records of other partitions."""
        if count < len(self.pending):
            return self.pending[count].offset
        return self.cursor


def backoff_s(failures: int) -> float:
    """The pause after this many failures in a row."""
    return backoff(BACKOFF_S, failures, BACKOFF_S_MAX)


def pause_s(position: Position, first_s: float | None = None, limit_s: float | None = None) -> float:
    """Return the pause after the position's last failure or setback, given the group's `backoff` and `backoff_max`."""
    failures = position.attempts + position.setbacks
    if first_s is None:
        return backoff(BACKOFF_S, failures, limit_s or BACKOFF_S_MAX)
    return backoff(first_s / 2, failures, limit_s or max(first_s, CHOSEN_BACKOFF_S_MAX))


def _excused(position: Position) -> Position:
    """Take back the try that is running, because its record is not to blame for its end."""
    return replace(position, tries=position.tries - 1, running=False)

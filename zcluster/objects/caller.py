"""The calls that the threads of one program make on one object.

    a write:   append the call  -->  apply the records up to its offset  -->  its outcome
    a read:    fetch, which confirms the stream's end  -->  apply the records up to there  -->  run the method

One lock guards the copy, and is not held while a call waits for its append or its fetch. Whichever thread applies a
record leaves its outcome for the thread that made the call. This program's own records are applied from memory, so a
program that is the only writer never has to read them back.
"""

from __future__ import annotations

import copy
import itertools
import threading
from collections.abc import Callable
from typing import Any, Final

from zcluster.client.log import LOGGER
from zcluster.client.lookup import random_number
from zcluster.coordination.steps import is_outage
from zcluster.errors import Closed, Compacted, Error, Timeout, Unknown
from zcluster.objects import versions
from zcluster.objects.definition import Definition
from zcluster.objects.fold import Fold, Outcome
from zcluster.objects.formats import Call, Head, dump_arguments, encode_record
from zcluster.objects.storage import Storage
from zcluster.transport import liveness

SNAPSHOT_COST_MIN = 256 << 10
"""A snapshot is due when the records since the last one cost this much, and about as much as the state."""
NEIGHBOUR_WAIT_S: Final = 0.002
"""How long a thread waits for the earlier appends of other threads, whose answers may save it a fetch."""


class Caller:
    """One program's copy of an object, loaded at its first use. Thread-safe; a forked child loads its own."""

    def __init__(self, storage: Storage, definition: Definition) -> None:
        self.storage = storage
        self.definition = definition
        self._head: Head | None = None
        self._reset()

    def _reset(self) -> None:
        self._changed = threading.Condition()
        self._fold: Fold | None = None
        self._ids = itertools.count(random_number() >> 1)
        self._outcomes: dict[int, Outcome | None] = {}  # of the calls that threads wait for, by id
        self._appending: set[int] = set()
        self._appended: dict[int, bytes] = {}  # this program's records that wait for earlier ones, by offset
        self._is_fetching = False
        self._forks = liveness.forks

    def open(self) -> int:
        """Load the copy if needed, and return the id of the object's stream."""
        if self._forks != liveness.forks:
            self._reset()
        with self._changed:
            self._copy()
            assert self._head is not None
            return self._head.stream_id

    def _copy(self) -> Fold:
        """Needs the lock. Raises: Conflict, if this program's class is outdated."""
        if self._fold is None or self._fold.is_torn:
            stream_id = None if self._head is None else self._head.stream_id
            self._head, self._fold = versions.load(self.storage, self.definition, stream_id)
        if self._fold.superseded_by:
            raise versions.outdated(self.storage.name, self.definition, self._fold.superseded_by)
        return self._fold

    # -- calls --------------------------------------------------------------------------------------------------------
    def read(self, name: str, look: Callable[[Any], Any]) -> Any:
        """Return `look(state)` for a state that includes every call that ended before this one began."""
        stream_id = self.open()
        end = None
        while end is None:
            with self._changed:
                start = self._copy().progress.offset
            end = self._fetch(stream_id, start)
        while True:
            self._advance(stream_id, end)
            with self._changed:
                if (fold := self._copy()).progress.offset >= end:  # another thread may have torn the copy
                    outcome = fold.read(name, look)
                    break
        return outcome.result()

    def write(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Append a call, and return its result or raise its exception."""
        arguments = dump_arguments(method, args, kwargs)
        stream_id = self.open()
        call_id = next(self._ids)
        try:
            with self._changed:
                fold = self._copy()
                fold.rehearse(method, arguments)
                record = encode_record(Call(self.definition.version, call_id, method, arguments, fold.unpublished))
                self._outcomes[call_id] = None
                self._appending.add(call_id)
            offset = self.storage.append(record, stream_id)
            outcome = self._await_outcome(stream_id, call_id, offset, record)
        finally:
            with self._changed:
                self._appending.discard(call_id)
                self._outcomes.pop(call_id, None)
        self._maybe_snapshot(outcome.costs)
        return outcome.result()

    def _await_outcome(self, stream_id: int, call_id: int, offset: int, record: bytes) -> Outcome:
        stored = f"the call was stored in object {self.storage.name!r} at offset {offset}"
        try:
            with self._changed:
                self._appending.discard(call_id)
                self._appended[offset] = record
                self._changed.notify_all()
                if self._copy().progress.offset < offset:
                    self._changed.wait_for(lambda: min(self._appending, default=call_id) >= call_id, NEIGHBOUR_WAIT_S)
            self._advance(stream_id, offset + 1)
        except Error as error:
            if self._outcomes[call_id] is None:
                if is_outage(error) or isinstance(error, Closed):
                    raise Unknown(f"{stored}, but its result is unknown; do not repeat it. {error}") from error
                raise
        finally:
            self._appended.pop(offset, None)
        if (outcome := self._outcomes[call_id]) is None:
            raise Unknown(f"{stored} and was applied, but a snapshot has overtaken it, so its result is unknown")
        return outcome

    # -- catching up --------------------------------------------------------------------------------------------------
    def _advance(self, stream_id: int, end: int) -> None:
        """Apply all records below `end`, which the stream is known to have. One thread at a time fetches them."""
        while True:
            is_mine = False
            try:
                with self._changed:
                    while not self._apply_own(end):
                        if not self._is_fetching:
                            start = self._copy().progress.offset
                            is_mine = self._is_fetching = True
                            break
                        if not self._changed.wait(self.storage.timeout):
                            raise Timeout(f"the records of object {self.storage.name!r} did not arrive in time")
                if not is_mine:
                    return
                self._fetch(stream_id, start, is_there=True)
            finally:
                if is_mine:
                    with self._changed:
                        self._is_fetching = False
                        self._changed.notify_all()

    def _apply_own(self, end: int) -> bool:
        """Apply this program's own records below `end` as far as they follow on. Return whether `end` is reached."""
        fold = self._copy()
        while fold.progress.offset < end and (record := self._appended.get(fold.progress.offset)) is not None:
            fold.apply(record, self._outcomes)
        return fold.progress.offset >= end

    def _fetch(self, stream_id: int, start: int, *, is_there: bool = False) -> int | None:
        """Apply one page of records, and return the stream's end. Return None if a snapshot took their place."""
        try:
            page = self.storage.fetch(start, stream_id, is_there=is_there)
        except Compacted:
            with self._changed:
                if self._copy().progress.offset == start:
                    self._fold = None
                    if self._copy().progress.offset <= start:
                        raise self.storage.deleted() from None
            return None
        with self._changed:
            fold = self._copy()
            for record in page.records:
                if record.offset == fold.progress.offset:
                    fold.apply(record.value, self._outcomes)
            self._copy()  # raises if an Upgrade has stopped the copy
        return page.end

    # -- snapshots ----------------------------------------------------------------------------------------------------
    def _maybe_snapshot(self, costs: range) -> None:
        """Store a snapshot if one is due, and the record with these costs crossed a multiple of the interval.

        Only one record crosses each multiple, so programs rarely work on the same snapshot.
        """
        assert self._head is not None
        interval = _interval(self._head)
        if costs.start // interval == costs.stop // interval:
            return
        try:
            self._head = head = self._current_head()
            if costs.stop - head.progress.cost >= _interval(head) // 2:
                self._store(head)
        except Error as error:  # the call itself has succeeded
            LOGGER.warning("object %r: no snapshot was stored, so its stream grows: %s", self.storage.name, error)

    def snapshot(self) -> None:
        """Store a snapshot that covers every call that has ended."""
        self.read("snapshot", lambda state: None)
        while not self._store(self._current_head()):
            pass

    def _current_head(self) -> Head:
        head = self.storage.head()
        if head is None or head.stream_id != self.open():
            raise self.storage.deleted()
        return head

    def _store(self, old: Head) -> bool:
        """Replace the snapshot `old`, unless it is ahead of this copy. Return False if another program was faster."""
        with self._changed:
            fold = self._copy()
            progress = copy.copy(fold.progress)
            if old.version > self.definition.version or old.progress.offset > progress.offset:
                return True
            state = self.storage.dump(fold.state)
        head = self.storage.store(old, old.stream_id, self.definition, state, progress)
        self._head = head or old
        return head is not None


def _interval(head: Head) -> int:
    """The cost between snapshots: a power of two, so that programs with different heads agree on most multiples."""
    return 1 << (max(SNAPSHOT_COST_MIN, head.size_bytes) - 1).bit_length()

"""The calls that the threads of one program make on one object.

    a write:   append the call  -->  apply the records up to its offset  -->  its outcome
    a read:    fetch, which confirms the stream's end  -->  apply the records up to there  -->  run the method

One lock guards the copy, and is not held while a call waits for its append or its fetch. Whichever thread applies a
record leaves its outcome for the thread that made the call. The answer to an append includes the few records
that the copy has missed, so a write normally takes one request.

A thread takes the copy out while it works on it, and puts it back only if the work has ended in an expected way. So
an exception at any point loses the copy, and the next call loads a new one. Calls run within `interrupts.watched`.
"""

import copy
import itertools
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from zcluster.client.log import LOGGER
from zcluster.client.lookup import random_number
from zcluster.client.shield import run_users_code
from zcluster.errors import Compacted, Conflict, Diverged, Error, NoQuorum, NotSupported, Timeout, Unknown
from zcluster.objects import interrupts, rebuilding, versions
from zcluster.objects.definition import Definition
from zcluster.objects.digest import digest_of
from zcluster.objects.fold import Fold, Outcome, Place
from zcluster.objects.formats import Head, dump_arguments, encode_record
from zcluster.objects.methods import Getter, Result
from zcluster.objects.storage import Storage
from zcluster.transport import liveness

T = TypeVar("T")
SNAPSHOT_COST_MIN = 256 << 10
"""A snapshot is due when the records since the last one cost this much, and about as much as the state."""


class Caller:
    """One program's copy of an object, loaded at its first use. Thread-safe; a forked child loads its own."""

    def __init__(self, storage: Storage, definition: Definition) -> None:
        self.storage = storage
        self.definition = definition
        self._head: Head | None = None
        self._reset()

    def _reset(self) -> None:
        """Start without a copy and without calls: at creation, and again in a forked child."""
        self._lock = threading.RLock()
        self._fold: Fold | None = None
        self._ids = itertools.count(random_number() >> 1)
        self._outcomes: dict[int, Outcome | None] = {}  # of the calls that threads wait for, by id
        self._called: set[str] = set()  # the methods that this program has written
        self._forks = liveness.forks

    def renewed(self) -> Caller:
        """Return this Caller or, after a rollback, one that loads a new copy of the same object."""
        storage = self.storage
        if not storage.has_jumped():
            return self
        caller = Caller(Storage(storage.client, storage.name, storage.timeout), self.definition)
        caller._head = self._head
        return caller

    def open(self) -> int:
        """Load the copy at the first use, and return the id of the object's stream."""
        if interrupts.thread.method is not None:
            raise NotSupported(
                f"the replicated method {interrupts.thread.method} uses a handle of object {self.storage.name!r}, and "
                "every copy would repeat that at another time. Call the method's own object as `self`, and others from "
                "outside"
            )
        if self._forks != liveness.forks:
            self._reset()
        if self._head is None:
            with self._lock:
                self._copy()
        assert self._head is not None
        return self._head.stream_id

    def _copy(self) -> Fold:
        """Return this program's copy of the object, loading it if there is none. Needs the lock.

        If the copy has stopped at a Repair record, this finishes that repair and loads a new one.

        Raises:
            Conflict: If this program's class is outdated.
        """
        interrupts.check()
        if self._fold is not None and self._fold.is_retired:
            assert self._head is not None
            rebuilding.finish(self.storage, self.definition, self._head.stream_id, self._fold.progress.offset)
            self._fold = None
        if (fold := self._fold) is None:
            stream_id = None if self._head is None else self._head.stream_id
            head, fold = versions.load(self.storage, self.definition, stream_id)
            interrupts.check()
            self._head, self._fold = head, fold
        if fold.superseded_by:
            raise versions.outdated(self.storage.name, self.definition, fold.superseded_by)
        return fold

    def _use(self, fold: Fold, work: Callable[..., T], *arguments: Any) -> T:
        """Return `work(*arguments)`, which may damage the copy if it raises. Needs the lock."""
        self._fold = None
        try:
            result = work(*arguments)
        except Error as error:
            if error is fold.refusal:
                interrupts.check()
                self._fold = fold
            raise
        interrupts.check()
        self._fold = fold
        return result

    # -- calls --------------------------------------------------------------------------------------------------------
    def read(self, name: str, getter: Getter, arguments: Sequence[Any] = ()) -> Any:
        """Return `getter(state)` for a state that includes every call that ended before this one began."""
        return self._when_current(lambda fold: self._use(fold, fold.read, name, getter, arguments)).take()

    def write(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Append a call, and return its result or raise its exception."""
        return self._write(method, run_users_code(dump_arguments, method, args, kwargs)).result.take()

    def _write(self, method: str, arguments: bytes) -> Outcome:
        """Append a call, and return its outcome. After a rollback, a new copy takes over."""
        try:
            stream_id = self.open()
            call_id = next(self._ids)
            record, known = self._prepare(call_id, method, arguments)
        except Timeout as error:
            raise NoQuorum(f"the call of {method} was not made: {error}") from error
        except Conflict:
            if (caller := self.renewed()) is self:
                raise
            return caller._write(method, arguments)
        try:
            self._outcomes[call_id] = None
            offset, missed = self.storage.append(record, stream_id, known)
            outcome = self._await_outcome(stream_id, call_id, offset, [*missed, record])
        except Unknown:
            if (found := self._outcome_after_rollback(call_id)) is None:
                raise
            return found
        finally:
            self._outcomes.pop(call_id, None)
        self._maybe_snapshot(outcome)
        return outcome

    def _outcome_after_rollback(self, call_id: int) -> Outcome | None:
        """Look for a call in a new copy, if the cluster has answered since it lost writes. The call may be one."""
        if not self.storage.is_replaced or (caller := self.renewed()) is self:
            return None
        caller._outcomes[call_id] = None
        with suppress(Error):
            caller.catch_up()
        return caller._outcomes[call_id]

    def _prepare(self, call_id: int, method: str, arguments: bytes) -> tuple[bytes, int]:
        """Return a call's record, and the copy's offset.

        The first call of a method catches up, so that its trial and its checksum concern the current state. Otherwise
        programs that make one call each would only ever compare the snapshot. A copy that was stuck or lost catches
        up too, so that an error comes again before another call is stored.
        """
        with self._lock:
            is_ready = method in self._called and self._fold is not None and not self._fold.is_stuck
        if not is_ready:
            self._called.discard(method)
            self.catch_up()
            self._called.add(method)
        with self._lock:
            fold = self._copy()
            if fold.needs_rehearsal(method):
                self._use(fold, fold.rehearse, method, arguments)
            return encode_record(fold.new_call(call_id, method, arguments, self.storage.origin)), fold.progress.offset

    def _await_outcome(self, stream_id: int, call_id: int, offset: int, records: list[bytes]) -> Outcome:
        """Apply the stream up to a call that has been appended at `offset`. `records` ends with the call's own."""
        try:
            while (start := self._apply(offset + 1 - len(records), records)) <= offset:
                self._fetch(stream_id, start, is_there=True)
        except Error as error:
            if self._outcomes[call_id] is None:  # otherwise the error concerns a later record
                if isinstance(error, Conflict) and self._is_behind_upgrade(offset):
                    raise
                if not isinstance(error, Diverged):
                    raise self._unknown(offset, str(error)) from error
                error.add_note(f"The call itself is stored at offset {offset}, and counts once this is resolved.")
                raise
        except BaseException as error:
            error.add_note(f"This program's call is stored at offset {offset}; read the object before you repeat it.")
            raise
        if (outcome := self._outcomes[call_id]) is None:
            raise self._unknown(offset, "a snapshot has overtaken it")
        return outcome

    def _is_behind_upgrade(self, offset: int) -> bool:
        """Whether the call at this offset is certainly void, because a newer version had begun."""
        if (fold := self._fold) is not None and fold.superseded_by:
            return fold.progress.offset < offset
        try:
            head = self._current_head()
        except Error:
            return False
        return head.version > self.definition.version and head.progress.offset <= offset

    def _unknown(self, offset: int, reason: str) -> Unknown:
        return Unknown(
            f"the call is stored in object {self.storage.name!r} at offset {offset}, so do not repeat it; but its "
            f"result is unknown: {reason}"
        )

    # -- catching up --------------------------------------------------------------------------------------------------
    def catch_up(self) -> None:
        """Apply to the copy every call that ended before now."""
        self._when_current(lambda fold: None)

    def _when_current(self, work: Callable[[Fold], T]) -> T:
        """Return `work(copy)`, under the lock, once the copy has every call that ended before now."""
        stream_id = self.open()
        end = None
        while True:
            with self._lock:
                fold = self._copy()
                start = fold.progress.offset
                if end is not None and start >= end:
                    return work(fold)
            page_end = self._fetch(stream_id, start, is_there=end is not None)
            end = page_end if end is None else end

    def _apply(self, start: int, records: list[bytes]) -> int:
        """Apply those of the records from offset `start` on that follow on, and return the copy's offset."""
        with self._lock:
            fold = self._copy()
            try:
                self._use(fold, fold.apply_all, start, records, self._outcomes)
            except BaseException as error:
                failure = error  # handled outside this block, or each later exception would have it as its context
            else:
                return self._copy().progress.offset  # raises if an Upgrade has stopped the copy
            if not self._get_past(fold, failure):
                raise failure
            return self._copy().progress.offset

    def _get_past(self, fold: Fold, error: BaseException) -> bool:
        """Try to get past the record at which a copy has raised `error`. If so, a new copy will be loaded."""
        if error is fold.refusal:
            if isinstance(error, Diverged) or self._current_head().progress.offset <= fold.progress.offset:
                return False
            self._fold = None
            return True
        if (place := fold.applying) is None:
            return False
        if interrupts.shortage(error) is not None and place.call.id in self._outcomes and self._withdraw(place):
            error.add_note(f"The call of {place.call.method} cannot finish, so it was withdrawn and has no effect.")
            self._outcomes[place.call.id] = Outcome(Result(None, error))
            return True
        error.add_note(
            f"This ended the call of {place.call.method} at offset {place.offset} of object {self.storage.name!r} in "
            "this program alone. The next use applies it again, which fails if it can never finish. "
            f"{fold.way_past(place.offset)}."
        )
        return False

    def _withdraw(self, place: Place) -> bool:
        """Try to drop this program's own call, which a shortage has ended. Return whether it has no effect now."""
        try:
            return rebuilding.withdraw(self.storage, self.definition, self.open(), place.offset)
        except Error as error:
            LOGGER.warning("object %r: the call at offset %d may remain: %s", self.storage.name, place.offset, error)
            return False

    def _fetch(self, stream_id: int, start: int, *, is_there: bool) -> int | None:
        """Apply one page of records, and return the stream's end. Return None if a snapshot took their place."""
        try:
            page = self.storage.fetch(start, stream_id, is_there=is_there)
        except Compacted:
            with self._lock:
                if self._copy().progress.offset == start:
                    self._fold = None
                    if self._copy().progress.offset <= start:
                        raise self.storage.deleted() from None
            return None
        self._apply(page.start, [record.value for record in page.records])
        return page.end

    # -- snapshots ----------------------------------------------------------------------------------------------------
    def _maybe_snapshot(self, call: Outcome) -> None:
        """Store a snapshot if one is due, and this call's cost has crossed a multiple of the interval.

        Only one record crosses each multiple, so programs rarely work on the same snapshot.
        """
        assert self._head is not None
        interval = _interval(self._head)
        if call.cost_before // interval == call.cost_after // interval:
            return
        try:
            self._head = head = self._current_head()
            if call.cost_after - head.progress.cost >= _interval(head) // 2:
                self._store(head)
        except Exception as error:  # the call itself has succeeded
            if interrupts.interruption(error) is not None:
                raise
            LOGGER.warning("object %r: no snapshot was stored, so its stream grows: %s", self.storage.name, error)

    def snapshot(self) -> None:
        """Store a snapshot that covers every call that has ended."""
        self.catch_up()
        while not self._store(self._current_head()):
            pass

    def _current_head(self) -> Head:
        """Read the description of the current snapshot from the store. Raise Conflict if the object was deleted."""
        head = self.storage.head()
        if head is None or head.stream_id != self.open():
            raise self.storage.deleted()
        return head

    def _store(self, old: Head) -> bool:
        """Replace the snapshot `old`, unless it is ahead of this copy. Return False if another program was faster.

        A snapshot outlives its calls, so a second replay must confirm it.

        Raises:
            Diverged: The second replay gives another state than this copy has.
        """
        with self._lock:
            fold = self._copy()
            progress = copy.copy(fold.progress)
            if old.version > self.definition.version or old.progress.offset > progress.offset:
                return True
            digest = digest_of(fold.state)
        second = rebuilding.replayed(self.storage, self.definition, old, progress.offset)
        if second is None:
            return False
        if digest_of(second.state) != digest:
            interrupts.check()
            with self._lock:
                self._fold = None
            raise second.diverged(progress.offset, [])
        head = self.storage.store(old, old.stream_id, self.definition, self.storage.dump(second.state), progress)
        self._head = head or old
        return head is not None


def _interval(head: Head) -> int:
    """The cost between snapshots: a power of two, so that programs with different heads agree on most multiples."""
    return 1 << (max(SNAPSHOT_COST_MIN, head.size_bytes) - 1).bit_length()

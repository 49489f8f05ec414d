"""Replaying the calls since the snapshot on a new copy: to confirm the next snapshot, or to replace all copies.

    a repair:   try the replay  -->  append Repair  -->  replay up to it  -->  store a snapshot  -->  trim the stream

Every copy stops at the Repair record, and any program can finish an interrupted repair. The compare-and-set of the head
decides whose result counts. The trim sends copies that are stuck, or have yet to reach a bad call, to that snapshot.

A program withdraws its own call in this way if a shortage ends the call twice, since it would stop every other program
as well. DIFFERS from linearizability: a program with more memory or stack may have seen that call's effect meanwhile.
"""

from collections.abc import Sequence
from functools import cached_property
from traceback import clear_frames

from msgspec.structs import replace

from zcluster.client.log import LOGGER
from zcluster.errors import Compacted, Conflict, InvalidInput
from zcluster.machines.streams.records import Record
from zcluster.objects import interrupts, versions
from zcluster.objects.definition import Definition
from zcluster.objects.fold import Fold
from zcluster.objects.formats import Call, Head, Repair, Upgrade, decode_record, encode_record
from zcluster.objects.storage import Snapshot, Storage


class _Replay(versions.TrustedReplay):
    """A copy that computes no checksums."""

    def _check(self) -> None:
        pass


class _History:
    """The snapshot and the records after it."""

    def __init__(self, storage: Storage, definition: Definition, snapshot: Snapshot) -> None:
        self.name = storage.name
        self.definition = definition
        self.snapshot = snapshot
        self.head = snapshot.head
        self.records = list(storage.records(self.head.progress.offset, self.head.stream_id))

    @cached_property
    def entries(self) -> dict[int, Call | Upgrade | Repair | None]:
        return {record.offset: decode_record(record.value) for record in self.records}

    @cached_property
    def repairs(self) -> dict[int, Repair]:
        return {offset: entry for offset, entry in self.entries.items() if isinstance(entry, Repair)}

    def before(self, end: int) -> Sequence[Record]:
        """Return the records after the snapshot whose offsets are below `end`."""
        return self.records[: end - self.head.progress.offset]

    def replay(self, records: Sequence[Record], skip: set[int], droppable_from: int | None = None) -> Fold:
        """Apply these records to the snapshot, without those in `skip` or in the list of an unfinished repair.

        Args:
            droppable_from: From this offset on, a call that a shortage ends is added to `skip`.
        """
        head = self.head
        skip.update(self.repairs, *(repair.skip for repair in self.repairs.values()))
        while True:
            state = versions.state_of(self.name, self.definition, self.snapshot)
            fold = _Replay(self.name, self.definition, head.version, state, head.progress)
            try:
                self._apply(fold, records, skip)
            except BaseException as error:
                offset = fold.progress.offset
                if error is fold.refusal or interrupts.shortage(error) is None:
                    raise
                if droppable_from is None or offset < droppable_from:
                    error.add_note(f"This ended the call at offset {offset}. {fold.way_past(offset)}.")
                    raise
                skip.add(offset)
                clear_frames(error.__traceback__)
            else:
                return fold

    def _apply(self, fold: Fold, records: Sequence[Record], skip: set[int]) -> None:
        for record in records:
            if record.offset in skip:
                fold.pass_over(record.value)
            else:
                fold.apply(record.value, {})
            if fold.superseded_by:
                raise versions.outdated(self.name, self.definition, fold.superseded_by)


def _history(storage: Storage, definition: Definition, stream_id: int | None) -> _History:
    """Read an object's current snapshot and the records after it.

    Raises:
        Conflict: The object does not exist, or has another version or class.
    """
    while True:
        snapshot = storage.load()
        if snapshot is None and stream_id is None:
            raise Conflict(f"there is no replicated object {storage.name!r}; check the name and the cluster")
        if snapshot is None or stream_id not in (None, snapshot.head.stream_id):
            raise storage.deleted()
        head = snapshot.head
        if head.version > definition.version:
            raise versions.outdated(storage.name, definition, head.version)
        if head.version < definition.version:
            raise Conflict(f"object {storage.name!r} still has version {head.version}; repair it with that class")
        versions.check_same_class(storage.name, definition, head)
        try:
            return _History(storage, definition, snapshot)
        except Compacted:
            if storage.head() == head:
                raise storage.deleted() from None


def replayed(storage: Storage, definition: Definition, head: Head, end: int) -> Fold | None:
    """A new copy with the records below `end`, or None if `head` is no longer the snapshot."""
    history = _history(storage, definition, head.stream_id)
    if history.head != head:
        return None
    history.repairs = {}  # they lie after `end`, since the caller's copy has not stopped
    return history.replay(history.before(end), set())


def repair(storage: Storage, definition: Definition, skip: set[int]) -> None:
    """Replace all copies by a replay without the calls at the offsets in `skip`."""
    history = _history(storage, definition, None)
    if wrong := sorted(offset for offset in skip if not isinstance(history.entries.get(offset), Call)):
        raise InvalidInput(
            f"object {storage.name!r} has no call at offset {wrong[0]} that could be skipped; its snapshot includes "
            f"everything below offset {history.head.progress.offset}. Nothing was changed"
        )
    storage.dump(history.replay(history.records, set(skip)).state)  # a repair that fails must stop no copy
    stream_id = history.head.stream_id
    offset, _ = storage.append(encode_record(Repair(sorted(skip))), stream_id, history.head.progress.offset)
    left_out = finish(storage, definition, stream_id, offset)  # empty if another program has finished the repair
    if left_out and not skip <= left_out:
        raise Conflict(
            f"object {storage.name!r} is repaired, but the calls at offsets {sorted(skip - left_out)} keep their "
            "effect, because another program has stored a snapshot with them meanwhile. Undo them with further calls"
        )


def withdraw(storage: Storage, definition: Definition, stream_id: int, offset: int) -> bool:
    """Drop the call at `offset` if a new copy cannot finish it either, and no other program is known to have."""
    with interrupts.ordinary_stack():
        history = _history(storage, definition, stream_id)
        checks = (call.check or call.fixed_check for call in history.entries.values() if isinstance(call, Call))
        if offset not in history.entries or any(check and check.offset > offset for check in checks):
            return False
        skip: set[int] = set()
        fold = history.replay(history.records, skip, offset)
        if offset not in skip:
            return False
        storage.dump(fold.state)
        # The record names no call. If a program that can apply the call finishes this repair first, the call counts.
        record_offset, _ = storage.append(encode_record(Repair([])), stream_id, fold.progress.offset)
        return offset in finish(storage, definition, stream_id, record_offset, offset)


def finish(
    storage: Storage, definition: Definition, stream_id: int, offset: int, droppable_from: int | None = None
) -> set[int]:
    """Make sure that the snapshot lies after the Repair record at `offset`. Return what this program left out."""
    skip: set[int] = set()
    while (head := storage.head()) is None or head.stream_id != stream_id or head.progress.offset <= offset:
        history = _history(storage, definition, stream_id)
        if not history.repairs:
            continue
        fold = history.replay(history.before(max(history.repairs) + 1), skip, droppable_from)
        if too_late := sorted(skip - history.entries.keys()):
            LOGGER.warning("object %r: a snapshot already includes the calls at offsets %s", storage.name, too_late)
        state, progress = storage.dump(fold.state), replace(fold.progress, check_at=0)
        if storage.store(history.head, stream_id, definition, state, progress) is not None:
            skip &= history.entries.keys()
            break
        skip.clear()
    storage.trim(offset + 1, stream_id)
    return skip

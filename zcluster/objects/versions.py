"""Loading a copy from the snapshot, and moving an object to a class with a higher `version`.

    replay the old version's calls  -->  try the migration  -->  append Upgrade  -->  replay up to it
    -->  migrate  -->  store a snapshot

Older code stops at the Upgrade record, and its calls after that record are void. Any program with the newer class can
finish an interrupted upgrade. The compare-and-set of the head decides whose result counts, and all load that one.
"""

from typing import Any

from msgspec.structs import replace

from zcluster.client.shield import run_users_code
from zcluster.coordination import values
from zcluster.errors import Compacted, Conflict, Unpicklable
from zcluster.objects.definition import Definition, attributes
from zcluster.objects.fold import Fold
from zcluster.objects.formats import Call, Check, Head, Upgrade, encode_record
from zcluster.objects.methods import Result
from zcluster.objects.storage import Snapshot, Storage, new_attributes


def load(storage: Storage, definition: Definition, stream_id: int | None) -> tuple[Head, Fold]:
    """Load a copy, creating or upgrading the object if needed.

    Args:
        stream_id: The id of the object's stream, if this program has used the object before.

    Raises:
        Conflict: If the object was deleted, has a newer version or another class, or needs its old class.
    """
    while True:
        snapshot = storage.load()
        if stream_id is not None and (snapshot is None or snapshot.head.stream_id != stream_id):
            raise storage.deleted()
        if snapshot is None:
            storage.create(definition)
        elif snapshot.head.version > definition.version:
            raise outdated(storage.name, definition, snapshot.head.version)
        elif snapshot.head.version < definition.version:
            _upgrade(storage, definition, snapshot)
        else:
            head = snapshot.head
            check_same_class(storage.name, definition, head)
            state = state_of(storage.name, definition, snapshot)
            fold = Fold(storage.name, definition, head.version, state, head.progress)
            fold.origin = storage.origin
            return head, fold


def outdated(name: str, definition: Definition, version: int) -> Conflict:
    """Return the error for a program whose class is older than the object's `version`."""
    return Conflict(
        f"object {name!r} has moved on to version {version}, and this program's {definition.name} has version "
        f"{definition.version}; run the newer code"
    )


def check_same_class(name: str, definition: Definition, head: Head) -> None:
    """Raise Conflict unless a new instance has the attribute names that the snapshot's head lists."""
    if (own := new_attributes(definition)) != head.attributes:
        raise Conflict(
            f"object {name!r} was made by {head.class_name} with the attributes {head.attributes}, but "
            f"{definition.name} has {own}. If the class has changed, give it `version = {head.version + 1}`"
        )


def state_of(name: str, definition: Definition, snapshot: Snapshot) -> Any:
    """Unpickle a snapshot's state as an instance of the definition's class."""
    try:
        return run_users_code(values.load, snapshot.state, definition.cls)
    except Exception as error:
        raise Unpicklable(
            f"this program cannot load the state of object {name!r} ({error!r}); it needs the state's classes"
        ) from error


class TrustedReplay(Fold):
    """Calls replayed by the class that the user has named. The result counts even if copies had diverged."""

    def _compare(self, check: Check, call_format: int) -> None:
        pass


class _WithoutOldClass(Fold):
    """An old state whose class is gone. It takes no call, because the new class may give the call another effect."""

    def _call(self, call: Call) -> Result:
        raise Conflict(
            f"object {self.name!r} has calls of version {self.version} since its last snapshot, and only their own "
            f"class can replay them. Keep the old class under another name, and set `previous_class` in "
            f"{self.definition.name} to it. Or call zcluster.objects.snapshot(handle) with the old code first"
        )


def _old_copy(name: str, definition: Definition, snapshot: Snapshot) -> Fold:
    """Load an older version's snapshot, with a class that can replay that version's calls.

    That is the matching `previous_class`, else a base class of that name and version, else none.
    """
    head = snapshot.head
    if (old := definition.declared_previous(head.version)) is not None:
        return TrustedReplay(name, old, head.version, state_of(name, old, snapshot), head.progress)
    if (old := definition.base(head.class_name, head.version)) is not None:
        return Fold(name, old, head.version, state_of(name, old, snapshot), head.progress)
    return _WithoutOldClass(name, definition, head.version, state_of(name, definition, snapshot), head.progress)


def _upgrade(storage: Storage, definition: Definition, snapshot: Snapshot) -> None:
    """Try to replace this snapshot by one of the definition's version."""
    head, old = snapshot.head, _old_copy(storage.name, definition, snapshot)
    try:
        _replay(storage, old, head.stream_id)
        if not old.superseded_by:
            storage.dump(_migrated(old, definition))  # a migration that fails must leave the old version working
            storage.append(encode_record(Upgrade(definition.version)), head.stream_id, old.progress.offset)
            _replay(storage, old, head.stream_id)
    except Compacted:
        if storage.head() == head:
            raise storage.deleted() from None
        return
    if old.superseded_by > definition.version:
        raise outdated(storage.name, definition, old.superseded_by)
    behind_upgrade = replace(old.progress, offset=old.progress.offset + 1, check_at=0)
    storage.store(head, head.stream_id, definition, storage.dump(_migrated(old, definition)), behind_upgrade)


def _replay(storage: Storage, fold: Fold, stream_id: int) -> None:
    """Apply the records that the stream has at the time of this call, or those up to an Upgrade."""
    for record in storage.records(fold.progress.offset, stream_id):
        fold.apply(record.value, {})
        if fold.superseded_by:
            return
        if fold.is_retired:  # an unfinished repair; its snapshot and this one compete for the head
            fold.is_retired = False
            fold.pass_over(record.value)


def _migrated(old: Fold, definition: Definition) -> Any:
    """Make an instance of the new class from the old state."""
    state = values.load(
        values.dump(old.state, f"the state of {old.name!r}", without=old.definition.cls), definition.cls
    )
    for name, value in (attributes(definition.new()) | attributes(state)).items():
        object.__setattr__(state, name, value)
    if hasattr(state, "migrate"):
        state.migrate(old.version)
    return state

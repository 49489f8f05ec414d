"""Enter the changes that a replica has applied into the change table. Pure.

The store does not know the table. Its history for watchers already lists the key of every change.
"""

from collections.abc import Callable
from typing import Final

from zcluster.machines.api import Machine
from zcluster.machines.kv.history import REVISION_BYTES
from zcluster.machines.kv.store import KvStore
from zcluster.transport.cached_reads.table import KEY_ROWS, SINCE_VERSION, Column

CELLS_AT_ONCE_MAX: Final = 16
"""More changes at once get no cells: a replica that is so busy has better uses for its time."""

FindColumn = Callable[[], Column | None]
"""Returns a replica's column in the table that clients read at this moment, or None if there is no table."""


class Publisher:
    """Publishes the changes of one run of one replica.

    Args:
        machine: The state with which the replica starts. No table that it writes is older than that state.
    """

    def __init__(self, find_column: FindColumn, machine: Machine) -> None:
        self._find_column = find_column
        self._published = 0
        self._has_begun = False
        store = _store_of(machine)
        if store is not None:
            self._published = store.revision
        self.publish(machine)

    def publish(self, machine: Machine, *, is_unfinished: bool = False) -> None:
        """Enter all changes since the last call. The replica must not show any of them before this returns.

        Args:
            is_unfinished: An entry is applied only in part. Its changes get no cells, since none may be shown yet.

        Raises:
            StorageError: A table exists that can be neither written nor removed.
        """
        store = _store_of(machine)
        if store is None:
            return
        revision = store.revision
        published = self._published
        if revision == published and self._has_begun:
            return
        if machine.version >= SINCE_VERSION:
            self._has_begun = True
            column = self._find_column()
            if column is not None and revision > published:
                _enter(column, store, published, with_cells=not is_unfinished)
        self._published = revision


def _store_of(machine: Machine) -> KvStore | None:
    """Return a machine's store. A user's own machine in the simulator has none."""
    store = machine.services.get("kv")
    if isinstance(store, KvStore):
        return store
    return None


def _enter(column: Column, store: KvStore, published: int, *, with_cells: bool) -> None:
    """Raise the rows of the changes after the revision `published`, or all rows if those changes are not at hand."""
    history = store.changes
    count = store.revision - published
    has_jumped = history.gaps and history.gaps[-1][1] > published
    if history.first > published or history.last != store.revision or count > KEY_ROWS or has_jumped:
        column.raise_all(store.revision)
        return
    changes = history.after(published)
    keys = changes[::2]
    column.raise_keys(keys, published)
    if with_cells and count <= CELLS_AT_ONCE_MAX:  # after all rows, because a cell shows its change
        column.write_cells(keys, [stored[REVISION_BYTES:] if stored else None for stored in changes[1::2]], published)

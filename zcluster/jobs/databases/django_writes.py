"""Records the writes that are made inside Django's `transaction.atomic`.

Each write is a callback of `on_commit`. Django calls it after the commit, and drops it from `run_on_commit` when the
transaction or a savepoint is rolled back.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final

from django.db import connections
from django.db.backends.signals import connection_created

from zcluster.jobs.databases.writes import Block, Write, aborts_transaction, may_write, running_block

_aborted: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The connections whose latest statement has aborted their transaction."""


class DjangoWrite(Write):
    """The writes of one transaction or savepoint of Django. Creating it registers its callback of `on_commit`."""

    def __init__(self, connection: Any) -> None:
        super().__init__()
        self._connection = connection
        self._savepoints = list(connection.savepoint_ids)
        connection.on_commit(self.note_commit)
        self._callbacks = connection.run_on_commit
        self._entry = self._callbacks.pop()
        self._callbacks.insert(0, self._entry)  # Django skips the callbacks after one that raises

    def note_commit(self) -> None:
        """Count the write as committed, unless an error has aborted the transaction, whose COMMIT then rolls back."""
        if self._connection not in _aborted:
            super().note_commit()

    def is_open(self) -> bool:
        return not self.is_committed and any(entry is self._entry for entry in self._connection.run_on_commit)

    def covers(self, connection: Any) -> bool:
        """Return whether the next statement on a connection shares the fate of this write."""
        return connection.run_on_commit is self._callbacks and connection.savepoint_ids == self._savepoints


def listen() -> None:
    """Watch the connections of this thread, and all that are opened from now on. Calling it again does no harm."""
    connection_created.connect(_watch)
    for connection in connections.all(initialized_only=True):
        _watch(connection)


def _watch(connection: Any, **details: object) -> None:
    """Have a connection pass each statement through `_execute`. This also receives `connection_created`."""
    if _execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute)  # a block of `execute_wrapper` removes the last one


def _execute(execute: Callable[..., object], sql: object, params: object, many: bool, context: Any) -> object:
    """Run a statement for Django, note whether it aborts the transaction, and record it in the running block."""
    try:
        result = execute(sql, params, many, context)
    except Exception as error:
        if aborts_transaction(error.__cause__):
            _aborted.add(context["connection"])
        raise
    _aborted.discard(context["connection"])
    block = running_block()
    if block is not None:
        _record(block, context["connection"], sql)
    return result


def _record(block: Block, connection: Any, statement: object) -> None:
    """Add a write to the block for a statement that may have written in a transaction, unless its last covers it."""
    if connection.autocommit and not connection.in_atomic_block:
        return
    last = block.last_write()
    if (isinstance(last, DjangoWrite) and last.covers(connection)) or not may_write(statement):
        return
    if connection.in_atomic_block and connection.commit_on_exit:
        block.add(DjangoWrite(connection))
    else:  # the program has turned autocommit off, and calls `commit` itself
        block.unwatched.add(connection.alias)

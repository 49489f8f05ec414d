"""Records the writes that are made inside Django's `transaction.atomic`.

Each write is a callback of `on_commit`. Django calls it after the commit, and drops it from `run_on_commit` when the
transaction or a savepoint is rolled back. `CommitCheck` fails a piece of work that leaves such a write open.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

from asgiref.sync import SyncToAsync
from django.db import connections
from django.db.backends.signals import connection_created

from zcluster.jobs.databases import driver_writes
from zcluster.jobs.databases.connections import is_kept
from zcluster.jobs.databases.writes import LeftUncommitted, Write, aborts_transaction, may_write, running_block

SHARED_THREAD_WAIT_S: Final = 1.0

_check: Final[ContextVar[CommitCheck | None]] = ContextVar("zcluster.databases.check", default=None)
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


class CommitCheck:
    """Surrounds a job, batch or call with its hooks, in `with` or `async with`.

    Async code writes on the one thread of `sync_to_async`. An open write there may belong to a call that the work has
    given up on, and that will still commit. So the check takes its turn on that thread, and passes if it stays busy.

    Raises:
        LeftUncommitted: The work has returned, and some of its writes are neither committed nor rolled back.
    """

    def __enter__(self) -> None:
        listen()
        self._written: dict[Any, object] = {}  # by connection, the transaction of the latest write
        self._outer = _check.get()
        _check.set(self)

    def __exit__(self, kind: object, *details: object) -> None:
        if self._end() and kind is None:
            self._check_this_thread()
            with suppress(TimeoutError):
                SyncToAsync.single_thread_executor.submit(self._check_this_thread).result(SHARED_THREAD_WAIT_S)

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, kind: object, *details: object) -> None:
        if self._end() and kind is None:
            checked = asyncio.wrap_future(SyncToAsync.single_thread_executor.submit(self._check_this_thread))
            with suppress(TimeoutError):
                await asyncio.wait_for(checked, SHARED_THREAD_WAIT_S)

    def note(self, connection: Any, statement: object) -> None:
        """Note a statement that has run in a transaction."""
        if not self._has_written(connection) and may_write(statement):
            self._written[connection] = _transaction_of(connection)

    def _has_written(self, connection: Any) -> bool:
        return connection in self._written and self._written[connection] is _transaction_of(connection)

    def _end(self) -> bool:
        """Stop recording, and return whether a write may be open."""
        _check.set(self._outer)
        return any(map(self._has_written, list(self._written)))

    def _check_this_thread(self) -> None:
        for connection in connections.all(initialized_only=True):
            if not self._has_written(connection) or is_kept(connection):
                continue
            transactions = driver_writes.watch([connection.connection], has_begun=True)
            if connection.in_atomic_block or any(map(driver_writes.has_written, transactions)):
                raise LeftUncommitted(
                    f"the function has returned inside a transaction of Django on the database {connection.alias!r}, "
                    "so its writes are not committed. Leave each `atomic` block before the return, and before a "
                    "generator's `yield`; without autocommit, call `transaction.commit()`"
                )


def _transaction_of(connection: Any) -> object:
    """Return the outermost `atomic` block, or else the mode of autocommit."""
    return next(iter(connection.atomic_blocks), connection.autocommit)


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
    _record(context["connection"], sql)
    return result


def _record(connection: Any, statement: object) -> None:
    """Add a write to the block for a statement that may have written in a transaction, unless its last covers it."""
    if connection.autocommit and not connection.in_atomic_block:
        return
    if (check := _check.get()) is not None:
        check.note(connection, statement)
    block = running_block()
    if block is None:
        return
    last = block.last_write()
    if (isinstance(last, DjangoWrite) and last.covers(connection)) or not may_write(statement):
        return
    if connection.in_atomic_block and connection.commit_on_exit:
        block.add(DjangoWrite(connection))
    else:  # the program has turned autocommit off, and calls `commit` itself
        block.unwatched.add(connection)

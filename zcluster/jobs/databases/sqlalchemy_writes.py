"""Records the writes that are made inside transactions of SQLAlchemy, by its blocking or its asyncio interface.

A write is either a statement on a connection, or a change that a `Session` holds until it is flushed. The records lie
in the `info` of their connection or session. They refer to transactions weakly, so that a connection that the program
drops still returns to its pool.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from typing import Any, Final

from sqlalchemy import event, insert, orm, table
from sqlalchemy.engine import Engine
from sqlalchemy.sql.expression import RollbackToSavepointClause, SavepointClause

from zcluster.jobs.databases.writes import Block, Write, aborts_transaction, may_write, running_block

_KEY: Final = "zcluster.writes"
_HISTORIES_KEY: Final = "zcluster.histories"

_sessions: Final[ContextVar[weakref.WeakKeyDictionary[Any, Block | None]]] = ContextVar(
    "zcluster.jobs.databases.sessions"
)
"""The sessions that the current job has used, each with the block that did so last."""

Unflushed = dict[Any, dict[tuple[int, str], list[object]]]
"""By session, and then by an object's id and a name: the values that are waiting for a flush."""


def listen() -> None:
    """Watch all engines and sessions. Calling it again does no harm."""
    _add_listeners()
    if _sessions.get(None) is None:
        _sessions.set(weakref.WeakKeyDictionary())


@cache
def _add_listeners() -> None:
    event.listen(Engine, "after_cursor_execute", _after_statement)
    event.listen(Engine, "handle_error", _after_error)
    event.listen(orm.Session, "after_transaction_create", _note_session)
    event.listen(orm.Session, "after_attach", _note_session)
    event.listen(orm.Session, "after_begin", _note_connection)
    event.listen(orm.Session, "after_commit", _after_session_commit)
    event.listen(orm.Session, "after_soft_rollback", _after_session_rollback)


def _writer_of(session: Any) -> Any:
    """Return the bind for a session's writes. SQLAlchemy's manual has `get_bind` recognize them by `_flushing`."""
    was_flushing, session._flushing = session._flushing, True
    clause = insert(table("outbox"))
    try:
        return session.get_bind(clause=clause)
    except Exception:  # it may rely on the mapper that a real flush passes
        session._flushing = was_flushing
        return session.get_bind(clause=clause)
    finally:
        session._flushing = was_flushing


def connection_for_write(session: Any, *, may_flush: bool = True) -> Any:
    """Return a session's connection for writes. Autoflush first, so that row locks put concurrent jobs in order."""
    if may_flush and session.autoflush and not session._flushing:
        session.flush()
    return session.connection(bind_arguments={"bind": _writer_of(session)})


# -- statements -------------------------------------------------------------------------------------------------------
class ConnectionWrite(Write):
    """Consecutive writes in a connection's transaction. `is_undone`: a rollback to a savepoint has undone them."""

    def __init__(self, transaction: Any) -> None:
        super().__init__()
        self.transaction = weakref.ref(transaction)
        self.is_undone = False

    def is_open(self) -> bool:
        transaction = self.transaction()
        return not (self.is_committed or self.is_undone or transaction is None) and transaction.is_active


class History:
    """The writes of a connection's transaction and the names of the savepoints between them, in order."""

    def __init__(self, transaction: Any) -> None:
        self.transaction = weakref.ref(transaction)
        self.entries: list[ConnectionWrite | str] = []
        self.is_aborted = False

    def is_active(self) -> bool:
        transaction = self.transaction()
        return transaction is not None and bool(transaction.is_active)

    def roll_back_to(self, savepoint: str) -> None:
        """Undo the writes since a savepoint. One that is not listed is older than all of them."""
        while self.entries and self.entries[-1] != savepoint:
            entry = self.entries.pop()
            if isinstance(entry, ConnectionWrite):
                entry.is_undone = True


def _after_statement(connection: Any, cursor: Any, statement: str, parameters: Any, context: Any, many: bool) -> None:
    """Note a savepoint or a rollback to one in the connection's history, or record the statement in the block."""
    transaction = connection.get_transaction()
    if transaction is None:
        return
    history = connection.info.get(_KEY)
    if history is not None and history.transaction() is not transaction:
        del connection.info[_KEY]
        history = None
    if history is not None:
        history.is_aborted = False
    clause = getattr(getattr(context, "compiled", None), "statement", None)
    if isinstance(clause, SavepointClause):
        if history is not None:
            history.entries.append(clause.ident)
    elif isinstance(clause, RollbackToSavepointClause):
        if history is not None:
            history.roll_back_to(clause.ident)
    elif (block := running_block()) is not None:
        _record(block, connection, history, statement)


def _after_error(context: Any) -> None:
    """Mark a connection's history as aborted, if PostgreSQL will roll its transaction back after this error."""
    connection = context.connection
    if connection is None or connection.invalidated or connection.closed:
        return
    if _KEY in connection.info and aborts_transaction(context.original_exception):
        connection.info[_KEY].is_aborted = True


def _record(block: Block, connection: Any, history: History | None, statement: str) -> None:
    """Add a write to the block for a statement that may have written in a transaction, unless its last covers it."""
    if history is not None and history.entries and history.entries[-1] is block.last_write():
        return
    if _commits_each_statement(connection) or not may_write(statement):
        return
    block.add(_add_write(connection))


def _add_write(connection: Any) -> ConnectionWrite:
    """Return a new write in the history of a connection's transaction, and make sure that its commit is seen."""
    _watch_commits(connection.dialect)
    write = ConnectionWrite(connection.get_transaction())
    _history_of(connection).entries.append(write)
    return write


def _history_of(connection: Any) -> History:
    """Return the history of a connection's present transaction, starting a new one if needed."""
    history: History | None = connection.info.get(_KEY)
    if history is None or history.transaction() is not connection.get_transaction():
        history = connection.info[_KEY] = History(connection.get_transaction())
    return history


def _commits_each_statement(connection: Any) -> bool:
    driver_says_so = getattr(connection.connection.dbapi_connection, "autocommit", None) is True
    return driver_says_so or bool(connection._is_autocommit_isolation())


def _watch_commits(dialect: Any) -> None:
    """Wrap the methods that commit. The event `commit` of an engine comes too early: that commit may still fail."""
    for name in ("do_commit", "do_commit_twophase"):
        method = getattr(dialect, name)
        if getattr(method, "func", None) is not _commit:
            setattr(dialect, name, partial(_commit, method))


def _commit(method: Callable[..., None], connection: Any, *args: Any, **kwargs: Any) -> None:
    """Call the dialect's own method that commits. Then mark the open writes as committed, unless they were aborted."""
    method(connection, *args, **kwargs)
    info = getattr(connection, "info", None)
    if not isinstance(info, dict) or _KEY not in info:  # the driver's own connection has no such dictionary
        return
    history = info.pop(_KEY)
    for entry in history.entries:
        if isinstance(entry, ConnectionWrite) and entry.is_open() and not history.is_aborted:
            entry.note_commit()


# -- changes that wait for a flush ------------------------------------------------------------------------------------
class SessionWrite(Write):
    """Changes that a session had not flushed when a block ended. `transactions` are those that can undo them."""

    def __init__(self, session: Any) -> None:
        super().__init__()
        self.is_undone = False
        self._outer: list[ConnectionWrite] = []
        self._root = weakref.ref(session.get_transaction())
        self.transactions: weakref.WeakSet[Any] = weakref.WeakSet()
        transaction = session.get_nested_transaction() or session.get_transaction()
        while transaction is not None:
            self.transactions.add(transaction)
            transaction = transaction.parent

    def pass_on(self, connections: list[Any]) -> None:
        """Note the session's commit. On these connections, the session has only joined a transaction that goes on."""
        self._outer = [_add_write(connection) for connection in connections]
        for write in self._outer:
            write.on_commit.append(self._commit_after_outer)
        self._commit_after_outer()

    def _commit_after_outer(self) -> None:
        if all(write.is_committed for write in self._outer):
            self.note_commit()

    def is_open(self) -> bool:
        if self._outer:
            return not self.is_committed and not any(write.is_rolled_back() for write in self._outer)
        root = self._root()
        return not (self.is_committed or self.is_undone or root is None) and root.session.get_transaction() is root


def _note_session(session: Any, *details: object) -> None:
    """Note that the current job uses a session, and from which block."""
    sessions = _sessions.get(None)
    if sessions is not None:
        sessions[session] = running_block()


def _note_connection(session: Any, transaction: Any, connection: Any) -> None:
    """Keep the histories of a session's present transaction, which tell whether its commit was one."""
    histories = [each for each in session.info.get(_HISTORIES_KEY, ()) if each.is_active()]
    history = _history_of(connection)
    if history not in histories:
        histories.append(history)
    session.info[_HISTORIES_KEY] = histories


def unflushed(block: Block) -> Unflushed:
    """Return the changes that the current job's sessions hold, except those of blocks that run beside this one."""
    sessions = [session for session, user in _sessions.get().copy().items() if not block.is_beside(user)]
    return {session: _changes_of(session) for session in sessions if session.in_transaction()}


def _changes_of(session: Any) -> dict[tuple[int, str], list[object]]:
    """Return a session's deleted objects, and all attribute values of its new and changed ones; see `Unflushed`."""
    changes: dict[tuple[int, str], list[object]] = {(id(each), "deleted"): [each] for each in session.deleted}
    for instance in (*session.new, *session.dirty):
        for name, value in vars(instance).items():
            members = list(value) if isinstance(value, list | set) else []
            changes[id(instance), f".{name}"] = [value, *members]
    return changes


def record_unflushed(block: Block, before: Unflushed) -> None:
    """Add a write for each session that holds a change which is not among those from `before`."""
    for session, changes in unflushed(block).items():
        earlier = before.get(session, {})
        if not all(_are_identical(values, earlier.get(key, [])) for key, values in changes.items()):
            write = SessionWrite(session)
            open_writes = [each for each in session.info.get(_KEY, ()) if each.is_open()]
            session.info[_KEY] = [*open_writes, write]
            block.add(write)


def _are_identical(values: list[object], others: list[object]) -> bool:
    return list(map(id, values)) == list(map(id, others))


def _after_session_commit(session: Any) -> None:
    """Pass a session's commit on to its open writes. Each counts once the transactions that it joined commit."""
    if session.in_nested_transaction():  # only a savepoint was released
        return
    histories = session.info.pop(_HISTORIES_KEY, ())
    is_aborted = any(history.is_aborted for history in histories)
    connections = [history.transaction().connection for history in histories if history.is_active()]
    joined = [connection for connection in connections if not _commits_each_statement(connection)]
    for write in session.info.pop(_KEY, ()):
        if write.is_open() and not is_aborted:
            write.pass_on(joined)


def _after_session_rollback(session: Any, transaction: Any) -> None:
    """Mark the session's writes that were made inside the rolled-back transaction or savepoint as undone."""
    while transaction.parent is not None and not transaction.nested:  # a failed flush undoes what surrounds it
        transaction = transaction.parent
    for write in session.info.get(_KEY, ()):
        if transaction in write.transactions:
            write.is_undone = True

"""Finds the uncommitted writes on a connection of sqlite3, psycopg or psycopg2. These drivers report no commit.

So all that can be told later is whether the same transaction is still open. PostgreSQL gives a transaction an id at its
first write or row lock. In SQLite, a savepoint marks the transaction.
"""

import itertools
import sys
import weakref
from collections.abc import Iterable
from contextlib import closing, suppress
from typing import Any, Final

_ACTIVE, _IN_TRANSACTION = 1, 2  # libpq's PQTRANS_ACTIVE and PQTRANS_INTRANS
_TRANSACTION_ID: Final = "select txid_current_if_assigned()"
_numbers: Final = itertools.count()
_unanswered: Final[weakref.WeakKeyDictionary[Any, weakref.WeakSet[PostgresTransaction]]] = weakref.WeakKeyDictionary()


class SqliteTransaction:
    """Create one before a call, and ask it afterwards."""

    def __init__(self, connection: Any, has_begun: bool) -> None:
        self.connection = connection
        self._changes = None if has_begun else connection.total_changes
        self._savepoint = f"zcluster_{next(_numbers)}"

    def has_written(self) -> bool:
        if self.connection.total_changes == self._changes or not self._is_writing():
            return False
        self.connection.execute(f"savepoint {self._savepoint}")
        return True

    def _is_writing(self) -> bool:
        """With `autocommit=False`, a transaction is always open. SQLite refuses a backup only during a write."""
        if not self.connection.in_transaction:
            return False
        statuses: list[int] = []

        def stop(status: int, remaining: int, total: int) -> None:
            statuses.append(status)
            raise InterruptedError

        sqlite3 = sys.modules["sqlite3"]
        with closing(sqlite3.connect(":memory:")) as copy, suppress(InterruptedError):
            self.connection.backup(copy, pages=1, progress=stop)
        return statuses[0] in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)

    def is_open(self) -> bool:
        """This also removes the later marks, so ask the newest first, and only once."""
        self.connection.execute(f"release {self._savepoint}")
        return True

    def roll_back(self) -> None:
        if self.connection.autocommit is True:  # `rollback` then does nothing
            self.connection.execute("rollback")
        self.connection.rollback()


class PostgresTransaction:
    """Like `SqliteTransaction`. Any call counts as a write in a transaction that has written."""

    def __init__(self, connection: Any, has_begun: bool) -> None:
        self.connection = connection
        self._id: object = None

    def has_written(self) -> bool:
        """While the connection is busy with another call's query, the end of that call answers for both."""
        waiting = _unanswered.setdefault(self.connection, weakref.WeakSet())
        waiting.add(self)
        if self.connection.info.transaction_status == _ACTIVE:
            return True
        transaction_id = self._query(_TRANSACTION_ID)
        for one in _unanswered.pop(self.connection):
            one._id = transaction_id
        return transaction_id is not None

    def is_open(self) -> bool:
        return self._id is not None and self._query(_TRANSACTION_ID) == self._id

    def roll_back(self) -> None:
        self._query("rollback; begin; select null")  # the driver and its blocks expect an open transaction

    def _query(self, statement: str) -> object:
        """Return the one value of a query; None outside a transaction."""
        connection = self.connection
        if connection.info.transaction_status != _IN_TRANSACTION:
            return None
        if hasattr(connection, "pgconn"):  # this also serves an async connection
            return connection.pgconn.exec_(statement.encode()).get_value(0, 0)
        with connection.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor) as cursor:
            cursor.execute(statement)
            return cursor.fetchone()[0]


DriverTransaction = SqliteTransaction | PostgresTransaction
_DRIVERS: Final = (
    ("sqlite3", ("Connection",), ("Cursor",), SqliteTransaction),
    ("psycopg", ("Connection", "AsyncConnection"), ("Cursor", "AsyncCursor"), PostgresTransaction),
    ("psycopg2.extensions", ("connection",), ("cursor",), PostgresTransaction),
)


def watch(values: Iterable[object], *, has_begun: bool = False) -> list[DriverTransaction]:
    """Begin to watch the connections and cursors among some values. With `has_begun`, earlier writes count too."""
    values = list(values)
    found: list[DriverTransaction] = []
    for name, connections, cursors, transaction in _DRIVERS:
        if (module := sys.modules.get(name)) is None:
            continue
        for value in values:
            with suppress(Exception):  # it is closed, or belongs to another thread
                if _is_one_of(value, module, connections):
                    found.append(transaction(value, has_begun))
                elif _is_one_of(value, module, cursors):
                    found.append(transaction(getattr(value, "connection", None), has_begun))
    return found


def _is_one_of(value: object, module: object, classes: tuple[str, ...]) -> bool:
    """Unlike `isinstance`, this wakes no lazy proxy."""
    return issubclass(type(value), tuple(getattr(module, name) for name in classes))


def has_written(transaction: DriverTransaction) -> bool:
    """Return whether the call has left writes uncommitted. A driver's error counts as no."""
    with suppress(Exception):
        return transaction.has_written()
    return False


def is_open(transaction: DriverTransaction) -> bool:
    """Return whether those writes are still uncommitted. A driver's error counts as no."""
    with suppress(Exception):
        return transaction.is_open()
    return False

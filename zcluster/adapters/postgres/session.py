"""Call the schema's functions over a connection that is opened on demand, and notice a server that has lost writes.

Every answer names the server's era and its number of commits. A server that was restored to an older copy, or a standby
that took over without the latest commits, lacks a position that this process has seen.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import cache
from typing import Any, Final, NamedTuple

from zcluster.adapters.postgres import schema
from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.connection import (
    LOCK_TIMEOUT,
    SILENCE_S,
    Connection,
    Parameter,
    Unavailable,
    park_if_forked,
)
from zcluster.client.log import LOGGER
from zcluster.errors import Conflict, Error, InvalidInput
from zcluster.transport import liveness

FROZEN_S: Final = 3
"""A client that has the turn loses it after being silent this long."""

Row = tuple[Any, ...]


class State(NamedTuple):
    """The columns of the function `state`."""

    era: int
    commits: int
    revision: int
    pruned: int
    now_ms: int
    due_ms: int | None

    @property
    def is_overdue(self) -> bool:
        return self.due_ms is not None and self.due_ms <= self.now_ms


class Seen(NamedTuple):
    """The latest position that a process has seen, after `losses` losses of writes."""

    era: int
    commits: int
    revision: int
    losses: int


class History:
    """The latest position of one schema that the sessions of a process have seen."""

    def __init__(self) -> None:
        self.seen: Seen | None = None
        self._lock = threading.Lock()

    @property
    def losses(self) -> int:
        return 0 if self.seen is None else self.seen.losses

    def advance(self, before: Seen | None, position: Sequence[int], *, has_lost: bool = False) -> bool:
        """Note the position in the answer to a request that was sent at `before`. Return whether a loss is news."""
        era, commits, revision = position[:3]
        with self._lock:
            seen = self.seen
            if seen is None:
                self.seen = Seen(era, commits, revision, 0)
                return False
            before = before or seen
            if before.losses != seen.losses:  # another session has noticed a loss meanwhile
                return False
            if has_lost or (commits > seen.commits if era == seen.era else before.era == seen.era):
                self.seen = Seen(era, commits, revision, seen.losses + has_lost)
            return has_lost


@cache
def _statement(schema_name: str, function: str, count: int, *, with_state: bool) -> bytes:
    call = f'"{schema_name}".{function}({", ".join(f"${number + 1}" for number in range(count))})'
    if with_state and function != "state":
        call = f'"{schema_name}".state() s left join {call} f on true'
    return f"select * from {call}".encode()


class Session:
    """A connection for one thread, which is replaced after a failure.

    Attributes:
        has_written: There may be something to prune. Its lane resets this.
        problem: The reason of the latest failure, until a request succeeds.
    """

    def __init__(self, address: PostgresAddress, history: History) -> None:
        self.address = address
        self.history = history
        self.forks = liveness.forks
        self.connection: Connection | None = None
        self.has_written = False
        self.problem = ""
        self._silence_s = SILENCE_S

    def open(self) -> Connection:
        """Return the connection.

        Once the schema has been seen, its absence or a refused login is an outage, as during a restore of the database.
        """
        park_if_forked(self.forks)
        if self.connection is None:
            try:
                with ExitStack() as on_failure:
                    connection = on_failure.enter_context(closing(Connection(self.address)))
                    self._greet(connection)
                    on_failure.pop_all()
            except (InvalidInput, Conflict) as error:
                if self.history.seen is None:
                    raise
                raise Unavailable(str(error)) from None
            self.connection = connection
        self.connection.silence_s = self._silence_s
        return self.connection

    def _greet(self, connection: Connection) -> None:
        if not schema.exists(connection, self.address):
            if self.history.seen is not None:
                raise Unavailable(f"its schema {self.address.schema} is gone")
            schema.create(connection, self.address)

    def close(self) -> None:
        park_if_forked(self.forks)
        connection, self.connection = self.connection, None
        if connection is not None:
            connection.close()

    def close_if_ended(self) -> None:
        """Drop a connection that the server has ended, on which a write would be sent and stay in doubt."""
        try:
            if self.connection is not None:
                self.connection.take_notifications()
        except Unavailable:
            self.close()

    def fail(self, error: Unavailable) -> None:
        """Prepare for another attempt."""
        self.problem = str(error)
        if error.was_silent:  # the statement may simply need longer
            self._silence_s *= 1.5
        self.close()
        if error.sqlstate == LOCK_TIMEOUT:
            self.problem = "another client or transaction holds a lock"
            try:
                self.open().query(_statement(self.address.schema, "evict_frozen", 1, with_state=False), [FROZEN_S])
            except Exception:  # the next attempt meets and reports the same
                self.close()

    def call(self, function: str, *parameters: Parameter, with_state: bool = False) -> list[Row]:
        statement = _statement(self.address.schema, function, len(parameters), with_state=with_state)
        connection = self.open()
        rows = connection.query(statement, parameters, prepare=connection.is_direct)
        self.problem = ""
        self._silence_s = SILENCE_S
        return rows

    def read(self, function: str, *parameters: Parameter) -> tuple[State, list[Row]]:
        """Return the state, and the rows of a function in the same snapshot."""
        before = self.history.seen
        rows = self.call(function, *parameters, with_state=True)
        size = len(State._fields)
        state = State._make(rows[0][:size])
        if self._has_lost(before, state):
            return self.read(function, *parameters)
        if not any(column is not None for column in rows[0][size:]):
            return state, []
        return state, [row[size:] for row in rows]

    def read_current(self, function: str, *parameters: Parameter) -> tuple[State, list[Row]]:
        """Read without what has expired. No process has the duty to remove that, so a reader that meets it does."""
        state, rows = self.read(function, *parameters)
        if not state.is_overdue:
            return state, rows
        self.expire(state.now_ms)
        return self.read(function, *parameters)

    def expire(self, due_ms: int) -> None:
        while self.expire_some(due_ms):
            pass

    def expire_some(self, due_ms: int) -> bool:
        """Remove a slice of what has expired, and return whether more may be left."""
        self.has_written = True
        return bool(self.call_in_turn("expire", due_ms)[0])

    def write(self, function: str, *parameters: Parameter) -> list[int]:
        """Call a function that returns a `reply`, and commit. Return the outcome."""
        before = self.history.seen
        self.has_written = True
        reply = self.call_in_turn(function, *parameters)
        try:
            self._has_lost(before, reply)
        except (Unavailable, Error) as error:  # it must not count as a refusal of the write, which has committed
            raise Unavailable(str(error)) from None
        outcome: list[int] = reply[-1]
        return outcome

    def take_turn(self) -> None:
        """Begin a transaction in which no other client writes. A write or `end_turn` ends it."""
        self.open().execute(
            "begin isolation level read committed; "
            f"set local idle_in_transaction_session_timeout = {FROZEN_S * 1000}; "
            f'select from "{self.address.schema}".take_turn()'
        )

    def end_turn(self) -> None:
        if self.connection is not None and self.connection.is_in_transaction:
            self.connection.execute("commit")

    def call_in_turn(self, function: str, *parameters: Parameter) -> Row:
        if not self.open().is_in_transaction and self.open().needs_begin:
            self.take_turn()
        (row,) = self.call(function, *parameters)
        self.end_turn()
        return row

    def _has_lost(self, before: Seen | None, position: Sequence[Any]) -> bool:
        """Compare the position in an answer with what was seen before its request, and report a loss."""
        era, commits = position[:2]
        if (
            before is None
            or (era == before.era and commits >= before.commits)
            or self.call("has_kept", before.era, before.commits)[0][0]
        ):
            if not self.open().is_in_transaction:  # which may have begun an era that is never committed
                self.history.advance(before, position)
            return False
        position = self.call_in_turn("note_loss", before.revision)
        if self.history.advance(before, position, has_lost=True):
            LOGGER.warning(
                "PostgreSQL at %s has lost acknowledged writes: it was restored to an older copy, or a standby has "
                "taken over without them. This program's leases and watches end",
                self.address.shown,
            )
        return True

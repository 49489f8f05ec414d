"""Call the schema's functions over a connection that is opened on demand, and notice a server that has lost writes.

Every answer names the server's era and its number of commits. A server that was restored to an older copy, or a standby
that took over without the latest commits, lacks a position that this process has seen.
"""

import math
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import Any, Final, NamedTuple

from zcluster.adapters.postgres import schema, statements
from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.connection import (
    LOCK_TIMEOUT,
    SILENCE_S,
    Connection,
    Parameter,
    Unavailable,
    park_if_forked,
)
from zcluster.adapters.postgres.pool import Pool
from zcluster.client.log import LOGGER
from zcluster.client.lookup import random_number
from zcluster.errors import Conflict, Error, InvalidInput
from zcluster.host.platform.clock import monotonic
from zcluster.transport import liveness

FROZEN_S: Final = 3
"""A client that has the turn loses it after being silent this long."""
SLOW_COMMIT_S: Final = 0.002
"""From here on, sharing a commit saves more than its further request costs."""
CONFIRMATIONS_MAX: Final = 4
"""This many writes that have found nothing to change may wait for the standby at once, in a whole database."""
VERSION_S: Final = 2.0
"""A connection to an older schema asks this often whether another user has upgraded it."""
EXPIRY_SLACK_MS: Final = 2_000
"""A search for what has expired begins this long before the first expiry that is known."""
_BEGIN: Final = (
    f"begin isolation level read committed; set local idle_in_transaction_session_timeout = {FROZEN_S * 1000}"
)

Row = tuple[Any, ...]


class State(NamedTuple):
    """The columns of the function `read_state`, and whether a commit waits for a standby."""

    era: int
    commits: int
    revision: int
    pruned: int
    now_ms: int
    due_ms: int | None
    has_standby: bool = False

    @property
    def is_overdue(self) -> bool:
        return self.due_ms is not None and self.due_ms <= self.now_ms


class Reply(NamedTuple):
    """The type `reply`, and how it came about.

    Attributes:
        has_written: Otherwise an earlier transaction has decided the outcome, and this one waits for no standby.
        server_s: The time of the statement, without its commit.
    """

    era: int
    commits: int
    revision: int
    outcome: list[int] | None
    has_standby: bool
    has_written: bool
    server_s: float


class Expired(Exception):
    """A read has met something that expired between these times. It must be removed before the read is repeated."""

    def __init__(self, from_ms: int, due_ms: int) -> None:
        self.from_ms = from_ms
        self.due_ms = due_ms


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


class Session:
    """A connection for one thread, which is replaced after a failure.

    Attributes:
        commit_s: The time of the quickest of its last commits.
        has_standby: At the latest read, commits waited for a standby.
        confirmed: The latest position for which this session has waited until the standby had it.
        has_written: There may be something to prune. Its thread resets this.
        cutoff_ms: The present read began before this time of the server, so it may return what has expired since.
        problem: The reason of the latest failure, until a request succeeds.
    """

    def __init__(self, address: PostgresAddress, history: History, pool: Pool | None = None) -> None:
        self.pool = pool or Pool()
        self.address = address
        self.history = history
        self.forks = liveness.forks
        self.connection: Connection | None = None
        self.commit_s: float | None = None
        self.has_standby = False
        self.confirmed: State | Reply | None = None
        self.has_written = False
        self.problem = ""
        self.cutoff_ms = math.inf
        self._silence_s = SILENCE_S
        self._may_upgrade = True
        self._commit_times: deque[float] = deque(maxlen=5)
        self._confirmation_id = random_number()
        self._confirmations = 0

    def open(self) -> Connection:
        """Return the connection.

        Once the schema has been seen, its absence or a refused login is an outage, as during a restore of the database.
        """
        park_if_forked(self.forks)
        connection = self.connection = self.connection or self.pool.take()
        if connection is None:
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
        connection.silence_s = self._silence_s
        if connection.version < schema.VERSION and not connection.is_in_transaction:
            self._read_version(connection)
        return connection

    def _greet(self, connection: Connection) -> None:
        if not schema.exists(connection, self.address):
            if self.history.seen is not None:
                raise Unavailable(f"its schema {self.address.schema} is gone")
            schema.create(connection, self.address)

    def _read_version(self, connection: Connection) -> None:
        if monotonic() < connection.version_read_at + VERSION_S:
            return
        connection.version = schema.read_version(connection, self.address)
        if connection.version < schema.VERSION and self._may_upgrade:
            self._may_upgrade = schema.upgrade(connection, self.address)
            connection.version = schema.read_version(connection, self.address)
        connection.version_read_at = monotonic()

    def release(self) -> None:
        """Let another thread use the connection."""
        connection, self.connection = self.connection, None
        if connection is not None:
            self.pool.put(connection)

    def close(self) -> None:
        """Close the connection, and the idle ones, which may lead to the same dead server."""
        park_if_forked(self.forks)
        connection, self.connection = self.connection, None
        if connection is not None:
            connection.close()
            self.pool.close_unused(math.inf)

    def fail(self, error: Unavailable) -> None:
        """Prepare for another attempt."""
        self.problem = str(error)
        if error.was_silent:  # the statement may simply need longer
            self._silence_s *= 1.5
        self.close()
        if error.sqlstate == LOCK_TIMEOUT:
            self.problem = "another client or transaction holds a lock"
            try:
                self.open().query(statements.call(self.address.schema, "evict_frozen", 1), [FROZEN_S])
            except Exception:  # the next attempt meets and reports the same
                self.close()

    def call(self, function: str, *parameters: Parameter) -> list[Row]:
        return self._query(statements.call(self.address.schema, function, len(parameters)), parameters)

    def _query(self, statement: bytes, parameters: Sequence[Parameter]) -> list[Row]:
        connection = self.open()
        rows = connection.query(statement, parameters, prepare=connection.is_direct)
        self.problem = ""
        self._silence_s = SILENCE_S
        return rows

    # -- reads --------------------------------------------------------------------------------------------------------
    def read(
        self, function: str, *parameters: Parameter, due_from_ms: int | None = None, with_due: bool = False
    ) -> tuple[State, list[Row]]:
        """Return the state, and the rows of a function in the same snapshot.

        Args:
            due_from_ms: The state has `pruned`, and the first expiry in the whole schema from this time on.
            with_due: The state has the first expiry among the rows. In version 1 it is that of the whole schema.
        """
        before = self.history.seen
        version = self.open().version
        has_due = with_due and version > 1
        statement = statements.read(self.address.schema, version, function, len(parameters), with_due=has_due)
        rows = self._query(statement, (*parameters, due_from_ms) if version > 1 else parameters)
        size = len(State._fields)
        state = State._make(rows[0][:size])
        self.has_standby = state.has_standby
        if self._has_lost(before, state):
            return self.read(function, *parameters, due_from_ms=due_from_ms, with_due=with_due)
        if not any(column is not None for column in rows[0][size:]):
            return state, []
        if not has_due:
            return state, [row[size:] for row in rows]
        if expiries := [row[-1] for row in rows if row[-1] is not None]:
            state = state._replace(due_ms=min(expiries))
        return state, [row[size:-1] for row in rows]

    def read_current(self, function: str, *parameters: Parameter) -> tuple[State, list[Row]]:
        """Read keys or streams, or raise Expired."""
        state, rows = self.read(function, *parameters, with_due=True)
        if state.due_ms is not None and state.due_ms <= min(state.now_ms, self.cutoff_ms):
            raise Expired(state.due_ms, state.now_ms)
        return state, rows

    # -- writes -------------------------------------------------------------------------------------------------------
    def expire(self, from_ms: int, due_ms: int) -> None:
        while self.expire_some(from_ms, due_ms):
            pass

    def expire_some(self, from_ms: int, due_ms: int) -> bool:
        """Remove a slice of what has expired between these times, and return whether more may be left."""
        self.has_written = True
        if self.open().version == 1:
            return bool(self.call_in_turn("expire", due_ms)[0])
        return bool(self.call_in_turn("expire_between", from_ms - EXPIRY_SLACK_MS, due_ms)[0])

    def shares_commits(self) -> bool:
        """Return whether the schema lets writers share a commit, and no recent commit was too fast for that to pay."""
        return self.open().version > 1 and (self.commit_s is None or self.commit_s >= SLOW_COMMIT_S)

    def write(self, function: str, *parameters: Parameter) -> list[int] | None:
        """Call a function that returns a `reply`, and commit. Return the outcome, or None for a posted batch."""
        before = self.history.seen
        self.has_written = True
        began = monotonic()
        reply = Reply._make(self._commit(statements.write(self.address.schema, function, len(parameters)), parameters))
        if reply.outcome is None:
            return None
        if reply.has_written:
            self._commit_times.append(monotonic() - began - reply.server_s)
            self.commit_s = min(self._commit_times)
            self.confirmed = reply if reply.has_standby else None
        try:
            self._has_lost(before, reply)
            if reply.outcome:
                self.confirm(reply)
        except (Unavailable, Error) as error:  # it must not count as a refusal of the write, which has committed
            raise Unavailable(str(error)) from None
        return reply.outcome

    def confirm(self, seen: State | Reply) -> None:
        """Wait until the synchronous standby has all that an answer has shown.

        A commit whose wait for the standby was ended is visible without it. Any later commit waits for both. This one
        needs no turn, but a lock: while the standby is away, each attempt would otherwise leave a session behind. Only
        the writers of one commit can have a `Reply` then, so each has a lock of its own.
        """
        known = self.confirmed
        if not seen.has_standby or (known and (seen.era, seen.commits) == (known.era, known.commits)):
            return
        self._confirmations += 1
        lock = str(self._confirmation_id)
        if isinstance(seen, State):
            lock = f"{schema.LOCK_CLASS}, {1 + self._confirmation_id % CONFIRMATIONS_MAX}"
        ((has_kept, *_),) = self.open().execute(
            "set transaction isolation level read committed; set local lock_timeout = 3000; "
            f'set local search_path = "{self.address.schema}", pg_temp; set local enable_seqscan = off; '
            f"select pg_advisory_xact_lock({lock}), {statements.SHOW_WARNINGS}; "
            f"select has_kept({seen.era}, {seen.commits}), commit_durably(), "
            f"remember({self._confirmation_id}, {self._confirmations}, '{{}}')"
        )
        if not has_kept:  # a pooler has changed to another server
            raise Unavailable("a standby has taken over")
        self.confirmed = seen

    def take_turn(self) -> None:
        """Begin a transaction in which no other client writes. A write or `end_turn` ends it."""
        function = "take_long_turn" if self.shares_commits() else "take_turn"
        self.open().execute(f'{_BEGIN}; select from "{self.address.schema}".{function}()')

    def end_turn(self) -> None:
        if self.connection is not None and self.connection.is_in_transaction:
            self.connection.execute("commit")

    def call_in_turn(self, function: str, *parameters: Parameter) -> Row:
        return self._commit(statements.call(self.address.schema, function, len(parameters)), parameters)

    def _commit(self, statement: bytes, parameters: Sequence[Parameter]) -> Row:
        connection = self.open()
        if connection.needs_begin and not connection.is_in_transaction:
            connection.execute(_BEGIN)
        (row,) = self._query(statement, parameters)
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

"""One connection to PostgreSQL. psycopg's own calls wait for ever for a server that hangs, so this uses its libpq."""

import math
import os
import select
import struct
import weakref
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any, Final

import psycopg
from psycopg import pq
from psycopg.adapt import Transformer

from zcluster.adapters.postgres import servers
from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.client.shield import ThreadWakeup
from zcluster.errors import Error, InvalidInput, LimitReached, NoPermission, StorageError, TooLarge
from zcluster.transport import liveness

SILENCE_S: Final = 6.0
"""A server that is silent this long counts as gone. A statement that waits for a lock ends after half of it."""
LOCK_TIMEOUT: Final = "55P03"
CANCELLED: Final = "57014"
MISSING_SCHEMA: Final = ("3F000", "42P01", "42883")

_WRONG_LOGIN: Final = ("authentication failed", "no password supplied", "does not exist", "no such ", "pg_hba.conf")
_WRONG_OPTION: Final = ("invalid ", "certificate", "does not support SSL", "definition of service", "service file")
_FULL: Final = ("too many c", "connection slots", "no more connections", "client connections exceeded")
_PASSING: Final = ("40", "57", "25", "53300", LOCK_TIMEOUT, *MISSING_SCHEMA)
"""The beginnings of the SQLSTATEs after which another attempt may succeed."""

_INT8: Final = struct.Struct(">q").pack
_LENGTH: Final = struct.Struct(">i").pack
_SIZED_INT8: Final = struct.Struct(">iq").pack
_ARRAY: Final = struct.Struct(">5i").pack
_NULL: Final = _LENGTH(-1)


_parked: Final[list[ThreadWakeup]] = []


def park_if_forked(forks: int) -> None:
    """Never return in a forked child. Under gevent, threads survive a fork, and would use their parent's sockets."""
    if forks != liveness.forks:
        _parked.append(ThreadWakeup())
        _parked[-1].wait()


def _one_line(message: str) -> str:
    """Join the lines of libpq's message, without its hints, which it indents."""
    return "; ".join(" ".join(line.split()) for line in message.splitlines() if line and not line.startswith("\t"))


class Unavailable(Exception):
    """An attempt has failed, and another may succeed.

    Attributes:
        sqlstate: Set if the server has refused the statement, which then has certainly changed nothing.
    """

    def __init__(self, text: str, sqlstate: str = "", *, was_silent: bool = False) -> None:
        super().__init__(_one_line(text))
        self.sqlstate = sqlstate
        self.was_silent = was_silent


def numbers(items: Sequence[int | None]) -> bytes:
    """Encode a parameter of the type int8[]. psycopg's own encoding takes five times as long."""
    if not items:
        return _NO_NUMBERS
    parts = [_NULL if item is None else _SIZED_INT8(8, item) for item in items]
    return _ARRAY(1, 1, psycopg.postgres.types["int8"].oid, len(parts), 1) + b"".join(parts)


def blobs(items: Sequence[bytes | None]) -> bytes:
    """Encode a parameter of the type bytea[]."""
    if not items:
        return _NO_BLOBS
    parts = [_NULL if item is None else _LENGTH(len(item)) + item for item in items]
    return _ARRAY(1, 1, psycopg.postgres.types["bytea"].oid, len(parts), 1) + b"".join(parts)


_NO_NUMBERS: Final = struct.pack(">3i", 0, 0, psycopg.postgres.types["int8"].oid)
_NO_BLOBS: Final = struct.pack(">3i", 0, 0, psycopg.postgres.types["bytea"].oid)

Parameter = bytes | int | None
"""bytes are a bytea or an encoded array, and an int is an int8 or a bool."""


def _encode(number: int) -> bytes:
    return bytes([number]) if isinstance(number, bool) else _INT8(number)


def _try_servers(address: PostgresAddress, connect: Callable[[servers.Options], None]) -> None:
    """Call `connect` for each server until it succeeds. Raise the errors of `Connection`."""
    try:
        candidates = servers.candidates(address)
    except psycopg.Error as error:
        raise Unavailable(str(error)) from None
    problems = []
    for options in candidates:
        try:
            connect(options)
        except (psycopg.Error, Unavailable) as error:
            problems.append(_one_line(str(error).removeprefix("connection failed: ")))
            servers.note_failure(options)
        else:
            servers.note_success(options)
            return
    text = "; ".join(problems)
    if any(words in text for words in _WRONG_LOGIN + _WRONG_OPTION):
        raise InvalidInput(f"cannot connect to PostgreSQL at {address.shown}: {text}. Check the address")
    raise Unavailable(text)


def try_login(address: PostgresAddress) -> None:
    """Log in and out, without a statement. A full server passes, because the caller may hold its last connection."""
    try:
        _try_servers(address, lambda options: psycopg.connect(**options | {"target_session_attrs": "any"}).close())
    except Unavailable as error:
        if not any(words in str(error) for words in _FULL):
            raise


class Connection:
    """A connection to the primary of an address, for one thread at a time. It commits each statement.

    Attributes:
        silence_s: The longest wait for the server's next bytes.
        is_direct: No pooler is in between. Behind one, LISTEN and prepared statements would reach other clients.
        needs_begin: The server's default isolation would fail each statement that has waited for the turn.
        version: That of the schema, which a `Session` has read at `version_read_at`.

    Raises:
        Unavailable: No server takes the connection now.
        InvalidInput: The login, the database or an option is wrong. libpq tells that only in its message.
    """

    def __init__(self, address: PostgresAddress) -> None:
        self.silence_s = SILENCE_S
        self.version = 0
        self.version_read_at = -math.inf
        self._address = address
        self._forks = liveness.forks
        self._prepared: dict[bytes, bytes] = {}
        self._warnings: set[str | None] = set()  # the server's functions that have sent one
        _try_servers(address, self._connect)

    def _connect(self, options: servers.Options) -> None:
        """Ask the server whether it takes writes. libpq would trust the greeting, which a pooler never renews."""
        wanted = options.get("target_session_attrs")
        needs_primary = wanted in ("read-write", "primary")
        if needs_primary:
            options = options | {"target_session_attrs": "any"}
        self._connection = psycopg.connect(**options, autocommit=True, prepare_threshold=None)
        park_if_forked(self._forks)
        self._pq = self._connection.pgconn
        _open.add(self)
        self._rows = Transformer(self._connection)
        self.socket: int = self._pq.socket
        warnings = self._warnings
        self._connection.add_notice_handler(lambda notice: warnings.add(notice.source_function))
        with ExitStack() as on_failure:
            on_failure.callback(self.close)
            ((pid, self.needs_begin, is_standby, is_read_only),) = self.execute(
                "select pg_backend_pid(), current_setting('transaction_isolation') <> 'read committed', "
                "pg_is_in_recovery(), current_setting('transaction_read_only')::bool"
            )
            if (is_standby and needs_primary) or (is_read_only and wanted == "read-write"):
                raise Unavailable(f"the server at {self._pq.host.decode()}:{self._pq.port.decode()} is read-only")
            on_failure.pop_all()
        self.is_direct: bool = pid == self._pq.backend_pid

    @property
    def is_in_transaction(self) -> bool:
        return bool(self._pq.transaction_status != pq.TransactionStatus.IDLE)

    def execute(self, script: str) -> list[tuple[Any, ...]]:
        """Run statements without parameters, and return the rows of the last one.

        Raises:
            Unavailable: See there.
            Error: The server has refused a statement, and would again.
        """
        return self._exchange(self._pq.send_query, script.encode())

    def query(
        self, statement: bytes, parameters: Sequence[Parameter], *, prepare: bool = False
    ) -> list[tuple[Any, ...]]:
        """Run one statement, as `execute` does. With `prepare`, the session keeps it, which a pooler may not allow."""
        values = [_encode(each) if isinstance(each, int) else each for each in parameters]
        formats = [pq.Format.BINARY] * len(values)
        if not prepare:
            return self._exchange(self._pq.send_query_params, statement, values, None, formats, pq.Format.BINARY)
        name = self._prepared.get(statement)
        if name is None:
            name = b"zcluster%d" % len(self._prepared)
            self._exchange(self._pq.send_prepare, name, statement)
            self._prepared[statement] = name
        return self._exchange(self._pq.send_query_prepared, name, values, formats, pq.Format.BINARY)

    def take_notifications(self) -> bool:
        """Return whether a notification has arrived, without waiting. Raise Unavailable if the connection has ended."""
        try:
            while self._poll(select.POLLIN, 0):
                self._pq.consume_input()
        except psycopg.Error as error:
            raise Unavailable(str(error)) from None
        return bool(list(iter(self._pq.notifies, None)))

    def close(self) -> None:
        self._connection.close()

    def disown(self) -> None:
        """In a forked child, let go of the socket. It would keep the session and its LISTEN alive beyond the parent."""
        with suppress(psycopg.Error, OSError):  # the connection is closed
            descriptor = self._pq.socket
            with open(os.devnull, "rb") as placeholder:  # libpq must not meet another file under this number
                os.dup2(placeholder.fileno(), descriptor, inheritable=False)

    def _exchange(self, send: Any, *arguments: object) -> list[tuple[Any, ...]]:
        results = []
        self._warnings.clear()
        try:
            send(*arguments)
            while self._pq.flush():
                self._wait(select.POLLIN | select.POLLOUT)
            while True:
                while self._pq.is_busy():
                    self._wait(select.POLLIN)
                result = self._pq.get_result()
                if result is None:
                    break
                results.append(result)
        except psycopg.Error as error:
            raise Unavailable(str(error)) from None
        if "SyncRepWaitForLSN" in self._warnings:  # unlike the text, this name is the same in all languages
            raise Unavailable("a commit's wait for the synchronous standby was cancelled")
        for result in results:
            if result.status == pq.ExecStatus.FATAL_ERROR:
                raise self._error(result)
        self._rows.set_pgresult(results[-1])
        rows: list[tuple[Any, ...]] = self._rows.load_rows(0, results[-1].ntuples, tuple)
        self._rows.set_pgresult(None)
        return rows

    def _wait(self, events: int) -> None:
        if not self._poll(events, self.silence_s):
            raise Unavailable(f"no answer for {self.silence_s:g} s", was_silent=True)
        self._pq.consume_input()

    def _poll(self, events: int, seconds: float) -> bool:
        poller = select.poll()
        poller.register(self.socket, events)
        is_ready = bool(poller.poll(seconds * 1000))
        park_if_forked(self._forks)
        return is_ready

    def _error(self, result: Any) -> Exception:
        def field(name: int) -> str:
            return (result.error_field(name) or b"").decode(errors="replace")

        sqlstate = field(pq.DiagnosticField.SQLSTATE)
        text = field(pq.DiagnosticField.MESSAGE_PRIMARY) or "the connection was lost"
        if field(pq.DiagnosticField.SEVERITY_NONLOCALIZED) != "ERROR" or sqlstate.startswith("08"):
            return Unavailable(text)  # the end of a session, or a pooler's error: the statement may have committed
        if sqlstate.startswith(_PASSING):
            return Unavailable(text, sqlstate)
        return _refusal(sqlstate, f"PostgreSQL at {self._address.shown} has refused a request: {text}", self._address)


def _disown_all() -> None:
    for connection in list(_open):
        connection.disown()
    _open.clear()


_open: Final[weakref.WeakSet[Connection]] = weakref.WeakSet()
liveness.after_fork(_disown_all)


def _refusal(sqlstate: str, text: str, address: PostgresAddress) -> Error:
    if sqlstate == "42501":
        return NoPermission(
            f"{text}. The user must own the schema {address.schema}, or be allowed to create it: "
            f"CREATE SCHEMA {address.schema} AUTHORIZATION name"
        )
    if sqlstate.startswith("53"):
        return LimitReached(f"{text}. Nothing was changed; make room on the server")
    if sqlstate.startswith("54"):
        return TooLarge(f"{text}. Nothing was changed; ask for less at a time")
    if sqlstate == "XX001":
        return StorageError(text)
    return StorageError(f"{text} (SQLSTATE {sqlstate}). Nothing was changed; see the server's log")

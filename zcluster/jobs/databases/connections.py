"""Closing Django's broken and expired connections before and after a piece of work, as Django does for a request.

A connection belongs to a thread. Blocking code uses those of its own thread, and all async code shares those of the one
thread of `sync_to_async`. Work that overlaps on a thread may be using a connection, for example in `iterator()`. So a
connection that has merely expired is closed only when no other work is in progress there.
The connection of any other thread, as of `asyncio.to_thread`, is dropped only once its driver has closed it.

A connection that a process's set-up leaves open may hold state, such as a temporary table, so it never expires.
The set-up is a service's constructor, or `on_start` in a service or consumer. If such a connection breaks, or a call
leaves a transaction open, it is replaced with a warning. Its temporary tables, settings and advisory locks are lost.
"""

import logging
import sys
import threading
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache, partial
from typing import Any, Final, NamedTuple

LOGGER: Final = logging.getLogger("zcluster.databases")

_NO_CARE: Final = nullcontext()


class _Usage(threading.local):
    """The number of pieces of work that are in progress on a thread."""

    count = 0


class _Session(NamedTuple):
    """The driver's connection behind one of Django's, and its mode of transactions."""

    driver_connection: object
    autocommit: bool
    atomic_blocks: int

    @classmethod
    def of(cls, connection: Any) -> _Session:
        return cls(connection.connection, connection.autocommit, len(connection.atomic_blocks))


_kept: Final[weakref.WeakKeyDictionary[Any, _Session]] = weakref.WeakKeyDictionary()
"""The connections that the set-up has left open, as it has left them."""
_usage: Final = _Usage()
_opened: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""The connections of all threads."""
_opened_lock: Final = threading.Lock()


def uses_django() -> bool:
    """Return whether the program has set up Django's database layer. Some libraries merely import it."""
    return "django.db" in sys.modules and bool(sys.modules["django.conf"].settings.configured)


def in_test_environment() -> bool:
    """Return whether Django's `setup_test_environment` is in force, as in `manage.py test` and with pytest-django."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def before_drop(action: Callable[[], None]) -> None:
    """Have Django call a function before it creates, copies or drops a test database. Only the first call counts."""

    def on_connection(connection: Any, **details: object) -> None:
        if connection.alias == sys.modules["django.db.backends.base.base"].NO_DB_ALIAS:
            action()

    if "django.db" in sys.modules:
        from django.db.backends.signals import connection_created

        connection_created.connect(on_connection, weak=False, dispatch_uid=__name__)


def keep_sessions() -> None:
    """Let the connections that are open now last until they break. Call it after the set-up, on the same thread."""
    if not uses_django():
        return
    from asgiref.sync import SyncToAsync

    _keep_own_sessions()
    if SyncToAsync.single_thread_executor._threads:
        SyncToAsync.single_thread_executor.submit(_keep_own_sessions)


def _keep_own_sessions() -> None:
    from django.db import connections

    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:
            _kept[connection] = _Session.of(connection)
            connection.health_check_enabled = True  # so that no call fails after a restart of the database


def is_kept(connection: Any) -> bool:
    """Return whether a connection is as the set-up has left it, perhaps in a transaction that outlasts the calls."""
    return _kept.get(connection) == _Session.of(connection)


def connection_care(*, is_async: bool, suspended: Collection[object] = ()) -> AbstractContextManager[None]:
    """Return a context for one job, batch or call. It never waits for another thread.

    Args:
        is_async: the work runs on an event loop.
        suspended: generators of this thread that will go on later. While it has any, they count as work in progress.
    """
    if not uses_django():
        return _NO_CARE
    return _caring(is_async, suspended)


@contextmanager
def _caring(is_async: bool, suspended: Collection[object]) -> Iterator[None]:
    """Tend Django's connections before and after the block, on each thread whose connections the work may use."""
    from asgiref.sync import SyncToAsync

    executor = SyncToAsync.single_thread_executor
    uses_shared_thread = is_async or bool(executor._threads)  # a blocking function may call `asyncio.run`

    def on_each_thread(action: Callable[[], None]) -> None:
        if not is_async:
            action()
        if uses_shared_thread:
            with suppress(RuntimeError):  # the interpreter is shutting down
                executor.submit(action)  # the thread takes its calls in order, so the work's queries come later

    _listen()
    on_each_thread(partial(_begin, bool(suspended)))
    try:
        yield
    finally:
        on_each_thread(partial(_end, bool(suspended)))


@cache
def _listen() -> None:
    """Have Django report each new connection to `_note_opened`. The cache makes this happen once."""
    from django.db.backends.signals import connection_created

    connection_created.connect(_note_opened)


def _note_opened(connection: Any, **details: object) -> None:
    with _opened_lock:
        _opened.add(connection)


def _drop_closed_connections() -> None:
    """Close the connections of any thread that have failed and that their driver has closed.

    Their threads then connect again, even those on which no work begins or ends.
    """
    with _opened_lock:
        opened = list(_opened)
    for connection in opened:
        is_dead = connection.errors_occurred and getattr(connection.connection, "closed", False)
        if is_dead and not connection.in_atomic_block:
            connection.inc_thread_sharing()
            with suppress(Exception):
                connection.close()
            connection.dec_thread_sharing()


def _begin(has_suspended: bool) -> None:
    _drop_closed_connections()
    _tend_connections(has_suspended)
    _usage.count += 1


def _end(has_suspended: bool) -> None:
    _usage.count -= 1
    _tend_connections(has_suspended)


def _tend_connections(has_suspended: bool) -> None:
    """Close this thread's broken connections. With no other work in progress, also close the expired ones.

    In that case a transaction that was left open is rolled back, too.
    """
    from django.db import connections

    for connection in connections.all(initialized_only=True):
        try:
            if _usage.count or has_suspended:
                _close_if_broken(connection)
            elif is_kept(connection):
                _tend_kept(connection)
            elif connection.in_atomic_block:
                LOGGER.warning("rolling back a transaction that was left open on the database %r", connection.alias)
                del connections[connection.alias]  # Django refuses to connect again inside `atomic`
                connection.close()
            else:
                connection.queries_log.clear()  # with DEBUG, it holds the text of thousands of queries
                connection.close_if_unusable_or_obsolete()
                if connection.connection is not None and not connection.autocommit:
                    connection.rollback()
        except Exception as error:
            LOGGER.warning("cannot close the connection to the database %r: %s", connection.alias, error)
        _report_lost_session(connection)


def _tend_kept(connection: Any) -> None:
    connection.queries_log.clear()
    if getattr(connection, "pool", None):  # Django leaves the health check to the pool, which never gets this one back
        connection.errors_occurred = True
    _close_if_broken(connection)


def _report_lost_session(connection: Any) -> None:
    session = _kept.get(connection)
    if session is not None and (
        session.driver_connection is not connection.connection or connection.closed_in_transaction
    ):
        del _kept[connection]
        LOGGER.warning(
            "the session that this process opened on the database %r at its start has ended, with any settings and "
            "temporary tables; to prepare each new session, use Django's signal connection_created",
            connection.alias,
        )


def _close_if_broken(connection: Any) -> None:
    """Close a connection if an error has left it unusable, unless it is inside `atomic`."""
    if connection.connection is None or connection.in_atomic_block:
        return
    connection.health_check_done = False  # with CONN_HEALTH_CHECKS, the next query checks it first
    if not connection.errors_occurred:
        return
    if connection.is_usable():
        connection.errors_occurred = False
    else:
        connection.close()

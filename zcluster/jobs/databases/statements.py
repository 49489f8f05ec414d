"""Run a statement on a program's own connection to PostgreSQL, whichever library has made it.

Django and SQLAlchemy run it themselves, so that they begin their transaction and learn of an error.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from zcluster.client.shield import interruptible
from zcluster.errors import InvalidInput, WrongType

Blobs = list[bytes] | None
Execute = Callable[[str, Blobs], Any]
"""Takes a statement and the value of its parameter `:blobs`. Returns its first row, if any, or an awaitable of that."""

_DEFAULT_PLACE: Final = {"host": "", "hostaddr": "", "port": ""}
"""To libpq, an empty value means the built-in default. A missing one means that of a variable such as PGPORT."""


def executor(connection: Any, *, is_async: bool, is_logged: bool = True) -> Execute:
    """Return the function that runs statements on a connection or session.

    Args:
        is_logged: the statements appear in Django's log of queries, which `assertNumQueries` counts.

    Raises:
        WrongType: It is of an unknown kind, or does not suit `is_async`.
        InvalidInput: Its database is not PostgreSQL.
    """
    execute = _choose(connection)
    if is_async != (execute in (_on_async_psycopg, _on_async_sqlalchemy)):
        raise WrongType("use client.jobs with a blocking connection, and client.aio.jobs with an async one")
    if execute is _on_django:
        execute = partial(_on_django, is_logged=is_logged)
    if is_async:
        return partial(execute, connection)
    return lambda statement, blobs: interruptible(execute, connection, statement, blobs)


def parameters_of(connection: Any) -> dict[str, Any]:
    """Return the arguments with which a connection or session connects, such as `host`, `port` and `dbname`."""
    execute = _choose(connection)
    if execute is _on_django:
        _require_postgresql(connection.vendor)
        return dict(connection.get_connection_params())
    if execute is _on_psycopg2:
        return {**_DEFAULT_PLACE, **connection.info.dsn_parameters}
    if execute in (_on_psycopg, _on_async_psycopg):
        return {**_DEFAULT_PLACE, **connection.info.get_parameters()}  # it leaves out what equals the default
    from zcluster.jobs.databases.sqlalchemy_writes import connection_for_write

    bind = _unscoped(connection)
    if not hasattr(bind, "dialect"):  # a session
        bind = connection_for_write(getattr(bind, "sync_session", bind), may_flush=False)
    if bind.dialect.driver in ("psycopg", "psycopg2"):  # `connect_args` or a hook may have replaced parts of the URL
        with suppress(WrongType):  # the program has wrapped the driver's connection
            return parameters_of(getattr(bind, "sync_connection", bind).connection.driver_connection)
    defaults = _DEFAULT_PLACE if bind.dialect.driver == "pg8000" else {}  # the other drivers read libpq's variables
    return {**defaults, **bind.engine.url.translate_connect_args(database="dbname"), **bind.engine.url.query}


def _choose(connection: object) -> Callable[[Any, str, Blobs], Any]:
    for module, classes, execute in (
        ("psycopg", ["Connection"], _on_psycopg),
        ("psycopg", ["AsyncConnection"], _on_async_psycopg),
        ("psycopg2.extensions", ["connection"], _on_psycopg2),
        ("django.utils.connection", ["ConnectionProxy"], _on_django),
        ("django.db.backends.base.base", ["BaseDatabaseWrapper"], _on_django),
        ("sqlalchemy.engine", ["Connection"], _on_sqlalchemy),
        ("sqlalchemy.orm", ["Session", "scoped_session"], _on_sqlalchemy),
        ("sqlalchemy.ext.asyncio", ["AsyncConnection", "AsyncSession", "async_scoped_session"], _on_async_sqlalchemy),
    ):
        if any(isinstance(connection, getattr(sys.modules.get(module), name, ())) for name in classes):
            return execute
    raise WrongType(
        "connection must be a connection of psycopg, psycopg2, Django or SQLAlchemy, or a session of SQLAlchemy, "
        f"not {type(connection).__module__}.{type(connection).__name__}"
    )


def _require_postgresql(vendor: str) -> None:
    if vendor != "postgresql":
        raise InvalidInput(f"the connection leads to {vendor}, not PostgreSQL; enqueue after the commit, without it")


def _for_cursor(statement: str, blobs: Blobs) -> tuple[str, list[Blobs] | None]:
    return statement.replace(":blobs", "%s"), None if blobs is None else [blobs]


def _on_cursor(cursor: Any, statement: str, blobs: Blobs) -> Any:
    with cursor:
        cursor.execute(*_for_cursor(statement, blobs))
        return cursor.fetchone()


def _on_psycopg(connection: Any, statement: str, blobs: Blobs) -> Any:
    """Ignore the program's factories of cursors and rows. A ClientCursor prepares nothing, which suits a pooler."""
    import psycopg

    return _on_cursor(psycopg.ClientCursor(connection, row_factory=psycopg.rows.tuple_row), statement, blobs)


async def _on_async_psycopg(connection: Any, statement: str, blobs: Blobs) -> Any:
    import psycopg

    async with psycopg.AsyncClientCursor(connection, row_factory=psycopg.rows.tuple_row) as cursor:
        await cursor.execute(*_for_cursor(statement, blobs))
        return await cursor.fetchone()


def _on_psycopg2(connection: Any, statement: str, blobs: Blobs) -> Any:
    return _on_cursor(sys.modules["psycopg2.extensions"].cursor(connection), statement, blobs)


def _on_django(connection: Any, statement: str, blobs: Blobs, *, is_logged: bool = True) -> Any:
    _require_postgresql(connection.vendor)
    cursor = connection.cursor()
    if connection.queries_logged and not is_logged:
        cursor = connection.make_cursor(cursor.cursor)
    return _on_cursor(cursor, statement, blobs)


def _on_sqlalchemy(target: Any, statement: str, blobs: Blobs) -> Any:
    from sqlalchemy import text

    from zcluster.jobs.databases.sqlalchemy_writes import connection_for_write

    connection = _unscoped(target)
    if not hasattr(connection, "dialect"):  # a session
        connection = connection_for_write(connection)
    _require_postgresql(connection.dialect.name)
    without_cursor = {"stream_results": False, "yield_per": None}
    return connection.execute(text(statement), {"blobs": blobs}, execution_options=without_cursor).first()


async def _on_async_sqlalchemy(target: Any, statement: str, blobs: Blobs) -> Any:
    return await _unscoped(target).run_sync(_on_sqlalchemy, statement, blobs)


def _unscoped(target: Any) -> Any:
    return target() if callable(target) else target

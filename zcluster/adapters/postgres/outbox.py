"""The table `outbox`: add rows over an application's connection, and turn committed rows into keys.

`jobs.calls.outbox` knows what the rows hold, and turns the keys into jobs.
"""

from __future__ import annotations

from typing import Any, Final

from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.backend import BasePostgresBackend
from zcluster.adapters.postgres.requests import Command, Request
from zcluster.adapters.postgres.session import Session
from zcluster.coordination.steps import EitherKV, Steps
from zcluster.databases.statements import Execute
from zcluster.errors import InvalidInput, NoPermission, NotSupported

_DATABASE: Final = (
    "concat((date_part('epoch', pg_postmaster_start_time()) * 1e6)::int8, ' ', "
    "(select oid from pg_catalog.pg_database where datname = current_database()))"
)
"""Names a database in one run of its server. It differs in a copy and on a standby."""
_COLLECT: Final = Command("collect_outbox", [], lambda outcome: (outcome[0] > 0, bool(outcome[1])))


class Outbox:
    """The outbox of one schema. Its steps need a `kv` of that schema."""

    def __init__(self, address: PostgresAddress) -> None:
        self._address = address
        self._table = f'"{address.schema}".outbox'
        self._database = ""

    def is_used(self) -> bool:
        """Return whether this client has enqueued over a connection."""
        return bool(self._database)

    def add(self, execute: Execute, values: list[bytes]) -> Steps[None]:
        """Insert rows, with one statement."""
        yield from self._check(execute)
        rows = "select * from unnest(cast(:blobs as bytea[])) with ordinality"
        yield lambda *_: execute(f"insert into {self._table} (value, number) {rows} returning true", values)

    def _check(self, execute: Execute) -> Steps[None]:
        """Refuse an unsuitable connection. This reads only the catalog, so that it cannot abort the transaction."""
        address = self._address
        question = (
            f"select {_DATABASE}, quote_ident(current_user), ("
            "select has_schema_privilege(n.oid, 'usage') and has_table_privilege(c.oid, 'insert') "
            "from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace "
            f"where n.nspname = '{address.schema}' and c.relname = 'outbox')"
        )
        if not self._database:  # connecting may create the table
            yield from self._identify()
        database, role, may_insert = yield lambda *_: execute(question, None)
        if database != self._database:  # the server may have restarted
            yield from self._identify()
        if database != self._database:
            raise InvalidInput(
                f"the connection leads to another database or server than {address.shown}, which has the jobs. "
                "Connect both to the same database, or enqueue after the commit, without connection="
            )
        if may_insert is None:
            raise NotSupported(
                f"connection= needs the table {self._table}, which this transaction does not see. "
                "Connect zcluster once as the schema's owner, which adds it, and begin a new transaction"
            )
        if not may_insert:
            raise NoPermission(
                f'the role {role} may not enqueue jobs. Allow it: GRANT USAGE ON SCHEMA "{address.schema}" TO {role}; '
                f"GRANT INSERT ON {self._table} TO {role}"
            )

    def _identify(self) -> Steps[None]:
        self._database = yield lambda kv, timeout: _backend(kv).call(_read_database, timeout)

    def collect(self) -> Steps[tuple[bool, bool]]:
        """Turn a slice of the rows into keys. Return whether there were any, and whether more may be left."""
        if (yield lambda kv, timeout: _backend(kv).call(self._is_empty, timeout)):
            return False, False
        outcome: tuple[bool, bool] = yield _collect
        return outcome

    def _is_empty(self, session: Session) -> bool:
        connection = session.open()
        # Another client may have migrated the schema since this connection was opened.
        if connection.version < 2 and connection.execute(f"select where to_regclass('{self._table}') is null"):
            return True
        ((is_empty,),) = connection.execute(  # a serializable read could make the application's commit fail
            f'set transaction isolation level read committed; select "{self._address.schema}".is_outbox_empty()'
        )
        return bool(is_empty)


def _read_database(session: Session) -> str:
    return str(session.open().execute(f"select {_DATABASE}")[0][0])


def _backend(kv: EitherKV) -> BasePostgresBackend:
    assert isinstance(kv.backend, BasePostgresBackend)
    return kv.backend


def _collect(kv: EitherKV, timeout: float) -> Any:
    backend = _backend(kv)
    return backend.wait(backend.link().writes, Request(_COLLECT), timeout)

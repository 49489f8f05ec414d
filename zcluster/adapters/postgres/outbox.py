"""The table `outbox`: add rows over an application's connection, and turn committed rows into keys.

`jobs.calls.outbox` knows what the rows hold, and turns the keys into jobs.

The application's connection may be a pooler's last one, so a call that waited for a second one could wait for ever.
The client's own connection is used only if the other has another address, misses the table, or may not read the keys.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, cast

from zcluster.adapters.postgres import servers
from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.backend import BasePostgresBackend
from zcluster.adapters.postgres.requests import Command, Request
from zcluster.adapters.postgres.session import Session
from zcluster.client.steps import EitherKV, Steps
from zcluster.errors import InvalidInput, NoPermission, NotSupported
from zcluster.jobs.databases.statements import Execute, parameters_of

T = TypeVar("T")
_DATABASE: Final = (
    "concat((date_part('epoch', pg_postmaster_start_time()) * 1e6)::int8, ' ', "
    "(select oid from pg_catalog.pg_database where datname = current_database()))"
)
"""Names a database in one run of its server. It differs in a copy and on a standby."""
_COLLECT: Final = Command("collect_outbox", [], lambda outcome: (outcome[0] > 0, bool(outcome[1])))


class _Access(NamedTuple):
    """A connection's database, and a role's rights there. `may_insert` is None if the table is not visible."""

    database: str
    is_standby: bool
    role_id: int
    role: str
    may_insert: bool | None
    may_read: bool | None


class _Keys(NamedTuple):
    """`kv.get` and `kv.list` over an application's connection, as steps. For short keys without a ttl of their own."""

    execute: Execute
    schema: str

    def get(self, key: str, timeout: float) -> Steps[bytes | None]:
        return (yield from self._between(key.encode(), key.encode() + b"\0", 1)).get(key)

    def list(self, prefix: str, after: str | None, limit: int | None, timeout: float) -> Steps[dict[str, bytes]]:
        low = prefix if after is None else after + "\0"
        return self._between(low.encode(), prefix.encode() + b"\xff", limit)

    def _between(self, low: bytes, high: bytes, limit: int | None) -> Steps[dict[str, bytes]]:
        statement = (
            "select array_agg(start order by start), array_agg(value order by start) from ("
            f'select start, value from "{self.schema}".keys left join "{self.schema}".leases on id = lease '
            f"where start >= decode('{low.hex()}', 'hex') and start < decode('{high.hex()}', 'hex') "
            "and (lease is null or leases.expires_ms > date_part('epoch', clock_timestamp()) * 1000) "
            f"order by start limit {limit or 'all'}) found"
        )
        keys, values = yield lambda *_: self.execute(statement, None)
        return {str(key, "utf-8"): bytes(value) for key, value in zip(keys or (), values or (), strict=True)}


class Outbox:
    """The outbox of one schema. Its steps need a `kv` of that schema."""

    def __init__(self, address: PostgresAddress) -> None:
        self._address = address
        self._table = f'"{address.schema}".outbox'
        self._database = ""

    def is_used(self) -> bool:
        """Return whether this client has enqueued over a connection."""
        return bool(self._database)

    def add(self, connection: object, execute: Execute, values: list[bytes]) -> Steps[None]:
        """Insert rows, with one statement."""
        yield from self._check(connection, execute)
        rows = "select * from unnest(cast(:blobs as bytea[])) with ordinality"
        yield lambda *_: execute(f"insert into {self._table} (value, number) {rows} returning true", values)

    def read(self, connection: object, execute: Execute, steps: Steps[T]) -> Steps[T]:
        """Carry out steps that only get and list keys, over an application's connection if its role may read them."""
        access = yield from self._check(connection, execute)
        if not access.may_read:
            with suppress(NoPermission):
                return (yield from steps)
            raise NoPermission(self._advice(access.role))
        keys = _Keys(execute, self._address.schema)
        result = None
        while True:
            try:
                step = cast("Callable[[_Keys, float], Steps[Any]]", steps.send(result))
            except StopIteration as done:
                return cast("T", done.value)
            result = yield from step(keys, 0)

    def _check(self, connection: object, execute: Execute) -> Steps[_Access]:
        """Refuse an unsuitable connection. This reads only the catalog, so that it cannot abort the transaction."""
        address = self._address
        access = _Access._make(
            (yield lambda *_: execute(self._question("to_regrole(quote_ident(current_user))"), None))
        )
        is_new_primary = access.database != self._database and not access.is_standby
        if is_new_primary and servers.has_database(address, parameters_of(connection)):
            self._database = access.database
        if access.database != self._database or access.may_insert is None:  # connecting may create the table
            ask = partial(_read_access, self._question(access.role_id))
            self._database, may_insert = yield lambda kv, timeout: _backend(kv).call(ask, timeout)
            access = access._replace(may_insert=may_insert)  # the transaction's snapshot may be older than the table
        if access.database != self._database:
            raise InvalidInput(
                f"the connection leads to another database or server than {address.shown}, which has the jobs. "
                "Connect both to the same database, or enqueue after the commit, without connection="
            )
        if access.may_insert is None:
            raise NotSupported(
                f"connection= needs the table {self._table}. Connect zcluster once as the schema's owner, which adds it"
            )
        if not access.may_insert:
            raise NoPermission(self._advice(access.role))
        return access

    def _question(self, role_id: str | int) -> str:
        """Return the query for an `_Access`. It avoids `pg_roles`, which some servers hide."""
        rights = (
            "(select bool_and(has_schema_privilege(r.oid, n.oid, 'usage') and has_table_privilege(r.oid, c.oid, {})) "
            "from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace "
            f"where n.nspname = '{self._address.schema}' and c.relname in ({{}}))"
        )
        may_insert = rights.format("'insert'", "'outbox'")
        may_read = rights.format("'select'", "'keys', 'leases'")
        return (
            f"select {_DATABASE}, pg_is_in_recovery(), r.oid, r.oid::regrole::text, {may_insert}, {may_read} "
            f"from (select cast({role_id} as oid) as oid) r"
        )

    def _advice(self, role: str) -> str:
        schema = f'SCHEMA "{self._address.schema}"'
        return (
            f"the role {role} may not enqueue this job. Allow it: GRANT USAGE ON {schema} TO {role}; "
            f"GRANT SELECT ON ALL TABLES IN {schema} TO {role}; GRANT INSERT ON {self._table} TO {role}"
        )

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


def _read_access(question: str, session: Session) -> tuple[str, bool | None]:
    access = _Access._make(session.open().execute(question)[0])
    return access.database, access.may_insert


def _backend(kv: EitherKV) -> BasePostgresBackend:
    assert isinstance(kv.backend, BasePostgresBackend)
    return kv.backend


def _collect(kv: EitherKV, timeout: float) -> Any:
    backend = _backend(kv)
    return backend.wait(backend.link().writes, Request(_COLLECT), timeout)

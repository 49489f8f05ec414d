"""Create and upgrade the schema, and check its version.

Version 2 only adds to version 1, whose clients work on it. They refuse a higher `head.version`, so that stays 1.
The first client that may act as the tables' owner upgrades version 1. Until then all clients work, but without shared
commits or the outbox, and a listing or a stream's reader waits for the removal of any expired key.
"""

from importlib.resources import files
from typing import Final

from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.adapters.postgres.connection import Connection, Unavailable
from zcluster.client.log import LOGGER
from zcluster.errors import Conflict, Error, FormatTooNew, NotSupported

VERSION: Final = 2
SERVER_MIN: Final = 13
LOCK_CLASS: Final = 2053336181
"""The first half of zcluster's advisory locks, here and in the functions."""
_BEGIN: Final = (
    "begin isolation level read committed; set local idle_in_transaction_session_timeout = 5000; "
    f"select pg_advisory_xact_lock({LOCK_CLASS}, 0)"
)


def exists(connection: Connection, address: PostgresAddress) -> bool:
    """Return whether the schema has been created. If it was renamed, make its functions follow.

    Raises:
        Conflict: The schema holds another program's tables.
        FormatTooNew: A newer zcluster has created or upgraded it.
    """
    ((names, has_marker),) = connection.execute(
        "select count(*), bool_or(relname = 'head') and bool_or(relname = 'upkeep') from pg_catalog.pg_class c "
        f"join pg_catalog.pg_namespace n on n.oid = c.relnamespace where n.nspname = '{address.schema}'"
    )
    if not names:
        return False
    subject = f"the schema {address.schema} at {address.shown}"
    if not has_marker:
        raise Conflict(f"{subject} has other tables, and zcluster needs one of its own; name it with ?schema=NAME")
    versions = connection.execute(f'select version from "{address.schema}".head')
    if versions and versions[0][0] > VERSION:
        raise FormatTooNew(f"{subject} has version {versions[0][0]}, and this zcluster knows {VERSION}; upgrade it")
    _follow_renaming(connection, address.schema)
    return True


def _follow_renaming(connection: Connection, name: str) -> None:
    """The functions name their schema, and would otherwise use the tables of whichever has its former name."""
    paths = f"array['search_path={name}, pg_temp', 'search_path=\"{name}\", pg_temp']"
    if connection.execute(
        f"select from pg_catalog.pg_proc where pronamespace = '\"{name}\"'::regnamespace "
        f"and proname = 'state' and not proconfig && {paths}"
    ):
        connection.execute(
            f"select pg_advisory_xact_lock({LOCK_CLASS}, 0); select \"{name}\".configure_functions('{name}')"
        )


def create(connection: Connection, address: PostgresAddress, *, end: str = "commit") -> None:
    """Create the schema, unless another client does so first. An empty schema of that name is used.

    Args:
        end: With "rollback", this only tries whether the schema could be created.

    Raises:
        NotSupported: The server is too old.
    """
    ((release,),) = connection.execute("select current_setting('server_version_num')::int4 / 10000")
    if release < SERVER_MIN:
        raise NotSupported(f"{address.shown} runs PostgreSQL {release}, and zcluster needs {SERVER_MIN} or newer")
    connection.execute(_BEGIN)
    script = end
    if not exists(connection, address):
        script = _script(address, "schema", "functions", "sharing", "outbox") + f"select take_turn(); {end}"
        if not connection.execute(f"select from pg_catalog.pg_namespace where nspname = '{address.schema}'"):
            script = f'create schema "{address.schema}"; {script}'
        else:  # search_path would skip a schema that is closed to this user, without naming the reason
            script = f'create table "{address.schema}".trial (); drop table "{address.schema}".trial; {script}'
    connection.execute(script)


def _script(address: PostgresAddress, *names: str) -> str:
    sources = "\n".join(files(__package__).joinpath(f"{name}.sql").read_text("utf-8") for name in names)
    sources = sources.replace("create function", "create or replace function")
    return f'set local search_path = "{address.schema}"; {sources} select configure_functions(current_schema());'


def read_version(connection: Connection, address: PostgresAddress) -> int:
    """Return the version of a schema that exists."""
    has_inbox = connection.execute(
        f"select from pg_catalog.pg_class where relnamespace = '\"{address.schema}\"'::regnamespace "
        "and relname = 'inbox'"
    )
    return 2 if has_inbox else 1


def upgrade(connection: Connection, address: PostgresAddress) -> bool:
    """Upgrade the schema in one transaction, as the owner of its tables. Return False if this user cannot.

    The upgrade locks no table. It does not wait for a standby either, because the first write that relies on it does.
    """
    ((owner, is_member),) = connection.execute(
        "select relowner::regrole::text, pg_has_role(relowner, 'member') from pg_catalog.pg_class "
        f"where oid = '\"{address.schema}\".head'::regclass"
    )
    if not is_member:
        return False
    try:
        connection.execute(_BEGIN)
        script = ""
        if read_version(connection, address) < VERSION:
            script = f'set local role {owner}; set local lock_timeout = 3000; select "{address.schema}".state(); '
            script += _script(address, "functions", "sharing", "outbox", "grants")
        connection.execute(f"{script} set local synchronous_commit = off; commit")
    except (Unavailable, Error) as error:
        if isinstance(error, Unavailable) and not error.sqlstate:
            raise
        connection.execute("rollback")
        LOGGER.warning("the schema %s stays at version 1, because its upgrade has failed: %s", address.schema, error)
        return isinstance(error, Unavailable)
    return True

"""Ask a server how many connections it has for this host, for `zcluster doctor`."""

from typing import Final, NamedTuple

from zcluster.adapters.postgres.address import parse
from zcluster.adapters.postgres.connection import SILENCE_S
from zcluster.adapters.postgres.dumping import connected

_TIGHTEST_LIMIT: Final = """
with sessions as (  -- backend_type is null for the sessions of other roles
    select *, (usename, datname, application_name, client_addr) is not distinct from
        (session_user, current_database(), current_setting('application_name'), inet_client_addr()) as is_ours
    from pg_stat_activity where pid <> pg_backend_pid() and datid is not null and usesysid is not null
        and coalesce(backend_type, 'client backend') = 'client backend'
), limits (name, room) as (
    select 'max_connections', current_setting('max_connections')::int4 - sum(setting::int4)
        - (select count(*) from sessions where not is_ours)
    from pg_settings where name in ('superuser_reserved_connections', 'reserved_connections')
    union all select 'the CONNECTION LIMIT of the role',
        rolconnlimit - (select count(*) from sessions where usename = session_user and not is_ours)
    from pg_roles where rolname = session_user and rolconnlimit >= 0 and not rolsuper
    union all select 'the CONNECTION LIMIT of the database',
        datconnlimit - (select count(*) from sessions where datname = current_database() and not is_ours)
    from pg_database where datname = current_database() and datconnlimit >= 0
        and current_setting('is_superuser') = 'off'
)
select name, room, (select count(*) from sessions where is_ours) from limits order by room limit 1
"""


class Capacity(NamedTuple):
    limit: str  # the name of the tightest one
    room: int  # what it leaves after the reserved connections, and those that other hosts and programs have now
    used: int  # by zcluster on this host
    is_pooled: bool


def read_capacity(address: str) -> Capacity:
    """Ask the server, and change nothing. Raise an `Error` if it takes no connection."""
    with connected(parse(address), SILENCE_S, "Try again") as connection:
        ((limit, room, used),) = connection.execute(_TIGHTEST_LIMIT)
        return Capacity(limit, max(room, 0), used, not connection.is_direct)

"""The servers of an address, in the order in which this process tries them."""

import os
from typing import Any, Final

from psycopg import Error, pq
from psycopg.conninfo import conninfo_attempts, make_conninfo

from zcluster.adapters.postgres.address import PostgresAddress
from zcluster.host.platform.clock import monotonic

Options = dict[str, Any]
"""libpq's parameters for one server."""

_DEFAULTS: Final = {
    "connect_timeout": "3",
    "fallback_application_name": "zcluster",
    "target_session_attrs": "read-write",
}
_PLACE: Final = ("host", "hostaddr", "port")
_failed_at: Final[dict[tuple[object, ...], float]] = {}


def candidates(address: PostgresAddress) -> list[Options]:
    """Return the options of each server. Those that have failed come last.

    Raises:
        psycopg.Error: No name can be resolved, or the hosts and the ports do not match.
    """
    options = _DEFAULTS | _configured(address) | address.options
    return sorted(conninfo_attempts(options), key=lambda server: _failed_at.get(_place(server), 0))


def has_database(address: PostgresAddress, parameters: Options) -> bool:
    """Return whether libpq's parameters name the address's database, at one of its servers. This connects to none."""
    given = {name: str(parameters[name]) for name in (*_PLACE, "dbname", "service") if parameters.get(name) is not None}
    try:
        return not _databases(address).isdisjoint(_databases(address._replace(options=given)))
    except Error:
        return False


def _databases(address: PostgresAddress) -> set[tuple[object, ...]]:
    return {
        (server.get("hostaddr") or server.get("host") or "", server.get("port") or "5432", server["dbname"])
        for server in candidates(address)
        if server.get("dbname")
    }


def note_failure(server: Options) -> None:
    _failed_at[_place(server)] = monotonic()


def note_success(server: Options) -> None:
    _failed_at.pop(_place(server), None)


def _place(server: Options) -> tuple[object, ...]:
    return tuple(map(server.get, _PLACE))


def _configured(address: PostgresAddress) -> Options:
    """Return the servers, the database and the options with a default here, from libpq's variables and service file.

    libpq reads that file only for a connection. An invalid option ends this one before it uses the network.
    """
    unused = pq.PGconn.connect_start(make_conninfo(**address.options | {"sslmode": "invalid"}).encode())
    options = {}
    for option in unused.info:
        name = option.keyword.decode()
        is_given = option.val != option.compiled or (option.envvar or b"") in os.environb
        if option.val and (name in (*_PLACE, "dbname") or (name in _DEFAULTS and is_given)):
            options[name] = os.fsdecode(option.val)
    unused.finish()
    return options

"""Make an address of PostgreSQL mean the same server in every process of a cluster.

libpq takes what a URL leaves out from variables such as PGHOST. A later `up`, another shell or a module with an
environment file may lack them, and would then reach another database without any error. So `up --kv` writes them into
the address that it stores. A password stays out: its lack is an error, and it may be kept off the disk on purpose.
"""

import os
import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import quote, unquote

_OPTIONS: Final = {
    "PGSERVICE": "service",
    "PGHOST": "host",
    "PGHOSTADDR": "hostaddr",
    "PGPORT": "port",
    "PGDATABASE": "dbname",
    "PGUSER": "user",
    "PGPASSFILE": "passfile",
    "PGTARGETSESSIONATTRS": "target_session_attrs",
    "PGCHANNELBINDING": "channel_binding",
    "PGREQUIREAUTH": "require_auth",
    "PGREQUIREPEER": "requirepeer",
    "PGGSSENCMODE": "gssencmode",
    "PGSSLMODE": "sslmode",
    "PGSSLNEGOTIATION": "sslnegotiation",
    "PGSSLROOTCERT": "sslrootcert",
    "PGSSLCERT": "sslcert",
    "PGSSLKEY": "sslkey",
    "PGSSLCRL": "sslcrl",
    "PGSSLCRLDIR": "sslcrldir",
}
"""The variables that choose the server or protect the connection, and the options that they stand for."""
_FILE_OPTIONS: Final = frozenset({"passfile", "sslrootcert", "sslcert", "sslkey", "sslcrl", "sslcrldir"})
_URL: Final = re.compile(
    r"(?s)(?P<base>\w+://(?:(?P<user>[^@/:]*)(?::(?P<password>[^@/]*))?@)?(?P<hosts>[^/?]*)(?:/(?P<dbname>[^?]*))?)"
    r"(?:\?(?P<query>.*))?"
)
"""Splits a URL where libpq does."""


class Completed(NamedTuple):
    """An address with the variables in it, and the names of those that every process still needs."""

    address: str
    needed: list[str]


def complete(address: str, environment: Mapping[str, str]) -> Completed:
    """Add the options that libpq would take from the environment to a URL, and make the paths of its files absolute.

    >>> complete("postgresql:///shop", {"PGHOST": "db", "PGDATABASE": "other", "PGPASSWORD": "secret"})
    Completed(address='postgresql:///shop?host=db', needed=['PGPASSWORD'])
    """
    url = _URL.fullmatch(address)
    assert url is not None
    options = url["query"].split("&") if url["query"] else []
    given = {unquote(option.partition("=")[0]) for option in options}
    given |= {name for name in ("user", "password", "dbname") if url[name]}
    hosts = re.sub(r"\[[^]]*\]", "host", url["hosts"])
    if hosts.partition(":")[0] or "," in hosts:
        given.add("host")
    if hosts.partition(":")[2] or "," in hosts:  # libpq gives each host of a list the default port
        given.add("port")
    in_use = [name for name, option in _OPTIONS.items() if environment.get(name) and option not in given]
    needed = ["PGPASSWORD"] if environment.get("PGPASSWORD") and "password" not in given else []
    if "service" in given or "PGSERVICE" in in_use:  # its file overrides the variables, but would not override options
        needed += [name for name in (*in_use, "PGSERVICEFILE") if name != "PGSERVICE" and environment.get(name)]
        in_use = [name for name in in_use if name == "PGSERVICE"]
    options += [f"{_OPTIONS[name]}={quote(os.fsencode(environment[name]), safe='/,')}" for name in in_use]
    query = "&".join(_with_absolute_path(option) for option in options if option)
    return Completed(f"{url['base']}?{query}" if query else url["base"], needed)


def _with_absolute_path(option: str) -> str:
    name, _, value = option.partition("=")
    path = unquote(value, errors="surrogateescape")
    if name not in _FILE_OPTIONS or not path or os.path.isabs(path) or option == "sslrootcert=system":
        return option
    return f"{name}={quote(os.fsencode(os.path.abspath(os.path.expanduser(path))))}"

"""Parse a URL of libpq, such as `postgresql://NAME:PASSWORD@HOST:PORT/DATABASE?sslmode=require&schema=NAME`."""

import os
import re
from typing import Final, NamedTuple
from urllib.parse import unquote

import psycopg
from psycopg.conninfo import conninfo_to_dict

from zcluster.base.text.addresses import hide_secrets
from zcluster.errors import InvalidInput

EXAMPLE: Final = "postgresql://user:password@host:5432/database"
_SCHEMA: Final = re.compile(r"(?!pg_)[a-z_][a-z0-9_]{0,62}")
_VARIABLES: Final = {"host": "PGHOST", "port": "PGPORT", "dbname": "PGDATABASE", "service": "PGSERVICE"}


class PostgresAddress(NamedTuple):
    """A parsed address.

    Attributes:
        text: The user's input.
        options: libpq's parameters, without those that it takes from its variables and files.
        shown: The hosts and the database, for messages.
    """

    text: str
    options: dict[str, str]
    schema: str
    shown: str

    def __repr__(self) -> str:
        return f"<PostgreSQL at {self.shown}>"


def parse(text: str) -> PostgresAddress:
    """Parse an address of PostgreSQL.

    Raises:
        InvalidInput: The address is malformed. libpq's own message is left out, because it may quote the password.

    >>> address = parse("postgresql://ada:secret@one:5433/shop?schema=blue&sslmode=require")
    >>> address.shown, address.schema, address.options["sslmode"]
    ('one:5433/shop', 'blue', 'require')
    """
    location, _, query = text.partition("?")
    schema = "zcluster"
    others = []
    for option in filter(None, query.split("&")):
        if option.startswith("schema="):
            schema = unquote(option.removeprefix("schema="))
        else:
            others.append(option)
    try:
        options = conninfo_to_dict(f"{location}?{'&'.join(others)}" if others else location)
    except psycopg.Error, UnicodeError:
        options = None
    if options is None or "\0" in text or _has_stray_login(options):
        raise InvalidInput(
            f"{hide_secrets(text)} is not a URL that libpq takes; an address is like {EXAMPLE}?sslmode=require. "
            "In a password, write / as %2F, ? as %3F, @ as %40 and % as %25"
        )
    if not _SCHEMA.fullmatch(schema):
        raise InvalidInput("schema= takes up to 63 lowercase letters, digits and underscores, such as schema=zcluster")
    if schema == "public":
        raise InvalidInput("zcluster needs a schema of its own, not `public`; leave schema= out, or name another")
    return PostgresAddress(text, options, schema, _shown(options))


def _has_stray_login(options: dict[str, str]) -> bool:
    """Return whether a part of the password has become a host, a port or the database, which messages show."""
    hosts = options.get("host", "").split(",")
    return (
        any("@" in host[1:] for host in hosts)
        or "@" in options.get("dbname", "")
        or not re.fullmatch(r"[\d,]*", options.get("port", ""))
    )


def _shown(options: dict[str, str]) -> str:
    host, port, database, service = (options.get(name) or os.environ.get(each, "") for name, each in _VARIABLES.items())
    if service and "host" not in options:
        return f"the service {service}"
    hosts = (host or options.get("hostaddr") or "localhost").split(",")
    ports = port.split(",") if "," in port else [port] * len(hosts)
    servers = [f"{name}:{number}" if number else name for name, number in zip(hosts, ports, strict=False)]
    return ",".join(servers) + (f"/{database}" if database else "")

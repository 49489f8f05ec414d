"""The schema that holds the data of one test's cluster, in the application's test database."""

import atexit
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final
from urllib.parse import quote, urlencode

import psycopg

from zcluster.adapters import holds_streams
from zcluster.adapters.postgres.address import parse
from zcluster.api import connect
from zcluster.errors import InvalidInput
from zcluster.jobs.databases.connections import uses_django
from zcluster.jobs.databases.statements import parameters_of
from zcluster.system import fence

_used: Final[list[str]] = []
"""The addresses of the schemas that have yet to be dropped."""
os.register_at_fork(after_in_child=_used.clear)


@contextmanager
def own_schema(database: str) -> Iterator[str]:
    """Provide the address of a new schema in a database, which is given by its address or by Django's alias."""
    options = parse(database).options if holds_streams(database) else _options_of_alias(database)
    options["schema"] = f"zcluster_test_{secrets.token_hex(6)}"
    address = f"postgresql://?{urlencode(options, quote_via=quote)}"
    with fence.allowing_database(address):
        connect(address).close()
        try:
            yield address
        finally:
            _used.append(address)
            _drop_used()


def _options_of_alias(alias: str) -> dict[str, str]:
    if uses_django():
        from django.db import connections

        if alias in connections:
            connections[alias].cursor().close()  # this is refused in a test that has not asked for the test database
            known = {option.keyword.decode() for option in psycopg.pq.Conninfo.get_defaults()}
            return {name: str(value) for name, value in parameters_of(connections[alias]).items() if name in known}
    raise InvalidInput("database= takes an address that begins with postgresql://, or an alias in Django's DATABASES")


@atexit.register
def _drop_used() -> None:
    """Drop the schemas of finished tests. One that a test's open transaction has locked is left for the next call."""
    for address in map(parse, list(_used)):
        with suppress(psycopg.Error), psycopg.connect(**{"connect_timeout": "3"} | address.options) as connection:
            connection.execute(f"set local lock_timeout = 100; drop schema if exists {address.schema} cascade")
            _used.remove(address.text)

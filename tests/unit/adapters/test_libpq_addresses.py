"""An address of PostgreSQL is shown without its secrets, and stored with the variables that complete it."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

import zcluster
from zcluster.base.text.addresses import hide_secrets, hide_secrets_in
from zcluster.cli.main import root
from zcluster.system.libpq_variables import complete

READABLE = [
    "postgresql://",
    "postgres://ada@one:5432,[::1]:5433/shop?sslmode=verify-full&sslrootcert=/etc/ca.pem&schema=blue",
    "postgresql:///shop?host=/run/postgresql&user=ada@example.org",
    "postgresql://%2Frun%2Fpostgresql/shop",
]
WITH_SECRETS = [
    "postgresql://ada:SECRET@db/shop",
    "postgresql://ada:SECRET/SECRET@SECRET@db/shop",
    "postgresql://ada:SECRET@SECRET?host=SECRET@db/shop",
    "postgresql://ada:SECRET@db/shop?sslpassword=SECRET",
    "postgresql://ada@db/shop?password=SECRET@SECRET//SECRET&SECRET&SECRET=SECRET&sslmode=require",
    "postgresql://db?password=SECRET@SECRET",
    "postgresql://db/shop?sslmode=require?password=SECRET",
    "postgresql://db/shop&password=SECRET",
    "postgresql://db/shop?PASSWORD=SECRET",
    "postgresql://db/shop?pasword=SECRET@SECRET",
    "postgresql://db/shop?oauth_client_secret=SECRET",
    "postgresql://ada:SECRET",
    "postgresql:/ada:SECRET@db/shop",
    "postgres//ada:SECRET@db/shop",
    "postgresql+psycopg://ada:SECRET@db/shop?password=SECRET@SECRET",
    "jdbc:postgresql://db/shop?password=SECRET@SECRET",
    "host=/run/postgresql password=SECRET@SECRET dbname=shop",
    "password=SECRET",
]


@pytest.mark.parametrize("address", READABLE)
def test_an_address_without_secrets_stays_readable(address: str) -> None:
    assert hide_secrets(address) == address
    assert hide_secrets_in(f"cannot use {address}", [f"--kv={address}"]) == f"cannot use {address}"


def test_the_options_around_a_secret_stay_readable() -> None:
    address = "postgresql://ada:one@db/shop?schema=blue&sslpassword=two&sslmode=require"
    assert hide_secrets(address) == "postgresql://***@db/shop?schema=blue&sslpassword=***&sslmode=require"


@pytest.mark.parametrize("address", WITH_SECRETS)
def test_no_secret_is_shown(address: str) -> None:
    assert "SECRET" not in hide_secrets(address)
    for message in (address, repr(address), str(Path(address))):
        assert "SECRET" not in hide_secrets_in(message, [address])
    for words in (["-c", address, "status"], [address], ["up", "--nodes", address], ["check", address]):
        done = CliRunner().invoke(root, ["-v", *words])
        assert done.exit_code == 2 and "SECRET" not in done.output, done.output


@pytest.mark.parametrize(
    "address",
    ["postgresql://", "postgresql://:6432", "postgresql://ada:p?w@[::1]", "postgres://one,two/shop?sslmode=disable"],
)
@pytest.mark.medium
def test_variables_fill_in_what_libpq_finds_missing(address: str) -> None:
    parse = pytest.importorskip("psycopg.conninfo").conninfo_to_dict
    variables = {"PGHOST": "/a b&c", "PGPORT": "1", "PGDATABASE": "d", "PGUSER": "u@x", "PGSSLMODE": "require"}
    defaults = {"host": "/a b&c", "port": "1", "dbname": "d", "user": "u@x", "sslmode": "require"}
    completed = complete(address, variables).address
    assert parse(completed) == defaults | parse(address)
    assert complete(completed, variables).address == completed


def test_a_password_is_not_stored() -> None:
    assert complete("postgresql://db", {"PGPASSWORD": "one"}) == ("postgresql://db", ["PGPASSWORD"])
    assert complete("postgresql://ada:two@db", {"PGPASSWORD": "one"}).needed == []


def test_no_variable_gets_precedence_over_a_service() -> None:
    variables = {"PGSERVICE": "shop", "PGHOST": "db", "PGSERVICEFILE": "services"}
    assert complete("postgresql://", variables) == ("postgresql://?service=shop", ["PGHOST", "PGSERVICEFILE"])


def test_files_are_found_from_any_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir("/")
    completed = complete("postgresql://db?sslrootcert=system&sslkey=my%20key", {"PGSSLCERT": "cert"})
    assert completed.address == "postgresql://db?sslrootcert=system&sslkey=/my%20key&sslcert=/cert"


def test_streams_are_refused_beside_postgresql() -> None:
    for name, kv in (("postgres://db.invalid", None), ("dask://", "postgresql://db.invalid")):
        with pytest.raises(zcluster.InvalidInput, match="holds the streams too"):
            zcluster.connect(name, kv=kv, streams="nats://other.invalid")
    for line in ("-c postgres://db.invalid streams", "up --kv postgres://db.invalid"):
        done = CliRunner().invoke(root, [*line.split(), "--streams", "nats://other.invalid"])
        assert done.exit_code == 2 and "holds the streams too" in done.output


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "zcluster.adapters.postgres.address", None)
    with pytest.raises(zcluster.NotSupported, match="pip install 'psycopg"):
        zcluster.connect("postgresql://db.invalid/shop")

"""Jobs in the transactions of Django, SQLAlchemy and psycopg2."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from contextlib import closing

import psycopg2.extras
import pytest
import sqlalchemy
import sqlmodel
from sqlalchemy import orm
from sqlalchemy.ext import asyncio as aio

import zcluster
from zcluster.adapters.postgres.backend import BasePostgresBackend


@pytest.fixture
def client(postgresql):
    with zcluster.connect(postgresql.address()) as client:
        yield client


def orders(client):
    return [info.args[0] for info in client.jobs.describe()]


def test_psycopg2(postgresql, client):
    with closing(psycopg2.connect(postgresql.url, cursor_factory=psycopg2.extras.RealDictCursor)) as connection:
        jobs = client.jobs.options(connection=connection)
        jobs.enqueue("ship", 0)
        connection.rollback()
        jobs.enqueue("ship", 1)
        jobs.enqueue_many("ship", [])
        connection.commit()
    assert orders(client) == [1]


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize(
    "begin", [sqlalchemy.Engine.connect, orm.Session, lambda engine: orm.scoped_session(orm.sessionmaker(engine))]
)
def test_sqlalchemy(postgresql, client, driver, begin):
    engine = sqlalchemy.create_engine(postgresql.url.replace(":", f"+{driver}:", 1), poolclass=sqlalchemy.NullPool)
    with closing(begin(engine)) as target:
        jobs = client.jobs.options(connection=target)
        jobs.enqueue("ship", 0)
        target.rollback()
        jobs.enqueue_many("ship", zip([1, 2]))
        savepoint = target.begin_nested()
        jobs.enqueue("ship", 3)
        savepoint.rollback()
        assert orders(client) == []
        target.commit()
    assert orders(client) == [1, 2]


@pytest.mark.parametrize("begin", [aio.AsyncEngine.connect, aio.AsyncSession])
def test_async_sqlalchemy(postgresql, client, begin):
    async def main():
        engine = aio.create_async_engine(postgresql.url.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)
        async with begin(engine) as target:
            jobs = client.aio.jobs.options(connection=target)
            await jobs.enqueue("ship", 0)
            await target.rollback()
            await jobs.enqueue_many("ship", zip([1, 2]))
            savepoint = await target.begin_nested()
            await jobs.enqueue("ship", 3)
            await savepoint.rollback()
            await target.commit()

    asyncio.run(main())
    assert orders(client) == [1, 2]


def test_a_session_flushes_first_and_uses_its_connection_for_writes(postgresql, client):
    writer = sqlalchemy.create_engine(postgresql.url.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)
    reader = writer.execution_options(isolation_level="AUTOCOMMIT")

    class Routing(orm.Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return writer if mapper or isinstance(clause, sqlalchemy.Insert) else reader

    class Parcel(orm.declarative_base()):
        __tablename__ = "outbox_parcels"
        id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)

    Parcel.metadata.create_all(writer)
    with Routing() as session:
        jobs = client.jobs.options(connection=session)
        sqlalchemy.event.listen(session, "after_flush", lambda *_: jobs.enqueue("ship", 1))
        for end in (session.rollback, session.commit):
            session.add(Parcel())
            jobs.enqueue("ship", 2)
            assert not session.new
            end()
    with writer.execution_options(yield_per=5).begin() as streaming:
        client.jobs.options(connection=streaming).enqueue("ship", 3)
    assert sorted(orders(client)) == [1, 2, 3]


def test_a_session_of_sqlmodel_that_routes_by_flushing_never_uses_its_reader(postgresql, client):
    writer = sqlalchemy.create_engine(postgresql.url.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)
    reader = sqlalchemy.create_engine("sqlite://", creator=lambda: pytest.fail("the reader was used"))

    class Routing(sqlmodel.Session):
        def get_bind(self, mapper=None, clause=None):
            return writer if self._flushing else reader

    class Crate(sqlmodel.SQLModel, table=True):
        id: int | None = sqlmodel.Field(default=None, primary_key=True)

    Crate.metadata.create_all(writer)
    with Routing() as session:
        jobs = client.jobs.options(connection=session)
        for end in (session.rollback, session.commit):
            session.add(Crate())
            with session.no_autoflush:
                jobs.enqueue("ship", 1)
            assert session.new
            jobs.enqueue("ship", 2)
            assert not session.new
            end()
    assert orders(client) == [1, 2]


def test_a_session_may_rely_on_a_mapper_while_it_flushes(postgresql, client):
    engine = sqlalchemy.create_engine(postgresql.url.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool)

    class Routing(orm.Session):
        def get_bind(self, mapper=None, clause=None):
            return mapper.class_.engine if self._flushing else engine

    with Routing() as session, session.begin():
        client.jobs.options(connection=session).enqueue("ship", 1)
    assert orders(client) == [1]


def test_an_engine_that_leaves_the_database_of_its_url_is_refused(postgresql, client):
    tenant = client.kv.backend.address.schema
    postgresql.administer(f"create database {tenant} owner shop")
    zcluster.connect(client.address.replace("/shop?", f"/{tenant}?")).close()
    url = postgresql.url.replace(":", "+psycopg:", 1)
    engine = sqlalchemy.create_engine(url, connect_args={"dbname": tenant}, poolclass=sqlalchemy.NullPool)
    with orm.Session(engine) as session, pytest.raises(zcluster.InvalidInput, match="another database"):
        client.jobs.options(connection=session).enqueue("ship", 1)


def test_a_first_call_needs_no_second_connection_with_any_library(postgresql, client, monkeypatch):
    url = postgresql.url.replace(":", "+psycopg:", 1)
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    monkeypatch.setattr(client.kv.backend, "_submit", client.kv.backend._submit)
    monkeypatch.delattr(BasePostgresBackend, "_submit")  # for all other clients

    async def enqueue(begin):
        async with begin(aio.create_async_engine(url, poolclass=sqlalchemy.NullPool)) as target:
            with zcluster.LazyClient(client.address) as lazy:
                await lazy.aio.jobs.options(connection=target).enqueue("ship", 1)
            await target.commit()

    for begin in (aio.AsyncEngine.connect, aio.AsyncSession):
        asyncio.run(enqueue(begin))
    for target in (psycopg2.connect(postgresql.url), engine.connect(), orm.scoped_session(orm.sessionmaker(engine))):
        assert orders(client)  # so that there are keys to read
        with closing(target), zcluster.LazyClient(client.address) as lazy:
            lazy.jobs.options(connection=target).enqueue("ship", 1)
            target.commit()
    assert orders(client) == [1] * 5


def test_an_engine_and_another_kind_of_database_are_refused(client):
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with pytest.raises(zcluster.WrongType, match="Engine"):
        client.jobs.options(connection=engine).enqueue("ship", 0)
    with orm.Session(engine) as session, pytest.raises(zcluster.InvalidInput, match="sqlite"):
        client.jobs.options(connection=session).enqueue("ship", 0)


DJANGO = """
import json, sys, pytest, zcluster
from django.conf import settings
from django.db import connection, connections, transaction

address, database, driver = sys.argv[1:]
client = zcluster.connect(address)
if driver == "psycopg2":
    sys.modules["psycopg"] = None
small = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": json.loads(database), "small": small})
assert connection.Database.__name__ == driver
jobs = client.jobs.options(connection=connection)
jobs.enqueue("ship", "autocommit")
for rolls_back in (True, False):
    with transaction.atomic():
        jobs.options(connection=connections["default"]).enqueue("ship", rolls_back)
        with transaction.atomic():
            jobs.enqueue("ship", "savepoint")
            transaction.set_rollback(True)
        transaction.set_rollback(rolls_back)
with pytest.raises(zcluster.InvalidInput, match="sqlite"):
    jobs.options(connection=connections["small"]).enqueue("ship", "elsewhere")
"""


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_django(postgresql, client, driver):
    database = json.dumps(postgresql.django_settings)
    subprocess.run([sys.executable, "-c", DJANGO, client.address, database, driver], check=True, timeout=120)
    assert orders(client) == ["autocommit", False]

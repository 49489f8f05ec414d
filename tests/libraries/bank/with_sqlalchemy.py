"""Workflows that use PostgreSQL through SQLAlchemy. docs/frameworks.md shows the first of them."""

import asyncio
from contextlib import suppress

from settings import DATABASE
from sqlalchemy import create_engine, func, insert, select
from sqlalchemy.exc import DataError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import zcluster

DATABASE_URL = "postgresql+psycopg://{USER}:{PASSWORD}@{HOST}:{PORT}/{NAME}".format(**DATABASE)


class Base(DeclarativeBase):
    pass


class Payment(Base):
    __tablename__ = "payments"
    name: Mapped[str] = mapped_column(primary_key=True)


engine = create_engine(DATABASE_URL, pool_pre_ping=True)
Session = sessionmaker(engine)


def book(name):
    with Session.begin() as session:
        session.merge(Payment(name=name))


@zcluster.job(retries=5, backoff=2)
def pay(name):
    run = zcluster.current_job()
    run.step("book", book, name)
    run.sleep("cool off", 0.1)


AsyncSession = async_sessionmaker(create_async_engine(DATABASE_URL, pool_pre_ping=True))


def insert_row(connection, name):
    connection.execute(insert(Payment).values(name=name))


@zcluster.job
def wait_around_write(name):
    run = zcluster.current_job()
    with engine.begin() as connection:
        run.step("book", insert_row, connection, name)
        run.sleep("cool off", 0.01)


@zcluster.job
def wait_around_unflushed(name):
    run = zcluster.current_job()
    with Session.begin() as session:
        run.step("book", session.add, Payment(name=name))
        run.sleep("cool off", 0.01)


@zcluster.job
async def wait_around_async_write(name):
    async def add():
        await session.execute(insert(Payment).values(name=name))

    run = zcluster.current_job()
    async with AsyncSession.begin() as session:
        await run.step("book", add)
        await run.sleep("cool off", 0.01)


@zcluster.job
def wait_around_joined_session(name):
    run = zcluster.current_job()
    with engine.begin() as connection, Session(bind=connection) as session:
        run.step("book", session.add, Payment(name=name))
        session.commit()
        run.sleep("cool off", 0.01)


@zcluster.job
def wait_after_joined_session(name):
    run = zcluster.current_job()
    with engine.begin() as connection, Session(bind=connection) as session:
        run.step("book", session.add, Payment(name=name))
        session.commit()
    run.sleep("cool off", 0.01)


@zcluster.job
def wait_around_read(name):
    run = zcluster.current_job()
    with Session.begin() as session:
        run.step("read", session.scalar, select(func.count()).select_from(Payment))
        session.add(Payment(name=name))
        run.step("unrelated", len, name)
        run.sleep("cool off", 0.01)


@zcluster.job
def wait_after_commit(name):
    run = zcluster.current_job()
    with Session() as session:
        run.step("book", session.add, Payment(name=name))
        session.commit()
        run.sleep("cool off", 0.01)


@zcluster.job
def wait_in_autocommit(name):
    run = zcluster.current_job()
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        run.step("book", insert_row, connection, name)
        run.sleep("cool off", 0.01)


@zcluster.job(retries=1, backoff=0.01)
def retry(name):
    run = zcluster.current_job()
    with Session.begin() as session:
        run.step("book", insert_row, session, name)
        if run.attempt == 1:
            raise LookupError("not yet")


@zcluster.job(retries=1, backoff=0.01)
def fail_in_commit(name):
    run = zcluster.current_job()
    with engine.begin() as connection:
        run.step("book", insert_row, connection, name)
        if run.attempt == 1:
            insert_row(connection, name)  # the table checks this at the commit


@zcluster.job
def abort(name):
    with engine.begin() as connection:
        zcluster.current_job().step("book", insert_row, connection, name)
        with suppress(DataError):
            connection.exec_driver_sql("select 1 / 0")


@zcluster.job
def abort_session(name):
    with Session.begin() as session:
        zcluster.current_job().step("book", session.add, Payment(name=name))
        with suppress(DataError):
            session.scalar(select(func.count() / 0).select_from(Payment))


@zcluster.job
def abort_savepoint(name):
    with engine.begin() as connection:
        zcluster.current_job().step("book", insert_row, connection, name)
        with suppress(DataError), connection.begin_nested():
            connection.exec_driver_sql("select 1 / 0")


@zcluster.job
def undo_savepoint(name):
    run = zcluster.current_job()
    with Session.begin() as session:
        with suppress(LookupError), session.begin_nested():
            run.step("book", insert_row, session, name)
            raise LookupError
        with suppress(LookupError), session.begin_nested():
            run.step("book", session.add, Payment(name=name))
            raise LookupError
        with session.begin_nested():
            run.step("book", session.add, Payment(name=name))


@zcluster.job
async def steps_side_by_side(name):
    """The step `book` has committed, whatever becomes of the session that another step holds meanwhile."""
    added, booked = asyncio.Event(), asyncio.Event()

    async def add():
        await added.wait()
        async with AsyncSession.begin() as session:
            session.add(Payment(name=name))

    async def abandon():
        async with AsyncSession() as session:
            session.add(Payment(name="abandoned"))
            added.set()
            await booked.wait()

    run = zcluster.current_job()
    other = asyncio.create_task(run.step("abandon", abandon))
    await run.step("book", add)
    booked.set()
    await other
    await run.sleep("cool off", 0.01)

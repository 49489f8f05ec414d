"""Jobs, a consumer and services that use PostgreSQL through Django."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from asgiref.sync import sync_to_async
from django.db import DataError, connections, transaction
from django.dispatch import receiver
from django.tasks import task
from django.tasks.signals import task_finished

import zcluster
from zcluster.django import serve_tasks
from zcluster.jobs import around

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
serve_tasks(__name__)

ONE_THREAD = ThreadPoolExecutor(1)


def query(statement, *parameters, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.description and cursor.fetchall()


def book(name):
    query("insert into payments values (%s)", name)


def count_call(name):
    return zcluster.current_job().client.kv.increment(f"calls/{name}", 1)


def read(name):
    query("select count(*) from payments")
    count_call(name)


def use_both():
    return [query("select 1", using=alias)[0][0] for alias in connections]


@receiver(task_finished)
def note_finish(task_result, **details):
    if task_result.status == "FAILED":
        book(f"failed {task_result.args[0]}")


@around
def transaction_of_a_hook(run):
    if run.function.endswith("in_hook"):
        with transaction.atomic():
            yield
    else:
        yield


# -- transactions
@task
@transaction.atomic
def wait_around_write(name):
    run = zcluster.current_job()
    run.step("book", book, name)
    run.sleep("cool off", 0.01)


@zcluster.job
@transaction.atomic
def wait_around_read(name):
    run = zcluster.current_job()
    book(name)
    run.step("read", read, name)
    run.sleep("cool off", 0.01)


@zcluster.job
def wait_after_commit(name):
    run = zcluster.current_job()
    with transaction.atomic():
        run.step("book", book, name)
    run.sleep("cool off", 0.01)


@task
def wait_in_hook(name):
    run = zcluster.current_job()
    run.step("book", book, name)
    run.sleep("cool off", 0.01)


@zcluster.job(retries=1, backoff=0.01)
@transaction.atomic
def retry(name):
    run = zcluster.current_job()
    run.step("book", book, name)
    run.step("read", read, name)
    if run.attempt == 1:
        raise LookupError("not yet")


@zcluster.job
@transaction.atomic
def crash(name):
    run = zcluster.current_job()
    run.step("outer", run.step, "book", book, name)
    if count_call(f"{name} crash") == 1:
        os._exit(1)


@zcluster.job
def undo_savepoint(name):
    run = zcluster.current_job()
    with transaction.atomic():
        with suppress(LookupError), transaction.atomic():
            run.step("book", book, name)
            raise LookupError
        run.step("book", book, name)
    run.sleep("cool off", 0.01)


@zcluster.job(retries=1, backoff=0.01)
def fail_after_commit(name):
    run = zcluster.current_job()
    with transaction.atomic():
        transaction.on_commit(lambda: 1 / (run.attempt - 1))
        run.step("book", book, name)


@zcluster.job
def abort(name):
    with transaction.atomic():
        zcluster.current_job().step("book", book, name)
        with suppress(DataError):
            query("select 1 / 0")


# -- connections
@zcluster.job
async def in_another_thread():
    return await asyncio.get_running_loop().run_in_executor(ONE_THREAD, use_both)


@zcluster.job
def count_logged_queries():
    query("select 1")
    return len(connections["default"].queries_log)


@zcluster.job
def plain():
    return use_both()


@zcluster.job(overlap=2)
def threaded():
    return use_both()


@zcluster.job
async def awaited():
    return await sync_to_async(use_both)()


@task
@zcluster.job(overlap=2)
async def overlapping(waits):
    """Return whether the connection has stayed the same while another task began and ended."""
    kv = zcluster.current_job().client.aio.kv
    before = await sync_to_async(query)("select pg_backend_pid()")
    if waits:
        await kv.put("overlapping/began", b"")
        while await kv.get("overlapping/ended") is None:
            await asyncio.sleep(0.02)
    return before == await sync_to_async(query)("select pg_backend_pid()")


@zcluster.job
def leave_transaction_open():
    transaction.atomic().__enter__()
    book("left open")


@zcluster.consumer("payments", group="ledger", attempts=1, dead_letters="payments.bad")
def consume(batch):
    use_both()


@zcluster.consumer("payments", group="async-ledger", attempts=1, dead_letters="payments.bad")
async def consume_async(batch):
    await sync_to_async(use_both)()


@zcluster.service
class Ledger:
    def check(self):
        return use_both()

    @zcluster.batched
    def check_each(self, items):
        return [use_both() for _ in items]

    def numbers(self, count):
        with connections["default"].chunked_cursor() as cursor:
            cursor.execute("select generate_series(1, %s)", [count])
            while row := cursor.fetchone():
                yield row[0]


@zcluster.service
class AsyncLedger:
    async def check(self):
        return await sync_to_async(use_both)()

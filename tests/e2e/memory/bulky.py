"""The deployed module of the tests of memory. Each kind of process can be asked for its garbage."""

import asyncio
import os
import time
from contextlib import suppress

import zcluster
from tests import memory


def large():
    return os.urandom(memory.LARGE_BYTES)


def garbage(is_beginning):
    return memory.watch_garbage() if is_beginning else memory.large_garbage()


def same(value):
    return value


def refuse(value):
    raise ValueError("refused")


def break_off(value):
    yield value
    raise ValueError("broken")


async def same_later(value):
    return value


async def refuse_later(value):
    raise ValueError("refused")


@zcluster.job
def job_garbage(is_beginning):
    return garbage(is_beginning)


@zcluster.job
def failing(value):
    refuse(value)


@zcluster.job
async def failing_async(value):
    refuse(value)


@zcluster.job
def workflow(value):
    run = zcluster.current_job()
    run.step("first", same, value)
    with suppress(ValueError):
        run.step("handled", refuse, value)
    run.sleep("pause", 0.01)
    run.step("last", refuse, value)


@zcluster.job
async def workflow_async(value):
    run = zcluster.current_job()
    await run.step("first", same_later, value)
    branches = run.step("left", same_later, value), run.step("right", refuse_later, value)
    await asyncio.gather(*branches, return_exceptions=True)
    await run.sleep("pause", 0.01)
    await run.step("last", refuse_later, value)


@zcluster.job(overlap=2)
async def overlapping(value):
    if isinstance(value, bool):
        return garbage(value)
    kv = zcluster.current_job().client.kv
    try:
        kv.put("overlapping", b"running")
        return await asyncio.Event().wait()
    finally:
        kv.put("overlapping", b"cancelled")


class Methods:
    def garbage(self, is_beginning):
        return garbage(is_beginning)

    def same(self, value):
        return value

    def refuse(self, value):
        refuse(value)

    async def refuse_later(self, value):
        refuse(value)

    def break_off(self, value):
        yield from break_off(value)

    def endless(self, value, key):
        try:
            while True:
                yield "x"
                time.sleep(0.01)
        finally:
            with zcluster.connect() as client:
                client.kv.put(key, b"closed")


@zcluster.service
class Bulky(Methods):
    def size(self, value: bytes):
        return len(value)


@zcluster.consumer("bulk", group="copying", partitions=1, attempts=1, dead_letters="bulk-dead")
def copy(batch):
    for record in batch:
        if record.key == "refuse":
            refuse(record.value)
    with batch.transaction() as transaction:
        for record in batch:
            if record.key == "copy":
                transaction.put("copied", record.value)
            else:
                transaction.put(record.key, repr(garbage(record.key == "begin")).encode())

"""A call on the only thread of a retired process holds the next overlapping job of its key, and no other."""

from __future__ import annotations

import asyncio
import itertools
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

import zcluster
from tests.generated.workflows.simulation import KEYS, Life
from tests.unit.coordination.memory import Store
from zcluster.jobs.model import records, request
from zcluster.jobs.workflow import retiring, threads

pytestmark = pytest.mark.medium

HOLDS = "zcluster/job-hold/"


class Line(Life):
    """A store in which a first job abandons calls, and others follow."""

    def __init__(self, size=1):
        super().__init__()
        self.answer = threading.Event()
        self.executors = [ThreadPoolExecutor(size), ThreadPoolExecutor(size)]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.answer.set()
        for executor in self.executors:
            executor.shutdown()
        assert not self.leases and not self.client.kv.list(HOLDS)

    def add(self, function, key, **options):
        job_id = uuid.uuid4().hex
        function = zcluster.job(name=f"keys:{job_id}", **options)(function)
        self._commit(request.Template(function, request.Options(id=job_id, key=key), 1 << 20).make((), {}).write)
        return lambda: self.run_once(function, job_id=job_id)

    def abandon(self, overlap=2, fails=True, is_saga=False):
        async def give_up():
            for executor in self.executors:
                begun = threading.Event()
                call = asyncio.get_running_loop().run_in_executor(executor, self._block, begun)
                begun.wait()
                call.cancel()

        async def first():
            if is_saga:
                zcluster.current_job().undo("refund", int)
            await give_up()
            assert not fails

        self.add(first, "ada", overlap=overlap)()
        self.client.kv.delete_prefix(KEYS.prefix)
        self.client.kv.delete_prefix("zcluster/job-data/")

    def _block(self, begun):
        begun.set()
        self.answer.wait()

    def following(self, key="ada", overlap=2):
        """Enqueue a job that a hold would hurt if it counted as an attempt, or against a timeout."""

        async def later():
            async with asyncio.timeout(1):
                await zcluster.current_job().step("briefly", asyncio.sleep, 0.01)
                await zcluster.current_job().aio.sleep("rest", 0.01)
            assert zcluster.current_job().attempt == 1

        return self.add(later, key, overlap=overlap, rerun=False)

    def seconds_held(self, run):
        began = self.seconds
        while (record := run()).state == "waiting":
            assert self.seconds < began + 100
        assert record.state == "done", record.error
        return round(self.seconds - began)


@pytest.fixture(autouse=True)
def retired(monkeypatch):
    monkeypatch.setattr(retiring, "causes", ["another job"])


@pytest.mark.parametrize(("fails", "is_saga"), list(itertools.product([False, True], repeat=2)))
def test_the_calls_of_a_deleted_job_hold_its_key_once_for_30_seconds(fails, is_saga):
    with Line() as line:
        line.abandon(fails=fails, is_saga=is_saga)
        line.seconds += 100
        assert [line.seconds_held(line.following()) for _ in range(2)] == [30, 0]


@pytest.mark.parametrize("reason", ["key", "no key", "first alone", "next alone", "threads", "in service"])
def test_nothing_else_holds_a_job(reason):
    if reason == "in service":
        retiring.causes.clear()
    with Line(size=2 if reason == "threads" else 1) as line:
        line.abandon(overlap=1 if reason == "first alone" else 2)
        run = line.following({"key": "ada/x", "no key": ""}.get(reason, "ada"), 1 if reason == "next alone" else 2)
        assert line.seconds_held(run) == 0


def test_a_listing_serves_only_the_runs_that_came_before_it():
    line, key = Line(), KEYS.holds("ada") + "note"
    notes = threads.KeyNotes(KEYS, lambda: line.client)
    first, second = notes.reader("bob"), notes.reader("ada")
    assert first() == {}
    line.client.kv.put(key, b"")
    assert (second(), notes.reader("ada")()) == ({}, {key: b""})


def test_the_hold_ends_with_the_calls():
    with Line() as line:
        line.abandon()
        run = line.following()
        assert records.is_held(run())
    assert line.seconds_held(run) == 1


@pytest.mark.parametrize("has_held", [False, True])
def test_the_notes_of_a_killed_process_expire(has_held):
    with Line() as line:
        line.abandon()
        if has_held:
            line.following()()
        for lease in list(line.leases):
            Store.end(line, lease)
        assert [line.ttls_ms.get(key) for key in line.client.kv.list(HOLDS)] == [30_000] * 2 * has_held


@pytest.mark.parametrize(("has_lease", "seconds"), [(True, 30), (False, 0)])
def test_the_stored_note_of_another_host_counts_while_it_has_its_lease(has_lease, seconds):
    """The key and the value are a sample of the stored form; do not edit them."""
    line, key = Line(), "zcluster/job-hold/default/c6ef43c47f8c23627ee5b9f8f5cb406c/0123456789abcdef"
    line.client.kv.put(key, b"\x93\x93\xa5other\x07\x01\x81\xa4save\xa0\x00")
    if has_lease:
        line.client.kv.put(f"{key}/lease", b"")
    assert line.seconds_held(line.following()) == seconds

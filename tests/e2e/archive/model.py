"""Seeded writes of keys, jobs and records, and a model of the state after each that shares no code with the store."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import zcluster
from tests.depth import PACE_S
from tests.polling import until
from zcluster.admin.archive.history import Moment
from zcluster.admin.archive.replay import replayed
from zcluster.jobs.model.records import JOB
from zcluster.machines.streams.service import Streams
from zcluster.moving.contents import SavedStream

KEYS = "keys/"
JOBS = "zcluster/jobs/default/job/"
STREAM = "orders"
TIMEOUT_S = 120


class State(NamedTuple):
    """Key -> value, job id -> state, and offset -> record."""

    keys: dict[str, bytes]
    jobs: dict[str, str]
    records: dict[int, bytes]


class Step(NamedTuple):
    """One write. The next one begins in a later millisecond, so `state` is exactly that of `acknowledged_ms`."""

    began_ms: int
    acknowledged_ms: int
    state: State


def now_ms() -> int:
    return time.time_ns() // 1_000_000


class Writer:
    """Makes one write after another. Each changes the state, and adds to `steps`."""

    def __init__(self, client: zcluster.Client, seed: int) -> None:
        self.steps: list[Step] = []
        self._client = client
        self._stream = client.stream(STREAM)
        self._random = random.Random(seed)
        self._state = State({}, {}, {})
        self._next_offset = 0
        self._is_stopping = False

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(1) as pool:
            self._writing = pool.submit(self._run)
            try:
                yield
            finally:
                self._is_stopping = True
                self._writing.result()

    def wait_steps(self, count: int) -> None:
        wanted = len(self.steps) + count
        until(lambda: len(self.steps) >= wanted or self._writing.done(), TIMEOUT_S)
        assert not self._writing.done(), self._writing.exception()

    def _run(self) -> None:
        while not self._is_stopping:
            writes = [self._put, self._append, self._order]
            if self._state.keys:
                writes.append(self._delete)
            if "waiting" in self._state.jobs.values():
                writes.append(self._cancel)
            if len(self._state.records) > 50:
                writes.append(self._trim)
            began_ms = now_ms()
            self._random.choice(writes)()
            self.steps.append(Step(began_ms, now_ms(), State(*map(dict, self._state))))
            time.sleep(PACE_S)

    def _new_pair(self) -> tuple[str, bytes]:
        key = f"{KEYS}{self._random.randrange(40)}"
        self._state.keys[key] = self._random.randbytes(self._random.randrange(8, 200))
        return key, self._state.keys[key]

    def _new_record(self) -> bytes:
        record = self._random.randbytes(100)
        self._state.records[self._next_offset] = record
        self._next_offset += 1
        return record

    def _put(self) -> None:
        self._client.kv.put(*self._new_pair(), timeout=TIMEOUT_S)

    def _delete(self) -> None:
        key = self._random.choice(list(self._state.keys))
        del self._state.keys[key]
        self._client.kv.delete(key, timeout=TIMEOUT_S)

    def _append(self) -> None:
        self._stream.append(self._new_record(), timeout=TIMEOUT_S)

    def _trim(self) -> None:
        for offset in list(self._state.records)[: self._random.randrange(1, 30)]:
            del self._state.records[offset]
        self._stream.trim(min(self._state.records), timeout=TIMEOUT_S)

    def _order(self) -> None:
        """Write a key, a job and a record together."""
        job_id = f"job-{len(self._state.jobs)}"
        self._state.jobs[job_id] = "waiting"
        transaction = self._client.kv.transaction()
        transaction.put(*self._new_pair())
        self._stream.append(self._new_record(), transaction=transaction)
        self._client.jobs.options(id=job_id, transaction=transaction).enqueue("shop:ship")
        assert transaction.commit(TIMEOUT_S)

    def _cancel(self) -> None:
        job_id = self._random.choice([job_id for job_id, state in self._state.jobs.items() if state == "waiting"])
        self._state.jobs[job_id] = "cancelled"
        assert self._client.jobs.get(job_id).cancel()


def archived_state(moment: Moment, scratch: Path) -> State:
    """Replay an archive in this process."""
    state = State({}, {}, {})
    with replayed(moment, scratch) as (seed, _):
        for key, value in seed.machine.kv.items():
            if key.startswith(KEYS):
                state.keys[key] = value
            elif key.startswith(JOBS):
                state.jobs[key.removeprefix(JOBS)] = JOB.read(key, value).state
        (service,) = (service for service in seed.machine.services.values() if isinstance(service, Streams))
        for stream in service.streams.values():
            for record in SavedStream(stream, seed.read_file).records(0):
                state.records[record.offset] = record.value
    return state


def served_state(client: zcluster.Client) -> State:
    return State(
        client.kv.list(KEYS),
        {job.id: job.state for job in client.jobs.describe()},
        {record.offset: record.value for record in client.stream(STREAM).read()},
    )

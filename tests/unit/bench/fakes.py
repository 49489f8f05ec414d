"""Fake clients, clusters and processes on the virtual clock. They record their requests."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from tests.unit.bench.clock import Clock
from tests.unit.cli.conftest import FakeKV
from zcluster import events
from zcluster.bench import loops, processes
from zcluster.bench.loops import Answers, Load, Result
from zcluster.config import Settings
from zcluster.errors import Unknown

SHORT = Load(callers=4, duration_s=0.3, warmup_s=0.05)
WRITE_S = 0.01
READ_S = 0.002


class FakeAsyncKv:
    def __init__(self) -> None:
        self.puts: list[tuple[str, bytes]] = []
        self.gets: list[tuple[str, str]] = []
        self.outstanding = 0
        self.outstanding_max = 0
        self.fail_every = 0
        self.write_s = WRITE_S
        self.interrupt_at = 0

    async def _served(self, seconds: float) -> None:
        count = len(self.puts) + len(self.gets)
        self.outstanding += 1
        self.outstanding_max = max(self.outstanding, self.outstanding_max)
        try:
            await asyncio.sleep(seconds)
            if count == self.interrupt_at:
                signal.raise_signal(signal.SIGINT)
            if self.fail_every and count % self.fail_every == 0:
                raise Unknown("planted")
        finally:
            self.outstanding -= 1

    async def put(self, key: str, value: bytes, /) -> int:
        self.puts.append((key, value))
        await self._served(self.write_s)
        return len(self.puts)

    async def get(self, key: str, /, *, consistency: str = "linearizable") -> bytes | None:
        self.gets.append((key, consistency))
        await self._served(READ_S)
        return None


class FakeAio:
    def __init__(self) -> None:
        self.kv = FakeAsyncKv()
        self.submitted = 0

    async def submit(self, function: Callable[..., None], *arguments: object) -> None:
        self.submitted += 1
        await asyncio.sleep(WRITE_S)
        function(*arguments)


class FakeClient:
    address = "/nonexistent/fake"

    def __init__(self) -> None:
        self.aio = FakeAio()
        self.kv = FakeKV()
        self.submitted = 0
        self.closed = False

    def submit(self, function: Callable[..., None], *arguments: object) -> Future[None]:
        self.submitted += 1
        loops.time.sleep(WRITE_S)
        future: Future[None] = Future()
        future.set_result(function(*arguments))
        return future

    def close(self) -> None:
        self.closed = True


def as_processes(clock: Clock, load: Load, calls: list[processes.Call], answers: Answers | None = None) -> Result:
    """Do `run_processes` without processes: the callers run one after the other, each from the same time."""
    caller = processes.Caller(lambda number: nullcontext(calls[number]))

    def pipe_to(number: int) -> Mock:
        messages = ["ready"]

        def start(schedule: Any) -> None:
            clock.seconds = schedule.started / 1e9
            pipe = Mock(send=messages.append, recv=Mock(side_effect=[schedule, EOFError]))
            processes._run_caller(caller, number, pipe)
            assert messages.pop(0) == "ready"

        return Mock(send=start, poll=lambda _: True, recv=lambda: messages.pop(0))

    with patch.object(processes, "_launched", return_value=nullcontext(list(map(pipe_to, range(len(calls)))))):
        return processes.run_processes("kv", load, caller, {}, answers=answers)


def quiet_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the real machine's load and file system out of the warnings."""
    monkeypatch.setattr("zcluster.bench.other_work.read_processes", dict)
    monkeypatch.setattr("zcluster.bench.other_work.OtherWork.cores", lambda *_: None)
    monkeypatch.setattr("zcluster.bench.caveats.file_system", lambda _: "ext4")


class Temporary:
    """A temporary cluster, and its leader. A write or an append takes WRITE_S for each node, and an outage two."""

    name = "n1"
    pid = os.getpid()

    def __init__(self, world: World, settings: Settings) -> None:
        self._world = world
        self.settings = settings
        self.directory = world.directory / f"cluster{len(world.clusters)}"
        (self.directory / events.FILE).parent.mkdir(parents=True)
        self.policy_error: str | None = None
        self.signal_after_s = 0.0
        self.recovers = True
        self.probe_answer_ns: int | None = None
        self.probe_limit_s = 0.0
        client = self.client = FakeClient()
        self.spec = client.spec = SimpleNamespace(settings=settings, shares_data=False, nodes=())
        client.aio.kv.write_s *= settings.nodes
        client.aio.stream = lambda name: SimpleNamespace(append_all=lambda batch: client.aio.kv.put(name, batch))
        self.stream = Mock(fetch=self._fetch)
        client.stream = lambda name: self.stream

    def _fetch(self) -> SimpleNamespace:
        self._world.clock.sleep(READ_S)
        return SimpleNamespace(records=[b""], start=0, end=1)

    def log(self, event: str, after_s: float = 0, **fields: object) -> None:
        seconds = self._world.clock.seconds + after_s
        times = {
            "time_ms": round((time.time() - time.monotonic() + seconds) * 1000),
            "monotonic_ns": round(seconds * 1e9),
        }
        with open(self.directory / events.FILE, "a") as file:
            print(json.dumps({"event": event, "node": "n1"} | times | fields), file=file)

    def connect(self) -> nullcontext[FakeClient]:
        return nullcontext(self.client)

    def status(self) -> dict[str, Any]:
        return {"nodes": [], "router": {"policy": {"error": self.policy_error}}}

    def wait_leader(self) -> Temporary:
        return self

    def kill(self) -> None:
        self.log("killed", self.signal_after_s, pid=self.pid)
        if self.recovers:
            served_s = self._world.clock.seconds + self.signal_after_s + 2 * self.client.aio.kv.write_s
            self.probe_answer_ns = round(served_s * 1e9)
        self._world.story.append(f"{self.settings.engine} killed")

    def pause(self) -> None:
        self.log("paused", self.signal_after_s, pid=self.pid)
        self._fall_silent("paused")

    def isolate(self, name: str) -> None:
        self._fall_silent("isolated")

    def _fall_silent(self, word: str) -> None:
        served_s = self._world.clock.seconds + self.signal_after_s + self.settings.election_timeout_ms / 1000
        self.probe_answer_ns = round(served_s * 1e9)
        if self.settings.accept_quorum != 1:
            self.log("leader", served_s - self._world.clock.seconds, node="n2")
        self._world.story.append(word)

    def resume(self) -> None:
        self._world.story.append("resumed")

    def start(self) -> None:
        self._world.story.append(f"{self.settings.engine} started again")

    def up(self, timeout: float) -> None:
        self._world.story.append("up")

    def heal(self) -> None:
        self._world.story.append("healed")

    def wait_healthy(self) -> None:
        self._world.story.append(f"{self.settings.engine} healthy")


class World:
    """Stands for `start_private`. `prepare` gets each new cluster."""

    def __init__(self, clock: Clock, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock = clock
        self.directory = directory
        self.story: list[str] = []
        self.probed_after: list[str] = []
        self.clusters: list[Temporary] = []
        self.prepare: Callable[[Temporary], None] = lambda cluster: None
        monkeypatch.setattr("zcluster.bench.variants.start_private", self._start)
        monkeypatch.setattr("zcluster.bench.failover.calling_once", self._probe)
        quiet_machine(monkeypatch)

    def _probe(self, caller: processes.Caller) -> nullcontext[Mock]:
        return nullcontext(Mock(begin=self._begin_probe, result=self._probe_result))

    def _begin_probe(self) -> None:
        self.probed_after += self.story[-1:] or ["the start"]

    def _probe_result(self, limit_s: float) -> int | None:
        self.clusters[-1].probe_limit_s = limit_s
        return self.clusters[-1].probe_answer_ns

    @contextmanager
    def _start(self, settings: Settings, keeps_port: bool = False) -> Iterator[Temporary]:
        self.clusters.append(Temporary(self, settings))
        self.prepare(self.clusters[-1])
        try:
            yield self.clusters[-1]
        finally:
            self.story.append(f"{settings.engine} gone")

"""The thread that turns call cycles into errors. It runs in each actor, and in each runner that holds a handle.

    every CHECK_S    `stacks` finds the waits of this process
    a wait lasts     publish them in run/waits/PID, read those of the other processes, and look for a cycle (`cycles`)
    there is one     the process that owns its newest unstarted call refuses that call with CallCycle

The files are not written at the same moment, but that causes no false alarm. A wait for a call that has not started
cannot end by itself, so it still holds when it is read; and so, step by step, do the waits that lead to it.

Each actor in a cycle has an unanswered call. So in a constructed actor without one, the thread sleeps.
Likewise, a cycle leads through a runner only by its task, so the thread sleeps between tasks.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from zcluster.actors import cycles
from zcluster.actors.connection import process_channel
from zcluster.actors.cycles import Node, Wait
from zcluster.actors.stacks import Survey
from zcluster.errors import Closed
from zcluster.system.run_files import write_file
from zcluster.tasks.worker import runner, startup
from zcluster.transport.liveness import start_ticks

if TYPE_CHECKING:
    from zcluster.actors.server import Server

CHECK_S: Final = 0.2
CPU_SHARE_MAX: Final = 0.05
"""Checks become rarer in a process with thousands of waits, so that they take no more of its time than this."""


class Published(msgspec.Struct, array_like=True, frozen=True):
    """The file of one process. `ticks` is its start time, which guards against a reused pid."""

    ticks: int
    waits: set[Wait]
    nodes: dict[str, Node]


_decode: Final = msgspec.msgpack.Decoder(Published).decode


class WaitFiles:
    """The published waits of all processes of a cluster."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._own = directory / str(os.getpid())
        self._ticks = start_ticks(os.getpid()) or 0
        self._published: Published | None = None

    def publish(self, waits: set[Wait], nodes: dict[str, Node]) -> None:
        """Replace this process's waits.

        Raises:
            OSError: The file cannot be written.
        """
        published = Published(self._ticks, waits, nodes)
        if published != self._published:
            self._directory.mkdir(exist_ok=True)
            write_file(self._own, msgspec.msgpack.encode(published))
            self._published = published

    def withdraw(self) -> None:
        if self._published is not None:
            self._own.unlink(missing_ok=True)
            self._published = None

    def read_all(self) -> Iterator[Published]:
        """Yield the files of the living processes, and remove the others."""
        for path in self._directory.glob("[0-9]*"):
            with suppress(OSError, ValueError, msgspec.DecodeError):
                published = _decode(path.read_bytes())
                if start_ticks(int(path.name)) == published.ticks:
                    yield published
                else:
                    path.unlink()


class Monitor:
    """Checks this process's waits while it is an actor or holds a handle."""

    def __init__(self) -> None:
        self.server: Server | None = None
        self.handles: weakref.WeakSet[object] = weakref.WeakSet()
        self._lock = process_channel().lock
        self._files = WaitFiles(Path(startup.directory) / "run" / "waits")
        self.is_asleep = False
        self._woken = threading.Event()
        self._is_running = False
        self._previous: set[Wait] = set()

    def start(self) -> None:
        with self._lock:
            if not self._is_running:
                threading.Thread(target=self._run, name="zcluster-cycles", daemon=True).start()
                self._is_running = True

    def wake(self) -> None:
        """End the sleep of an idle actor's monitor. Needs the channel's lock."""
        self.is_asleep = False
        self._woken.set()

    def _wake_for_task(self) -> None:
        runner.on_work = None
        self._woken.set()

    def _sleep_while_idle(self) -> None:
        """If the actor or runner is idle, withdraw its published waits and block until it gets work."""
        with self._lock:
            self._woken.clear()
            if self.server is not None:
                is_idle = self.is_asleep = self.server.is_idle()
            else:
                runner.on_work = self._wake_for_task  # first, so that a task cannot begin unnoticed
                is_idle = runner.is_waiting and bool(self.handles)
            if not is_idle:
                return
        self._previous = set()
        with suppress(OSError):
            self._files.withdraw()
        self._woken.wait()

    def _run(self) -> None:
        cost_s = 0.0
        while True:
            self._sleep_while_idle()
            time.sleep(max(CHECK_S, cost_s / CPU_SHARE_MAX))
            began = time.thread_time()
            with suppress(OSError, Closed):  # the disk is full, or the process is exiting
                self._check()
            cost_s = time.thread_time() - began
            with self._lock:
                if self.server is None and not self.handles and not self._previous:
                    self._is_running = False
                    return

    def _check(self) -> None:
        """Publish this process's lasting waits, or withdraw them if there are none, and end the cycles that it can."""
        survey = self._survey()
        if survey is None:
            self._files.withdraw()
            return
        self._files.publish(survey.waits, survey.nodes)
        if survey.remedies:
            self._end_cycles(survey)

    def _survey(self) -> Survey | None:
        """Return the waits that have lasted since the last check, with the actor's calls; None if there are none."""
        survey = Survey()
        with self._lock:
            survey.add_threads(_main_key())
            if self.server is not None:
                self.server.tick()
                self.server.add_awaits(survey)
            survey.explore()
            waits = cycles.leading_elsewhere(survey.waits)
            survey.waits, self._previous = waits & self._previous, waits
            if not survey.waits:
                return None
            if self.server is not None:
                self.server.add_calls(survey)
        return survey

    def _end_cycles(self, survey: Survey) -> None:
        """Find the cycles in the waits of all processes, and end those whose victim belongs to this process."""
        files = list(self._files.read_all())
        graph = cycles.stuck_graph(wait for published in files for wait in published.waits)
        nodes = {key: node for published in files for key, node in published.nodes.items()}
        for cycle in cycles.find_cycles(graph, survey.remedies):
            victim = cycles.choose_victim(cycle, nodes)
            if victim is not None and victim in survey.remedies:
                self._files.withdraw()  # the waits are about to change
                description = cycles.describe_cycle(graph, victim, nodes)
                with self._lock:
                    for key in cycle & survey.remedies.keys():
                        if graph[key] == graph[victim]:  # also the actor's other calls that close a cycle
                            survey.remedies[key](description)


def _main_key() -> str:
    """Return the node that this process's main thread works for."""
    if startup.actor_id:
        return cycles.actor_key(startup.actor_id)
    task = None if runner.record is None else runner.record.running()
    return f"process {os.getpid()}" if task is None else cycles.task_key(task.client, task.number)


_monitors: Final[dict[int, Monitor]] = {}


def process_monitor() -> Monitor:
    return _monitors.get(os.getpid()) or _monitors.setdefault(os.getpid(), Monitor())


def watch_actor(server: Server) -> None:
    """Monitor this process, which is an actor, from now on."""
    monitor = process_monitor()
    monitor.server = server
    monitor.start()


def watch_handle(handle: object) -> None:
    """Monitor this process while the handle exists, if it is a runner. Other processes cannot be waited for."""
    if runner.inside and os.getpgrp() == os.getpid():  # a child that a runner forks stays in the runner's group
        monitor = process_monitor()
        monitor.handles.add(handle)
        monitor.start()

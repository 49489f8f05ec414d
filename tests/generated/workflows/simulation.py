"""The life of one job in this process: the production code of a run, on a store in memory and a simulated clock.

A death keeps a copy of the store. The run goes on unobserved, and the copy then replaces whatever it has written.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import selectors
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from tests.generated.workflows.oracle import Note
from tests.unit.coordination.memory import Client, Store
from zcluster.base import wire
from zcluster.client import steps
from zcluster.jobs import execute
from zcluster.jobs.calls import messages, single_job
from zcluster.jobs.model import records, request, transitions
from zcluster.jobs.model.definition import required_spec
from zcluster.jobs.values import decode_plain
from zcluster.jobs.workflow import event_loop
from zcluster.jobs.workflow.run import current

KEYS = records.QueueKeys("default")
POLICY = transitions.Policy(keep=10**18)
EPOCH = 1_800_000_000 * 10**9
RUNS_MAX = 200
RUN_MAX_S = 1_000_000
THREAD_SLICE_S = 0.02


class Threads(ThreadPoolExecutor):
    """Real threads, which begin when the loop is idle. The simulated clock stands still while they work."""

    def __init__(self) -> None:
        super().__init__()
        self._new: list[Callable[[], None]] = []
        self._started: list[threading.Thread] = []

    def submit(self, function: Callable[..., Any], /, *args: Any) -> Future:
        future: Future = Future()

        def work() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args))
                except BaseException as error:
                    future.set_exception(error)

        def start() -> None:
            self._started.append(threading.Thread(target=work, daemon=True))
            self._started[-1].start()

        is_workflows_own = current.get(None) is not None  # a mere write to the store needs no thread
        self._new.append(start if is_workflows_own else work)
        return future

    def maybe_work(self) -> bool:
        """Give the threads some time. One that waits for the loop must not keep it from running."""
        if self._new:
            self._new.pop(0)()
            if not self._started:
                return True
        started = self._started
        for thread in started:
            thread.join(THREAD_SLICE_S)
        self._started = [thread for thread in started if thread.is_alive()]
        return bool(started)


class Life(Store):
    """A store with one job, and the part of a job runner that claims and settles it.

    Attributes:
        points: counts the places at which a run can die: before and after each effect and each write.
        deaths: the points at which it does.
        runner: stands for the version of the code. Change it to deploy.
    """

    runner = "runner"

    def __init__(self, deaths: frozenset[int] = frozenset()) -> None:
        super().__init__()
        self.client = Client(self)
        self.seconds = 0.0
        self.notes: list[Note] = []
        self.points = 0
        self.deaths = deaths
        self._is_observed = False
        self._at_death: tuple[dict, float] | None = None

    def now(self) -> int:
        return EPOCH + round(self.seconds * 1e9)

    def note(self, kind: str, name: str = "") -> None:
        with self.changed:
            if self._is_observed:
                self.notes.append(Note(kind, name, self.seconds))
            if kind in ("began", "ended"):
                self._pass_point()

    def apply(self, op: Any) -> Any:
        if op[0] != wire.OP_TRANSACT:
            return super().apply(op)
        self._pass_point()
        result = super().apply(op)
        self._pass_point()
        return result

    def _pass_point(self) -> None:
        if not self._is_observed:
            return
        self.points += 1
        if self.points in self.deaths:
            self.note("died")
            self._is_observed = False
            self._at_death = (dict(self.data), self.seconds)

    # -- the process --------------------------------------------------------------------------------------------------
    @contextmanager
    def process(self) -> Iterator[asyncio.AbstractEventLoop]:
        """Provide a new event loop, whose clock jumps whenever it would wait."""
        threads = Threads()
        life = self

        class Selector(selectors.SelectSelector):
            def select(self, timeout: float | None = None) -> list:
                if timeout != 0 and not threads.maybe_work():
                    life._pass_time(timeout)
                return []

        with ExitStack() as stack:
            stack.enter_context(self._simulated_clock())
            stack.enter_context(mock.patch.object(selectors, "DefaultSelector", Selector))
            stack.enter_context(mock.patch.object(execute, "_connect", lambda _: self.client))
            if event_loop.get.cache_info().currsize and not event_loop.get().is_running():
                event_loop.get().close()  # an earlier test has left it, and the collector would warn of it
            event_loop.get.cache_clear()
            loop = event_loop.get()
            loop.set_default_executor(threads)
            self._is_observed = True
            self.note("run")
            try:
                yield loop
            finally:
                self._is_observed = False
                self._discard(loop)

    @contextmanager
    def _simulated_clock(self) -> Iterator[None]:
        with (
            mock.patch.object(time, "time_ns", self.now),
            mock.patch.object(time, "monotonic", lambda: self.seconds),
            mock.patch.object(request.CLOCK, "_last", 0),
        ):
            self.seconds += 1e-5
            yield

    def _pass_time(self, timeout: float | None) -> None:
        assert timeout is not None and self.seconds < RUN_MAX_S, "the run hangs"
        self.seconds += timeout

    def _discard(self, loop: asyncio.AbstractEventLoop) -> None:
        """End the tasks that a run has left, without any effect on the store or the clock."""
        data, seconds = self._at_death or (dict(self.data), self.seconds)
        loop.set_exception_handler(lambda *_: None)
        for _ in range(20):
            tasks = [task for task in asyncio.all_tasks(loop) if task.cancel()]
            if not tasks:
                break
            loop.run_until_complete(asyncio.wait(tasks, timeout=1))
        loop.close()
        event_loop.get.cache_clear()
        asyncio.set_event_loop(None)
        self.data, self.seconds = data, seconds

    # -- the job ------------------------------------------------------------------------------------------------------
    def job(self, job_id: str = "job") -> transitions.Version:
        value = self.data[KEYS.jobs + job_id].value
        return transitions.Version(job_id, value, records.JOB.read(job_id, value))

    def _commit(self, write: transitions.Write) -> None:
        transaction = self.client.kv.transaction()
        transitions.add_write(transaction, write)
        assert transaction.commit()

    def enqueue(self, function: Callable[..., Any], *args: Any) -> None:
        with self._simulated_clock():
            self._commit(request.Template(function, request.Options(id="job"), 1 << 20).make(args, {}).write)

    def store_early_step(self) -> None:
        """Give the job a step as release 0.5.0 stored them, so that it counts as having begun there."""
        step = [records.FORMAT, "step", self.now(), records.encode(None)]
        self.client.kv.put(KEYS.data("job", self.job().record).steps + "before the upgrade", records.encode(step))

    def count_as_early(self) -> None:
        """Let the job go on as one that release 0.12.0 has begun."""
        self.client.kv.put(KEYS.data("job", self.job().record).code, records.encode((self.runner, True)))

    def retry(self) -> None:
        self._commit(transitions.retry(KEYS, self.job(), self.now()))

    def send(self, name: str, value: object) -> bool:
        data = KEYS.data("job", self.job().record)
        with self._simulated_clock():
            return steps.run(self.client.kv, messages.send(KEYS, data, name, records.encode(value), None))

    def cancel(self, undo: bool = True) -> bool:
        with self._simulated_clock():
            return steps.run(self.client.kv, single_job.cancel(single_job.Handle("default", "job", ""), True, undo))

    def is_signalled(self, job_id: str = "job") -> bool:
        """Return whether a signal has come for which the job waits."""
        record = self.job(job_id).record
        names = (record.wait.signal, *record.wait.signals) if record.wait and record.wait.pending else ()
        return any(KEYS.signal(KEYS.data(job_id, record).ref, name) in self.data for name in names)

    def run_once(
        self, function: Callable[..., Any], *, skip_delays: bool = False, job_id: str = "job"
    ) -> records.JobRecord:
        """Let the time pass for which the job waits, run it, and return its new record."""
        record = self.job(job_id).record
        is_expired = bool(record.due) and not self.is_signalled(job_id)
        if is_expired and not skip_delays:
            self.seconds = max(self.seconds, (record.due - EPOCH) / 1e9)
        policy = POLICY._replace(retries=required_spec(function).retries, rerun=required_spec(function).rerun)
        self._commit(transitions.claim(KEYS, self.job(job_id), "runner", policy, is_expired, self.now()))
        with self.process():
            task = execute.JobTask(execute.Target(function, "default", self.runner, b"", "", hooks=((), ())))
            outcome, _ = contextvars.Context().run(task.run, job_id, self.job(job_id).value)
        if self._at_death is not None:
            outcome, self._at_death = transitions.Lost("it was killed", charged=False), None
        if isinstance(outcome, transitions.Suspended) and outcome.wait is not None:
            self.notes.append(Note("suspended", outcome.wait.step, self.seconds))
        write = self._settle(self.job(job_id), outcome, policy)
        if record.undoing is None:
            has_any = transitions.undo_signal(KEYS, job_id, record) in self.data
            write = transitions.with_compensations(KEYS, self.job(job_id), write, has_any)
        self._commit(write)
        return self.job(job_id).record

    def _settle(
        self, job: transitions.Version, outcome: transitions.Outcome, policy: transitions.Policy
    ) -> transitions.Write:
        return transitions.settle(KEYS, job, outcome, policy, RUNS_MAX, self.now())

    def finish(self, function: Callable[..., Any]) -> Any:
        """Run the job until it has ended, and return its result, or else its error."""
        for _ in range(RUNS_MAX):
            if self.run_once(function).state != "waiting":
                break
        return self.result()

    def result(self) -> Any:
        record = self.job().record
        if record.state != "done":
            return f"{record.state}: {record.error}"
        return decode_plain(record.result or self.data[KEYS.data("job", record).result].value)

    def finish_children(self, limit: float = math.inf) -> None:
        """Let the oldest waiting children return their first argument."""
        for key in self.client.kv.list(KEYS.jobs):
            child = self.job(key.removeprefix(KEYS.jobs))
            if child.record.parent is not None and child.record.state == "waiting" and limit > 0:
                limit -= 1
                self._commit(transitions.claim(KEYS, child, "runner", POLICY, False, self.now()))
                returned = transitions.Returned(records.encode(decode_plain(child.record.arguments)[0][0]))
                self._commit(transitions.settle(KEYS, self.job(child.id), returned, POLICY, 1, self.now()))

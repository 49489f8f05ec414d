"""The life of a saga and its children under one disturbance, with an operator who follows the advice of errors.

A *point* lies before and after each write of a run, after each effect, and between two runs.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

from tests.generated.sagas import program
from tests.generated.sagas.ledger import Ledger
from tests.generated.workflows.simulation import EPOCH, KEYS, Life
from zcluster.client import steps
from zcluster.jobs.calls import single_job
from zcluster.jobs.model import definition, transitions
from zcluster.jobs.values import decode_plain

RUNS_MAX = 400
THREAD_S = 0.5
DISTURBANCES = {
    "cancel": ("stopped", "unnoticed"),
    "kill": ("process",),
    "restart": ("job runner", "run.restart"),
    "deploy": tuple(f"{mistake} {remedy}" for remedy in ("mended", "abandoned") for mistake in program.MISTAKES),
    "retry": ("exception", "by hand", "now"),
}


class Trouble(NamedTuple):
    kind: str = ""
    manner: str = ""
    point: int = 0


class SlowThreads(ThreadPoolExecutor):
    """Real threads that each `park` until a simulated time. They outlive a run, but not a kill."""

    def __init__(self) -> None:
        super().__init__()
        self.parked: list[tuple[float, threading.Event, threading.Thread]] = []
        self._has_parked = threading.Semaphore(0)

    def submit(self, function: Callable[..., Any], /, *args: Any) -> Future:
        future: Future = Future()
        future.set_running_or_notify_cancel()
        threading.Thread(target=lambda: future.set_result(function(*args)), daemon=True).start()
        self._has_parked.acquire()
        return future

    def park(self, until: float) -> None:
        gate = threading.Event()
        self.parked.append((until, gate, threading.current_thread()))
        self.parked.sort(key=lambda parked: parked[0])
        self._has_parked.release()
        gate.wait()

    def release(self, seconds: float) -> None:
        while self.parked and self.parked[0][0] <= seconds:
            _, gate, thread = self.parked.pop(0)
            gate.set()
            thread.join()


class BusyExecutor(ThreadPoolExecutor):
    """Keeps each call in its queue for a while. The call's argument is booked when its turn has come."""

    def submit(self, function: Callable[..., Any], /, *args: Any) -> Future:
        def take_turn() -> Any:
            program.outside.book_slowly(*args, program.ABANDONED_S)
            return function(*args)

        return program.outside.threads.submit(take_turn)


class World(Life):
    """With `is_coarse`, writes are no points, so that the points of two releases agree."""

    def __init__(self, saga: program.Saga, trouble: Trouble, is_coarse: bool = False) -> None:
        super().__init__()
        self.saga, self.trouble = saga, trouble
        self.ledger = Ledger(saga.parts, saga.is_doomed)
        self.reminders: list[str] = []
        self.threads = SlowThreads()
        self.busy_executor = BusyExecutor()
        self._function = program.awaiting if saga.is_async else program.blocking
        self._is_coarse = is_coarse
        self._pending = self._mistake = self._running = ""
        self._opened: set[bytes] = set()  # the first steps that were stored before the deploy
        self._kills = 0
        self._has_retried = False
        self.enqueue(self._function, 1)

    # -- what the saga calls ------------------------------------------------------------------------------------------
    def ledger_note(self, kind: str, key: str) -> None:
        if self._is_observed:
            self.ledger.entries.append((kind, key))

    def effect(self, kind: str, key: str) -> None:
        self.ledger_note(kind, key)
        if self._is_observed:
            self._point()

    def book_slowly(self, key: str, seconds: float = THREAD_S) -> None:
        kills = self._kills if self._is_observed else -1
        self.ledger_note("begin", key)
        self.threads.park(self.seconds + seconds)
        if kills == self._kills:
            self.ledger.entries.append(("land", key))

    def maybe_take(self, request: str) -> bool:
        if self._pending != request:
            return False
        self._pending = ""
        return True

    def mistake_for(self, job_id: str) -> str:
        """Return what is wrong with the code of a job that has stored its first step. A parent's code is right."""
        data = KEYS.data(job_id, self.job(job_id).record)
        is_parent = job_id == "job" and "child" in self.saga.parts
        stored = self.data.get(data.steps + "open")
        if stored is None or is_parent or (self._mistake in ("key", "value") and stored.value not in self._opened):
            return ""
        return self._mistake

    # -- disturbing ---------------------------------------------------------------------------------------------------
    def _pass_time(self, timeout: float | None) -> None:
        super()._pass_time(timeout)
        self.threads.release(self.seconds)

    def _pass_point(self) -> None:
        if self._is_observed and not self._is_coarse:
            self._point()

    def _point(self) -> None:
        self.points += 1
        if self.points != self.trouble.point:
            return
        is_running, self._is_observed = self._is_observed, False
        if self._disturb() and is_running:
            self._kills += 1
            self.ledger.entries.append(("operator", "interrupt"))
            self._at_death = (dict(self.data), self.seconds)
        else:
            self._is_observed = is_running

    def _disturb(self) -> bool:
        """Act, and return whether that ends the current run's process."""
        kind, manner, _ = self.trouble
        if kind == "cancel":
            return self._cancel("job") and manner == "stopped" and self._running == "job"
        if manner == "by hand":
            is_stopped = self.job().record.undoing is None and self.cancel(undo=False)
            return is_stopped and self._operate(single_job.retry, "job") and self._running == "job"
        if manner == "now":
            self._operate(single_job.retry, "job", True)
        elif kind == "deploy":
            self._mistake = self.runner = manner.split()[0]
            self._opened = {stored.value for key, stored in self.data.items() if key.endswith("/step/open")}
        else:
            self._pending = manner
        return kind in ("kill", "deploy") or manner == "job runner"

    def _operate(self, call: Callable[..., Any], job_id: str, *args: Any) -> Any:
        with self._simulated_clock():
            return steps.run(self.client.kv, call(single_job.Handle("default", job_id, ""), *args))

    def _cancel(self, job_id: str) -> bool:
        is_cancelled = self._operate(single_job.cancel, job_id, True)
        if is_cancelled:
            self.ledger.entries.append(("operator", "cancel"))
        return is_cancelled

    def _settle(self, job: transitions.Version, outcome: Any, policy: transitions.Policy) -> transitions.Write:
        if isinstance(outcome, transitions.Lost) and self.maybe_take("job runner"):
            return transitions.reclaim(KEYS, job, self.now())
        return super()._settle(job, outcome, policy)

    # -- living -------------------------------------------------------------------------------------------------------
    def _jobs(self, state: str) -> list[transitions.Version]:
        jobs = (self.job(key.removeprefix(KEYS.jobs)) for key in self.data if key.startswith(KEYS.jobs))
        return [job for job in jobs if job.record.state == state]

    def _due(self, job: transitions.Version) -> float:
        if self.is_signalled(job.id):
            return 0
        is_endless = job.record.wait is not None and job.record.wait.pending and not job.record.due
        return float("inf") if is_endless else (job.record.due - EPOCH) / 1e9

    def advance(self) -> bool:
        """Make one run, or let the operator act. Return False when all is over."""
        program.outside = self
        job = min(self._jobs("waiting"), key=self._due, default=None)
        if job is None:
            return self._after_end()
        self.threads.release(self._due(job))
        function = self._function if job.id == "job" else definition.defined[job.record.function]
        if self._mistake == "argument" and job.id == "job" and ("book", "access") in self.ledger.entries:
            function = program.with_another_parameter
        self._running = job.id
        record = self.run_once(function, job_id=job.id)
        if job.id == "job":
            self.ledger.entries.append(("period", str(decode_plain(record.arguments)[0][0])))
            if record.wait is not None and record.undoing is None:
                self.ledger.entries.append(("waited", ""))
        if self._jobs("waiting"):
            self._point()
        return True

    def _after_end(self) -> bool:
        self.threads.release(float("inf"))
        record, mistake, self._mistake = self.job().record, self._mistake, ""
        if mistake and record.state == "failed" and "doomed" not in record.error:
            if self.trouble.manner.endswith("mended"):
                self.runner = "mended"
                return self._operate(single_job.retry, "job")
            for job in self._jobs("failed"):
                self._cancel(job.id)
            return True
        self.ledger.entries.append(("end", record.state))
        if record.state != "cancelled" or self._has_retried:
            return False
        self._has_retried = True
        self.ledger.entries.append(("operator", "retry"))
        return self._operate(single_job.retry, "job")

    def live(self) -> World:
        if all(self.advance() for _ in range(RUNS_MAX)):
            self.ledger.entries.append(("end", "never"))
        return self

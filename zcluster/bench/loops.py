"""Closed and open loops: N asyncio callers in this one process, each with one request outstanding.

    closed    a caller sends its next request when the last was answered
    open      request i is due at start + i / rate; whichever caller is free takes it, late or not

A run is warm-up, then the measured window. A request belongs to the window if it was sent (open loop: was due)
within it; the run waits for the last of these, so one that hangs at the end is measured and not dropped (or counted as
failed, if it hangs for ANSWER_S).

The percentiles are those of the window's successful requests. So that no stall is hidden, the maximum also covers every
other request that was under way in the window: begun in the warm-up, failed, or never answered. A failure counts if it
happens after the warm-up.

The hot path is `_closed_caller`: two clock readings and one append a request.

Does not live here: what is asked for (`workload`).
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from zcluster.bench.recorder import Recorder, Summary
from zcluster.errors import Error, InvalidInput

CALLERS_MAX: Final = 100_000
PROCESSES_MAX: Final = 256
PAUSE_AFTER_ERROR_S: Final = 0.01
ANSWER_S: Final = 30.0
"""A request that has no response this long after the run has failed; tasks have no time limit of their own."""
DRAIN_S: Final = 5.0
"""An interrupted run waits this long for requests in flight, so that none is applied after the clean-up."""
STALL_NS: Final = 500_000_000
"""This much of the window without a success, while requests are due, is a stall."""
_TICK_S: Final = 0.05
_PROGRESS_NS: Final = 1_000_000_000
_PROGRESS_SAMPLES: Final = 1000

Operation = Callable[[], Awaitable[object]]


class Progress(msgspec.Struct, frozen=True):
    """A progress report for about the last second. Its percentiles come from a sample of the requests."""

    elapsed_s: float
    operations: int
    throughput_per_s: float
    p50_us: float
    p99_us: float
    max_us: float
    errors: int


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run.

    Attributes:
        latency: The time that a user waits. In an open loop it counts from the intended send time.
        service: The time from the actual send. Only an open loop has it.
        unsent: The requests of an open loop that were due but never sent, because the system did not keep up. They
            count in `latency` with the time that they had waited at the end.
        generator_cpu: The share of a core that the processes generating the load used.
        gaps: The (begin, end) of each stretch of at least `Load.gap_ms` without a success, in monotonic nanoseconds.
        median_per_s: The throughput, if this result merges several runs.
        stall_s: The length of the longest stall (see STALL_NS), or 0.
        last_success_ns: The time of the last success, on the clock of `gaps`.
        tasks_by_worker: How many of the operations each worker ran, if they are tasks.
        direct_tasks: How many of them went direct to a lent worker; None unless they are tasks.
    """

    kind: str
    mode: str
    callers: int
    seconds: float
    operations: int
    errors: int
    latency: Summary
    settings: dict[str, Any]
    service: Summary | None = None
    unsent: int = 0
    generator_cpu: float = 0.0
    errors_by_type: dict[str, int] = {}
    gaps: tuple[tuple[int, int], ...] = ()
    median_per_s: float = 0.0
    stall_s: float = 0.0
    last_success_ns: int = 0
    tasks_by_worker: dict[str, int] = {}
    direct_tasks: int | None = None

    @property
    def throughput_per_s(self) -> float:
        if self.median_per_s:
            return self.median_per_s
        if self.seconds <= 0:
            return 0.0
        return self.operations / self.seconds


OnProgress = Callable[[Progress], None]
OnAnswer = Callable[[Any], None]
"""Receives the return value of each request that counts in `Result.operations`."""


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """The intensity and duration of a load.

    `rate` (requests per second) makes the loop open. `gap_ms`: report stretches without a success that last at least
    this long; 0 reports none. With `in_processes`, `run_kv` gives each caller a process and a blocking client.
    """

    callers: int = 16
    rate: float | None = None
    duration_s: float = 10.0
    warmup_s: float = 1.0
    gap_ms: float = 0.0
    in_processes: bool = False

    def check(self) -> Load:
        if self.in_processes and not 1 <= self.callers <= PROCESSES_MAX:
            raise InvalidInput(f"processes must be from 1 to {PROCESSES_MAX}, not {self.callers}")
        if self.in_processes and self.rate is not None:
            raise InvalidInput("processes run a closed loop, which has no rate; use --rate with --callers")
        if not 1 <= self.callers <= CALLERS_MAX:
            raise InvalidInput(f"callers must be from 1 to {CALLERS_MAX}, not {self.callers}")
        if self.rate is not None and not 1e-6 <= self.rate <= 10_000_000:
            raise InvalidInput(f"rate must be above 0 and at most 10,000,000 requests per second, not {self.rate}")
        if not 0 < self.duration_s <= 86_400 or not 0 <= self.warmup_s <= 86_400:
            raise InvalidInput("duration must be above 0 and warm-up not below 0, both at most a day")
        return self


class RunState:
    """The state that all callers of one run share; one event loop, so no locks."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self.started = time.perf_counter_ns()
        self.begin = self.started + int(load.warmup_s * 1e9)
        self.end = self.begin + int(load.duration_s * 1e9)
        self.latency = Recorder()
        self.service = Recorder() if load.rate is not None else None
        self.errors: Counter[str] = Counter()
        self.gap_ns = int(load.gap_ms * 1e6) or 1 << 62
        self.gaps: list[tuple[int, int]] = []
        self.last_success = self.started
        self.stall_ns = 0
        self.next_slot = 0
        self.sleeping: set[asyncio.Task[Any] | None] = set()  # callers of an open loop that wait for their slot
        self.processor_s = time.process_time()
        self._reported = self.begin
        self._reported_count = 0
        self._notable_gap_ns = min(self.gap_ns, STALL_NS)
        self._longest_wait_ns = 0  # of the requests that `latency` does not have
        self._unreported_wait_ns = 0

    def waited(self, start: int, now: int) -> None:
        """Note the wait of a request that has no place in the percentiles, unless it has ended in the warm-up."""
        if now >= self.begin:
            self.raise_maximum(now - start)

    def raise_maximum(self, wait_ns: int) -> None:
        self._longest_wait_ns = max(self._longest_wait_ns, wait_ns)
        self._unreported_wait_ns = max(self._unreported_wait_ns, wait_ns)

    def failed(self, error: Exception, start: int, now: int) -> None:
        """Count a failed request by its type of error, unless it has failed in the warm-up."""
        if now >= self.begin:
            self.errors[type(error).__name__] += 1
            self.raise_maximum(now - start)

    def succeeded(self, now: int) -> None:
        """Note the time of a success, and record the gap since the previous one if it was long enough."""
        if now - self.last_success >= self._notable_gap_ns:
            self.record_gap(self.last_success, now)
        self.last_success = now

    def record_gap(self, first: int, last: int) -> None:
        """Record a stretch without a success as a gap, and its part after the warm-up as a stall, if long enough."""
        if last - first >= self.gap_ns:
            self.gaps.append((first, last))
        if self.load.rate is not None:
            first += int(1e9 / self.load.rate)  # until then, no request may have been due
        stall_ns = last - max(first, self.begin)
        if stall_ns >= STALL_NS:
            self.stall_ns = max(self.stall_ns, stall_ns)

    def progress(self, now: int) -> Progress:
        """Summarize the time since the last report. It samples the latencies: sorting all would stall the load."""
        count = len(self.latency) - self._reported_count
        recent = self.latency.samples[:0]
        if count:
            recent = self.latency.samples[-count:]
        sample = sorted(recent[:: max(1, len(recent) // _PROGRESS_SAMPLES)]) or [0]
        seconds = max(1, now - self._reported) / 1e9
        self._reported = now
        self._reported_count = len(self.latency)
        longest_ns = max(max(recent, default=0), self._unreported_wait_ns)
        self._unreported_wait_ns = 0
        return Progress(
            elapsed_s=(now - self.begin) / 1e9,
            operations=len(self.latency),
            throughput_per_s=count / seconds,
            p50_us=sample[len(sample) // 2] / 1000,
            p99_us=sample[int(len(sample) * 0.99)] / 1000,
            max_us=longest_ns / 1000,
            errors=self.errors.total(),
        )

    def progress_due(self, now: int) -> bool:
        return now - self._reported >= _PROGRESS_NS

    def result(self, kind: str, settings: dict[str, Any], now: int) -> Result:
        """Build the result of a run that has ended at `now`. Call it once: it records unsent requests and a gap."""
        operations = len(self.latency)
        unsent = self._count_unsent()
        self.record_gap(self.last_success, now)  # not over yet: this is a lower bound
        latency = self.latency.summary()
        seconds = max(1, now - self.begin) / 1e9
        return Result(
            kind=kind,
            mode="closed" if self.load.rate is None else "open",
            callers=self.load.callers,
            seconds=seconds,
            operations=operations,
            errors=self.errors.total(),
            latency=msgspec.structs.replace(latency, max=max(latency.max, self._longest_wait_ns / 1000)),
            settings=settings,
            service=self.service.summary() if self.service is not None else None,
            unsent=unsent,
            generator_cpu=(time.process_time() - self.processor_s) / seconds,
            errors_by_type=dict(self.errors),
            gaps=tuple(self.gaps),
            stall_s=self.stall_ns / 1e9,
            last_success_ns=self.last_success,
        )

    def slot_time(self, slot: int) -> int:
        """Return the time at which an open loop should send its request number `slot`."""
        assert self.load.rate is not None
        return self.started + int(slot * 1e9 / self.load.rate)

    def _count_unsent(self) -> int:
        """Count the requests that were due but never sent, and record their waits until the end as latencies."""
        if self.load.rate is None:
            return 0
        slot = self.next_slot
        unsent = 0
        while (due := self.slot_time(slot)) < self.end:
            if due >= self.begin:
                self.latency.add(self.end - due)
                self.latency.bound(1)
                unsent += 1
            slot += 1
        return unsent


async def _closed_caller(run: RunState, operation: Operation, on_answer: OnAnswer | None) -> None:
    """Send one request after the other until the run ends. The loop uses local names, for speed."""
    now = time.perf_counter_ns
    add = run.latency.add
    begin = run.begin
    succeeded = run.succeeded
    while (start := now()) < run.end:
        try:
            answer = await operation()
        except Error as error:
            run.failed(error, start, now())
            await asyncio.sleep(PAUSE_AFTER_ERROR_S)
            continue
        except asyncio.CancelledError:
            run.waited(start, now())
            raise
        done = now()
        succeeded(done)
        if start >= begin:
            add(done - start)
            if on_answer is not None:
                on_answer(answer)
        else:
            run.waited(start, done)


async def _open_caller(run: RunState, operation: Operation, on_answer: OnAnswer | None) -> None:
    """Take the next slot of the schedule, wait for its time and send its request, until the run ends."""
    now = time.perf_counter_ns
    service = run.service
    task = asyncio.current_task()
    assert service is not None
    while now() < run.end:
        due = run.slot_time(run.next_slot)
        if due >= run.end:
            return
        run.next_slot += 1
        wait = due - now()
        if wait > 0:
            run.sleeping.add(task)
            await asyncio.sleep(wait / 1e9)
            run.sleeping.discard(task)
        start = now()
        try:
            answer = await operation()
        except Error as error:
            run.failed(error, due, now())
            continue
        except asyncio.CancelledError:
            run.waited(due, now())
            raise
        done = now()
        run.succeeded(done)
        if due >= run.begin:
            run.latency.add(done - due)
            service.add(done - start)
            if on_answer is not None:
                on_answer(answer)
        else:
            run.waited(due, done)


async def _observe(run: RunState, on_progress: OnProgress | None) -> None:
    """Start the processor clock when the warm-up ends, bound the recorders, report progress; until cancelled."""
    await asyncio.sleep(max(0, run.begin - time.perf_counter_ns()) / 1e9)
    run.processor_s = time.process_time()
    while True:
        await asyncio.sleep(_TICK_S)
        run.latency.bound()
        if run.service is not None:
            run.service.bound()
        now = time.perf_counter_ns()
        if on_progress is not None and run.progress_due(now):
            on_progress(run.progress(now))


async def drive(
    kind: str,
    load: Load,
    operation: Operation,
    settings: dict[str, Any],
    on_progress: OnProgress | None = None,
    on_answer: OnAnswer | None = None,
) -> Result:
    """Run `operation` under `load` in the running event loop.

    Only `zcluster.Error` counts as a failed request; anything else is a bug of the workload: it ends the run and is
    raised. So is what `on_progress` raises.
    """
    run = RunState(load.check())
    caller = _closed_caller if load.rate is None else _open_caller
    observer = asyncio.create_task(_observe(run, on_progress))
    callers = [asyncio.create_task(caller(run, operation, on_answer)) for _ in range(load.callers)]
    work = asyncio.ensure_future(asyncio.wait(callers, return_when=asyncio.FIRST_EXCEPTION))
    observer.add_done_callback(lambda _: work.cancel())  # the observer ends only if `on_progress` raises
    try:
        limit = asyncio.timeout((run.end - run.started) / 1e9 + ANSWER_S)
        try:
            async with limit:
                ended, _ = await work
            for each in ended:
                each.result()
        except asyncio.CancelledError:
            await _drain(run, callers)
            if observer.done() and not observer.cancelled():
                await observer  # raises what it has raised
            raise
        except TimeoutError:
            if not limit.expired():
                raise
            unanswered = [each for each in callers if each.cancel()]
            run.errors["Timeout"] += len(unanswered)
            await asyncio.gather(*unanswered, return_exceptions=True)  # each notes how long it has waited
        return run.result(kind, settings, time.perf_counter_ns())
    finally:
        for task in (observer, *callers):
            task.cancel()
        await asyncio.gather(observer, *callers, return_exceptions=True)


async def _drain(run: RunState, callers: list[asyncio.Task[None]]) -> None:
    """Send no more requests, and wait for the answers to those that were sent."""
    run.end = 0
    busy = [caller for caller in callers if caller not in run.sleeping]
    if busy:
        await asyncio.wait(busy, timeout=DRAIN_S)


def run_blocking(
    kind: str,
    load: Load,
    operation: Callable[[], object],
    settings: dict[str, Any],
    on_progress: OnProgress | None,
    on_answer: OnAnswer | None = None,
) -> Result:
    """Run a closed loop with one caller in the calling thread, for operations of the blocking API."""
    run = RunState(load.check())
    now = time.perf_counter_ns
    processor_started = False
    while (start := now()) < run.end:
        if not processor_started and start >= run.begin:
            processor_started = True
            run.processor_s = time.process_time()
        try:
            answer = operation()
        except (Error, TimeoutError) as error:
            run.failed(error, start, now())
            time.sleep(PAUSE_AFTER_ERROR_S)
            continue
        done = now()
        run.succeeded(done)
        if start >= run.begin:
            run.latency.add(done - start)
            run.latency.bound(1)
            if on_answer is not None:
                on_answer(answer)
            if on_progress is not None and run.progress_due(done):
                on_progress(run.progress(done))
        else:
            run.waited(start, done)
    return run.result(kind, settings, now())


def _event_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop on `select`. `epoll` rounds waits up to milliseconds, which an open loop would measure."""
    return asyncio.SelectorEventLoop(selectors.SelectSelector())


def run_load(
    kind: str,
    load: Load,
    operation: Operation,
    settings: dict[str, Any],
    on_progress: OnProgress | None = None,
    on_answer: OnAnswer | None = None,
) -> Result:
    """Run `drive` in a new event loop."""
    with asyncio.Runner(loop_factory=_event_loop if load.rate is not None else None) as runner:
        return runner.run(drive(kind, load, operation, settings, on_progress, on_answer))

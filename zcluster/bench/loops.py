"""Closed and open loops: the requests of one run, sent from this process.

    closed    each of N callers sends its next request when the last was answered
    open      request i is sent at start + i / rate, or as soon after as the limit of requests under way allows

Timers fire late. So an open loop wakes up to 0.5 ms before a request is due, and polls until then. That takes at most a
tenth of a core.

A run is warm-up, then the measured window. A request belongs to the window if it was sent (open loop: was due)
within it; the run waits for the last of these, so one that hangs at the end is measured and not dropped (or counted as
failed, if it hangs for ANSWER_S). With `Load.requests`, the window has that many requests and no others (`start_run`).

Throughput counts the requests that have *ended* in the window, whenever they were sent (`RunState._throughput`).

The percentiles are those of the window's successful requests. So that no stall is hidden, the maximum also covers every
other request that was under way in the window: begun in the warm-up, failed, or never answered. A failure counts if it
happens after the warm-up.

Does not live here: what is asked for (`workload`).
"""

import asyncio
import selectors
import signal
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any, Final, Protocol

import msgspec

from zcluster.base.text.formatting import plural
from zcluster.bench.recorder import Recorder, Summary
from zcluster.bench.series import Series, Slice, rate_of
from zcluster.errors import Error, InvalidInput

CALLERS_MAX: Final = 100_000
PROCESSES_MAX: Final = 256
REQUESTS_MAX: Final = 1_000_000_000
UNDER_WAY_MAX: Final = 4096
UNDER_WAY_BYTES_MAX: Final = 32 << 20
PAUSE_AFTER_ERROR_S: Final = 0.01
ANSWER_S: Final = 30.0
"""A request that has no response this long after the run has failed; tasks have no time limit of their own."""
DRAIN_S: Final = 5.0
"""An interrupted run waits this long for requests in flight, so that none is applied after the clean-up."""
STALL_NS: Final = 500_000_000
"""This much of the window without a success, while requests are due, is a stall."""
_NEVER_NS: Final = 1 << 62
_TICK_S: Final = 0.05
_GRACE_NS: Final = 50_000_000
"""A request that is less late than this is still sent after the end of an open loop."""
_EARLY_NS: Final = 500_000
_EARLY_SHARE: Final = 0.1
"""Timers fire late, so an open loop wakes up to _EARLY_NS early and polls, for at most this share of its time."""
_IMMEDIATE_NS: Final = 50_000
_BURST: Final = 256
"""A coroutine that has not had to wait lets the event loop run after this many requests."""
_UNSENT_SAMPLES: Final = 10_000
_PROGRESS_NS: Final = 1_000_000_000
_PROGRESS_SAMPLES: Final = 1000

Operation = Callable[[], Awaitable[object]]


class Progress(msgspec.Struct, frozen=True):
    """A progress report for about the last second. Its percentiles come from a sample of the requests.

    Before the load begins, it has only the text `preparing`.
    """

    elapsed_s: float = 0.0
    operations: int = 0
    throughput_per_s: float = 0.0
    p50_us: float = 0.0
    p99_us: float = 0.0
    max_us: float = 0.0
    errors: int = 0
    preparing: str = ""


class Result(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run.

    Attributes:
        latency: The time that a user waits. In an open loop it counts from the intended send time.
        service: The time from the actual send. Only an open loop has it.
        unsent: The requests of an open loop that were due but never sent, because the system did not keep up. They
            count in `latency` with the time that they had waited at the end.
        generator_cpu: The share of a core that the processes generating the load used.
        per_s: The throughput, or the median of several runs. 0 stands for `operations / seconds`.
        held_at: The limit of requests under way, if that has held back an open loop; otherwise 0.
        parts: The latencies of "read" and "write", if the load has reads.
        rates: Further figures per second, by their names in JSON.
        histogram: That of `latency`; see `Recorder.histogram`.
        stall_s: The length of the longest stall (see STALL_NS), or 0.
        tasks_by_worker: How many of the operations each worker ran, if they are tasks.
        direct_tasks: How many of them went direct to a lent worker; None unless they are tasks.
        first_error: The type and message of the first exception of a user's function, or "".
        checkpoints: Those of all nodes during the run, or None if they were not counted.
        restart_ms: The time of the cluster's restart after the run, or 0 if it had none.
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
    first_error: str = ""
    per_s: float = 0.0
    stall_s: float = 0.0
    tasks_by_worker: dict[str, int] = {}
    direct_tasks: int | None = None
    held_at: int = 0
    parts: dict[str, Summary] = {}
    rates: dict[str, float] = {}
    histogram: dict[int, int] = {}
    slices: tuple[Slice, ...] = ()
    checkpoints: int | None = None
    restart_ms: float = 0.0

    @property
    def throughput_per_s(self) -> float:
        if self.per_s:
            return self.per_s
        if self.seconds <= 0:
            return 0.0
        return self.operations / self.seconds


OnProgress = Callable[[Progress], None]


class Answers(Protocol):
    """Receives the return value of each request that counts in `Result.operations`, and completes the result."""

    def count(self, answer: Any, latency_ns: int, /) -> None: ...

    def added_to(self, result: Result) -> Result: ...


class Interrupted(KeyboardInterrupt):
    """Ctrl-C during a run that has a `result` so far."""

    def __init__(self, result: Result) -> None:
        super().__init__()
        self.result = result


def interrupt(number: int, frame: FrameType | None) -> None:
    """Handle a signal as Ctrl-C, also if SIGINT is ignored. An event loop is interrupted between two of its steps."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        raise KeyboardInterrupt from None
    loop.call_soon_threadsafe(signal.default_int_handler, number, None)


def result_so_far(error: BaseException | None) -> Result | None:
    """Return the result of an `Interrupted`, also if a second Ctrl-C has hit the clean-up."""
    while error is not None and not isinstance(error, Interrupted):
        error = error.__context__
    return None if error is None else error.result


@contextmanager
def keeping_result(so_far: Callable[[], Result | None]) -> Iterator[None]:
    """Turn Ctrl-C into `Interrupted`, if any request has been measured."""
    try:
        yield
    except KeyboardInterrupt:
        result = so_far()
        if result is None or not result.operations:
            raise
        raise Interrupted(result) from None


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """The intensity and duration of a load.

    `rate` (requests per second) makes the loop open. With `in_processes`, `run_kv` gives each caller a process and a
    blocking client. An open loop has at most `callers` requests under way, or `under_way_max` if that is more.
    The last answers may take `backlog_s` longer than ANSWER_S.
    `percentiles` are those that the latency has beside the usual ones, such as the `percentile` of an `Objective`.
    `requests` replaces `duration_s`: after the warm-up, all callers together send exactly that many.

    These rules hold for `requests`:

    * The measurement begins when the warm-up's last request has been answered, or has hung for 30 s. Storing the keys,
      starting the runners, the first request of each process, and the load during a failover do not count either.
    * Throughput is the successes divided by the time from the first request to the last answer. With `rate`, that time
      is at least `requests / rate`, and all requests are sent, late if need be.
    * Processes get equal shares of the requests.
    * A run gives up when no request has succeeded for 30 s, and warns if some were never sent. With `rate`, that wait
      begins no earlier than when the last request was due.
    """

    callers: int = 16
    rate: float | None = None
    duration_s: float = 10.0
    warmup_s: float = 1.0
    in_processes: bool = False
    under_way_max: int = 0
    backlog_s: float = 0.0
    requests: int | None = None
    percentiles: tuple[str, ...] = ()

    @property
    def length_text(self) -> str:
        return f"{self.duration_s:g}s" if self.requests is None else plural(self.requests, "request")

    def limited_to(self, under_way_max: int) -> Load:
        return msgspec.structs.replace(self, under_way_max=min(self.under_way_max, max(1, under_way_max)))

    def check(self) -> Load:
        if self.requests is not None and not (isinstance(self.requests, int) and 1 <= self.requests <= REQUESTS_MAX):
            raise InvalidInput(f"requests must be a whole number from 1 to {REQUESTS_MAX:,}, not {self.requests!r}")
        if self.in_processes and not 1 <= self.callers <= PROCESSES_MAX:
            raise InvalidInput(f"processes must be from 1 to {PROCESSES_MAX}, not {self.callers}")
        if self.in_processes and self.rate is not None:
            raise InvalidInput("processes run a closed loop, which has no rate; use --rate with --callers")
        if not 1 <= self.callers <= CALLERS_MAX:
            raise InvalidInput(f"callers must be from 1 to {CALLERS_MAX}, not {self.callers}")
        if self.requests and self.rate is None and self.requests < self.callers:
            raise InvalidInput(f"{self.callers} callers need at least as many requests, not {self.requests}")
        if self.rate is not None and not 1e-6 <= self.rate <= 10_000_000:
            raise InvalidInput(f"rate must be above 0 and at most 10,000,000 requests per second, not {self.rate}")
        if not 0 < self.duration_s <= 86_400 or not 0 <= self.warmup_s <= 86_400:
            raise InvalidInput("duration must be above 0 and warm-up not below 0, both at most a day")
        return self


class RunState:
    """The state that all callers of one run share; one event loop, so no locks."""

    def __init__(self, load: Load, answers: Answers | None = None) -> None:
        self.load = load
        self.answers = answers
        self.started = time.perf_counter_ns()
        self.begin = self.started + int(load.warmup_s * 1e9)
        self.end = self.begin + int(load.duration_s * 1e9)
        self.next_slot = 0
        self.grace_ns = _NEVER_NS if load.requests else _GRACE_NS
        self.requests_left = load.requests or 0  # of a closed loop
        if load.requests and load.rate is not None:
            self.end = self.slot_time(load.requests)
        self.series = Series(self.begin, self.end)
        if load.requests and load.rate is None:
            self.end = _NEVER_NS  # until `count_sent` has seen the last one
        self.latency = Recorder()
        self.service = Recorder() if load.rate is not None else None
        self.errors: Counter[str] = Counter()
        self.last_success = self.started
        self.stall_ns = 0
        self.held_at = 0
        self.under_way: set[asyncio.Task[None]] = set()  # the callers, each with one request
        self.processor_s = time.process_time()
        self._reported = self.begin
        self._reported_count = 0
        self._reported_successes = 0
        self._longest_wait_ns = 0  # of the requests that `latency` does not have
        self._unreported_wait_ns = 0

    def count_sent(self, start: int) -> None:
        """Count a request of a closed loop toward `Load.requests`. The last one ends the window."""
        self.requests_left -= 1
        if not self.requests_left:
            self.end = start

    def deadline(self) -> float:
        """Return when the run gives up. One with a number of requests goes on for as long as they succeed."""
        since = self.end
        if self.load.requests:
            since = max(self.last_success, self.begin if self.load.rate is None else self.end)
        return since + (ANSWER_S + self.load.backlog_s) * 1e9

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
            self.series.failed(start, now)
            self.raise_maximum(now - start)

    def succeeded(self, start: int, now: int) -> None:
        """Note the time of a success, and record the gap since the previous one if it was long enough."""
        if now - self.last_success >= STALL_NS:
            self.record_gap(self.last_success, now)
        self.last_success = now
        self.series.succeeded(start, now)

    def record_gap(self, first: int, last: int) -> None:
        """Record a stretch without a success as a stall, if its part after the warm-up is long enough."""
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
        successes = self.series.successes() - self._reported_successes
        self._reported_successes += successes
        longest_ns = max(max(recent, default=0), self._unreported_wait_ns)
        self._unreported_wait_ns = 0
        return Progress(
            elapsed_s=(now - self.begin) / 1e9,
            operations=len(self.latency),
            throughput_per_s=successes / seconds,
            p50_us=sample[len(sample) // 2] / 1000,
            p99_us=sample[int(len(sample) * 0.99)] / 1000,
            max_us=longest_ns / 1000,
            errors=self.errors.total(),
        )

    def progress_due(self, now: int) -> bool:
        return now - self._reported >= _PROGRESS_NS

    def result(self, kind: str, settings: dict[str, Any], now: int) -> Result:
        """Build the result of a run that has ended at `now`. Call it once: it records unsent requests and a gap."""
        processor_s = time.process_time() - self.processor_s
        self.end = min(self.end, now)  # the later requests of an interrupted run were never due
        operations = len(self.latency)
        unsent = self._count_unsent(now)
        self.record_gap(self.last_success, now)  # not over yet: this is a lower bound
        latency = self.latency.summary(self.load.percentiles)
        seconds = max(1, now - self.begin) / 1e9
        result = Result(
            kind=kind,
            mode="closed" if self.load.rate is None else "open",
            callers=self.load.callers,
            seconds=seconds,
            operations=operations,
            errors=self.errors.total(),
            latency=msgspec.structs.replace(latency, max=max(latency.max, self._longest_wait_ns / 1000)),
            settings=settings,
            service=self.service.summary(self.load.percentiles) if self.service is not None else None,
            unsent=unsent,
            generator_cpu=processor_s / seconds,
            errors_by_type=dict(self.errors),
            stall_s=self.stall_ns / 1e9,
            held_at=self.held_at,
            histogram=self.latency.histogram(),
            slices=self.series.until(now),
        )
        if operations:
            result = msgspec.structs.replace(result, per_s=self._throughput(result))
        return result if self.answers is None else self.answers.added_to(result)

    def _throughput(self, result: Result) -> float:
        """Return the rate at which requests have succeeded in the window.

        That misses work which was half done at its end, such as one long task on each worker. So the rate up to the
        last answer is a lower bound. An open loop gets no more than it has offered, and no more than its rate, although
        a short window can hold one request more than that.
        """
        if self.load.requests:
            return result.operations / result.seconds
        in_window = rate_of([each for each in result.slices if each.end_ns <= self.end])
        if self.load.rate is None:
            return max(in_window, result.operations / result.seconds)
        offered = (result.operations + result.unsent) * 1e9 / max(1, self.end - self.begin)
        return min(max(in_window, rate_of(result.slices)), offered, self.load.rate)

    def slot_time(self, slot: int) -> int:
        """Return the time at which an open loop should send its request number `slot`."""
        assert self.load.rate is not None
        return self.started + int(slot * 1e9 / self.load.rate)

    def first_slot_from(self, moment: int) -> int:
        """Return the number of the first request that is not yet sent, and is due at `moment` or later."""
        return bisect_left(range(_NEVER_NS), moment, lo=self.next_slot, key=self.slot_time)

    def _count_unsent(self, now: int) -> int:
        """Count the requests that were due but never sent, and record their waits until now as latencies."""
        if self.load.rate is None:
            return 0
        slots = range(self.first_slot_from(self.begin), self.first_slot_from(self.end))
        stride = len(slots) // _UNSENT_SAMPLES + 1
        for slot in slots[::stride]:
            self.latency.add_many(max(0, now - self.slot_time(slot)), min(stride, slots.stop - slot))
        return len(slots)


def start_run(load: Load, answers: Answers | None, send: Callable[[RunState], object]) -> RunState:
    """Start a run. Before a number of requests, `send` does the warm-up as a run of its own, up to its last answer."""
    if load.check().requests and load.warmup_s:
        send(RunState(msgspec.structs.replace(load, requests=None, duration_s=load.warmup_s, warmup_s=0)))
        load = msgspec.structs.replace(load, warmup_s=0)
    return RunState(load, answers)


async def _closed_caller(run: RunState, operation: Operation) -> None:
    """Send one request after the other until the run ends. The loop uses local names, for speed."""
    now = time.perf_counter_ns
    add = run.latency.add
    begin = run.begin
    succeeded = run.succeeded
    answers = run.answers
    immediate = 0
    while (start := now()) < run.end:
        if run.requests_left:
            run.count_sent(start)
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
        succeeded(start, done)
        if start >= begin:
            add(done - start)
            if answers is not None:
                answers.count(answer, done - start)
        else:
            run.waited(start, done)
        if done - start < _IMMEDIATE_NS:  # such as a cached read
            immediate += 1
            if immediate % _BURST == 0:
                await asyncio.sleep(0)


async def _open_loop(run: RunState, operation: Operation) -> None:
    try:
        async with asyncio.TaskGroup() as requests:
            await _send_on_schedule(run, operation, requests)
    except ExceptionGroup as group:
        raise group.exceptions[0] from None


async def _send_on_schedule(run: RunState, operation: Operation, requests: asyncio.TaskGroup) -> None:
    now = time.perf_counter_ns
    limit = max(run.load.callers, run.load.under_way_max)
    early_ns = min(_EARLY_NS, int(_EARLY_SHARE * (run.slot_time(1) - run.started)))
    room = asyncio.Event()

    def ended(request: asyncio.Task[None]) -> None:
        run.under_way.remove(request)
        room.set()

    while (due := run.slot_time(run.next_slot)) < run.end and (moment := now()) < max(run.end, due + run.grace_ns):
        if moment < due - early_ns:
            await asyncio.sleep((due - early_ns - moment) / 1e9)
        elif due < run.begin <= moment:  # the warm-up's backlog could take up the whole run
            run.next_slot = run.first_slot_from(run.begin)
        elif len(run.under_way) >= limit:
            room.clear()
            await room.wait()
            if now() >= max(due, run.begin):
                run.held_at = limit
        else:
            request = requests.create_task(_open_caller(run, operation, due))
            run.under_way.add(request)
            request.add_done_callback(ended)
            run.next_slot += 1
            if run.next_slot % _BURST == 0:
                await asyncio.sleep(0)
    await asyncio.sleep((run.end - now()) / 1e9)


async def _open_caller(run: RunState, operation: Operation, due: int) -> None:
    """Send a request when it is `due`, and then any that is overdue, which saves the cost of a new task."""
    now = time.perf_counter_ns
    assert run.service is not None
    while now() < due:  # see _EARLY_NS
        await asyncio.sleep(0)
    while True:
        start = now()
        try:
            answer = await operation()
        except Error as error:
            run.failed(error, due, now())
            return
        except asyncio.CancelledError:
            run.waited(due, now())
            raise
        done = now()
        run.succeeded(due, done)
        if due >= run.begin:
            run.latency.add(done - due)
            run.service.add(done - start)
            if run.answers is not None:
                run.answers.count(answer, done - due)
        else:
            run.waited(due, done)
        due = run.slot_time(run.next_slot)
        if not due <= done < run.end or due < run.begin <= done or done - start < _IMMEDIATE_NS:
            return
        run.next_slot += 1


async def _observe(run: RunState, on_progress: OnProgress | None) -> None:
    """Start the processor clock when the warm-up ends, bound the recorders, report progress; until cancelled."""
    await asyncio.sleep(max(0, run.begin - time.perf_counter_ns()) / 1e9)
    run.processor_s = time.process_time()
    while True:
        await asyncio.sleep(_TICK_S)
        run.latency.bound(len(run.latency))
        if run.service is not None:
            run.service.bound(len(run.service))
        now = time.perf_counter_ns()
        if on_progress is not None and run.progress_due(now):
            on_progress(run.progress(now))


async def drive(
    kind: str,
    load: Load,
    operation: Operation,
    settings: dict[str, Any],
    on_progress: OnProgress | None = None,
) -> Result:
    """Run `operation` under `load`, which has a duration, in the running event loop.

    Only `zcluster.Error` counts as a failed request; anything else is a bug of the workload: it ends the run and is
    raised. So is what `on_progress` raises.
    """
    run = RunState(load.check())
    await _send_all(run, operation, on_progress)
    return run.result(kind, settings, time.perf_counter_ns())


async def _send_all(run: RunState, operation: Operation, on_progress: OnProgress | None) -> None:
    observer = asyncio.create_task(_observe(run, on_progress))
    if run.load.rate is None:
        callers = [asyncio.create_task(_closed_caller(run, operation)) for _ in range(run.load.callers)]
        run.under_way.update(callers)
    else:
        callers = [asyncio.create_task(_open_loop(run, operation))]
    work = asyncio.ensure_future(asyncio.wait(callers, return_when=asyncio.FIRST_EXCEPTION))
    observer.add_done_callback(lambda _: work.cancel())  # the observer ends only if `on_progress` raises
    try:
        while not work.done() and (left_ns := run.deadline() - time.perf_counter_ns()) >= 1:
            await asyncio.wait([work], timeout=left_ns / 1e9)
        if work.done():
            ended, _ = work.result()
            for each in ended:
                each.result()
        else:
            run.errors["Timeout"] += sum(not each.done() for each in run.under_way)
    except asyncio.CancelledError:
        await _drain(run)
        if observer.done() and not observer.cancelled():
            await observer  # raises what it has raised
        raise
    finally:
        for task in (observer, work, *callers):
            task.cancel()
        await asyncio.gather(observer, work, *callers, return_exceptions=True)  # each notes how long it has waited


async def _drain(run: RunState) -> None:
    """Send no more requests, and wait for the answers to those that were sent."""
    run.end = min(run.end, time.perf_counter_ns())
    run.grace_ns = _GRACE_NS
    deadline = time.perf_counter_ns() + DRAIN_S * 1e9
    while not all(each.done() for each in run.under_way) and (left_ns := deadline - time.perf_counter_ns()) > 0:
        await asyncio.wait(run.under_way, timeout=left_ns / 1e9)


def run_blocking(
    kind: str,
    load: Load,
    operation: Callable[[], object],
    settings: dict[str, Any],
    on_progress: OnProgress | None,
    answers: Answers | None = None,
) -> Result:
    """Run a closed loop with one caller in the calling thread, for operations of the blocking API."""
    run = start_run(load, answers, lambda warmup: _call_all(warmup, operation, None))
    with keeping_result(lambda: run.result(kind, settings, time.perf_counter_ns())):
        _call_all(run, operation, on_progress)
    return run.result(kind, settings, time.perf_counter_ns())


def _call_all(run: RunState, operation: Callable[[], object], on_progress: OnProgress | None) -> None:
    now = time.perf_counter_ns
    processor_started = False
    while (start := now()) < run.end and start < run.deadline():
        if run.requests_left:
            run.count_sent(start)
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
        run.succeeded(start, done)
        if start >= run.begin:
            run.latency.add(done - start)
            run.latency.bound(1)
            if run.answers is not None:
                run.answers.count(answer, done - start)
            if on_progress is not None and run.progress_due(done):
                on_progress(run.progress(done))
        else:
            run.waited(start, done)


def _event_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop on `select`. `epoll` rounds waits up to milliseconds, which an open loop would measure."""
    return asyncio.SelectorEventLoop(selectors.SelectSelector())


def run_load(
    kind: str,
    load: Load,
    operation: Operation,
    settings: dict[str, Any],
    on_progress: OnProgress | None = None,
    answers: Answers | None = None,
) -> Result:
    """Do what `drive` does, in a new event loop. Ctrl-C raises `Interrupted`."""

    def send(run: RunState, on_progress: OnProgress | None = None) -> None:
        sending = runner.get_loop().create_task(_send_all(run, operation, on_progress))
        try:
            runner.run(sending)
        except KeyboardInterrupt:
            if sending.cancel():  # the runner cancels it only for SIGINT
                with suppress(asyncio.CancelledError):
                    runner.run(sending)
            raise

    with asyncio.Runner(loop_factory=_event_loop if load.rate is not None else None) as runner:
        run = start_run(load, answers, send)
        with keeping_result(lambda: run.result(kind, settings, time.perf_counter_ns())):
            send(run, on_progress)
        return run.result(kind, settings, time.perf_counter_ns())

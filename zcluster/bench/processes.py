"""A closed loop of many processes with one blocking caller each, as in a web server.

    this process --starts--> a launcher, which imports the client once --forks--> the callers

Each caller has a pipe to this process. It reports that it is ready, gets the common start time, and then sends its
latencies once a second. It ends when it finds the pipe closed, so none outlives a run that was killed. The callers
have a session of their own: Ctrl-C reaches only this process, which lets their last requests finish.
"""

import gc
import importlib
import math
import os
import pickle
import signal
import subprocess
import sys
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import pairwise
from multiprocessing.connection import Connection, Pipe
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.bench.loops import (
    ANSWER_S,
    DRAIN_S,
    PAUSE_AFTER_ERROR_S,
    STALL_NS,
    Answers,
    Load,
    OnProgress,
    Result,
    RunState,
    keeping_result,
    start_run,
)
from zcluster.bench.series import Series
from zcluster.errors import Error

CLIENT_MODULES: Final = ("zcluster.api", "zcluster.client.kv.blocking", "zcluster.client.kv.cluster")
"""The `modules` of a caller that uses zcluster's store."""
_INTERVAL_NS: Final = 1_000_000_000

Call = Callable[[], object]


class Caller(NamedTuple):
    """What each process does.

    Attributes:
        connect: takes the number of the process, from 0, and provides the call to repeat. It must be picklable.
        modules: those that `connect` needs. They are imported once for all processes.
    """

    connect: Callable[[int], AbstractContextManager[Call]]
    modules: Sequence[str] = ()


class _Schedule(NamedTuple):
    """Times of `perf_counter_ns`, which all processes share. The warm-up lasts from `started` to `begin`."""

    started: int
    begin: int
    end: int
    sends_answers: bool
    load: Load

    def share(self, number: int) -> float:
        """Return how many requests a caller may send after the warm-up."""
        return len(range(number, self.load.requests, self.load.callers)) if self.load.requests else math.inf

    def interval_ends(self) -> Iterator[int]:
        for first, last in ((self.started, self.begin), (self.begin, self.end)):
            yield from range(first + _INTERVAL_NS, last, _INTERVAL_NS)
            yield last


class Gap(NamedTuple):
    """A stretch of time without a success."""

    first_ns: int
    last_ns: int


class _Interval(NamedTuple):
    """The requests that one caller has begun in one interval, apart from those that have ended in the warm-up.

    Attributes:
        longest_wait_ns: of the requests that have failed, or have begun in the warm-up.
        gaps: those of at least STALL_NS that a success has ended.
        requests_left: of the caller's share. At 0, this is its last interval.
    """

    latencies_ns: array[int]
    errors: Counter[str]
    longest_wait_ns: int
    gaps: list[Gap]
    last_success_ns: int
    processor_s: float
    finished_ns: int
    series: Series
    answers: list[object]
    requests_left: float


class _Failure(NamedTuple):
    reason: str


def run_processes(
    kind: str,
    load: Load,
    caller: Caller,
    settings: dict[str, Any],
    on_progress: OnProgress | None = None,
    answers: Answers | None = None,
) -> Result:
    """Run `caller` in `load.callers` processes. The warm-up begins when all of them have connected.

    Raises:
        Error: A process died, hung or raised anything but a failed request. The others alone would be another load.
    """
    with _launched(caller, load.check().callers) as pipes:
        for pipe in pipes:
            _receive(pipe)
        totals = _Totals(start_run(load, answers, lambda warmup: _Totals(warmup).collect(pipes, None)))
        with keeping_result(lambda: totals.result(kind, settings)):
            totals.collect(pipes, on_progress)
    return totals.result(kind, settings)


class OneCall:
    """The single call of another process. `calling_once` provides it."""

    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    def begin(self) -> None:
        with suppress(ConnectionError):  # `result` reports it
            self._pipe.send(None)

    def result(self, takes_s: float) -> Any:
        """Wait for the return value of a call that takes at most `takes_s`."""
        return _receive(self._pipe, takes_s + ANSWER_S)


@contextmanager
def calling_once(caller: Caller) -> Iterator[OneCall]:
    """Let one process connect, and provide its call, which has not begun yet."""
    with _launched(caller, 1, drain_s=0) as (pipe,):
        _receive(pipe)
        yield OneCall(pipe)


class _Totals:
    """Enters the reports of all callers into a run."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._processor_s = 0.0
        self._gaps: list[Gap] = []
        self._latest: dict[Connection, _Interval] = {}

    def collect(self, pipes: list[Connection], on_progress: OnProgress | None) -> None:
        """Start the callers, and add their reports until the run ends."""
        run = self._run
        schedule = _Schedule(run.started, run.begin, run.end, run.answers is not None, run.load)
        for pipe in pipes:
            with suppress(ConnectionError):  # `_receive` reports it
                pipe.send(schedule)
        for interval_end in schedule.interval_ends():
            intervals = {pipe: _receive(pipe) for pipe in pipes}
            self.add(intervals, interval_end)
            pipes = [pipe for pipe in pipes if intervals[pipe].requests_left]
            if not pipes or interval_end > run.deadline():
                break
            if on_progress is not None and interval_end > run.begin:
                on_progress(run.progress(interval_end))
            run.latency.bound(len(run.latency))

    def add(self, intervals: dict[Connection, _Interval], interval_end: int) -> None:
        run = self._run
        self._latest |= intervals
        for interval in intervals.values():
            run.latency.samples.extend(interval.latencies_ns)
            run.errors.update(interval.errors)
            run.series.include(interval.series)
            run.raise_maximum(interval.longest_wait_ns)
            run.last_success = max(run.last_success, interval.last_success_ns)
            self._gaps += interval.gaps
            if interval_end > run.begin:
                self._processor_s += interval.processor_s
            if run.answers is not None:
                for answer, latency_ns in zip(interval.answers, interval.latencies_ns, strict=True):
                    run.answers.count(answer, latency_ns)

    def result(self, kind: str, settings: dict[str, Any]) -> Result:
        run = self._run
        finished_ns = max((interval.finished_ns for interval in self._latest.values()), default=run.begin)
        open_gaps = [Gap(interval.last_success_ns, finished_ns) for interval in self._latest.values()]
        for gap in common_gaps(self._gaps + open_gaps, run.load.callers):
            run.record_gap(*gap)
        result = run.result(kind, settings, finished_ns)
        return msgspec.structs.replace(result, generator_cpu=self._processor_s / result.seconds)


def common_gaps(gaps: Sequence[Gap], callers: int) -> Iterator[Gap]:
    """Yield the stretches in which none of the callers had a success, given the gaps of all of them.

    >>> list(common_gaps([Gap(0, 5), Gap(5, 9), Gap(3, 7)], callers=2))
    [Gap(first_ns=3, last_ns=5), Gap(first_ns=5, last_ns=7)]
    """
    changes = sorted([(gap.first_ns, 1) for gap in gaps] + [(gap.last_ns, -1) for gap in gaps])
    waiting = 0
    for (time_ns, change), (next_ns, _) in pairwise(changes):
        waiting += change
        if waiting == callers:
            yield Gap(time_ns, next_ns)


def _receive(pipe: Connection, timeout_s: float | None = None) -> Any:
    """Return a caller's next message, or raise `Error` if the caller has failed."""
    timeout_s = timeout_s or ANSWER_S
    try:
        message = pipe.recv() if pipe.poll(timeout_s) else _Failure(f"did not answer for {timeout_s:g} s")
    except EOFError, OSError:
        message = _Failure("died")
    if isinstance(message, _Failure):
        raise Error(
            f"a calling process {message.reason}, so this run has no result; "
            "measure again, with fewer processes if the machine is short of memory"
        )
    return message


@contextmanager
def _launched(caller: Caller, count: int, drain_s: float = DRAIN_S) -> Iterator[list[Connection]]:
    """Start the callers and provide a pipe to each. They end at most `drain_s` after the block."""
    pipes = []
    descriptors = []
    with ExitStack() as their_ends:
        for _ in range(count):
            ours, theirs = Pipe()
            pipes.append(ours)
            descriptors.append(their_ends.enter_context(theirs).fileno())
        program = f"from {__name__} import _launch; _launch()"
        launcher = subprocess.Popen(
            [sys.executable, "-P", "-c", program, pickle.dumps(caller).hex(), *map(str, descriptors)],
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            pass_fds=descriptors,
            start_new_session=True,
        )
    try:
        yield pipes
    finally:
        try:
            for pipe in pipes:
                pipe.close()
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(drain_s)
        finally:
            if launcher.returncode != 0:
                with suppress(ProcessLookupError):
                    os.killpg(launcher.pid, signal.SIGKILL)
                launcher.wait()


def _launch() -> None:
    """Be the launcher: fork a caller for each pipe on the command line, and wait for all of them."""
    caller: Caller = pickle.loads(bytes.fromhex(sys.argv[1]))
    pipes = [Connection(int(descriptor)) for descriptor in sys.argv[2:]]
    for module in caller.modules:
        importlib.import_module(module)
    gc.freeze()  # or each caller would copy the shared pages at its first collection
    children = []
    for number, pipe in enumerate(pipes):
        with pipe, _reporting_failure(pipe):
            pid = os.fork()
            if pid == 0:
                try:
                    for other in pipes[number + 1 :]:
                        other.close()
                    _run_caller(caller, number, pipe)
                finally:
                    os._exit(0)
            children.append(pid)
    for pid in children:
        os.waitpid(pid, 0)


@contextmanager
def _reporting_failure(pipe: Connection) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        with suppress(ConnectionError):  # the run is over
            pipe.send(_Failure(f"failed ({type(error).__name__}: {error})"))


def _run_caller(caller: Caller, number: int, pipe: Connection) -> None:
    with _reporting_failure(pipe), caller.connect(number) as call:
        pipe.send("ready")
        while True:  # exiting after a run would take the processor from the last requests of the others
            try:
                schedule: _Schedule | None = pipe.recv()
            except EOFError:
                return
            if schedule is None:  # see `calling_once`
                pipe.send(call())
                continue
            last_success_ns = schedule.started
            requests_left = schedule.share(number)
            for interval_end in schedule.interval_ends():
                interval = _call_until(call, interval_end, schedule, last_success_ns, requests_left)
                last_success_ns = interval.last_success_ns
                requests_left = interval.requests_left
                pipe.send(interval)
                if not requests_left:
                    break


def _call_until(call: Call, end_ns: int, schedule: _Schedule, last_success_ns: int, requests_left: float) -> _Interval:
    """Repeat the call until `end_ns`, or until no request is left."""
    begin_ns = schedule.begin
    series = Series(begin_ns, begin_ns + int(schedule.load.duration_s * 1e9))
    answers = []
    now = time.perf_counter_ns
    latencies_ns = array("q")
    errors: Counter[str] = Counter()
    longest_wait_ns = 0
    gaps = []
    processor_before_s = time.process_time()
    while (start := now()) < end_ns and requests_left:
        requests_left -= 1
        try:
            answer = call()
        except Error as error:
            if (done := now()) >= begin_ns:
                errors[type(error).__name__] += 1
                series.failed(start, done)
                longest_wait_ns = max(longest_wait_ns, done - start)
            time.sleep(PAUSE_AFTER_ERROR_S)
            continue
        done = now()
        if done - last_success_ns >= STALL_NS:
            gaps.append(Gap(last_success_ns, done))
        last_success_ns = done
        series.succeeded(start, done)
        if start >= begin_ns:
            latencies_ns.append(done - start)
            if schedule.sends_answers:
                answers.append(answer)
        elif done >= begin_ns:
            longest_wait_ns = max(longest_wait_ns, done - start)
    processor_s = time.process_time() - processor_before_s
    return _Interval(
        latencies_ns, errors, longest_wait_ns, gaps, last_success_ns, processor_s, now(), series, answers, requests_left
    )

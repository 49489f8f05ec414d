"""The counts and times of a service's calls, by method.

    submit ---- waiting: in the caller, then in a replica ----> begun ---- running ----> answered

Each call is counted once, in the `Tally` of the process that ends it. That is its replica, or else its caller. The
keeper adds the tallies up, and its `History` finds the recent part.

The figures that `zcluster apps` and the metrics show:
  * *wait* lasts from the submit, or from the end of the futures among the arguments, to the method's start.
  * *run* lasts from that start to the answer, or to a generator's end.
  * *p50* and *p99* are of the whole time, as a bucket's upper bound. So 1.2 s shows as "≤2.5s". A time over 10 s shows
    as ">10s", and is 60 in JSON.
  * *recent* is the minute up to the last call. Counts and histograms begin with the job runner.
  * *unserved* calls never began, or a replica's death cut them off. All but cancelled ones are also errors. Busy adds
    no time. A caller reports them within a second. They are missed if it exits first, or if the store or the job runner
    is down.
"""

import time
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.base.histogram import Histogram
from zcluster.base.text.formatting import shorten
from zcluster.base.types import MS
from zcluster.services.records import LATENCY_MS, CallCounts, LastError, MethodCounts, MethodFigures

UNKNOWN_METHOD: Final = "(unknown)"
"""Stands for all names that the service lacks, because callers can invent any number of them."""
WINDOW_S: Final = 60.0
WINDOW_STEP_S: Final = 5.0
ERROR_CHARACTERS_MAX: Final = 300
TRACEBACK_CHARACTERS_MAX: Final = 2_000
TRACEBACKS_MAX: Final = 10
"""The figures are stored twice a second, so only the methods that have failed last keep their tracebacks there."""


class Tally:
    """Counts the calls of one method. Its owner provides the locking."""

    def __init__(self) -> None:
        self._refused = 0
        self._unserved = 0
        self._errors = 0
        self._last_error: LastError | None = None
        self._latency = Histogram(LATENCY_MS)
        self._wait = Histogram(LATENCY_MS)
        self._run = Histogram(LATENCY_MS)

    def add_call(self, submitted_at_ns: int, begun_at_ns: int, ended_at_ns: int) -> None:
        """Count a call that has ended. `begun_at_ns` is 0 if it has only waited."""
        self._latency.add(ended_at_ns - submitted_at_ns)
        if begun_at_ns:
            self._wait.add(begun_at_ns - submitted_at_ns)
            self._run.add(ended_at_ns - begun_at_ns)
        else:
            self._wait.add(ended_at_ns - submitted_at_ns)
            self._unserved += 1

    def add_cut_off(self, submitted_at_ns: int, sent_at_ns: int, ended_at_ns: int) -> None:
        """Count a call whose replica has died. Its start is not known, so all its time there counts as running."""
        self.add_call(submitted_at_ns, sent_at_ns, ended_at_ns)
        self._unserved += 1

    def add_refused(self) -> None:
        self._refused += 1
        self._unserved += 1

    def add_error(self, text: str, traceback: str = "") -> None:
        """Note that one of the counted calls has failed."""
        self._errors += 1
        if len(traceback) > TRACEBACK_CHARACTERS_MAX:  # a long message may lie at either end, so both are kept
            half = TRACEBACK_CHARACTERS_MAX // 2
            traceback = f"{traceback[:half]}\n[...]\n{traceback[-half:]}"
        self._last_error = LastError(time.time_ns() // MS, shorten(text, ERROR_CHARACTERS_MAX), traceback)

    def read(self) -> MethodCounts:
        counts = CallCounts(
            errors=self._errors,
            latency=tuple(self._latency.counts),
            latency_sum_ns=self._latency.sum,
            wait=tuple(self._wait.counts),
            wait_sum_ns=self._wait.sum,
            run=tuple(self._run.counts),
            unserved=self._unserved,
            refused=self._refused,
        )
        return MethodCounts(counts, self._last_error)


def add_up(parts: Iterable[Mapping[str, MethodCounts]]) -> dict[str, MethodCounts]:
    """Return the sum of the counts and the latest error, for each method."""
    totals: dict[str, MethodCounts] = {}
    for part in parts:
        for name, method in part.items():
            earlier = totals.get(name)
            if earlier is None:
                totals[name] = method
            else:
                latest = max(method, earlier, key=_failed_at_ms)
                totals[name] = MethodCounts(earlier.counts + method.counts, latest.last_error)
    return totals


def _failed_at_ms(method: MethodCounts) -> int:
    return 0 if method.last_error is None else method.last_error.at_ms


class _Mark(NamedTuple):
    at: float
    total: CallCounts


class Window:
    """Follows growing counts.

    Attributes:
        recent: their growth in the WINDOW_S up to the latest call. So a rare method keeps its times, and an idle
            service writes nothing.
        last_call_ms: the time of day of that call.
    """

    def __init__(self) -> None:
        self.total = CallCounts()
        self.recent = CallCounts()
        self.last_call_ms = 0
        self._marks: deque[_Mark] = deque()

    def observe(self, total: CallCounts, now: float) -> None:
        if total == self.total:
            return
        if not self._marks or now >= self._marks[-1].at + WINDOW_STEP_S:
            self._marks.append(_Mark(now, self.total))
        while self._marks[0].at < now - WINDOW_S:
            self._marks.popleft()
        self.total = total
        self.recent = total - self._marks[0].total
        self.last_call_ms = time.time_ns() // MS


class History:
    """A keeper's account of the calls. `service` follows those of all methods together."""

    def __init__(self) -> None:
        self.service = Window()
        self._windows: defaultdict[str, Window] = defaultdict(Window)
        self._final: dict[str, MethodCounts] = {}

    def add_final(self, methods: Mapping[str, MethodCounts]) -> None:
        """Keep counts that grow no further: those of an ended replica, or a caller's report."""
        self._final = add_up([self._final, methods])

    def observe(self, replicas: Iterable[Mapping[str, MethodCounts]], now: float) -> dict[str, MethodFigures]:
        """Take the present counts of the living replicas, and return the figures of each method that was called."""
        totals = add_up([self._final, *replicas])
        self.service.observe(sum((method.counts for method in totals.values()), CallCounts()), now)
        failed_last = sorted(totals, key=lambda name: _failed_at_ms(totals[name]))[-TRACEBACKS_MAX:]
        figures = {}
        for name, method in totals.items():
            window = self._windows[name]
            window.observe(method.counts, now)
            error = method.last_error
            if error is not None and name not in failed_last:
                error = replace(error, traceback="")
            figures[name] = MethodFigures(method.counts, window.recent, window.last_call_ms, error)
        return figures

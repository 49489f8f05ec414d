"""The `top` command: the output of `status`, followed by as much of the current activity as fits on the screen.

    Writes: 12,340/s
    Leaders: 3 so far, the last one n2 since 12:00:03
    WORKER  RUNS             FOR    TRY  CLIENT
    n1.w1   math:factorial   12.1s  1    41300
    FUNCTION        WORKERS  RUNS/S  MEAN    TOTAL
    math:factorial  0.9      0.1     11.9s   3m
    2026-01-31 12:00:03.123     +0.004  n2        leads term 2 after n1

Rates, CPU included, cover the time since the previous frame.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster.admin.status import overview
from zcluster.admin.status.plain import Record, plain
from zcluster.admin.status.programs import policy_text, program_name
from zcluster.admin.status.records import JobFunction, Status
from zcluster.admin.status.replies import FunctionAccount, ProgramTasks, RouterReply, RunningTask
from zcluster.base.problems import NAMED_WORKERS_MAX
from zcluster.base.text import engine_words as words
from zcluster.base.text.formatting import natural_key, plain_table, span_text
from zcluster.cli.main import verb
from zcluster.cli.observe.status import colored, draw_live, labelled, make_console, status_text
from zcluster.cli.shared.app import App, pass_app, pause
from zcluster.errors import Degraded
from zcluster.events import Event

if TYPE_CHECKING:
    from rich.console import Console, Group

    from zcluster.admin.cluster import Cluster

INTERVAL_S: Final = 1.0
EVENTS: Final = 8
"""The number of events that are shown when the output is not a terminal."""
EVENTS_MAX: Final = 200
ROWS: Final = 10
"""The number of rows of each table when the output is not a terminal."""
RUNNING: Final = ("WORKER", "RUNS", "FOR", "TRY", "CLIENT")
FUNCTIONS: Final = ("FUNCTION", "WORKERS", "RUNS/S", "MEAN", "TOTAL")
JOB_COUNTS: Final = ("waiting", "running", "done", "failed")
UNKNOWN: Final = "(unknown)"


class FunctionLoad(msgspec.Struct, kw_only=True):
    """The tasks of one function. `workers`: how many workers they have kept busy since the previous frame."""

    function: str | None
    runs: int
    seconds: float
    mean_seconds: float | None
    workers: float | None
    runs_per_s: float | None


class Activity(Record, kw_only=True):
    """One frame. A rate is None in the first frame. `running`: by worker. `leaders`: the number of elections won."""

    INLINED = ("status",)

    status: Status
    writes_per_s: float | None
    running: dict[str, RunningTask]
    functions: list[FunctionLoad]
    job_functions: list[JobFunction]
    leaders: int
    last_leader: Event | None
    events: list[Event]
    queue_order: str | None
    programs: list[ProgramTasks]
    worker_shares: dict[str, float]


@verb("top")
@pass_app
def top(app: App) -> None:
    """Show live activity: writes, jobs, tasks, the busiest functions, CPU, lag, leaders and events. Press `q` to quit.

    This is `status --watch` plus the current activity, and it fills the terminal. If the output is not a terminal, or
    with --json, the command measures for one second, prints one frame and exits.
    """
    cluster = app.running_cluster()
    meter = Meter(cluster)
    if sys.stdout.isatty() and not app.json:
        console = make_console(app)
        app.clear_transient()
        draw_live(console, lambda: frame(meter.sample(), console, app.command), INTERVAL_S)
        return
    meter.sample()
    pause(INTERVAL_S)
    current = meter.sample()
    current.events = current.events[-EVENTS:]
    app.emit(plain(current))
    if app.color:
        console = make_console(app)
        console.print(colored(current.status, console.width, app.command), soft_wrap=True)
    else:
        app.show(status_text(current.status, app.command))
    app.show("\n".join(activity(current)))


class Meter:
    """Samples a cluster, and computes rates from the growth of its counters between two samples."""

    def __init__(self, cluster: Cluster) -> None:
        from zcluster.cli.observe.logs import Follower
        from zcluster.events import FILE, read

        self._cluster = cluster
        self._follower = Follower({"": cluster.directory / FILE})  # first: nothing is lost in between
        self._events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._leaders: list[Event] = []
        self._note(read(cluster.directory))
        self._before: dict[str, tuple[float, float]] = {}

    def sample(self) -> Activity:
        """Take a sample, and return the activity since the previous one."""
        from zcluster.admin import inspect as replicas
        from zcluster.events import parse

        status = self._cluster.describe()
        parsed = [parse(line.text) for line in self._follower.poll()]
        self._note([event for event in parsed if event is not None])
        revision = None
        if status.leader:
            revision = replicas.revision(self._cluster, status.leader)
        for node in status.nodes:
            if not node.usage:
                continue
            cpu_share = self._rate(f"cpu {node.pid}", node.usage.cpu_seconds)
            if cpu_share is not None:
                node.usage.cpu_percent = round(100 * cpu_share, 1)
        router = RouterReply()
        if status.router is not None:
            with suppress(Degraded):  # the router has just died, and is restarting
                router = replicas.work(self._cluster)
        return Activity(
            status=status,
            writes_per_s=self._rate("writes", revision) if revision is not None else None,
            running=router.tasks,
            functions=[self._measure_function(account) for account in router.functions],
            job_functions=overview.job_functions(status.job_queues or ()),
            leaders=len(self._leaders),
            last_leader=self._leaders[-1] if self._leaders else None,
            events=list(self._events),
            queue_order=router.queue_order if router.sent else None,
            programs=router.programs,
            worker_shares=router.worker_shares(),
        )

    def _measure_function(self, account: FunctionAccount) -> FunctionLoad:
        name = account.function
        seconds = account.seconds + account.running_seconds
        return FunctionLoad(
            function=name or None,
            runs=account.runs,
            seconds=round(seconds, 3),
            mean_seconds=round(account.seconds / account.runs, 6) if account.runs else None,
            workers=self._rate(f"seconds {name}", seconds),
            runs_per_s=self._rate(f"runs {name}", account.runs),
        )

    def _note(self, events: list[Event]) -> None:
        """Add events to the recent ones, and keep those that announce a leader."""
        self._events += events
        self._leaders += [event for event in events if event["event"] == "leader"]

    def _rate(self, name: str, value: float) -> float | None:
        """Return the growth of a counter per second since the previous call with this name."""
        now = time.monotonic()
        before = self._before.get(name)
        self._before[name] = (now, value)
        if before is None:
            return None
        time_before, value_before = before
        if now <= time_before:
            return None
        return max(0.0, round((value - value_before) / (now - time_before), 3))


# -- the activity as lines --------------------------------------------------------------------------------------------
def frame(current: Activity, console: Console, command: str) -> Group:
    """Return as much of the activity as fits on the terminal."""
    from rich.console import Group

    lines = [labelled(line, console.width) for line in summary(current)]
    above = Group(colored(current.status, console.width, command), *lines)
    left = console.height - len(console.render_lines(above, pad=False))
    return Group(above, *(_line(text, is_head) for text, is_head in fill(tables(current), event_lines(current), left)))


def _line(text: str, is_head: bool) -> Any:
    """Return a text that takes one line of the terminal, cut off if it is too long."""
    from rich.text import Text

    return Text(text, style="dim" if is_head else "", no_wrap=True, overflow="ellipsis")


def activity(current: Activity) -> list[str]:
    """Return the lines that `top` adds to a status, for output without a height limit."""
    lines = summary(current)
    for table in tables(current):
        lines += table[: ROWS + 1]
    return lines + event_lines(current)


def summary(current: Activity) -> list[str]:
    """Return the lines about the write rate, the elections and the router."""
    lines = []
    if current.writes_per_s is not None:
        lines.append(f"Writes: {current.writes_per_s:,.0f}/s")
    last = current.last_leader
    if last is not None:
        since = time.strftime("%H:%M:%S", time.localtime(last["time_ms"] / 1000))
        title = f"{words.leader_word(current.status.engine).capitalize()}s"
        lines.append(f"{title}: {current.leaders:,} so far, the last one {last.get('node')} since {since}")
    router = current.status.router
    if router is not None and current.queue_order:
        lines.append(f"Policy: {policy_text(current.status.balance, router.policy, current.queue_order)}")
    if current.worker_shares:
        lines.append(f"Shares: {shares_text(current.worker_shares)}")
    return lines


def shares_text(shares: dict[str, float]) -> str:
    """List each worker's share of the tasks or, of many workers, the extremes."""
    names = sorted(shares, key=natural_key)
    if len(names) <= NAMED_WORKERS_MAX:
        return " · ".join(f"{name} {shares[name]:.0%}" for name in names)
    least = min(names, key=shares.__getitem__)
    most = max(names, key=shares.__getitem__)
    return f"{len(names)} workers, from {shares[least]:.1%} ({least}) to {shares[most]:.1%} ({most})"


def tables(current: Activity) -> list[list[str]]:
    """Return the non-empty tables: job functions, programs, running tasks (longest first), busiest functions."""
    running = [
        [
            name,
            task.function or UNKNOWN,
            span_text(task.seconds),
            str(task.attempt),
            str(task.client_pid or "gone"),
        ]
        for name, task in sorted(current.running.items(), key=lambda item: (-item[1].seconds, natural_key(item[0])))
    ]
    functions = [
        [
            each.function or UNKNOWN,
            "-" if each.workers is None else f"{each.workers:.1f}",
            "-" if each.runs_per_s is None else f"{each.runs_per_s:,.1f}",
            "-" if each.mean_seconds is None else span_text(each.mean_seconds),
            span_text(each.seconds),
        ]
        for each in sorted(current.functions, key=lambda each: (-(each.workers or 0), -each.seconds))
    ]
    found = []
    if current.job_functions:
        found.append(job_table(current.job_functions))
    if current.programs:
        programs = [[f"{one.waiting:,}", str(one.running), program_name(one.pid)] for one in current.programs]
        found.append(plain_table(("WAITING", "RUNNING", "PROGRAM"), programs))
    if running:
        found.append(plain_table(RUNNING, running))
    if functions:
        found.append(plain_table(FUNCTIONS, functions))
    return found


def job_table(functions: Sequence[JobFunction]) -> list[str]:
    """Return the table of `overview.job_functions`, those with the most unfinished and failed jobs first."""
    now = time.time()
    rows = [
        [
            each.function,
            *(f"{each.counts[state]:,}" for state in JOB_COUNTS),
            *("-" if mean is None else span_text(mean) for mean in (each.mean_run_seconds, each.mean_wait_seconds)),
            "-" if each.oldest_due_at is None else span_text(max(0.0, now - each.oldest_due_at)),
        ]
        for each in sorted(functions, key=lambda each: [-each.counts[s] for s in ("running", "waiting", "failed")])
    ]
    return plain_table(("JOB FUNCTION", *map(str.upper, JOB_COUNTS), "MEAN RUN", "MEAN WAIT", "OLDEST"), rows)


def event_lines(current: Activity) -> list[str]:
    from zcluster.cli.observe.events import Teller

    teller = Teller(current.status.engine)
    return [teller.line(event) for event in current.events]


def fill(tables: Sequence[list[str]], events: Sequence[str], room: int) -> list[tuple[str, bool]]:
    """Fit the tables and the newest events into `room` lines. Return each line, and whether it is a table's head.

    A part that needs less than an equal share leaves the rest to the others. A table without a row is left out.
    """
    parts = [*tables, list(events)]
    left = max(0, room)
    lines: dict[int, int] = {}
    for number in sorted(range(len(parts)), key=lambda number: len(parts[number])):
        lines[number] = min(len(parts[number]), left // (len(parts) - len(lines)))
        left -= lines[number]
    shown = []
    for number, table in enumerate(tables):
        if lines[number] > 1:
            shown.append((table[0], True))
            shown += [(row, False) for row in table[1 : lines[number]]]
    count = min(len(events), max(0, room) - len(shown))
    return shown + [(line, False) for line in events[len(events) - count :]]

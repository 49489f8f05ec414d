"""Poll the router and the replicas for the tasks and logs that the page shows.

    page  --GET /tasks?after=N-->  TaskSampler  --GetTimeline-->  router
    page  --GET /log----------->  LogSampler   --STATUS, LOG_QUESTION------->  replicas

Polling happens only on a page's request, and pages share responses. When a process does not answer, its last answer
is history: nothing of it is reported as the present.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from zcluster.admin.status.plain import Json, plain
from zcluster.admin.status.programs import policy_text, program_name
from zcluster.admin.status.replies import NodeReply, RouterReply, RunningTask, Timeline
from zcluster.base import wire
from zcluster.base.text import engine_words as words
from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.types import MS
from zcluster.config import ClusterSpec, load_spec
from zcluster.errors import Error
from zcluster.system.ask import ask
from zcluster.tasks.failures import FailureGroup
from zcluster.tasks.protocol import (
    DIED,
    ENDED,
    LOST,
    OVER_MEMORY,
    OVER_OUTPUT,
    RAISED,
    RETURNED,
    TIMED_OUT,
    UNPREPARED,
)
from zcluster.tasks.queries import GetTimeline, ListTasks, ask_router

Ask = Callable[..., dict[str, tuple[int, bytes]]]

FRESH_S: Final = 0.1
"""One response serves all pages for this long."""
ANSWER_S: Final = 0.5
BARS_MAX: Final = 50_000
PAGE_BARS_MAX: Final = 20_000
RECORDINGS_MAX: Final = 100
KEPT_NS: Final = 300_000 * MS
ENTRIES: Final = 500
"""Of each log, the last ones."""

OUTCOMES: Final = {
    RETURNED: "returned",
    RAISED: "raised an exception",
    LOST: "lost",
    DIED: "killed: its process died",
    TIMED_OUT: "terminated: it exceeded its time limit",
    ENDED: "cancelled",
    OVER_MEMORY: "terminated: it exceeded its memory limit",
    OVER_OUTPUT: "terminated: too much of its program's output was unread",
    UNPREPARED: "not run: its initializer failed",
}
BY_ITSELF: Final = "run for a program that has borrowed the worker"
"""Of loaned tasks, which only sums are known of."""
LAST_SEEN: Final = "was running when the recording stopped"
SILENT: Final = "The router does not answer, so it is not known what runs."


class TaskSampler:
    """The task runs of the last KEPT_NS, for the time during which a page was open.

    Args:
        asking: for tests; else `system.ask.ask`.
    """

    def __init__(self, directory: Path, asking: Ask = ask) -> None:
        self._directory = directory
        self._ask = asking
        self._lock = threading.Lock()
        self._asked = float("-inf")
        self._bars: deque[list[Any]] = deque(maxlen=BARS_MAX)
        self._number = 0  # of the next bar, for pages
        self._known = 0  # the router's number of the next bar
        self._loaned: dict[str, tuple[int, int]] = {}
        self._recorded: deque[list[float]] = deque(maxlen=RECORDINGS_MAX)  # [from, to] in ms, for each recording
        self._lent: dict[str, list[int]] = {}  # function -> [returned, failed], of loaned tasks
        self._programs: dict[int, str] = {}
        self._seen: Json = {"workers": [], "running": {}, "functions": []}

    def sample(self, after: int) -> Json:
        """Return the timeline of tasks, for a page that already has the bars numbered below `after`.

        Returns:
            {"next", "bars": [[worker, function, program, outcome, attempt, began ms, ended ms, count], ...], "now_ms",
                "recorded": [[from ms, to ms], ...], the times that the bars cover; "running": {worker: task},
                "functions": [{"name", "returned", "failed", "running", "waiting", "mean_ms", "chunked"}, ...], which
                counts the tasks of the last of those times; "workers", "problem",
                "policy", "programs": [[name, waiting, running], ...], "shares": {worker: from 0 to 1},
                "failures": [failures.FailureGroup, with "at" in ms, ...]}. A failed bar has two more items: the id of
                its group of failures, and the exception.
        """
        with self._lock:
            if time.monotonic() - self._asked > FRESH_S:
                self._seen = self._sample()
                self._asked = time.monotonic()
            count = min(max(0, self._number - after), len(self._bars), PAGE_BARS_MAX)
            bars = list(islice(reversed(self._bars), count))[::-1]
            return self._seen | {"next": self._number, "bars": bars, "recorded": list(self._recorded)}

    def _sample(self) -> Json:
        """Ask the router, append the new task runs to the bars, and return the rest of the page's data."""
        try:
            spec = load_spec(self._directory)
            answer = ask_router(partial(self._ask, spec, timeout_s=ANSWER_S), ListTasks(1), GetTimeline(self._known))
        except (Error, OSError) as error:  # the cluster has been removed, say
            return self._without_answer(str(error))
        if answer is None:
            return self._without_answer(SILENT)
        router = RouterReply.read(answer)
        timeline = router.timeline
        assert timeline is not None  # it was asked for
        now_ms = timeline.now / MS
        running = {name: self._describe_running(task, now_ms) for name, task in router.tasks.items()}
        if not self._recorded or self._recorded[-1][0] != timeline.since / MS:
            self._begin_recording(timeline.since / MS)
        for bar, cause in zip(timeline.bars, timeline.causes, strict=True):
            worker, function, program, status, attempt, began, ended, count = bar
            outcome = OUTCOMES.get(status, "failed")
            times = (round(began / MS, 2), round(ended / MS, 2))
            failure = (cause[0], escape(cause[1])) if cause else ()
            name = function and escape(function)
            self._add([worker, name, self._program(program), outcome, attempt, *times, count, *failure])
        self._known = timeline.next
        self._add_loaned(timeline.loaned, self._recorded[-1][1], now_ms)
        self._recorded[-1] = [timeline.since / MS, now_ms]
        while self._bars and self._bars[0][6] < now_ms - KEPT_NS / MS:
            self._bars.popleft()
        return {
            "now_ms": now_ms,
            "workers": [worker.name for worker in router.workers],
            "running": running,
            "functions": describe_functions(timeline, list(running.values()), self._lent),
            "failures": [describe_failure(group) for group in timeline.failures],
            "policy": policy_text(spec.settings.balance, router.policy, router.queue_order),
            "programs": [[program_name(one.pid), one.waiting, one.running] for one in router.programs],
            "shares": router.worker_shares(),
            "problem": None,
        }

    def _without_answer(self, problem: str) -> Json:
        """Return the page's data for a router that is silent: what has ended stays, and nothing runs or waits."""
        self._end_running()
        ended = [each for each in self._seen["functions"] if each["returned"] + each["failed"]]
        functions = [each | {"running": 0, "waiting": 0} for each in ended]
        return {"workers": self._seen["workers"], "running": {}, "functions": functions, "problem": problem}

    def _begin_recording(self, since_ms: float) -> None:
        """Begin a new period, because the router is new, or has stopped recording after a while without requests."""
        self._end_running()
        self._recorded.append([since_ms, since_ms])
        self._loaned.clear()
        self._lent.clear()

    def _end_running(self) -> None:
        """Give each task that was running a bar that ends with the router's last answer."""
        for worker, run in self._seen["running"].items():
            times = (run["began_ms"], round(self._recorded[-1][1], 2))
            self._add([worker, run["function"], run["program"], LAST_SEEN, run["attempt"], *times, 1])

    def _add(self, bar: list[Any]) -> None:
        self._bars.append(bar)
        self._number += 1

    def _add_loaned(self, loaned: dict[str, tuple[str, int, int]], before_ms: float, now_ms: float) -> None:
        """Add the tasks that programs ran on loaned workers since the last look. Only their number is known."""
        for worker, (function, ended, failed) in loaned.items():
            before = self._loaned.get(worker)
            if before is not None and ended > before[0]:
                times = (round(before_ms, 2), round(now_ms, 2))
                self._add([worker, escape(function) or None, "", BY_ITSELF, 1, *times, ended - before[0]])
                sums = self._lent.setdefault(function, [0, 0])
                sums[0] += ended - before[0] - (failed - before[1])
                sums[1] += failed - before[1]
            self._loaned[worker] = (ended, failed)

    def _describe_running(self, task: RunningTask, now_ms: float) -> Json:
        return {
            "function": task.function and escape(task.function),
            "program": self._program(task.client_pid or 0),
            "attempt": task.attempt,
            "began_ms": round(now_ms - 1000 * task.seconds, 2),
        }

    def _program(self, pid: int) -> str:
        """Return a program's display name: `report.py (4711)`."""
        if pid not in self._programs:
            if len(self._programs) > 1000:
                self._programs.clear()
            self._programs[pid] = program_name(pid) if pid else ""
        return self._programs[pid]


def describe_failure(group: FailureGroup) -> Json:
    """Prepare a group of failures for the page."""
    fields: Json = plain(group)
    return fields | {
        "function": escape(group.function),
        "exception": escape(group.exception),
        "traceback": escape_lines(group.traceback),
        "at": group.at / MS,
    }


def describe_functions(timeline: Timeline, running: Sequence[Json], lent: Mapping[str, Sequence[int]]) -> list[Json]:
    """Describe the progress of each function, the unfinished ones first.

    `lent` maps functions to their numbers of returned and failed tasks on loaned workers.
    """
    now = [task["function"] or "" for task in running]
    found = []
    for name in {**timeline.unfinished, **timeline.ended, **lent}:
        returned, failed, took_ns = timeline.ended.get(name, (0, 0, 0))
        mean_ms = round(took_ns / MS / (returned + failed), 3) if returned + failed else None  # loaned tasks have none
        returned, failed = (sum(pair) for pair in zip((returned, failed), lent.get(name, (0, 0)), strict=True))
        runs = now.count(escape(name))
        found.append(
            {
                "name": escape(name),
                "returned": returned,
                "failed": failed,
                "running": runs,
                "waiting": max(0, timeline.unfinished.get(name, 0) - runs),
                "mean_ms": mean_ms,
                "chunked": name in timeline.chunked,
            }
        )
    return sorted(found, key=lambda each: (not each["running"] + each["waiting"], -each["returned"] - each["failed"]))


class LogSampler:
    """The end of each node's log.

    Args:
        answering: names of the nodes that can answer; the others are not waited for.
    """

    def __init__(self, directory: Path, answering: Callable[[], list[str]], asking: Ask = ask) -> None:
        self._directory = directory
        self._answering = answering
        self._ask = asking
        self._lock = threading.Lock()
        self._asked = float("-inf")
        self._seen: Json = {}

    def sample(self) -> Json:
        """Return the state of each node's log.

        The result has "at_ms" (monotonic), "terms" (each term in words) and "nodes". A node has its "name" and its
        "log", which is None if the node is silent. The log's facts are "first", "last", "runs" (a list of
        [first, last, term]), "durable", "committed", "applied" and "checkpoint".
        """
        with self._lock:
            if time.monotonic() - self._asked > FRESH_S:
                self._seen = self._sample(load_spec(self._directory))
                self._asked = time.monotonic()
            return self._seen

    def _sample(self, spec: ClusterSpec) -> Json:
        question, engine = wire.LOG_QUESTION.pack(ENTRIES), spec.settings.engine
        answers = self._ask(spec, self._answering(), wire.STATUS, question, timeout_s=ANSWER_S)
        nodes: list[Json] = []
        terms: dict[int, str] = {}
        for node in spec.nodes:
            kind, body = answers.get(node.name, (0, b""))
            reply = NodeReply.read(wire.decode(body)) if kind == wire.RESULT else None
            log = None
            if reply is not None and reply.log is not None:
                log = plain(reply.log) | {
                    "committed": reply.commit_index,
                    "applied": reply.last_applied,
                    "checkpoint": reply.checkpoint_index,
                }
                terms |= {term: words.term_phrase(engine, term) for _, _, term in reply.log.runs}
            nodes.append({"name": node.name, "log": log})
        return {"at_ms": time.monotonic_ns() / MS, "nodes": nodes, "terms": terms}

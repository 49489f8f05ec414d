"""Where the tasks of a benchmark ran, and by which path: through the router, or direct to a lent worker.

Each task returns both facts itself. The router's counters would include the warm-up and the tasks of other programs.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from zcluster.bench.loops import Result
from zcluster.tasks.worker import startup

ROUTED: Final = "through the router"
DIRECT: Final = "direct to a lent worker"

Placement = tuple[str, bool]
"""A worker's name, and whether the task came direct. A named tuple would take longer to pickle."""


def report_placement() -> Placement:
    """Return the placement of the running task."""
    return startup.worker_name, startup.is_lent


def placed_noop(report: Callable[[], Placement] = report_placement) -> Placement:
    """Do nothing but return the placement.

    The body names no global. Otherwise each submit would compare the settings of libraries, which an empty task skips.
    """
    return report()


def slow_placement(seconds: float) -> Callable[[], Placement]:
    """Return a task that occupies its worker."""
    sleep, report = time.sleep, report_placement

    def occupy_worker() -> Placement:
        sleep(seconds)
        return report()

    return occupy_worker


def worker_names(client: Any) -> list[str]:
    spec = getattr(client, "spec", None)
    return [] if spec is None else [name for node in spec.nodes for name in spec.worker_names(node.name)]


class Placements:
    """Counts the placements that the tasks of one run return."""

    def __init__(self, client: Any) -> None:
        self._workers = worker_names(client)
        self._counts: Counter[Placement] = Counter()

    def count(self, placement: Placement | None, latency_ns: int) -> None:
        if placement is not None:
            self._counts[placement] += 1

    def added_to(self, result: Result) -> Result:
        """Return the result with these counts. A worker that has run no task is listed too."""
        if result.operations and not self._counts:  # the tasks have not reported any
            return result
        by_worker = dict.fromkeys(self._workers, 0)
        direct = 0
        for (worker, is_direct), count in self._counts.items():
            by_worker[worker] = by_worker.get(worker, 0) + count
            if is_direct:
                direct += count
        return msgspec.structs.replace(result, tasks_by_worker=by_worker, direct_tasks=direct)


def share_text(part: int, whole: int) -> str:
    """Format a share. Only none is "0%", and only all is "100%".

    >>> [share_text(part, 1000) for part in (0, 1, 250, 999, 1000)]
    ['0%', '<1%', '25%', '>99%', '100%']
    """
    text = f"{part / max(1, whole):.0%}"
    if text == "0%" and part:
        return "<1%"
    if text == "100%" and part < whole:
        return ">99%"
    return text


def path_text(direct: int | None, tasks: int) -> str:
    """Describe the path of `tasks` tasks, of which `direct` bypassed the router. The text is empty if it is unknown.

    >>> path_text(0, 10), path_text(9, 10)
    ('through the router', '90% direct to a lent worker, 10% through the router')
    """
    if direct is None or not tasks:
        return ""
    if direct == 0:
        return ROUTED
    if direct == tasks:
        return DIRECT
    return f"{share_text(direct, tasks)} {DIRECT}, {share_text(tasks - direct, tasks)} {ROUTED}"


def path_of(result: Result) -> str:
    return path_text(result.direct_tasks, result.operations)


def steps_path(steps: Sequence[Result]) -> str:
    """Describe the paths of a sweep's steps. The text is empty unless they are steps of tasks."""
    known = [step for step in steps if path_of(step)]
    lent = [
        f"{share_text(step.direct_tasks, step.operations)} at {step.callers:,}" for step in known if step.direct_tasks
    ]
    if lent:
        return f"{DIRECT}, by callers: {', '.join(lent)}; the rest {ROUTED}"
    return ROUTED if known else ""


def shares(result: Result) -> list[tuple[str, str]]:
    """Return each worker's name with its share of the tasks."""
    return [(worker, share_text(count, result.operations)) for worker, count in result.tasks_by_worker.items()]

"""The recent history of each queue's and consumer group's backlog. It is recorded while a page asks for it."""

import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from zcluster.admin.status import trends
from zcluster.admin.status.plain import Json
from zcluster.api import connect
from zcluster.cli.dashboard.records import ANSWER_S, page_text
from zcluster.coordination.trend import Reading, between
from zcluster.tasks.failures import headline

FRESH_S: Final = 1.0
"""One reading serves all pages for this long."""
KEPT_S: Final = 300.0
TREND_S: Final = 60.0
"""The trend covers this much of the history."""


class BacklogSampler:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lock = threading.Lock()
        self._read_at = float("-inf")
        self._histories: dict[tuple[str, ...], list[Reading]] = {}

    def sample(self) -> Json:
        """Add a reading to each history, and return a row for each."""
        with self._lock:
            if time.monotonic() - self._read_at > FRESH_S:
                with connect(self._directory) as client:
                    readings = trends.read_queues(client, ANSWER_S) | trends.read_groups(client, ANSWER_S)
                self._histories = {
                    names: _latest([*self._histories.get(names, ()), reading], KEPT_S)
                    for names, reading in readings.items()
                }
                self._read_at = time.monotonic()
            return {"backlogs": [_row(names, history) for names, history in self._histories.items()]}


def _latest(history: Sequence[Reading], seconds: float) -> list[Reading]:
    return [reading for reading in history if history[-1].at - reading.at <= seconds]


def _row(names: tuple[str, ...], history: Sequence[Reading]) -> Json:
    """Describe one backlog. `history` becomes pairs of an age in seconds and a size."""
    last = history[-1]
    row: Json = {
        "name": page_text("/".join(names)),
        "kind": "queue" if len(names) == 1 else "consumer",
        "backlog": last.backlog,
        "history": [(round(last.at - reading.at, 1), reading.backlog) for reading in history],
    }
    first = _latest(history, TREND_S)[0]
    if first is last:
        return row | {"direction": None, "trend": "measuring …", "finished": "", "reason": ""}
    trend = between(first, last)
    return row | {
        "direction": trend.direction,
        "trend": trends.trend_text(trend),
        "finished": trends.rate_text(trend.finished_per_s),
        "reason": page_text(headline(trend.reason)),
    }

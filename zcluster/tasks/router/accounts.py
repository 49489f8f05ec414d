"""Who takes the workers' time: runs and durations of each function, for `zcluster top` and `zcluster.metrics`. Pure.

A function is known by the name that people see, `module:name`, so its numbers outlive its programs. Runs that gave no
answer (their process died) are not in them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from zcluster.histogram import TASKS_MS, Histogram
from zcluster.tasks.protocol import Definition
from zcluster.types import Nanoseconds

FUNCTIONS_MAX: Final = 1_000
"""So many are told apart; what comes later is summed up under OTHERS."""
OTHERS: Final = "(others)"
LISTED_MAX: Final = 50


class Accounts:
    """See above. Names are kept for a while when nobody refers to them any more: tasks may outlive their programs."""

    NAMES_MAX: Final = 4_096

    def __init__(self) -> None:
        self._names: dict[bytes, str] = {}
        self._functions: dict[str, list[int]] = {}  # name -> [runs, nanoseconds]
        self._times = Histogram(TASKS_MS)
        self._returned = self._failed = 0

    def learn(self, definitions: Iterable[Definition]) -> None:
        """What functions are called."""
        for definition in definitions:
            self._names[definition.key] = definition.name
        while len(self._names) > self.NAMES_MAX:
            del self._names[next(iter(self._names))]

    def name_of(self, function: bytes) -> str:
        """ "" where that is not known: an earlier router was told."""
        return self._names.get(function, "")

    def add(self, function: bytes, duration: Nanoseconds) -> None:
        """A run has ended."""
        self._times.add(duration)
        self.add_all(self.name_of(function), 1, duration)

    def add_all(self, function: str, runs: int, duration: Nanoseconds) -> None:
        """So many short runs, of which only the sum is known."""
        found = self._functions.get(function)
        if found is None:
            name = function if len(self._functions) < FUNCTIONS_MAX else OTHERS
            found = self._functions.setdefault(name, [0, 0])
        found[0] += runs
        found[1] += duration

    def functions(self, running: Mapping[str, Nanoseconds]) -> list[dict[str, Any]]:
        """Those that took most of the time, the first one the most. `running`: for how long each has run so far, in
        runs that go on."""
        totals = {
            **dict.fromkeys(running, (0, 0)),
            **{name: (runs, ns) for name, (runs, ns) in self._functions.items()},
        }
        ordered = sorted(totals, key=lambda name: -totals[name][1] - running.get(name, 0))
        return [
            {
                "function": name,
                "runs": totals[name][0],
                "seconds": round(totals[name][1] / 1e9, 6),
                "running_seconds": round(running.get(name, 0) / 1e9, 6),
            }
            for name in ordered[:LISTED_MAX]
        ]

    def describe(self, done: int, failed: int) -> dict[str, Any]:
        """`done`, `failed`: tasks that have ended by the dispatcher's books, which may take one back for a moment; a
        counter never falls."""
        self._returned, self._failed = max(self._returned, done - failed), max(self._failed, failed)
        return {"returned": self._returned, "failed": self._failed, "runs": self._times.describe()}

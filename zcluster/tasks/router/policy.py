"""Load-balancing policies, which choose the worker for the next task. Pure: randomness is handed in.

A policy knows the workers that may take a task now, each with its load, which is the number of tasks that it holds.
`WorkerIndex` adds, removes and updates the workers. `pick` costs O(1) or O(log n).

`placement` says when `auto` overrules the policy. A user's own policy takes another path: see `user_policy`.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from zcluster.config import AUTO_BALANCE

if TYPE_CHECKING:
    import random


class Policy(Protocol):
    """The workers that may take a task, and the choice among them."""

    def __len__(self) -> int:
        """Return the number of workers."""

    def add(self, worker: int, load: int) -> None:
        """Add a worker that may take tasks. It must not be present yet."""

    def remove(self, worker: int) -> None:
        """Remove a worker. An unknown one is ignored."""

    def update(self, worker: int, load: int) -> None:
        """Set the load of a known worker."""

    def pick(self) -> int | None:
        """Return the worker for the next task, or None if there is none. Picking does not change the worker's load."""


class RoundRobin:
    """Picks the workers round-robin. A worker that is added goes to the end of the order."""

    def __init__(self, rng: random.Random) -> None:
        self._line: dict[int, None] = {}

    def __len__(self) -> int:
        return len(self._line)

    def add(self, worker: int, load: int) -> None:
        assert worker not in self._line
        self._line[worker] = None

    def remove(self, worker: int) -> None:
        self._line.pop(worker, None)

    def update(self, worker: int, load: int) -> None:
        assert worker in self._line

    def pick(self) -> int | None:
        if not self._line:
            return None
        worker = next(iter(self._line))
        del self._line[worker]
        self._line[worker] = None
        return worker


class Random:
    """Picks uniformly at random. Swapping with the last worker keeps removal O(1)."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._workers: list[int] = []
        self._place: dict[int, int] = {}
        self._load: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._workers)

    def add(self, worker: int, load: int) -> None:
        assert worker not in self._place
        self._place[worker] = len(self._workers)
        self._workers.append(worker)
        self._load[worker] = load

    def remove(self, worker: int) -> None:
        place = self._place.pop(worker, None)
        if place is None:
            return
        del self._load[worker]
        last = self._workers.pop()
        if last != worker:
            self._workers[place] = last
            self._place[last] = place

    def update(self, worker: int, load: int) -> None:
        assert worker in self._load
        self._load[worker] = load

    def pick(self) -> int | None:
        if not self._workers:
            return None
        return self._workers[int(self._rng.random() * len(self._workers))]


class PowerOfTwo(Random):
    """Picks the less loaded of two random workers."""

    def pick(self) -> int | None:
        count = len(self._workers)
        if count < 2:
            return self._workers[0] if count else None
        first = int(self._rng.random() * count)
        second = int(self._rng.random() * (count - 1))
        if second >= first:
            second += 1
        one, other = self._workers[first], self._workers[second]
        return one if self._load[one] <= self._load[other] else other


class LeastLoaded:
    """Picks the worker with the fewest tasks; among equals, the one whose load changed longest ago.

    The heap holds (load, update counter, worker). Stale entries are discarded when they reach the top.
    """

    def __init__(self, rng: random.Random | None = None) -> None:
        self._heap: list[tuple[int, int, int]] = []
        self._entry: dict[int, tuple[int, int, int]] = {}
        self._turn = 0

    def __len__(self) -> int:
        return len(self._entry)

    def add(self, worker: int, load: int) -> None:
        assert worker not in self._entry
        self._push(worker, load)

    def remove(self, worker: int) -> None:
        self._entry.pop(worker, None)

    def update(self, worker: int, load: int) -> None:
        assert worker in self._entry
        self.put(worker, load)

    def put(self, worker: int, load: int) -> None:
        """Add or update a worker. Any number can serve as the load, such as a time."""
        entry = self._entry.get(worker)
        if entry is None or entry[0] != load:
            self._push(worker, load)

    def _push(self, worker: int, load: int) -> None:
        self._turn += 1
        entry = (load, self._turn, worker)
        self._entry[worker] = entry
        heapq.heappush(self._heap, entry)
        if len(self._heap) > 64 + 4 * len(self._entry):
            self._heap = list(self._entry.values())
            heapq.heapify(self._heap)

    def pick(self) -> int | None:
        while self._heap:
            entry = self._heap[0]
            if self._entry.get(entry[2]) is entry:
                return entry[2]
            heapq.heappop(self._heap)
        return None


POLICIES: Final[dict[str, Callable[[random.Random], Policy]]] = {
    "round_robin": RoundRobin,
    "random": Random,
    "least_loaded": LeastLoaded,
    "power_of_two": PowerOfTwo,
}


def make_policy(name: str, rng: random.Random) -> Policy:
    """Create the policy with this name from `config.BALANCERS`. Where `auto` has no preference, it uses round-robin."""
    return RoundRobin(rng) if name == AUTO_BALANCE else POLICIES[name](rng)

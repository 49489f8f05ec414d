"""The rules by which programs share workers, checked against the messages that a dispatcher receives and sends."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass

from zcluster.tasks.protocol import TaskId

LineKey = tuple[int, int]
"""A priority and a program."""


@dataclass(eq=False)
class Call:
    """A task. Its run ends after `duration_ns`, but not before the task `awaited` is over."""

    id: TaskId
    program: int
    priority: int
    function: bytes
    duration_ns: int
    submitted_at: int
    looks_back: int = 0  # it awaits the task that reached the router this many places earlier
    awaited: Call | None = None
    arrival: int = 0
    started_at: int | None = None
    is_over: bool = False
    is_dropped: bool = False

    def __repr__(self) -> str:
        return f"<task {self.arrival} of program {self.program}, priority {self.priority}>"


class Model:
    """The tasks that wait in the router, and those that it has given to each worker."""

    def __init__(self, takes_turns: bool) -> None:
        self.takes_turns = takes_turns
        self.waiting: set[Call] = set()
        self.held: dict[int, list[Call]] = {}
        self._overtaken_by: defaultdict[LineKey, list[LineKey]] = defaultdict(list)

    def line(self, call: Call) -> LineKey:
        return call.priority, call.program if self.takes_turns else 0

    def take_back(self, worker: int, call: Call) -> None:
        self.held[worker].remove(call)
        if not call.is_dropped:
            self.waiting.add(call)

    def hand_out(self, batches: dict[int, list[Call]]) -> None:
        """Check the assignments of one turn."""
        before = list(self.waiting)
        for worker, batch in batches.items():
            assert self.waiting.issuperset(batch)
            self.waiting.difference_update(batch)
            self.held[worker] += batch
        assert not self.waiting or all(self.held.values()), "a worker idles while a task waits"
        heads = {self.line(call): call.arrival for call in sorted(self.waiting, key=lambda call: -call.arrival)}
        lengths = Counter(map(self.line, self.waiting))
        in_groups = [call for call in before if lengths[self.line(call)] <= len(self.held)]
        for line in list(self._overtaken_by):
            if line not in heads or self._workers_of(line):
                del self._overtaken_by[line]
        for worker, batch in batches.items():
            arrivals = [call.arrival for call in self.held[worker]]
            assert arrivals == sorted(arrivals), "a task is held behind a younger one"
            priorities = [call.priority for call in self.held[worker]]
            assert priorities == sorted(priorities, reverse=True), "a task is held behind a lower priority"
            for call in batch:
                assert call.arrival <= heads.get(self.line(call), call.arrival), f"{call} overtakes its own program"
                assert all(call.priority >= priority for priority, _ in heads), f"{call} overtakes a higher priority"
            equals = {line: arrival for line, arrival in heads.items() if line[0] == batch[-1].priority}
            if equals and min(equals.values()) < batch[-1].arrival:
                self._check_overtaking(self.line(batch[-1]), equals, in_groups)

    def _check_overtaking(self, served: LineKey, heads: dict[LineKey, int], in_groups: list[Call]) -> None:
        oldest = min(heads.values())
        assert any(calls[-1].arrival < oldest for calls in self.held.values()), "no worker is kept for the oldest task"
        own = sum(all(self.line(call) == served and not call.is_dropped for call in c) for c in self.held.values())
        for line, arrival in heads.items():
            if any(call.priority == line[0] and call.arrival < arrival for call in in_groups):
                continue  # it may not overtake a group, which has at most one task for each worker
            assert own <= self._workers_of(line) + 1, f"{served} got a worker, but {line} has fewer"
            if not self._workers_of(line):
                assert served not in self._overtaken_by[line], f"{line} starves: {served} has had two turns"
                self._overtaken_by[line].append(served)

    def _workers_of(self, line: LineKey) -> int:
        return sum(any(self.line(call) == line for call in calls) for calls in self.held.values())

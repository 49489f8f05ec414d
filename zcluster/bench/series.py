"""The requests of a run by the time at which they ended, in a bounded number of slices."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import msgspec

SLICES: Final = 200
SLICES_MAX: Final = 2000
"""A run may last far longer than was foreseen. Then adjacent slices are merged."""
SLICE_NS_MIN: Final = 20_000_000


class Slice(msgspec.Struct):
    """`count` requests have succeeded, after `total_ns` in all. `max_ns` also covers those that have failed."""

    begin_ns: int = 0
    end_ns: int = 0
    count: int = 0
    errors: int = 0
    total_ns: int = 0
    max_ns: int = 0

    def include(self, other: Slice) -> None:
        self.count += other.count
        self.errors += other.errors
        self.total_ns += other.total_ns
        self.max_ns = max(self.max_ns, other.max_ns)


def rate_of(slices: Sequence[Slice]) -> float:
    """Return the successes per second of adjacent slices."""
    if not slices:
        return 0.0
    return sum(each.count for each in slices) * 1e9 / (slices[-1].end_ns - slices[0].begin_ns)


class Series:
    """Ignores the requests that end before `begin_ns`. Those that end after `end_ns` get further slices."""

    def __init__(self, begin_ns: int, end_ns: int) -> None:
        self._begin_ns = begin_ns
        self._width_ns = max(SLICE_NS_MIN, (end_ns - begin_ns) // SLICES)
        self._slices: defaultdict[int, Slice] = defaultdict(Slice)
        self._current = Slice(end_ns=begin_ns)  # that of the warm-up, which is not kept

    def succeeded(self, start: int, now: int) -> None:
        """Count a request. This is in the generator's hot path, and `now` never goes back."""
        current = self._current
        if now >= current.end_ns:
            index = (now - self._begin_ns) // self._width_ns
            current = self._current = self._slices[index]
            current.end_ns = self._begin_ns + (index + 1) * self._width_ns
        wait_ns = now - start
        current.count += 1
        current.total_ns += wait_ns
        current.max_ns = wait_ns if wait_ns > current.max_ns else current.max_ns

    def failed(self, start: int, now: int) -> None:
        if now >= self._begin_ns:
            self._slices[(now - self._begin_ns) // self._width_ns].include(Slice(errors=1, max_ns=now - start))

    def include(self, other: Series) -> None:
        """Add the requests of another process of the same run."""
        for index, part in other._slices.items():
            self._slices[index].include(part)

    def successes(self) -> int:
        return sum(each.count for each in self._slices.values())

    def until(self, end_ns: int) -> tuple[Slice, ...]:
        """Return every slice, empty ones too. The last takes in the remainder, which alone would be too short."""
        merged = max(0, end_ns - self._begin_ns) // (self._width_ns * SLICES_MAX) + 1
        width_ns = merged * self._width_ns
        count = max(1, (end_ns - self._begin_ns) // width_ns)
        begins = (self._begin_ns + index * width_ns for index in range(count))
        slices = tuple(Slice(begin, begin + width_ns) for begin in begins)
        slices[-1].end_ns = max(end_ns, self._begin_ns + 1)
        for index, part in self._slices.items():
            slices[min(index // merged, count - 1)].include(part)
        return slices

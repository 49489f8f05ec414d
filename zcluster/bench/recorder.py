"""Latencies in, percentiles out, in bounded memory.

Recording is one `append` to an array of integers: at 80,000 operations a second anything more would be a visible part
of the load. Up to `EXACT_MAX` samples (32 MB) every percentile is exact. Beyond that the samples are folded into a
histogram of buckets whose width is 1/128 of their value, so a percentile is then right within 0.8%.

    value < 256           a bucket of its own
    otherwise             the top 8 bits of the value and how far they were shifted

Not thread-safe.
"""

import math
from array import array
from collections import Counter
from collections.abc import Sequence
from typing import Final

import msgspec

PERCENTILES: Final = ("p50", "p90", "p99", "p999", "max")
TAIL: Final = ("p75", "p95", "p98", "p99.5", "p99.8", "p99.95", "p99.98", "p99.99", "p99.995", "p99.998", "p99.999")
"""With PERCENTILES, the points of a curve of latency by percentile."""
EXACT_MAX: Final = 4_000_000
SLICE: Final = 8192
_BITS: Final = 7
_LINEAR: Final = 1 << (_BITS + 1)
_PER_OCTAVE: Final = 1 << _BITS
_BUCKETS: Final = _LINEAR + (63 - _BITS) * _PER_OCTAVE


class Summary(msgspec.Struct, frozen=True):
    """Percentiles of one recorder, in microseconds; all zero where nothing was recorded.

    `others` has the further percentiles that were asked for, each with a name such as "p95" or "p99.5".
    `tail` has those of TAIL.
    """

    count: int = 0
    mean: float = 0.0
    p50: float = 0.0
    p90: float = 0.0
    p99: float = 0.0
    p999: float = 0.0
    max: float = 0.0
    others: tuple[tuple[str, float], ...] = ()
    tail: tuple[tuple[str, float], ...] = ()

    def percentiles(self) -> dict[str, float]:
        """Return all percentiles by their names, in rising order."""
        found = {name: getattr(self, name) for name in PERCENTILES} | dict(self.others)
        return {name: found[name] for name in sorted(found, key=share_of)}


def share_of(percentile: str) -> float:
    """Return the share of the samples that do not exceed a percentile.

    >>> share_of("p95"), share_of("p999"), share_of("max")
    (0.95, 0.999, 1.0)
    """
    return {"max": 1.0, "p999": 0.999}.get(percentile) or float(percentile.removeprefix("p")) / 100


def bucket_of(value: int) -> int:
    """Return the index of the histogram bucket that holds `value` (0 <= value < 2**63)."""
    if value < _LINEAR:
        return value
    shift = value.bit_length() - (_BITS + 1)
    return shift * _PER_OCTAVE + (value >> shift)


def bucket_top(index: int) -> int:
    """Return the largest value that the bucket `index` holds."""
    if index < _LINEAR:
        return index
    shift = index // _PER_OCTAVE - 1
    return ((index - shift * _PER_OCTAVE + 1) << shift) - 1


class Recorder:
    """Nanoseconds recorded one by one. `add` is the bound `append` of the array: look it up once, outside the loop."""

    __slots__ = ("_buckets", "_exact_max", "_folded", "_max", "_sum", "add", "samples")

    def __init__(self, exact_max: int = EXACT_MAX) -> None:
        self._exact_max = exact_max
        self.samples = array("q")
        self.add = self.samples.append
        self._buckets: array[int] | None = None
        self._folded = 0
        self._sum = 0
        self._max = 0

    def __len__(self) -> int:
        return self._folded + len(self.samples)

    def bound(self, count_max: int = SLICE) -> None:
        """Move excess samples into the histogram, at most `count_max` at a time so that the load never waits long.

        Call it some twenty times a second.
        """
        excess = len(self.samples) - self._exact_max
        if excess > 0:
            self._fold(min(excess, count_max))

    def _fold(self, count: int) -> None:
        """Move the last `count` samples into the buckets."""
        if self._buckets is None:
            self._buckets = array("q", bytes(8 * _BUCKETS))
        if not count:
            return
        buckets = self._buckets
        folding = self.samples[-count:]
        del self.samples[-count:]  # in place: `add` stays bound to it
        for value in folding:
            buckets[bucket_of(max(value, 0))] += 1
        self._folded += count
        self._sum += sum(folding)
        self._max = max(self._max, *folding)

    def add_many(self, value: int, count: int) -> None:
        """Record `count` equal samples in constant time."""
        self.add(value)
        if count > 1:
            self._fold(1)
            assert self._buckets is not None
            self._buckets[bucket_of(value)] += count - 1
            self._folded += count - 1
            self._sum += value * (count - 1)

    def histogram(self) -> dict[int, int]:
        """Count the samples in four buckets per doubling. A key is the largest value of its bucket."""
        counts = Counter(map(bucket_of, self.samples))
        counts.update(dict(enumerate(self._buckets or ())))
        coarse: Counter[int] = Counter()
        for index, count in counts.items():
            coarse[bucket_top(index | (_PER_OCTAVE // 4 - 1))] += count
        return dict(+coarse)

    def percentiles_ns(self, shares: tuple[float, ...]) -> list[int]:
        """Return the nearest-rank percentile for each of the ascending shares in (0, 1], or 0 without samples.

        >>> recorder = Recorder()
        >>> for value in range(1, 101):
        ...     recorder.add(value)
        >>> recorder.percentiles_ns((0.5, 0.99, 1.0))
        [50, 99, 100]
        """
        assert all(0 < share <= 1 for share in shares) and list(shares) == sorted(shares)
        if not len(self):
            return [0] * len(shares)
        ranks = [max(1, math.ceil(share * len(self) - 1e-9)) for share in shares]
        if self._buckets is None:
            ordered = sorted(self.samples)
            return [ordered[rank - 1] for rank in ranks]
        self._fold(len(self.samples))
        return self._from_buckets(ranks)

    def _from_buckets(self, ranks: list[int]) -> list[int]:
        assert self._buckets is not None
        found: list[int] = []
        seen = 0
        for index, count in enumerate(self._buckets):
            seen += count
            while len(found) < len(ranks) and ranks[len(found)] <= seen:
                found.append(min(bucket_top(index), self._max))
            if len(found) == len(ranks):
                break
        return found

    def summary(self, others: Sequence[str] = ()) -> Summary:
        """Summarize the samples. `others` names percentiles beside the usual ones."""
        count = len(self)
        names = sorted({*PERCENTILES, *TAIL, *others}, key=share_of)
        ranked_ns = self.percentiles_ns(tuple(map(share_of, names)))
        found = {name: ns / 1000 for name, ns in zip(names, ranked_ns, strict=True)}
        usual = {name: found[name] for name in PERCENTILES}
        asked = tuple((name, us) for name, us in found.items() if name in others and name not in usual)
        mean = (self._sum + sum(self.samples)) / max(1, count) / 1000
        tail = tuple((name, found[name]) for name in TAIL)
        return Summary(count, mean, others=asked, tail=tail, **usual)

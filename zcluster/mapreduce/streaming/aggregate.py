"""The reducer `aggregate`. Each key has the form FUNCTION:NAME, and gives one record with the key NAME."""

import math
import statistics
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from decimal import Decimal
from itertools import groupby
from operator import itemgetter
from typing import Final

from zcluster.base.text.formatting import shorten
from zcluster.errors import JobFailed
from zcluster.mapreduce.streaming.keys import Record


def _java_double(number: float) -> bytes:
    """Format a number as Java does.

    >>> [_java_double(number).decode() for number in (2.5, 1e7, -0.00012)]
    ['2.5', '1.0E7', '-1.2E-4']
    """
    if not math.isfinite(number):
        return repr(number).replace("inf", "Infinity").replace("nan", "NaN").encode()
    if number == 0 or 1e-3 <= abs(number) < 1e7:
        return repr(number).encode()
    digits, _, exponent = f"{Decimal(repr(number)).normalize():E}".partition("E")
    return f"{digits if '.' in digits else digits + '.0'}E{int(exponent)}".encode()


def _histogram(values: Iterable[bytes]) -> bytes:
    """Return the number of distinct values, and the minimum, median, maximum, mean and deviation of their counts."""
    frequencies: Counter[bytes] = Counter()
    for value in values:
        item, tab, count = value.rpartition(b"\t")
        frequencies[item if tab else value] += int(count) if tab else 1
    counts = sorted(frequencies.values())
    mean, deviation = _java_double(statistics.fmean(counts)), _java_double(statistics.pstdev(counts))
    return b"%d\t%d\t%d\t%d\t%b\t%b" % (len(counts), counts[0], counts[len(counts) // 2], counts[-1], mean, deviation)


_FUNCTIONS: Final[dict[bytes, Callable[[Iterable[bytes]], bytes]]] = {
    b"LongValueSum": lambda values: b"%d" % sum(map(int, values)),
    b"LongValueMax": lambda values: b"%d" % max(map(int, values)),
    b"LongValueMin": lambda values: b"%d" % min(map(int, values)),
    b"DoubleValueSum": lambda values: _java_double(sum(map(float, values))),
    b"StringValueMax": max,
    b"StringValueMin": min,
    b"UniqValueCount": lambda values: b"%d" % len(set(values)),
    b"ValueHistogram": _histogram,
}


def aggregate(records: Iterable[Record]) -> Iterator[Record]:
    """Reduce sorted records.

    Raises:
        JobFailed: If a key names no function or a value does not suit it.
    """
    for key, group in groupby(records, itemgetter(0)):
        function, colon, name = key.partition(b":")
        if not colon or function not in _FUNCTIONS:
            functions = b", ".join(_FUNCTIONS).decode()
            raise _failure(key, f"a key must begin with one of {functions}, and a colon")
        try:
            result = _FUNCTIONS[function](map(itemgetter(1), group))
        except ValueError as error:
            raise _failure(key, str(error)) from None
        yield name, result


def _failure(key: bytes, reason: str) -> JobFailed:
    return JobFailed(f"cannot aggregate the key {shorten(key.decode(errors='backslashreplace'), 100)!r}: {reason}")

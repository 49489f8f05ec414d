"""Arguments and results keep their types, their aliasing and their cycles, at any size."""

import array
import collections
import dataclasses
import datetime
import decimal
import enum
import fractions
import pathlib

from pools import Pool

Pair = collections.namedtuple("Pair", "left right")


class Color(enum.IntFlag):
    RED = 1
    BLUE = 2


class Name(str):
    pass


@dataclasses.dataclass(frozen=True, slots=True)
class Box:
    size: int = 1


def echo(value):
    return value


def describe(value):
    return type(value).__name__, repr(value)[:40]


def alias(first, second):
    first.append(first)
    return second[0] is first, first, first


if __name__ == "__main__":
    values = [True, 1, 1.0, -0.0, 10**30, 1j, Name("n"), Color(3), Box(), Pair(1, 2), range(3), ..., (), "\udcff"]
    values += [b"x" * 70_000, bytearray(70_000), "y" * 70_000, array.array("i", [1]), collections.deque([1], 2)]
    values += [decimal.Decimal("1.10"), fractions.Fraction(1, 3), datetime.date(2000, 1, 2), pathlib.Path("a"), int]
    with Pool(2) as pool:
        for chunksize in (1, 5):
            print(ascii(list(pool.map(describe, values, chunksize=chunksize))))
            print(ascii([describe(value) for value in pool.map(echo, values, chunksize=chunksize)]))
        print(pool.submit(echo, Color.RED).result() is Color.RED, pool.submit(dataclasses.asdict, Box(2)).result())
        shared = []
        same, first, second = pool.submit(alias, shared, shared).result()
        print(same, first is second, first[0] is first, shared)

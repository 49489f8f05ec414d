"""Arrays arrive as writable copies with their layout; a global memmap is the same file in every process."""

import os
from itertools import repeat

import numpy
from pools import Pool

if not os.path.exists("grid"):
    numpy.zeros(24).tofile("grid")
grid = numpy.memmap("grid", float, "r+", shape=(4, 6))
columns = grid[::-1, 1::2]
frozen = numpy.arange(4)
frozen.flags.writeable = False
buffer = numpy.zeros(10_000)


def bump(values):
    values += 1
    return float(values.sum()), values.flags.f_contiguous, type(values).__name__


def describe(values):
    return type(values).__name__, values.dtype.str, values.shape, values.tolist()


def reuse(number):
    buffer[:] = number
    return buffer


def write(row):
    columns[row] = row + 1
    return type(grid).__name__, frozen.flags.writeable


if __name__ == "__main__":
    with Pool(2) as pool:
        print(set(pool.map(bump, repeat(numpy.zeros((100, 100), order="F"), 60))))
        print(pool.submit(bump, numpy.memmap("grid", float, "c")).result(), grid.sum())
        dates, records = numpy.array(["2020-01-02"], "M8[D]"), numpy.ones(1, "i2,f4").view(numpy.recarray)
        odd = [frozen[::-2], numpy.broadcast_to(frozen, (2, 4)), numpy.ma.masked_less(frozen, 2), numpy.array(5)]
        print(list(pool.map(describe, [*odd, dates, records, numpy.array([{}, None]), numpy.empty((0, 3))])))
        print([int(result[0]) for result in pool.map(reuse, range(60))])
        print(set(pool.map(write, range(4))), grid.tolist())

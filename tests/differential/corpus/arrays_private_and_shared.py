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
        print([int(result[0]) for result in pool.map(reuse, range(60))])
        print(set(pool.map(write, range(4))), grid.tolist())

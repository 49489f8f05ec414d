"""With joblib, calls draw different random numbers, see the current globals, and can use `Memory`."""

import random

import numpy
from joblib import Memory, Parallel, delayed
from pools import backend

numpy.random.seed(0)
random.seed(0)
memory = Memory("cache", verbose=0)


@memory.cache
def slow_square(number):
    return number * number


def draw():
    return numpy.random.random(), random.random()


def label(number):
    return f"{stage} {number}"


def advance(generator):
    return int(generator.integers(1000))


with backend():
    numbers = [number for pair in Parallel(2)(delayed(draw)() for _ in range(20)) for number in pair]
    print(len(set(numbers)), set(draw()) & set(numbers))
    for stage in ("first", "second"):  # noqa: B007
        print(Parallel(2)(delayed(label)(number) for number in range(4)))
    generator = numpy.random.default_rng(1)
    print(set(Parallel(2, batch_size=1)(delayed(advance)(generator) for _ in range(4))))
    print(Parallel(2)(delayed(slow_square)(number) for number in range(3)), slow_square.check_call_in_cache(2))

"""With joblib, memmaps and their views are shared in both directions, and no call sees another call's changes."""

import numpy
from joblib import Parallel, delayed
from pools import backend


def fill(holder, value):
    holder["values"][...] = value


def shift(values):
    values = values if values.flags.writeable else values.copy("K")  # loky passes large arrays read-only
    values += 1
    return float(values.sum()), values.flags.f_contiguous


def create(name):
    return numpy.memmap(name, int, "w+", shape=2)


def drain(items):
    return items.pop()


with backend():
    output = numpy.memmap("output", int, "w+", shape=(3, 4))
    views = [output[0], numpy.asarray(output[1]), output[2, ::2]]
    Parallel(2)(delayed(fill)({"values": view}, number) for number, view in enumerate(views, 1))
    print(output.tolist())

    large = numpy.zeros((500, 400), order="F")
    for _ in range(2):
        print(set(Parallel(2)(delayed(shift)(large) for _ in range(12))))
        large += 1

    (created,) = Parallel(2)([delayed(create)("created")])
    created[:] = 7
    print(numpy.fromfile("created", int))
    print(Parallel(2, batch_size=1)(delayed(drain)(items) for items in [[1, 2]] * 4))

"""Reducers that the program registers with `copyreg` or `multiprocessing` apply to arguments, results and errors."""

import copyreg
from multiprocessing.reduction import ForkingPickler

from pools import Pool


class Point:
    def __init__(self, trips=0):
        self.trips = trips


class Handle(Point):
    pass


class Failure(Exception):
    pass


def reduce_point(point):
    return type(point), (point.trips + 1,)


def reduce_failure(error):
    return Failure, ("reduced", *error.args)


copyreg.pickle(Point, reduce_point)
copyreg.pickle(Failure, reduce_failure)
ForkingPickler.register(Handle, reduce_point)


def echo(value):
    return value.trips, value


def fail():
    raise Failure("raised")


if __name__ == "__main__":
    with Pool(2) as pool:
        for kind in (Point, Handle):
            there, back = pool.submit(echo, kind()).result()
            print(there, back.trips, {(there, back.trips) for there, back in pool.map(echo, [kind()] * 50)})
        print(pool.submit(fail).exception().args)

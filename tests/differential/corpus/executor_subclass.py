"""`map` goes through a subclass's `submit`, where programs add limits, counters or context."""

import os

from pools import MODE, context, executor_class


def logged(function, *args):
    os.environ["THROUGH_SUBMIT"] = "yes"
    return function(*args)


def look(number):
    return number, os.environ.get("THROUGH_SUBMIT")


class Counting(executor_class()):
    submitted = 0

    def submit(self, function, /, *args):
        self.submitted += 1
        return super().submit(logged, function, *args)


if __name__ == "__main__":
    chosen = None if MODE in ("default", "dask") else context
    with Counting(os.environ.get("DIFFERENTIAL_CLUSTER_2") or 2, chosen) as pool:
        print(list(pool.map(look, range(4))), pool.submitted)
        print(list(pool.map(pow, range(5), range(5), chunksize=2)), pool.submitted)

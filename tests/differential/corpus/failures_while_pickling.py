"""A value that fails to pickle fails its own task only, and a worker that exits gives `BrokenProcessPool`."""

import os
import threading
from concurrent.futures.process import BrokenProcessPool

from pools import Pool


class Refuses:
    def __reduce__(self):
        raise ZeroDivisionError


def nest(depth):
    value = []
    for _ in range(depth):
        value = [value]
    return value


def lock_at_two(number):
    return threading.Lock() if number == 2 else number


def until_failure(results):
    values = []
    try:
        values.extend(results)
    except Exception:
        values.append("failed")
    return values


if __name__ == "__main__":
    with Pool(2) as pool:
        for call in [(id, Refuses()), (Refuses,), (id, threading.Lock()), (nest, 200_000), (abs, 1)]:
            print(pool.submit(*call).exception() is None)
        print(until_failure(pool.map(lock_at_two, [1] * 40 + [2, 3]))[38:])
        print(until_failure(pool.map(bool, [1] * 40 + [Refuses(), 3]))[38:])
        print(isinstance(pool.submit(os._exit, 1).exception(), BrokenProcessPool))

"""`map` reads its input at once, makes its calls unasked, and its results outlive the pool."""

import os
import time

from pools import Pool


def numbers(log):
    for number in range(3):
        log.append(number)
        yield number


def broken():
    yield 1
    raise LookupError("from the input")


def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.01)


if __name__ == "__main__":
    with Pool(2) as pool:
        log = []
        late = pool.map(str, numbers(log))
        print(log, list(pool.map(abs, [])), list(pool.map(abs)))
        pool.map(os.mkdir, [f"made{number}" for number in range(50)])
        try:
            pool.map(abs, broken())
        except LookupError as error:
            print(error)
        try:
            next(pool.map(wait_for, ["released"], timeout=0.05))
        except TimeoutError:
            print("timed out")
        os.mkdir("released")
        try:
            pool.map(abs, [1], chunksize=0)
        except ValueError:
            print("refused")
        same = iter(range(6))
        print(list(pool.map(pow, same, same)), list(pool.map(len, {"ab": 1, "c": 2})))
    print(list(late), sum(name.startswith("made") for name in os.listdir()))

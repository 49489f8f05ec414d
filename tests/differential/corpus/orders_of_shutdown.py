"""Pools end cleanly in every order, and any number of tasks or pools gives its results."""

import concurrent.futures
import os
import sys
import threading
import time

from pools import Pool


def slow(number):
    time.sleep(0.01)
    os.mkdir(f"made{number}")
    return number


def from_a_thread():
    with Pool(2) as pool:
        print(pool.submit(abs, -1).result())


if __name__ == "__main__":
    with Pool(2) as pool:
        print(sum(future.result() for future in [pool.submit(abs, number) for number in range(600)]))
        pool.shutdown()
        pool.shutdown(wait=False, cancel_futures=True)
    Pool(2).shutdown()
    try:
        with Pool(2) as pool:
            futures = [pool.submit(slow, number) for number in range(4)]
            raise LookupError
    except LookupError:
        print([future.result(0) for future in futures])
    thread = threading.Thread(target=from_a_thread)
    thread.start()
    thread.join()
    with Pool(2) as first, Pool(1) as second:
        print(list(second.map(str, first.map(abs, range(-3, 0)))), isinstance(first, concurrent.futures.Executor))
    sys.stdout.flush()
    last = Pool(2)
    last.submit(print, "finished at exit", flush=True)
    sys.exit(0)

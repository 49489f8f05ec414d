"""A task can start a pool of its own, and a child process of the program can use an executor."""

import multiprocessing
from concurrent.futures import ThreadPoolExecutor

from pools import Pool, context

FACTOR = 3


def scale(number):
    return number * FACTOR


def nested():
    with multiprocessing.get_context("fork").Pool(1) as processes, ThreadPoolExecutor(2) as threads:
        return processes.map(scale, range(3)), list(threads.map(scale, range(3)))


def child():
    with Pool(1) as pool:
        print(pool.submit(nested).result(), flush=True)


if __name__ == "__main__":
    process = context.Process(target=child)
    process.start()
    process.join()
    print(process.exitcode)

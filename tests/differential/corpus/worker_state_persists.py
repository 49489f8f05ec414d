"""Changes that a task makes to its process last for later tasks there, and never reach the program."""

import functools
import os
import signal
import sys
import threading

from pools import Pool

seen = []


@functools.cache
def expensive(key):
    seen.append(key)


def change():
    os.mkdir("inner")
    os.chdir("inner")
    os.environ["SET_BY_TASK"] = "1"
    sys.path.append("/added/by/task")
    os.umask(0o077)
    expensive("a")


def inspect():
    expensive("a")
    return os.path.basename(os.getcwd()), os.getenv("SET_BY_TASK"), sys.path[-1], os.umask(0o077), seen


def alarm():
    signal.signal(signal.SIGALRM, lambda *_: seen.append("alarm"))
    signal.raise_signal(signal.SIGALRM)
    return seen[-1], threading.current_thread() is threading.main_thread(), sys.stdin.read()


if __name__ == "__main__":
    with Pool(1) as pool:
        pool.submit(change).result()
        print(pool.submit(inspect).result())
        print(pool.submit(alarm).result())
    print(seen, os.getenv("SET_BY_TASK"), os.path.exists("inner"))

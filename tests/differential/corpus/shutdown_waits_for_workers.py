"""When `shutdown` returns, the workers' threads, children and finalizers have finished, and their output is shown."""

import ctypes
import multiprocessing
import multiprocessing.util
import pathlib
import threading
import time

from pools import Pool


def write_soon(name):
    time.sleep(0.2)
    pathlib.Path(name).touch()


def prepare():
    multiprocessing.util.Finalize(None, write_soon, ("finalizer",), exitpriority=1)
    multiprocessing.util.Finalize(None, print, ("from a finalizer",), {"flush": True}, exitpriority=0)


def leave_work_behind():
    multiprocessing.get_context("fork").Process(target=write_soon, args=("child",)).start()
    threading.Thread(target=write_soon, args=("thread",)).start()
    threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
    libc = ctypes.CDLL(None)
    libc.puts(b"from C")
    libc.fflush(None)


if __name__ == "__main__":
    with Pool(1, initializer=prepare) as pool:
        pool.submit(leave_work_behind).result()
    print([pathlib.Path(name).exists() for name in ("thread", "child", "finalizer")])

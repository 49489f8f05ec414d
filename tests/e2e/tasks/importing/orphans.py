"""A program that waits to be killed. Arguments: a start method, a port, and what its workers do meanwhile.

Its workers add their ids to the file `workers`. A fork of the program, which lives on, adds its id to `fork`.
"""

import ctypes
import os
import signal
import sys
import threading

import zcluster.multiprocessing as mp
from zcluster.futures import ProcessPoolExecutor

METHOD, PORT, STATE = sys.argv[1:]


def note(name):
    with open(name, "a") as file:
        print(os.getpid(), file=file)


def hold_the_gil():
    """No other thread runs, and only SIGKILL has an effect."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    note("workers")
    ctypes.PyDLL(None).sleep(600)


def initialize():
    if STATE == "initializer":
        hold_the_gil()
    if STATE == "idle":
        note("workers")


if __name__ == "__main__":
    context = mp.get_context(METHOD)
    pool = context.Pool(2, initialize) if PORT == "pool" else ProcessPoolExecutor(2, context, initialize)
    for _ in range(2):
        (pool.apply_async if PORT == "pool" else pool.submit)(hold_the_gil if STATE == "call" else int)
    if not os.fork():
        note("fork")
    threading.Event().wait()

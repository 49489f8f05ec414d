"""Makes threads and processes late, as a busy machine does. `bin/test --delays` puts this directory on PYTHONPATH.

A background thread pauses when it starts, and before it logs a line. Any thread may pause when it wakes from a wait.
That holds in every Python process, so for the loops of nodes, routers and workers too, but not for the thread that runs
a test. A test that waits for one event and asserts another then fails often, and not once in a thousand runs.

ZCLUSTER_TEST_SEED chooses the pauses. The kernel still orders the threads, so a seed makes a failure likely, not
certain. A test that sets PYTHONPATH or has its own `sitecustomize` turns the pauses off in its child processes.
"""

import logging
import os
import queue
import random
import select
import sys
import threading
from functools import partial, partialmethod
from time import monotonic, sleep

CHANCE = 0.5
PAUSE_MIN_S = 0.01
PAUSE_MAX_S = 0.1
"""Well below an election timeout, since a test may rely on its leader."""
WORK_PER_PAUSE = 10
"""After a pause, a thread is left alone for this many times as long, so that busy loops make progress."""

seed = os.environ.get("ZCLUSTER_TEST_SEED", "1")
generator = random.Random(f"{seed}/{os.environ.get('PYTEST_CURRENT_TEST')}")
this_thread = threading.local()


def is_main_thread():
    return threading.get_ident() == threading.main_thread().ident


def pause(chance):
    if "pytest" in sys.modules and is_main_thread():
        return
    if generator.random() < chance:
        seconds = generator.uniform(PAUSE_MIN_S, PAUSE_MAX_S)
        sleep(seconds)
        this_thread.works_until = monotonic() + WORK_PER_PAUSE * seconds


def pause_and_call(owner, method, /, *arguments, **keywords):
    pause(CHANCE if is_main_thread() else 1)
    return method(owner, *arguments, **keywords)


def call_and_pause(owner, method, /, *arguments, **keywords):
    result = method(owner, *arguments, **keywords)
    if monotonic() >= getattr(this_thread, "works_until", 0):
        pause(CHANCE)
    return result


class LateQueue(queue.SimpleQueue):
    get = partialmethod(call_and_pause, queue.SimpleQueue.get)


class LateEpoll:
    """`select.epoll` allows no subclass."""

    open = getattr(select, "epoll", None)

    def __init__(self, *arguments, **keywords):
        self._epoll = self.open(*arguments, **keywords)
        self.poll = partial(call_and_pause, self._epoll, self.open.poll)

    def __getattr__(self, name):
        return getattr(self._epoll, name)

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._epoll.close()


# A plain function would count as a patch by the program, which zcluster sends to its tasks or warns about.
threading.Thread.run = partialmethod(pause_and_call, threading.Thread.run)
logging.Logger.handle = partialmethod(pause_and_call, logging.Logger.handle)
threading.Event.wait = partialmethod(call_and_pause, threading.Event.wait)
queue.SimpleQueue = LateQueue
if LateEpoll.open:
    select.epoll = LateEpoll
os.register_at_fork(after_in_parent=generator.random, after_in_child=lambda: generator.seed(generator.random()))

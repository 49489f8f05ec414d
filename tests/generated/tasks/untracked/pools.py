"""The pool of a generated script, whose arguments are "standard", or "spawn" or "fork" and a cluster's directory."""

from __future__ import annotations

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor


def execute(text):
    exec(text, vars(sys.modules["__main__"]))


def assign(name, value):
    setattr(sys.modules["__main__"], name, value)


class Pool:
    def __init__(self, executor):
        self.executor = executor

    def define(self, text):
        if isinstance(self.executor, ProcessPoolExecutor):
            self.executor.submit(execute, text).result()

    def share(self, name, value):
        if isinstance(self.executor, ProcessPoolExecutor):
            self.executor.submit(assign, name, value).result()

    def show(self, step, function, *args):
        try:
            if args and step % 2:
                print(step, *self.executor.map(function, args * 2))
            else:
                print(step, self.executor.submit(function, *args).result())
        except NameError as error:
            print(step, error)

    def close(self):
        self.executor.shutdown()


def open_pool(initializer, tasks_max):
    if sys.argv[1] == "standard":
        executor = ProcessPoolExecutor(1, multiprocessing.get_context("fork"), initializer)
        executor.submit(int).result()  # it forks at the first submit
        return Pool(executor)
    from zcluster import Executor

    context = multiprocessing.get_context(sys.argv[1])
    return Pool(Executor(sys.argv[2], context, initializer, max_tasks_per_child=tasks_max, track_changes=False))

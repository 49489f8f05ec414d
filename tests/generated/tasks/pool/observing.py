"""What a generated script prints. Its arguments are the module of its `Pool`, a start method and the file of runs."""

from __future__ import annotations

import hashlib
import importlib
import multiprocessing
import os
import re
import sys
from pathlib import Path

RUNS = "POOL_PROGRAM_RUNS"
TEXT_MAX = 200


def choose_pool():
    module, method, os.environ[RUNS] = sys.argv[1:]
    multiprocessing.set_start_method(method)
    return importlib.import_module(module).Pool


def log_run(*words):
    with open(os.environ[RUNS], "ab", buffering=0) as file:
        file.write(f"{words}\n".encode())


def attributes(error):
    """From Python 3.14 on, pickle's notes end with the value's place in a pool's private message. Leave those out."""
    found = dict(vars(error))
    notes = list(found.pop("__notes__", ()))
    while notes and re.fullmatch(r"when serializing (tuple|list) item \d+", notes[-1]):
        notes.pop()
    return found, notes


def describe(value):
    """Return one line, which differs for values of different types or content."""
    if isinstance(value, BaseException):
        parts = value.args, attributes(value), type(value.__cause__).__name__
        return f"raised {type(value).__name__} {describe(parts)}"
    text = ascii(value)
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}... {hashlib.sha256(text.encode()).hexdigest()}"


def attempt(function, *args, **kwargs):
    try:
        return function(*args, **kwargs)
    except Exception as error:
        return error


class Observer:
    """Prints the outcomes of one pool. With several workers, it sorts whatever has no fixed order."""

    def __init__(self, workers):
        self.arrange = list if workers == 1 else sorted
        self.called_back = []
        Path(os.environ[RUNS]).write_text("")

    def callbacks(self, step):
        return {
            "callback": lambda value: self.called_back.append(f"callback {step} {describe(value)}"),
            "error_callback": lambda error: self.called_back.append(f"error_callback {step} {describe(error)}"),
        }

    def value(self, step, value):
        print(step, type(value).__name__)
        for item in value if type(value) is list else [value]:
            print(step, describe(item))

    def results(self, step, results):
        for result in results:
            if isinstance(result, Exception):
                self.value(step, result)
            else:
                self.value(step, attempt(result.get))
                print(step, result.ready(), result.successful())
        print(step, "callbacks:", sum(line.split()[1] == str(step) for line in self.called_back))

    def imap(self, step, iterator, arrange=list):
        lines = []
        while not isinstance(outcome := attempt(next, iterator), StopIteration):
            lines.append(f"{step} {describe(outcome)}")
        print(*arrange(lines), sep="\n")

    def imap_unordered(self, step, iterator):
        self.imap(step, iterator, self.arrange)

    def effects(self):
        print(*self.arrange(self.called_back), sep="\n")
        for line in self.arrange(Path(os.environ[RUNS]).read_text().splitlines()):
            print("ran", line)

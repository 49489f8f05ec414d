"""Compare a task with a direct call at the moment of its submit. Each generated program imports a copy of this file.

A verdict is a line of the file `verdicts`. The module keeps no state, because zcluster would send that to the tasks.
"""

import json
import re
from contextlib import contextmanager
from functools import partial
from pathlib import Path

TIMEOUT_S = 60


def record(symptom, detail=""):
    with Path(__file__).with_name("verdicts").open("a") as verdicts:
        print(json.dumps({"symptom": symptom, "detail": detail}), file=verdicts)


def outcome(function):
    """Return the value or the exception's type as text, and the exception's message."""
    try:
        return repr(function()), ""
    except Exception as error:
        return f"raises {type(error).__name__}", str(error)


def judge(function, expected, fetch_result):
    actual, message = outcome(fetch_result)
    if actual == expected:
        record("right")
        return
    symptom = actual if actual.startswith("raises ") else "wrong value"
    name = getattr(function, "__qualname__", type(function).__name__)
    record(symptom, f"{name} called directly: {expected}; as a task: {actual} {message}")


def opaque(function):
    """Hide a function's source. zcluster would read it again for each call at the top of a script, which is slow."""

    def call(*arguments):
        return function(*arguments)

    return call


@opaque
def check_submit(pool, function, *arguments):
    expected, _ = outcome(partial(function, *arguments))
    judge(function, expected, lambda: pool.submit(function, *arguments).result(TIMEOUT_S))


@opaque
def check_map(pool, function, *arguments):
    columns = [[argument] * 3 for argument in arguments]
    expected, _ = outcome(lambda: list(map(function, *columns)))
    judge(function, expected, lambda: list(pool.map(function, *columns, timeout=TIMEOUT_S)))


@contextmanager
def pending(pool, function, *arguments):
    """Submit before the block, and ask for the result after it."""
    expected, _ = outcome(partial(function, *arguments))
    future = pool.submit(function, *arguments)
    yield
    judge(function, expected, partial(future.result, TIMEOUT_S))


def edit(file_name, part, version):
    """Change the "code" or the "data" of a module on disk. The file also grows, which outdates its bytecode."""
    path = Path(__file__).parent / file_name
    path.write_text(re.sub(rf'"{part} \d+"', f'"{part} {version}"', path.read_text()) + "\n")

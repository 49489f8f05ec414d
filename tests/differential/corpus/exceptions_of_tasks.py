"""Exceptions arrive with their type, arguments, attributes and notes, and the pool goes on."""

import subprocess
import sys
import traceback

from pools import Pool


class StatefulError(Exception):
    def __init__(self, message, code=0):
        super().__init__(message)
        self.code = code


def stateful():
    error = StatefulError("refused", code=7)
    error.add_note("a note")
    raise error


def group():
    raise ExceptionGroup("several", [ValueError(1), ExceptionGroup("inner", [KeyError("k")])])


def throw(error):
    raise error


if __name__ == "__main__":
    calls = [
        (stateful,),
        (group,),
        (open, "missing"),
        (sys.exit, 3),
        (throw, KeyboardInterrupt()),
        (next, iter(())),
        (bytes.decode, b"\xff"),
        (throw, subprocess.CalledProcessError(2, "make", output=b"out")),
        (throw, ValueError("\udcff")),
    ]
    with Pool(2) as pool:
        for call in calls:
            error = pool.submit(*call).exception()
            print(ascii(error), vars(error), getattr(error, "filename", None))
        print("in stateful" in "".join(traceback.format_exception(pool.submit(stateful).exception())))
        print(repr(pool.submit(ValueError, "returned").result()))
        try:
            list(pool.map(next, [iter("a"), iter("")]))
        except RuntimeError as error:
            print(error)

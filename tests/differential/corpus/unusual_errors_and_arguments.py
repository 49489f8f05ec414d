"""The pool gives no meaning of its own to unusual exceptions, to the shape of arguments, or to repeated calls."""

import asyncio
import collections
import concurrent.futures
import pathlib

from pools import Pool

Options = collections.namedtuple("Options", "convert text")


class DriverError(Exception):
    def __init__(self, code, text):
        self.code, self.text = code, text

    @property
    def args(self):
        return self.code, self.text


class TrainingError(Exception):
    def __init__(self, text, *, failures):
        super().__init__(text)
        self.failures = failures

    def __reduce__(self):
        return restore_error, (str(self), self.failures)


class Abort(BaseException):
    pass


class Multiplier:
    def __init__(self, factor):
        self.factor = factor

    def __call__(self, value):
        return self.factor * value


def restore_error(text, failures):
    return TrainingError(text, failures=failures)


def throw(kind, *args, **kwargs):
    raise kind(*args, **kwargs)


def given(*args, **kwargs):
    return args, kwargs


def apply(pair):
    return type(pair).__name__, pair[0](pair[1])


def leave_mark():
    with open("marks", "a") as file:
        file.write("x")


if __name__ == "__main__":
    with Pool(2) as pool:
        error = pool.submit(throw, DriverError, 5, "no memory").exception()
        print("read-only args:", type(error) is DriverError, error.args, error)
        error = pool.submit(throw, TrainingError, "failed", failures={0: KeyError("k")}).exception()
        print("own reducer:", repr(error), error.failures)
        kinds = BaseException, Abort, GeneratorExit, asyncio.CancelledError, concurrent.futures.CancelledError
        futures = [pool.submit(throw, kind, "stop") for kind in kinds]
        print("base exceptions:", [(repr(future.exception()), future.cancelled()) for future in futures])
        print("empty containers:", pool.submit(given, {}, [], x={"a": {}}).result(), list(pool.map(given, [{}, ()])))
        print("callable items:", list(pool.map(apply, [(Multiplier(2), 3), (len, "ab"), [Multiplier(3), "a"]])))
        print("named tuple by keyword:", pool.submit(apply, pair=Options(int, "7")).result())
        concurrent.futures.wait([pool.submit(leave_mark) for _ in range(6)])
        print("identical calls:", pathlib.Path("marks").read_text())

"""Pickling protocols of the script's classes, and callables of every kind, behave as in a process pool."""

import collections
import functools
import itertools
import operator
import re

from pools import Pool


class Connection:
    def __init__(self):
        self.address, self.handle = "db", (number for number in range(3))

    def __getstate__(self):
        return {"address": self.address}

    def __setstate__(self, state):
        vars(self).update(state, handle="reopened")


class Slotted:
    __slots__ = ("value",)

    def __call__(self, number):
        return self.value * number


class Delegating:
    def __init__(self):
        self.inner = {"key": 1}

    def __getattr__(self, name):
        try:
            return vars(self)["inner"][name]
        except KeyError:
            raise AttributeError(name) from None


class Outer:
    class Inner:
        @staticmethod
        def static(number):
            return number + 1

        @classmethod
        def named(cls, _):
            return cls.__qualname__


class Singleton:
    def __reduce__(self):
        return "ONLY"


ONLY = Singleton()


def decorated(function):
    @functools.wraps(function)
    def wrapper(*args):
        return "wrapped", function(*args)

    return wrapper


@decorated
def plain(number):
    return number


@functools.lru_cache
def fibonacci(number):
    return number if number < 2 else fibonacci(number - 1) + fibonacci(number - 2)


def is_only(value):
    return value is ONLY, value


def tally(word):
    counts = collections.defaultdict(collections.Counter)
    counts["letters"].update(word)
    return counts


def return_function():
    return plain


if __name__ == "__main__":
    slotted = Slotted()
    slotted.value = 3
    with Pool(2) as pool:
        print(pool.submit(vars, Connection()).result(), pool.submit(getattr, Delegating(), "key").result())
        for function in (slotted, Outer.Inner.static, Outer.Inner.named, plain, fibonacci, "{}!".format, [7, 8, 9].pop):
            print(list(pool.map(function, [2, 1, 0])))
        print(list(pool.map(operator.itemgetter(0), itertools.product("ab", repeat=2))))
        print(list(pool.map(str.upper, "ab")), list(pool.map(re.compile("a.").findall, ["abac"])))
        print([(there, back is ONLY) for there, back in pool.map(is_only, [ONLY] * 3)])
        print(pool.submit(tally, "aab").result(), pool.submit(return_function).result() is plain)

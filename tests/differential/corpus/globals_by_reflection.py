"""Tasks find the script's definitions without naming them."""

from __future__ import annotations

import dataclasses
import sys
import typing
from fractions import Fraction

from pools import Pool, write_module

write_module("formats.py", "class Format: pass\ndef known(): return [one.__name__ for one in Format.__subclasses__()]")
import formats  # noqa: E402

LIMIT = 3
TABLE = {number: str(number) for number in range(5000)}


class Rule:
    def last(self):
        return Third


class First(Rule):
    def last(self):
        return Third


class Second(Rule):
    pass


class Third(Rule):
    pass


class Json(formats.Format):
    pass


@dataclasses.dataclass
class Share:
    part: Fraction
    rule: Second | None = None


def handle_add(number):
    return number + LIMIT


def through_module():
    return formats.known()


def hints():
    return {name: str(kind).replace("__mp_", "__") for name, kind in typing.get_type_hints(Share).items()}


def subclasses():
    return [rule.__name__ for rule in Rule.__subclasses__()]


def by_name(name):
    return globals()[f"handle_{name}"](1), getattr(sys.modules[__name__], "limit".upper()), eval("TABLE[4999]")


if __name__ == "__main__":
    with Pool(1) as pool:
        for function in (through_module, hints, subclasses):
            print(pool.submit(function).result())
        print(pool.submit(by_name, "add").result())

"""Globals that share an object or a cell still share it, and an imported object is the module's own."""

import dataclasses
import os
import random
import sys
from dataclasses import MISSING
from os import environ
from random import random as draw
from random import seed

from pools import Pool, write_module

write_module(
    "stock.py",
    """
    NOTHING = object()
    prices = {"tea": 2}
    class Counter:
        count = 0
        def add(self): self.count += 1
    counter = Counter()
    add = counter.add
    def price(name, default=NOTHING): return prices[name] if default is NOTHING else default
    """,
)
import stock  # noqa: E402
from stock import NOTHING, add, prices  # noqa: E402

prices["cake"] = 5


def make_pair():
    count = 0

    def up():
        nonlocal count
        count += 1

    return up, lambda: count


@dataclasses.dataclass
class Node:
    name: str
    parent: object = None


class Unset:
    def __reduce__(self):
        return "UNSET"


up, current = make_pair()
left = {"log": []}
right = [left["log"]]
nodes = [Node(str(number)) for number in range(3)]
by_name = {node.name: node for node in nodes}
also = nodes
UNSET = Unset()
seeded = random.Random(7)
unseeded = random.Random()


def write():
    up()
    left["log"].append(1)
    nodes[1].parent = "set"
    prices["jam"] = 3
    add()
    environ["SET_BY_TASK"] = "yes"


def read():
    return current(), right, by_name["1"].parent, also is nodes, stock.price("jam"), stock.price("cake", NOTHING)


def imported():
    return stock.counter.count, os.getenv("SET_BY_TASK"), MISSING is dataclasses.MISSING, sys.modules["stock"] is stock


def repeatable(marker):
    seed(3)
    return draw(), random.random(), seeded.random(), 0 <= unseeded.random() < 1, marker is UNSET


if __name__ == "__main__":
    with Pool(1) as pool:
        for function in (write, read, imported):
            print(pool.submit(function).result())
        print(pool.submit(repeatable, UNSET).result())

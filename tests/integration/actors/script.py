"""A user's script for `test_calls`: its classes and functions are in `__main__`. Takes the cluster's directory."""

import dataclasses
import multiprocessing
import os
import sys
import threading

import zcluster
from tests.polling import until

rate = 2
calls = 0
lock = threading.Lock()


@dataclasses.dataclass
class Point:
    x: int

    def locked(self) -> bool:
        return lock.locked()


class Refusal(Exception):
    pass


class Shop:
    def apply(self, function, value):
        global calls
        calls += 1
        return function(value), rate, calls

    def count(self):
        return calls

    def move(self, point):
        if not isinstance(point, Point):
            raise Refusal(point)
        return Point(point.x + 1), lambda: rate


with zcluster.connect(sys.argv[1]) as client:
    shop = client.actor(Shop)
    rate = 3
    assert shop.apply(lambda value: value * rate, 10).result() == (30, 2, 1)  # each side has its own globals
    moved, rate_of_shop = shop.move(Point(1)).result()
    assert (moved, rate_of_shop(), moved.locked()) == (Point(2), 2, False)
    assert isinstance(shop.move(1).exception(), Refusal)
    assert client.submit(lambda: shop.move(Point(5)).result()[0]).result() == Point(6)

    @dataclasses.dataclass
    class Later:
        name: str

    stranger = client.actors.get("notes")  # of another program, which has none of these classes
    assert stranger.echo([Later("a"), Point(1)]).result() == [Later("a"), Point(1)]

    if (child := os.fork()) == 0:
        os._exit(shop.apply(abs, -1).result()[0] - 1)
    assert os.waitpid(child, 0)[1] == 0
    assert shop.apply(abs, -1).result() == (1, 2, 3)

    sender = multiprocessing.get_context("fork").Process(target=shop.apply, args=(len, bytes(8 << 20)))
    sender.start()  # it exits without waiting for the call, which is too large for the socket's buffer
    sender.join()
    until(lambda: shop.count().result() == 4)

stranger.note(b"x" * (1 << 20))  # arrives although the program exits at once

"""A program that uses a cluster under gevent, run by test_gevent.py: DIRECTORY and when to patch, `first` or `late`."""

from __future__ import annotations

import os
import sys
from functools import partial
from importlib import import_module
from typing import Any

gevent: Any = import_module("gevent")
if sys.argv[2] == "late":  # as with gunicorn --preload
    for name in (
        "client.kv.blocking",
        "client.kv.watch",
        "client.kv.lease",
        "coordination",
        "tasks.client.pool",
        "api",
    ):
        import_module(f"zcluster.{name}")
import_module("gevent.monkey").patch_all()
zcluster: Any = import_module("zcluster")
Lock: Any = import_module("zcluster.coordination").Lock


def together(*calls: Any) -> list[Any]:
    greenlets = [gevent.spawn(call) for call in calls]
    gevent.joinall(greenlets, raise_error=True)
    return [greenlet.value for greenlet in greenlets]


def store(client: Any, key: str) -> None:
    assert sorted(together(*[lambda: client.kv.increment(key)] * 50)) == list(range(1, 51))


def watches(client: Any, key: str) -> None:
    with client.kv.watch(key) as watch:
        with gevent.Timeout(0.01, False):
            watch.next()
        change, revision = together(watch.next, lambda: client.kv.put(key, b"v"))
        assert change == (key, b"v", revision)


def locks(client: Any, key: str) -> None:
    def add_one() -> None:
        with Lock(client, key):
            client.kv.put(key, (client.kv.get(key) or b"") + b"x")

    together(*[add_one] * 10)
    assert client.kv.get(key) == b"x" * 10
    gevent.spawn(Lock(client, key).acquire).get()
    add_one()  # the lock has ended with its greenlet


def tasks(client: Any, key: str) -> None:
    called_back = import_module("gevent.event").Event()
    client.submit(abs, -1).add_done_callback(lambda _: called_back.set())
    assert together(*[lambda: client.submit(pow, 2, 5).result()] * 5) == [32] * 5
    assert list(client.map(lambda number: number + 1, range(20))) == list(range(1, 21))
    called_back.wait()


def killed_caller(client: Any, key: str) -> None:
    callers = [gevent.spawn(client.kv.put, key, b"") for _ in range(5)]
    gevent.sleep(0)
    gevent.killall(callers[:3])
    gevent.joinall(callers[3:], raise_error=True)


def timeouts(client: Any, key: str) -> None:
    def call_with_time_limits(caller: int) -> None:
        for number in range(25):
            with gevent.Timeout(number / 20_000, False):
                assert client.kv.increment(f"{key}/{caller}/{number}", number + 1) == number + 1
                future = client.submit(abs, -number)
                future.add_done_callback(lambda _: None)
                assert future.result() == number
                with Lock(client, key, ttl=600):
                    pass
        with Lock(client, key, timeout=60):
            pass

    together(*[partial(call_with_time_limits, caller) for caller in range(4)])
    for stored, count in client.kv.list(f"{key}/").items():
        assert int(count) == int(stored.rpartition("/")[2]) + 1


def forked_child(client: Any, key: str) -> None:
    with client.kv.watch(key) as watch:
        pid = os.fork()
        if not pid:
            together(*[lambda: client.kv.increment(key)] * 20)
            os._exit(0)
        assert [watch.next().value for _ in range(20)][-1] == b"20"
        assert os.waitpid(pid, 0)[1] == 0


with zcluster.connect(sys.argv[1]) as connected:
    for check in (store, watches, locks, tasks, killed_caller, forked_child, timeouts):
        check(connected, f"{sys.argv[2]}/{check.__name__}")
        sys.stdout.write(f"{check.__name__}\n")
        sys.stdout.flush()
if sys.argv[2] == "late":
    os._exit(0)  # `logging`, imported before the patch, would complain of its lock while the interpreter ends

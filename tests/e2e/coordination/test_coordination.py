"""A lock never has two holders at once, and it passes to a waiter when its holder fails (docs/store.md).

The tests use real processes, and they kill leaders, suspend holders and partition the network.
"""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

import zcluster
from tests.polling import until
from zcluster.base import wire
from zcluster.coordination import Election, Lock, Semaphore
from zcluster.coordination.services_aio import AsyncRegistration

WATCHDOG_S = 60.0
COMMAND = [sys.executable, "-P", "-m", "zcluster"]
ROUNDS = 30

COUNT = """
import sys, zcluster
from zcluster.coordination import Lock
with zcluster.connect(sys.argv[1]) as client:
    lock = Lock(client, "counter")
    for _ in range(int(sys.argv[2])):
        with lock as token:
            number = int(client.kv.get("number") or 0)
            client.kv.append("tokens", b"%d " % token)
            client.kv.put("number", b"%d" % (number + 1))
"""
"""Loses counts if two are in at the same time."""

HOLD = """
import sys, zcluster
from zcluster.coordination import Lock
with zcluster.connect(sys.argv[1]) as client:
    for attempts_left in reversed(range(10)):
        try:
            client.register("holders", "here", ttl=1, name="holder")
            break
        except (zcluster.Timeout, zcluster.LeaseExpired):  # the machine has stalled for longer than the ttl
            if not attempts_left:
                raise
    lock = Lock(client, "l", ttl=1)
    print(lock.acquire(), flush=True)
    sys.stdin.readline()
    late = lock.transaction()
    late.put("k", b"too late")
    print(bool(late.commit()), lock.held, flush=True)
    sys.stdin.readline()
"""


@contextmanager
def program(*command: str) -> Iterator[subprocess.Popen[str]]:
    """Another process, which has ended afterwards."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def go_on(process: subprocess.Popen[str]) -> None:
    assert process.stdin is not None
    process.stdin.write("\n")
    process.stdin.flush()


def test_lock_has_one_holder_at_a_time_while_leaders_die() -> None:
    with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
        with client.kv.watch("number") as changes, ThreadPoolExecutor() as threads:

            def count() -> None:
                command = [sys.executable, "-c", COUNT, str(cluster.directory), str(ROUNDS)]
                try:
                    subprocess.run(command, timeout=WATCHDOG_S, check=True)
                finally:
                    changes.close()

            running = [threads.submit(count) for _ in range(4)]
            for _, value, _ in changes:
                if int(value or 0) % ROUNDS == 0:
                    cluster.wait_leader().kill()  # the change may be older than the previous kill
                    cluster.start()
            for each in running:
                each.result()
        assert client.kv.get("number") == b"%d" % (4 * ROUNDS)
        tokens = [int(token) for token in (client.kv.get("tokens") or b"").split()]
        assert len(tokens) == 4 * ROUNDS
        assert tokens == sorted(set(tokens))
        assert client.kv.list("zcluster/") == {}


@pytest.mark.medium(guide="store.md")
def test_holder_that_hangs_loses_its_turn_and_can_do_no_harm() -> None:
    with (
        zcluster.LocalCluster(nodes=3, workers=0) as cluster,
        cluster.connect() as client,
        program(sys.executable, "-c", HOLD, str(cluster.directory)) as holder,
    ):
        token = int(line(holder))
        lock = Lock(client, "l")
        living = client.services("holders").watch()
        assert (next(living) or next(living)) == {"holder": "here"}  # after a stall, it registers again
        holder.send_signal(signal.SIGSTOP)
        assert lock.acquire(timeout=WATCHDOG_S) > token
        assert next(living) == {}
        mine = lock.transaction()
        mine.put("k", b"mine")
        assert mine.commit()
        holder.send_signal(signal.SIGCONT)
        go_on(holder)
        assert line(holder) == "False False"
        assert client.kv.get("k") == b"mine"
        assert next(living) == {"holder": "here"}
        lock.release()


def test_lock_keeps_changing_hands_during_a_partition() -> None:
    with (
        zcluster.LocalCluster(nodes=3, workers=0) as cluster,
        cluster.connect() as client,
        cluster.connect() as other,
        ThreadPoolExecutor() as threads,
    ):
        lock, places, election = Lock(client, "l"), Semaphore(client, "s", 1), Election(client, "e")
        lock.acquire()
        places.acquire()
        election.campaign("first")
        leaders = Election(other, "e").observe()
        assert next(leaders) == "first"
        cluster.isolate("leader")
        waiting = [
            threads.submit(Lock(other, "l").acquire, WATCHDOG_S),
            threads.submit(Semaphore(other, "s", 1).acquire, WATCHDOG_S),
            threads.submit(Election(other, "e").campaign, "second", WATCHDOG_S),
        ]
        client.kv.put("served", b"again")
        assert lock.held and places.held and election.held
        assert not any(each.done() for each in waiting)
        lock.release()
        places.release()
        election.resign()
        for each in waiting:
            each.result()
        cluster.heal()
        assert next(leaders) == "second"


@pytest.fixture(scope="module")
def shared() -> Iterator[zcluster.LocalCluster]:
    """For the tests that break nothing."""
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        yield cluster


def test_locks_end_with_their_client_and_with_their_task(shared: zcluster.LocalCluster) -> None:
    def forget_to_release(client: zcluster.Client) -> int:
        return Lock(client, "task", ttl=3600).acquire()

    with shared.connect() as other:
        lost: list[str] = []
        with ThreadPoolExecutor(1) as thread, ThreadPoolExecutor(1) as waiter, shared.connect() as client:
            own, foreign = Lock(client, "own", ttl=3600), Lock(client, "foreign", ttl=3600)
            own.acquire()
            own.on_lost(lambda: lost.append("own"))
            thread.submit(lambda: (foreign.acquire(), foreign.on_lost(lambda: lost.append("foreign")))).result()
            with other.kv.watch("zcluster/") as changes:
                waiting = waiter.submit(own.acquire)
                changes.next(WATCHDOG_S)
            client.close()
            assert isinstance(waiting.exception(WATCHDOG_S), zcluster.Closed)
            assert (own.held, lost, other.kv.list("zcluster/lock/foreign/")) == (False, ["foreign"], {})
            with pytest.raises(zcluster.LeaseExpired):
                thread.submit(foreign.release).result()
        token = other.submit(forget_to_release, other).result(WATCHDOG_S)
        assert Lock(other, "task").acquire(WATCHDOG_S) > token


def test_watch_ends_with_its_reader_and_with_ctrl_c(shared: zcluster.LocalCluster) -> None:
    with shared.connect() as client:
        since = client.kv.put("a", b"1")
        watch = [*COMMAND, "-c", str(shared.directory), "watch", "--json", "--since", str(since - 1)]
        with program(*watch) as watching:
            assert json.loads(line(watching))["key"] == "a"
            watching.send_signal(signal.SIGINT)
            assert watching.wait(WATCHDOG_S) == 130
        with program(*watch) as watching:
            assert json.loads(line(watching))["value"] == "1"
            assert watching.stdout is not None
            watching.stdout.close()
            assert watching.wait(WATCHDOG_S) == 0


def test_coroutines_register_and_follow_instances() -> None:
    async def register_and_watch(client: zcluster.Client) -> None:
        changes = (await client.aio.services("web")).watch()
        assert await anext(changes) == {}
        async with client.aio.register("web", "here") as first:
            assert await anext(changes) == await client.aio.services("web") == {first.name: "here"}
        assert await anext(changes) == {}
        await changes.aclose()
        await client.options(retries=1).aio.register("web", "there", ttl=600, name="second")

    async def cancel_while_registering(client: zcluster.Client) -> None:
        registered = threading.Event()
        cancelled = threading.Event()

        def register():
            registration = client.register("web", "nowhere", ttl=600)
            registered.set()
            cancelled.wait(WATCHDOG_S)
            return registration

        task = asyncio.ensure_future(AsyncRegistration(register))
        await asyncio.to_thread(registered.wait, WATCHDOG_S)
        task.cancel()
        cancelled.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as witness:
        with cluster.connect() as client:
            asyncio.run(asyncio.wait_for(register_and_watch(client), WATCHDOG_S))
            assert witness.services("web") == {"second": "there"}
        assert witness.services("web") == {}
        asyncio.run(cancel_while_registering(witness))
        assert witness.services("web") == {}


@pytest.mark.medium
@pytest.mark.parametrize("limit", [{"key_bytes_max": 76}, {"transaction_ops_max": 1}, {"lease_keys_max": 2}], ids=str)
def test_registration_needs_room_for_only_its_entry(limit: dict[str, int]) -> None:
    with zcluster.LocalCluster(nodes=1, workers=0, **limit) as cluster, cluster.connect() as client:
        for name in ("a", None):
            with client.register("web", "here", ttl=3, name=name) as registration:
                lease = registration._record.instance.lease
                client.kv.backend.write((wire.OP_REVOKE, lease.id), 32, WATCHDOG_S)
                until(lambda: client.services("web") == {registration.name: "here"})
            assert client.services("web") == {}

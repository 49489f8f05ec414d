"""Real timers, and exceptions from another thread, interrupt a program beside a second thread, a lease and a watch."""

import ctypes
import itertools
import random
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from unittest.mock import patch

import pytest

import zcluster
from tests.depth import PACE_S, SEED, deep
from tests.e2e.interruptions.calls import WAIT_S
from tests.polling import until
from zcluster.base import wire
from zcluster.client.connection import ThreadConnection
from zcluster.coordination import Lock

socket_may_be_dropped = pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")
"""An exception that arrives before a new socket is stored leaves it to its finalizer, which closes it and warns."""


class TimeIsUpError(Exception):
    pass


@contextmanager
def handling(number, handler):
    earlier = signal.signal(number, lambda number, frame: handler())
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(number, earlier)


@contextmanager
def second_thread(client, key, tolerated=()):
    """Increment `key` beside the block, and check each answer."""
    stop = threading.Event()

    def count():
        least = most = 0
        while not stop.wait(PACE_S / 10):
            most += 1
            with suppress(*tolerated):
                answer = client.kv.increment(key, timeout=WAIT_S)
                assert least < answer <= most
                least = answer
        return least

    with ThreadPoolExecutor(1) as threads:
        counted = threads.submit(count)
        try:
            yield
            until(lambda: counted.done() or client.kv.get(key, timeout=WAIT_S))
        finally:
            stop.set()
        assert counted.result() > 0


def mixed_calls(client, name, token):
    assert client.kv.increment(f"{name}/{token}", timeout=WAIT_S) == 1
    assert client.submit(str, token).result(WAIT_S) == str(token)
    with Lock(client, name, ttl=10 * WAIT_S, timeout=WAIT_S):
        assert client.kv.get(f"{name}/{token}", timeout=WAIT_S) == b"1"


@pytest.mark.medium(guide="store.md")
def test_timers_disturb_no_other_call_thread_lease_or_watch(client, witness):
    chance = random.Random(SEED)
    heartbeats = []
    is_armed = False

    def on_timer():
        if chance.random() < 0.5:
            heartbeats.append(client.kv.increment("timers-heartbeat", timeout=WAIT_S))
        elif is_armed:
            raise TimeIsUpError

    lease = client.lease(ttl=WAIT_S)
    watch = client.kv.watch("timers/")
    interruptions = 0
    with handling(signal.SIGALRM, on_timer), second_thread(client, "timers-beside"):
        for token in itertools.count():
            try:
                is_armed = True
                signal.setitimer(signal.ITIMER_REAL, chance.uniform(0.00001, 0.002))
                mixed_calls(client, "timers", token)
                signal.setitimer(signal.ITIMER_REAL, 0)
                is_armed = False
            except TimeIsUpError:
                is_armed = False
                interruptions += 1
            if interruptions >= deep(150):
                break
    mixed_calls(client, "timers", "last")
    assert heartbeats == list(range(1, len(heartbeats) + 1))
    stored = witness.kv.list("timers/")
    assert set(stored.values()) == {b"1"}
    assert Counter(watch.next(WAIT_S).key for _ in stored) == Counter(list(stored))
    assert lease.revoke()


def test_a_lease_is_renewed_while_a_handler_sleeps_in_the_middle_of_a_call(client):
    def wait_for_renewal():
        valid_until = lease.valid_until
        until(lambda: lease.valid_until > valid_until)
        client.stream("slow-handler").append(b"from the handler")

    with client.lease(ttl=6) as lease, handling(signal.SIGALRM, wait_for_renewal):
        reader = client.stream("slow-handler").read(0, follow=True)
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        assert reader.next(WAIT_S).value == b"from the handler"
        assert lease.alive


def test_a_handler_that_would_wait_for_the_call_it_has_interrupted_is_refused(client, witness):
    lock = Lock(client, "contended", timeout=WAIT_S)
    reader = client.stream("contended").read(0, follow=True)

    def call_again(call, let_outer_call_end):
        with pytest.raises(zcluster.Conflict, match="Set a flag"):
            call()
        let_outer_call_end()

    rival = Lock(witness, "contended")
    with ThreadPoolExecutor(1) as other_thread:
        other_thread.submit(rival.acquire).result()
        with handling(signal.SIGALRM, lambda: call_again(lock.acquire, lambda: other_thread.submit(rival.release))):
            signal.setitimer(signal.ITIMER_REAL, 0.5)
            lock.acquire()
    lock.release()
    with handling(signal.SIGALRM, lambda: call_again(reader.next, lambda: client.stream("contended").append(b"1"))):
        signal.setitimer(signal.ITIMER_REAL, 0.5)
        assert reader.next(WAIT_S).value == b"1"


def raise_at(step, call):
    """Raise at a function's start or after a call into C, where Python delivers what another thread has sent."""

    def count(frame, event, argument):
        nonlocal step
        if event in ("call", "c_return") and frame.f_globals["__name__"].startswith("zcluster."):
            step -= 1
            if step == 0:
                raise TimeIsUpError

    try:
        sys.setprofile(count)
        with suppress(TimeIsUpError):
            call()
    finally:
        sys.setprofile(None)
    return step <= 0


@socket_may_be_dropped
@pytest.mark.medium(guide="store.md")
def test_an_exception_that_cannot_be_deferred_applies_no_write_twice_and_swaps_no_answer(client, witness):
    lease = client.lease(ttl=WAIT_S)
    with second_thread(client, "sent-beside", tolerated=[zcluster.Unknown]):
        for step in itertools.count(1):
            assert client.kv.increment("sent-steady", 1000, timeout=WAIT_S) == 1000 * step
            if not raise_at(step, lambda: client.kv.increment(f"sent/{step}", timeout=WAIT_S)):  # noqa: B023
                break
    assert step > 30
    assert set(witness.kv.list("sent/").values()) == {b"1"}
    keeper_of_lease = client.kv.backend._connected().session.standing._sources.values()
    assert any(lease in getattr(source, "all_leases", list)() for source in keeper_of_lease)


@socket_may_be_dropped
@pytest.mark.medium(guide="store.md")
def test_such_an_exception_leaves_no_lock_held_while_a_lane_is_opened(directory):
    for step in itertools.count(1):
        with zcluster.connect(directory) as client:
            connection = client.kv.backend._connected()
            client.kv.put("lane", b"", timeout=WAIT_S)  # the second call connects a lane
            assert raise_at(step, lambda: client.kv.put("lane", b"", timeout=WAIT_S))
            assert not connection.channel.is_entered(), step
            if connection._lanes._opening or connection._lanes._calls_without > 0:  # portable mode gets no lane
                break
    assert step > 10


class LeakingLock:
    """Raises once between the acquiring of `with lock` and its block, as Python 3.14 can."""

    def __init__(self, lock, step):
        self.lock = lock
        self.steps_left = step
        self.thread = threading.current_thread()

    def __getattr__(self, name):
        return getattr(self.lock, name)

    def __enter__(self):
        self.lock.acquire()
        if threading.current_thread() is self.thread:
            self.steps_left -= 1
            if self.steps_left == 0:
                raise TimeIsUpError

    def __exit__(self, *error):
        self.lock.release()


def give_up_a_question(connection):
    with patch.object(connection.channel, "send"), pytest.raises(zcluster.Timeout):
        connection.ask(wire.FETCH, b"", 0, 0.01)


@pytest.mark.parametrize("call", [give_up_a_question, ThreadConnection.close])
def test_a_lock_that_python_leaks_is_released(directory, call):
    for step in itertools.count(1):
        with zcluster.connect(directory) as client:
            connection = client.kv.backend._connected()
            lock = LeakingLock(connection.channel.lock, step)
            with patch.object(connection.channel, "lock", lock), suppress(TimeIsUpError):
                call(connection)
            assert not connection.channel.is_entered(), step
        if lock.steps_left > 0:
            break
    assert step > 2


def test_a_watch_says_so_if_such_an_exception_may_have_cost_it_changes(client, monkeypatch):
    def fail(*arguments):
        raise MemoryError

    watch = client.kv.watch("damaged/")
    connection = client.kv.backend._connected()
    with connection.channel.lock:  # so that no other thread meets the failure
        monkeypatch.setattr(connection.session, "write", fail)
    with pytest.raises(MemoryError):
        client.kv.put("damaged/1", b"")
    with pytest.raises(zcluster.Compacted, match="watch again"):
        watch.next(WAIT_S)
    assert client.kv.increment("damaged/2", timeout=WAIT_S) == 1


@socket_may_be_dropped
def test_a_thread_that_gets_a_time_limit_from_outside_leaves_the_client_usable(client):
    """Dramatiq and stopit end a thread's work in this way.

    The main thread opens each connection, which starts a thread. Such an exception can make `Thread.start` hang.
    """
    chance = random.Random(SEED)
    is_over = threading.Event()

    def work(began):
        with suppress(TimeIsUpError):
            began.set()
            while not is_over.is_set():
                client.kv.increment("limited", timeout=WAIT_S)

    assert client.kv.increment("after-limit", 0, timeout=WAIT_S) == 0
    try:
        for round_number in range(1, deep(30) + 1):
            began = threading.Event()
            thread = threading.Thread(target=work, args=(began,), daemon=True)
            thread.start()
            began.wait()
            time.sleep(chance.uniform(0, 0.003))  # the moment of the interruption, and not a wait for a state
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(TimeIsUpError))
            thread.join(WAIT_S)
            assert not thread.is_alive()
            assert client.kv.increment("after-limit", -1, timeout=WAIT_S) == -round_number
    finally:
        is_over.set()

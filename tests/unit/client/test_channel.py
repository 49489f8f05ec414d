"""Threads share a client's channel: one polls the socket and wakes the others. The peer is an echo server."""

from __future__ import annotations

import os
import queue
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator

import pytest

from tests.polling import until
from tests.unit.client.echo_server import TIMEOUT_S, Echo
from zcluster.base.types import MS, NEVER
from zcluster.client.channel import Channel
from zcluster.client.shield import shielded
from zcluster.client.waiters import Waiters
from zcluster.errors import Closed


class Client:
    """The smallest protocol on a channel: every message is answered by itself."""

    def __init__(self, endpoints: dict[int, str], **options: bool) -> None:
        self.answers: dict[bytes, int] = {}
        self.threads: dict[bytes, int] = {}
        self.writable: list[int] = []
        self.due = NEVER
        self.deadlines = threading.Event()
        self.channel = Channel(
            endpoints,
            None,
            self._on_message,
            self._on_deadline,
            lambda: self.due,
            on_writable=self._on_writable,
            **options,
        )

    def _on_message(self, key: int, parts: list[bytes], now: int) -> None:
        assert now <= time.monotonic_ns()
        self.answers[parts[-1]] = len(parts)
        self.threads[parts[-1]] = threading.get_ident()

    def _on_deadline(self, now: int) -> None:
        assert now >= self.due
        self.due = NEVER
        self.deadlines.set()

    def _on_writable(self, key: int) -> None:
        self.writable.append(key)

    @shielded  # like all code that takes the lock: on Python 3.14, an exception can leave `with` holding it
    def send(self, *parts: bytes, key: int = 1) -> bool:
        with self.channel.lock:
            return self.channel.send(key, list(parts))

    def call(self, *parts: bytes, key: int = 1) -> bytes:
        give_up = time.monotonic() + TIMEOUT_S
        while not self.send(*parts, key=key):
            assert time.monotonic() < give_up
            self.channel.wait(lambda: bool(self.writable), 0.05)
        assert self.channel.wait(lambda: parts[-1] in self.answers, TIMEOUT_S)
        return parts[-1]

    def until(self, holds: Callable[[], bool]) -> None:
        """Without driving: only the background thread works."""
        until(holds, TIMEOUT_S)


@pytest.fixture
def client(echo: Echo, endpoint: str) -> Iterator[Client]:
    one = Client({1: endpoint})
    yield one
    one.channel.close()


def test_the_background_thread_sleeps_through_a_long_wait_and_then_takes_over(client: Client) -> None:
    channel = client.channel
    client.call(b"connected")
    waiter = threading.Thread(target=channel.wait, args=(lambda: b"wake" in client.answers,))
    with channel.lock:
        client.due = time.monotonic_ns() + 20 * MS  # the background thread will look once while the waiter drives
        channel.kick()
    client.until(lambda: channel._background_until == client.due or client.deadlines.is_set())
    waiter.start()
    client.until(lambda: channel._driver and channel._background_until == NEVER)
    client.send(b"wake")
    waiter.join()
    client.send(b"later")
    client.until(lambda: b"later" in client.answers)


def test_the_waiting_thread_receives_for_itself(client: Client, echo: Echo) -> None:
    """Each answer is held until somebody drives, so that the background thread cannot be quicker."""
    client.call(b"first")
    me = threading.get_ident()

    def answer_the_driver() -> None:
        client.until(lambda: client.channel._driver == me)
        echo.hold = False

    for i in range(10):
        echo.hold = True
        helper = threading.Thread(target=answer_the_driver)
        helper.start()
        client.call(b"%d" % i)
        helper.join()
    assert [client.threads[b"%d" % i] for i in range(10)] == [me] * 10


@pytest.mark.shows(mistake="the descriptor is edge-triggered")
def test_answers_come_without_a_waiter(client: Client) -> None:
    client.call(b"first")
    assert client.send(b"alone")
    client.until(lambda: b"alone" in client.answers)


def test_the_background_thread_reports_an_exception_and_goes_on(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports: queue.SimpleQueue[threading.ExceptHookArgs] = queue.SimpleQueue()
    monkeypatch.setattr(threading, "excepthook", reports.put)
    has_run = threading.Event()
    with client.channel.lock:
        client.channel.after(sys.exit, "from a log handler")
        client.channel.after(has_run.set)
    client.channel.kick()
    assert reports.get(timeout=30).exc_type is SystemExit
    assert has_run.wait(30)


def test_multipart_messages_arrive_whole(client: Client) -> None:
    client.call(b"a", b"b", b"c")
    assert client.answers[b"c"] == 3
    big = os.urandom(1 << 20)
    client.call(b"head", big)
    assert client.answers[big] == 2


@pytest.mark.shows(mistake="a socket is used by two threads")
@pytest.mark.medium
def test_each_waiter_is_woken_for_its_own_answer(client: Client, echo: Echo) -> None:
    client.call(b"first")
    done: list[bytes] = []

    def run(base: int) -> None:
        for i in range(40):
            done.append(client.call(b"%d-%d" % (base, i)))

    threads = [threading.Thread(target=run, args=(n,)) for n in range(12)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert len(done) == 480


def test_a_driver_that_leaves_hands_over(client: Client, echo: Echo) -> None:
    client.call(b"first")
    echo.hold = True
    assert client.send(b"late")
    driving = threading.Event()

    def drive() -> None:
        driving.set()
        client.channel.wait(lambda: False, 0.1)

    driver = threading.Thread(target=drive)
    driver.start()
    driving.wait(TIMEOUT_S)
    answered: list[bool] = []
    follower = threading.Thread(
        target=lambda: answered.append(client.channel.wait(lambda: b"late" in client.answers, TIMEOUT_S))
    )
    follower.start()
    driver.join()
    echo.hold = False
    follower.join(TIMEOUT_S)
    assert answered == [True]


def test_wait_times_out_and_says_so(client: Client) -> None:
    began = time.monotonic()
    assert not client.channel.wait(lambda: False, 0.02)
    assert 0.015 < time.monotonic() - began < 5
    assert client.channel.wait(lambda: True, 0)


def test_kick_makes_waiters_check_again(client: Client) -> None:
    changed = threading.Event()

    def change() -> None:
        with client.channel.lock:
            changed.set()
        client.channel.kick(recheck=True)

    threading.Timer(0.01, change).start()
    assert client.channel.wait(changed.is_set, TIMEOUT_S)


def test_deadlines_are_met_by_either_thread(client: Client) -> None:
    client.due = time.monotonic_ns() + 5 * MS
    client.channel.kick()
    assert client.deadlines.wait(TIMEOUT_S)
    client.deadlines.clear()
    client.due = time.monotonic_ns() + 5 * MS
    assert client.channel.wait(client.deadlines.is_set, TIMEOUT_S)


@pytest.mark.shows(mistake="messages are queued for connections that do not exist, and arrive stale")
def test_failed_send_is_followed_by_on_writable(endpoint: str) -> None:
    client = Client({1: endpoint})
    try:
        assert not client.send(b"x")
        assert not client.send(b"x", key=9)
        echo = Echo(endpoint)
        try:
            client.until(lambda: client.writable == [1])
            client.call(b"x")
        finally:
            echo.close()
    finally:
        client.channel.close()


def test_a_probe_announces_every_new_connection(endpoint: str) -> None:
    client = Client({1: endpoint}, probe=True)
    client.channel.kick()
    try:
        for _ in range(2):
            echo = Echo(endpoint)
            client.until(lambda: b"" in client.answers)
            client.answers.clear()
            echo.close()
    finally:
        client.channel.close()


def test_connections_come_and_go(client: Client, endpoint: str) -> None:
    client.channel.connect(2, endpoint)
    client.call(b"two", key=2)
    client.channel.remove(2)
    assert not client.send(b"gone", key=2)
    client.channel.connect(1, endpoint)
    client.call(b"one again")


def test_after_runs_without_the_lock(client: Client) -> None:
    client.call(b"first")
    done: list[bytes] = []
    free: list[bool] = []

    def take() -> None:
        with client.channel.lock:
            free.append(True)

    def more() -> None:
        taker = threading.Thread(target=take)
        taker.start()
        taker.join()
        done.append(b"x")

    def nested() -> None:
        done.append(client.call(b"nested"))

    with client.channel.lock:
        client.channel.after(nested)
        client.channel.after((1).__truediv__, 0)
    client.until(lambda: done == [b"nested"])
    with client.channel.lock:
        client.channel.after(more)
    client.until(lambda: len(done) == 2)
    assert free == [True]


@pytest.mark.medium
def test_ctrl_c_leaves_the_channel_usable(client: Client, echo: Echo) -> None:
    client.call(b"first")
    for i in range(20):
        timer = threading.Timer(0.002 * (i % 5), os.kill, (os.getpid(), signal.SIGINT))
        with pytest.raises(KeyboardInterrupt):
            timer.start()
            while True:
                client.call(b"%d" % i, b"second part")
        timer.join()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    client.answers.clear()
    client.call(b"a", b"after")
    assert set(client.answers.values()) == {2}  # no message was cut in half


def test_a_wait_that_ends_just_before_the_close_has_its_result(client: Client) -> None:
    def done() -> bool:
        was_done = client.channel.closed
        client.channel.close()
        return was_done

    assert client.channel.wait(done)


def test_closing_wakes_waiters_and_is_final(client: Client) -> None:
    errors: list[BaseException] = []
    waiting = threading.Event()

    def run() -> None:
        waiting.set()
        try:
            client.channel.wait(lambda: False)
        except Closed as error:
            errors.append(error)

    threads = [threading.Thread(target=run) for _ in range(3)]
    for thread in threads:
        thread.start()
    waiting.wait(TIMEOUT_S)
    client.channel.close()
    client.channel.close()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert len(errors) == 3
    assert not client.send(b"x")
    with pytest.raises(Closed):
        client.channel.wait(lambda: False)


class Sleep:
    """The set that the background thread sleeps on; `endless` is set while it sleeps with no end in sight."""

    def __init__(self, epoll: select.epoll) -> None:
        self.endless = threading.Event()
        self._epoll = epoll
        self.modify, self.close = epoll.modify, epoll.close

    def poll(self, timeout_s: float) -> list[tuple[int, int]]:
        if timeout_s >= 3600:
            self.endless.set()
        found = self._epoll.poll(timeout_s)
        self.endless.clear()
        return found


def test_an_idle_channel_costs_nothing(client: Client) -> None:
    """It sleeps until something happens; there is no tick."""
    sleep = Sleep(client.channel._outer)
    object.__setattr__(client.channel, "_outer", sleep)
    client.call(b"first")
    assert sleep.endless.wait(TIMEOUT_S)
    assert client.send(b"second")
    client.until(lambda: b"second" in client.answers)
    assert sleep.endless.wait(TIMEOUT_S)


def test_background_thread_does_not_wake_for_the_timeout_of_a_driver(client: Client) -> None:
    channel, stop = client.channel, threading.Event()
    client.due = time.monotonic_ns() + 20 * 10**6  # wakes the background thread, usually while the driver waits
    channel.kick()
    driver = threading.Thread(target=channel.wait, args=(stop.is_set, 100 * TIMEOUT_S))
    driver.start()
    try:
        client.until(lambda: client.deadlines.is_set() and channel._background_until == NEVER)
    finally:
        stop.set()
        channel.kick(recheck=True)
        driver.join()


def test_a_handover_that_is_repeated_promotes_the_same_waiter() -> None:
    waiters = Waiters()
    waiters.join(1, lambda: True)
    second = waiters.join(2, lambda: False)
    third = waiters.join(3, lambda: False)
    assert waiters.promote_next() is second
    assert waiters.promote_next() is second
    assert not third.promoted
    waiters.leave(second)
    assert waiters.promote_next() is third

"""Blocking calls take lanes, and keep every promise of the store there."""

from __future__ import annotations

import multiprocessing
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zcluster
from tests.e2e.judging import both_engines
from tests.polling import until
from tests.skips import linux_only
from zcluster.client.lanes import CLIENT_LANES_MAX, Lanes
from zcluster.client.session import ClientSession
from zcluster.coordination import Lock

pytestmark = linux_only("lanes")


@pytest.fixture
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=0) as started:
        yield started


@pytest.fixture
def client(cluster):
    """A client that has a lane."""
    with cluster.connect() as connected:
        for _ in range(5):
            connected.kv.put("warm", b"up")
        yield connected


@zcluster.job
def greet(name: str) -> None:
    pass


def test_the_calls_of_a_web_server_bypass_the_session(cluster, client, monkeypatch):
    def calls():
        client.kv.put("key", b"value", ttl=60)
        assert client.kv.get("key") == client.kv.get("key", consistency="eventual") == b"value"
        client.kv.increment("visits")
        transaction = client.kv.transaction()
        transaction.put("key", b"other")
        assert transaction.commit()
        client.stream("events").append(b"seen")
        client.jobs.enqueue(greet, "ada")
        with Lock(client, "cart"):
            pass

    calls()
    queued = []
    for name in ("write", "write_all", "read", "read_all", "adopt"):
        original = getattr(ClientSession, name)
        monkeypatch.setattr(ClientSession, name, lambda *a, f=original, **k: queued.append(a[1]) or f(*a, **k))
    calls()
    assert queued == []


def test_a_client_with_a_lane_opens_no_datagram_socket(cluster, client):
    for _ in range(100):
        client.kv.increment("count")
    assert list(Path(cluster.spec.socket_directory).glob("client-*")) == []


def test_large_values_and_errors_come_back(client):
    value = bytes(range(256)) * 1000
    client.kv.put("large", value[:50_000])
    for size in range(50_000, 70_000, 10_000):
        assert client.kv.append("large", value[size : size + 10_000]) == value[: size + 10_000]
    assert all(client.kv.get("large") == value[:70_000] for _ in range(70))
    with pytest.raises(zcluster.InvalidInput):
        client.kv.increment("large")


def interrupt_an_append(cluster, client):
    """Pause the node, and leave an append of b"a" through a signal handler's exception."""

    def interrupt(number, frame):
        raise FileNotFoundError(2, "of the handler")

    cluster.pause("n1")
    previous = signal.signal(signal.SIGUSR1, interrupt)
    threading.Timer(0.1, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1)).start()
    try:
        with pytest.raises(FileNotFoundError, match="of the handler"):
            client.kv.append("log", b"a", timeout=60)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_an_interrupted_write_stays_ahead_of_the_next(cluster, client):
    interrupt_an_append(cluster, client)
    resume = threading.Timer(0.1, cluster.resume, ("n1",))
    resume.start()
    assert client.kv.append("log", b"b", timeout=60) == b"ab"
    resume.join()


def test_an_interrupted_write_goes_on_after_its_node_has_died(cluster, client):
    interrupt_an_append(cluster, client)
    cluster.kill("n1")  # it has never read the lane
    cluster.start("n1")
    until(lambda: client.kv.get("log", timeout=60))
    assert client.kv.append("log", b"b", timeout=60) == b"ab"


def test_a_handlers_write_comes_after_the_one_that_it_interrupts():
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:
        for _ in range(5):
            client.kv.put("state", b"starting")
        cluster.pause("leader")
        previous = signal.signal(signal.SIGUSR1, lambda *_: client.kv.put("state", b"stopping", timeout=60))
        threading.Timer(0.003, signal.pthread_kill, (threading.get_ident(), signal.SIGUSR1)).start()
        try:
            client.kv.put("state", b"running", timeout=60)
            until(lambda: client.kv.get("state", timeout=60) == b"stopping")
        finally:
            signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("size_bytes", [1, 100_000])
def test_a_write_that_has_timed_out_does_not_override_the_next(cluster, client, size_bytes):
    cluster.pause("n1")
    with pytest.raises(zcluster.Unknown):
        client.kv.put("key", bytes(size_bytes), timeout=0.05)
    resume = threading.Timer(0.1, cluster.resume, ("n1",))
    resume.start()
    client.kv.put("key", b"second", timeout=60)
    resume.join()
    client.kv.put("other", bytes(100_000))
    assert client.kv.get("key") == b"second"


@pytest.mark.parametrize("value", [b"small", bytes(100_000)], ids=["small", "large"])
def test_a_late_reply_on_the_lane_answers_the_call(cluster, client, monkeypatch, value):
    client.kv.put("key", value)
    connection = client.kv.backend._connected()
    monkeypatch.setattr(connection.channel, "send", lambda key, parts: True)  # no second attempt arrives

    def answer_late(call):
        cluster.pause("n1")
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(call)
            until(lambda: connection._lanes._silent)
            cluster.resume("n1")
            return waiting.result()

    assert [answer_late(lambda: client.kv.increment("count", timeout=30)) for _ in range(2)] == [1, 2]
    assert answer_late(lambda: client.kv.get("key", timeout=30)) == value


def test_lanes_whose_replies_never_come_are_given_up(cluster, client):
    lanes: Lanes = client.kv.backend._connected()._lanes
    cluster.pause("n1")
    for silent_count in (1, 0):
        with pytest.raises(zcluster.Timeout):
            client.kv.get("warm", timeout=0.02)
        assert len(lanes._silent) == silent_count


def test_calls_go_on_after_select_poll_is_patched_away(cluster, monkeypatch):
    with cluster.connect() as client:
        client.kv.put("count", b"0")
        monkeypatch.delattr("select.poll")
        assert [client.kv.increment("count") for _ in range(4)] == [1, 2, 3, 4]
        monkeypatch.undo()


def test_a_write_to_a_dead_node_is_certainly_not_applied(cluster, client):
    connection = client.kv.backend._connected()

    def is_disconnected():
        with connection.channel.lock:
            return not connection.channel.send(connection.session.nodes.leader, [b""])

    cluster.kill("n1")
    until(is_disconnected)  # ZeroMQ takes a message until its thread has seen the exit
    with pytest.raises(zcluster.NoQuorum):
        client.kv.put("key", b"value", timeout=0.5)


def test_closing_the_client_ends_a_wait_on_a_lane(cluster, client, monkeypatch):
    monkeypatch.setattr("zcluster.client.lanes.SILENCE_NS", 600 * 10**9)
    lanes: Lanes = client.kv.backend._connected()._lanes
    cluster.pause("n1")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.kv.put, "key", b"value", timeout=600)
        until(lambda: not any(lanes._idle.values()))
        client.close()
        assert isinstance(waiting.exception(60), zcluster.Unknown | zcluster.Closed)


def test_threads_beyond_the_lanes_share_the_connection(client):
    threads = 2 * CLIENT_LANES_MAX
    with ThreadPoolExecutor(threads) as pool:
        counts = list(pool.map(lambda _: client.kv.increment("count"), range(40 * threads)))
    assert sorted(counts) == list(range(1, 40 * threads + 1))


def count_until(directory, stop, answers):
    with zcluster.connect(directory) as client:
        counts = []
        while not stop.is_set():
            counts.append(client.kv.increment("count", timeout=60))
            time.sleep(0.002)
        answers.put(counts)


@both_engines
def test_each_write_of_many_processes_applies_once_under_faults_of_the_leader():
    context = multiprocessing.get_context("spawn")
    stop, answers = context.Event(), context.Queue()
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:

        def wait_for_writes():
            goal = int(client.kv.get("count", timeout=60) or 0) + 150
            until(lambda: int(client.kv.get("count", timeout=60) or 0) >= goal)

        callers = [context.Process(target=count_until, args=(cluster.directory, stop, answers)) for _ in range(4)]
        for caller in callers:
            caller.start()
        try:
            for inject, undo in [(cluster.kill, cluster.start), (cluster.pause, cluster.resume)]:
                wait_for_writes()
                inject("leader")
                wait_for_writes()
                undo("all")
                cluster.wait_healthy()
            cluster.partition("leader")
            wait_for_writes()
            cluster.heal()
        finally:
            stop.set()
        counts = sorted(count for _ in callers for count in answers.get(timeout=120))
        for caller in callers:
            caller.join()
        assert counts == list(range(1, int(client.kv.get("count")) + 1))

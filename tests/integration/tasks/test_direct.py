"""A worker sends results directly to the client where it can. Otherwise they still arrive through the router."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.integration.tasks.processes import TIMEOUT_S, Processes
from tests.polling import until
from zcluster.config import ClusterSpec, NodeSpec, make_settings
from zcluster.tasks import protocol as p
from zcluster.tasks.client.pool import TaskPool
from zcluster.tasks.direct import ANSWER_BYTES_MAX, Answers, answers_endpoint, remove_endpoint
from zcluster.transport.datagrams import DatagramReceiver

CLIENT = 77
ANSWER = p.pack(p.ANSWER, p.Result(1, p.RETURNED, b"answer"))


@pytest.fixture
def spec(tmp_path: Path, short_directory: str) -> ClusterSpec:
    return _spec(tmp_path, short_directory + "/a")


def _spec(path: Path, sockets: str, transport: str = "ipc") -> ClusterSpec:
    settings = make_settings(nodes=1, workers=1, transport=transport)
    return ClusterSpec(
        format=1,
        name="t",
        cluster_id="c1",
        settings=settings,
        nodes=(NodeSpec("n1", 1),),
        socket_directory=sockets,
        directory=str(path),
    )


@pytest.fixture
def client(spec: ClusterSpec) -> Iterator[DatagramReceiver]:
    endpoint = answers_endpoint(spec, CLIENT)
    assert endpoint is not None
    one = DatagramReceiver(endpoint)
    yield one
    one.close()


def test_an_answer_arrives_at_once(spec: ClusterSpec, client: DatagramReceiver) -> None:
    answers = Answers(spec.socket_directory)
    assert answers.send(CLIENT, 1, p.RETURNED, b"answer")
    assert client.receive() == ANSWER
    assert not answers.send(CLIENT, 1, p.RETURNED, bytes(ANSWER_BYTES_MAX + 1))
    answers.close()


def test_a_client_that_is_not_there_or_does_not_read_is_not_waited_for(
    spec: ClusterSpec, client: DatagramReceiver
) -> None:
    answers = Answers(spec.socket_directory)
    assert not answers.send(CLIENT + 1, 1, p.RETURNED, b"lost")
    sent = 0
    while answers.send(CLIENT, 1, p.RETURNED, b"answer"):
        sent += 1
    assert [client.receive() for _ in range(sent)] == [ANSWER] * sent
    assert client.receive() is None
    answers.close()


def test_tcp_has_no_short_cut(tmp_path: Path) -> None:
    assert answers_endpoint(_spec(tmp_path, "/s", "tcp"), CLIENT) is None
    assert answers_endpoint(_spec(tmp_path, "/" + "s" * 200), CLIENT) is None


def test_what_a_killed_client_leaves_is_removed(spec: ClusterSpec) -> None:
    path = Path(spec.socket_directory) / f"client-{CLIENT:x}"
    path.touch()
    remove_endpoint(spec, CLIENT)
    assert not path.exists()
    remove_endpoint(spec, CLIENT)  # nothing to remove is fine


def touch_and_wait(started: str, release: str) -> int:
    Path(started).touch()
    until(Path(release).exists)
    return os.getpid()


def test_an_answer_needs_no_router_and_the_router_learns_of_it(tmp_path: Path, short_directory: str) -> None:
    with Processes(tmp_path / "c", short_directory + "/b", workers=1) as processes, TaskPool(processes.spec) as pool:
        started, release = tmp_path / "started", tmp_path / "release"
        future = pool.submit(touch_and_wait, str(started), str(release))
        until(started.exists)
        assert processes.router is not None
        processes.router.send_signal(signal.SIGSTOP)
        try:
            release.touch()
            assert future.result(TIMEOUT_S) == processes.runner("n1.w1")
        finally:
            processes.router.send_signal(signal.SIGCONT)
        assert processes.wait_status(lambda s: s["running"] == 0)["done_total"] == 1
        assert pool.submit(abs, -3).result(TIMEOUT_S) == 3
    assert not list(Path(short_directory, "b").glob("client-*"))  # the pool has cleaned up behind itself

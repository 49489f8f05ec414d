"""The router admits, refuses and drops clients and workers, and loses nothing for those that are slow."""

from __future__ import annotations

import errno

import pytest
import zmq

from tests.unit.tasks.dispatcher_bench import A, B, C, F, P
from tests.unit.tasks.router_bench import Client, Peer, Worker, open_bench
from zcluster.base.types import MS, SECOND
from zcluster.tasks import protocol as p
from zcluster.tasks import queries
from zcluster.tasks.failures import FailedRun, Failure
from zcluster.tasks.hosting import Hosted
from zcluster.tasks.router import loop, sockets
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.frontend import Frontend
from zcluster.tasks.running import record_path

both_kinds = pytest.mark.parametrize("kind", [Client, Worker])


@pytest.fixture
def bench(tmp_path):
    with open_bench(tmp_path) as bench:
        yield bench


def count_peers(bench):
    status = bench.ask()
    return status["clients"] + len(status["workers"])


# -- joining ----------------------------------------------------------------------------------------------------------
@both_kinds
@pytest.mark.parametrize(
    ("difference", "advice"),
    [
        ({"cluster_id": "c0"}, "connect again"),
        ({"protocol": p.PROTOCOL - 1}, "upgrade it and start it again"),
        ({"protocol": p.PROTOCOL + 1}, "upgrade it node by node"),
        ({"python": "2.7"}, f"use Python {p.PYTHON} here"),
    ],
)
def test_a_peer_that_does_not_fit_is_refused_with_advice(bench, kind, difference, advice):
    (refusal,) = kind(bench).join(**difference).read(p.REFUSED)
    assert advice in refusal.text and refusal.protocol == p.PROTOCOL
    assert count_peers(bench) == 0


def test_a_client_whose_runners_are_its_forks_may_have_another_python(bench):
    assert Client(bench).join(python="2.7", forked=True).read(p.REFUSED) == []
    assert count_peers(bench) == 1


def test_the_latest_refused_peers_are_not_asked_to_introduce_themselves(bench, monkeypatch):
    monkeypatch.setattr(sockets, "REFUSED_MAX", 2)
    refused = [Client(bench).join(cluster_id="c0") for _ in range(3)]
    for client in refused:
        client.send(p.PING)
    assert [len(client.read(p.WHO)) for client in refused] == [1, 0, 0]


@both_kinds
def test_a_peer_that_has_died_since_its_introduction_is_not_admitted(bench, kind):
    peer = kind(bench)
    bench.exited.add(peer.pid)
    peer.join()
    assert count_peers(bench) == 0


def test_unknown_peers_are_asked_to_introduce_themselves(bench):
    client, worker = Client(bench), Worker(bench)
    client.submit(1)
    worker.done(1)
    assert (len(client.read(p.WHO)), len(worker.read(p.WHO))) == (1, 1)
    status = bench.ask()
    assert (status["queued"], status["done_total"], status["dropped_garbage"]) == (0, 0, 0)


def test_a_message_on_the_wrong_socket_is_dropped_and_counted(bench):
    client, worker = bench.client(), bench.worker()
    client.send(p.DONE, p.Done(1))
    worker.send(p.BYE)
    assert (bench.ask()["dropped_garbage"], count_peers(bench)) == (2, 2)


def test_a_second_report_on_one_connection_moves_no_task(bench):
    worker = bench.worker()
    bench.client().submit(1)
    assert worker.join().tasks() == [1]


def test_a_worker_that_reconnects_gets_the_task_that_it_has_missed(bench):
    client, worker = bench.client(), bench.worker()
    worker.disconnect()
    client.submit(1)
    worker.connect()
    assert worker.join().tasks() == [1]
    assert len(bench.ask()["workers"]) == 1


def test_a_client_that_reconnects_gets_the_result_that_it_has_missed(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    client.disconnect()
    worker.done(1)
    client.connect()
    assert client.join().results() == [p.Result(1, p.RETURNED, b"")]


def test_idle_clients_hear_of_each_change_in_the_number_of_workers(bench):
    client = bench.client()
    first, _ = bench.worker("w1"), bench.worker("w2")
    first.exit()
    assert [update.workers for update in client.read(p.UPDATE)] == [0, 1, 2, 1]


# -- a new router -----------------------------------------------------------------------------------------------------
def test_a_resubmitted_task_waits_for_the_worker_that_runs_it_until_that_dies(bench):
    earlier = bench.worker("w1")
    earlier.start(1)
    bench.restart()
    other = bench.worker("w2")
    bench.client().submit(1, flags=p.RESUBMITTED)
    assert other.tasks() == []
    earlier.exit()
    assert other.tasks() == [1]


def test_neither_a_dead_workers_record_nor_a_damaged_one_delays_resubmitted_tasks(bench):
    earlier = bench.worker("w1")
    earlier.start(1)
    earlier.exit()
    bench.wait(Backend.VERDICT_NS)
    record_path(bench.spec.path / "run", "w0").write_bytes(b"damaged")
    bench.restart()
    other = bench.worker("w2")
    bench.client().submit(1, flags=p.RESUBMITTED)
    assert other.tasks() == [1]


# -- workers ----------------------------------------------------------------------------------------------------------
def test_a_repeated_message_of_a_worker_counts_once(bench):
    client, worker = bench.client(), bench.worker()
    output = p.Output("w1", 1, b"once\n", 1)
    for _ in range(2):
        worker.send(p.DONE, p.Done(1, output=[p.ClientOutput(A, output)]))
    assert [piece for printed in client.read(p.PRINTED) for piece in printed.output] == [output]


@pytest.mark.parametrize(
    ("fields", "at_once"),
    [
        ({}, []),
        ({"payload": bytes(Backend.UNACKNOWLEDGED_BYTES_MAX)}, [1]),
        ({"failures": [Failure("m:f", FailedRun(A, 1, "KeyError"))]}, [1]),
    ],
    ids=["small", "large", "failed"],
)
def test_only_large_results_and_failures_are_acknowledged_at_once(bench, fields, at_once):
    worker = bench.worker()
    bench.client().submit(1)
    assert worker.tasks() == [1]
    worker.done(1, **fields)
    assert [work.acknowledged for work in worker.read(p.WORK)] == at_once
    bench.wait(SECOND)
    assert at_once + [work.acknowledged for work in worker.read(p.WORK)] == [1]


def test_buffers_pass_through_the_router_in_both_directions(bench):
    client, worker = bench.client(), bench.worker()
    task = p.Submission(1, F.key, C.key, b"", buffer_count=2)
    client.send(p.SUBMIT, p.Submit([P, F], [C], [], [task]), buffers=[b"first", b"second"])
    assert worker.inbox[-1][1:] == [b"first", b"second"]
    result = p.RunResult(p.TaskId(A, 1), p.RETURNED, b"", buffer_count=1)
    worker.send(p.DONE, p.Done(1, [result]), buffers=[b"value"])
    assert client.inbox[-1][1:] == [b"value"]


def test_a_worker_is_told_to_end_a_task_that_is_cancelled_while_it_runs(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    client.send(p.CANCEL, p.Cancel([1], running=True))
    assert worker.read(p.END) == [[p.TaskId(A, 1)]]


def test_an_idle_worker_that_answers_no_ping_gets_no_task_until_it_does(bench):
    client, worker = bench.client(), bench.worker()
    bench.wait(Backend.SILENT_NS + SECOND)
    assert worker.read(p.PING)
    client.submit(1)
    assert worker.tasks() == []
    worker.send(p.PONG)
    assert worker.tasks() == [1]


@pytest.mark.parametrize("has_gates", [True, False])
def test_a_stopped_worker_loses_the_task_that_it_has_not_read(bench, has_gates):
    stopped = bench.worker("w1", has_gates=has_gates)
    bench.client().submit(1)
    other = bench.worker("w2")
    bench.stopped.add(stopped.pid)
    bench.wait(SECOND)
    assert other.tasks() == ([1] if has_gates else [])  # without its revocation flags, the task could run twice
    if has_gates:
        assert stopped.read(p.WORK)[-1].revoked == [p.TaskId(A, 1)]


def test_the_task_of_a_dead_worker_without_a_record_runs_again_uncharged(bench):
    dead = bench.worker("w1", has_record=False, has_gates=False)
    bench.client().submit(1)
    bench.wait(10 * MS)
    dead.exit()
    bench.wait(Backend.VERDICT_NS)
    assert [task["attempt"] for task in bench.ask(queries.ListTasks(5))["queue"]] == [1]


def test_a_result_that_arrives_just_after_its_workers_death_counts(bench):
    client, dead = bench.client(), bench.worker("w1")
    client.submit(1)
    other = bench.worker("w2")
    dead.exit()
    client.send(p.CANCEL, p.Cancel([1], running=True))
    dead.done(1, payload=b"late")
    bench.wait(Backend.VERDICT_NS)
    assert (client.results(), other.tasks()) == ([p.Result(1, p.RETURNED, b"late")], [])
    assert bench.ask()["dropped_garbage"] == 0


def test_reports_and_queries_about_actors_reach_the_host(bench):
    heard = []
    bench.backend.on_hosted = lambda peer, reports, now: heard.append((peer.name, reports))
    bench.worker().send(p.HOSTED, [Hosted("a1", 1)])
    assert heard == [("w1", [Hosted("a1", 1)])]
    bench.actors.create.side_effect = lambda record: f"id of {record['name']}"
    assert bench.ask(queries.CreateActor({"name": "counter"}))["actor"] == "id of counter"
    assert bench.ask(queries.EndActor("a1", "it was killed"))["actor"] == "a1"
    bench.actors.end.assert_called_once_with("a1", "it was killed")


def test_runners_are_retired_only_for_the_last_client_of_their_program(bench):
    worker, first, last = bench.worker(), bench.client(A), bench.client(B)
    first.submit(1)
    last.submit()
    first.send(p.RETIRE, p.Retire(P.key, False))
    assert worker.read(p.RETIRE_FOR) == []
    first.send(p.BYE)
    last.send(p.RETIRE, p.Retire(P.key, False))
    assert worker.read(p.RETIRE_FOR) == [p.RetireFor(B, P.key, False)]


# -- clients that do not read -----------------------------------------------------------------------------------------
def test_a_slow_client_is_kept_and_gets_its_results_in_order(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1, 2, 3)
    client.send_errno = errno.EAGAIN
    worker.done(1, output=[p.ClientOutput(A, p.Output("w1", 1, b"line\n"))])
    worker.done(2)
    bench.wait(2 * Frontend.GONE_NS)
    client.send_errno = 0
    worker.done(3)
    assert [result.number for result in client.results()] == [1, 2, 3]


def test_a_client_that_has_disconnected_without_a_word_is_dropped_with_its_tasks(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1, 2, 3)
    client.disconnect()
    worker.done(1)
    bench.wait(Frontend.GONE_NS)
    assert (bench.ask()["clients"], bench.ask()["queued"]) == (1, 1)
    bench.wait(2 * SECOND)
    assert (bench.ask()["clients"], bench.ask()["queued"]) == (0, 0)


# -- the loop ---------------------------------------------------------------------------------------------------------
def test_a_flood_of_messages_does_not_delay_the_end_of_a_turn(bench):
    client = bench.client()
    for _ in range(sockets.MESSAGES_PER_TURN + 1):
        client.post(p.pack(p.PING))
    bench.turn()
    assert len(client.read(p.PONG)) == sockets.MESSAGES_PER_TURN
    bench.turn()
    assert len(client.read(p.PONG)) == 1


def test_a_broken_socket_is_not_taken_for_a_slow_peer(bench):
    peer = Peer(bench)
    peer.send_errno = errno.ENOTSOCK
    with pytest.raises(zmq.ZMQError):
        peer.send(p.PING)


def test_the_heap_is_trimmed_once_for_each_large_growth(monkeypatch):
    step = loop.SpareMemory.WORTH_BYTES
    resident, trimmed_at = [step], []
    monkeypatch.setattr(loop.platform, "resident_bytes", lambda: resident[-1])
    monkeypatch.setattr(loop.platform, "trim_heap", lambda: trimmed_at.append(resident[-1]))
    memory = loop.SpareMemory()
    for size in (2 * step, 3 * step, 3 * step, 0, 2 * step):
        resident.append(size)
        memory.give_back()
    assert trimmed_at == [3 * step, 2 * step]

"""The router keeps a client's output in files until it has been shown, across restarts, and leaves no file behind."""

from __future__ import annotations

import errno
import random
from contextlib import closing
from unittest.mock import Mock

import pytest

from tests.unit.tasks.dispatcher_bench import A, B
from tests.unit.tasks.router_bench import open_bench
from zcluster.base.types import SECOND
from zcluster.host.platform import datagram_socket
from zcluster.tasks import protocol as p
from zcluster.tasks.direct import CLIENT_NAME
from zcluster.tasks.failures import Failure, failed_run
from zcluster.tasks.router import backlog
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.recovery import ORPHAN_NS

SEGMENT_BYTES = 200
BYTES_MAX = 2000


@pytest.fixture
def bench(tmp_path, monkeypatch):
    monkeypatch.setattr(backlog, "SEGMENT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(p, "BACKLOG_BYTES_MAX", BYTES_MAX)
    monkeypatch.setattr(p, "PRIVATE_BACKLOG_BYTES_MAX", BYTES_MAX // 4)
    with open_bench(tmp_path) as bench:
        yield bench


def write(worker, *numbers):
    """Print lines that hold their serial numbers."""
    for number in numbers:
        worker.done(output=[p.ClientOutput(A, p.Output("w1", 1, b"%d\n" % number, number))])


def read_all(client):
    """Acknowledge output until no more comes, and return the lines."""
    lines = []
    while received := client.read(p.PRINTED):
        lines += [output.lines for printed in received for output in printed.output]
        client.send(p.OUTPUT_READ, received[-1].end)
    return lines


def lines_of(numbers):
    return [b"%d\n" % number for number in numbers]


def files(bench):
    return sorted((bench.spec.path / "run").glob("output-*"))


def unread(worker):
    return worker.read(p.WORK)[-1].unread


def test_output_comes_before_the_results_of_its_turn(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    client.inbox.clear()
    x, nobody, y = p.Output("w1", 1, b"x\n", 1), p.Output("w1", 1, b"nobody\n", 2), p.Output("w1", 2, b"y\n", 3)
    worker.post(p.pack(p.DONE, p.Done(1, output=[p.ClientOutput(A, x), p.ClientOutput(B, nobody)])))
    worker.sequence = 1
    worker.done(1, payload=b"r1", output=[p.ClientOutput(A, y)])
    *sent, update = (p.unpack(message[0])[1] for message in client.inbox)
    assert [output for printed in sent for output in printed.output] == [x, y]
    assert (update.results, update.after) == ([p.Result(1, p.RETURNED, b"r1")], sent[-1].end)


def test_only_the_first_segments_are_sent_and_a_result_waits_for_the_last(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    write(worker, *range(1, 61))
    worker.done(1)
    messages = [p.unpack(message[0]) for message in client.inbox]
    sent = [body for kind, body in messages if kind == p.PRINTED]
    (update,) = (body for kind, body in messages if kind == p.UPDATE and body.results)
    assert 0 < len(sent) < 40 and sent[-1].end < update.after
    client.send(p.OUTPUT_READ, update.after - 1)
    assert client.read(p.PRINTED)[-1].end == update.after


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(8))
def test_every_line_arrives_in_order_despite_restarts_and_a_full_disk(bench, monkeypatch, seed):
    rng = random.Random(seed)
    client, worker = bench.client(), bench.worker()
    is_full, really_write = False, backlog.os.pwrite
    monkeypatch.setattr(backlog.os, "pwrite", lambda fd, data, at: really_write(fd, data[:5] if is_full else data, at))
    shown, written = [], 0

    def show(received):
        for output in (output for printed in received for output in printed.output):
            if not shown or output.serial > int(shown[-1]):
                shown.append(output.lines)
        if received:
            client.send(p.OUTPUT_READ, received[-1].end)

    for _ in range(300):
        bench.now += SECOND // 1000
        choice = rng.random()
        if choice < 0.7:
            is_full = seed % 2 and rng.random() < 0.1
            write(worker, written := written + 1)
        elif choice < 0.85:
            show(client.read(p.PRINTED))
        elif choice < 0.92:
            client.send_errno = rng.choice([0, errno.EAGAIN])
        else:
            client.inbox.clear()  # lost with the connection
            if not seed % 2:
                bench.restart()
                worker.connect()
                write(worker.join(), written := written + 1)
            client.connect()
            client.join()
    client.send_errno = 0
    bench.wait(SECOND)
    while received := client.read(p.PRINTED):
        show(received)
    assert (shown, files(bench)) == (lines_of(range(1, written + 1)), [])


def test_a_full_backlog_stops_the_tasks_of_its_program_only(bench):
    client, other, worker = bench.client(), bench.client(B), bench.worker()
    write(worker, *range(1, 200))
    assert unread(worker) == [A]
    client.submit(1)
    other.submit(2)
    assert worker.tasks() == [2]
    worker.send(p.DONE, p.Done(1000, [p.RunResult(p.TaskId(B, 2), p.RETURNED, b"")]))
    assert worker.tasks() == []
    assert read_all(client) == lines_of(range(1, 200))
    works = worker.read(p.WORK)
    assert ([task.id.number for work in works for task in work.tasks], works[-1].unread) == ([1], [])


def test_a_full_disk_lowers_the_limit(bench, monkeypatch):
    client, worker = bench.client(), bench.worker()
    monkeypatch.setattr(backlog.os, "pwrite", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    write(worker, *range(1, 50))
    assert unread(worker) == [A]
    assert (read_all(client), unread(worker)) == (lines_of(range(1, 50)), [])


def test_the_files_go_with_their_client_and_later_output_makes_none(bench):
    client, worker = bench.client(), bench.worker()
    write(worker, *range(1, 200))
    client.exit()
    write(worker, 200)
    assert (files(bench), unread(worker)) == ([], [])


def test_the_files_of_a_client_that_has_died_with_the_router_expire(bench):
    bench.client()
    write(bench.worker(), 1)
    bench.restart()
    bench.wait(ORPHAN_NS - SECOND)
    assert files(bench)
    bench.wait(SECOND)
    assert not files(bench)


@pytest.mark.parametrize("returns", [True, False])
def test_output_waits_for_a_suspended_program_as_long_as_it_lives(bench, monkeypatch, returns):
    monkeypatch.setattr("zcluster.transport.datagrams.BINDING_S", 0)
    monkeypatch.chdir(bench.spec.socket_directory)
    client, worker = bench.client(), bench.worker()
    with closing(datagram_socket()) as answers:
        answers.bind(f"{CLIENT_NAME}{A:x}")
        write(worker, 1)
        bench.restart()
        worker.connect()
        bench.wait(ORPHAN_NS + SECOND)
        write(worker.join(), 2)
        bench.wait(SECOND)
        if returns:
            client.inbox.clear()
            client.connect()
            assert read_all(client.join()) == lines_of([1, 2])
    bench.wait(10 * SECOND)
    assert not files(bench)


def test_half_a_record_of_a_killed_router_costs_no_other_line(bench):
    client, worker = bench.client(), bench.worker()
    write(worker, 1, 2)
    (path,) = files(bench)
    path.write_bytes(path.read_bytes()[:-3])
    bench.restart()
    worker.connect()
    write(worker.join(), 2, 3)  # the worker repeats what was not acknowledged
    client.inbox.clear()
    client.connect()
    assert read_all(client.join()) == lines_of([1, 2, 3])


class Killed(BaseException):
    """The router's process has ended."""


@pytest.mark.parametrize("occasion", ["size", "failure", "next task", "tick", "leave", "full backlog"])
def test_a_router_that_dies_right_after_an_acknowledgement_loses_no_line(bench, monkeypatch, occasion):
    def send_and_die(identity, message):
        really_send(identity, message)
        if any(work.acknowledged for work in worker.read(p.WORK)):
            raise Killed
        return True

    client = bench.client()
    if occasion == "full backlog":  # it fills up in the middle of the message, before the client has returned
        bench.restart()
    worker, really_send = bench.worker(), bench.backend.send
    monkeypatch.setattr(bench.backend, "send", send_and_die)
    numbers = range(1, 200 if occasion == "full backlog" else 3)
    output = [p.ClientOutput(A, p.Output("w1", 1, b"%d\n" % number, number)) for number in numbers]
    failures = [Failure("f", failed_run(A, 1, "it raised"))] if occasion == "failure" else []
    worker.post(p.pack(p.DONE, p.Done(1, output=output, failures=failures)))
    if occasion == "size":
        monkeypatch.setattr(bench.backend, "UNACKNOWLEDGED_BYTES_MAX", 1)
    elif occasion == "leave":
        worker.post(p.pack(p.LEAVE, p.Leave(None)))
    with pytest.raises(Killed):
        if occasion == "next task":
            client.submit(1)
        elif occasion == "tick":
            bench.now += SECOND
        bench.turn()
        bench.wait(SECOND)  # at the latest, a tick acknowledges the message
    bench.restart()
    client.inbox.clear()
    client.connect()
    assert read_all(client.join()) == lines_of(numbers)


def test_a_deleted_file_is_named_in_place_of_its_lines(bench):
    client, worker = bench.client(), bench.worker()
    write(worker, *range(1, 61))
    (deleted := files(bench)[2]).unlink()
    lines = read_all(client)
    assert sum(bytes(deleted) in line for line in lines) == 1 and lines[-1] == b"60\n"


# -- a stalled disk ---------------------------------------------------------------------------------------------------
def end_stall(bench):
    bench.backend.disks.output.is_stalled = False
    bench.turn()


def test_a_stalled_disk_holds_up_only_the_results_and_acknowledgements_of_the_worker_that_has_printed(bench):
    client, printer = bench.client(), bench.worker("w1")
    client.submit(1)
    silent = bench.worker("w2")
    client.submit(2)
    assert (printer.tasks(), silent.tasks()) == ([1], [2])
    bench.backend.disks.output.is_stalled = True
    write(printer, 1)
    printer.done(1)
    silent.done(2)
    bench.wait(SECOND)
    assert [output.lines for printed in client.peek(p.PRINTED) for output in printed.output] == lines_of([1])
    assert [result.number for result in client.results()] == [2]
    assert not any(work.acknowledged for work in printer.read(p.WORK))
    end_stall(bench)
    bench.wait(SECOND)
    assert [result.number for result in client.results()] == [1]
    assert printer.read(p.WORK)[-1].acknowledged == 2


def test_a_dead_workers_result_that_waits_for_the_disk_still_counts(bench):
    client, worker = bench.client(), bench.worker("w1")
    client.submit(1)
    other = bench.worker("w2")
    bench.backend.disks.output.is_stalled = True
    worker.done(1, output=[p.ClientOutput(A, p.Output("w1", 1, b"x\n", 1))])
    worker.exit()
    bench.wait(2 * Backend.VERDICT_NS)
    assert bench.backend.next_verdict() > bench.now, "the loop would spin"
    end_stall(bench)
    assert (len(client.results()), other.tasks()) == (1, [])


def test_no_result_waits_for_output_that_would_be_lost_with_the_router(bench):
    client, printer = bench.client(), bench.worker("w1")
    bench.backend.disks.output.is_stalled = True
    write(printer, *range(1, 61))
    client.submit(1)
    last_sent = client.peek(p.PRINTED)[-1].end
    bench.worker("w2")
    assert client.read(p.UPDATE)[-1].after == last_sent


def test_output_that_has_piled_up_takes_one_write_for_each_file_and_then_leaves_the_memory(bench, monkeypatch):
    client, worker = bench.client(), bench.worker()
    monkeypatch.setattr(backlog.os, "pwrite", Mock(wraps=backlog.os.pwrite))
    bench.backend.disks.output.is_stalled = True
    write(worker, *range(1, 61))
    end_stall(bench)
    assert backlog.os.pwrite.call_count == len(files(bench)) > backlog.SEGMENTS_SENT
    segments = bench.router._clients._backlogs[A]._segments
    assert sum(bool(segment.tail) for segment in segments) == backlog.SEGMENTS_SENT
    assert read_all(client) == lines_of(range(1, 61))


def test_messages_that_follow_a_report_wait_until_the_workers_files_are_open(bench):
    client, worker = bench.client(), bench.worker()
    client.submit(1)
    worker.connect()
    bench.backend.disks.lookups.is_stalled = True
    worker.join(1).done(1)
    assert (client.results(), worker.read(p.WHO)) == ([], [])
    bench.backend.disks.lookups.is_stalled = False
    bench.turn()
    assert len(client.results()) == 1

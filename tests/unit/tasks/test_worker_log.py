"""A worker writes its log in a thread. Its messages wait for the lines before them, and so does a task that floods."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.unit.held_disk import HeldDisk
from zcluster.tasks import hosting
from zcluster.tasks import protocol as p
from zcluster.tasks.actor_hosting.worker import Actors
from zcluster.tasks.worker import output
from zcluster.tasks.worker.outbox import OUTPUT_BYTES_MAX, ResultBuffer
from zcluster.tasks.worker.output import STDERR, STDOUT, OutputLines, OutputPipes, OutputRelay


@pytest.fixture
def happened(monkeypatch):
    """The writes to the log, and whatever a test adds."""
    steps = []
    monkeypatch.setattr(output.log_streams, "write", lambda *written: steps.append(written))
    return steps


@pytest.fixture
def relay(tmp_path, happened):
    spec = SimpleNamespace(path=tmp_path, ephemeral=True)
    return OutputRelay(spec, "w1", Mock(), ResultBuffer(Mock()), Mock(), HeldDisk())


def write(relay, *lines, stream=STDOUT):
    for line in lines:
        relay.forward(OutputPipes(Mock()), [OutputLines(stream, line)], None)


def test_lines_that_pile_up_share_a_write_and_a_message_waits_only_for_those_before_it(relay, happened):
    write(relay, b"1\n")
    relay.after_log(lambda: happened.append("first"))
    write(relay, b"2\n", b"3\n")
    write(relay, b"4\n", stream=STDERR)
    relay.after_log(lambda: happened.append("second"))
    assert happened == []
    relay.disk.deliver()
    assert happened == [(STDOUT, b"1\n"), "first", (STDOUT, b"2\n3\n"), (STDERR, b"4\n"), "second"]


def test_task_that_prints_faster_than_the_disk_writes_waits(relay):
    pipes = OutputPipes(Mock())
    write(relay, bytes(OUTPUT_BYTES_MAX + 1))
    assert relay.is_congested() and relay.maybe_pause(pipes, Mock(), is_ending=False)
    relay.disk.deliver()
    assert not relay.is_congested() and not relay.maybe_pause(pipes, Mock(), is_ending=False)


def test_last_lines_are_written_when_the_worker_ends(relay, happened):
    write(relay, b"1\n", b"2\n")
    relay.close()
    assert happened == [(STDOUT, b"1\n"), (STDOUT, b"2\n")]


def test_actor_that_is_ended_while_its_recipe_is_read_is_reported_and_never_starts(relay, tmp_path):
    runners, sent = Mock(), []
    actors = Actors(SimpleNamespace(path=tmp_path), "w1", runners, relay, Mock(), Mock(), sent.append)
    actors.host([hosting.Placement("a", 1)])
    actors.host([hosting.Placement("a", 1, end=True)])
    relay.disk.deliver()
    assert [p.unpack(frames[0])[1][0].phase for frames in sent] == [hosting.CONSTRUCTING, hosting.EVICTED]
    runners.launch.assert_not_called()

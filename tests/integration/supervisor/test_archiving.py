"""The archiver's part of a shutdown, and what a successor makes of an interrupted one."""

from __future__ import annotations

import signal
import time

import pytest

from tests.polling import until
from zcluster.supervisor.archiving import ATTEMPTS_MAX
from zcluster.system.archive_control import ACCEPT_WRITES, REFUSE_WRITES, is_complete

pytestmark = pytest.mark.medium

REPLICA = f"""
import os, signal
words = {{{REFUSE_WRITES:d}: b"refuses ", {ACCEPT_WRITES:d}: b"accepts "}}
signal.pthread_sigmask(signal.SIG_BLOCK, words)
os.write(1, b"ready ")
while True:
    os.write(1, words[signal.sigwait(words)])
"""


@pytest.fixture
def spec(describe, tmp_path):
    return describe(archive=str(tmp_path / "archive"))


def replica_says(spec):
    return (spec.path / "logs" / "n1.log").read_text().split()


def shutting_down(supervise, spec, **commands):
    """Return a supervisor that was told to stop while its replica ran and its archiver was dead."""
    stepped = supervise(spec, replica=("-Sc", REPLICA), **commands)
    stepped.fleet.archive_variables = {"AWS_REGION": "made-up"}
    stepped.start("n1")
    until(lambda: replica_says(spec))
    stepped.fleet.stop_all(600)
    return stepped


def test_a_dead_archiver_is_replaced_by_one_that_finishes_before_the_nodes_stop(supervise, spec):
    stepped = shutting_down(supervise, spec, archiver=("-Sc", "import sys; sys.exit('--finish' not in sys.argv)"))
    assert not stepped.fleet.children["n1"].asked_to_die
    assert stepped.collect("archiver") == 0
    assert is_complete(spec)
    assert stepped.collect("n1") == -signal.SIGTERM


def test_an_archiver_that_keeps_failing_neither_blocks_a_shutdown_nor_counts_as_complete(supervise, spec):
    stepped = shutting_down(supervise, spec, archiver=("-Sc", "raise SystemExit(1)"))
    for _ in range(ATTEMPTS_MAX):
        assert stepped.collect("archiver") == 1
    assert stepped.fleet.children["archiver"].process is None
    assert stepped.collect("n1") == -signal.SIGTERM
    assert not is_complete(spec)


def test_a_successor_undoes_an_interrupted_shutdown_and_keeps_the_variables_of_the_archiver(supervise, spec):
    shutting_down(supervise, spec)
    until(lambda: replica_says(spec) == ["ready", "refuses"])
    successor = supervise(spec).fleet

    successor.adopt(time.monotonic_ns())

    until(lambda: replica_says(spec) == ["ready", "refuses", "accepts"])
    assert successor.archive_variables == {"AWS_REGION": "made-up"}
    assert not supervise(spec).fleet.desired.writes_refused

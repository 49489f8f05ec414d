"""A death certificate ends a lease early, so only the kernel's word about that very process may confirm one."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
from contextlib import closing

import pytest

from zcluster.host import platform
from zcluster.node.peers import DeathWatch
from zcluster.transport.links import Envelope
from zcluster.transport.liveness import start_ticks

pytestmark = pytest.mark.medium


def envelope(incarnation, pid):
    return Envelope(1, "c", 2, incarnation, 1, pid, start_ticks(pid))


@pytest.mark.small(guide="testing.md")
def test_only_the_exit_of_that_incarnation_is_a_death():
    with closing(DeathWatch()) as deaths, subprocess.Popen(["cat"], stdin=subprocess.PIPE) as peer:
        try:
            assert not deaths.verify(2, 5), "it is unknown"
            first = envelope(5, peer.pid)
            peer.send_signal(signal.SIGSTOP)
            os.waitpid(peer.pid, os.WUNTRACED)
            assert [deaths.watch(first), deaths.watch(first)] == [True, False]
            assert (deaths.verify(2, 5), deaths.newly_dead()) == (False, []), "it is only paused"
        finally:
            peer.kill()
        assert platform.readable(*deaths.descriptors(), 60)
        assert [deaths.verify(2, 5), deaths.verify(2, 6), deaths.verify(3, 5)] == [True, False, False]
        assert [deaths.newly_dead(), deaths.newly_dead(), deaths.descriptors()] == [[(2, 5)], [], []]

        assert deaths.watch(envelope(6, os.getpid()))
        assert not deaths.watch(first), "a late message"
        assert (deaths.verify(2, 6), deaths.newly_dead(), len(deaths.descriptors())) == (False, [], 1)


@pytest.mark.small(guide="testing.md")
def test_process_that_cannot_be_watched_is_not_dead(monkeypatch):
    def refuse(pid):
        raise OSError(errno.EMFILE, "too many open files")

    monkeypatch.setattr(platform, "open_process", refuse)
    with closing(DeathWatch()) as deaths:
        deaths.watch(envelope(5, os.getpid()))
        assert (deaths.verify(2, 5), deaths.newly_dead()) == (False, [])

"""A reactor gives an event only to the handler that was waiting for it."""

from __future__ import annotations

import os
from contextlib import closing

import pytest

from zcluster.transport.reactor import Reactor


@pytest.mark.parametrize("fork_safe", [False, True])
def test_event_of_a_closed_descriptor_does_not_reach_the_next_file_with_its_number(fork_safe):
    (first, first_end), (second, second_end), (idle, idle_end) = os.pipe(), os.pipe(), os.pipe()
    calls = []

    def replace(other):
        calls.append("replace")
        reactor.unwatch(other)
        os.dup2(idle, other)
        reactor.watch(other, lambda: calls.append("idle"))

    with closing(Reactor(fork_safe=fork_safe)) as reactor:
        reactor.watch(first, lambda: replace(second))
        reactor.watch(second, lambda: replace(first))
        for end in (first_end, second_end):
            os.write(end, b"x")
        reactor.wait(0)
    for descriptor in (first, first_end, second, second_end, idle, idle_end):
        os.close(descriptor)
    assert calls == ["replace"]

"""A poller tells a suspension from a sleep, and then waits for the messages that were on their way."""

from __future__ import annotations

from contextlib import closing
from types import SimpleNamespace

import pytest

from zcluster.base.types import MS, SECOND
from zcluster.node import poller as poller_module
from zcluster.node.poller import Poller


@pytest.mark.parametrize(("late", "expected"), [(MS, ([7], 0)), (SECOND // 2, ([7, 8], SECOND // 2))])
def test_only_a_late_wake_up_is_reported_and_looks_again(late, expected, monkeypatch):
    clock, arrivals = [SECOND], [8, 7]

    def sleep(timeout_ms):
        clock[0] += timeout_ms * MS + late
        return [(arrivals.pop(), 1)]

    monkeypatch.setattr(poller_module, "time", SimpleNamespace(monotonic_ns=lambda: clock[0]))
    with closing(Poller(lambda: ([], []))) as poller:
        monkeypatch.setattr(poller, "_poll", sleep)
        ready, overslept = poller.poll(5 * SECOND)
    assert (list(ready), overslept) == expected

"""A task that runs inside a waiting one is started as often as the router would start it."""

from unittest.mock import Mock

import pytest

from zcluster.tasks import protocol as p
from zcluster.tasks.shipping.calls import Outcome
from zcluster.tasks.worker import nested

REFUSED = Outcome(p.LOST, p.NO_PROCESS.encode(), ())
RETURNED = Outcome(p.RETURNED, b"", ())


@pytest.mark.parametrize(
    ("refusals", "retries", "starts", "outcome"),
    [(2, 0, 3, RETURNED), (3, 0, 3, REFUSED), (4, 2, 5, RETURNED), (5, 2, 5, REFUSED)],
)
def test_a_refused_fork_uses_the_pauses_and_then_the_retries(monkeypatch, refusals, retries, starts, outcome):
    start = Mock(side_effect=[*[REFUSED] * refusals, RETURNED])
    monkeypatch.setattr(nested, "_run_in_extra_runner", start)
    monkeypatch.setattr(p, "SHORTAGE_PAUSES_NS", (0, 0))
    call = Mock(**{"context.wire.options": p.Options(timeout_ns=1, retries=retries)})
    assert nested.run(Mock(**{"settings.attempts_max": 3}), 1, call, b"", (), 0) == outcome
    assert start.call_count == starts

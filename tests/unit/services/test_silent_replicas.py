"""When the keeper gives up on a replica that answers no probe."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from zcluster.services.keeper import RESUME_S, Keeper, _Replica


@pytest.mark.parametrize("idle_states", [[], ["paused"], ["paused", "running"]])
def test_a_call_right_after_a_pause_leaves_the_replica_time_to_answer(idle_states):
    keeper = Keeper.__new__(Keeper)
    vars(keeper).update(_service=SimpleNamespace(timeout_s=1), _is_draining=False, _reports={})
    states = iter(idle_states)
    replica = _Replica(SimpleNamespace(idle_state=lambda: next(states, None)), number=0, now=0)
    replica.state = "ready"
    replica.probe = Future()
    for _ in idle_states:
        assert not keeper._is_overdue(replica, 60)
    assert keeper._is_overdue(replica, 60) == (not idle_states)
    assert keeper._is_overdue(replica, 61 + RESUME_S)

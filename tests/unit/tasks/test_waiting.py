"""A task that waits for an unstarted task runs it inline. Any other caller just waits."""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from zcluster.errors import Closed
from zcluster.tasks.client.futures import ClusterFuture
from zcluster.tasks.client.waiting import WaitingCalls
from zcluster.tasks.protocol import RETURNED
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.worker import runner
from zcluster.transport import liveness


class FakeLink:
    """A router that hands tasks back, or whose workers have begun all of them and answer the third look."""

    id = 1
    outbox = ()
    waiting = WaitingCalls()
    spec = SimpleNamespace(directory="/cluster", ephemeral=False)

    def __init__(self, *, begun: bool) -> None:
        self.forks = liveness.forks
        self.begun = begun
        self.claims = self.looks = 0
        self.channel = SimpleNamespace(
            lock=threading.RLock(),
            wait=self._wait,
            kick=lambda recheck: None,
            is_entered=bool,
            postpones=lambda *call: False,
        )
        link: Any = self
        self.future: ClusterFuture[int] = ClusterFuture(link, *Program.current().prepare_call(pow, (2, 3), {}), 0)

    def reclaim(self, call: Any, then: Callable[[Any], None]) -> None:
        self.claims += 1
        if not self.begun:
            then(call)

    def _wait(self, done: Callable[[], bool], timeout_s: float | None) -> bool:
        self.looks += 1
        if self.begun and self.looks == 3:
            self.future.settle(RETURNED, *payload.dump(9))
        return done()


@pytest.mark.medium
def test_outside_of_tasks_nothing_is_claimed() -> None:
    link = FakeLink(begun=False)
    with pytest.raises(TimeoutError):
        link.future.result(0)
    assert (link.claims, link.looks) == (0, 1)


def test_a_task_runs_an_unstarted_task_that_it_waits_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "inside", True)
    link = FakeLink(begun=False)
    assert link.future.result() == 8
    assert link.claims == 1


def test_inside_a_task_what_was_begun_is_claimed_again_until_its_result_comes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "inside", True)
    link = FakeLink(begun=True)
    assert link.future.result() == 9
    assert link.claims == 3


def test_inside_a_task_nothing_is_claimed_from_another_private_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "inside", True)
    link = FakeLink(begun=False)
    link.spec = SimpleNamespace(directory="/private", ephemeral=True)
    with pytest.raises(TimeoutError):
        link.future.result(0)
    assert link.claims == 0


def test_a_forked_child_does_not_wait_for_its_parents_tasks() -> None:
    link = FakeLink(begun=False)
    link.forks -= 1
    with pytest.raises(Closed, match="parent process"):
        link.future.result()

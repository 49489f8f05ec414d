"""Each request for a membership change gets exactly one reply, and the reply is accurate."""

from __future__ import annotations

from typing import Any

import pytest

from zcluster.base.problems import ChangeStep
from zcluster.base.types import SECOND
from zcluster.config import FORMAT, ClusterSpec, NodeSpec, make_settings
from zcluster.errors import Conflict, NoQuorum, Timeout
from zcluster.supervisor.reconcile import QUORUM_NS, PendingChange, PendingChanges
from zcluster.system.control import CHANGE_S


class Requests:
    """The supervisor's end of the control socket, as far as it is used here."""

    def __init__(self) -> None:
        self.gone: set[bytes] = set()
        self.news: list[tuple[bytes, str]] = []
        self.replies: list[tuple[bytes, Any]] = []

    def progress(self, client: bytes, steps: list[ChangeStep]) -> bool:
        self.news += [(client, step.code) for step in steps]
        return client not in self.gone

    def reply(self, client: bytes, fields: dict[str, Any]) -> None:
        self.replies.append((client, fields))

    def refuse(self, client: bytes, error: Exception) -> None:
        self.replies.append((client, error))


class World:
    def __init__(self) -> None:
        self.requests = Requests()
        self.notes: list[str] = []
        self.pending = PendingChanges(self.requests, lambda event, child=None, **facts: self.notes.append(event))
        self.written: list[bytes] = []
        self.made: set[bytes] = set()
        self.spec = ClusterSpec(
            format=FORMAT,
            name="c",
            cluster_id="c",
            settings=make_settings(),
            nodes=(NodeSpec("n1", 1),),
            socket_directory="/nowhere",
            directory="/nowhere",
        )

    def ask(self, client: bytes, *, asked_at: int = 0, timeout_s: float | None = 100, wrong: bool = False) -> None:
        def begin() -> None:
            if wrong:
                raise Conflict("cannot be")
            self.written.append(client)

        change = PendingChange(client, f"scale for {client.decode()}", begin, lambda: client in self.made, timeout_s)
        change.deadline -= change.asked_at
        change.asked_at = asked_at
        self.pending.append(change)

    def expire(self, now: int, heard_at: int | None = None) -> None:
        self.pending.expire(now, heard_at, "n4 catches up", self.spec)


@pytest.fixture
def world() -> World:
    return World()


def test_change_begins_once_and_is_answered(world: World) -> None:
    world.ask(b"a")
    world.pending.begin()
    world.pending.begin()
    assert world.written == [b"a"]
    world.pending.answer_done(5, lambda: {"nodes": 4})
    assert world.requests.replies == []
    world.made.add(b"a")
    for _ in range(2):
        world.pending.answer_done(6, lambda: {"nodes": 4})
    assert world.requests.replies == [(b"a", {"nodes": 4})]
    assert world.notes == ["change_done"]
    assert not world.pending


def test_refused_change_leaves_others(world: World) -> None:
    world.ask(b"a", wrong=True)
    world.ask(b"b")
    world.pending.begin()
    [(client, error)] = world.requests.replies
    assert (client, type(error)) == (b"a", Conflict)
    assert [change.client for change in world.pending] == [b"b"]
    assert world.written == [b"b"]


def test_progress_is_told_once(world: World) -> None:
    world.ask(b"a")
    world.ask(b"b")
    world.pending.tell([ChangeStep("starting")])
    world.pending.tell([ChangeStep("starting")])
    world.requests.gone.add(b"a")
    world.pending.tell([ChangeStep("catching_up")])
    world.pending.tell([ChangeStep("removing")])
    assert [code for client, code in world.requests.news if client == b"b"] == ["starting", "catching_up", "removing"]
    assert [change.client for change in world.pending] == [b"b"]


@pytest.mark.parametrize(
    ("begun", "heard_at", "now", "error", "text"),
    [
        (False, 0, QUORUM_NS, NoQuorum, "no leader answers, .*nothing was changed"),
        (False, None, 101 * SECOND, Timeout, "no leader has answered yet; nothing was changed"),
        (True, 0, 101 * SECOND, NoQuorum, "the change continues as soon as there is one"),
        (True, None, 101 * SECOND, Timeout, r"is not done yet \(n4 catches up\); it continues"),
    ],
)
def test_expired_change(
    world: World, begun: bool, heard_at: int | None, now: int, error: type[Exception], text: str
) -> None:
    world.ask(b"a")
    if begun:
        world.pending.begin()
    world.expire(now - 1 if not begun and heard_at == 0 else 99 * SECOND, heard_at)
    assert world.requests.replies == []
    world.expire(now, heard_at)
    [(_, told)] = world.requests.replies
    with pytest.raises(error, match=f"scale for a:? .*{text}.*See: .* status"):
        raise told
    assert not world.pending


def test_begun_change_outlives_silence(world: World) -> None:
    world.ask(b"a", asked_at=7)
    world.pending.begin()
    world.expire(99 * SECOND, 7)
    assert world.requests.replies == []


def test_running_tasks_extend_default_limit(world: World) -> None:
    world.ask(b"a", timeout_s=None)
    world.ask(b"b", timeout_s=CHANGE_S)
    world.pending.begin()
    limit = int(CHANGE_S * SECOND)
    world.pending.grant_time(limit - 1)
    world.expire(limit)
    assert [client for client, _ in world.requests.replies] == [b"b"]
    world.expire(2 * limit - 1)
    assert [(client, type(error)) for client, error in world.requests.replies[1:]] == [(b"a", Timeout)]


def test_close_answers_all(world: World) -> None:
    world.ask(b"a")
    world.pending.begin()
    world.ask(b"b")
    world.pending.close()
    assert [(client, str(error).partition("; ")[2]) for client, error in world.requests.replies] == [
        (b"a", "scale for a continues at the next start"),
        (b"b", "scale for b had not started: nothing was changed"),
    ]
    assert world.notes == ["change_not_done"] * 2
    assert not world.pending

"""Toy standing requests, defined here alone, get the session's retries, redirects and cleanup."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.client.session_driver import SECOND, Driver
from zcluster.base import wire
from zcluster.base.types import NEVER, Nanoseconds
from zcluster.client.session import make_error
from zcluster.client.standing import StandingRequest, StandingRequests, StandingSource
from zcluster.errors import Closed, Error, LimitReached

TAIL, HEARTBEAT = 25, 26


class Tail(StandingRequest):
    """Waits at the leader for the lines after an offset, and then asks for the next ones."""

    parked = True

    def __init__(self, seen: list[Any], offset: int, now: Nanoseconds) -> None:
        super().__init__(TAIL, wire.encode(offset), now)
        self.seen, self.offset = seen, offset

    def is_valid_answer(self, answer: Any) -> bool:
        return type(answer) is list

    def handle_answer(self, answer: Any, number: int, now: Nanoseconds) -> Tail:
        self.seen += answer
        return Tail(self.seen, self.offset + len(answer), now)

    def handle_refusal(self, code: int, text: str, now: Nanoseconds) -> bool:
        if code != wire.E_FULL:
            self.handle_error(make_error(code, text))
        return code == wire.E_FULL

    def handle_error(self, error: Error) -> None:
        self.seen.append(type(error))

    def handle_progress(self, position: int) -> None:
        self.body = wire.encode(position)


class Heartbeat(Tail):
    parked = False

    def __init__(self, source: Heartbeats, now: Nanoseconds) -> None:
        super().__init__([], 0, now)
        self.kind, self.source = HEARTBEAT, source

    def handle_answer(self, answer: Any, number: int, now: Nanoseconds) -> Any:
        self.source.due_at = now + SECOND
        self.source.standing.schedule(now)


class Heartbeats(StandingSource):
    """Starts a heartbeat one second after the previous one was answered."""

    def __init__(self, standing: StandingRequests) -> None:
        super().__init__(standing)
        self.due_at = 0
        standing.wake_by(0)

    def turn(self, now: Nanoseconds) -> None:
        if self.due_at <= now:
            self.due_at = NEVER
            self.standing.add(Heartbeat(self, now), now)

    def next_deadline(self, now: Nanoseconds) -> Nanoseconds:
        return self.due_at


@pytest.fixture
def seen(ready: Driver) -> list[Any]:
    lines: list[Any] = []
    ready.session.start(Tail(lines, 0, ready.now), ready.now)
    ready.flush()
    return lines


def sent(driver: Driver, replica: int, offset: int, kind: int = TAIL) -> int:
    """Check the one request that was sent, and return its number."""
    ((to, sent_kind, number, body),) = driver.sends()
    assert (to, sent_kind, wire.decode(body)) == (replica, kind, offset)
    return number


def test_request_validates_and_handles_its_answer_once(ready: Driver, seen: list[Any]) -> None:
    number = sent(ready, 1, 0)
    ready.receive(1, wire.RESULT, number, "not a list")
    assert seen == []
    for _ in range(2):
        ready.receive(1, wire.RESULT, number, ["a", "b"])
    assert seen == ["a", "b"]
    sent(ready, 1, 2)


def test_request_follows_the_leader_with_its_progress(ready: Driver, seen: list[Any]) -> None:
    ready.receive(1, wire.NOT_LEADER, sent(ready, 1, 0), [2, 2])
    ready.receive(2, wire.PROGRESS, 0, [40, [sent(ready, 2, 0)]])
    ready.leader(3, 3, said_by=3)
    sent(ready, 3, 40)


def test_request_decides_which_refusals_are_retried(ready: Driver, seen: list[Any]) -> None:
    ready.receive(1, wire.FAILED, sent(ready, 1, 0), [wire.E_FULL, "later"])
    ready.advance(10)
    ready.receive(1, wire.FAILED, sent(ready, 1, 0), [wire.E_LIMIT, "never"])
    ready.advance(60_000)
    assert (seen, ready.sends()) == ([LimitReached], [])


def test_request_ends_with_its_client(ready: Driver, seen: list[Any]) -> None:
    ready.session.close()
    assert seen == [Closed]


def test_source_starts_requests_by_the_clock(ready: Driver) -> None:
    ready.session.standing.source(Heartbeats)
    ready.flush()
    ready.advance(0)
    sent(ready, 1, 0, HEARTBEAT)
    ready.advance(250)  # unanswered, so it is resent
    ready.receive(1, wire.RESULT, sent(ready, 1, 0, HEARTBEAT), [])
    ready.advance(999)
    assert ready.sends() == []
    ready.advance(1)
    sent(ready, 1, 0, HEARTBEAT)

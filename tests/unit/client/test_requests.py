"""The client tracks queued and in-flight requests and their deadlines, and matches each reply to its request."""

from __future__ import annotations

import pytest

from zcluster.base import wire
from zcluster.base.types import NEVER
from zcluster.client.requests import (
    ATTEMPTS_MAX,
    PAUSE_NS,
    PAUSE_NS_MAX,
    SILENCE_NS,
    SILENCE_NS_MAX,
    Attempts,
    FrameLimits,
    InFlightRequest,
    RequestQueue,
    RequestQueues,
)

LIMITS = FrameLimits(frames_in_flight=2, frame_ops=2, frame_bytes=1000)


def start(queue: RequestQueue, token: object, deadline: int = NEVER) -> InFlightRequest:
    queue.add([token], token, deadline, 1)
    return queue.start(b"body", queue.take())


def test_queue_keeps_few_requests_in_flight() -> None:
    queue = RequestQueue((wire.EVENTUAL, 0), LIMITS)
    assert (queue.kind, queue.to_leader, queue.may_start()) == (wire.READ, False, False)
    for token in range(5):
        queue.add([token], token, NEVER, 1)
    carried = []
    while queue.may_start():
        taken = queue.take()
        carried.append(taken.tokens)
        assert queue.start(b"body", taken).queue is queue
    assert carried == [[0, 1], [2, 3]]
    assert queue.count == 1
    queue.in_flight.clear()
    assert queue.may_start()


@pytest.mark.parametrize(
    ("group", "to_leader"),
    [(None, True), ((wire.LINEARIZABLE, 0), True), ((wire.LEASE, 0), True), ((wire.BOUNDED, 50), False)],
)
def test_strong_requests_go_to_the_leader(group: tuple[int, int] | None, to_leader: bool) -> None:
    assert RequestQueue(group, LIMITS).to_leader is to_leader


def test_unused_bound_is_forgotten() -> None:
    queues = RequestQueues(LIMITS)
    requests = [start(queues.for_reads(group), "read") for group in ((wire.EVENTUAL, 0), (wire.BOUNDED, 50))]
    assert queues.for_reads((wire.BOUNDED, 50)).in_flight == [requests[1]]
    for request in requests:
        queues.remove(request)
    assert set(queues.reads) == {(wire.EVENTUAL, 0)}


def test_next_deadline_is_the_earliest() -> None:
    queues = RequestQueues(LIMITS)
    assert queues.next_deadline() == NEVER
    read = start(queues.for_reads((wire.EVENTUAL, 0)), "read", deadline=70)
    read.retry_at = 90
    assert queues.next_deadline() == 70
    read.retry_at = 60
    assert queues.next_deadline() == 60
    queues.writes.add(["op"], "write", 50, 1)
    assert queues.next_deadline() == 50


def test_registration_needs_the_leader() -> None:
    queues = RequestQueues(LIMITS)
    start(queues.for_reads((wire.EVENTUAL, 0)), "read")
    assert not queues.need_leader()
    queues.registration = registration = InFlightRequest(wire.WRITE, b"body", None, None, to_leader=True)
    assert queues.need_leader()
    queues.remove(registration)
    assert not queues.need_leader()


def test_clear_returns_waiting_tokens() -> None:
    queues = RequestQueues(LIMITS)
    start(queues.writes, "under way")
    queues.writes.add(["op"], "write", NEVER, 1)
    queues.for_reads((wire.LEASE, 0)).add(["op"], "read", NEVER, 1)
    assert queues.clear() == ["write", "read"]
    assert (queues.in_flight(), queues.next_deadline()) == ([], NEVER)


# -- attempts ---------------------------------------------------------------------------------------------------------
def make() -> InFlightRequest:
    return InFlightRequest(wire.WRITE, b"body", None, None, to_leader=True)


def test_answer_finds_its_request_once() -> None:
    attempts, one = Attempts(), make()
    number = attempts.begin(one, 3)
    assert attempts.find(number, 2) is None, "another node cannot have been asked that"
    assert attempts.find(number, 3) is one
    assert one.maybe_applied
    attempts.end(number)
    assert attempts.find(number, 3) is None
    assert not one.maybe_applied


def test_dropped_request_is_not_found() -> None:
    attempts, one, other = Attempts(), make(), make()
    numbers = [attempts.begin(one, 1), attempts.begin(other, 1), attempts.begin(one, 2)]
    assert len(set(numbers)) == 3
    attempts.drop(one)
    assert [attempts.find(number, replica) for number, replica in zip(numbers, (1, 1, 2), strict=True)] == [
        None,
        other,
        None,
    ]
    assert len(attempts) == 1


def test_forgotten_attempt_may_be_applied() -> None:
    attempts, one = Attempts(), make()
    numbers = [attempts.begin(one, 1) for _ in range(ATTEMPTS_MAX + 1)]
    assert attempts.find(numbers[0], 1) is None
    assert len(attempts) == ATTEMPTS_MAX
    for number in numbers[1:]:
        attempts.end(number)
    assert one.maybe_applied


def test_retry_pauses_grow_to_a_bound() -> None:
    one = make()
    silences, pauses = [], []
    for _ in range(12):
        one.sent(0)
        silences.append(one.retry_at)
    assert silences[:4] == [SILENCE_NS, 2 * SILENCE_NS, 4 * SILENCE_NS, 8 * SILENCE_NS]
    assert silences[-1] == SILENCE_NS_MAX
    for _ in range(12):
        one.refused(0)
        pauses.append(one.retry_at)
    assert pauses[:3] == [PAUSE_NS, 2 * PAUSE_NS, 4 * PAUSE_NS]
    assert pauses[-1] == PAUSE_NS_MAX
    one.sent(0)
    assert one.retry_at == SILENCE_NS
    one.reset_backoff()
    one.refused(0)
    assert one.retry_at == PAUSE_NS

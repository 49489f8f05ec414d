"""A session sends the requests that keep its leases and watches alive. Time is virtual."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.client.session_driver import SECOND, Driver
from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.standing import end_watch, keep_alive, poll_changes
from zcluster.client.kv.watch import Reader
from zcluster.errors import Closed, Compacted, LimitReached, NotSupported


class Kept(Reader):
    """Keeps what it is told."""

    def __init__(self, prefix: str = "", revision: int = 0) -> None:
        connection: Any = None
        super().__init__(connection, prefix, revision)
        self.answers: list[Any] = []

    def receive(self, answer: Any) -> None:
        self.answers.append(answer)


@pytest.fixture
def led() -> Driver:
    """1 leads."""
    driver = Driver()
    driver.leader(1, 1)
    driver.hellos()
    return driver


def held(driver: Driver, ttl: float) -> HeldLease:
    lease = HeldLease(ttl)
    lease.confirm(driver.now)
    keep_alive(driver.session, lease)
    driver.flush()
    return lease


def watched(driver: Driver, reader: Kept) -> int:
    """Returns: the number of the request."""
    poll_changes(driver.session, reader, driver.now)
    driver.flush()
    ((replica, kind, request, body),) = driver.sends()
    assert (replica, kind, wire.decode(body)[1:]) == (1, wire.WATCH, [reader.prefix, reader.revision, True])
    return request


def tell(driver: Driver) -> list[tuple[Any, Any]]:
    told, driver.session.standing.notices = driver.session.standing.notices, []
    for receiver, value in told:
        receiver.receive(value)
    return told


# -- leases -----------------------------------------------------------------------------------------------------------
def test_one_keep_alive_for_all_leases(led: Driver) -> None:
    leases = [held(led, 30), held(led, 3)]
    led.advance(999)
    assert led.sends() == []
    led.advance(1)
    ((replica, kind, request, body),) = led.sends()
    assert (replica, kind, wire.decode(body)) == (1, wire.KEEP_ALIVE, [lease.id for lease in leases])
    asked_at = led.now
    led.advance(100)
    led.receive(1, wire.RESULT, request, [True, True])
    assert [lease.valid_until for lease in leases] == [asked_at + 30 * SECOND, asked_at + 3 * SECOND]
    led.advance(899)
    assert led.sends() == []
    led.advance(1)
    assert len(led.sends()) == 1


def test_a_lease_that_is_gone_is_lost_once(led: Driver) -> None:
    lease, other = held(led, 3), held(led, 3)
    led.advance(1000)
    ((*_, request, _),) = led.sends()
    led.receive(1, wire.RESULT, request, [False, True])
    assert tell(led) == [(lease, None)]
    led.advance(1000)
    ((*_, body),) = led.sends()
    assert wire.decode(body) == [other.id]
    assert lease.ended
    assert not other.ended


def test_an_unconfirmed_lease_is_asked_for_again_and_then_lost(led: Driver) -> None:
    lease = held(led, 3)
    led.advance(2999)
    attempts = led.sends()
    assert 3 <= len(attempts) <= 8
    assert {(kind, body) for _, kind, _, body in attempts} == {(wire.KEEP_ALIVE, wire.encode([lease.id]))}
    assert tell(led) == []
    led.advance(1)
    assert tell(led) == [(lease, None)]
    led.receive(1, wire.RESULT, attempts[-1][2], [True])
    assert lease.valid_until == led.now
    led.advance(60_000)
    assert led.sends() == []


def test_each_attempt_confirms_from_when_it_was_sent(led: Driver) -> None:
    lease = held(led, 3)
    led.advance(1000)
    ((*_, first, _),) = led.sends()
    asked_at = led.now
    led.advance(600)
    assert led.sends()
    led.receive(1, wire.RESULT, first, [True])
    assert lease.valid_until == asked_at + 3 * SECOND


def test_a_new_leader_keeps_leases_alive(led: Driver) -> None:
    lease = held(led, 3)
    led.advance(1000)
    led.sends()
    led.advance(100)
    led.leader(2, 2, said_by=2)
    ((replica, kind, request, _),) = led.sends()
    assert (replica, kind) == (2, wire.KEEP_ALIVE)
    led.receive(2, wire.RESULT, request, [True])
    assert lease.valid_until == led.now + 3 * SECOND


def test_dropped_and_revoked_leases_are_not_kept_alive(led: Driver) -> None:
    dropped, revoked, kept = held(led, 3), held(led, 3), held(led, 3)
    del dropped
    revoked.ended = True
    led.advance(1000)
    ((*_, body),) = led.sends()
    assert wire.decode(body) == [kept.id]
    assert tell(led) == []


# -- watches ----------------------------------------------------------------------------------------------------------
def test_a_long_poll_waits_in_silence(led: Driver) -> None:
    reader = Kept("a", 5)
    watched(led, reader)
    led.advance(9_999)
    kinds = [wire.HEAD.unpack(head)[0] for _, head, _ in led.session.sends]
    assert set(kinds) == {wire.HELLO}
    assert len(kinds) <= 3 * 5 + 12  # nobody answers in this test: then it is asked a little more often
    led.session.sends = []
    led.advance(2_001)
    ((replica, kind, _, body),) = led.sends()
    assert (replica, kind, wire.decode(body)) == (1, wire.WATCH, [1, "a", 5, True])


def test_one_question_every_two_seconds_while_all_is_well(led: Driver) -> None:
    reader = Kept()
    watched(led, reader)
    for _ in range(4):
        led.advance(2_000)
        assert sorted(led.hellos()) == [1, 2, 3]
        led.leader(1, 1)
        assert not led.session.nodes.are_missing()


def test_answered_keep_alives_replace_the_question(led: Driver) -> None:
    reader, lease = Kept(), held(led, 10)
    watched(led, reader)
    led.advance(2_000)
    led.leader(1, 1)
    led.hellos()
    for _ in range(4):
        led.advance((lease.renew_at - led.now) / 1e6 + 1)
        assert wire.HELLO not in [wire.HEAD.unpack(head)[0] for _, head, _ in led.session.sends]
        (request,) = [number for _, kind, number, _ in led.sends() if kind == wire.KEEP_ALIVE]
        led.receive(1, wire.RESULT, request, [True])
    lease.ended = True
    led.advance(4_000)
    assert sorted(led.hellos()) == [1, 2, 3]


def test_changes_are_told_once(led: Driver) -> None:
    reader = Kept("", 5)
    request = watched(led, reader)
    led.advance(12_000)
    ((*_, again, _),) = led.sends()
    led.receive(1, wire.RESULT, again, [7, [6, "k", b"v", 7, "k", None]])
    led.receive(1, wire.RESULT, request, [7, [6, "k", b"v", 7, "k", None]])
    tell(led)
    assert reader.answers == [[6, "k", b"v", 7, "k", None]]
    assert reader.revision == 7
    led.advance(60_000)
    assert led.sends() == []  # the next question is the reader's


def test_mere_progress_is_not_told(led: Driver) -> None:
    reader = Kept("a", 5)
    request = watched(led, reader)
    led.receive(1, wire.RESULT, request, [900, []])
    assert tell(led) == []
    ((*_, body),) = led.sends()
    assert wire.decode(body) == [1, "a", 900, True]


def test_progress_moves_only_the_requests_that_it_names(led: Driver) -> None:
    """The answer to the other one may be on its way, or lost."""
    named, other = Kept("a", 5), Kept("b", 5)
    request = watched(led, named)
    watched(led, other)
    led.receive(1, wire.PROGRESS, 0, [900, [request]])
    led.receive(1, wire.PROGRESS, 0, [800, [request]])
    led.receive(1, wire.PROGRESS, 0, [950, "nonsense"])
    assert led.sends() == []
    led.leader(3, 2, said_by=3)
    assert [wire.decode(body)[1:3] for *_, body in led.sends()] == [["a", 900], ["b", 5]]


def test_a_new_leader_is_asked_at_once(led: Driver) -> None:
    reader = Kept()
    watched(led, reader)
    led.leader(3, 2, said_by=3)
    assert [(replica, kind) for replica, kind, *_ in led.sends()] == [(3, wire.WATCH)]


def test_redirects_and_pauses(led: Driver) -> None:
    reader = Kept()
    request = watched(led, reader)
    led.receive(1, wire.NOT_LEADER, request, [2, 5])
    ((replica, _, request, _),) = led.sends()
    assert replica == 2
    led.receive(2, wire.BUSY, request, ["later"])
    assert led.sends() == []
    led.advance(10)
    assert [(replica, kind) for replica, kind, *_ in led.sends()] == [(2, wire.WATCH)]


def test_history_that_is_gone(led: Driver) -> None:
    reader = Kept("", 5)
    led.receive(1, wire.RESULT, watched(led, reader), [300, None])
    tell(led)
    (error,) = reader.answers
    assert isinstance(error, Compacted)
    assert error.revision == 300


def test_refusals(led: Driver) -> None:
    full = Kept()
    led.receive(1, wire.FAILED, watched(led, full), [wire.E_LIMIT, "watchers_max is 1"])
    early = Kept()
    request = watched(led, early)
    for _ in range(100):
        led.receive(1, wire.FAILED, request, [wire.E_BAD_REQUEST, "unknown kind"])
        led.advance(320)
        if not (sends := led.sends()):
            break
        ((*_, request, _),) = sends
    tell(led)
    assert [type(error) for error in full.answers + early.answers] == [LimitReached, NotSupported]


def test_dropped_and_closed_readers_are_forgotten(led: Driver) -> None:
    dropped, closed = Kept(), Kept()
    watched(led, dropped)
    led.receive(1, wire.RESULT, watched(led, closed), [9, []])
    led.sends()
    end_watch(led.session, closed)
    del dropped
    led.flush()
    ((replica, kind, _, body),) = led.sends()
    assert (replica, kind, [number for number, _ in wire.decode(body)]) == (1, wire.UNWATCH, [2, 1])
    assert not led.session.standing.in_flight()
    led.session.sends = []
    led.advance(60_000)
    assert led.hellos() == []


def test_the_number_of_an_ended_watch_is_used_again(led: Driver) -> None:
    readers = [Kept(prefix) for prefix in "abc"]
    for reader in readers:
        poll_changes(led.session, reader, led.now)
    end_watch(led.session, readers[1])
    poll_changes(led.session, kept := Kept("d"), led.now)
    poll_changes(led.session, late := Kept("e"), led.now)
    requests = [wire.decode(body)[:2] for _, kind, _, body in led.sends() if kind == wire.WATCH]
    assert requests == [[1, "a"], [2, "b"], [3, "c"], [2, "d"], [4, "e"]]
    assert kept.answers == late.answers == []


def test_another_cluster_in_its_place(led: Driver) -> None:
    reader = Kept("", 5)
    lease = held(led, 3)
    watched(led, reader)
    led.session.switch_cluster("another")
    led.session.add_replica(4, led.now)
    led.leader(4, 1, said_by=4)
    assert [receiver for receiver, _ in tell(led)] == [lease, reader]
    assert lease.ended
    (error,) = reader.answers
    assert isinstance(error, Compacted)
    assert error.revision == 0
    led.advance(60_000)
    assert led.sends() == []


def test_closing_tells_readers(led: Driver) -> None:
    reader = Kept()
    watched(led, reader)
    led.session.close()
    tell(led)
    assert [type(answer) for answer in reader.answers] == [Closed]
    with pytest.raises(Closed):
        poll_changes(led.session, Kept(), led.now)


def test_reads_and_writes_pass_by_long_polls(ready: Driver) -> None:
    readers = [Kept() for _ in range(20)]
    for reader in readers:
        poll_changes(ready.session, reader, ready.now)
    ready.flush()
    ready.sends()
    ready.put("write")
    ready.get("read")
    ready.flush()
    sends = ready.sends()
    assert [kind for _, kind, *_ in sends] == [wire.WRITE, wire.READ]
    ready.receive(1, wire.RESULT, sends[0][2], [5])
    ready.receive(1, wire.RESULT, sends[1][2], [b"v"])
    assert ready.results() == [("write", 5), ("read", b"v")]
    assert ready.session.next_deadline() >= ready.now + 1000 * MS

"""A session goes on with an attempt from a lane as with one of its own."""

from __future__ import annotations

import pytest

from tests.unit.client.session_driver import SECOND, Driver
from zcluster.base import wire
from zcluster.base.types import MS, NO_REPLICA
from zcluster.client.session import FirstAttempt
from zcluster.errors import Closed, LeaseExpired, NoQuorum, Unknown

PUT = [wire.OP_PUT, "k", b"lane"]


@pytest.fixture
def driver():
    registered = Driver()
    registered.register()
    return registered


def attempt_of(driver, reply=None, **fields):
    frame, body = driver.session.frame_for_lane([PUT])
    if reply is not None:
        fields["reply"] = wire.pack_head(reply[0], 1) + wire.encode(reply[1])
    return FirstAttempt([PUT], None, frame, body, 1, 1, driver.now, **fields)


def adopt(driver, attempt, timeout_ns=10 * SECOND):
    driver.session.adopt(attempt, "lane", attempt.began + timeout_ns, driver.now, is_pipeline=False)
    driver.flush()


def test_an_unanswered_write_is_resent_with_the_same_bytes(driver):
    attempt = attempt_of(driver)
    adopt(driver, attempt)
    driver.put("next")
    driver.flush()
    (_, _, request, resent), (_, _, _, following) = driver.sends()
    assert resent == attempt.body
    assert wire.decode(following)[:3] == [7, 3, 2], "the floor must not pass the adopted frame"
    driver.receive(1, wire.RESULT, request, [5])
    assert driver.results() == [("lane", 5)]


def test_a_redirect_sends_the_same_bytes_to_the_new_leader(driver):
    attempt = attempt_of(driver, (wire.NOT_LEADER, [2, 2]))
    adopt(driver, attempt)
    assert [(replica, body) for replica, _, _, body in driver.sends()] == [(2, attempt.body)]


def test_an_operations_error_ends_the_call(driver):
    attempt = attempt_of(driver, (wire.RESULT, [[wire.E_NO_LEASE, "ended"]]))
    adopt(driver, attempt)
    assert [type(value) for _, value in driver.results()] == [LeaseExpired]
    assert driver.sends() == []


def test_a_forgotten_session_is_replaced_without_an_error(driver):
    adopt(driver, attempt_of(driver, (wire.RESULT, {"code": wire.E_UNKNOWN_SESSION})))
    ((_, _, request, _),) = driver.sends()
    driver.receive(1, wire.RESULT, request, [8])
    assert [wire.decode(body) for *_, body in driver.sends()] == [[8, 1, 1, [PUT]]]


FORGOTTEN = {"code": wire.E_UNKNOWN_SESSION}


def interrupt(driver):
    """Adopt an attempt whose reply has not come, as after a signal. Return the numbers of it and of its copy."""
    attempt = attempt_of(driver)
    on_lane = driver.session.adopt(attempt, "lane", driver.now + 10 * SECOND, driver.now, is_pipeline=False)
    driver.flush()
    ((_, _, resent, _),) = driver.sends()
    return on_lane, resent


@pytest.mark.parametrize("order", [list, reversed])
def test_a_signal_does_not_turn_a_forgotten_session_into_an_unknown_outcome(driver, order):
    for number in order(interrupt(driver)):
        driver.receive(1, wire.RESULT, number, FORGOTTEN)
    ((_, _, request, _),) = driver.sends()
    driver.receive(1, wire.RESULT, request, [8])
    assert [wire.decode(body) for *_, body in driver.sends()] == [[8, 1, 1, [PUT]]]
    assert driver.results() == []


def test_a_write_that_was_applied_just_before_its_session_ended_is_not_repeated(driver):
    on_lane, resent = interrupt(driver)
    driver.receive(1, wire.RESULT, resent, FORGOTTEN)
    driver.receive(1, wire.RESULT, on_lane, [5])
    assert (driver.results(), driver.sends()) == ([("lane", 5)], [])


def test_the_outcome_is_unknown_if_the_session_has_ended_and_the_lane_stays_silent(driver):
    _, resent = interrupt(driver)
    driver.receive(1, wire.RESULT, resent, FORGOTTEN)
    driver.advance(1000)
    (request,) = (number for _, kind, number, _ in driver.sends() if kind == wire.WRITE)
    driver.receive(1, wire.RESULT, request, FORGOTTEN)
    assert [type(value) for _, value in driver.results()] == [Unknown]


@pytest.mark.parametrize(("is_unsent", "error"), [(True, NoQuorum), (False, Unknown)])
def test_a_timeout_tells_whether_the_attempt_had_left(driver, is_unsent, error):
    attempt = attempt_of(driver, is_unsent=is_unsent)
    driver.leader(NO_REPLICA, 2)
    adopt(driver, attempt, SECOND)
    driver.advance(1001)
    assert [type(value) for _, value in driver.results()] == [error]


@pytest.mark.parametrize(("is_unsent", "error"), [(True, Closed), (False, Unknown)])
def test_a_closed_client_tells_whether_the_attempt_had_left(driver, is_unsent, error):
    attempt = attempt_of(driver, is_unsent=is_unsent)
    driver.session.close()
    with pytest.raises(error):
        adopt(driver, attempt)


def floor_of(body):
    return wire.decode_frame(body).floor


def test_the_next_write_shuts_out_one_that_has_timed_out(driver):
    attempt = attempt_of(driver)
    driver.now += 50 * MS
    adopt(driver, attempt, 50 * MS)
    assert [type(value) for _, value in driver.results()] == [Unknown]
    (session, _), body = driver.session.frame_for_lane([PUT])
    assert (session, floor_of(body)) == (7, attempt.frame[1] + 1)


def test_no_floor_passes_a_frame_on_a_lane(driver):
    (_, first_id), _ = driver.session.frame_for_lane([PUT])
    _, on_other_lane = driver.session.frame_for_lane([PUT])
    driver.put("queued")
    driver.flush()
    ((*_, queued),) = driver.sends()
    assert floor_of(on_other_lane) == floor_of(queued) == first_id


def test_a_frame_whose_caller_has_vanished_does_not_block_the_session(driver):
    driver.session.frame_for_lane([PUT])
    for _ in range(wire.WINDOW):
        frame, body = driver.session.frame_for_lane([PUT])
        driver.session.on_lanes.discard(frame)
        assert frame[1] - floor_of(body) < wire.WINDOW
    assert floor_of(body) == frame[1]


def test_a_write_stays_behind_one_in_flight(driver):
    driver.put("pending")
    driver.flush()
    assert driver.session.frame_for_lane([PUT]) is None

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


def attempt_of(driver, reply=None, ids=None, **fields):
    ids = ids or driver.session.lend_session()
    _, body = ids.frame(ids.next_id, [PUT])
    if reply is not None:
        fields |= {"reply_kind": reply[0], "reply_body": wire.encode(reply[1])}
    return FirstAttempt([PUT], None, body, 1, 1, driver.now, ids, **fields)


def adopt(driver, attempt, timeout_ns=10 * SECOND):
    driver.session.adopt(attempt, "lane", attempt.began + timeout_ns, driver.now, is_pipeline=False)
    driver.flush()


def test_an_unanswered_write_is_resent_with_the_same_bytes_and_its_session_comes_back(driver):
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


def test_an_operations_error_ends_the_call_and_leaves_the_session_with_the_lane(driver):
    attempt = attempt_of(driver, (wire.RESULT, [[wire.E_NO_LEASE, "ended"]]))
    adopt(driver, attempt)
    assert [type(value) for _, value in driver.results()] == [LeaseExpired]
    assert driver.session.lend_session() is None


@pytest.mark.parametrize("has_own_session", [False, True])
def test_a_forgotten_session_is_replaced_without_an_error(driver, has_own_session):
    attempt = attempt_of(driver, (wire.RESULT, {"code": wire.E_UNKNOWN_SESSION}))
    if has_own_session:
        driver.session._ids.registered(8)
    adopt(driver, attempt)
    if not has_own_session:
        ((_, _, request, _),) = driver.sends()
        driver.receive(1, wire.RESULT, request, [8])
    assert [wire.decode(body) for *_, body in driver.sends()] == [[8, 1, 1, [PUT]]]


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


def test_no_write_overtakes_one_that_has_timed_out(driver):
    attempt = attempt_of(driver)
    driver.now += 50 * MS
    adopt(driver, attempt, 50 * MS)
    assert [body for *_, body in driver.sends()] == [attempt.body]
    driver.advance(1)
    assert [type(value) for _, value in driver.results()] == [Unknown]
    assert driver.session.lane_target(None) == NO_REPLICA

    driver.put("later")
    driver.flush()
    ((_, _, request, _),) = driver.sends()
    driver.receive(1, wire.RESULT, request, [6])
    assert driver.session.lane_target(None) == 1


def test_a_session_with_a_write_in_flight_is_not_lent(driver):
    driver.put("pending")
    driver.flush()
    assert driver.session.lend_session() is None
    assert driver.session.lane_target(None) == NO_REPLICA
    assert driver.session.lane_target((wire.LINEARIZABLE, 0)) == 1

"""Idle readers of one client share a standing request, which wakes them for every outcome but an empty page."""

from __future__ import annotations

import pytest

from tests.unit.client.session_driver import Driver
from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.machines.streams.operations import STANDING_WAIT_MS, Fetched
from zcluster.streams.tails import Tail, wait_at

TAIL = Tail("orders", 7, 3)
EMPTY = Fetched(7, 0, 3, 3)


class Sleeper:
    def receive(self, answer: None) -> None:
        raise AssertionError("only the connection delivers notices")


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.leader(1, 1)
    return driver


def sleep(driver: Driver, count: int = 1) -> list[Sleeper]:
    sleepers = [Sleeper() for _ in range(count)]
    for sleeper in sleepers:
        wait_at(driver.session, TAIL, sleeper, driver.now)
    driver.flush()
    return sleepers


def only_request(driver: Driver, replica: int = 1, wait_ms: int = STANDING_WAIT_MS) -> int:
    ((to, kind, number, body),) = driver.sends()
    *tail, asked_ms = wire.decode(body)
    assert (to, kind, tail) == (replica, wire.FETCH, ["orders", 7, 3, None])
    (request,) = driver.session.standing.in_flight()
    assert 0 < asked_ms <= wait_ms
    assert (request.sent_at // MS + asked_ms) % wait_ms == 0  # all waits end together
    return number


def woken(driver: Driver) -> set[object]:
    return {receiver for receiver, _ in driver.session.standing.notices}


@pytest.mark.parametrize("answer", [Fetched(7, 0, 4, 3), Fetched(0, 0, 0, None), ["malformed"]])
def test_a_hundred_sleepers_cost_one_request_for_each_wait(driver: Driver, answer: object) -> None:
    sleepers = sleep(driver, 100)
    for _ in range(3):
        driver.advance(STANDING_WAIT_MS)
        driver.receive(1, wire.RESULT, only_request(driver), EMPTY)
    assert not woken(driver)
    driver.receive(1, wire.RESULT, only_request(driver), answer)
    assert woken(driver) == set(sleepers)
    assert not driver.session.standing.in_flight()


def test_the_request_lapses_without_sleepers(driver: Driver) -> None:
    sleep(driver)
    driver.receive(1, wire.RESULT, only_request(driver), EMPTY)
    assert not driver.session.standing.in_flight()
    sleep(driver)
    only_request(driver)


@pytest.mark.parametrize("cause", ["new leader", "lost answer"])
def test_a_repeated_request_does_not_wait_and_wakes_the_sleepers(driver: Driver, cause: str) -> None:
    """After a rollback, the stream may end at the same offset with other records."""
    sleepers = sleep(driver)
    only_request(driver)
    if cause == "new leader":
        driver.leader(2, 2)
    else:
        driver.advance(STANDING_WAIT_MS + 1_000)
    ((to, _, number, body),) = driver.sends()
    assert (to, wire.decode(body)) == (driver.session.nodes.leader, ["orders", 7, 3, None, 0])
    driver.receive(to, wire.RESULT, number, EMPTY)
    assert woken(driver) == set(sleepers)


@pytest.mark.parametrize("end", [lambda session: session.close(), lambda session: session.switch_cluster("restored")])
def test_a_closed_client_and_a_replaced_cluster_wake_the_sleepers(driver: Driver, end) -> None:
    sleepers = sleep(driver)
    end(driver.session)
    assert woken(driver) == set(sleepers)

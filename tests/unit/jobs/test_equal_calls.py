"""Several calls of a step under one name."""

from __future__ import annotations

import asyncio
import threading
import uuid
from contextlib import suppress
from dataclasses import make_dataclass
from datetime import date
from functools import partial

import pytest

from tests.unit.jobs.flows import Flow, effects, fail_first, no_effects, note  # noqa: F401
from zcluster import Conflict, InvalidInput, current_job
from zcluster.jobs.workflow import digests

pytestmark = pytest.mark.medium

Visa, Amex = make_dataclass("Visa", ["number"]), make_dataclass("Amex", ["number"], slots=True)


def digest(value):
    return digests.of_call(partial(note, value))


def closure(number):
    def local():
        return number

    return local


def values():
    closures = [closure(1), closure(2)]
    functions = [str.title, str.lower, "a".upper, "b".upper, note, len, Visa(1).__eq__]
    plain = [1, True, 1.0, "1", b"1", [1], (1,), {1}, {1: 2}, {2: 1}, None, date(2027, 1, 1), uuid.UUID(int=1)]
    return [*closures, *functions, *plain, Visa(1), Visa(2), Amex(1), Amex(2)]


def test_only_equal_calls_have_the_same_digest():
    found = [*map(digest, values())]
    assert (len(set(found) - {b""}), found) == (len(found), [*map(digest, values())])
    assert digest([{0, 8}, {"a": 1, "b": 2}]) == digest([{8, 0}, {"b": 2, "a": 1}])


def test_hidden_state_and_cycles_cannot_be_compared():
    cycle = []
    cycle.append(cycle)
    assert {*map(digest, [threading.Lock(), iter([1]), {}.keys(), object(), lambda: 1, cycle, [0] * 20_000])} == {b""}


@pytest.mark.parametrize("form", ["one run", "two runs", "direct", "early in one run", "early in two runs"])
@pytest.mark.parametrize(
    "users", [("ada", "ada"), ("ada", "bob"), (threading.Lock(),) * 2], ids=["equal", "other", "opaque"]
)
def test_a_helper_shares_its_step_only_between_equal_calls_of_an_early_workflow(form, users, caplog):
    def look_up(_user):
        return note("Ada")

    def helper(user):
        return current_job().step("name", look_up, user)

    def flow():
        run = current_job()
        run.step("welcome", helper, users[0])
        run.sleep("week", int("two runs" in form))
        with suppress(InvalidInput):
            return [run.step("tips", helper, users[1]), helper(users[1])]

    life, is_equal = Flow(flow), users[1] == "ada" and "early" in form
    if "early" in form:
        life.count_as_early()
    assert (flow() if form == "direct" else life.end(), effects) == (["Ada"] * 2 if is_equal else None, ["Ada"])
    assert ("returns its first result" in caplog.text) == is_equal


@pytest.mark.parametrize("retried", ["job", "step"])
@pytest.mark.parametrize("form", ["step", "opaque", "inner", "transaction"])
def test_a_retry_credits_the_call_that_has_succeeded(form, retried):
    def charge(card, _client=None):
        if card == "visa":
            raise Conflict(card)

    def attempt(run, card):
        if form == "transaction":
            with run.transaction("charge") as transaction:
                transaction.compare("absent", b"x" if card == "visa" else None)
        elif form == "inner":
            run.step(f"with {card}", run.step, "charge", charge, card)
        else:
            run.step("charge", charge, card, threading.Lock() if form == "opaque" else None)

    def pay():
        for card in ("visa", "amex"):
            with suppress(Conflict):
                attempt(current_job(), card)
                break
        fail_first(1, "mail")
        return card

    def flow():
        return pay() if retried == "job" else current_job().options(retries=1).step("pay", pay)

    assert Flow(flow, retries=1).end() == "amex"


@pytest.mark.parametrize("cause", ["timeout", "failure"])
def test_a_retry_does_not_credit_a_cancelled_call(cause):
    async def charge(card, _client):
        await asyncio.sleep(99 if card == "visa" else 1)

    async def check():
        await asyncio.sleep(1)
        fail_first(cause == "failure", "check")

    async def flow():
        run, client = current_job(), threading.Lock() if cause == "timeout" else None
        for card in ("visa", "amex"):
            with suppress(TimeoutError, ExceptionGroup):
                async with asyncio.timeout(9 if client else None), asyncio.TaskGroup() as group:
                    group.create_task(run.step("charge", charge, card, client))
                    group.create_task(run.step(f"check {card}", check))
                break
        fail_first(1, "mail")
        return card

    assert Flow(flow, retries=1).end().endswith("amex" if cause == "timeout" else "give this call another name")


def test_a_retry_gives_an_equal_call_the_result_at_once():
    def flow():
        try:
            current_job().step("charge", fail_first, 1, "charge")
        except ConnectionError:
            note("handled")
            current_job().step("charge", fail_first, 1, "charge")
        fail_first(1, "mail")

    assert (Flow(flow, retries=1).end(), effects) == (None, ["charge", "handled", "charge", "mail", "mail"])


def test_large_arguments_are_not_read():
    assert {*map(digest, [bytes(2**21), "x" * 2**21, [bytes(2**19)] * 4])} == {b""}

"""Sagas from seeds. They use only public calls that release 0.7.0 has, and leave their effects in `outside`."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import Any, NamedTuple

import zcluster
from tests.generated.sagas.ledger import LASTING
from zcluster import current_job

BLOCKING = ("book", "inner undo", "flaky", "cards", "retried cards", "helper", "sleep", "child")
GUARDED = ("fallback", "room of a child", "instalments")
ASYNC = ("pair", "thread beside a failure", "late thread", "reminders", "flaky beside a sleep", "slow card")
ABANDONING = ("left for a sleep", "left for an event", "left for a child", "left for a retry", "left in a queue")
CHECKING = ("checked in a step", "checked under a timeout")
KINDS = BLOCKING + ASYNC + ABANDONING + CHECKING + GUARDED
ABANDONED_S = 6
MISTAKES = ("result", "kind", "argument", "key", "value")

outside: Any = None
"""The current `World`. Compensations are stored by name, so they cannot hold it."""


class Saga(NamedTuple):
    """A `run.restart` begins each further period. A flaky step has so many `failures`."""

    parts: tuple[str, ...]
    is_async: bool
    periods: int
    failures: int
    is_doomed: bool


def generate(seed: int) -> Saga:
    """Return a saga. Consecutive seeds go through all kinds of parts."""
    chance, kinds = random.Random(seed), BLOCKING + ASYNC if seed < len(KINDS) else KINDS
    parts = [KINDS[seed % len(KINDS)]]
    is_async = parts[0] not in BLOCKING + GUARDED or chance.random() < 0.4
    parts += chance.choices(kinds if is_async else BLOCKING, k=chance.randint(0, 2))
    chance.shuffle(parts)
    return Saga(tuple(parts), is_async, 1 + (seed % 3 == 0), chance.choice((1, 2, 8)), chance.random() < 0.25)


class Declined(Exception):
    pass


def book(key: str) -> str:
    outside.effect("book", key)
    return key


def undo(key: str) -> None:
    outside.effect("undo", key)


def book_with_undo(key: str) -> None:
    current_job().undo(key, undo, key)
    book(key)


def flaky(key: str) -> str:
    if outside.ledger.entries.count(("refuse", key)) < outside.saga.failures:
        outside.effect("refuse", key)
        raise Declined(key)
    return book(key)


def charge(key: str) -> None:
    if key.endswith("visa"):
        raise Declined(key)
    book(key)


def mail(key: str) -> str:
    return current_job().step(key, book, key)


def fail_once(key: str) -> str:
    refuse_once(key)
    return book(key)


def defer_once(key: str) -> str:
    """Fail an attempt without using the saga's one retry."""
    try:
        return fail_once(key)
    except Declined:
        raise zcluster.jobs.Retry(after=1) from None


def instalment(key: str, month: int) -> None:
    """Make an equal call each month. If its name is refused, use one of its own."""
    try:
        current_job().step(key, book_next, key)
    except zcluster.InvalidInput:
        current_job().step(f"{key} {month}", book_next, key)


def book_next(key: str) -> None:
    book(f"{key} {'second' if is_paid(f'{key} first') else 'first'}")


def count(key: str) -> int:
    raise Declined("the mistaken version is used only for a stored step")


async def later(seconds: float, function: Any, key: str) -> Any:
    await asyncio.sleep(seconds)
    return function(key)


async def book_on_a_thread(key: str) -> None:
    await asyncio.get_running_loop().run_in_executor(outside.threads, outside.book_slowly, key)


def blocking_part(kind: str, key: str) -> None:
    run = current_job()
    if kind in ("book", "flaky", "helper"):
        run.undo(key, undo, key)
    if kind == "book":
        run.step(key, book, key)
    elif kind == "inner undo":
        run.step(key, book_with_undo, key)
    elif kind == "flaky":
        run.options(retries=9, backoff=5).step(key, flaky, key)
    elif kind == "helper":
        run.step(f"welcome {key}", mail, key)
        run.sleep(f"week {key}", 60)
        with suppress(zcluster.InvalidInput):
            assert run.step(f"tips {key}", mail, key) == key
    elif kind == "sleep":
        run.sleep(key, 60)
    elif kind == "child":
        run.enqueue(key, child, f"child {run.restarts} {key}").result()
    else:
        steps = run if kind == "cards" else run.options(retries=outside.saga.failures, backoff=5)
        for card in (f"{key} visa", f"{key} amex"):
            run.undo(card, undo, card)
            with suppress(Declined):
                steps.step(key, charge, card)
                break
        outside.ledger_note("credit", card)


def guarded_part(kind: str, key: str) -> None:
    run = current_job()
    if kind == "fallback":
        for way in ("card", "invoice", "parcel"):
            run.undo(f"{key} {way}", undo, f"{key} {way}")
        try:
            run.step(f"{key} card", fail_once, f"{key} card")
        except Declined:
            run.step(f"{key} invoice", book, f"{key} invoice")
        run.sleep(f"pack {key}", 60)
        run.step(f"{key} parcel", defer_once, f"{key} parcel")
    elif kind == "instalments":
        for month, word in enumerate(("first", "second")):
            run.undo(f"{key} {word}", undo, f"{key} {word}")
            run.step(f"collect {month} {key}", instalment, key, month)
            run.sleep(f"month {month} {key}", 60)
    else:
        run.undo(key, undo, key)
        run.enqueue(key, hotel, key).result()


async def async_part(kind: str, key: str) -> None:
    run, other = current_job(), f"{key} other"
    run.undo(key, undo, key)
    run.undo(other, undo, other)

    async def sleep_and_book() -> None:
        await run.aio.sleep(f"before {other}", 400)
        await run.step(other, later, 1, book, other)

    if kind == "pair":
        await asyncio.gather(run.step(key, later, 2, book, key), run.step(other, later, 1, book, other))
    elif kind == "flaky beside a sleep":
        await asyncio.gather(run.options(retries=9, backoff=5).step(key, later, 1, flaky, key), sleep_and_book())
    elif kind == "thread beside a failure":
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(run.step(key, book_on_a_thread, key))
                group.create_task(run.step(other, later, 0.1, charge, "visa"))
    elif kind == "late thread":
        with suppress(TimeoutError):
            await asyncio.wait_for(run.step(key, book_on_a_thread, key), 0.1)
    elif kind == "slow card":
        for seconds, card in ((99, other), (1, key)):
            with suppress(TimeoutError):
                await asyncio.wait_for(run.step(key, later, seconds, book, card), 20)
                break
        outside.ledger_note("credit", card)
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(100):
                for number in range(12):
                    await run.step(f"remind {number} {key}", later, 1, outside.reminders.append, key)
                    run.receive(key, timeout=40)
                if outside.reminders.count(key) > 8:
                    outside.ledger_note("overrun", key)


async def book_too_late(key: str) -> None:
    loop = asyncio.get_running_loop()
    if key.endswith("queue"):
        await asyncio.shield(loop.run_in_executor(outside.busy_executor, str, key))
    else:
        await loop.run_in_executor(outside.threads, outside.book_slowly, key, ABANDONED_S)


def refuse_once(key: str) -> None:
    if ("refuse", key) not in outside.ledger.entries:
        outside.effect("refuse", key)
        raise Declined(key)


async def abandoning_part(kind: str, key: str) -> None:
    """Give up on a step, and make a wait that is shorter than the rest of it."""
    run, name = current_job(), f"after {key}"
    run.undo(key, undo, key)
    with suppress(TimeoutError):
        await asyncio.wait_for(run.step(key, book_too_late, key), 0.1)
    if kind == "left for an event":
        run.receive(name, timeout=1)
    elif kind == "left for a child":
        run.enqueue(name, child, "").result()
    elif kind == "left for a retry":
        run.options(retries=1, backoff=1).step(name, refuse_once, key)
    else:
        await run.aio.sleep(name, 1)
    outside.ledger_note("went on", key)


def is_paid(key: str) -> bool:
    return outside.ledger.payments(key) > 0


async def pay_too_late(key: str) -> None:
    if not is_paid(key):
        await book_too_late(key)


async def checking_part(kind: str, key: str) -> None:
    """Give up on a payment, ask in a step of its own whether it was made, and pay again if not."""
    run = current_job()
    run.undo(key, undo, key)
    limit = asyncio.timeout(ABANDONED_S - 2 if kind == "checked under a timeout" else None)
    try:
        async with limit:
            with suppress(TimeoutError):
                await asyncio.wait_for(run.step(key, pay_too_late, key), 0.1)
            await run.aio.sleep(f"after {key}", 1)
            if not await run.step(f"ask {key}", later, 0.1, is_paid, key):
                run.step(f"again {key}", book, key)
    finally:
        if limit.expired():
            outside.ledger_note("timed out", key)


def open_order() -> None:
    run = current_job()
    mistake = outside.mistake_for(run.id)
    if mistake == "kind":
        run.sleep("open", 1)
    if mistake == "value":
        raise ValueError("the mistaken version refuses the stored arguments")
    order = run.step("open", count if mistake == "result" else str.lower, "order")
    if mistake == "key":
        raise KeyError(order)


def parts(period: int) -> Any:
    """Yield the kind and the key of each part, and do what lies between them."""
    run, saga = current_job(), outside.saga
    for key in LASTING:
        run.undo(key, undo, key)
    open_order()
    for key in LASTING:
        run.step(key, book, key)
    for index, kind in enumerate((*saga.parts, "book")):
        if outside.maybe_take("run.restart"):
            run.restart(period + 1)
        if outside.maybe_take("exception"):
            if saga.is_doomed and run.attempt > 1:  # its last attempt
                outside.ledger_note("doom", "")
            outside.ledger_note("raise", "")
            raise ConnectionError
        yield kind, f"{period} {index} {kind}"
    if period < saga.periods:
        run.restart(period + 1)
    if saga.is_doomed:
        outside.ledger_note("doom", "")
        raise Declined("doomed")


@zcluster.job(name="sagas:child")
def child(key: str) -> None:
    if not key:
        return
    open_order()
    blocking_part("book", key)
    current_job().sleep("deliver", 60)


@zcluster.job(name="sagas:hotel")
def hotel(key: str) -> None:
    """Book what the parent undoes."""
    current_job().step(key, book, key)


@zcluster.job(name="sagas:blocking", retries=1)
def blocking(period: int) -> None:
    for kind, key in parts(period):
        (guarded_part if kind in GUARDED else blocking_part)(kind, key)


@zcluster.job(name="sagas:awaiting", retries=1)
async def awaiting(period: int) -> None:
    for kind, key in parts(period):
        if kind in ASYNC:
            await async_part(kind, key)
        elif kind in ABANDONING:
            await abandoning_part(kind, key)
        elif kind in CHECKING:
            await checking_part(kind, key)
        elif kind in GUARDED:
            guarded_part(kind, key)
        else:
            blocking_part(kind, key)


@zcluster.job(name="sagas:with_another_parameter", retries=1)
def with_another_parameter(period: int, currency: str) -> None:
    raise AssertionError

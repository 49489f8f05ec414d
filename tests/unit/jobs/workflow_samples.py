"""Write workflows in mid-life to `tests/data`: `python -m tests.unit.jobs.workflow_samples RELEASE [SAMPLE ...]`.

A released sample never changes. It names the functions here, so they keep their names and steps.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import date
from pathlib import Path
from typing import Any
from unittest import mock

from tests.generated.workflows.simulation import Life
from tests.polling import until
from tests.unit.jobs.flows import DAY, HANDLE, effects, fail_first, note, work
from zcluster import TaskTimeout, current_job, job
from zcluster.client import steps
from zcluster.jobs.calls import single_job
from zcluster.jobs.workflow import threads


@job(name="samples:trip")
def trip() -> str:
    run = current_job()
    run.undo("car", note, "cancel car")
    run.step("car", note, "car")
    run.sleep("day", DAY)
    return "travelled"


@job(name="samples:mistaken")
def mistaken() -> None:
    current_job().sleep("car", 1)


@job(name="samples:subscription", retries=1)
def subscription() -> None:
    run = current_job()
    if not run.restarts:
        run.undo("access", fail_first, 1, "revoke")
        run.undo("mail", note, "farewell")
        run.restart()
    run.step("charge", fail_first, 1, "charge")


@job(name="samples:retrying")
async def retrying() -> None:
    async def charge() -> None:
        fail_first(99, "charge")

    run = current_job()
    patient = run.options(retries=9, backoff=DAY, backoff_max=DAY)
    await asyncio.gather(patient.step("charge", charge), run.aio.sleep("hour", 3600))


@job(name="samples:reminding")
async def reminding() -> None:
    async with asyncio.timeout(100):
        for number in range(20):
            await current_job().step(str(number), work, number)
            current_job().receive("approval", 30)


def charge_card(card: str) -> None:
    if note(card) == "visa":
        raise ConnectionError(card)


@job(name="samples:paying", retries=1)
def paying() -> str:
    run = current_job()
    for card in ("visa", "amex"):
        with suppress(ConnectionError):
            run.step("charge", charge_card, card)
            break
    if run.attempt == 1:
        raise KeyError
    return card


def look_up(user: dict[str, Any]) -> str:
    return note(user["name"])


@job(name="samples:greeting")
def greeting() -> str:
    def address() -> str:
        return run.step("name", look_up, {"name": "Ada", "since": date(2027, 1, 1), "orders": [1, 2.5, None]})

    run = current_job()
    run.step("welcome", address)
    run.sleep("day", DAY)
    return run.step("tips", address)


hotel_answers = threading.Event()


def book_hotel(is_slow: bool) -> None:
    if is_slow:
        hotel_answers.wait()
        current_job().undo("hotel", note, "cancel hotel")
    note("hotel")


@job(name="samples:insisting")
def insisting() -> None:
    run = current_job()
    run.undo("car", note, "cancel car")
    with suppress(TaskTimeout):
        run.options(timeout=0.01).step("hotel 1", book_hotel, True)
    run.sleep("pause", 1)
    run.step("mail", note, "mail")
    run.step("hotel 2", book_hotel, False)


only_thread = ThreadPoolExecutor(1)


@job(name="samples:sending", retries=1)
async def sending() -> str:
    if current_job().attempt > 1:
        return note("sent")
    current_job().undo("mail", note, "apologize")
    begun = threading.Event()
    call = asyncio.get_running_loop().run_in_executor(only_thread, lambda: begun.set() or hotel_answers.wait())
    begun.wait()
    call.cancel()
    raise ConnectionError


@job(name="samples:selling", retries=1)
def selling() -> str:
    run = current_job()
    try:
        way = run.step("card", fail_first, 1, "card")
    except ConnectionError:
        way = run.step("invoice", note, "invoice")
    run.step("ship", fail_first, 2 - run.attempt, "ship")
    return way


@job(name="samples:bid")
async def bid() -> Any:
    async with asyncio.timeout(DAY):
        return current_job().receive("bid")


@job(name="samples:auction")
async def auction() -> Any:
    run = current_job()
    run.undo("lot", note, "cancel lot")
    run.sleep("day", DAY)
    async with asyncio.timeout(DAY):
        return run.options(id="bid").enqueue("bid", bid).result()


@job(name="samples:booking")
def booking() -> None:
    current_job().undo("car", note, "cancel car")
    current_job().options(id="trip").enqueue("trip", trip).result()


@job(name="samples:unbooking", retries=1)
def unbooking() -> None:
    current_job().undo("car", fail_first, 1, "cancel car")
    current_job().options(id="trip").enqueue("trip", trip).result()


def answer_late(life: Life) -> None:
    hotel_answers.set()
    until(lambda: not life.leases)
    hotel_answers.clear()


def retry_now(life: Life) -> bool:
    return steps.run(life.client.kv, single_job.retry(HANDLE, True))


CONTROLS = (Life.cancel, retry_now, answer_late)
STORIES: dict[str, list[Callable[..., Any]]] = {  # each is a row of runs and controls
    "unfit": [trip, mistaken],
    "restarted": [subscription],
    "inheriting": [subscription, Life.cancel],
    "half undone": [subscription, Life.cancel, subscription],
    "renewed": [subscription] * 2,
    "backing off": [retrying],
    "woken": [retrying, retry_now],
    "eight tries": [retrying] * 9,
    "reminded": [reminding] * 3,
    "paid": [paying],
    "greeted": [greeting],
    "abandoned": [insisting],
    "held": [insisting] * 11,
    "held for an executor": [sending] * 11,
    "held repeat": [insisting] * 32,  # the hold takes 30 runs
    "held compensation": [insisting, Life.cancel, insisting],
    "late compensation": [insisting, answer_late],
    "sold": [selling],
    "auction": [auction],
    "booked": [booking],
    "travelling": [trip],
    "children ended": [unbooking, Life.cancel, unbooking, unbooking],
}


def sample_path(release: str) -> Path:
    return Path(__file__).parents[2] / "data" / f"workflows-{release}.json"


def load(sample: str, release: str = "0.8.0") -> Life:
    state = json.loads(sample_path(release).read_text())[sample]
    life = Life()
    life.seconds = state["seconds"]
    for key, value in state["keys"].items():
        life.client.kv.put(key, bytes.fromhex(value))
    return life


def write(release: str, *names: str) -> None:
    samples = {}
    for name in names or STORIES:
        effects.clear()
        life = Life()
        life.enqueue(STORIES[name][0])
        for event in STORIES[name]:
            if event in CONTROLS:
                event(life)
            else:
                life.run_once(event)
        keys = {key: stored.value.hex() for key, stored in life.data.items()}
        samples[name] = {"seconds": life.seconds, "keys": keys}
        answer_late(life)
    sample_path(release).write_text(json.dumps(samples, indent=1) + "\n")


if __name__ == "__main__":
    from tests.unit.jobs import workflow_samples  # the digest of a call includes the name of its function's module

    with mock.patch.object(threads, "_this_process", lambda: threads.Owner("another host", 7, 9)):
        workflow_samples.write(*sys.argv[1:])

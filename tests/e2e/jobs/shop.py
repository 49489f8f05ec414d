"""The job functions of these tests. Each leaves notes in a directory, and waits there for files that a test creates."""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any

import zcluster


def note(place: Path, text: str) -> None:
    with open(place / "notes", "a") as file:
        file.write(f"{text}\n")


def notes(place: Path) -> list[str]:
    return (place / "notes").read_text().splitlines() if (place / "notes").exists() else []


def wait_for_file(place: Path, name: str) -> None:
    while not (place / name).exists():
        time.sleep(0.01)


@contextmanager
def alone(place: Path, name: str) -> Iterator[None]:
    """Note an overlap if another process is in a block with the same name. The kernel ends a dead process's block."""
    with open(place / f"{name}.lock", "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note(place, f"overlap {name}")
        yield


@dataclass
class Order:
    day: date
    items: tuple[str, ...]


class Declined(Exception):
    def __init__(self, code: int, *, card: str) -> None:
        super().__init__(f"card {card}: {code}")
        self.code = code
        self.connection = threading.Lock()


@zcluster.job
def echo(value: Any = None) -> Any:
    return value


@zcluster.job(queue="mail")
def ship(order: Order) -> Order:
    return Order(order.day, (*order.items, "box"))


@zcluster.job
def mark(place: Path, name: str) -> None:
    note(place, name)


@zcluster.job
def hold(place: Path, name: str = "hold", lock: str = "") -> int:
    run = zcluster.current_job()
    with alone(place, lock or name):
        (place / f"{name}.pid").write_text(str(os.getpid()))
        try:  # a test may cancel the job as soon as it sees the note
            note(place, f"{name} {run.attempt}")
            wait_for_file(place, "go")
        finally:
            (place / f"{name}.left").touch()
    return run.attempt


@zcluster.job(rerun=False)
def once(place: Path) -> None:
    note(place, str(os.getpid()))
    wait_for_file(place, "go")


@zcluster.job(retries=2, backoff=0.01)
def flaky(place: Path) -> int:
    note(place, "try")
    if not (place / "mended").exists():
        raise ValueError("not yet")
    return zcluster.current_job().attempt


@zcluster.job(timeout=0.2, retries=1)
def endless() -> None:
    time.sleep(3600)


@zcluster.job
def poison(place: Path) -> None:
    note(place, "poison")
    os.kill(os.getpid(), signal.SIGKILL)


@zcluster.job
async def raising(kind: str) -> None:
    await asyncio.sleep(0)
    raise {
        "exit": SystemExit(3),
        "cancelled": asyncio.CancelledError(),
        "timeout": TimeoutError(),
        "bytes": ValueError("\0\udcff" + "x" * 2_000_000),
        "died": zcluster.WorkerDied("of a subtask"),
    }[kind]


@zcluster.job(retries=3)
def unstorable(place: Path, kind: str):
    note(place, kind)
    if kind == "step":
        zcluster.current_job().step("open", threading.Lock)
    return bytes(2 << 20) if kind == "large" else threading.Lock()


@zcluster.job
def hog(place: Path, seconds: int) -> None:
    note(place, "hog")
    ctypes.PyDLL(None).sleep(seconds)  # keeps the interpreter's lock


@zcluster.job(rate="10/s")
def rated(place: Path) -> None:
    note(place, f"rated {time.time()}")


@zcluster.job(concurrency=2)
def limited(place: Path) -> None:
    with open(place / "a.lock", "w") as first, open(place / "b.lock", "w") as second:
        for file in (first, second):
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                continue
        else:
            note(place, "overlap limited")
        note(place, "limited")
        wait_for_file(place, "go")


@zcluster.job
def fulfil(place: Path) -> list[Any]:
    run = zcluster.current_job()
    run.progress({"stage": "begun"})
    order = run.step("order", make_order, place)
    run.sleep("cool off", 86_400)
    approval = run.receive("approval", timeout=3600)
    shipped = run.enqueue("ship", ship, order).result()
    with run.transaction("count") as step:
        step.increment(f"sold/{run.id}")
    run.sleep("rest", 0.01)
    return [approval, list(shipped.items), run.attempt]


def make_order(place: Path) -> Order:
    note(place, "order")
    return Order(date(2027, 1, 1), ("tea",))


def charge(place: Path, card: str) -> str:
    note(place, card)
    if card == "first":
        raise Declined(51, card=card)
    return card


@zcluster.job
def fall_back(place: Path) -> list[Any]:
    run = zcluster.current_job()
    try:
        paid: list[Any] = [run.step("first", charge, place, "first")]
    except Declined as error:
        paid = [run.step("second", charge, place, "second"), error.code, str(error)]
    try:
        run.sleep("nap", 0.01)
    except BaseException:  # a careless handler must not cut the sleep short
        note(place, "caught")
    return [*paid, run.step("last", int)]


@zcluster.job
async def awaiting(place: Path) -> list[str]:
    async def fetch(name: str) -> str:
        note(place, name)
        return name

    run = zcluster.current_job()
    pages = await asyncio.gather(run.step("a", fetch, "a"), run.step("b", fetch, "b"))
    run.sleep("nap", 0.01)
    return list(pages)


@zcluster.job
def guardian(place: Path) -> int:
    return zcluster.current_job().enqueue("child", flaky, place).result()


@zcluster.job
def impatient(place: Path) -> list[Any]:
    child = zcluster.current_job().enqueue("child", hold, place)
    try:
        return [child.result(timeout=0.01)]
    except zcluster.Timeout:
        (place / "go").touch()
        return ["late", child.result()]


@zcluster.job
def misuse(kind: str) -> None:
    run = zcluster.current_job()
    if kind == "twice":
        run.step("same", int)
        run.step("same", int)
    with run.transaction("take") as step:
        step.compare("stock", b"1")
        step.put("taken", b"")


@zcluster.job
def parent(place: Path, name: str) -> str:
    """Dies after each of its first two steps."""
    run = zcluster.current_job()
    run.step("note", note, place, f"step {name}")
    if run.attempt == 1:
        os._exit(1)
    child = run.enqueue("child", mark, place, f"child {name}")
    if run.attempt == 2:
        os._exit(1)
    child.result()
    return name


@zcluster.job
def fenced(place: Path) -> int:
    run = zcluster.current_job()
    note(place, f"begun {run.attempt}")
    wait_for_file(place, f"go {run.attempt}")
    try:
        return run.step("attempt", int, run.attempt)
    except BaseException:
        note(place, f"refused {run.attempt}")
        raise


@zcluster.job
def count(place: Path, number: int, pause_s: float) -> int:
    run = zcluster.current_job()
    with alone(place, str(number)):
        with run.transaction("count") as step:
            step.increment(f"counted/{number}")
            step.increment("total")
        time.sleep(pause_s)
        return number


@zcluster.job
def forking(ending: str) -> int:
    """Return the exit code of a forked child that leaves the function."""
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if ending == "return":
        return -1
    raise SystemExit(7) if ending == "exit" else ValueError("in the child")


@zcluster.job
def daemonizing(place: Path) -> int:
    """Dies in its first attempt, and leaves a process that outlives its group."""
    attempt = zcluster.current_job().attempt
    if attempt == 1:
        if not os.fork():
            os.setsid()
            (place / "detached").touch()
            wait_for_file(place, "go")
            os._exit(0)
        wait_for_file(place, "detached")
        os._exit(1)
    return attempt


@zcluster.job
def hoard(size_bytes: int, place: Path) -> None:
    note(place, "hoard")
    with zcluster.current_job().transaction("put") as step:
        step.put("hoard", bytes(size_bytes))


@zcluster.job(rerun=False)
def hoard_once(size_bytes: int, place: Path) -> None:
    note(place, "hoard once")
    with zcluster.current_job().transaction("put") as step:
        step.put("hoard", bytes(size_bytes))


@zcluster.job
def open_session(place: Path) -> None:
    note(place, "session")
    with zcluster.current_job().transaction("put") as step:
        step.put("session", b"", ttl=600)

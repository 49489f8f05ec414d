"""What happened in a cluster: one file of lines that every process adds to.

    logs/events.jsonl    one JSON object a line, in the order of writing; rotated like the logs, with `events.jsonl.1`

Every line has `time_ms` (wall clock), `monotonic_ns` (the machine's clock since it started, the same for all processes)
and `event`, mostly `node` or `process` and `pid`, and facts that depend on the event: see docs/events.md.

Writing is beside service: `EventLog.record` only queues, a thread writes. Each line is one write to the end of the
file, so lines of several processes do not mix. What cannot be written (a full disk, too many at once) is dropped in
silence. Reading passes over what is no event; of a line that a full disk cut short, only that one is lost.

Not here: how it is told to people (`cli.event_words`).
"""

from __future__ import annotations

import os
import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from zcluster.escaping import escape_json

FILE: Final = "logs/events.jsonl"
QUEUE_MAX: Final = 1000
LINE_BYTES_MAX: Final = 64 << 10
_YEAR_9999_MS: Final = 253_370_764_800_000
_BEGINNING: Final = b'{"time_ms":'

Event = dict[str, Any]


def new_event(event: str, node: str | None, facts: dict[str, Any]) -> Event:
    """An event of now. Facts that are None are left out."""
    found: Event = {"time_ms": time.time_ns() // 1_000_000, "monotonic_ns": time.monotonic_ns(), "event": event}
    if node is not None:
        found["node"] = node
    return found | {name: value for name, value in facts.items() if value is not None}


def encode(event: Event) -> bytes:
    """One line. What has no JSON is written as its text."""
    try:
        line = msgspec.json.encode(event, enc_hook=str).decode()
    except UnicodeEncodeError:  # a path that is not UTF-8
        import json

        line = json.dumps(event, ensure_ascii=False, separators=(",", ":"), default=str)
        line = line.encode(errors="replace").decode()
    return escape_json(line).encode() + b"\n"


def record(directory: Path | str, event: str, node: str | None = None, **facts: Any) -> None:
    """Add one event to a cluster's file now, from a process that serves nobody (a command, say); never raises."""
    with suppress(OSError):
        _append(Path(directory) / FILE, encode(new_event(event, node, facts)))


def record_first(directory: Path | str, event: str, node: str | None = None, **facts: Any) -> None:
    """The same for a cluster that has not been started yet, and so has no place for its logs."""
    with suppress(OSError):
        (Path(directory) / FILE).parent.mkdir(mode=0o700, exist_ok=True)
    record(directory, event, node, **facts)


def _append(path: Path, line: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.write(descriptor, line[-LINE_BYTES_MAX:])
    finally:
        os.close(descriptor)


class EventLog:
    """For a process that serves: `record` costs microseconds and waits for nothing. Any thread may call it.

    Args:
        directory: of the cluster.
    """

    def __init__(self, directory: Path | str) -> None:
        self._path = Path(directory) / FILE
        self._lines: deque[bytes] = deque(maxlen=QUEUE_MAX)
        self._wake = threading.Event()
        self._closing = False
        self._thread: threading.Thread | None = None

    def record(self, event: str, node: str | None = None, **facts: Any) -> None:
        """Queue one event; of more than QUEUE_MAX the oldest is dropped."""
        self._lines.append(encode(new_event(event, node, facts)))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="zcluster-events", daemon=True)
            self._thread.start()
        self._wake.set()

    def close(self, timeout_s: float = 1.0) -> None:
        """Write what is queued, if that is possible in time."""
        self._closing = True
        self._wake.set()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._closing or self._lines:
            self._wake.wait()
            self._wake.clear()
            while self._lines:
                with suppress(OSError):
                    _append(self._path, self._lines.popleft())


# -- reading ----------------------------------------------------------------------------------------------------------
def parse(line: bytes | str) -> Event | None:
    """The event of a line; None if it is none. A line that follows the beginning of another one is found in it."""
    data = line.encode(errors="surrogateescape") if isinstance(line, str) else line
    start = data.rfind(_BEGINNING)
    for candidate in (data, data[start:] if start > 0 else b""):
        with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            found = msgspec.json.decode(candidate)
            if isinstance(found, dict) and isinstance(found.get("event"), str) and _is_time(found.get("time_ms")):
                return found
    return None


def _is_time(time_ms: object) -> bool:
    return type(time_ms) is int and 0 <= time_ms < _YEAR_9999_MS


def read(directory: Path | str, count: int | None = None) -> list[Event]:
    """The last `count` events of a cluster (None: all that are kept), the oldest first."""
    found: list[Event] = []
    path = Path(directory) / FILE
    for part in (path.with_name(path.name + ".1"), path):
        with suppress(OSError):
            found += [event for line in part.read_bytes().splitlines() if (event := parse(line)) is not None]
    return found if count is None else found[max(0, len(found) - count) :]


TAIL_BYTES: Final = 64 << 10
CLOCKS_APART_NS: Final = 5_000_000_000


def recent(directory: Path | str) -> list[Event]:
    """The newest events, the oldest first: those in the last TAIL_BYTES of the file, so that it may be asked often."""
    try:
        descriptor = os.open(Path(directory) / FILE, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        with open(descriptor, "rb") as file:
            file.seek(max(0, os.fstat(descriptor).st_size - TAIL_BYTES))
            tail = file.read(TAIL_BYTES)
    except OSError:
        return []
    return [event for line in tail.splitlines() if (event := parse(line)) is not None]


def is_of_this_boot(event: Event) -> bool:
    """Whether its monotonic time is of the clock that runs now, not of one before the machine was started."""
    at = event.get("monotonic_ns")
    clocks_ns = time.time_ns() - time.monotonic_ns()
    return type(at) is int and abs(event["time_ms"] * 1_000_000 - at - clocks_ns) <= CLOCKS_APART_NS


def last_leader(directory: Path | str) -> tuple[str, int | None] | None:
    """The last node that led, by the end of the file, and when it ceased to serve.

    Returns: (name, monotonic ns; None: it is not known to have ceased). None: nobody is known to have led since the
    machine was started.
    """
    name: str | None = None
    ceased: int | None = None
    for event in recent(directory):
        at, node = event.get("monotonic_ns"), event.get("node")
        if at is None or not is_of_this_boot(event):
            name = None
        elif event["event"] == "leader" and isinstance(node, str):
            name, ceased = node, None
        elif node == name and event["event"] == "stepped_down":
            unserved_ms = event.get("unserved_ms")
            ceased = at - int(unserved_ms * 1e6) if isinstance(unserved_ms, int | float) else at
        elif event.get("process") == name and event["event"] == "died":
            ceased = at if ceased is None else ceased
    return None if name is None else (name, ceased)

"""The event log: one file per cluster, to which all its processes append.

    logs/events.jsonl    one JSON object per line, in write order; rotated to `events.jsonl.1` like the logs

Every event has `time_ms` (wall clock), `monotonic_ns` (time since boot, the same for all processes) and `event`. Most
have `node`, or `process` and `pid`. The other fields depend on the event: see docs/reference/events.md.

Servers write in the background: `EventLog.record` only queues the event, and a thread writes it. An append has only
whole lines, so lines from different processes do not interleave. Events that cannot be written (a full disk, a full
queue) are dropped without an error. Readers skip anything that is not an event, so a line truncated by a full disk
loses only that event.

`cli.observe.events.SENTENCES` declares each event, and turns it into a sentence.
"""

import os
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from zcluster.base.permissions import share
from zcluster.base.text.escaping import escape_json
from zcluster.host.platform.clock import monotonic_ns

FILE: Final = "logs/events.jsonl"
QUEUE_MAX: Final = 1000
LINE_BYTES_MAX: Final = 64 << 10
_YEAR_9999_MS: Final = 253_370_764_800_000
_BEGINNING: Final = b'{"time_ms":'

Event = dict[str, Any]


def new_event(event: str, node: str | None, facts: dict[str, Any]) -> Event:
    """Create an event with the current time. Fields whose value is None are omitted."""
    found: Event = {"time_ms": time.time_ns() // 1_000_000, "monotonic_ns": monotonic_ns(), "event": event}
    if node is not None:
        found["node"] = node
    return found | {name: value for name, value in facts.items() if value is not None}


def encode(event: Event) -> bytes:
    """Encode an event as one line. A value without a JSON form is written as a string."""
    try:
        line = msgspec.json.encode(event, enc_hook=str).decode()
    except UnicodeEncodeError:  # a path that is not UTF-8
        import json

        line = json.dumps(event, ensure_ascii=False, separators=(",", ":"), default=str)
        line = line.encode(errors="replace").decode()
    return escape_json(line).encode() + b"\n"


def record(directory: Path | str, event: str, node: str | None = None, **facts: Any) -> None:
    """Append one event to a cluster's event log. Never raises.

    The write is synchronous, which suits commands and scripts; servers use `EventLog`.
    """
    with suppress(OSError):
        _append(Path(directory) / FILE, [encode(new_event(event, node, facts))])


def record_first(directory: Path | str, event: str, node: str | None = None, **facts: Any) -> None:
    """Like `record`, for a cluster that has never been started and so has no log directory yet."""
    with suppress(OSError):
        (Path(directory) / FILE).parent.mkdir(mode=0o700, exist_ok=True)
    record(directory, event, node, **facts)


def _append(path: Path, lines: list[bytes]) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if os.fstat(descriptor).st_size == 0:
            share(path)
        os.write(descriptor, b"".join(line[-LINE_BYTES_MAX:] for line in lines))
    finally:
        os.close(descriptor)


class LineQueue[Line]:
    """Has a thread write lines in order, so that `put` takes microseconds and never blocks. Thread-safe.

    Args:
        name: the thread's name.
        write: gets all lines that wait, so that a slow disk costs few writes. An OSError drops them.
    """

    def __init__(self, name: str, write: Callable[[list[Line]], None]) -> None:
        self._name = name
        self._write = write
        self._lines: deque[Line] = deque(maxlen=QUEUE_MAX)
        self._wake = threading.Event()
        self._closing = False
        self._starting = threading.Lock()
        self._thread: threading.Thread | None = None

    def put(self, line: Line) -> None:
        """Queue one line. If the queue already holds QUEUE_MAX lines, the oldest is dropped."""
        self._lines.append(line)
        with self._starting:
            if self._thread is None:
                thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                try:
                    thread.start()
                except RuntimeError:  # tasks may have used up the system's threads
                    self._write_waiting()
                    return
                self._thread = thread
        self._wake.set()

    def close(self, timeout_s: float | None = 1.0) -> None:
        """Write the queued lines, as far as the time limit allows."""
        self._closing = True
        self._wake.set()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._closing or self._lines:
            self._wake.wait()
            self._wake.clear()
            self._write_waiting()

    def _write_waiting(self) -> None:
        while self._lines:
            with suppress(OSError):
                self._write([self._lines.popleft() for _ in range(len(self._lines))])


class EventLog(LineQueue[bytes]):
    """An event writer for servers. `directory` is the cluster's."""

    def __init__(self, directory: Path | str) -> None:
        super().__init__("zcluster-events", partial(_append, Path(directory) / FILE))

    def record(self, event: str, node: str | None = None, **facts: Any) -> None:
        self.put(encode(new_event(event, node, facts)))


# -- reading ----------------------------------------------------------------------------------------------------------
def parse(line: bytes | str) -> Event | None:
    """Return the event in a line, or None. An event that was appended to a truncated line is still found."""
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
    """Return the last `count` events of the cluster in `directory` (None: all that are kept), oldest first."""
    found: list[Event] = []
    path = Path(directory) / FILE
    for part in (path.with_name(path.name + ".1"), path):
        with suppress(OSError):
            found += [event for line in part.read_bytes().splitlines() if (event := parse(line)) is not None]
    return found if count is None else found[max(0, len(found) - count) :]


TAIL_BYTES: Final = 64 << 10
CLOCKS_APART_NS: Final = 5_000_000_000


def recent(directory: Path | str) -> list[Event]:
    """Return the events in the last TAIL_BYTES of the log, oldest first. Cheap enough to poll."""
    tail = _read_end(Path(directory) / FILE, TAIL_BYTES)
    rotated = _read_end(Path(directory) / f"{FILE}.1", TAIL_BYTES - len(tail))
    return [event for line in rotated.splitlines() + tail.splitlines() if (event := parse(line)) is not None]


def _read_end(path: Path, size_bytes: int) -> bytes:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        with open(descriptor, "rb") as file:
            file.seek(max(0, os.fstat(descriptor).st_size - size_bytes))
            return file.read(size_bytes)
    except OSError:
        return b""


def is_of_this_boot(event: Event) -> bool:
    """Whether the event was recorded since the last boot, so that its monotonic time is comparable with ours."""
    at = event.get("monotonic_ns")
    clocks_ns = time.time_ns() - monotonic_ns()
    return type(at) is int and abs(event["time_ms"] * 1_000_000 - at - clocks_ns) <= CLOCKS_APART_NS


def last_leader(directory: Path | str) -> tuple[str, int | None] | None:
    """Find the most recent leader in the tail of the file, and the time when it stopped serving.

    Returns:
        The leader's name and the monotonic time in nanoseconds at which it stopped. The time is None if it is not
        known to have stopped. The whole result is None if no leader is known since the last boot.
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

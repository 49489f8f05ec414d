"""The supervisor's event log, and the rotation of all logs of its cluster."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zcluster.base.types import SECOND
from zcluster.events import encode, new_event
from zcluster.system import log_streams, run_files
from zcluster.system.deployments import ARCHIVER, GATEWAY, JOBS

LOOK_S: Final = 30
GROWTH_BYTES: Final = 1 << 20
"""If a log has grown by more than this since the last check, the logs are checked again after one second."""


class Logs:
    """The log directory of one cluster. `next_look` is the monotonic time, in ns, at which `bound` is due next."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.next_look = 0
        # The file stays open, so that no event is written to a new directory that has replaced the cluster's directory.
        self._events = os.open(directory / "events.jsonl", log_streams.APPEND, 0o600)
        self._event_log = log_streams.OpenLog(directory / "events.jsonl", (self._events,))
        self._sizes: dict[str, int] = {}

    def note(self, event: str, process: str | None = None, pid: int | None = None, **facts: Any) -> None:
        """Append an event to `events.jsonl`. Errors are ignored, because a full disk must not stop the supervisor."""
        about = {} if process is None else {"process": process, "pid": pid}
        owner = (process or "").partition(".")[0]
        node = owner if owner not in ("", "router", JOBS, GATEWAY, ARCHIVER) else None
        self._event_log.reopen_if_moved()
        with suppress(OSError):
            os.write(self._events, encode(new_event(event, node, about | facts)))

    def bound(self, now: int) -> None:
        """Rotate the logs that have grown too large, and schedule the next check, sooner if a log grows quickly."""
        busy = False
        for path in self.directory.glob("*.*"):
            if path.suffix not in (".log", ".jsonl"):
                continue
            with suppress(OSError):
                if run_files.rotate_log(path):
                    self.note("log_trimmed", file=path.name)
                size_bytes = path.stat().st_size
                busy = busy or size_bytes - self._sizes.get(path.name, size_bytes) > GROWTH_BYTES
                self._sizes[path.name] = size_bytes
        self.next_look = now + (1 if busy else LOOK_S) * SECOND

    def close(self) -> None:
        os.close(self._events)

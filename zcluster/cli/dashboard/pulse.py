"""A client that polls continuously, so that the page can show the write rate and the response time.

It reads the store's revision linearizably; the difference between two reads is the number of writes by all clients.
When "Send writes" is on, it writes one key instead, which also returns the revision.
"""

import threading
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any, Final

from zcluster.api import Client, connect
from zcluster.base.wire import polling
from zcluster.errors import Error

KEY: Final = "zcluster-dashboard/pulse"
WINDOW_S: Final = 0.5
"""A sample sums up the calls of such a time."""
SAMPLES: Final = 120
READ_EVERY_S: Final = 0.05
WRITE_EVERY_S: Final = 0.01
TIMEOUT_S: Final = 1.0


class Pulse(threading.Thread):
    """Begins with `start`, ends with `close`. `writing` may be set at any time.

    Args:
        directory: of the cluster, which may stop and start again, or not exist.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__(name="zcluster-pulse", daemon=True)
        self.writing = False
        self._directory = directory
        self._samples: deque[dict[str, Any]] = deque(maxlen=SAMPLES)
        self._closing = threading.Event()
        self._client: Client | None = None
        self._last: tuple[float, int] | None = None  # when, revision

    def samples(self) -> list[dict[str, Any]]:
        """Return the samples, oldest first.

        Each has `ends_ms`, `writes_per_s`, and the median and longest response time in `ms` and `ms_max`. All but
        `ends_ms` are None while there is no answer.
        """
        return list(self._samples)

    def close(self) -> None:
        """Stop the thread, which takes about TIMEOUT_S at most, and deletes its key if it can."""
        self._closing.set()
        if self.is_alive():
            self.join(2 * TIMEOUT_S)

    @polling()
    def run(self) -> None:
        """Take samples until `close`, and delete the key whenever writing has been switched off."""
        wrote = False
        while not self._closing.is_set():
            wrote = self.writing or (wrote and not self._remove_key())
            self._samples.append(self._sample() | {"ends_ms": time.monotonic_ns() // 1_000_000})
        if wrote:
            self._remove_key()
        self._disconnect()

    def _sample(self) -> dict[str, Any]:
        """Summarize the calls of one window, of which there is at least one. A call without a response
        invalidates it.
        """
        took_ms: list[float] = []
        ends = time.monotonic() + WINDOW_S
        revision = 0
        while not took_ms or (time.monotonic() < ends and not self._closing.is_set()):
            began = time.monotonic()
            try:
                revision = self._call()
            except Error:
                self._disconnect()
                self._last = None
                self._closing.wait(ends - time.monotonic())
                return {"writes_per_s": None, "ms": None, "ms_max": None}
            took_ms.append(1000 * (time.monotonic() - began))
            pause_s = WRITE_EVERY_S if self.writing else READ_EVERY_S
            self._closing.wait(max(0.0, began + pause_s - time.monotonic()))
        return self._sum_up(took_ms, revision)

    def _sum_up(self, took_ms: list[float], revision: int) -> dict[str, Any]:
        """Return a window's sample, and remember its revision, from which the next sample's write rate is computed."""
        now, before = time.monotonic(), self._last
        self._last = (now, revision)
        rate = max(0, revision - before[1]) / (now - before[0]) if before is not None else None
        return {
            "writes_per_s": None if rate is None else round(rate, 1),
            "ms": round(median(took_ms), 2),
            "ms_max": round(max(took_ms), 2),
        }

    def _call(self) -> int:
        """Write the key or read the revision, connecting first if necessary. Return the store's revision."""
        if self._client is None:
            self._client = connect(self._directory)
        kv = self._client.kv
        return kv.put(KEY, b"x", timeout=TIMEOUT_S) if self.writing else kv.revision(timeout=TIMEOUT_S)

    def _remove_key(self) -> bool:
        """Try to delete the key that was written, and return whether it is certainly gone."""
        with suppress(Error):
            if self._client is not None:
                self._client.kv.delete(KEY, timeout=TIMEOUT_S)
                return True
        return False

    def _disconnect(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

"""Notice that a stream has lost its newest records: by a restore from an older copy, or a crash before a sync.

The stream keeps its id then, and hands out the lost offsets again. So each description that a reader gets is compared
with the last one. Records were lost if the end stays lower, or if the record before the last end is now a newer one.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple

from zcluster.host.platform.clock import monotonic
from zcluster.machines.streams.records import StreamInfo

LAG_S: Final = 2.0
"""The end may be lower for this long: before NATS 2.11, a new leader answers while it still applies its log."""
LARGE_RECORD_BYTES: Final = 64 << 10
TRUST_S: Final = 2.0
"""A large record is read again only after this long without a description. It would halve the speed of a slow link."""

TimeReader = Callable[[str, int], Coroutine[Any, Any, int]]
"""Returns the time in milliseconds of a stream's record at an offset, or 0 if there is none."""


class Tip(NamedTuple):
    """The end of a stream, the time of its last record or 0, and the monotonic time at which both were seen.

    Attributes:
        lower_since: The monotonic time since which the descriptions have had a lower end.
    """

    stream_id: int
    end: int
    last_ms: int
    seen_at: float
    lower_since: float = math.inf


class History:
    """The tips of the streams that one backend reads. Only `losses` may be read outside the connection's loop.

    Attributes:
        losses: How often each stream has been found to have lost records.
    """

    def __init__(self, read_time: TimeReader) -> None:
        self.losses: Counter[str] = Counter()
        self.tips: dict[str, Tip] = {}
        self._read_time = read_time
        self._checks: dict[str, asyncio.Task[None]] = {}

    def note_loss(self, name: str) -> None:
        self.losses[name] += 1
        self.tips.pop(name, None)

    async def compare(self, info: StreamInfo, last_ms: int, asked_at: float, seconds: float) -> bool:
        """Take a description that was requested at the monotonic time `asked_at`. Return False if it must be repeated.

        A check that outlasts its call goes on for the next one, so short calls also get over a slow link.
        """
        name, give_up = info.name, monotonic() + seconds
        new = Tip(info.id, info.end, last_ms, monotonic())
        while (old := self.tips.get(name)) is not None and old.stream_id == info.id:
            if new.end <= old.end and old.seen_at >= asked_at:  # a later description has overtaken this one
                return True
            if new.end < old.end:
                if asked_at < old.lower_since + LAG_S:
                    self.tips[name] = old._replace(lower_since=min(old.lower_since, new.seen_at))
                    return False
                self.note_loss(name)
            elif _needs_check(info, old, new):
                if name not in self._checks:
                    self._checks[name] = asyncio.create_task(self._check(name, old, new))
                    self._checks[name].add_done_callback(lambda ended: ended.cancelled() or ended.exception())
                check = self._checks[name]
                await asyncio.wait([check], timeout=give_up - monotonic())
                if not check.done():
                    return False
                check.result()
                continue
            elif new.end == old.end:
                new = new._replace(last_ms=old.last_ms or last_ms)
            break
        if info.exists:
            self.tips[name] = new
        else:
            self.tips.pop(name, None)
        return True

    async def _check(self, name: str, old: Tip, new: Tip) -> None:
        """Read the last record of the `old` tip again, and move on to the `new` one."""
        try:
            time_ms = await self._read_time(name, old.end - 1)
        finally:
            del self._checks[name]
        if time_ms > old.last_ms:
            self.note_loss(name)
        if self.tips.get(name, old).end <= new.end:
            self.tips[name] = new._replace(seen_at=monotonic())


def _needs_check(info: StreamInfo, old: Tip, new: Tip) -> bool:
    """Return whether only the record before the old end can tell that the stream has not been replaced since."""
    if not old.last_ms or old.end <= info.first or (new.end == old.end and new.last_ms <= old.last_ms):
        return False
    is_large = info.size_bytes > LARGE_RECORD_BYTES * (info.end - info.first)
    return new.end == old.end or not is_large or new.seen_at - old.seen_at > TRUST_S

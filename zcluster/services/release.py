"""`Release`: decides when the replicas of a replaced program may end.

A call that is running at a deploy may go on to call another service of its module, and needs the matching code there.
So the replicas of a release first *retire*: they take calls only from one another. They are drained together, when the
calls that were running have ended.
"""

import threading
import weakref
from typing import Final, NamedTuple

FOLLOW_UP_S: Final = 10.0
"""How long a release waits for calls that outlast those which were running. A background thread may never stop."""


class Usage(NamedTuple):
    """The unanswered calls of a retired service. `earlier` counts those that it had accepted before it retired."""

    calls: int
    earlier: int


UNUSED: Final = Usage(0, 0)


class Release:
    """The services of one run of an application. Safe for the threads of all their keepers."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._usage: dict[str, Usage | None] = {}
        self._earlier_ended_at: float | None = None
        self._is_finished = False

    def report(self, service: str, usage: Usage | None) -> None:
        """Note a service's usage. None means that it has not retired yet."""
        with self._lock:
            self._usage[service] = usage

    def is_finished(self, now: float) -> bool:
        """Return whether the replicas are no longer needed. Once true, it stays true."""
        with self._lock:
            retired = [usage for usage in self._usage.values() if usage is not None]
            if len(retired) == len(self._usage) and not any(usage.earlier for usage in retired):
                if self._earlier_ended_at is None:
                    self._earlier_ended_at = now
                if not any(usage.calls for usage in retired) or now >= self._earlier_ended_at + FOLLOW_UP_S:
                    self._is_finished = True
            return self._is_finished


_releases: Final[weakref.WeakValueDictionary[str, Release]] = weakref.WeakValueDictionary()


def release_of(application_id: str) -> Release:
    """Return the release that the keepers of one application share."""
    return _releases.setdefault(application_id, Release())

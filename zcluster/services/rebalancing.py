"""Which calls a process takes back from a busy replica, because another replica would begin them sooner.

A replica keeps a short queue, so that it never waits for its callers, and so that their processes take turns. A call
in that queue may land behind a slow one. Its caller notices that in the gauges, without a message, and recalls it. The
replica hands the call back unless it has begun, so a call still runs at most once.

A call moves within a few hundredths of a second. Compiled code that holds the replica's GIL delays that.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from zcluster.services.routing import RoutedCall, Target

PATIENCE_NS: Final = 10_000_000
"""A call stays at least this long where it was sent. Moving it costs a round trip and a copy of its arguments."""


def calls_to_recall(targets: Sequence[Target], windows: Mapping[str, int], now_ns: int) -> Iterator[RoutedCall]:
    """Yield the calls that should move. Each replica counts as the destination for one method of one other replica."""
    destinations = [target for target in targets if target.gauge is not None]
    for source in targets:
        if source.gauge is None or source.gauge.is_free():
            continue
        for method, sent in source.sent.items():
            queued = _queued(sent, now_ns)
            if not queued:
                continue
            for destination in destinations:
                if destination is not source and _is_quicker(destination, queued[0].sent_at_ns, now_ns):
                    destinations.remove(destination)
                    yield from queued[: _share(windows.get(method, 0), len(queued))]
                    break


def _queued(sent: Mapping[RoutedCall, None], now_ns: int) -> list[RoutedCall]:
    """Return the calls of one method that have waited in a replica for long enough, the oldest first."""
    queued = []
    for call in reversed(list(sent)):
        if now_ns - call.sent_at_ns < PATIENCE_NS or call.is_recalled:
            continue
        if not call.is_queued():  # a replica begins them in order
            break
        queued.append(call)
    return queued[::-1]


def _is_quicker(target: Target, waiting_since_ns: int, now_ns: int) -> bool:
    """Return whether a replica is free, or has answered a whole call in the second half of another call's wait.

    Under a steady load no replica is ever free, and without the second rule newer calls would pass for ever.
    """
    assert target.gauge is not None
    return target.gauge.is_free() or target.gauge.progress() > (waiting_since_ns + now_ns) // 2


def _share(window: int, queued: int) -> int:
    """Return how many calls move at once: those that a free replica can begin, or half if it has no limit."""
    return max(1, (window or queued) // 2)

"""A member that has stopped asking for batches: its report, and the reason that others then give for the lag.

Such a member keeps its partitions, since a key's records must stay in order. The report changes nothing for the group.
The member deletes the report at its next refresh, so one that arrives late does not stay.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from zcluster.base.text.formatting import plural
from zcluster.client.steps import CALL_S, Steps
from zcluster.errors import Compacted, Error
from zcluster.machines.streams.records import StreamInfo
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups.layout import GroupState, Keys, split

ABSENT_S: Final = 3.0
BUSY_S: Final = 10.0
"""A member is reported after ABSENT_S without a call, or after BUSY_S if it has a batch in hand."""


class Absence:
    """Times how long a member's program stays away."""

    def __init__(self, keys: Keys, clock: Callable[[], float]) -> None:
        self._keys = keys
        self._clock = clock
        self._since = math.inf
        self._reported = math.inf

    def begin(self) -> None:
        """Note that a call of the program has returned."""
        self._since = self._clock()

    def end(self) -> None:
        """Note that the program asks for a batch."""
        self._since = math.inf

    @property
    def is_reported(self) -> bool:
        return self._reported == self._since != math.inf

    def report_if_due(self, lease: Any, *, has_batch: bool) -> Steps[None]:
        """Put the report. May run beside the member's other recipes."""
        since = self._since
        seconds = self._clock() - since
        if self.is_reported or seconds < ABSENT_S or (has_batch and seconds < BUSY_S):
            return
        with suppress(Error):  # the next look tries again
            yield lambda kv, timeout: kv.put(self._keys.absent(lease.id), b"", lease=lease, timeout=timeout)
            self._reported = since

    def withdraw(self, state: GroupState, member_id: int) -> Steps[None]:
        key = self._keys.absent(member_id)
        if key in state.values:
            yield lambda kv, seconds: kv.delete(key, timeout=seconds)


def explain_absence(backend: StreamBackend, state: GroupState, stream: StreamInfo) -> Steps[str]:
    """Name a reported member for whose partitions records wait, or return an empty string."""
    if not state.belongs_to(stream.id):
        return ""
    for member_id, member in state.members.items():
        held = [number for number, holder in enumerate(state.holders) if holder == member_id]
        if not held or state.keys.absent(member_id) not in state.values:
            continue
        if not state.replay_lag and not (yield from _may_have_records(backend, state, held)):
            continue
        batch = state.slow_batches.get(member_id)
        if batch is not None:
            return f"the member {member.name} has had one batch of partition {batch.partition} for over {BUSY_S:g} s"
        return f"the member {member.name} has stopped asking for batches, and keeps {plural(len(held), 'partition')}"
    return ""


def _may_have_records(backend: StreamBackend, state: GroupState, numbers: list[int]) -> Steps[bool]:
    """Return False if one page shows that these partitions have committed all their records."""
    start = min(state.offsets[number] for number in numbers)
    try:
        page = yield from backend.fetch(state.keys.stream, start, state.settings.stream_id, 0, CALL_S)
    except Compacted:
        return True
    records = split(page.records, state.settings)
    has_records = any(records[number] and records[number][-1].offset >= state.offsets[number] for number in numbers)
    return has_records or start + len(page.records) < page.end

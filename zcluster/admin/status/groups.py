"""Read how every consumer group is doing, whether it is deployed or runs in a program of its own."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from zcluster.admin.status.open_problems import BEHIND_S
from zcluster.admin.status.records import GroupStatus
from zcluster.client.steps import run
from zcluster.errors import Compacted, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.machines.streams.records import NO_STREAM, Page, StreamInfo
from zcluster.streams.groups.info import GroupInfo, describe, explain_block
from zcluster.streams.groups.layout import ROOT, group_states

if TYPE_CHECKING:
    from zcluster.api import Client


def read_groups(client: Client, timeout: float) -> list[GroupStatus]:
    """Describe all consumer groups, in the order of their streams and names.

    Raises:
        Error: The store or the streams did not answer in time, or a group's key holds a foreign value.
    """
    deadline = monotonic() + timeout
    states = group_states(client.kv.list(ROOT, timeout=timeout))
    if not states:
        return []
    streams = {stream.name: stream for stream in client.streams(timeout=timeout)}
    states = [one for one in states if one.keys.stream in streams and one.belongs_to(streams[one.keys.stream].id)]
    read_streams = {state.keys.stream for state in states}
    ages = RecordAges(client, deadline)
    groups = []
    for state in states:
        stream = streams[state.keys.stream]
        group = describe(state, stream)
        offset = _lagging_offset(group, stream)
        age_s = 0.0 if offset is None else ages.of(stream, offset)
        unread = [name for name in state.letter_streams if name not in read_streams]  # else a group's lag counts them
        groups.append(
            GroupStatus(
                stream=group.stream,
                group=group.name,
                members=len(group.members),
                lag=group.lag,
                behind_seconds=round(age_s, 1) if age_s > BEHIND_S else 0.0,
                blocked=_blocked_text(group),
                compacted=group.compacted,
                dead_letters=_record_counts(unread, streams),
            )
        )
    return groups


def _lagging_offset(group: GroupInfo, stream: StreamInfo) -> int | None:
    """Return the offset of a record that is no older than the group's oldest uncommitted one, if it has any.

    The group's own offset will not do, because the position of an idle partition trails behind. The lag alone will not
    do either, because it includes replayed letters.
    """
    offset = max(stream.end - group.lag, group.offset, stream.first)
    return offset if offset < stream.end else None


def _blocked_text(group: GroupInfo) -> str | None:
    if not group.blocked:
        return None
    return explain_block(group.blocked[0])


def _record_counts(names: Sequence[str], streams: Mapping[str, StreamInfo]) -> dict[str, int]:
    """Count the records of the named streams, without those that are empty or deleted."""
    found = [streams[name] for name in names if name in streams]
    return {stream.name: stream.end - stream.first for stream in found if stream.end > stream.first}


class RecordAges:
    """Looks up the ages of records. A fetch returns a whole page, so the latest page serves further groups."""

    def __init__(self, client: Client, deadline: float) -> None:
        self._client = client
        self._deadline = deadline
        self._stream = ""
        self._page = Page(NO_STREAM, 0, [], 0)

    def of(self, stream: StreamInfo, offset: int) -> float:
        """Return a record's age in seconds, or 0 if it has been removed meanwhile."""
        if stream.name != self._stream or not 0 <= offset - self._page.start < len(self._page.records):
            left_s = self._deadline - monotonic()
            if left_s <= 0:
                raise Timeout("the consumer groups could not be read in time")
            try:
                page = run(None, self._client.stream_backend.fetch(stream.name, offset, stream.id, 0, left_s))
            except Compacted:
                return 0.0
            if not page.records:
                return 0.0
            self._stream, self._page = stream.name, page
        return time.time() - self._page.records[offset - self._page.start].time.timestamp()

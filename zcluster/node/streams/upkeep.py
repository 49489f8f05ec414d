"""The leader-only work that logs what replicas cannot know by themselves: the streams' limits and the time. Pure.

Retention by size and by consumption needs no leader-only work, since the service applies it with each append and each
commit.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Index, Nanoseconds
from zcluster.config import Settings
from zcluster.machines.api import next_log_time
from zcluster.machines.streams.operations import EXPIRE, LIMITS, VERSION, Limits
from zcluster.machines.streams.service import Streams
from zcluster.node.duty import DutyResult, LeaderDuty, OwnProposal, ReplicaView, Stage
from zcluster.node.requests import Waiter

AGE_CHECK: Final[Nanoseconds] = 500 * MS
"""The interval at which a leader checks for records that have passed their `max_age`."""


def limits_of(settings: Settings) -> Limits:
    """Return the limits of the streams that `settings` ask for."""
    return Limits(settings.streams_max, settings.streams_bytes_max, settings.stream_segment_bytes)


class Upkeep(LeaderDuty[Streams]):
    """Proposes LIMITS when the limits in force differ from the configured ones, and EXPIRE when a record is too old."""

    stage = Stage.BEFORE_WRITES

    def __init__(self, service: Streams, limits: Limits) -> None:
        super().__init__(service)
        self._want(limits)
        self._proposed: Index = 0
        self._check_at: Nanoseconds = 0

    def _want(self, limits: Limits) -> None:
        """Set the limits that `turn` proposes, with and without the flag for a nearly full disk."""
        self._limits = limits
        self._limits_on_low_disk = msgspec.structs.replace(limits, disk_is_low=True)

    def configure(self, settings: Settings) -> None:
        self._want(limits_of(settings))

    def limits(self) -> dict[str, int]:
        """Return the limits in force, by the names of their settings. They may lag behind the configured limits."""
        in_force = self.service.limits
        return {
            "streams_max": in_force.streams_max,
            "streams_bytes_max": in_force.bytes_max,
            "stream_segment_bytes": in_force.segment_bytes,
        }

    def next_deadline(self) -> Nanoseconds:
        return self._check_at if self.service.ageing else NEVER

    def turn(self, replica: ReplicaView) -> DutyResult | None:
        service = self.service
        ops: list[list[Any]] = []
        limits = self._limits_on_low_disk if service.streams and replica.disk_is_low else self._limits
        if limits != service.limits and replica.version >= VERSION and replica.applied_index >= self._proposed:
            ops.append([LIMITS.code, *msgspec.structs.astuple(limits)])
        if service.ageing and replica.now >= self._check_at:
            self._check_at = replica.now + AGE_CHECK
            if replica.applied_index >= self._proposed and self._needs_the_time(replica):
                ops.append([EXPIRE.code])
        return DutyResult([OwnProposal(wire.leader_frame(ops), self._note_proposal)]) if ops else None

    def _note_proposal(self, index: Index | None) -> None:
        """Record the log index of this duty's proposal, so that the duty proposes nothing more until it is applied.

        None means that the proposal was refused.
        """
        if index is not None:
            self._proposed = index

    def _needs_the_time(self, replica: ReplicaView) -> bool:
        """Return whether an entry with the current time would expire a record, or log a backward step of the clock.

        Such a step must be logged, because the age of some records is counted from it.
        """
        service = self.service
        now_ms = next_log_time(service.now_ms, replica.wall_ms, replica.version)
        if now_ms < service.now_ms:
            return True
        streams = (service.streams[name] for name in service.ageing)
        return any(stream.first_to_keep(now_ms, service.setbacks) > stream.head.first for stream in streams)

    def step_down(self) -> Sequence[Waiter]:
        self._proposed, self._check_at = 0, 0
        return ()

    def status(self) -> dict[str, Any]:
        service = self.service
        return {
            "streams": len(service.streams),
            "streams_bytes": service.stored_bytes,
            "streams_bytes_max": self._limits.bytes_max,
        }

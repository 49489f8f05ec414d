"""Reading a group's lag for a `Trend`, with the reason for it."""

from __future__ import annotations

from collections.abc import Sequence

from zcluster.config import ClusterSpec
from zcluster.coordination.steps import CALL_S, Steps
from zcluster.coordination.trend import Reading
from zcluster.platform.clock import monotonic
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups import admin
from zcluster.streams.groups.info import GroupInfo, describe
from zcluster.streams.groups.layout import Keys
from zcluster.streams.records import StreamInfo
from zcluster.system import deployments
from zcluster.system.deployments import ConsumerReport


def read(backend: StreamBackend, keys: Keys, host: ClusterSpec | None) -> Steps[Reading]:
    """Read the lag of one group. `host` is the cluster that runs this machine's deployed modules, if any."""
    state = yield from admin.read_state(keys)
    stream = yield from backend.info(keys.stream, CALL_S)
    return reading_of(describe(state, stream), stream, deployed_consumers(host))


def deployed_consumers(host: ClusterSpec | None) -> list[ConsumerReport]:
    reports: list[ConsumerReport] = []
    if host is not None:
        for deployment in deployments.read_valid(host.path):
            reports += deployments.declared_now(host.path, deployment).consumers
    return reports


def reading_of(group: GroupInfo, stream: StreamInfo, consumers: Sequence[ConsumerReport]) -> Reading:
    return Reading(monotonic(), group.lag, stream.end - group.lag, _reason(group, consumers))


def _reason(group: GroupInfo, consumers: Sequence[ConsumerReport]) -> str:
    if group.blocked:
        return f"the record at offset {group.blocked[0].offset} fails: {group.blocked[0].error}"
    if group.compacted:
        return "retention has removed records that it has not read"
    report = next((one for one in consumers if (one.stream, one.group) == (group.stream, group.name)), None)
    if report is not None and report.problem:
        return report.problem
    if not group.members:
        return "it has no members"
    return "" if report is None else report.pace

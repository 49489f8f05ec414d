"""Reading a group's lag for a `Trend`, with the reason for it."""

from collections.abc import Sequence
from typing import NamedTuple

from zcluster.client.steps import CALL_S, Steps
from zcluster.config import ClusterSpec
from zcluster.coordination.trend import Reading
from zcluster.host.platform.clock import monotonic
from zcluster.machines.streams.records import StreamInfo
from zcluster.streams.backend import StreamBackend
from zcluster.streams.groups import admin
from zcluster.streams.groups.absence import explain_absence
from zcluster.streams.groups.info import GroupInfo, describe, explain_block
from zcluster.streams.groups.layout import Keys
from zcluster.system import deployments, module_starts
from zcluster.system.deployments import ConsumerReport
from zcluster.system.module_starts import ModuleStarts


class Deployed(NamedTuple):
    """The consumers that are deployed on this machine, and the modules that do not run theirs at present."""

    consumers: Sequence[ConsumerReport] = ()
    starts: ModuleStarts = ModuleStarts()


def read(backend: StreamBackend, keys: Keys, host: ClusterSpec | None) -> Steps[Reading]:
    """Read the lag of one group. `host` is the cluster that runs this machine's deployed modules, if any."""
    deployed = deployed_consumers(host)
    state = yield from admin.read_state(keys)
    stream = yield from backend.info(keys.stream, CALL_S)
    absence = yield from explain_absence(backend, state, stream)
    return reading_of(describe(state, stream), stream, deployed, absence)


def read_absence(backend: StreamBackend, group: GroupInfo, stream: StreamInfo) -> Steps[str]:
    """Name a member that has stopped asking and so makes the group lag, or return an empty string."""
    if not group.lag or not group.members:
        return ""
    state = yield from admin.read_state(Keys(group.stream, group.name))
    return (yield from explain_absence(backend, state, stream))


def deployed_consumers(host: ClusterSpec | None) -> Deployed:
    if host is None:
        return Deployed()
    reports: list[ConsumerReport] = []
    for deployment in deployments.read_valid(host.path):
        reports += deployments.declared_now(host.path, deployment).consumers
    return Deployed(reports, module_starts.read(host.path))


def reading_of(group: GroupInfo, stream: StreamInfo, deployed: Deployed, absence: str = "") -> Reading:
    return Reading(monotonic(), group.lag, stream.end - group.lag, _reason(group, deployed) or absence)


def _reason(group: GroupInfo, deployed: Deployed) -> str:
    if group.blocked:
        return explain_block(group.blocked[0])
    if group.compacted:
        return "retention has removed records that it has not read"
    report = next((one for one in deployed.consumers if (one.stream, one.group) == (group.stream, group.name)), None)
    if report is not None and report.problem:
        return report.problem
    if not group.members:
        start = deployed.starts.of_consumer(group.stream, group.name)
        return "it has no members" if start is None else start.reason()
    return "" if report is None else report.pace

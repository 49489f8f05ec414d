"""A variant is a temporary cluster with a load. `rounds` and `sweep` measure several in turns."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum
from typing import Any, NamedTuple

import msgspec

from zcluster.admin.faults import NetworkFaults
from zcluster.bench import balancing, workload
from zcluster.bench.function import FunctionWork, function_settings, run_function, with_variables
from zcluster.bench.loops import Load, OnProgress, Result
from zcluster.bench.scratch import scratch_archive
from zcluster.bench.streams import StreamWork, run_streams, stream_settings
from zcluster.bench.workload import KvWork
from zcluster.config import Settings, home
from zcluster.system.ports import free_port


class OwnTasks(Enum):
    """The tasks that need no function of the user. `balancing` has the mixed ones."""

    NOOP = "no-op"
    MIXED = "mixed"


Work = KvWork | StreamWork | FunctionWork | OwnTasks


class Variant(NamedTuple):
    """`values` are the chosen settings and options. `label` names those in which it differs from the others.

    `fault` is what a failover does to its leader.
    """

    label: str
    values: Mapping[str, Any]
    settings: Settings
    load: Load
    work: Work
    delay_ms: float = 0
    caveats: Sequence[str] = ()
    fault: str = "kill"

    def chosen_settings(self) -> dict[str, Any]:
        """Return the settings that are not the defaults, and any delay."""
        defaults = msgspec.structs.asdict(Settings()) | {"delay_ms": 0}
        values = msgspec.structs.asdict(self.settings) | {"delay_ms": self.delay_ms}
        return {name: value for name, value in values.items() if value != defaults[name]}


@contextmanager
def start_private(settings: Settings, *, keeps_port: bool = False) -> Iterator[Any]:
    """Provide a temporary cluster with these settings. It gets its own archive and, by default, its own port.

    Its files are beside those of real clusters, because the temporary directory may be in memory or on another disk.
    """
    from zcluster.admin.local import LocalCluster

    values = msgspec.structs.asdict(settings)
    if settings.gateway and not keeps_port:
        values |= {"gateway": free_port(), "gateway_host": "127.0.0.1"}
    with ExitStack() as opened:
        if settings.archive:
            values["archive"] = opened.enter_context(scratch_archive(settings.archive, settings.archive_env_file))
        with with_variables({"ZCLUSTER_HOME": str(home())}):
            cluster = opened.enter_context(LocalCluster(**values))
        yield cluster


def delay_messages(cluster: Any, ms: float) -> None:
    """Delay each message between the nodes once, at its receiver."""
    network = NetworkFaults(cluster.spec, cluster.replicas)
    network.slow(network.names, ms, only_incoming=True)


def settings_of(client: Any, load: Load, work: Work) -> dict[str, Any]:
    """Return what the figures of `run_work` depend on. Raise InvalidInput if the work exceeds a size limit."""
    if isinstance(work, KvWork):
        return workload.kv_settings(client, load, work)
    if isinstance(work, StreamWork):
        return stream_settings(client, load, work)
    if isinstance(work, FunctionWork):
        return function_settings(client, load, work)
    return workload.run_settings(client, load, task=work.value)


def run_work(client: Any, load: Load, work: Work, on_progress: OnProgress | None) -> Result:
    """Measure any kind of work, and leave none of its data behind."""
    if isinstance(work, KvWork):
        return workload.run_kv(client, load, work, on_progress)
    if isinstance(work, StreamWork):
        return run_streams(client, load, work, on_progress)
    if isinstance(work, FunctionWork):
        return run_function(client, load, work, on_progress)
    if work is OwnTasks.MIXED:
        return balancing.run_mix(client, load, on_progress)
    return workload.run_tasks(client, load, on_progress)

"""The description of a cluster's deployed applications, for `zcluster apps`. It also works on a stopped cluster."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import Any, Final

import msgspec

from zcluster.admin.cluster import Cluster
from zcluster.api import Client
from zcluster.errors import Error
from zcluster.system import deployments
from zcluster.system.deployments import ConsumerReport, Deployment

LAG_TIMEOUT_S: Final = 3.0


class ConsumerInfo(ConsumerReport, frozen=True, kw_only=True):
    """A deployed consumer. `lag` is None if the store does not answer."""

    lag: int | None = None


class AppInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A deployed module. `state` is that of its job runner in a status, or "paused", or "stopped" with the cluster."""

    module: str
    state: str
    pid: int | None
    restarts: int
    error: str | None
    deployed_ms: int
    directory: str
    python: str
    env_file: str | None
    functions: tuple[str, ...]
    services: tuple[str, ...]
    consumers: tuple[ConsumerInfo, ...]


def describe_apps(cluster: Cluster) -> list[AppInfo]:
    """Describe the deployed modules, in the order of their names. Raises: InvalidInput, if their record is unusable."""
    current = sorted(deployments.read(cluster.directory), key=lambda deployment: deployment.module)
    if not current or not cluster.running:
        return [_describe(deployment, deployment.declared, {}, {}) for deployment in current]
    runners = {runner["name"]: runner for runner in cluster.control.call("status").get("job_runners", ())}
    declared = [deployments.declared_now(cluster.directory, deployment) for deployment in current]
    lags = _read_lags(cluster) if any(one.consumers for one in declared) else {}
    return [
        _describe(deployment, contents, runners.get(deployment.name, {}), lags)
        for deployment, contents in zip(current, declared, strict=True)
    ]


def _read_lags(cluster: Cluster) -> dict[tuple[str, str], int]:
    from zcluster.coordination.steps import run
    from zcluster.streams.groups.admin import all_groups

    with suppress(Error), Client(cluster.spec) as client:
        streams = client.streams(timeout=LAG_TIMEOUT_S)
        groups = run(client.kv, all_groups(streams), time.monotonic() + LAG_TIMEOUT_S)
        return {(group.stream, group.name): group.lag for of_stream in groups.values() for group in of_stream}
    return {}


def _describe(
    deployment: Deployment, declared: deployments.Declared, runner: dict[str, Any], lags: dict[tuple[str, str], int]
) -> AppInfo:
    return AppInfo(
        module=deployment.module,
        state="paused" if runner.get("paused") else runner.get("state", "stopped"),
        pid=runner.get("pid"),
        restarts=runner.get("restarts", 0),
        error=runner.get("error"),
        deployed_ms=deployment.deployed_ms,
        directory=deployment.directory,
        python=deployment.python or runner.get("python") or sys.executable,
        env_file=deployment.env_file,
        functions=declared.functions,
        services=declared.services,
        consumers=tuple(
            ConsumerInfo(**msgspec.structs.asdict(one), lag=lags.get((one.stream, one.group)))
            for one in declared.consumers
        ),
    )

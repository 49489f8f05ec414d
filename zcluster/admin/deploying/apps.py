"""The description of a cluster's deployed applications, for `zcluster apps`. It also works on a stopped cluster."""

import sys
from collections.abc import Sequence

import msgspec

from zcluster.admin.cluster import Cluster
from zcluster.admin.status.records import ConsumerStatus, ServiceStatus
from zcluster.admin.status.replies import JobRunner
from zcluster.system import deployments
from zcluster.system.deployments import ConsumerReport, Deployment


class ConsumerInfo(ConsumerReport, frozen=True, kw_only=True):
    """A deployed consumer. These fields and `problem` are those of its `ConsumerStatus`."""

    state: str = "stopped"
    lag: int | None = None
    dead_letter_count: int | None = None


class AppInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A deployed module.

    Attributes:
        state: that of its job runner in a status; "failing" if that runs, but a service or consumer has a problem;
            "paused"; "stopped" with the cluster; or "inactive" in a restored, recovered or copied cluster.
        python: the executable that its processes run on; without processes, that of its next start.
        python_gone: that executable has been removed, so the module could not start again.
        restart_pending: why `restart jobs` is due, if it is.
        service_details: empty while the cluster is stopped.
    """

    module: str
    state: str
    pid: int | None
    restarts: int
    error: str | None
    deployed_ms: int
    directory: str
    python: str
    python_gone: bool = False
    restart_pending: str | None = None
    env_file: str | None
    functions: tuple[str, ...]
    services: tuple[str, ...]
    service_details: tuple[ServiceStatus, ...]
    consumers: tuple[ConsumerInfo, ...]


def describe_apps(cluster: Cluster) -> list[AppInfo]:
    """Describe the deployed modules, in the order of their names.

    Raises:
        InvalidInput: If their record is unusable.
    """
    inactive = deployments.read_inactive(cluster.directory)
    if not inactive:
        described = _describe_active(cluster, deployments.read(cluster.directory))
    else:  # `read` would refuse the file of a copied directory
        described = _describe_active(cluster, deployments.read_valid(cluster.directory))
    for deployment in inactive:
        described.append(msgspec.structs.replace(_describe(deployment, None, (), ()), state="inactive"))
    return sorted(described, key=lambda app: app.module)


def _describe_active(cluster: Cluster, current: Sequence[Deployment]) -> list[AppInfo]:
    """Describe these deployments, with the live state of their processes if the cluster is running."""
    if not current or not cluster.running:
        return [_describe(deployment, None, (), ()) for deployment in current]
    status = cluster.describe()
    runners = {runner.name: runner for runner in status.job_runners}
    for name, runner in runners.items():
        if name in status.outdated and runner.restart_pending is None:
            running_version = status.outdated[name]
            runner.restart_pending = f"it runs zcluster {running_version}, but {status.installed_version} is installed"
    return [
        _describe(
            msgspec.structs.replace(deployment, declared=deployments.declared_now(cluster.directory, deployment)),
            runners.get(deployment.name),
            [service for service in status.services if service.module == deployment.module],
            [consumer for consumer in status.consumers if consumer.module == deployment.module],
        )
        for deployment in current
    ]


def _describe(
    deployment: Deployment,
    runner: JobRunner | None,
    services: Sequence[ServiceStatus],
    consumers: Sequence[ConsumerStatus],
) -> AppInfo:
    runner = runner or JobRunner(name=deployment.name, state="stopped", deployed=True)
    declared, by_name = deployment.declared, {consumer.name: consumer for consumer in consumers}
    has_problem = any(service.problem for service in services) or any(consumer.problem for consumer in consumers)
    return AppInfo(
        module=deployment.module,
        state="paused" if runner.paused else "failing" if runner.state == "running" and has_problem else runner.state,
        pid=runner.pid,
        restarts=runner.restarts,
        error=runner.error,
        deployed_ms=deployment.deployed_ms,
        directory=deployment.directory,
        python=runner.python or deployment.python or sys.executable,
        python_gone=runner.python_gone,
        restart_pending=runner.restart_pending,
        env_file=deployment.env_file,
        functions=declared.functions,
        services=declared.services,
        service_details=tuple(service for service in services if service.name in declared.services),
        consumers=tuple(_describe_consumer(report, by_name.get(report.name)) for report in declared.consumers),
    )


def _describe_consumer(report: ConsumerReport, status: ConsumerStatus | None) -> ConsumerInfo:
    info = ConsumerInfo(**msgspec.structs.asdict(report))
    if status is None:
        return info
    return msgspec.structs.replace(
        info,
        state=status.state,
        problem=status.problem or "",
        running=status.members,
        lag=status.lag,
        dead_letter_count=status.dead_letter_count,
    )

"""Let the jobs and tasks that must not run twice end before their process is restarted, which would fail them.

The process is told to take no new work, so a busy queue cannot prolong the wait. If the command is interrupted, the
process still finishes its work and exits, and the supervisor starts it again. A change of a setting waits for
tasks and jobs, and `restart` for tasks. `stop`, and `restart` with a timeout, only warn, because they must also end a
task that hangs.

The code of jobs is imported only for a job runner, so that the core can restart without it.
"""

from __future__ import annotations

import math
import signal
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Final

from zcluster.admin.access import Access
from zcluster.api import Client
from zcluster.errors import Error
from zcluster.host.platform.clock import monotonic
from zcluster.system import deployments
from zcluster.system.process import Identity, Process
from zcluster.tasks.protocol import MUST_FINISH, NO_RERUN, PROTOCOL
from zcluster.tasks.running import FINISH, flags_of_running, signal_runner

if TYPE_CHECKING:
    from zcluster.jobs.calls import single_job

UNREPEATABLE: Final = NO_RERUN | MUST_FINISH
POLL_S: Final = 0.1
LOOK_S: Final = 3.0
"""A store that does not answer must not hold up a restart, which may be its cure."""
SETTLE_S: Final = 0.5
"""The time for a process to act on its signal. An idle one exits sooner."""

OnWait = Callable[[str], None]
"""Called with a description of the work that is waited for."""


def interruption_warnings(access: Access, name: str, stopping: str = "", *, of_tasks: bool = True) -> list[str]:
    """Return a warning for each unrepeatable job or task that a stop of this node or process would interrupt.

    Args:
        stopping: what the warnings name as being stopped, if that is something on which the process depends.
        of_tasks: with False, warn only of jobs.
    """
    stopping = stopping or name
    try:
        in_hand = _work_in_hand(access, name, UNREPEATABLE if of_tasks else MUST_FINISH)
        return [f"{work}; it fails unless it ends before {stopping} stops" for work in in_hand]
    except Error as error:
        return [f"cannot tell whether {name} runs a job with rerun=False, which would fail: {error}"]


def upgrade_warnings(access: Access) -> list[str]:
    """Return the warnings for job runners of another task protocol, which lose their runs with the old router."""
    warnings = []
    for deployment in deployments.read_valid(access.directory):
        report = deployments.read_report(access.directory, deployment.name)
        if report is None or report.task_protocol == PROTOCOL:
            continue
        warnings += interruption_warnings(access, deployment.name, "the old router")
    return warnings


def _work_in_hand(access: Access, name: str, flags: int) -> Iterator[str]:
    identity = access.identity(name)
    if identity is None:
        return
    if identity.kind == "replica":
        for worker in access.spec.worker_names(name):
            yield from _work_in_hand(access, worker, flags)
    elif identity.kind == "worker" and _has_unrepeatable_task(access, identity, flags):
        yield _describe_task(name)
    elif identity.kind == deployments.JOBS:
        report = deployments.read_report(access.directory, name)
        if report is None or not report.functions:
            return
        with Client(access.spec) as client:
            for job in _running_here(client, monotonic() + LOOK_S):
                if job.record.function in report.functions and _is_under_way(client, job):
                    yield _describe_job(job)


def _describe_task(worker: str) -> str:
    return f"{worker} is running a job or task that must not run twice (rerun=False)"


def _describe_job(job: single_job.StoredJob) -> str:
    return f"the job {job.id} of {job.record.function} has rerun=False"


def _has_unrepeatable_task(access: Access, worker: Identity, flags: int = UNREPEATABLE) -> bool:
    return bool((flags_of_running(access.directory / "run", worker.name, worker.pid) or 0) & flags)


def workers_to_spare(access: Access, name: str) -> list[str]:
    """Return the workers that this node or worker stands for, if one of them runs a task that must not run twice."""
    is_node = any(node.name == name for node in access.spec.nodes)
    workers = list(access.spec.worker_names(name)) if is_node else [name]
    living = [identity for identity in map(access.identity, workers) if identity and identity.kind == "worker"]
    return workers if any(_has_unrepeatable_task(access, identity, NO_RERUN) for identity in living) else []


def restart_gently(access: Access, name: str, timeout: float, on_wait: OnWait) -> None:
    """Restart one process once that fails no job or task. A node's name stands for its replica alone."""
    if _finish_unrepeatable(access, name, on_wait):
        access.control.call("start", targets=[name])
    else:
        access.control.call("restart", targets=[name], timeout_s=timeout, with_workers=False, timeout=timeout + 10)


def _finish_unrepeatable(access: Access, name: str, on_wait: OnWait) -> bool:
    """Wait until a restart of this process would fail no job or task. Return whether it has exited by itself."""
    identity = access.identity(name)
    if identity is None or identity.kind not in ("worker", deployments.JOBS):
        return False
    process = Process.adopt(identity)
    if process is None:
        return True
    with closing(process):
        if identity.kind == "worker":
            _finish_task(access, process, on_wait)
        else:
            _finish_jobs(access, process, on_wait)
        return process.exited()


def _finish_task(access: Access, worker: Process, on_wait: OnWait) -> None:
    worker.signal_leader(FINISH)
    worker.signal(signal.SIGCONT)  # a paused worker would never finish
    signal_runner(access.directory / "run", worker.identity.name, worker.pid, signal.SIGCONT)
    if worker.exited(SETTLE_S) or not _has_unrepeatable_task(access, worker.identity):
        return
    on_wait(_describe_task(worker.identity.name))
    while _has_unrepeatable_task(access, worker.identity) and not worker.exited():
        time.sleep(POLL_S)


def _finish_jobs(access: Access, runner: Process, on_wait: OnWait) -> None:
    """Wait twice: for the present jobs while all other work goes on, and then for those that began meanwhile."""
    report = deployments.read_report(access.directory, runner.identity.name)
    if report is None or not report.functions:
        return
    with Client(access.spec) as client:
        _wait_for_jobs(client, runner, report.functions, on_wait)
        runner.signal_leader(deployments.RETIRE)
        if not runner.exited(SETTLE_S):
            _wait_for_jobs(client, runner, report.functions, on_wait)


def _wait_for_jobs(client: Client, runner: Process, functions: Collection[str], on_wait: OnWait) -> None:
    """Wait for the runs with `rerun=False` of these functions that are under way now."""
    for job in _running_here(client):
        if job.record.function in functions and _is_under_way(client, job):
            on_wait(_describe_job(job))
            while _is_under_way(client, job) and not runner.exited():
                time.sleep(POLL_S)


def _running_here(client: Client, give_up: float = math.inf) -> list[single_job.StoredJob]:
    """Return the running jobs, without those of the other hosts that share the store."""
    from zcluster.client.steps import run
    from zcluster.jobs.calls import single_job

    jobs = run(client.kv, single_job.select("running", None, None, None), give_up)
    if not client.spec.shares_data:
        return jobs
    elsewhere = {runner.id for queue in client.jobs.queues() for runner in queue.runners if not runner.local}
    return [job for job in jobs if job.record.runner not in elsewhere]


def _is_under_way(client: Client, job: single_job.StoredJob) -> bool:
    from zcluster.jobs.model.records import JOB, QueueKeys

    keys = QueueKeys(job.queue)
    if client.kv.get(keys.data(job.id, job.record).begun) is None:
        return False
    stored = client.kv.get(keys.jobs + job.id)
    return stored is not None and JOB.read(keys.jobs + job.id, stored).state == "running"

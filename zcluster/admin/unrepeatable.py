"""Let the jobs and tasks with `rerun=False` end before their process is restarted, which would fail them.

The process is told to take no new work, so a busy queue cannot prolong the wait. If the command is interrupted, the
process still finishes its work and exits, and the supervisor starts it again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from contextlib import closing
from typing import Final

from zcluster.admin.access import Access
from zcluster.api import Client
from zcluster.coordination.steps import run
from zcluster.jobs import calls
from zcluster.jobs.records import JOB, QueueKeys
from zcluster.system import deployments
from zcluster.system.process import Process
from zcluster.tasks.protocol import MUST_FINISH, NO_RERUN
from zcluster.tasks.running import FINISH, flags_of_running

POLL_S: Final = 0.1
SETTLE_S: Final = 0.5
"""The time for a process to act on its signal. An idle one exits sooner."""

OnWait = Callable[[str], None]
"""Called with a description of the work that is waited for."""


def finish_unrepeatable(access: Access, name: str, on_wait: OnWait) -> bool:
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
    name = worker.identity.name

    def must_wait() -> bool:
        flags = flags_of_running(access.directory / "run", name, worker.pid) or 0
        return bool(flags & (NO_RERUN | MUST_FINISH))

    worker.signal_leader(FINISH)
    if worker.exited(SETTLE_S) or not must_wait():
        return
    on_wait(f"{name} is running a job or task with rerun=False")
    while must_wait() and not worker.exited():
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
    for job in run(client.kv, calls.select("running", None, None, None)):
        if job.record.function in functions and _is_under_way(client, job):
            on_wait(f"the job {job.id} of {job.record.function} has rerun=False")
            while _is_under_way(client, job) and not runner.exited():
                time.sleep(POLL_S)


def _is_under_way(client: Client, job: calls.StoredJob) -> bool:
    keys = QueueKeys(job.queue)
    if client.kv.get(keys.data(job.id, job.record).begun) is None:
        return False
    stored = client.kv.get(keys.jobs + job.id)
    return stored is not None and JOB.read(keys.jobs + job.id, stored).state == "running"

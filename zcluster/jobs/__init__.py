"""Durable jobs: calls that are written into the store, and run as tasks whichever process dies. See docs/jobs.md.

    program --enqueue--> store <--watch, claim, settle-- job runner --task--> execute --> the job's function
                           ^                                                                    |
                           '------------------------ steps, progress ---------------------------'

The replicas know nothing of jobs. One key holds one job, and every write compares that key's value, so a job has one
outcome however many job runners believe that they own it.

There are five parts. Each imports only those before it, and its `__init__` lists its modules:

    model      what a job is, and how it changes
    calls      the client's calls to the store
    workflow   what a running job can do: steps, waits and children
    runner     the job runner
    client     `Jobs` and `Job`, blocking and for coroutines

Services and consumers share five modules of this folder: `values` and `packing` (arguments and results), `options`
(checks), `processes` (a program's own processes) and `hooks` (`on_start` and `around`). `difference`, `restoring`,
`schemas` and `field_names` serve `values`.

Four modules are here because stored values and running job runners name them: `execute` (the task that runs a job),
`host` (the task of an own process), `retries` (`Retry` and `Abort`) and `replay` (stored exceptions). The remaining
files are aliases.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.jobs.calls.enqueueing import IdTaken
    from zcluster.jobs.hooks import around, on_start
    from zcluster.jobs.retries import Abort, Retry
    from zcluster.jobs.workflow.failure_hooks import on_failure

__all__ = [
    "Abort",
    "IdTaken",
    "Retry",
    "around",
    "on_failure",
    "on_start",
]

_MODULES = {
    "Abort": ".retries",
    "IdTaken": ".calls.enqueueing",
    "Retry": ".retries",
    "around": ".hooks",
    "on_start": ".hooks",
    "on_failure": ".workflow.failure_hooks",
}
"""The module of each public name. They are imported on first use, so that `records` alone stays cheap to import."""

if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name
    __getattr__ = _import_on_use(__name__, _MODULES)

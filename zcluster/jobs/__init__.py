"""Durable jobs: calls that are kept in the store and run as tasks, even if processes die. See docs/jobs.md.

    program --enqueue--> store <--watch, claim, settle-- job runner --task--> execute --> the job's function
                           ^                                                                    |
                           '------------------------ steps, progress ---------------------------'

The replicas know nothing of jobs. One key holds one job, and every write compares that key's value, so a job has one
outcome however many job runners believe that they own it.

Jobs are client code on the store and the tasks, so they also run on the adapters. A job runner lists a queue's keys,
follows them with a watch, and keeps the order in heaps (`model.backlog`). In each loop iteration it commits one
transaction with all outcomes and new claims, and then submits the claimed jobs as tasks.

The design:
  * The job's record serves as the fencing token. The transactions for a claim, an outcome, a cancellation and a step
    all compare the record, so a run that has been replaced cannot store anything.
  * Limits are not enforced with locks. Exclusion by `key`, concurrency limits and schedules are computed from the
    records, so a crash leaves nothing locked. Only a rate limit has stored state of its own, because it concerns the
    moment at which a function is called (`workflow.rate`).
  * A job runner recovers from every kind of uncertainty in the same way. After a failed comparison, an unknown outcome
    or a lost lease, a job runner registers again, so that its transactions that are still in flight can no longer apply
    (`runner.scheduler`).
  * Job runners and runs hold liveness locks, which the kernel releases when their process dies. So a successor need not
    wait for a lease to expire (`model.presence`). Other hosts cannot see these locks. So with several hosts, a job
    runner stops its runs when its lease ends, and a successor waits two seconds more.
  * If the task of a claimed job has not begun after half a second, the claim is *parked*: the job shows as waiting
    again, while the task keeps its place in the router's queue (`model.transitions`).
  * Every attempt must be recorded in the store before it starts. So when a job's process dies, the router does not
    rerun the task, but reports the death to the job runner.
  * A workflow gets one event at a time, in a stored order, so asyncio's own combinators replay unchanged
    (`workflow.branches`).
  * Compensations (`Run.undo`) are stored as calls and not rediscovered by a replay, since a retry or a deploy may
    change the path that a replay takes.
  * A deployed job's process descends from its job runner. No code is shipped, so the cluster's Python does not matter
    (`runner.launch`).
  * Overlapping jobs, reserved workers and consumers bypass the router, whose slots hold one task each (`processes`).

There are five parts. Each part imports only the parts that are listed before it, and its `__init__` lists its modules:

    model      what a job is, and how it changes
    calls      the client's calls to the store
    workflow   what a running job can do: steps, waits and children
    runner     the job runner
    client     `Jobs` and `Job`, blocking and for coroutines

Services and consumers share five modules of this folder: `values` and `packing` (arguments and results), `options`
(checks), `processes` (a program's own processes) and `hooks` (`on_start` and `around`). `difference`, `restoring`,
`schemas` and `field_names` are helpers of `values`. They also share `databases/`, the support for a program's SQL
databases.

Four modules must stay in this folder, because stored values and running job runners refer to their import paths:
`execute` (the task that runs a job), `host` (the task that runs in a job runner's own process), `retries` (`Retry` and
`Abort`) and `replay` (stored exceptions). Only stored pickles need the remaining files.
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

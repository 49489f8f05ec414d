"""Durable jobs: calls that are written into the store, and run as tasks whichever process dies. See docs/jobs.md.

    program --enqueue--> store <--watch, claim, settle-- job runner --task--> execute --> the job's function
                           ^                                                                    |
                           '------------------------ steps, progress ---------------------------'

The replicas know nothing of jobs. One key holds one job, and every write compares that key's value, so a job has one
outcome however many job runners believe that they own it.

Read in this order:

    records       the keys, and the stored format
    transitions   the ways in which a job's record changes
    backlog       the jobs of a queue in memory: which could start, and which are due for deletion. Pure
    arrival       the order of a key's jobs on several hosts
    scheduler     the decisions of a job runner: what to write, start and stop. Pure, like its parts: `workload`
                  (its own runs), `timetable` (schedules), `sweeper` (deletions), `sharing` (hosts) and `figures`
    loop, runner  the I/O around one scheduler; `JobRunner`, with one loop for each queue
    scout         a job runner's work beyond its queues: it stores its `declarations`, and finds jobs for `adoption`.
                  `neighbours` and `board` keep limits and pauses across queues
    launch        where a run goes: to a worker as a task, or to one of the job runner's own `processes` (`host`)
    execute, run  the task that runs a job; `Run`, with the steps of a workflow
    steps         one call of a step; `deadlines` and `parameters` keep waits and arguments right across deploys
    branches      the order of events in an async workflow; `fallbacks` keeps its timeouts across retries
    children      storing a workflow's children, and `child_retries`; `messages` has the values of `send`
    journal       a run's reads and fenced writes; `uncommitted` holds back steps until their SQL transaction commits
    calls         the client's calls, written once for `client` (blocking) and `aio`; also `enqueueing`, `search`,
                  `bulk` (changing many jobs) and `controls` (pauses and stored schedules)

In a job's process: `hooks` (`on_start` and `around`), `failure_hooks`, `retries`, `spans`, `event_loop`, `stacks`
(where a job hung) and `outages` (failures that an absent etcd or NATS caused).

The others serve these: `definition` (the decorator), `schedule` (cron), `values`, `packing`, `difference` and
`restoring` (arguments and results), `shell_arguments`, `exceptions` and `replay` (their stored forms), `direct` (a call
without a job), `django_tasks`, `options` and `request` (a new job), `presence` (proof of death), `rate`, `room` (a full
store), `logs`, `output` (what a job has printed), and `info`, `overview` and `step_report` (reports).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.jobs.enqueueing import IdTaken
    from zcluster.jobs.failure_hooks import on_failure
    from zcluster.jobs.hooks import around, on_start
    from zcluster.jobs.retries import Abort, Retry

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
    "IdTaken": ".enqueueing",
    "Retry": ".retries",
    "around": ".hooks",
    "on_start": ".hooks",
    "on_failure": ".failure_hooks",
}
"""The module of each public name. They are imported on first use, so that `records` alone stays cheap to import."""

if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name
    __getattr__ = _import_on_use(__name__, _MODULES)

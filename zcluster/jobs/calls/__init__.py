"""The client's calls, written once as generators of steps, which a thread or an event loop drives.

enqueueing    storing new jobs; `declarations` has a function's options, and `quota` frees space in the store
outbox        jobs from an application's SQL transaction; `holders` finds the job that already has a given
              `id` or `unique` text, for both `outbox` and `enqueueing`
single_job    finding, following and changing one job; `messages` has the values of `send`
overview      reading queues; `search` finds jobs, and `step_report` describes a workflow's steps
bulk          changing many jobs; `leftovers` deletes the data of jobs whose record is gone
controls      pauses and stored schedules
"""

from typing import TYPE_CHECKING

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.jobs.calls.single_job import Handle

__all__ = ["Handle"]  # programs and pickles name them by this package

if not TYPE_CHECKING:
    __getattr__ = _import_on_use(__name__, dict.fromkeys(__all__, ".single_job"))

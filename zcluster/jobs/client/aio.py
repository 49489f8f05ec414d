"""`AsyncJobs` and `AsyncJob`: the facades of `client`, for coroutines."""

from __future__ import annotations

import asyncio
import builtins
import warnings
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from zcluster.client.steps import run_async
from zcluster.coordination.trend import DEFAULT_S, Trend, measure
from zcluster.errors import LimitReached, Unknown
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.calls import bulk, controls, enqueueing, outbox, overview, search, single_job, step_report
from zcluster.jobs.calls.search import Order, Query
from zcluster.jobs.calls.single_job import Handle
from zcluster.jobs.client.blocking import BaseJob, BaseJobs
from zcluster.jobs.model.definition import Function
from zcluster.jobs.model.django_tasks import DjangoTask, is_task
from zcluster.jobs.model.info import JobInfo, JobPage, OutputLine, QueueInfo, StepInfo, StoredScheduleInfo
from zcluster.jobs.model.records import State
from zcluster.jobs.model.request import template_of
from zcluster.jobs.model.transitions import add_write
from zcluster.jobs.options import Duration, checked_queue

if TYPE_CHECKING:
    from zcluster.client.interface import AsyncStoreClient

P = ParamSpec("P")
T = TypeVar("T")


class AsyncJob[T](BaseJob["AsyncStoreClient"]):
    """A `Job` whose calls are awaited. Cancelling a wait leaves the job alone."""

    _client: AsyncStoreClient

    async def result(self, timeout: float | None = None) -> T:
        """See Job.result."""
        deadline = single_job.deadline_after(timeout)
        result: T = await run_async(self._client.kv, single_job.result(self._handle, deadline), deadline)
        return result

    async def wait(self, timeout: float | None = None) -> JobInfo:
        """See Job.wait."""
        deadline = single_job.deadline_after(timeout)
        return await run_async(self._client.kv, single_job.wait(self._handle, deadline), deadline)

    async def info(self, *, reveal: bool = False) -> JobInfo:
        """See Job.info."""
        return await run_async(self._client.kv, single_job.info(self._handle, reveal))

    async def steps(self, *, reveal: bool = False) -> list[StepInfo]:
        """See Job.steps."""
        return await run_async(self._client.kv, step_report.describe(self._handle, reveal))

    async def output(self, limit: int = 1000) -> list[OutputLine]:
        """See Job.output."""
        stored = await run_async(self._client.kv, single_job.load(self._handle))
        return await asyncio.to_thread(self._read_output, stored, limit)

    async def updates(self, timeout: float | None = None) -> AsyncIterator[JobInfo]:
        """See Job.updates."""
        deadline, last = single_job.deadline_after(timeout), None
        while last := await run_async(self._client.kv, single_job.next_update(self._handle, last, deadline), deadline):
            yield last.info

    async def cancel(self, running: bool = False, *, undo: bool = True) -> bool:
        """See Job.cancel."""
        return await run_async(self._client.kv, single_job.cancel(self._handle, running, undo))

    async def retry(self, *, now: bool = False) -> bool:
        """See Job.retry."""
        return await run_async(self._client.kv, single_job.retry(self._handle, now))

    async def send(self, name: str, value: object = True, *, id: str | None = None) -> bool:
        """See Job.send."""
        kv = self._client.kv
        return await run_async(kv, single_job.send(self._handle, name, value, id, kv.backend))


class AsyncJobs(BaseJobs["AsyncStoreClient"]):
    """The type of `client.aio.jobs`. Concurrent calls of one event loop share their writes."""

    @overload
    async def enqueue(
        self, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncJob[T]: ...
    @overload
    async def enqueue(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> AsyncJob[T]: ...
    @overload
    async def enqueue(self, function: str | DjangoTask, /, *args: Any, **kwargs: Any) -> AsyncJob[Any]: ...
    async def enqueue(self, function: Any, /, *args: Any, **kwargs: Any) -> AsyncJob[Any]:
        """See Jobs.enqueue. If the call is cancelled, the job may have been stored."""
        if is_task(function):
            view, calls = self._for_task(function)
            call = calls.add(args, kwargs)
            enqueued = await view.enqueue(calls.name, *call.args, **call.kwargs)
            await calls.announce_async([enqueued])
            return enqueued
        kv, chosen = self._client.kv, self._options
        if isinstance(function, str):
            template = await run_async(
                kv, enqueueing.named_template(function, chosen, kv.backend.current_settings().value_bytes_max)
            )
        else:
            template = template_of(function, chosen, kv.backend.current_settings().value_bytes_max)
        job = template.make(args, kwargs, command=kv.backend.command)
        job_id = job.id
        if outbox.may_overtake(chosen, kv.backend):
            await run_async(kv, outbox.drain())
        if chosen.connection is not None:
            await run_async(kv, outbox.add([job], template.queue, chosen.connection, kv.backend))
        elif chosen.id or chosen.unique:
            job_id, warning = await run_async(kv, enqueueing.enqueue_named(job, template, chosen))
            if warning:
                warnings.warn(warning, enqueueing.IdTaken, stacklevel=2)
        elif chosen.transaction is not None:
            add_write(chosen.transaction, job.write)
        else:
            try:
                await enqueueing.store(job, kv)
            except (Unknown, LimitReached) as failure:
                await run_async(kv, enqueueing.recover(partial(enqueueing.store, job), job, failure))
        return AsyncJob(self._client, enqueueing.handle_of(job_id, template, chosen, self._directory))

    @overload
    async def enqueue_many(
        self, function: Callable[..., Coroutine[Any, Any, T]], arguments: Iterable[Sequence[Any]], /
    ) -> builtins.list[AsyncJob[T]]: ...
    @overload
    async def enqueue_many(
        self, function: Callable[..., T] | str | DjangoTask, arguments: Iterable[Sequence[Any]], /
    ) -> builtins.list[AsyncJob[T]]: ...
    async def enqueue_many(self, function: Any, arguments: Iterable[Sequence[Any]], /) -> builtins.list[AsyncJob[Any]]:
        """See Jobs.enqueue_many."""
        if is_task(function):
            view, calls = self._for_task(function)
            jobs: builtins.list[AsyncJob[Any]] = await view.enqueue_many(calls.name, map(calls.add_tuple, arguments))
            await calls.announce_async(jobs)
            return jobs
        kv = self._client.kv
        handles = await run_async(
            kv,
            enqueueing.enqueue_many(function, arguments, self._options, kv.backend, self._directory),
        )
        return [AsyncJob(self._client, handle) for handle in handles]

    async def get(self, id: str, queue: str | None = None) -> AsyncJob[Any]:
        """See Jobs.get."""
        holder = await run_async(self._client.kv, single_job.find(id, queue))
        return AsyncJob(self._client, Handle(holder, id, self._directory))

    async def list(
        self,
        state: State | None = None,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        limit: int | None = None,
        newest: bool = False,
    ) -> builtins.list[AsyncJob[Any]]:
        """See Jobs.list."""
        stored = await run_async(self._client.kv, single_job.select(state, queue, function, limit, newest))
        return [AsyncJob(self._client, Handle(job.queue, job.id, self._directory)) for job in stored]

    async def describe(
        self,
        state: State | None = None,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        limit: int | None = None,
        newest: bool = False,
    ) -> builtins.list[JobInfo]:
        """See Jobs.describe."""
        kv = self._client.kv
        stored = await run_async(kv, single_job.select(state, queue, function, limit, newest))
        return await run_async(kv, single_job.describe(stored, self._directory))

    async def search(
        self,
        state: State | None = None,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        argument: str | None = None,
        error: str | None = None,
        id_prefix: str | None = None,
        order: Order = "newest",
        limit: int = 100,
        after: str | None = None,
    ) -> JobPage:
        """See Jobs.search."""
        query = Query(state, self._scope(queue), function, argument, error, id_prefix)
        return await run_async(self._client.kv, search.page(query, order, limit, after, self._directory))

    async def retry_all(
        self,
        state: State = "failed",
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        argument: str | None = None,
        error: str | None = None,
        id_prefix: str | None = None,
        progress: bulk.Progress | None = None,
    ) -> builtins.list[AsyncJob[Any]]:
        """See Jobs.retry_all."""
        query = Query(state, self._scope(queue), function, argument, error, id_prefix)
        retried = await run_async(self._client.kv, bulk.retry_all(query, progress))
        return [AsyncJob(self._client, Handle(job.queue, job.id, self._directory)) for job in retried]

    async def trend(self, queue: str | None = None, seconds: float = DEFAULT_S) -> Trend:
        """See Jobs.trend."""
        read = partial(overview.read_backlog, checked_queue(self._one_queue(queue)), self._directory)
        return await run_async(self._client.kv, measure(read, seconds))

    async def queues(self, timeout: float = 10) -> builtins.list[QueueInfo]:
        """See Jobs.queues."""
        return await run_async(self._client.kv, outbox.queues(self._directory), monotonic() + timeout)

    async def pause(self, queue: str | None = None) -> bool:
        """See Jobs.pause."""
        return await run_async(self._client.kv, controls.pause(self._one_queue(queue)))

    async def resume(self, queue: str | None = None) -> bool:
        """See Jobs.resume."""
        return await run_async(self._client.kv, controls.resume(self._one_queue(queue)))

    async def purge(
        self,
        state: State,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        older_than: Duration | None = None,
        progress: bulk.Progress | None = None,
    ) -> int:
        """See Jobs.purge."""
        return await run_async(self._client.kv, bulk.purge(state, self._scope(queue), function, older_than, progress))

    async def cancel_all(
        self,
        state: State = "waiting",
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        older_than: Duration | None = None,
        running: bool = False,
        progress: bulk.Progress | None = None,
    ) -> int:
        """See Jobs.cancel_all."""
        steps = bulk.cancel_all(state, self._scope(queue), function, older_than, running, progress)
        return await run_async(self._client.kv, steps)

    async def schedule(
        self,
        name: str,
        function: Function | str,
        /,
        *args: Any,
        cron: str | None = None,
        timezone: str | None = None,
        every: Duration | None = None,
        **kwargs: Any,
    ) -> StoredScheduleInfo:
        """See Jobs.schedule."""
        steps = controls.schedule(name, function, (args, kwargs), (cron, every, timezone), self._options)
        return await run_async(self._client.kv, steps)

    async def run_schedule(self, schedule: Function | str) -> AsyncJob[Any]:
        """See Jobs.run_schedule."""
        kv = self._client.kv
        steps = controls.run_schedule(
            schedule, self._options, kv.backend.current_settings().value_bytes_max, self._directory
        )
        return AsyncJob(self._client, await run_async(kv, steps))

    async def unschedule(self, name: str) -> bool:
        """See Jobs.unschedule."""
        self._refuse_connection()
        return await run_async(self._client.kv, controls.unschedule(name))

    async def schedules(self, queue: str | None = None) -> builtins.list[StoredScheduleInfo]:
        """See Jobs.schedules."""
        return await run_async(self._client.kv, controls.schedules(queue))

"""`Jobs` and `Job`, the blocking facades. Each call drives steps of `enqueueing`, `calls`, `bulk` or `controls`."""

from __future__ import annotations

import builtins
import warnings
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeVar, Unpack, overload

from zcluster.client.steps import run
from zcluster.coordination.trend import DEFAULT_S, Trend, measure
from zcluster.errors import InvalidInput, LimitReached, NotSupported, Unknown
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.calls import bulk, controls, enqueueing, outbox, overview, search, single_job, step_report
from zcluster.jobs.calls.search import Order, Query
from zcluster.jobs.calls.single_job import Handle, StoredJob
from zcluster.jobs.model.definition import DEFAULT_QUEUE, Function
from zcluster.jobs.model.django_tasks import DjangoTask, is_task
from zcluster.jobs.model.info import JobInfo, JobPage, OutputLine, QueueInfo, StepInfo, StoredScheduleInfo
from zcluster.jobs.model.records import State
from zcluster.jobs.model.request import NO_OPTIONS, EnqueueOptions, Options, template_of
from zcluster.jobs.model.transitions import add_write
from zcluster.jobs.options import Duration, checked_integer, checked_queue

if TYPE_CHECKING:
    from zcluster.client.interface import AsyncStoreClient
    from zcluster.jobs.client.task_calls import TaskCalls
    from zcluster.jobs.model.interface import JobClient
    from zcluster.jobs.runner.job_runner import JobRunner, Source

P = ParamSpec("P")
T = TypeVar("T")


class BaseJob[C: "JobClient | AsyncStoreClient"]:
    """The part of a job's handle that is the same for threads and event loops. Handles of one job are equal."""

    def __init__(self, client: C, handle: Handle) -> None:
        self._client = client
        self._handle = handle

    @property
    def id(self) -> str:
        """The id by which any program finds the job with `jobs.get`."""
        return self._handle.id

    @property
    def queue(self) -> str:
        return self._handle.queue

    @property
    def _identity(self) -> tuple[str, str, str]:
        return self._handle.directory, self.queue, self.id

    def _read_output(self, stored: StoredJob, limit: int) -> list[OutputLine]:
        from zcluster.jobs.workflow import output

        checked_integer("limit", limit, 1)
        host = self._client.systems.tasks.spec
        if host is None:
            raise NotSupported(
                "a job's output lies on the host that ran it: connect to the cluster there, or see Dask's or Ray's logs"
            )
        return output.read(host.path, self.queue, stored.id, stored.record.created, limit)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BaseJob) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)

    def __repr__(self) -> str:
        return f"<zcluster.{type(self).__name__} {self.id!r} in queue {self.queue!r}>"


class BaseJobs[C: "JobClient | AsyncStoreClient"]:
    """The part of the facade that is the same for threads and event loops.

    Args:
        directory: the cluster's, which tells dead job runners from live ones; empty for an adapter.
    """

    def __init__(self, client: C, directory: str = "", options: Options = NO_OPTIONS) -> None:
        self._client = client
        self._directory = directory
        self._options = options

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._client, "jobs"), {"_options": self._options}  # the client knows its present directory

    def options(self, **options: Unpack[EnqueueOptions]) -> Self:
        """Return a view whose `enqueue` and `enqueue_many` use these options. None leaves an option as it is.

        Args:
            id: the job's id. While its queue keeps a job with this id, `enqueue` returns that one instead, with
                the warning `zcluster.jobs.IdTaken` if it is cancelled or failed.
            unique: while a job of the queue with this text is waiting or running, `enqueue` returns that one instead.
                For both options, it raises `Conflict` if that job calls another function.
            expires: replaces the function's.
            delay: seconds or a timedelta before the job may start.
            at: a datetime with a time zone, or seconds since the epoch, before which it does not start.
            key: jobs of one queue with the same key run one at a time, in order.
            replace: cancel the older jobs with the same key that have not begun.
            priority, queue: replace those of the function.
            transaction: add the job to this `kv.transaction()`. The job exists exactly if that is committed and
                succeeds, and the transaction fails if the id or the `unique` text is taken. Within one transaction, a
                repeated id or text returns the first job.
            connection: write the job in the present transaction of this connection or session of psycopg, Django or
                SQLAlchemy, whose PostgreSQL database must hold the jobs. The job exists exactly if that commits.
                `id` and `unique` are decided after the commit.
            metadata: a small dict of plain values, for `JobInfo.metadata` and `Run.metadata`.

        Raises:
            InvalidInput: A name, number or time is not valid, or both `delay` and `at` are given.
            WrongType: An option is unknown, or its value has another type than described here.
        """
        return type(self)(self._client, self._directory, self._options.updated(options))

    def _for_task(self, task: DjangoTask) -> tuple[Self, TaskCalls]:
        """Return a view with the options of a Django task, and the converter of its calls."""
        from zcluster.jobs.client.task_calls import TaskCalls

        calls = TaskCalls(task, self._options)
        return type(self)(self._client, self._directory, calls.options), calls

    def _scope(self, queue: str | None) -> str | None:
        """Return the queue for a call on many jobs: the given one, else that of `options`, else None for all."""
        self._refuse_connection()
        chosen = self._options
        if chosen.id or chosen.key or chosen.unique or chosen.transaction is not None:
            raise InvalidInput(
                "id, key, unique and transaction only apply to enqueueing, and would not limit this call; "
                "select jobs with queue=, function= and older_than="
            )
        return chosen.queue or None if queue is None else queue

    def _refuse_connection(self) -> None:
        if self._options.connection is not None:
            raise InvalidInput("connection only applies to enqueue and enqueue_many; make this call without it")

    def _one_queue(self, queue: str | None) -> str:
        """Return the queue for a call on one queue: the given one, else that of `options`, else the default."""
        self._refuse_connection()
        return self._options.queue or DEFAULT_QUEUE if queue is None else queue


class Job[T](BaseJob["JobClient"]):
    """The handle of a job. It can be pickled. Every call raises UnknownJob once the job is no longer kept."""

    def result(self, timeout: float | None = None) -> T:
        """Wait until the job has ended, and return its result. The wait outlasts outages of the cluster.

        Raises:
            JobFailed: The job has failed. The message has its traceback.
            JobCancelled: The job was cancelled.
            Timeout: The time limit has passed. The message says why the job has not ended.
        """
        deadline = single_job.deadline_after(timeout)
        result: T = run(self._client.kv, single_job.result(self._handle, deadline), deadline)
        return result

    def wait(self, timeout: float | None = None) -> JobInfo:
        """Wait until the job is done, failed or cancelled, and return its `info`.

        Raises:
            Timeout: The job has not ended within `timeout` seconds.
        """
        deadline = single_job.deadline_after(timeout)
        return run(self._client.kv, single_job.wait(self._handle, deadline), deadline)

    def info(self, *, reveal: bool = False) -> JobInfo:
        """Return the job's state, arguments, progress, steps and outcome. `reveal` overrides `hide_arguments`."""
        return run(self._client.kv, single_job.info(self._handle, reveal))

    def steps(self, *, reveal: bool = False) -> list[StepInfo]:
        """Return a workflow's steps and children in order, with their times and outcomes, and the wait that it is in.

        A step appears when its function has ended. `hide_arguments` hides the results, unless `reveal` is true.

        Sleeps, messages and transactions have only the time of their end. `hide_arguments` does not hide errors, output
        or the job's final result.
        """
        return run(self._client.kv, step_report.describe(self._handle, reveal))

    def output(self, limit: int = 1000) -> list[OutputLine]:
        """Return the last lines that the job has printed or logged on this host, as far as the logs still have them.

        Each line has its time and attempt. The lines stay until `logs/job-output.log` has been rotated twice, even if
        the job is purged. On Dask and Ray, read their workers' logs instead.

        Only `zcluster logs` has the output of subprocesses, C code, `sys.stdout.buffer`, a `sys.stdout` that the job
        has opened itself, and threads in which `current_job()` does not work. A line that is redrawn with carriage
        returns appears in its last state, once it ends. The shell and the dashboard escape other control characters,
        including colours.

        Raises:
            NotSupported: This client's tasks do not run on a cluster of zcluster.
        """
        return self._read_output(run(self._client.kv, single_job.load(self._handle)), limit)

    def updates(self, timeout: float | None = None) -> Iterator[JobInfo]:
        """Yield the job's `info` now, and whenever its state, attempt or progress has changed, until it has ended.

        Changes in quick succession may come as one. `timeout` is for the whole iteration.

        Raises:
            Timeout: The job has not ended within `timeout` seconds.
        """
        deadline, last = single_job.deadline_after(timeout), None
        while last := run(self._client.kv, single_job.next_update(self._handle, last, deadline), deadline):
            yield last.info

    def cancel(self, running: bool = False, *, undo: bool = True) -> bool:
        """Cancel a waiting or failed job, and return whether the job is cancelled. No job runner is needed.

        A workflow with compensations reaches the state `cancelled` only when a job runner has run them.

        Args:
            running: also cancel a running job. Its process is stopped, and no further step is stored.
            undo: with False, its remaining compensations do not run. If a failure has begun them, it ends as `failed`.
        """
        return run(self._client.kv, single_job.cancel(self._handle, running, undo))

    def retry(self, *, now: bool = False) -> bool:
        """Enqueue a failed or cancelled job again, with its stored steps. Return False for a job in another state.

        A workflow then retries the children that have made it fail. After compensations, it begins without any step.

        Args:
            now: also end the back-off of a job that waits for a retry. Delays and sleeps go on. A step's back-off
                ends too. The job gains no retries.
        """
        return run(self._client.kv, single_job.retry(self._handle, now))

    def send(self, name: str, value: object = True, *, id: str | None = None) -> bool:
        """Give a plain value to the job's `Run.receive(name)`. The values of one name are received in order.

        A value that the job does not receive stays in its `info().unreceived`.

        Args:
            id: makes the call safe to repeat. A further value with the same name and id is dropped, and returns True.

        Returns:
            False if the value comes too late: the job is done or cancelled, or its only `receive` of this name has
            timed out, without `keep`.

        Raises:
            WrongType, TooLarge: the value cannot be stored.
            Unknown: the value may have been stored. Send it again only if it has an id.
        """
        kv = self._client.kv
        return run(kv, single_job.send(self._handle, name, value, id, kv.backend))

    def __reduce__(self) -> tuple[type[Self], tuple[JobClient, Handle]]:
        return type(self), (self._client, Handle(self.queue, self.id, self._handle.directory))


class Jobs(BaseJobs["JobClient"]):
    """The type of `client.jobs`. See docs/jobs.md."""

    @overload
    def enqueue(
        self, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Job[T]: ...
    @overload
    def enqueue(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Job[T]: ...
    @overload
    def enqueue(self, function: str | DjangoTask, /, *args: Any, **kwargs: Any) -> Job[Any]: ...
    def enqueue(self, function: Any, /, *args: Any, **kwargs: Any) -> Job[Any]:
        """Store a call of a job function or a Django task, or of the one so named. It is durable when this returns.

        A call by name stores no parameter names if it precedes the first deploy, or has more positional arguments than
        the function names. Its arguments then go by position, so pass keywords, or add parameters only at the end.

        Raises:
            WrongType: the function does not take these arguments, or one would come back different.
            Conflict: a job of another function has the `id` or `unique` text.
            TooLarge, LimitReached, NoQuorum: the job was not stored.
            Unknown: it may have been stored; the message has its id.
        """
        if is_task(function):
            view, calls = self._for_task(function)
            call = calls.add(args, kwargs)
            enqueued = view.enqueue(calls.name, *call.args, **call.kwargs)
            calls.announce([enqueued])
            return enqueued
        kv, chosen = self._client.kv, self._options
        if isinstance(function, str):
            template = run(
                kv, enqueueing.named_template(function, chosen, kv.backend.current_settings().value_bytes_max)
            )
        else:
            template = template_of(function, chosen, kv.backend.current_settings().value_bytes_max)
        job = template.make(args, kwargs, command=kv.backend.command)
        job_id = job.id
        if outbox.may_overtake(chosen, kv.backend):
            run(kv, outbox.drain())
        if chosen.connection is not None:
            run(kv, outbox.add([job], template.queue, chosen.connection, kv.backend))
        elif chosen.id or chosen.unique:
            job_id, warning = run(kv, enqueueing.enqueue_named(job, template, chosen))
            if warning:
                warnings.warn(warning, enqueueing.IdTaken, stacklevel=2)
        elif chosen.transaction is not None:
            add_write(chosen.transaction, job.write)
        else:
            try:
                enqueueing.store(job, kv)
            except (Unknown, LimitReached) as failure:
                run(kv, enqueueing.recover(partial(enqueueing.store, job), job, failure))
        return Job(self._client, enqueueing.handle_of(job_id, template, chosen, self._directory))

    @overload
    def enqueue_many(
        self, function: Callable[..., Coroutine[Any, Any, T]], arguments: Iterable[Sequence[Any]], /
    ) -> builtins.list[Job[T]]: ...
    @overload
    def enqueue_many(
        self, function: Callable[..., T] | str | DjangoTask, arguments: Iterable[Sequence[Any]], /
    ) -> builtins.list[Job[T]]: ...
    def enqueue_many(self, function: Any, arguments: Iterable[Sequence[Any]], /) -> builtins.list[Job[Any]]:
        """Enqueue a job for each tuple of arguments, in order and in few writes: `enqueue_many(send, zip(names))`.

        All arguments are checked before anything is stored; of an iterator, the first 64 MiB are. A later error says
        how many jobs were enqueued.
        """
        if is_task(function):
            view, calls = self._for_task(function)
            jobs: builtins.list[Job[Any]] = view.enqueue_many(calls.name, map(calls.add_tuple, arguments))
            calls.announce(jobs)
            return jobs
        kv = self._client.kv
        handles = run(
            kv,
            enqueueing.enqueue_many(function, arguments, self._options, kv.backend, self._directory),
        )
        return [Job(self._client, handle) for handle in handles]

    def get(self, id: str, queue: str | None = None) -> Job[Any]:
        """Return the handle of the job with this id.

        Raises:
            UnknownJob: No job has this id.
            Conflict: If several queues have a job with this id and none is named.
        """
        return Job(self._client, Handle(run(self._client.kv, single_job.find(id, queue)), id, self._directory))

    def list(
        self,
        state: State | None = None,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        limit: int | None = None,
        newest: bool = False,
    ) -> builtins.list[Job[Any]]:
        """Return the jobs in this state, or all, oldest or newest first. Unlike `queues`, this reads every job."""
        stored = run(self._client.kv, single_job.select(state, queue, function, limit, newest))
        return [Job(self._client, Handle(job.queue, job.id, self._directory)) for job in stored]

    def describe(
        self,
        state: State | None = None,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        limit: int | None = None,
        newest: bool = False,
    ) -> builtins.list[JobInfo]:
        """Like `list`, but return each job's `info`, without traceback, steps, progress and values above 1 KiB."""
        kv = self._client.kv
        return run(
            kv, single_job.describe(run(kv, single_job.select(state, queue, function, limit, newest)), self._directory)
        )

    def search(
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
        """Return one page of the jobs that meet all conditions, as in `describe`. Each call reads every job.

        The page has `jobs`, their `total`, and the cursor `next`. A search reads 500 jobs at a time, and unpickles
        nothing. Arguments above 1 KiB cost one more read each.

        Args:
            argument: a text that occurs in an argument, at any depth; or "NAME=VALUE", for a parameter or field with
                exactly that value. Case is ignored. Hidden arguments never match, and neither do omitted defaults or
                the field names of a `NamedTuple`. So "42" also finds 142, while "customer=42" and "name='ada'" are
                exact. Name a nested field without its path. "?customer=42" is a text, since it begins with no name.
            error: a text that occurs in the latest error, such as "KeyError". Case is ignored. Only the error's first
                300 characters count, and not its traceback or cause.
            order: "newest" or "oldest" by the time of enqueueing, or "latest" for the last to have ended.
            after: the `next` of the previous page.

        Raises:
            InvalidInput: A text is empty, or `after` is not from a page in this order.
        """
        query = Query(state, self._scope(queue), function, argument, error, id_prefix)
        return run(self._client.kv, search.page(query, order, limit, after, self._directory))

    def retry_all(
        self,
        state: State = "failed",
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        argument: str | None = None,
        error: str | None = None,
        id_prefix: str | None = None,
        progress: bulk.Progress | None = None,
    ) -> builtins.list[Job[Any]]:
        """Retry the jobs that `search` finds with these conditions, and return them. Children come before parents.

        Args:
            state: "failed" or "cancelled"; or "waiting", to end the back-off of those that wait for a retry.
            progress: as for `purge`.
        """
        query = Query(state, self._scope(queue), function, argument, error, id_prefix)
        retried = run(self._client.kv, bulk.retry_all(query, progress))
        return [Job(self._client, Handle(job.queue, job.id, self._directory)) for job in retried]

    def trend(self, queue: str | None = None, seconds: float = DEFAULT_S) -> Trend:
        """Watch a queue, by default "default", for `seconds`, and return whether it is catching up.

        The answer's `direction` says what the backlog does:

            caught up         it is empty
            catching up       it shrinks by `change_per_s`, and `seconds_left` estimates its end
            falling behind    it grows by `change_per_s`
            steady            it has changed by at most 5% of the work that was finished
            no progress       it is unchanged, and nothing was finished

        For a queue, `reason` names a pause, a missing job runner, or the function that has waited longest. In the trend
        of a consumer group, it names a blocking record or the lack of members. For a consumer that is deployed on this
        host, it covers the last ten batches. The dashboard measures while it is open, and judges the last minute.
        """
        read = partial(overview.read_backlog, checked_queue(self._one_queue(queue)), self._directory)
        return run(self._client.kv, measure(read, seconds))

    def queues(self, timeout: float = 10) -> builtins.list[QueueInfo]:
        """Return the counts, job runners, schedules and problems of each queue. Large queues are not listed for it."""
        return run(self._client.kv, outbox.queues(self._directory), monotonic() + timeout)

    def pause(self, queue: str | None = None) -> bool:
        """Start no further job of a queue, by default "default", until `resume`. Running jobs finish.

        Returns:
            False if it was paused already.
        """
        return run(self._client.kv, controls.pause(self._one_queue(queue)))

    def resume(self, queue: str | None = None) -> bool:
        """End the pause of a queue. Return False if it had none."""
        return run(self._client.kv, controls.resume(self._one_queue(queue)))

    def purge(
        self,
        state: State,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        older_than: Duration | None = None,
        progress: bulk.Progress | None = None,
    ) -> int:
        """Delete the jobs that are done, failed or cancelled, as `state` says, and return their number.

        A job stays while its process is still ending, its parent may need its result, or its compensations are kept.
        If the call is interrupted, repeat it.

        Args:
            older_than: only jobs that have ended at least this long ago.
            progress: is called from time to time with the number so far.
        """
        return run(self._client.kv, bulk.purge(state, self._scope(queue), function, older_than, progress))

    def cancel_all(
        self,
        state: State = "waiting",
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        older_than: Duration | None = None,
        running: bool = False,
        progress: bulk.Progress | None = None,
    ) -> int:
        """Cancel the jobs that are waiting, running or failed, as `state` says, and return their number.

        Jobs that are enqueued during the call are left alone. If the call is interrupted, repeat it.

        Args:
            older_than: only jobs that were enqueued, or have failed, at least this long ago.
            running: cancel the running jobs as well.
            progress: as for `purge`.
        """
        steps = bulk.cancel_all(state, self._scope(queue), function, older_than, running, progress)
        return run(self._client.kv, steps)

    def schedule(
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
        """Store a schedule that enqueues `function(*args, **kwargs)`, in place of any other with this name.

        `cron`, `timezone` and `every` are as for `zcluster.job`. If they are unchanged, the schedule keeps its next
        time. Of the `options`, `queue` and `priority` apply.

        Raises:
            InvalidInput: The name or the timing is missing or not valid, or another option than those two is set.
            WrongType: `function` is not a job function, does not take these arguments, or one cannot be stored.
            TooLarge: Raised for arguments above 64 KiB.
        """
        steps = controls.schedule(name, function, (args, kwargs), (cron, every, timezone), self._options)
        return run(self._client.kv, steps)

    def run_schedule(self, schedule: Function | str) -> Job[Any]:
        """Enqueue a job of a schedule now, in addition to those of its times. Its jobs still do not overlap.

        Args:
            schedule: the name of a stored schedule; or a function that declares a schedule, or its name.

        Returns:
            The job, which has the schedule's arguments, queue and priority.

        Raises:
            UnknownJob: there is no such schedule.
        """
        kv = self._client.kv
        steps = controls.run_schedule(
            schedule, self._options, kv.backend.current_settings().value_bytes_max, self._directory
        )
        return Job(self._client, run(kv, steps))

    def unschedule(self, name: str) -> bool:
        """Delete a stored schedule. The jobs that it has made stay. Return False if there is none."""
        self._refuse_connection()
        return run(self._client.kv, controls.unschedule(name))

    def schedules(self, queue: str | None = None) -> builtins.list[StoredScheduleInfo]:
        """Return the stored schedules by name. `queues` also has those that functions declare."""
        return run(self._client.kv, controls.schedules(queue))

    def run(
        self, *modules: Source, queues: Iterable[str] = (), skip_delays: bool = False, lease: float | None = None
    ) -> JobRunner:
        """Start a job runner in threads of this program, and return it.

        It also finds the job functions that a module imports, and serves the queues of all its functions. It claims one
        job for each worker, and more only of jobs that it has measured to be short.

        If several job runners have a function, the oldest one of the defining module runs it, and the others stand by.
        If all of them only import the function, the newest runs it.

        Args:
            modules: modules, their names or files, or single job functions. By default, the running script.
            queues: further queues to serve, for jobs that are enqueued with `options(queue=...)`.
            skip_delays: treat every delay, back-off and sleep as over. For tests.
            lease: seconds that replace the setting `job_lease_seconds`, as on Dask and Ray, which have no settings.

        Raises:
            InvalidInput: If a module cannot be imported or has no job function.
            Conflict: If the cluster has no workers.
            NotSupported: The backend of the tasks lacks an option of a function, such as its timeout.
        """
        from zcluster.jobs.runner.job_runner import JobRunner

        runner = JobRunner(self._client, modules or ("__main__",), queues, skip_delays, lease=lease)
        try:
            runner.wait_ready()
        except BaseException:
            runner.stop()
            raise
        return runner

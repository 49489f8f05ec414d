"""`Jobs` and `Job`, the blocking facades. Each call drives the steps of the same name in `calls`."""

from __future__ import annotations

import builtins
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, Self, TypeVar, Unpack, overload

from zcluster.coordination.arguments import HasKV
from zcluster.coordination.steps import run
from zcluster.errors import LimitReached, Unknown
from zcluster.jobs import calls, overview, room
from zcluster.jobs.calls import Handle
from zcluster.jobs.definition import Function
from zcluster.jobs.info import JobInfo, QueueInfo
from zcluster.jobs.records import State
from zcluster.jobs.request import NO_OPTIONS, EnqueueOptions, Options, template_of
from zcluster.jobs.transitions import add_write

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.jobs.runner import JobRunner, Source

P = ParamSpec("P")
T = TypeVar("T")
C = TypeVar("C", bound=HasKV)


class BaseJob(Generic[C]):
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

    def __eq__(self, other: object) -> bool:
        return isinstance(other, BaseJob) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)

    def __repr__(self) -> str:
        return f"<zcluster.{type(self).__name__} {self.id!r} in queue {self.queue!r}>"


class BaseJobs(Generic[C]):
    """The part of the facade that is the same for threads and event loops.

    Args:
        directory: the cluster's, which tells dead job runners from live ones; empty for an adapter.
    """

    def __init__(self, client: C, directory: str = "", options: Options = NO_OPTIONS) -> None:
        self._client = client
        self._directory = directory
        self._options = options

    def options(self, **options: Unpack[EnqueueOptions]) -> Self:
        """Return a view whose `enqueue` and `enqueue_many` use these options. None leaves an option as it is.

        Args:
            id: the job's id. While its queue keeps a job with this id, `enqueue` returns that one instead.
            delay: seconds or a timedelta before the job may start.
            at: a datetime with a time zone, or seconds since the epoch, before which it does not start.
            key: jobs of one queue with the same key run one at a time, in order.
            replace: cancel the older jobs with the same key that have not begun.
            priority, queue: replace those of the function.
            transaction: add the job to this `kv.transaction()`. The job exists exactly if that is committed and
                succeeds, and the transaction fails if the id is taken.
            metadata: a small dict of plain values, for `JobInfo.metadata` and `Run.metadata`.
        Raises: InvalidInput, WrongType.
        """
        return type(self)(self._client, self._directory, self._options.updated(options))


class Job(BaseJob["Client"], Generic[T]):
    """The handle of a job. It can be pickled. Every call raises UnknownJob once the job is no longer kept."""

    def result(self, timeout: float | None = None) -> T:
        """Wait until the job has ended, and return its result. The wait outlasts outages of the cluster.

        Raises: JobFailed, with the traceback; JobCancelled; Timeout, which says why the job has not ended.
        """
        deadline = calls.deadline_after(timeout)
        result: T = run(self._client.kv, calls.result(self._handle, deadline), deadline)
        return result

    def wait(self, timeout: float | None = None) -> JobInfo:
        """Wait until the job is done, failed or cancelled, and return its `info`. Raises: Timeout."""
        deadline = calls.deadline_after(timeout)
        return run(self._client.kv, calls.wait(self._handle, deadline), deadline)

    def info(self) -> JobInfo:
        """Return the job's state, arguments, progress, steps and outcome."""
        return run(self._client.kv, calls.info(self._handle))

    def cancel(self, running: bool = False) -> bool:
        """Cancel a waiting or failed job, and return whether the job is cancelled. No job runner is needed.

        Args:
            running: also cancel a running job. Its process is stopped, and its further steps are refused.
        """
        return run(self._client.kv, calls.cancel(self._handle, running))

    def retry(self) -> bool:
        """Enqueue a failed or cancelled job again, with its stored steps. Return False for a job in another state."""
        return run(self._client.kv, calls.retry(self._handle))

    def send(self, name: str, value: object = True) -> bool:
        """Give a plain value to the job's `Run.receive(name)`. It replaces an earlier one that was not received yet.

        Returns: False if it comes too late: the job is done or cancelled, or is past that step.
        Raises: WrongType, TooLarge.
        """
        kv = self._client.kv
        return run(kv, calls.send(self._handle, name, value, kv.backend.settings.value_bytes_max))

    def __reduce__(self) -> tuple[type[Self], tuple[Client, Handle]]:
        return type(self), (self._client, Handle(self.queue, self.id, self._handle.directory))


class Jobs(BaseJobs["Client"]):
    """The type of `client.jobs`. See docs/jobs.md."""

    @overload
    def enqueue(
        self, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Job[T]: ...
    @overload
    def enqueue(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Job[T]: ...
    @overload
    def enqueue(self, function: str, /, *args: Any, **kwargs: Any) -> Job[Any]: ...
    def enqueue(self, function: Function | str, /, *args: Any, **kwargs: Any) -> Job[Any]:
        """Store a call of a job function, or of the one with this name. The job is durable when this returns.

        Raises:
            WrongType: the function does not take these arguments, or one would come back different.
            TooLarge, LimitReached, NoQuorum: the job was not stored.
            Unknown: it may have been stored; the message has its id.
        """
        kv, chosen = self._client.kv, self._options
        if isinstance(function, str):
            template = run(kv, calls.named_template(function, chosen, kv.backend.settings.value_bytes_max))
        else:
            template = template_of(function, chosen, kv.backend.settings.value_bytes_max)
        job = template.make(args, kwargs)
        if chosen.transaction is not None:
            add_write(chosen.transaction, job.write)
        else:
            try:
                calls.store(job, kv)
            except Unknown as doubt:
                run(kv, calls.resolve(partial(calls.store, job), job, doubt))
            except LimitReached as refusal:
                run(kv, room.with_room(partial(calls.store, job), refusal))
        return Job(self._client, Handle(template.queue, job.id, self._directory, template.result_signature))

    def enqueue_many(
        self, function: Callable[..., T] | str, arguments: Iterable[Sequence[Any]], /
    ) -> builtins.list[Job[T]]:
        """Enqueue a job for each tuple of arguments, in order and in few writes: `enqueue_many(send, zip(names))`.

        All arguments are checked before anything is stored; of an iterator, the first 64 MiB are. A later error says
        how many jobs were enqueued.
        """
        kv = self._client.kv
        handles = run(kv, calls.enqueue_many(function, arguments, self._options, kv.backend.settings, self._directory))
        return [Job(self._client, handle) for handle in handles]

    def get(self, id: str, queue: str | None = None) -> Job[Any]:
        """Return the handle of the job with this id.

        Raises: UnknownJob; Conflict, if several queues have a job with this id and none is named.
        """
        return Job(self._client, Handle(run(self._client.kv, calls.find(id, queue)), id, self._directory))

    def list(
        self,
        state: State | None = None,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        limit: int | None = None,
    ) -> builtins.list[Job[Any]]:
        """Return the jobs in this state, or all, oldest first. This reads the whole queue; `queues` is cheaper."""
        stored = run(self._client.kv, calls.select(state, queue, function, limit))
        return [Job(self._client, Handle(job.queue, job.id, self._directory)) for job in stored]

    def describe(
        self,
        state: State | None = None,
        *,
        queue: str | None = None,
        function: Function | str | None = None,
        limit: int | None = None,
    ) -> builtins.list[JobInfo]:
        """Like `list`, but return each job's `info`, without traceback, steps, progress and values above 1 KiB."""
        kv = self._client.kv
        return run(kv, calls.describe(run(kv, calls.select(state, queue, function, limit)), self._directory))

    def queues(self, timeout: float = 10) -> builtins.list[QueueInfo]:
        """Return the counts, job runners, schedules and problems of each queue. Large queues are not listed for it."""
        return run(self._client.kv, overview.queues(self._directory), time.monotonic() + timeout)

    def run(self, *modules: Source, queues: Iterable[str] = (), skip_delays: bool = False) -> JobRunner:
        """Start a job runner in threads of this program, and return it.

        Args:
            modules: modules, their names or files, or single job functions. By default, the running script.
            queues: further queues to serve, for jobs that are enqueued with `options(queue=...)`.
            skip_delays: treat every delay, back-off and sleep as over. For tests.
        Raises: InvalidInput, if a module cannot be imported or has no job function; Conflict, if the cluster has no
            workers; NotSupported.
        """
        from zcluster.jobs.runner import JobRunner

        runner = JobRunner(self._client, modules or ("__main__",), queues, skip_delays)
        try:
            runner.wait_ready()
        except BaseException:
            runner.stop()
            raise
        return runner

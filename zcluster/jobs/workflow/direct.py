"""`current_job`, and the `Run` of a job function that is called directly, as in a unit test."""

import inspect
import itertools
import os
import time
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from types import FrameType
from typing import Any, Final, NoReturn

from zcluster.base.types import SECOND
from zcluster.errors import Conflict, NotSupported, WrongType
from zcluster.jobs import options
from zcluster.jobs.model import django_tasks
from zcluster.jobs.model.definition import JobSpec, defined, required_spec
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.info import failure, job_info
from zcluster.jobs.model.records import FORMAT, JobRecord
from zcluster.jobs.model.request import Options
from zcluster.jobs.values import PLAIN, UNTYPED, decode_plain, signature_of
from zcluster.jobs.workflow import children, compensations
from zcluster.jobs.workflow.call_site import Use
from zcluster.jobs.workflow.journal import enclosing_step, setting
from zcluster.jobs.workflow.run import Child, EndedSleep, Run, current
from zcluster.jobs.workflow.run_state import RunState
from zcluster.jobs.workflow.step_names import repeated
from zcluster.jobs.workflow.step_retries import is_retried
from zcluster.jobs.workflow.steps import encode_result
from zcluster.jobs.workflow.time_limits import TimeLimit, check_in_time

_LOCAL: Final = "__zcluster_run__"


def current_job() -> Run:
    """Return the `Run` of the job that is calling. In a direct call of a job function, its steps run inline.

    Raises:
        Conflict: The caller is not inside a job function.
    """
    run = current.get(None) or _direct_run()
    if run is None:
        raise Conflict(
            "current_job() works only in a job, or in a direct call of a job function. "
            "In a thread that a job has started, pass the job's Run as an argument"
        )
    return run


def _direct_run() -> Run | None:
    """Return the Run of the innermost job function or Django task on the caller's stack, if there is one.

    It is kept among the locals of that call, so that it lasts exactly as long. A table could not do that. Nothing
    reports the call's end, because `job` returns the function itself, and a frame takes no weak reference. A table of
    frames would keep their variables alive, such as a file that is not flushed yet. A table of their ids would give
    one Run to several calls, because Python reuses the ids.
    """
    functions = {getattr(inspect.unwrap(function), "__code__", None): function for function in list(defined.values())}
    frame: FrameType | None = inspect.currentframe()
    while frame is not None:
        function = functions.get(frame.f_code)
        spec = _django_spec(frame) if function is None else required_spec(function)
        if spec is not None:
            names = frame.f_locals
            if _LOCAL not in names:
                names[_LOCAL] = DirectRun(spec)
            run: Run = names[_LOCAL]
            return run
        frame = frame.f_back
    return None


def _django_spec(frame: FrameType) -> JobSpec | None:
    """Recognize a call of a Django task, as by the immediate backend. A task is always an attribute of its module."""
    task = frame.f_globals.get(frame.f_code.co_name)
    if not django_tasks.is_task(task):
        return None
    return _task_spec(task)


def _task_spec(task: Any) -> JobSpec:
    return JobSpec(f"{task.func.__module__}:{task.name}", task.queue_name)


def _needs_cluster(what: str) -> NoReturn:
    raise NotSupported(
        f"{what} is not available in a direct call of a job function; enqueue the job, "
        "in a test with the fixture zcluster_jobs"
    )


def _inline_function(target: Any) -> tuple[Callable[..., Any], JobSpec]:
    """Return the function and spec of a child that is given as a job function, a name or a Django task."""
    if django_tasks.is_task(target):
        if target.takes_context:
            _needs_cluster("a child that takes a Django task's context")
        return target.func, _task_spec(target)
    if isinstance(target, str):
        if target not in defined:
            _needs_cluster(f"the child {target}, whose module is not imported,")
        target = defined[target]
    return target, required_spec(target)


class DirectRun(Run):
    """Calls steps and children inline, and checks that their values could be stored. Every wait is over at once."""

    def __init__(self, spec: JobSpec, metadata: bytes = b"") -> None:
        self.id, self.queue, self.function, self.attempt = f"direct-{os.urandom(8).hex()}", spec.queue, spec.name, 1
        self._created = time.time()
        self._metadata = metadata
        self._used: set[str] = set()
        self._order: list[str] = []
        self._received: set[str] = set()

    @property
    def _journal(self) -> RunState:  # type: ignore[override]
        """Raise NotSupported, so that each inherited method that needs the store fails with advice."""
        _needs_cluster("the store (run.client, run.transaction)")

    @property
    def enqueued_at(self) -> float:
        return self._created

    @property
    def restarts(self) -> int:
        return 0

    @property
    def metadata(self) -> dict[str, Any]:
        return dict(decode_plain(self._metadata)) if self._metadata else {}

    def progress(self, value: object) -> None:
        """Check that the value could be stored, and discard it."""
        PLAIN.encode(value, "the progress")

    def _prepare_step(
        self, name: str, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Callable[[], Any]:
        return self._retried_step(name, JobSpec(""), function, args, kwargs)

    def _retried_step(
        self, name: str, spec: JobSpec, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> Callable[[], Any]:
        """Return a function that makes the step's tries without a pause, and checks that its result could be stored."""
        self._check_step(name, function)
        bound = partial(function, *args, **kwargs)
        is_async = inspect.iscoroutinefunction(function)
        self._begin(name, "step")
        self._used.discard(name)  # a step that raises may be tried again
        attempt = partial(TimeLimit(name, spec.timeout / SECOND, is_async), bound) if spec.timeout else bound

        def finish(result: object) -> object:
            self._used.add(name)
            encode_result(name, signature_of(function), result)
            return result

        def call() -> Any:
            for tries in itertools.count(1):
                with self._trying(name, spec, tries):
                    return finish(attempt())
            raise AssertionError

        async def call_async() -> Any:
            for tries in itertools.count(1):
                with self._trying(name, spec, tries):
                    return finish(await attempt())
            raise AssertionError

        return call_async if is_async else call

    @contextmanager
    def _trying(self, name: str, spec: JobSpec, tries: int) -> Iterator[None]:
        """Surround a try. If another is to follow, suppress its exception, and free the names of its inner steps."""
        first_inner = len(self._order)
        try:  # with a timeout, the try may be on another thread, whose stack does not lead to this run
            with setting(enclosing_step, name), setting(current, self) if spec.timeout else nullcontext():
                yield
        except Exception as error:
            if not is_retried(spec, tries, error):
                raise
            self._used.difference_update(self._order[first_inner:])

    def _hand_out(self, name: str, begin: Callable[[], Coroutine[Any, Any, Any]], use: Use) -> Any:
        return begin()

    def undo(self, name: str, function: Callable[..., object], /, *args: Any, **kwargs: Any) -> None:
        """Check that the compensation could be stored. It is never called."""
        compensations.encode(name, compensations.checked_call(name, function, args, kwargs))

    def restart(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        _needs_cluster("run.restart")

    def _refuse_await(self, call: str, awaitable: str) -> NoReturn:
        raise WrongType(f"{call} cannot be awaited; write `await {awaitable}`")

    def _receive(self, name: str, timeout: int | None, keep: bool) -> None:
        """Return None at once, as after the timeout. Without a timeout, raise NotSupported."""
        if options.checked_name("the name of a signal", name) not in self._received:
            self._begin(name, "receive")
            self._received.add(name)
        if timeout is None:
            _needs_cluster(f"the signal {name!r}")

    async def _receive_async(self, name: str, timeout: int | None) -> None:
        self._receive(name, timeout, keep=True)

    def _enqueue(
        self, name: str, target: Any, args: Sequence[Any], kwargs: Mapping[str, Any], chosen: Options
    ) -> Child[Any]:
        """Call a child at once. Of its options, only `queue`, `id` and `metadata` have an effect."""
        if chosen.transaction is not None:
            _needs_cluster("a child in a transaction")
        function, spec = _inline_function(target)
        signature = signature_of(function) if callable(target) else UNTYPED
        metadata = children.inherit_metadata(chosen, self._metadata).metadata
        child = DirectRun(spec._replace(queue=chosen.queue or spec.queue), metadata)
        child.id = chosen.id or child.id
        arguments = signature.encode_arguments(args, kwargs)
        self._begin(name, "enqueue")
        try:
            result = child._call(function, *children.result_signature(target).decode_arguments(arguments))
        except Exception as error:
            raised = describe(error, skipped_frames=0)
            record = JobRecord(FORMAT, child.function, 0, 0, arguments, 0, state="failed", attempt=1)
            info = job_info(
                child.queue,
                child.id,
                record,
                error=raised.error,
                error_type=raised.error_type,
                traceback=raised.traceback,
            )

            def fail(_: object) -> NoReturn:
                raise failure(info)

            return self._ended_child(child, fail)
        return self._ended_child(child, lambda _: result)

    def _ended_child(self, child: DirectRun, result: Callable[[object], Any]) -> Child[Any]:
        async def result_async(timeout: object) -> Any:
            return result(timeout)

        return Child(self, child.queue, child.id, result, result_async)

    def _call(self, function: Callable[..., Any], args: list[Any], kwargs: dict[str, Any]) -> Any:
        """Call a child's function with this run as `current_job()`. A coroutine is run to its end on a thread."""
        token = current.set(self)
        try:
            result = function(*args, **kwargs)
            if not inspect.iscoroutine(result):
                return result
            import asyncio
            from concurrent.futures import ThreadPoolExecutor
            from contextvars import copy_context

            with ThreadPoolExecutor(1) as thread:  # the caller's own event loop may be running
                return thread.submit(copy_context().run, asyncio.run, result).result()
        finally:
            current.reset(token)

    def _begin(self, name: str, kind: str, is_shared: bool = False) -> None:
        """Reserve the name of a step. Unlike `Run._begin`, this never finds a stored value."""
        check_in_time()
        if options.checked_name("the name of a step", name) in self._used:
            raise repeated(name)
        self._used.add(name)
        self._order.append(name)

    def _sleep(self, name: str, duration: int, use: Use) -> Coroutine[Any, Any, None]:
        return EndedSleep()

    async def _sleep_async(self, name: str, duration: int, *, is_folded: bool = False) -> None:
        pass

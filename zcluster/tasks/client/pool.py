"""`TaskPool`: submit and map, for threads. `zcluster.tasks.client.aio` is the same for event loops."""

from __future__ import annotations

import os
import threading
import weakref
from collections.abc import Callable, Iterable, Iterator
from operator import length_hint
from types import TracebackType
from typing import Any, Final, ParamSpec, TypeVar, cast

import msgspec

from zcluster.config import ClusterSpec
from zcluster.errors import Closed, InvalidInput
from zcluster.tasks import protocol as p
from zcluster.tasks.client import progress as shown
from zcluster.tasks.client.connection import NOT_READY, ROUTER_S, Link
from zcluster.tasks.client.futures import TaskFuture, cancel_calls, wait_for_memory
from zcluster.tasks.client.map import Chunk, Map, check_arguments
from zcluster.tasks.client.retirement import retire
from zcluster.tasks.protocol import DEFAULT, KEYWORDS, NAME_MAX, NO_RERUN
from zcluster.tasks.shipping.payload import NO_ARGUMENTS, dump_atoms
from zcluster.tasks.shipping.program import Program
from zcluster.transport import liveness

P = ParamSpec("P")
T = TypeVar("T")


class TaskPool:
    """The workers of a running cluster. Safe for many threads; a forked child opens its own connection.

    Args:
        program: whose functions they are; default: this process.
    Attributes:
        chosen: options of its tasks.
    """

    def __init__(self, spec: ClusterSpec, program: Program | None = None) -> None:
        self.spec = spec
        self._program = program if program is not None else Program.current()
        self.chosen = DEFAULT
        self._origin: TaskPool | None = None  # whose connection this one uses
        self._link: Link | None = None
        self._on_output = shown.show_output
        self._closed = False

    def options(self, **changes: Any) -> TaskPool:
        """A pool with other options, see `change_options`, that uses the connection of this one and ends with it."""
        found = TaskPool(self.spec, self._program)
        found.chosen = change_options(self.chosen, **changes)
        found._origin = self if self._origin is None else self._origin
        return found

    def _open(self) -> Link:
        if self._closed:
            raise Closed("this pool is closed")
        if self._origin is not None:
            self._link = self._origin._open()
            return self._link
        link = self._link
        if link is None or link.forks != liveness.forks:
            link = self._link = Link(self.spec)
            link.on_output = self._on_output
            weakref.finalize(self, _close_aside, link).atexit = False
        return link

    def get_ready(self) -> None:
        """Let the workers import what this program uses, before its first task."""
        self._open().announce(self._program.definition())

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> TaskFuture[T]:
        """Run `function(*args, **kwargs)` on a worker, at least once. Blocks while the router's queue is full.

        The keyword `rerun=False` is ours: should the worker die, the task is not run again but fails with WorkerDied.

        Raises: Unpicklable, Closed; Conflict when the cluster runs another version of Python.
        """
        return self.submit_call(function, args, kwargs, 0 if kwargs.pop("rerun", True) else NO_RERUN)

    def submit_call(
        self, function: Callable[..., T], args: tuple[Any, ...], kwargs: dict[str, Any], flags: int = 0
    ) -> TaskFuture[T]:
        """The same with all keywords for the function; `flags`: see `protocol`."""
        link = self._link
        if link is None or link.forks != liveness.forks or self._closed or link.closed:
            link = self._open()
        if kwargs:
            flags |= KEYWORDS
        if link.files.lent:
            wait_for_memory(link)
        ready, segments = self._program.prepare(function, self.chosen), None
        kept: object = function
        data = None if kwargs else dump_atoms(args) if args else NO_ARGUMENTS
        if data is None:
            ready, data, segments = self._program.add_arguments(ready, args, kwargs, link.files)
            kept = (function, args, kwargs) if segments is None else None  # large data are not kept twice
        future: TaskFuture[T] = TaskFuture(link, ready, data, segments, flags)
        future.pool, future.arguments = self, kept
        if link.room <= 0:
            link.wait_for_room()
        link.put(future)
        return future

    def fail(self, error: Exception) -> TaskFuture[Any]:
        """The future of a call that cannot be submitted because of `error`."""
        future: TaskFuture[Any] = TaskFuture(self._open(), NOT_READY, b"", None, 0)
        future.settle_error(error)
        return future

    def map(
        self,
        function: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
        every: bool = False,
        progress: bool = False,
    ) -> Iterator[T]:
        """Like the built-in `map`, over all workers; results in order, each as soon as it and those before it are in.

        Args:
            timeout: seconds from now for everything; then TimeoutError is raised.
            chunksize: items in one task; None: chosen from the time they take.
            buffersize: items that are read, at most, before their results are taken; None: a few for each worker.
            every: read all items now and make every call, even if nobody takes the results.
            progress: show a progress bar while results are taken.
        """
        check_arguments(iterables, chunksize, buffersize)
        found = Map(
            self._open(),
            self._program,
            function,
            iterables,
            timeout,
            chunksize,
            every=every,
            buffersize=buffersize,
            options=self.chosen,
        )
        found.pool = self
        if not progress:
            return found.results()
        return found.results_with_progress(min(map(length_hint, iterables)) or None)

    def scatter(self, value: T) -> T:
        """Send `value` to the workers once. What is returned stands for it in the arguments of any task."""
        return cast(T, self._program.scatter(value))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """No more submits. Pending tasks are cancelled, waited for, or (neither) go on until `close`."""
        self._closed = True
        link = self._link
        if link is None or link.forks != liveness.forks or link.closed or self._origin is not None:
            return
        if cancel_futures:
            self.cancel()
        if wait:
            self.finish()
            retire(link, unlimited=True)
            link.close()

    def finish(self) -> None:
        """Wait until everything that was submitted has ended, and its callbacks."""
        link = self._link
        if link is None or link.forks != liveness.forks or link.closed:
            return
        link.flush()
        while not link.channel.wait(lambda: not link.calls and link.callbacks.done(), ROUTER_S):
            if link.router_lost():
                break  # nobody will ever say how they ended

    def cancel(self, running: bool = False) -> None:
        """Cancel everything that nobody has started, or with `running` everything."""
        link = self._link
        if link is None or link.forks != liveness.forks or link.closed:
            return
        with link.channel.lock:
            pending = list(link.calls.values())
            for owner in {call.owner for call in pending if isinstance(call, Chunk)}:
                owner.cancel()
        cancel_calls(link, pending, running)

    def close(self) -> None:
        """End the connection. Futures that are not done fail with Closed; if there are none, the runners' clean-up is
        waited for, briefly. Idempotent."""
        self._closed = True
        if self._link is not None and self._origin is None:
            try:
                retire(self._link, unlimited=False)
            finally:
                self._link.close()

    def __enter__(self) -> TaskPool:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.shutdown(wait=error is None)
        self.close()

    def __repr__(self) -> str:
        return f"<TaskPool of {self.spec.name!r}, process {os.getpid()}>"


def shared_pool(spec: ClusterSpec) -> TaskPool:
    """For functions that are named on a command line: such commands share the processes that run them, and have
    another use for their standard output than what tasks print."""
    pool = TaskPool(spec, Program.shared())
    pool._on_output = shown.show_output_on_stderr
    return pool


def _close_aside(link: Link) -> None:
    """Of a pool that nobody has any more. The last one to hold it may have been the connection itself."""
    threading.Thread(target=link.close, name="zcluster-close", daemon=True).start()


# -- options ----------------------------------------------------------------------------------------------------------
OUTPUTS: Final = {"lines": p.OUTPUT_LINES, "prefix": p.OUTPUT_PREFIX, "log": p.OUTPUT_LOG}
_SECONDS_MAX: Final = 1e9


def change_options(
    options: p.Options,
    *,
    timeout: float | None = None,
    retries: int | None = None,
    backoff: float | None = None,
    priority: int | None = None,
    name: str | None = None,
    output: str | None = None,
) -> p.Options:
    """These options with others in their place; None: as it was. Times in seconds. Raises: InvalidInput."""
    changes: dict[str, Any] = {}
    for field, value in (("timeout", timeout), ("backoff", backoff)):
        if value is not None:
            if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 <= value <= _SECONDS_MAX:
                raise InvalidInput(f"{field} must be seconds, 0 for none, not {value!r}")
            changes[f"{field}_ns"] = int(value * 1e9)
    for field, value, lowest in (("retries", retries, 0), ("priority", priority, -(2**31))):
        if value is not None:
            if type(value) is not int or not lowest <= value < 2**31:
                raise InvalidInput(f"{field} must be a whole number{' from 0' * (lowest == 0)}, not {value!r}")
            changes[field] = value
    if name is not None:
        if not isinstance(name, str):
            raise InvalidInput(f"the name of tasks must be text, not {name!r}")
        changes["name"] = name[:NAME_MAX]
    if output is not None:
        if output not in OUTPUTS:
            raise InvalidInput(f"output must be one of {', '.join(OUTPUTS)}, not {output!r}")
        changes["output"] = OUTPUTS[output]
    return msgspec.structs.replace(options, **changes)

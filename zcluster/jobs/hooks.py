"""The hooks that run in a job's process: `on_start` and `around`.

A job runner uses every hook that its program has defined when it starts. The hooks travel to the processes with the
job functions, as plain tuples, and are known there by their numbers.
"""

from __future__ import annotations

import atexit
import inspect
import itertools
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Final, TypeVar

from zcluster.errors import WrongType
from zcluster.jobs import event_loop
from zcluster.jobs.journal import Suspend
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.jobs.run import Run

Function = Callable[..., Any]
F = TypeVar("F", bound=Function)
Hooks = tuple[tuple[str, Function], ...]
"""Hooks in the order of their definition, each with a key that is unique among all programs."""

SENTRY_FLUSH_S: Final = 1.0

LOGGER: Final = logging.getLogger("zcluster.jobs")

_start_hooks: Final[dict[object, tuple[str, Function]]] = {}
_around_hooks: Final[dict[object, tuple[str, Function]]] = {}
_numbers: Final = itertools.count()


# -- defining ---------------------------------------------------------------------------------------------------------
def on_start(function: F) -> F:
    """Mark a function to be called once in each process that runs jobs, before the first job and outside any timeout.

    It takes no arguments, and may be an `async def`. If it is a generator, the code after its `yield` runs when the
    process ends in order. If it raises, the jobs wait and a deploy fails.

    Raises:
        WrongType: This is not a function, or it cannot be called without arguments.
    """
    _register(_start_hooks, "on_start", function, ())
    return function


def around(function: F) -> F:
    """Mark a generator that surrounds each attempt of each job, in the job's process. It may be an `async def`.

    It takes the job's `Run` and yields once. The job's exception is raised at the `yield`; the hook may replace it, but
    cannot suppress it. A workflow that waits leaves the hook as a return does, so that a transaction commits the work
    of its stored steps. The hook that was defined first is the outermost.

    Raises:
        WrongType: This is not a generator function, or it cannot be called with one argument.
    """
    if not _is_generator(function):
        raise WrongType(f"around takes a generator function, which yields where the job runs; not {function!r}")
    _register(_around_hooks, "around", function, ("run",))
    return function


def _register(
    table: dict[object, tuple[str, Function]], kind: str, function: Function, arguments: tuple[str, ...]
) -> None:
    """Check that a hook can be called with these arguments, and enter it into `table` under a new key."""
    if not inspect.isfunction(function):
        raise WrongType(f"{kind} decorates a function, not {function!r}; write @{kind} without parentheses")
    try:
        inspect.signature(function).bind(*arguments)
    except TypeError as error:
        raise WrongType(f"{kind} calls {function.__name__}({', '.join(arguments)}): {error}") from None
    # A module that is imported again, or a cell that is run again, replaces its hooks.
    name = function.__qualname__
    identity = function if "<" in name or name == "_" else (function.__module__, name)
    table[identity] = (f"{os.getpid()}.{next(_numbers)}", function)


def _is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def defined() -> tuple[Hooks, Hooks]:
    """Return this program's hooks of `on_start` and of `around`."""
    return tuple(_start_hooks.values()), tuple(_around_hooks.values())


# -- on_start ---------------------------------------------------------------------------------------------------------
_started: Final[dict[str, ExitStack]] = {}
_starting: Final = threading.Lock()
liveness.after_fork(_started.clear)


def start_process(hooks: Hooks) -> None:
    """Call the hooks that have not succeeded in this process yet.

    Raises:
        Exception: The exception of a hook.
    """
    with _starting:
        if not _started:
            atexit.register(_end_process)
            _started[""] = ExitStack()
        for key, hook in hooks:
            if key not in _started:
                _started[key] = _start(hook)


def _start(hook: Function) -> ExitStack:
    """Run a hook of `on_start`, a generator only up to its `yield`. Closing the returned stack runs the rest."""
    ending = ExitStack()
    if inspect.isasyncgenfunction(hook):
        ending.enter_context(_on_the_loop(asynccontextmanager(hook)()))
        return ending
    result = hook()
    if inspect.isgenerator(result):
        ending.enter_context(contextmanager(lambda: result)())
    elif inspect.iscoroutine(result):
        context = copy_context()
        event_loop.run(result, context)
        for variable, value in context.items():
            variable.set(value)
    return ending


def _end_process() -> None:
    """Finish the generators, the last one first. A fork of the program has none of the program's exit handlers."""
    while _started:
        try:
            _started.popitem()[1].close()
        except BaseException:
            LOGGER.exception("an on_start hook has failed at the end of its process")
    if (sentry := sys.modules.get("sentry_sdk")) is not None:
        sentry.flush(SENTRY_FLUSH_S)
    logging.shutdown()


@contextmanager
def _on_the_loop(manager: AbstractAsyncContextManager[Any]) -> Iterator[None]:
    """Enter an asynchronous context manager from blocking code, which sees the context variables that it sets."""
    context = copy_context()
    event_loop.run(manager.__aenter__(), context)
    tokens = [variable.set(value) for variable, value in context.items() if variable.get(context) is not value]
    try:
        yield
    except BaseException as error:
        event_loop.run(manager.__aexit__(type(error), error, error.__traceback__), context)
        raise
    else:
        event_loop.run(manager.__aexit__(None, None, None), context)
    finally:
        for token in tokens:
            token.var.reset(token)


# -- around -----------------------------------------------------------------------------------------------------------
def call_within(hooks: Hooks, run: Run, call: Callable[[], Any]) -> Any:
    """Return `call()`, made inside the hooks of `around`."""
    if not hooks:
        return call()
    (_, hook), inner = hooks[0], hooks[1:]
    manager: AbstractContextManager[Any] = (
        _on_the_loop(asynccontextmanager(hook)(run)) if inspect.isasyncgenfunction(hook) else contextmanager(hook)(run)
    )
    with manager:
        try:
            return call_within(inner, run, call)
        except BaseException as error:
            suppressed = error
            if not isinstance(error, Suspend):
                raise
    raise suppressed


async def await_within(hooks: Hooks, run: Run, call: Callable[[], Any]) -> Any:
    """Like `call_within`, for a call that returns a coroutine. The hooks run in the same task."""
    if not hooks:
        return await call()
    (_, hook), inner = hooks[0], hooks[1:]
    async with AsyncExitStack() as entered:
        if inspect.isasyncgenfunction(hook):
            await entered.enter_async_context(asynccontextmanager(hook)(run))
        else:
            entered.enter_context(contextmanager(hook)(run))
        try:
            return await await_within(inner, run, call)
        except BaseException as error:
            suppressed = error
            if not isinstance(error, Suspend):
                raise
    raise suppressed

"""Telling a method's own exceptions, which every copy has, from those that only this program has.

    interruption   comes from outside the method: a signal handler, a debugger, or another thread
    shortage       this program lacks memory, stack or a module, or treats warnings as errors

Either one leaves a copy that no other program has. A method can also catch what a signal handler raises, so `watched`
has the shield note that. The other kinds are recognized only if they leave the method.
"""

import dis
import inspect
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from traceback import walk_stack
from types import FrameType, TracebackType
from typing import Any, Final

from zcluster.client.shield import noting_handlers, shielded, witness

SHALLOW_FRAMES: Final = 100
"""An ordinary program uses no more of the stack than this when it calls a method."""
_RAISE: Final = dis.opmap["RAISE_VARARGS"]
_EVENTS: Final = ("call", "line", "return", "exception", "opcode", "c_call", "c_return", "c_exception")


class _Thread(threading.local):
    """The state of this thread's calls to replicated objects.

    Attributes:
        method: The name of the replicated method that it is in, unless that only reads.
        handlers_running: The signal handlers that were running when the current `watched` call began.
        around: The exception that the program was handling when it made that call.
    """

    method: str | None = None
    handlers_running = 0
    around: BaseException | None = None


thread: Final = _Thread()


# -- signal handlers --------------------------------------------------------------------------------------------------
@shielded
def watched[T](work: Callable[..., T], *arguments: Any) -> T:
    """Return `work(*arguments)`. If a signal handler raises meanwhile, raise that, even if `work` has caught it."""
    outer = thread.method, thread.handlers_running, thread.around  # set if a signal handler makes this call
    try:
        if witness.handlers_running > thread.handlers_running:
            thread.method = None  # the handler makes this call, and not the method that it has interrupted
        thread.handlers_running = witness.handlers_running
        thread.around = sys.exception()
        with noting_handlers():
            try:
                result = work(*arguments)
            except BaseException as error:
                if error is not witness.raised:
                    check()
                raise
            check()
            return result
    finally:
        thread.method, thread.handlers_running, thread.around = outer


def check() -> None:
    """Raise what a signal handler has raised during this `watched` call."""
    if witness.raised is not None:
        raise witness.raised


# -- exceptions -------------------------------------------------------------------------------------------------------
def interruption(error: BaseException) -> BaseException | None:
    """The exception from outside that `error` is, or that the method was handling when it raised `error`."""
    return next(filter(_is_from_outside, _chain(error)), None) if witness.raised is None else witness.raised


def shortage(error: BaseException) -> BaseException | None:
    """Like `interruption`, for an exception that depends on this program's resources or settings."""
    found = next(filter(_is_shortage, _chain(error)), None)
    return found if found is not None and interruption(error) is None else None


def _chain(error: BaseException) -> Iterator[BaseException]:
    """`error` and its contexts, without the one that the program is handling around its call."""
    seen = set()
    link: BaseException | None = error
    while link is not None and (link is error or link is not thread.around) and id(link) not in seen:
        seen.add(id(link))
        yield link
        link = link.__context__


def _is_shortage(error: BaseException) -> bool:
    if isinstance(error, Warning):
        return not _is_from_raise_statement(_entries(error))
    # No handler has raised this KeyboardInterrupt, but it is still never taken for a method's result.
    return isinstance(error, MemoryError | RecursionError | ImportError | KeyboardInterrupt)


def _is_from_outside(error: BaseException) -> bool:
    """Return whether an exception seems to come from a signal handler, a trace function or another thread."""
    entries = _entries(error)
    if any(_is_hook(inner.tb_frame, outer.tb_frame) for outer, inner in pairwise(entries)):
        return True
    if not entries or _is_from_raise_statement(entries) or isinstance(error, StopIteration | MemoryError):
        return False
    if isinstance(error, SystemExit) and _uses_exit(entries[-1].tb_frame):
        return False
    with suppress(Exception):
        # Another thread can only send a class (PyThreadState_SetAsyncExc), which is then called without arguments.
        return type(error)().args == error.args
    return False


def _is_hook(frame: FrameType, caller: FrameType) -> bool:
    """Whether a frame was called as a signal handler `(number, frame)` or a trace function `(frame, event, arg)`."""
    names, rest, _, variables = inspect.getargvalues(frame)
    arguments = list(map(variables.get, names))
    if rest is not None and type(variables.get(rest)) is tuple:
        arguments += variables[rest]
    return any(
        (type(first) is int and second is caller) or (first is caller and type(second) is str and second in _EVENTS)
        for first, second in pairwise(arguments)
    )


def _entries(error: BaseException) -> list[TracebackType]:
    entries, entry = [], error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    return entries


def _is_from_raise_statement(entries: list[TracebackType]) -> bool:
    return bool(entries) and entries[-1].tb_frame.f_code.co_code[entries[-1].tb_lasti] == _RAISE


def _uses_exit(frame: FrameType) -> bool:
    """Return whether a frame's code refers to `exit` or `sys.exit`, and so may have raised SystemExit itself."""
    names = frame.f_code.co_names
    values = [*map(frame.f_globals.get, names), *frame.f_locals.values()]
    return "exit" in names or any(value is sys.exit for value in values)


# -- the stack --------------------------------------------------------------------------------------------------------
def excess_frames() -> int:
    """How much deeper this thread's stack is than that of an ordinary program."""
    return max(0, sum(1 for _ in walk_stack(sys._getframe())) - SHALLOW_FRAMES)


@contextmanager
def ordinary_stack() -> Iterator[None]:
    """Leave the block as much stack as an ordinary program would."""
    limit = sys.getrecursionlimit()
    try:
        sys.setrecursionlimit(limit + excess_frames())
        yield
    finally:
        sys.setrecursionlimit(limit)

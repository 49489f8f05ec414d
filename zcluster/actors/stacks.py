"""Find out what this process waits for, so that a cycle of calls can be detected.

The cycle monitor (`monitor`) makes a `Survey` five times a second on its own thread. It publishes the waits, and
searches those of all processes for a cycle (`cycles`).

Waits for calls, room and items note themselves (`waits`). Those inside `concurrent.futures`, `threading` and `asyncio`
have no hooks, so they are read from the stacks of threads and coroutines, as a debugger does; so are the waits for
tasks, which thus cost a program without actors nothing. `_WAITS` lists these functions, and a variable that one of them
has lost is reported. Any other way to wait is not seen, and neither is a wait with a short time limit.
"""

import gc
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import FIRST_COMPLETED, Future
from functools import cache
from itertools import chain, islice
from types import AsyncGeneratorType, CoroutineType, FrameType
from typing import Any, Final, NamedTuple

from zcluster.actors import waits
from zcluster.actors.cycles import Node, Wait, actor_key, call_key, local_key, task_key
from zcluster.actors.future import CallFuture
from zcluster.actors.items import Inbox
from zcluster.actors.link import Link
from zcluster.base.types import NEVER
from zcluster.tasks.client.futures import ClusterFuture

SHORT_S: Final = 5.0
"""A wait with a time limit of at most this many seconds is never part of a cycle."""


class _Task(NamedTuple):
    """A task or a chunk of a map, with the connection to the router that carries it."""

    link: Any
    call: Any


class _Waiting(NamedTuple):
    """The wait of one function: for all of `targets`, or with `is_any` for the first of them."""

    targets: Iterable[Any]
    timeout_s: float | None = None
    is_any: bool = False


Variables = Mapping[str, Any]
_FUTURES: Final = "concurrent.futures._base"
_TASKS: Final = "zcluster.tasks.client"


def _wait_for_several(variables: Variables) -> _Waiting:
    return _Waiting(variables["fs"], variables["timeout"], variables["return_when"] == FIRST_COMPLETED)


_WAITS: Final[Mapping[str, Callable[[Variables], _Waiting]]] = {
    f"{_TASKS}.futures:wait_for": lambda v: _Waiting([_Task(v["link"], v["call"])], v["timeout_s"]),
    f"{_TASKS}.completion:_Waiter.sleep": lambda v: _Waiting(
        list(v["self"].futures), v["self"].timeout, is_any=v["needed"] == 1
    ),
    f"{_TASKS}.cluster_aio:AsyncClusterTaskBackend.run": lambda v: _Waiting([_Task(v["link"], v["call"])]),
    f"{_TASKS}.cluster_aio:ChunkSignal.wait": lambda v: _Waiting(
        [_Task(v["running"]._link, v["chunk"])], v["running"].left_s()
    ),
    f"{_FUTURES}:Future.result": lambda v: _Waiting([v["self"]], v["timeout"]),
    f"{_FUTURES}:Future.exception": lambda v: _Waiting([v["self"]], v["timeout"]),
    f"{_FUTURES}:wait": _wait_for_several,
    f"{_FUTURES}:as_completed": lambda v: _Waiting(v["pending"], v["timeout"], is_any=True),
    "threading:Thread.join": lambda v: _Waiting([v["self"]], v["timeout"]),
    "asyncio.base_events:BaseEventLoop.run_until_complete": lambda v: _Waiting([v["future"]]),
    "asyncio.tasks:wait": _wait_for_several,
    "asyncio.tasks:wait_for": lambda v: _Waiting([v["fut"]], v["timeout"]),
    "asyncio.taskgroups:TaskGroup.__aexit__": lambda v: _Waiting(v["self"]._tasks),
}
"""By `module:function`: what a frame of that function waits for, given its variables."""

_RUNS: Final[Mapping[str, Callable[[Variables], Any]]] = {
    f"{_TASKS}.futures:_run_here": lambda v: _Task(v["link"], v["call"]),
    "concurrent.futures.thread:_WorkItem.run": lambda v: v["self"].future,
}
"""The same for functions that do the work of a task or a future in their thread."""


def _name(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"


@cache
def _report_unreadable(function: str, reason: str) -> None:
    """Say once that this version of Python has changed a listed function."""
    sys.stderr.write(f"zcluster: a call cycle that waits in {function} is not noticed on this Python: {reason}\n")


def _is_short(waiting: _Waiting) -> bool:
    return waiting.timeout_s is not None and waiting.timeout_s <= SHORT_S


class Survey:
    """The waits of this process at one moment. Needs the lock of the actors' channel.

    Attributes:
        remedies: for each node of this process that can give way, the function that makes it do so. It takes the
            description of the cycle.
    """

    def __init__(self) -> None:
        self.waits: set[Wait] = set()
        self.nodes: dict[str, Node] = {}
        self.remedies: dict[str, Callable[[str], None]] = {}
        self._pid = os.getpid()
        self._seen: set[str] = set()
        self._unexplored: list[tuple[str, Any]] = []

    def add_threads(self, main_key: str) -> None:
        """Add the waits of all threads. `main_key`: the actor or task that the main thread works for."""
        frames = sys._current_frames()
        del frames[threading.get_ident()]  # it would keep this function's variables alive
        for thread in threading.enumerate():
            stack, frame = [], frames.get(thread.ident or 0)
            while frame is not None:
                stack.append(frame)
                frame = frame.f_back
            key = main_key if thread is threading.main_thread() else self._key(thread)
            self._add_noted(self._add_stack(key, reversed(stack)), thread.ident)

    def _add_noted(self, key: str, waiter: object) -> None:
        """Add the wait that a thread or an asyncio future has entered in `waits.noted`, if there is one."""
        if (noted := waits.noted.get(waiter)) is not None:
            target, timeout_s = noted
            self._add_waiting(key, _Waiting([target], timeout_s))

    def _add_stack(self, waiter: str, frames: Iterable[FrameType]) -> str:
        """Add the waits in a stack, and return the node that its innermost frame works for."""
        for frame in frames:
            name = _name(frame)
            try:
                if name in _RUNS:
                    inner = self._key(_RUNS[name](dict(frame.f_locals)))
                    self.waits.add(Wait(waiter, (inner,)))
                    waiter = inner
                elif name in _WAITS:
                    self._add_waiting(waiter, _WAITS[name](dict(frame.f_locals)))
            except KeyError as error:  # harmless if the function has only not set the variable yet
                code = frame.f_code
                if error.args[0] not in (*code.co_varnames, *code.co_cellvars):
                    _report_unreadable(name, f"it has no variable {error}")
            except AttributeError, RuntimeError, TypeError:
                continue  # the function is not waiting at the moment, so its variables are changing
        return waiter

    def _add_waiting(self, waiter: str, waiting: _Waiting) -> None:
        if _is_short(waiting):
            return
        targets = list(waiting.targets)
        if waiting.is_any:
            self.add_wait(waiter, targets)
        else:
            for target in targets:
                self.add_wait(waiter, [target])

    def add_wait(self, waiter: str, targets: list[Any]) -> None:
        """Note a wait for the first of some futures, calls or threads. `explore` adds what those wait for."""
        if targets and not any(hasattr(target, "done") and target.done() for target in targets):
            self.waits.add(Wait(waiter, tuple(sorted(map(self._key, targets)))))

    def _key(self, target: Any) -> str:
        """Return the node's key for something that is waited for, and queue a new one for `explore`."""
        if isinstance(target, Inbox) and target.task is not None:
            target = target.task
        if isinstance(target, ClusterFuture):
            target = _Task(target._link, target)
        if isinstance(target, CallFuture | Inbox):
            key = call_key(self._pid, target.number)
        elif isinstance(target, _Task) and target.call.number:
            key = task_key(target.link.id, target.call.number)
        else:
            key = local_key(self._pid, target.call if isinstance(target, _Task) else target)
        if key not in self._seen:
            self._seen.add(key)
            self._unexplored.append((key, target))
        return key

    def explore(self) -> None:
        """Add the waits of everything in this process that is waited for."""
        while self._unexplored:
            key, target = self._unexplored.pop()
            if isinstance(target, CallFuture):
                self._explore_call(key, target)
            elif isinstance(target, Link):
                self.nodes[key] = Node("room for another call", NEVER)
                self.remedies[key] = target.raise_limits
                self.add_wait(key, list(islice(chain(target.sent.values(), target.unsent.values()), 1)))
            elif isinstance(target, _Task):
                parts = [_Task(target.link, part) for part in getattr(target.call, "parts", ())]
                self._add_waiting(key, _Waiting([*target.link.waiting.inputs_of(target.call), *parts]))
            elif hasattr(target, "_asyncio_future_blocking"):
                self._explore_asyncio(key, target)

    def _explore_call(self, key: str, call: CallFuture[Any]) -> None:
        """Add the waits of a call that has not been sent. The actor reports those of the others."""
        unsent = call.link.unsent
        if call.number in unsent:
            self.waits.add(Wait(key, (actor_key(call.link.actor_id),)))
            first = next(iter(unsent.values()))
            self._add_waiting(key, _Waiting([*call.arguments.inputs, *([] if first is call else [first])]))

    def _explore_asyncio(self, key: str, future: Any) -> None:
        """Add what an asyncio task or future waits for, unless that wait has a short time limit."""
        if hasattr(future, "get_coro"):
            if future._fut_waiter is None:  # it is running, or about to
                return
            frames = list(_coroutine_frames(future.get_coro()))
            limits = [frame.f_locals.get("timeout") for frame in frames if _name(frame) == "asyncio.tasks:wait_for"]
            if not any(_is_short(_Waiting((), limit)) for limit in limits):
                self._add_stack(key, frames)
                self._add_waiting(key, _Waiting(filter(None, [future._fut_waiter])))
        else:
            self._add_noted(key, future)
            self._add_waiting(key, _Waiting([*getattr(future, "_children", ()), *_wrapped(future)]))


def _coroutine_frames(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine and of those that it awaits, the outermost first."""
    while True:
        if type(coroutine) is CoroutineType:
            frame, coroutine = coroutine.cr_frame, coroutine.cr_await
        elif type(coroutine).__name__ == "async_generator_asend":  # a step of `async for`
            generator = next(one for one in gc.get_referents(coroutine) if type(one) is AsyncGeneratorType)
            frame, coroutine = generator.ag_frame, generator.ag_await
        else:
            return
        if frame is not None:
            yield frame


def _wrapped(future: Any) -> Iterator[Future[Any]]:
    """Yield the future that `asyncio.wrap_future` has made this one for. Only a callback refers to it."""
    for callback, _ in list(future._callbacks or ()):
        if getattr(callback, "__qualname__", "").startswith("_chain_future."):
            contents = (cell.cell_contents for cell in callback.__closure__)
            yield from (content for content in contents if isinstance(content, Future))

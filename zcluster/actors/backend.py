"""The interface between the actor facades and the systems that host actors.

    Actors (blocking) ------.                     .-- ClusterActors   a zcluster cluster
                             >-- ActorBackend ---<
    AsyncActors (asyncio) --'         |           '-- RayActors       (zcluster.adapters)
    ActorHandle ----------------- ActorRef

The facades own what is the same everywhere: argument checks, the names of methods, and messages. A backend creates,
finds and ends actors, and its references carry calls.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, Self, TypeVar

from zcluster.actors.items import AsyncFor, Items
from zcluster.errors import WrongType
from zcluster.tasks.client.backend import TaskFuture

if TYPE_CHECKING:
    import asyncio

    from zcluster.tasks.protocol import Options

T = TypeVar("T")


class ActorFuture(TaskFuture[T]):
    """The future of a call of an actor's method: a `concurrent.futures.Future` that coroutines can also await.

    `result` raises the method's own exception, or ActorDied, CallCycle or CancelledError.

    If the method returns a generator, the result is an iterator of its `Items`. The future passes `for`, `async for`,
    `next` and `close` on to that iterator, so a call can be used like the generator itself.
    """

    _is_closed = False

    def __await__(self) -> Generator[Any, None, T]:
        from asyncio import wrap_future  # blocking programs never load asyncio

        return wrap_future(self).__await__()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if self._is_closed:
            raise StopIteration
        return next(self._items())

    def __aiter__(self) -> AsyncFor[Any]:
        """Return an iterator that closes the generator if the iterator is closed or a wait for an item is cancelled."""
        return AsyncFor(self.__anext__, partial(self._stop_items, Items.abandon))

    async def __anext__(self) -> Any:
        if self._is_closed:
            raise StopAsyncIteration
        if not self.done():
            await self
        return await anext(self._items())

    def _items(self) -> Items[Any]:
        """Wait for the call, and return the iterator of its generator. Raise WrongType for any other result."""
        try:
            result = self.result()
        except (StopIteration, StopAsyncIteration) as error:  # it would pass for the end of the items
            raise RuntimeError(f"the call raised {type(error).__name__}") from error
        if not isinstance(result, Items):
            raise WrongType(
                f"the method has returned an object of type {type(result).__name__}, not a generator; "
                "call result(), or await it"
            )
        return result

    def close(self) -> None:
        """Close the generator that the call returns, or cancel the call if it has not started."""
        self._is_closed = True
        self._stop_items(Items.close)

    def _stop_items(self, stop: Callable[[Items[Any]], None]) -> None:
        """Cancel the call if it has not started. If it returns a generator, apply `stop` to that iterator."""

        def on_done(future: Any) -> None:
            if isinstance(future._result, Items):  # `result` would count as a look at the call's exception
                stop(future._result)

        self.cancel()
        self.add_done_callback(on_done)

    async def aclose(self) -> None:
        """Like `close`, for `contextlib.aclosing`."""
        self.close()

    # `asyncio.wait` takes its arguments for asyncio futures, and would not wake up without these two methods.
    def add_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        if getattr(fn, "__module__", None) == "asyncio.tasks":
            fn = partial(_call_in_loop, sys.modules["asyncio"].get_running_loop(), fn)
        super().add_done_callback(fn)

    def remove_done_callback(self, fn: Callable[[Future[T]], object]) -> None:
        with self._condition:
            self._done_callbacks = [
                added for added in self._done_callbacks if fn not in (added, *getattr(added, "args", ()))
            ]


def _call_in_loop[T](
    loop: asyncio.AbstractEventLoop, callback: Callable[[Future[T]], object], future: Future[T]
) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(callback, future)


class ActorInfo(NamedTuple):
    """An entry of `client.actors.list()`.

    Attributes:
        name: empty for an actor without a name.
        class_name: as `module:Class`.
        state: "starting", "running", "restarting" or "ending".
        pid: of the actor's process; 0 if it has none at present, or if the backend does not say.
        restarted: how often the actor has been constructed again.
    """

    id: str
    name: str
    class_name: str
    state: str
    pid: int = 0
    restarted: int = 0


class ActorRef(Protocol):
    """A backend's reference to one actor. Picklable, and safe for many threads."""

    @property
    def id(self) -> str:
        """The same text in every reference to this actor, also after a restart."""

    @property
    def name(self) -> str:
        """Empty for an actor without a name."""

    @property
    def class_name(self) -> str:
        """As `module:Class`."""

    @property
    def methods(self) -> Sequence[str]:
        """The names that `ActorBackend.create` was given."""

    def call(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ActorFuture[Any]:
        """Call a method after this process's earlier calls.

        Raises:
            Unpicklable: An argument cannot be pickled.
        """


class DormantActor(NamedTuple):
    """A named actor that could not be constructed again. `explanation` has the cause and the remedies."""

    actor: ActorRef
    explanation: str


class ActorBackend(Protocol):
    """The actors of one cluster. Safe for many threads; every method may block."""

    def create(
        self, cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], options: Options, methods: Sequence[str]
    ) -> ActorRef:
        """Start an actor, or return the one that has `options.name`. Need not wait for the constructor.

        Raises:
            InvalidInput: The name is too long or not valid Unicode, or the class of a named actor cannot be imported.
            Conflict: An actor of another class has the name, or the cluster has no workers.
            Unpicklable: The class or an argument cannot be pickled.
        """

    def find(self, name: str, options: Options) -> ActorRef | None:
        """Return the living actor of this name, if there is one. `options.retries` applies to its calls."""

    def find_dormant(self, name: str) -> DormantActor | None:
        """Return the dead actor of this name whose arguments are kept, if there is one."""

    def warn_if_outdated(self, actor: ActorRef) -> None:
        """Warn if the class of a named actor has changed since its construction, and the backend can tell."""

    def describe(self) -> list[ActorInfo]:
        """Describe the living actors."""

    def end(self, actor: ActorRef) -> bool:
        """End an actor and wait until it has ended. Return False if it had ended before."""

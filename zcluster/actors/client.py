"""The facades `client.actors` and `client.aio.actors`."""

import builtins
from collections.abc import Callable
from typing import Any, Final, TypeVar

from zcluster.actors.backend import ActorBackend, ActorInfo, ActorRef
from zcluster.actors.handle import BATCHED, ActorHandle, method_names
from zcluster.errors import InvalidInput, NotSupported, UnknownActor, WrongType
from zcluster.tasks.options import OPTIONS
from zcluster.tasks.protocol import Options

T = TypeVar("T")

_NAMES_SHOWN_MAX: Final = 10


class Actors:
    """Creates, finds and ends actors, with the options of the client that it belongs to."""

    def __init__(self, backend: ActorBackend, options: Options) -> None:
        self._backend = backend
        self._options = options

    def create(self, cls: Callable[..., T], /, *args: Any, **kwargs: Any) -> ActorHandle[T]:
        """Check the class and the options, start an actor, and return its handle; see `Client.actor`."""
        if not isinstance(cls, type):
            raise WrongType(f"an actor is made from a class, as in client.actor(Model, ...), not from {cls!r:.100}")
        _check_options(self._options)
        if self._options.retries and not self._options.get("restarts"):
            raise InvalidInput("retries sends an actor's unanswered calls again after a restart; also set restarts")
        methods = method_names(cls)
        for method in methods:
            if hasattr(getattr(cls, method, None), BATCHED):
                raise NotSupported(
                    f"{cls.__name__}.{method} is batched, and only a service forms batches; deploy the class with "
                    "@zcluster.service, and call it through client.service"
                )
        return self._handle(self._backend.create(cls, args, kwargs, self._options, methods))

    def get(self, name: str) -> ActorHandle[Any]:
        """Return a handle of the actor that has this name, and warn if its class has changed.

        The class counts as changed if its `class` statement, or that of a base, has changed since the construction.

        Raises:
            UnknownActor: No living actor has this name.
        """
        _check_options(self._options)
        actor = self._find(name)
        if actor is None:
            dormant = self._backend.find_dormant(name)
            if dormant is not None:
                raise UnknownActor(dormant.explanation)
            names = sorted(repr(info.name) for info in self.list() if info.name)
            shown = ", ".join(names[:_NAMES_SHOWN_MAX]) + (", ..." if len(names) > _NAMES_SHOWN_MAX else "")
            raise UnknownActor(
                f"no actor is named {name!r}{f' (there are: {shown})' if names else ''}; "
                f"create it with client.options(name={name!r}).actor(...)"
            )
        return self._handle(actor)

    def _handle(self, actor: ActorRef) -> ActorHandle[Any]:
        if actor.name:
            self._backend.warn_if_outdated(actor)
        return ActorHandle(actor)

    def list(self) -> builtins.list[ActorInfo]:
        """Describe the living actors of all programs."""
        return self._backend.describe()

    def end(self, actor: ActorHandle[Any] | str) -> bool:
        """End an actor, given by handle or by name, and wait until it has ended. Its unanswered calls raise ActorDied.

        Returns:
            False if there is no such actor, or if it had ended before.
        """
        reference = actor.__actor__ if isinstance(actor, ActorHandle) else self._find(actor)
        if reference is None and isinstance(actor, str):
            dormant = self._backend.find_dormant(actor)
            return dormant is not None and self._backend.end(dormant.actor)
        return reference is not None and self._backend.end(reference)

    def _find(self, name: str) -> ActorRef | None:
        if not isinstance(name, str):
            raise WrongType(f"the name of an actor must be a string, not {name!r:.100}")
        return self._backend.find(name, self._options) if name else None


class AsyncActors:
    """Like `Actors`, for coroutines. The handles are the same: their futures can be awaited."""

    def __init__(self, backend: ActorBackend, options: Options) -> None:
        self._actors = Actors(backend, options)

    async def create(self, cls: Callable[..., T], /, *args: Any, **kwargs: Any) -> ActorHandle[T]:
        """Like `Actors.create`."""
        return await _in_thread(lambda: self._actors.create(cls, *args, **kwargs))

    async def get(self, name: str) -> ActorHandle[Any]:
        """Like `Actors.get`."""
        return await _in_thread(lambda: self._actors.get(name))

    async def list(self) -> builtins.list[ActorInfo]:
        """Like `Actors.list`."""
        return await _in_thread(self._actors.list)

    async def end(self, actor: ActorHandle[Any] | str) -> bool:
        """Like `Actors.end`."""
        return await _in_thread(lambda: self._actors.end(actor))


async def _in_thread[T](function: Callable[[], T]) -> T:
    from asyncio import to_thread  # blocking programs never load asyncio

    return await to_thread(function)


def _check_options(options: Options) -> None:
    """Refuse the task options that have no meaning for an actor.

    Raises:
        NotSupported: One of them is set.
    """
    for name, option in OPTIONS.items():
        is_set = getattr(options, option.field) if option.field else options.get(name) is not None
        if is_set and option.not_for_actors:
            raise NotSupported(
                f"actors do not support the option {name!r}: {option.not_for_actors}. "
                f"Switch it off with {name}={option.default!r}"
            )

"""The handle through which a program calls an actor's methods."""

import inspect
from collections.abc import Callable
from functools import partialmethod, singledispatchmethod
from typing import Any, Final

from zcluster.actors.backend import ActorFuture, ActorRef
from zcluster.errors import WrongType

BATCHED: Final = "__zcluster_batched__"
"""The attribute that `zcluster.batched` gives a method."""


def method_names(cls: type) -> list[str]:
    """Return the methods that a handle offers: `__call__`, and all whose names do not begin with two underscores."""
    attributes = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    return sorted(
        name
        for name, value in attributes.items()
        if (name == "__call__" or not name.startswith("__"))
        and (callable(value) or isinstance(value, (classmethod, partialmethod, singledispatchmethod)))
        and not inspect.isclass(value)
    )


def has_async_methods(cls: type) -> bool:
    """Return whether an instance needs an event loop."""
    methods: list[Any] = [getattr(cls, name, None) for name in method_names(cls)]
    return any(
        inspect.iscoroutinefunction(method) or any(map(inspect.isasyncgenfunction, (method, inspect.unwrap(method))))
        for method in methods
    )


class ActorMethod:
    """One method of an actor. Calling it returns a future at once, unless too many calls are unanswered."""

    __slots__ = ("_actor", "_name")

    def __init__(self, actor: ActorRef, name: str) -> None:
        self._actor = actor
        self._name = name

    def __call__(self, /, *args: Any, **kwargs: Any) -> ActorFuture[Any]:
        return self._actor.call(self._name, args, kwargs)

    def __reduce__(self) -> tuple[type[ActorMethod], tuple[ActorRef, str]]:
        return ActorMethod, (self._actor, self._name)

    def __repr__(self) -> str:
        return f"<method {self._name} of the actor {_describe(self._actor)}>"


class ActorHandle[T_co]:
    """Stands for an actor: `handle.method(...)` calls the method in the actor's process, and returns a future.

    A handle has no attributes of its own, so it hides no method. It is safe for many threads, works in a forked child,
    and can be passed to tasks and to other actors. Handles of the same actor are equal.

    A handle stands for one actor, and not for a later one of the same name. Dropping it ends an unnamed actor once its
    calls are answered, unless the handle was ever pickled or the program has forked since.

    The rules of a call:

    * The handle offers no names that begin with two underscores, except `__call__`.
    * Arguments and results are copies, also PyTorch's tensors. A function of the script takes along the globals that it
      reads.
    * A future among the arguments holds back later calls until it is done, and its result passes through the caller.
      On a cluster, later changes to that result do not reach the actor if the future was done, or is that of a task or
      an actor.
    * If the method forks, the call gets the parent's outcome. A child that returns or raises exits.
    * Printed output may appear after the call's result.

    A cycle of calls raises CallCycle. It may have any length, lead through tasks, and be closed by two unrelated
    callers. It is found in these waits: `result`, `exception`, `gather`, `wait`, `as_completed`, the results of `map`,
    the items of a generator and `Thread.join`. It is also found where futures are awaited, even through
    `asyncio.gather`, `wait`, `wait_for` or a task group. A wait with a `timeout` argument of 5 seconds or less times
    out instead; an enclosing `asyncio.timeout` does not count. The waits of a task that holds no handle are not seen.
    """

    __slots__ = ("__actor__", "__weakref__")

    def __init__(self, actor: ActorRef) -> None:
        self.__actor__ = actor

    def __getattr__(self, name: str) -> Callable[..., ActorFuture[Any]]:
        """Return a callable that calls the actor's method of this name. The lookup itself sends nothing."""
        if name.startswith("__"):
            raise AttributeError(f"an actor's handle has no attribute {name!r}")
        actor = self.__actor__
        if name not in actor.methods:
            public = ", ".join(method for method in actor.methods if not method.startswith("_")) or "none"
            raise AttributeError(
                f"the actor {_describe(actor)} has no method {name!r}. A handle offers only the methods of the class "
                f"({public}); to read an attribute, add a method that returns it",
                name=name,
                obj=self,
            )
        return ActorMethod(actor, name)

    def __call__(self, /, *args: Any, **kwargs: Any) -> ActorFuture[Any]:
        if "__call__" not in self.__actor__.methods:
            raise WrongType(f"the actor {_describe(self.__actor__)} is not callable; call one of its methods")
        return self.__actor__.call("__call__", args, kwargs)

    def __dir__(self) -> list[str]:
        return list(self.__actor__.methods)

    def __eq__(self, other: object) -> bool:
        return self.__actor__.id == other.__actor__.id if isinstance(other, ActorHandle) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.__actor__.id)

    def __reduce__(self) -> tuple[type[ActorHandle[Any]], tuple[ActorRef]]:
        return ActorHandle, (self.__actor__,)

    def __repr__(self) -> str:
        return f"<zcluster.ActorHandle of {_describe(self.__actor__)}>"


def _describe(actor: ActorRef) -> str:
    return f"{actor.class_name.rpartition(':')[2]} {repr(actor.name) if actor.name else actor.id}"

"""`Replicated`: a handle with the methods of the user's class, and the calls that manage an object.

The handle has no public names of its own, so that none can collide with those of the class.
"""

import functools
import inspect
from collections.abc import Callable, Iterable
from operator import methodcaller
from types import ModuleType
from typing import Any, Final, cast

from zcluster.client.lookup import random_number
from zcluster.client.requests import timeout_ns
from zcluster.coordination.arguments import check_client
from zcluster.errors import Conflict, WrongType
from zcluster.objects import interrupts, rebuilding
from zcluster.objects.caller import Caller
from zcluster.objects.definition import Definition
from zcluster.objects.fold import ITSELF
from zcluster.objects.storage import Storage
from zcluster.streams.handle import StreamClient

UNPICKLED_MAX: Final = 16
_unpickled: dict[tuple[int, type], _Handle] = {}
"""The latest handles that this process has unpickled, so that tasks share a copy rather than each loading one."""


def Replicated[T](client: StreamClient, name: str, cls: type[T], *, timeout: float = 10) -> T:  # noqa: N802
    """Return a handle of the object `name`, an instance of `cls` that all programs share. The first use creates it.

    >>> tickets = Replicated(client, "tickets", Tickets)       # doctest: +SKIP
    >>> tickets.take("ada")                                    # doctest: +SKIP

    The handle has the public methods and attributes of `cls`. Calls are linearizable, and arguments and results are
    copies, except for the arguments of a read, and the exceptions that are chained to or grouped in a method's own. A
    handle is thread-safe, and can be passed to tasks. See docs/streams.md.

    A method that returns `self` gives the handle, and `sys.exit()` in a method reaches only the caller. Lambdas, a
    script's functions and another script's classes are stored as bytecode, and raise Unpicklable on other versions of
    Python. Reads of a large state run on a second instance, which doubles the memory. A change there may be noticed
    late, but never spreads.

    Args:
        cls: A class that takes no arguments, and whose methods are deterministic. Mark those that change nothing with
            `@reads`.
        timeout: The seconds that each request to the cluster may take.

    Raises:
        Conflict: The object has a higher version or another class, or its upgrade needs `previous_class`.

    A call on the handle raises the method's own exception, Diverged, Unpicklable, or the errors of `kv.put`.
    The error tells whether the call was applied:

    * After NoQuorum or Conflict, it was not. Once the cluster has been restored from a backup, older handles raise
      Conflict, so make new ones. After a power cut that has lost writes, a handle loads a new copy by itself.
    * After Unknown, it may have been, so read the object before you repeat it.
    * After an exception of a signal handler, such as KeyboardInterrupt, it may have been, but never in part.
    * After MemoryError, RecursionError, ImportError or a warning that is set to be an error, it may have been, unless a
      note on the exception says that it was withdrawn. That happens to a call that fails twice in its own program,
      though a program with more memory or stack may have seen its effect for a moment.

    After the last two kinds, the handle loads a new copy at its next use. It notices a signal handler's exception even
    if the method catches it, but not the others, so catch only what you expect.
    """
    check_client(client, "Replicated")
    timeout_ns(timeout)
    handle = _new_handle(random_number(), client, name, cls, timeout)
    interrupts.watched(handle._caller.open)
    return cast("T", handle)


def snapshot(handle: object) -> None:
    """Store a snapshot of a replicated object at once. Callers also do this by themselves as the stream grows.

    A snapshot trims the calls that earlier snapshots have covered for a minute.
    """
    if not isinstance(handle, _Handle):
        raise WrongType(f"snapshot needs a handle from Replicated(), not {type(handle).__name__}")
    _repeating(handle, Caller.snapshot)


def repair(client: StreamClient, name: str, cls: type, *, skip: Iterable[int] = (), timeout: float = 10) -> None:
    """Make a replicated object usable again after its copies have diverged, or after a call that cannot be applied.

    This program applies the calls to the last snapshot again, without comparing checksums, and stores the state. All
    handles then continue from that state.

    Args:
        cls: The object's class, in the object's current version.
        skip: The offsets of calls to leave out, as an error has named them. They have no effect from then on.

    Raises:
        Conflict: If the object does not exist or has another class or version, or if a new snapshot includes a call.
        InvalidInput: Raised for an offset that is not that of a call since the last snapshot.
    """
    check_client(client, "objects.repair")
    timeout_ns(timeout)
    offsets = list(skip) if isinstance(skip, Iterable) else None
    if offsets is None or any(type(offset) is not int for offset in offsets):
        raise WrongType(f"skip must be a list of offsets, such as [12], not {skip!r}")
    interrupts.watched(rebuilding.repair, Storage(client, name, timeout), Definition(cls), set(offsets))


def delete(client: StreamClient, name: str, *, timeout: float = 10) -> bool:
    """Delete a replicated object, and return whether it existed. Its handles raise Conflict from then on."""
    check_client(client, "objects.delete")
    timeout_ns(timeout)
    return Storage(client, name, timeout).delete()


class _Handle:
    """The base of each class's handle type. `_token` is common to a handle and its pickled copies."""

    _caller: Caller
    _token: int

    def __init__(self, caller: Caller, token: int) -> None:
        vars(self).update(_caller=caller, _token=token)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(f"{name!r} is private to the copies of a replicated object")
        return _repeating(self, Caller.read, name, functools.partial(_attribute, name))

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"a replicated object changes only by its methods; add one that sets {name!r}")

    def __delattr__(self, name: str) -> None:
        raise AttributeError(f"a replicated object changes only by its methods; add one that deletes {name!r}")

    def __reduce__(self) -> tuple[Any, ...]:
        storage = self._caller.storage
        return _unpickle, (self._token, storage.client, storage.name, self._caller.definition.cls, storage.timeout)

    def __repr__(self) -> str:
        return f"<Replicated {self._caller.definition.name} {self._caller.storage.name!r}>"


def _current(handle: _Handle) -> Caller:
    caller = vars(handle)["_caller"] = handle._caller.renewed()
    return caller


def _repeating(handle: _Handle, method: Callable[..., Any], *arguments: Any) -> Any:
    """Call an idempotent method of the handle's `Caller`, and repeat it if it has met a rollback."""
    caller = _current(handle)
    try:
        return interrupts.watched(method, caller, *arguments)
    except Conflict:
        if not caller.storage.has_jumped():
            raise
    return _repeating(handle, method, *arguments)


def _attribute(name: str, state: object) -> Any:
    """Return an attribute of the state. Refuse a bound method, since calling it would change only a copy."""
    value = getattr(state, name)
    owner = getattr(value, "__self__", None) if inspect.isroutine(value) else None
    if owner is not None and not isinstance(owner, type | ModuleType):
        raise WrongType(
            f"{name} is not a replicated method of {type(state).__qualname__}, so calling it would change only a copy; "
            "define a method in the class that calls it"
        )
    return value


def _new_handle(token: int, client: StreamClient, name: str, cls: type, timeout: float) -> _Handle:
    """Make a handle, of a new type that forwards the methods of `cls`. This does not contact the cluster."""
    definition = Definition(cls)
    methods = {method: _forwarder(cls, method, only_reads) for method, only_reads in definition.methods.items()}
    namespace = {**methods, "__doc__": cls.__doc__, "__hash__": object.__hash__}
    handle_type = type(f"Replicated{cls.__name__}", (_Handle,), namespace)
    handle: _Handle = handle_type(Caller(Storage(client, name, timeout), definition), token)
    return handle


def _forwarder(cls: type, method: str, only_reads: bool) -> Callable[..., Any]:
    """Return the handle's method that makes a call of `method` as a read or as a write."""

    def read(handle: _Handle, /, *args: Any, **kwargs: Any) -> Any:
        getter = methodcaller(method, *args, **kwargs)
        return _repeating(handle, Caller.read, method, getter, (*args, *kwargs.values()))

    def write(handle: _Handle, /, *args: Any, **kwargs: Any) -> Any:
        result = interrupts.watched(_current(handle).write, method, args, kwargs)
        return handle if result is ITSELF else result

    return functools.update_wrapper(read if only_reads else write, getattr(cls, method), ("__name__", "__doc__"), ())


def _unpickle(token: int, client: StreamClient, name: str, cls: type, timeout: float) -> _Handle:
    """Return the handle that this process has unpickled for the same token, or else a new one."""
    handle = _unpickled.pop((token, cls), None)
    if handle is None or getattr(handle._caller.storage.client, "closed", False):
        handle = _new_handle(token, client, name, cls, timeout)
    _unpickled[token, cls] = handle
    for key in list(_unpickled)[:-UNPICKLED_MAX]:
        _unpickled.pop(key, None)
    return handle

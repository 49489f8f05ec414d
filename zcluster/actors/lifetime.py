"""Create an actor, and end one without a name when it is no longer needed.

An actor with a name lives until it is ended, or without `restarts` until the cluster stops. One without a name
ends at the first of these events:

    its handle and its calls are dropped, and no copy of the handle has left the process    `Ownership`
    the client that created it is closed, or the process exits                              `end_owned`
    its creator dies in any other way                                                       the router

The creator of an actor that a task creates is the program that submitted the task, so the task may return the handle.
Copies of a handle are not counted: once one exists, the actor lasts as long as its creator.
"""

import atexit
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.actors import control, process
from zcluster.config import ClusterSpec, command, load_spec
from zcluster.errors import Conflict, Error, InvalidInput, StorageError, TooLarge, Unpicklable, WrongType
from zcluster.tasks.actor_hosting.files import ActorFiles, Recipe
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.client.retirement import wait_for_output
from zcluster.tasks.hosting import ProcessId
from zcluster.tasks.protocol import KEYWORDS, NAME_MAX, Assignment, Options, TaskId
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.pickling.copies import copying
from zcluster.tasks.shipping.pickling.futures import Futures, collecting
from zcluster.tasks.shipping.pickling.modules import is_importable
from zcluster.tasks.shipping.program import Program
from zcluster.tasks.worker import startup
from zcluster.transport import liveness, marks

ID_BYTES: Final = 6
CLOSE_S: Final = 2.0
"""How long closing and exiting wait for a router. Without one, the actors end when their creator has exited."""


class _Owned(NamedTuple):
    spec: ClusterSpec
    backend: ClusterTaskBackend  # its connection receives the actor's output


_owned: Final[dict[str, _Owned]] = {}
"""The actors without a name whose creator is this process, by id."""
_creators: Final[weakref.WeakSet[ClusterTaskBackend]] = weakref.WeakSet()
"""The backends whose connections receive the output of actors."""
_ownerships: Final[weakref.WeakSet[Ownership]] = weakref.WeakSet()


class Ownership:
    """Ends an actor when it is garbage collected. The creator's handle and its unfinished calls refer to it."""

    def __init__(self, backend: ClusterTaskBackend, spec: ClusterSpec, actor_id: str) -> None:
        self._backend = backend
        self._finalizer = weakref.finalize(self, _end_in_background, spec, actor_id)
        self._finalizer.atexit = False
        _ownerships.add(self)

    def share(self) -> None:
        """Note that a copy of the handle exists, so the actor must last as long as its creator."""
        self._finalizer.detach()


class Created(NamedTuple):
    record: ActorRecord
    ownership: Ownership | None  # None for an actor with a name


class Entry(NamedTuple):
    """The task of an actor's process: `function(actor_id, *args, **kwargs)`, in a runner of `program`.

    Attributes:
        service: the name of the service, if the task runs a replica.
    """

    program: Program
    function: Callable[..., None]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    service: str = ""


# -- creating ---------------------------------------------------------------------------------------------------------
def create(
    backend: ClusterTaskBackend,
    cls: type,
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    options: Options,
    methods: Iterable[str] = (),
) -> Created:
    """Have the cluster construct `cls(*args, **kwargs)`, or find the actor that has the name in `options`.

    Waits for the futures among the arguments, and raises their exceptions. Does not wait for the construction.

    Raises:
        InvalidInput: `check_class` refuses the name or the class, or an asyncio future among the arguments is not done.
        WrongType: `cls` is not a class.
        Unpicklable: The class or an argument cannot be pickled.
        Conflict: The cluster has no workers, or an actor of another class has the name.
        StorageError: The recipe cannot be written.
        NotRunning: The cluster does not exist or is not running.
        Timeout: The router has not registered the actor in time.
        Closed: The client has been closed.
    """
    check_class(cls, options.name)
    return launch(backend, cls, Entry(Program.current(), process.run_actor, (cls, *args), kwargs), options, methods)


def launch(backend: ClusterTaskBackend, cls: type, entry: Entry, options: Options, methods: Iterable[str]) -> Created:
    """Create an actor as `create` does, but with `entry` as the task that serves an instance of `cls`."""
    link = backend.open()
    spec = link.spec
    if not load_spec(spec.directory).settings.workers:
        raise Conflict(
            f"cluster {spec.name!r} has no workers, so it cannot host an actor; add one to each node: "
            f"{command(spec.path)} scale --workers 1"
        )
    link.wait_for_room()  # the router then knows where to send the actor's output
    _creators.add(backend)
    if link.refused is not None:
        raise link.refused
    own = ProcessId(*marks.own_id())
    creator = own if startup.actor_id or startup.program is None else ProcessId(*startup.program)
    wanted = ActorRecord(
        id=os.urandom(ID_BYTES).hex(),
        name=options.name,
        class_name=f"{cls.__module__}:{cls.__qualname__}",
        methods=tuple(methods),
        creator=creator,
        created_at=time.time(),
        restarts=int(options.get("restarts") or 0),
        service=entry.service,
    )
    with copying():
        recipe = _make_recipe(wanted.id, cls, entry, options, link.id)
    record = _register(link.spec, wanted, recipe)
    if record.class_name != wanted.class_name:
        raise Conflict(
            f"{record.label} is a {record.class_name}, not a {wanted.class_name}; choose another name, or end that "
            "actor first"
        )
    if record.name:
        return Created(record, None)
    if creator == own:
        _owned[record.id] = _Owned(link.spec, backend)
    return Created(record, Ownership(backend, link.spec, record.id))


def check_class(cls: type, name: str) -> None:
    """Check that `cls` can be an actor with this name, or with none.

    Raises:
        WrongType: `cls` is not a class.
        InvalidInput: The name is too long or not valid Unicode, or the class of a named actor cannot be imported.
    """
    if not isinstance(cls, type):
        raise WrongType(f"an actor is made from a class, not from a {type(cls).__name__}: client.actor(Class, *args)")
    if len(name) >= NAME_MAX:  # the option has cut it, and two different names must not become one
        raise InvalidInput(f"the name of an actor must be shorter than {NAME_MAX} characters")
    if name.encode(errors="replace").decode() != name:
        raise InvalidInput(f"the name of an actor must be valid Unicode text, not {name!r}")
    if name and not is_importable(cls):
        raise InvalidInput(
            f"the actor {name!r} outlives this program, so other programs must be able to import its class, and "
            f"{cls.__module__}.{cls.__qualname__} cannot be imported. Define it at the top level of a module other "
            "than the script, or leave out the name"
        )


def _make_recipe(actor_id: str, cls: type, entry: Entry, options: Options, client: int) -> Recipe:
    """Pickle the task of the actor's process. Waits for the futures among the arguments."""
    program, args, kwargs = entry.program, entry.args, entry.kwargs
    for_worker = tuple((name, value) for name, value in options.extra if name != "restarts")
    program.read_again()  # the arguments of later calls may reach any module
    prepared = program.prepare(entry.function, Options(output=options.output, extra=for_worker))
    futures: Futures = {}
    try:
        prepared, data, buffers = program.add_arguments(prepared, (actor_id, *args), kwargs, futures=futures)
    except Unpicklable as error:
        with collecting():
            culprit = payload.culprit(args[1:], kwargs).replace("the arguments", "the class or an argument")
        cause = error.__cause__
        raise Unpicklable(f"{culprit} of the actor {cls.__qualname__} cannot be pickled: {cause}") from cause
    if futures:  # the recipe holds their results, so that a restart needs nothing of the creator
        data, buffers = program.join_results(data, buffers, [program.dump_result(_result_of(one)) for one in futures])
    function, context, flags = prepared.function, prepared.context, KEYWORDS if kwargs else 0
    task = Assignment(TaskId(client, 0), function.key, context.wire.key, data, flags, len(buffers or ()))
    return Recipe([*context.definitions, function], context.wire, task, buffers)


def _result_of(future: Any) -> Any:
    if not isinstance(future, Future) and not future.done():  # waiting here could block its event loop
        raise InvalidInput("an asyncio future among the arguments of an actor must be done; await it first")
    return future.result()


def _register(spec: ClusterSpec, wanted: ActorRecord, recipe: Recipe) -> ActorRecord:
    """Write the recipe, and register the actor. Return its record, or that of the living actor that has its name."""
    files = ActorFiles(spec.path)
    if any(len(buffer) >= 1 << 32 for buffer in recipe.buffers or ()):
        raise TooLarge("an argument of the actor has 4 GiB or more; let the constructor load it from a file")
    try:
        files.write_recipe(wanted.id, recipe)
    except OSError as error:
        raise StorageError(
            f"the arguments of the actor cannot be stored in {spec.path}: {error.strerror or error}. Free some space, "
            "or let the constructor load its data itself"
        ) from None
    record = control.register(spec, wanted)
    if record.id != wanted.id:
        files.remove_recipe(wanted.id)
    return record


# -- ending -----------------------------------------------------------------------------------------------------------
def end_owned(backend: ClusterTaskBackend, cause: str = "the client that created it was closed") -> None:
    """End the actors without a name that this process has created through `backend`.

    Wait for their clean-up, and for the output of all actors that were created through `backend`.
    """
    owned = {actor_id: entry.spec for actor_id, entry in list(_owned.items()) if entry.backend is backend}
    for actor_id in owned:
        _owned.pop(actor_id, None)
    for spec in list(owned.values())[:1]:
        with suppress(Error, OSError):
            control.end_all(spec, owned.keys(), cause, timeout_s=CLOSE_S)
    if backend in _creators and backend.link is not None:
        wait_for_output(backend.link)


def _end_in_background(spec: ClusterSpec, actor_id: str) -> None:
    """End an actor on a new thread, because the garbage collector may have interrupted code that holds any lock."""

    def end() -> None:
        with suppress(Error, OSError):  # it then ends with its creator
            control.end(spec, actor_id, "its handle was dropped")
            _owned.pop(actor_id, None)

    with suppress(RuntimeError):  # the interpreter is shutting down
        threading.Thread(target=end, name="zcluster-end-actor", daemon=True).start()


@atexit.register
def _end_at_exit() -> None:
    for backend in list(_creators):
        end_owned(backend, "the program that created it has ended")


def _share_all() -> None:
    """Before a fork, mark all owned actors as shared, because the child gets copies of their handles."""
    for ownership in list(_ownerships):
        ownership.share()


os.register_at_fork(before=_share_all)
liveness.after_fork(_owned.clear)

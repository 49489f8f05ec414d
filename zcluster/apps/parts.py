"""The interface between an application and its services and consumers.

A decorator attaches a `Declaration` to a class or function. The program that runs the module makes a `Part` of each:

    a deploy            prepare -> the deploy is committed -> run ... drain or stop -> run returns -> close
    a later start       run ... drain or stop -> run returns -> close

A later start follows a crash, `restart` or `up`. It skips `prepare`, so that one broken part holds up no other.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from types import FunctionType
from typing import TYPE_CHECKING, ClassVar, Final, Literal, NamedTuple, Protocol

from zcluster.errors import InvalidInput

if TYPE_CHECKING:
    from zcluster.actors.backend import ActorBackend
    from zcluster.jobs.model.interface import JobClient
    from zcluster.services.backend import ServiceBackend
    from zcluster.tasks.shipping.program import Program

    class PartClient(JobClient, Protocol):
        """The members of a `Client` that a part uses."""

        @property
        def actor_backend(self) -> ActorBackend: ...

        @property
        def service_backend(self) -> ServiceBackend: ...


Kind = Literal["service", "consumer"]

_ATTRIBUTE: Final = "__zcluster_declaration__"

declared: Final[set[Callable[..., object]]] = set()
"""The classes and functions that this process has declared, even if no variable holds them."""


class Host(NamedTuple):
    """The program in which a part runs.

    Attributes:
        module: the name of the application's module.
        program: starts forks of this program, which die with it and get everything by reference. None in a program
            that has no such forks, such as a test; the part then starts its processes as for the program's tasks.
        set_up: call it in each such fork before the user's code. It imports the module if the fork has not inherited
            it, and runs the hooks of `on_start`. It can be pickled.
        grace_s: the time between `drain` and `stop` when the cluster stops.
        application_id: the same for all parts of one run of the module, and different for each run.
    """

    client: PartClient
    module: str
    program: Program | None
    set_up: Callable[[], None]
    grace_s: float
    application_id: str


class Part(ABC):
    """A running service or consumer. Creating it starts nothing.

    Attributes:
        serving: the part sets it once it gets new work. `zcluster deploy` waits for that.
    """

    def __init__(self) -> None:
        self.serving = threading.Event()

    @abstractmethod
    def prepare(self) -> None:
        """Show that the part can run, and take no work yet. The program may be killed at any point of this.

        Raises:
            Error: The part cannot run, so the deploy fails. If the error or its cause is a `NotReady`, that traceback
                is shown.
        """

    @abstractmethod
    def run(self) -> None:
        """Take over, and keep the part alive until it has drained or is stopped. It has a thread to itself.

        It must outlast outages and errors of the user's code: an exception ends the whole program.
        """

    @abstractmethod
    def drain(self) -> None:
        """Return once the part takes no new work, and let `run` return when its work is done. For any thread.

        After a deploy, the successor's `run` begins at about the same time. After `undeploy`, there is none.
        """

    @abstractmethod
    def stop(self) -> None:
        """Interrupt the work, so that `prepare` or `run` ends within a few seconds. Does not wait. For any thread."""

    @abstractmethod
    def close(self) -> None:
        """End the part's processes. It is called once, last, also if `prepare` has failed or `run` was never called."""


class Declaration(ABC):
    """The checked arguments of a decorator.

    Attributes:
        name: unique among the declarations of its kind in a cluster.
    """

    kind: ClassVar[Kind]
    name: str

    @abstractmethod
    def part(self, target: Callable[..., object], host: Host) -> Part:
        """Return the part that runs the decorated class or function.

        Raises:
            NotSupported: The declaration needs something that the systems of the host's client lack.
        """

    def warnings(self, target: Callable[..., object]) -> Iterable[str]:
        """Return what a deploy should say about the decorated class or function."""
        return ()


def declare[T: Callable[..., object]](target: T, declaration: Declaration) -> T:
    """Attach a declaration to a class or function, and return that.

    Raises:
        InvalidInput: If it has one already.
    """
    if (earlier := declaration_of(target)) is not None and target in declared:
        raise InvalidInput(
            f"{target.__name__} is already the {earlier.kind} {earlier.name!r}; "
            "for another, decorate a subclass, or a second function that calls it"
        )
    setattr(target, _ATTRIBUTE, declaration)
    declared.add(target)
    return target


def declaration_of(value: object) -> Declaration | None:
    """Return the declaration of a class or function, if it has one. A subclass does not inherit it."""
    if type(value) is not FunctionType and not issubclass(type(value), type):  # `isinstance` would wake lazy objects
        return None
    declaration = vars(value).get(_ATTRIBUTE)
    return declaration if isinstance(declaration, Declaration) else None


def on_thread(call: Callable[[], object]) -> Future[None]:
    """Make a call on a daemon thread. The threads of an executor would keep the program from exiting."""
    future: Future[None] = Future()

    def run() -> None:
        try:
            call()
        except BaseException as error:
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name="zcluster-application", daemon=True).start()
    return future

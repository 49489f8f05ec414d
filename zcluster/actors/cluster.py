"""The actor backend for a zcluster cluster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from zcluster.actors import control, monitor
from zcluster.actors.backend import ActorFuture, ActorInfo, ActorRef, DormantActor
from zcluster.actors.future import CallFuture
from zcluster.actors.link import process_links
from zcluster.actors.pickling import dump_arguments
from zcluster.client.shield import shielded
from zcluster.config import ClusterSpec, load_spec
from zcluster.errors import ActorDied, NotRunning, NotSupported, WrongType
from zcluster.system import fence
from zcluster.tasks.actor_hosting.files import ActorFiles
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.tasks.client.backend import TaskBackend
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.protocol import Options

if TYPE_CHECKING:
    from zcluster.actors.lifetime import Ownership


class ClusterRef:
    """An `ActorRef` to an actor of a cluster.

    Attributes:
        spec: of the actor's cluster. A copy reads it at its first call.
        ownership: set in the creator's own reference to an actor without a name.
    """

    spec: ClusterSpec | None = None
    ownership: Ownership | None = None

    def __init__(
        self, directory: str, actor_id: str, name: str, class_name: str, methods: Sequence[str], retries: int
    ) -> None:
        self.directory = directory
        self.id = actor_id
        self.name = name
        self.class_name = class_name
        self.methods = methods
        self._retries = retries
        monitor.watch_handle(self)

    @shielded
    def call(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ActorFuture[Any]:
        fence.recheck(self.directory)
        call: CallFuture[Any] = CallFuture(method, dump_arguments(method, args, kwargs), self._retries, keeps=self)
        process_links().submit(self.spec or self.find_cluster(), self.id, call)
        return call

    def find_cluster(self) -> ClusterSpec:
        """Return `spec`, and read it if necessary.

        Raises:
            ActorDied: The actor's cluster no longer exists.
        """
        if self.spec is None:
            try:
                self.spec = load_spec(self.directory)
            except NotRunning as error:
                raise ActorDied(f"the actor {self.id} no longer exists: {error}") from None
        return self.spec

    def __reduce__(self) -> tuple[Callable[..., ClusterRef], tuple[Any, ...]]:
        """Pickle the reference. An owned actor then no longer ends when its handle is dropped."""
        if self.ownership is not None:
            self.ownership.share()
        return ClusterRef, (self.directory, self.id, self.name, self.class_name, self.methods, self._retries)


class ClusterActors:
    """An `ActorBackend` for the cluster behind a task backend, whose connection receives the actors' output."""

    def __init__(self, tasks: TaskBackend) -> None:
        if not isinstance(tasks, ClusterTaskBackend):
            raise NotSupported(f"actors are not available on {tasks.name}; connect to a zcluster cluster")
        self._tasks = tasks
        self._spec = tasks.spec

    def create(
        self, cls: type, args: tuple[Any, ...], kwargs: dict[str, Any], options: Options, methods: Sequence[str]
    ) -> ActorRef:
        # Imported after `link`, so that at exit the program's actors end before it waits for its unsent calls.
        from zcluster.actors import lifetime

        created = lifetime.create(self._tasks, cls, args, kwargs, options, methods)
        actor = self._refer(created.record, options)
        actor.ownership = created.ownership
        return actor

    def find(self, name: str, options: Options) -> ActorRef | None:
        record = control.find(self._spec, name)
        return None if record is None else self._refer(record, options)

    def find_dormant(self, name: str) -> DormantActor | None:
        for record in control.list_dormant(self._spec):
            if record.name == name:
                return DormantActor(self._refer(record, Options()), control.explain_dormant(self._spec, record))
        return None

    def _refer(self, record: ActorRecord, options: Options) -> ClusterRef:
        spec = self._spec
        actor = ClusterRef(spec.directory, record.id, record.name, record.class_name, record.methods, options.retries)
        actor.spec = spec
        return actor

    def warn_if_outdated(self, actor: ActorRef) -> None:
        from zcluster.actors import sources  # only named actors need it

        if (record := control.read(self._spec, actor.id)) is not None:
            sources.warn_if_changed(ActorFiles(self._spec.path), record)

    def describe(self) -> list[ActorInfo]:
        return [
            ActorInfo(record.id, record.name, record.class_name, record.state, record.pid, record.incarnation - 1)
            for record in control.list_actors(self._spec)
        ]

    def end(self, actor: ActorRef) -> bool:
        if not isinstance(actor, ClusterRef):
            raise WrongType("this actor belongs to Ray; end it through the client that is connected there")
        return control.end(actor.find_cluster(), actor.id)

"""Start the runner processes for a pool that has `import_script=True`, or for a port with `cluster`."""

from zcluster import errors
from zcluster.system import outsiders
from zcluster.tasks.client.backend import TaskBackend
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.worker.spawner import Spawner


def start_runners(spawner: Spawner, backend: TaskBackend) -> None:
    """Start a process for each worker that has none yet, and let the workers use them.

    The caller must close the spawner. After an error, the backend refuses all calls.

    Raises:
        NotSupported: The cluster runs in another container.
        Exception: See `Spawner.start`.
    """
    assert isinstance(backend, ClusterTaskBackend)  # the other backends have already refused this program
    try:
        if outsiders.is_unseen_by(backend.spec.path, "router"):
            raise errors.NotSupported(
                "with import_script=True, tasks run in children of the program, which the workers of another "
                "container cannot see. Leave out that option, or use a private cluster"
            )
        spawner.start(backend.current_spec())
        backend.open()  # only now, because a connection has threads, and the children may be forks
        spawner.serve(backend.fail)
    except BaseException as error:
        backend.open()
        backend.fail(errors.InitializerFailed(f"the workers could not be started: {error!r}"))
        raise

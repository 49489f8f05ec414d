"""The one task of an actor's runner: construct the actor and run its calls. See `tasks.actor_hosting.worker`."""

import atexit
import gc
import io
import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from zcluster.actors.connection import Addresses
from zcluster.config import load_spec
from zcluster.host.release.starting import own_executable, set_executable
from zcluster.tasks.actor_hosting.files import ActorFiles
from zcluster.tasks.actor_hosting.records import address_of, socket_file_of
from zcluster.tasks.shipping.setup.environment import add_cluster_path
from zcluster.tasks.worker import startup
from zcluster.transport import liveness

_BUFFERED_FILES: Final = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def run_actor(actor_id: str, cls: type, /, *args: Any, **kwargs: Any) -> None:
    """Construct an actor in this process, and serve its calls until it is ended.

    Raises:
        Interrupted: The actor is being ended.
        BaseException: The constructor's own exception.
    """
    from zcluster.actors import server, sources  # the creator imports this module too, and needs no server

    files = ActorFiles(Path(startup.directory))
    record = files.read(actor_id)
    if record is not None and record.name:
        set_executable(own_executable())  # it may outlive its creator's environment
    if record is not None and record.is_kept and record.incarnation > 1:
        add_cluster_path()  # after an upgrade, its creator's environment may be deleted while it runs
    sources.store(files, actor_id, cls)
    with become_actor(actor_id) as listeners:
        server.serve(server.Server(cls, listeners, actor_id), cls, lambda: cls(*args, **kwargs))


@contextmanager
def become_actor(actor_id: str) -> Iterator[list[socket.socket]]:
    """Make this runner an actor, and yield the sockets on which its callers connect."""
    startup.actor_id = actor_id
    atexit.register(_flush_files)  # runs after the actor's own handlers
    liveness.pool_task = None  # a lock that the actor takes lasts as long as its process
    with ExitStack() as opened:
        path = socket_file_of(load_spec(startup.directory).socket_directory, actor_id, os.getpid())
        yield Addresses(address_of(actor_id, os.getpid()), path).listen(opened)


def _flush_files() -> None:
    """Flush the files that are still open. A runner exits without finalizing globals, and cycles lose their buffers."""
    for candidate in gc.get_objects():
        if issubclass(type(candidate), _BUFFERED_FILES):
            with suppress(OSError, ValueError):  # it is closed, or its reader has gone
                candidate.flush()

"""Import an application's module, and decide where the processes of its jobs, services and consumers come from.

    fork --> import --> fork --> a trial process

Usually the processes descend from the second fork, so the import happens once, and edits on disk have no effect. But a
fork has none of its parent's threads, and shares its connections and the positions of its files with all other forks.
If the import has left any of these, the processes descend from the first fork, and each imports the module itself.
That is impossible if the import listens on a port: then the user gets a warning.
"""

from __future__ import annotations

import fcntl
import io
import logging
import os
import socket
import stat
import sys
import threading
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from functools import partial
from types import ModuleType
from typing import Final, NamedTuple

from zcluster import platform
from zcluster.apps.contents import Contents
from zcluster.config import ClusterSpec
from zcluster.errors import InvalidInput
from zcluster.jobs import definition
from zcluster.jobs.definition import Function
from zcluster.jobs.launch import Fork
from zcluster.jobs.logs import use_default_handler
from zcluster.jobs.processes import NotReady
from zcluster.jobs.runner import require_workers
from zcluster.system import deployments
from zcluster.text.formatting import shorten

NAMES_CHARACTERS_MAX: Final = 200
_FORK_AWARE_THREADS: Final = ("zcluster", "owner-watch", "sentry", "Otel")
"""The beginnings of the names of threads that a fork does not need, or starts again by itself."""


class JobProgram(NamedTuple):
    """An imported module whose jobs can start. The caller closes `fork`."""

    contents: Contents
    fork: Fork
    warnings: list[str]


def load(
    spec: ClusterSpec, source: str, workers: Mapping[str, int], max_jobs: int, grace_s: float = 0, *, logs: bool = True
) -> JobProgram:
    """Import a module, looking in the working directory first, and check that its jobs can start.

    Args:
        workers, max_jobs, grace_s: see `Fork`.
        logs: show log records, unless the module sets up logging itself.
    Raises: InvalidInput, WrongType, Conflict, Timeout.
    """
    sys.path.insert(0, os.getcwd())
    with ExitStack() as on_error:
        fork = Fork(partial(_functions_after_import, source, logs), workers, max_jobs, grace_s)
        on_error.callback(fork.close)
        descriptors = set(_descriptors())
        module = _import(source, logs)
        contents = Contents(module)
        contents.require_complete()
        if contents.code is not None:
            require_workers(spec)
        _check_reservations(contents, workers)
        _close_django_connections()
        opened = [one for number in _descriptors() if number not in descriptors and (one := _describe(number, spec))]
        unshareable = ", ".join(dict.fromkeys([*(one for one in opened if one != _LISTENER), *_threads()]))
        unshareable = shorten(unshareable, NAMES_CHARACTERS_MAX)
        others = [one for one in deployments.read_valid(spec.path) if one.module != module.__name__]
        warnings = list(contents.warnings([deployments.declared_now(spec.path, one) for one in others]))
        if unshareable and _LISTENER in opened:
            warnings.append(
                f"The jobs' processes are forks: they lack the threads of the import, and share its connections and "
                f"files. If jobs use any of these, open it in on_start: {unshareable}"
            )
        elif unshareable:
            warnings.append(
                f"Each process imports {module.__name__} again, because forks cannot share {unshareable}. "
                "To avoid that, set such things up in on_start"
            )
        if not unshareable or _LISTENER in opened:
            fork.close()
            _flush_log_handlers()
            fork = Fork(lambda: contents.functions, workers, max_jobs, grace_s)
            on_error.callback(fork.close)
        try:
            fork.check_start(spec)
        except NotReady as error:
            subject = "processes" if contents.code is None else "jobs"
            raise InvalidInput(f"the {subject} of {module.__name__} cannot start: {error}") from error
        on_error.pop_all()
    return JobProgram(contents, fork, warnings)


def log_to_stderr() -> None:
    """Show log records with a time that `zcluster logs` can sort by, unless the module has set up logging itself."""
    use_default_handler()
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def _import(source: str, logs: bool) -> ModuleType:
    module = definition.load_module(source)
    if logs:
        log_to_stderr()
    return module


def _functions_after_import(source: str, logs: bool) -> Mapping[str, Function]:
    return Contents(_import(source, logs)).functions


def _check_reservations(contents: Contents, workers: Mapping[str, int]) -> None:
    queues, module = set() if contents.code is None else contents.code.queues, contents.module.__name__
    if unknown := sorted(workers.keys() - queues):
        known = f"the queues of {module} are {', '.join(sorted(queues))}" if queues else f"{module} has no jobs"
        raise InvalidInput(
            f"workers are reserved for the queue {unknown[0]!r}, but {known}; "
            f"correct the name, or end the reservation with --workers {unknown[0]}=0"
        )


# -- what forks cannot share ------------------------------------------------------------------------------------------
_LISTENER: Final = "a listening socket"


def _close_django_connections() -> None:
    """Close the connections that Django opens again by itself."""
    if (conf := sys.modules.get("django.conf")) is None or not conf.settings.configured:  # Sentry merely imports it
        return
    db, cache = sys.modules.get("django.db"), sys.modules.get("django.core.cache")
    for connection in () if db is None else db.connections.all(initialized_only=True):
        connection.close()
        if connection.alias in getattr(connection, "_connection_pools", ()):
            connection.close_pool()
    if cache is not None:
        cache.caches.close_all()


def _flush_log_handlers() -> None:
    """Write the records that handlers have buffered, or each fork would write them again."""
    for reference in list(vars(logging)["_handlerList"]):
        with suppress(Exception):  # a broken handler must not stop the deploy
            reference().flush()


def _threads() -> list[str]:
    if (monkey := sys.modules.get("gevent.monkey")) is not None and monkey.is_module_patched("threading"):
        return ["gevent's patches"]
    others = (thread.name for thread in threading.enumerate() if thread is not threading.main_thread())
    return [f"the thread {name}" for name in others if not name.startswith(_FORK_AWARE_THREADS)]


def _descriptors() -> list[int]:
    directory = platform.DESCRIPTORS
    return [int(name) for name in os.listdir(directory) if os.path.lexists(f"{directory}/{name}")]


def _describe(descriptor: int, spec: ClusterSpec) -> str:
    """Name a stream socket, or a file that is open for reading. Other descriptors do no harm, and get no name."""
    with suppress(OSError):
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISREG(mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY:
            return f"the file {os.path.realpath(platform.open_file(os.getpid(), descriptor) or os.devnull)}"
        if stat.S_ISSOCK(mode):
            return _describe_socket(descriptor, spec)
    return ""


def _describe_socket(descriptor: int, spec: ClusterSpec) -> str:
    # With a default timeout, a new socket object would make the descriptor non-blocking.
    is_blocking, wrapper = os.get_blocking(descriptor), socket.socket(fileno=descriptor)
    try:
        if wrapper.type != socket.SOCK_STREAM:
            return ""
        if wrapper.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return _LISTENER
        peer = wrapper.getpeername()
    finally:
        os.set_blocking(wrapper.detach(), is_blocking)
    if isinstance(peer, tuple):
        return f"a connection to {peer[0]}:{peer[1]}"
    if os.fsdecode(peer).startswith(spec.socket_directory):  # a client of zcluster connects again after a fork
        return ""
    return f"a connection to {os.fsdecode(peer)}" if peer else "an event loop or a socket pair"

"""Import an application's module, and decide where the processes of its jobs, services and consumers come from.

    fork --> import --> fork --> a trial process

If forks are proven safe, the processes descend from the second fork, and the import happens once. But a fork has none
of its parent's threads (`fork_safety`), and shares its connections and the positions of its files with all other forks
(`shared_descriptors`). If the import has left any of these, the processes descend from the first fork, and each imports
the module itself. In portable mode they always do, in a new interpreter. They get the code of the application's own
modules from this process, so later edits on disk have no effect in either case.

Those imports overlap, so a start takes the time of two. After a crash they also overlap with the first; see
`known_import`. A process that must import before it can be requested is a spare (`tasks.worker.spares`).

A second import is impossible if the import listens on a port. Then the processes are forks, and the module is refused
if they would share a connection, a pipe or a file. Threads and event loops only get a warning, because the port's
server has its own.

If each process imports the module, a service is ready in the time of:

    one import     after a crash of a replica or the job runner, or `restart jobs`
    two imports    after a deploy, `up`, or a start after an edit or a failed start. The first runs alone

Jobs wait for one more import, and so do consumers after a deploy. In portable mode, or if the import starts a
`multiprocessing` process, a start other than a deploy takes two imports, or three with jobs. The processes also import
the module if the check of the forks fails. They read a package of over 300 modules from disk. If they are forks because
of a port, they must not use what the warning names.
"""

import io
import logging
import multiprocessing
import os
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from types import ModuleType
from typing import Final, NamedTuple

from zcluster.admin.deploying import shared_descriptors
from zcluster.admin.deploying.known_import import KnownImport, change_times
from zcluster.admin.deploying.shared_descriptors import LISTENER, SOCKET_PAIR
from zcluster.apps.consumers import Consumer
from zcluster.apps.contents import Contents
from zcluster.base.text.formatting import shorten
from zcluster.config import ClusterSpec
from zcluster.errors import Conflict, InvalidInput
from zcluster.host import platform
from zcluster.host.release.keeping import keep
from zcluster.jobs.model import definition
from zcluster.jobs.model.definition import Function
from zcluster.jobs.processes import NotReady
from zcluster.jobs.runner.job_runner import require_workers
from zcluster.jobs.runner.launch import Fork
from zcluster.jobs.workflow.logs import use_default_handler
from zcluster.services.definition import Service
from zcluster.system import deployments
from zcluster.tasks.shipping.setup import own_modules
from zcluster.tasks.worker import fork_safety
from zcluster.tasks.worker.spares import Purpose

NAMES_CHARACTERS_MAX: Final = 200

_early_import: ModuleType | Exception | None = None
"""In a spare, the outcome of its import."""


class JobProgram(NamedTuple):
    """An imported module whose jobs can start. The caller closes `fork`. `known` is for a successor."""

    contents: Contents
    fork: Fork
    warnings: list[str]
    known: KnownImport | None


class Start(NamedTuple):
    """The circumstances in which a module is loaded.

    Attributes:
        is_deploy: the caller will `prepare` the services and consumers.
        known: the predecessor's import.
        on_warnings: gets the warnings right after the import, since all that follows may be slow.
    """

    is_deploy: bool = True
    known: KnownImport | None = None
    on_warnings: Callable[[list[str]], object] = lambda warnings: None


DEPLOY: Final = Start()


class _SecondImport(NamedTuple):
    """The import of the module, as each process repeats it.

    Attributes:
        path, arguments: `sys.path` and `sys.argv` before the first import.
        code: of the application's own modules, by name.
    """

    source: str
    logs: bool
    path: list[str]
    arguments: list[str]
    code: dict[str, own_modules.Source]

    def functions(self) -> Mapping[str, Function]:
        """Import the module in a new process, from the code of the first import, and return its job functions."""
        if isinstance(_early_import, Exception):
            raise _early_import
        return Contents(_early_import or self._import()).functions

    def import_early(self) -> None:
        """Import the module in a spare. `functions` raises an error later, when the process can report it."""
        global _early_import
        try:
            _early_import = self._import()
        except Exception as error:
            _early_import = error

    def _import(self) -> ModuleType:
        sys.path[:] = self.path
        sys.argv[:] = self.arguments
        own_modules.Importer(on_import=lambda name: None).use(self.code, changed_files=[])
        return _import(self.source, self.logs)


def load(
    spec: ClusterSpec,
    source: str,
    workers: Mapping[str, int],
    max_jobs: int,
    grace_s: float = 0,
    *,
    logs: bool = True,
    start: Start = DEPLOY,
) -> JobProgram:
    """Import a module, looking in the working directory first, and check that its jobs can start.

    Args:
        workers, max_jobs, grace_s: see `Fork`.
        logs: show log records, unless the module sets up logging itself.

    Raises:
        InvalidInput: The module cannot be imported, its processes cannot start or would share a connection, or
            `workers` names a queue that it lacks.
        Conflict: Two declarations have one name, the cluster has no workers for the jobs, or the router refuses the
            program.
        Timeout: The router does not answer.
    """
    keep()
    sys.path.insert(0, os.getcwd())
    with ExitStack() as on_error:
        fork = Fork(None, workers, max_jobs, grace_s)
        on_error.callback(fork.close)
        second_import = _SecondImport(source, logs, list(sys.path), list(sys.argv), code={})
        if start.known is not None:
            fork.order_spares(second_import.import_early, start.known.processes)
        earlier_descriptors = shared_descriptors.open_descriptors()
        earlier_threads = fork_safety.thread_ids()
        module = _import(source, logs)
        if start.known is not None and not start.known.is_current():  # the spares may have other code
            raise Conflict(f"the files of {source} have changed during its import, so it must start again")
        contents = Contents(module)
        contents.require_complete()
        if contents.code is not None:
            require_workers(spec)
        _check_reservations(contents, workers)
        others = [one for one in deployments.read_valid(spec.path) if one.module != module.__name__]
        # This evaluates annotations, which may import a lazy module. So it comes before the search for threads.
        warnings = list(contents.warnings([deployments.declared_now(spec.path, one) for one in others]))
        _close_django_connections()
        _flush_log_handlers()
        unshareable = shared_descriptors.describe_new(earlier_descriptors, spec.socket_directory)
        if _has_used_etcd():
            unshareable.append("a client of etcd, even a closed one")
        _refuse_shared_use(module.__name__, unshareable)
        unshareable += fork_safety.missing_threads(earlier_threads)
        warnings += _fork_warnings(module.__name__, unshareable)
        start.on_warnings(warnings)
        known = None
        if LISTENER in unshareable or (platform.CAN_RUN_USER_CODE_IN_FORKS and not unshareable):
            fork.close()
            fork = Fork(contents.functions, workers, max_jobs, grace_s)
            on_error.callback(fork.close)
            _try_process(spec, fork, contents)
        else:
            known = _import_in_each_process(spec, fork, contents, second_import, start)
        fork.check_router(spec)
        on_error.pop_all()
    return JobProgram(contents, fork, warnings, known)


def _import_in_each_process(
    spec: ClusterSpec, fork: Fork, contents: Contents, second_import: _SecondImport, start: Start
) -> KnownImport | None:
    """Have the processes import the module, at the same time. Return None if they cannot be spares."""
    modules = own_modules.current()
    second_import = second_import._replace(code={name: own.source for name, own in modules.items()})
    fork.load_in_each_process(second_import.functions)
    # The processes of services and consumers report their own failures. Only jobs must wait for a proof.
    has_jobs = contents.code is not None
    needs_trial = has_jobs and not (start.is_deploy and contents.declarations)
    known = None
    # In portable mode a process begins with an exec. And a runner's start disowns the children of `multiprocessing`.
    if platform.CAN_RUN_USER_CODE_IN_FORKS and not multiprocessing.active_children():
        files = [str(module.__file__) for module in (contents.module, *own_modules.loaded().values())]
        known = KnownImport(_first_processes(contents), change_times(files))
        if needs_trial and contents.declarations and start.known is None:
            fork.order_spares(second_import.import_early, known.processes)
    if needs_trial:
        _try_process(spec, fork, contents)
    return known


def _first_processes(contents: Contents) -> tuple[Purpose, ...]:
    """Return the processes that a start other than a deploy needs at once: the jobs' trial, replicas and members."""
    processes: list[Purpose] = []
    if contents.code is not None:
        processes.append("own")
    for declaration in contents.declarations.values():
        if isinstance(declaration, Service):
            processes.extend("actor" for _ in range(declaration.scaling.fewest))
        elif isinstance(declaration, Consumer):
            processes.extend("own" for _ in range(declaration.members))
    return tuple(processes)


def _try_process(spec: ClusterSpec, fork: Fork, contents: Contents) -> None:
    try:
        fork.check_start(spec)
    except NotReady as error:
        subject = "processes" if contents.code is None else "jobs"
        raise InvalidInput(f"the {subject} of {contents.module.__name__} cannot start: {error}") from error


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


def _refuse_shared_use(module: str, unshareable: list[str]) -> None:
    """Refuse a module whose processes must be forks, if they would read each other's data."""
    shared = ", ".join(dict.fromkeys(one for one in unshareable if one not in (LISTENER, SOCKET_PAIR)))
    if shared and LISTENER in unshareable:
        raise InvalidInput(
            f"the processes of {module} would share {shorten(shared, NAMES_CHARACTERS_MAX)}, and could read each "
            "other's data. They must be forks, because the import listens on a port. Open that connection or file in "
            "on_start or in a service's constructor"
        )


def _fork_warnings(module: str, unshareable: list[str]) -> list[str]:
    """Return a warning if the import has left threads, connections or files that forks cannot share."""
    names = ", ".join(dict.fromkeys(one for one in unshareable if one != LISTENER))
    names = shorten(names, NAMES_CHARACTERS_MAX)
    if not names:
        return []
    if LISTENER in unshareable:
        warning = (
            f"The processes of {module} are forks, because its import listens on a port. Their code can hang if it "
            f"uses one of these, so set that up in on_start or in a service's constructor: {names}"
        )
        return [warning]
    if not platform.CAN_RUN_USER_CODE_IN_FORKS:  # the user can do nothing to avoid the second import
        return []
    warning = (
        f"Each process imports {module} again, because forks cannot share {names}. "
        "So a deploy takes the time of two imports, and jobs then wait for a third. "
        "To avoid that, set such things up in on_start or in a service's constructor"
    )
    return [warning]


def _check_reservations(contents: Contents, workers: Mapping[str, int]) -> None:
    """Refuse workers that are reserved for a queue which the module does not have."""
    module = contents.module.__name__
    queues: set[str] = set()
    if contents.code is not None:
        queues.update(contents.code.queues)
    unknown = sorted(workers.keys() - queues)
    if unknown:
        known = f"{module} has no jobs"
        if queues:
            known = f"the queues of {module} are {', '.join(sorted(queues))}"
        raise InvalidInput(
            f"workers are reserved for the queue {unknown[0]!r}, but {known}; "
            f"correct the name, or end the reservation with --workers {unknown[0]}=0"
        )


def _has_used_etcd() -> bool:
    store = sys.modules.get("zcluster.adapters.etcd.store")  # importing it needs an extra
    return store is not None and bool(store.was_used())


def _close_django_connections() -> None:
    """Close the connections that Django opens again by itself."""
    conf = sys.modules.get("django.conf")
    if conf is None or not conf.settings.configured:  # Sentry merely imports it
        return
    db = sys.modules.get("django.db")
    cache = sys.modules.get("django.core.cache")
    if db is not None:
        for connection in db.connections.all(initialized_only=True):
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

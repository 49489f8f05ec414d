"""The supervisor's process as both sides of its control socket see it: how it starts, and which errors it reports.

    caller --spawn_supervisor--> `python -m zcluster.supervisor.main` --report_ready--> it accepts requests

The requests are in `supervisor.requests`. This module must stay cheap to import, since a supervisor starts with it.
"""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Final

import msgspec

from zcluster import errors
from zcluster.errors import Error
from zcluster.system import process as system
from zcluster.system import run_files
from zcluster.system.process import Process
from zcluster.transport.limits import SHORTAGES, blames_threads

Commands = dict[str, tuple[str, ...]]

DEFAULT_COMMANDS: Final[Commands] = {
    "replica": ("-m", "zcluster.node"),
    "worker": ("-m", "zcluster.tasks.worker"),
    "router": ("-m", "zcluster.tasks.router"),
    "jobs": ("-m", "zcluster.admin.job_runner"),
    "gateway": ("-m", "zcluster.gateway"),
    "archiver": ("-m", "zcluster.archive"),
}
"""How each kind of child is started: what stands between the interpreter and the child's own arguments."""
CLEANUP: Final = "zcluster.system.cleanup"
"""The module that a child of a private cluster turns into when its owner and its supervisor are gone."""
COMMANDS: Commands = DEFAULT_COMMANDS
"""The commands that supervisors started by this process use. Tests put small stand-ins here."""

START_TIMEOUT_S: Final = 30.0
CHANGE_S: Final = 60.0
"""The default time limit of a membership change. Time spent finishing the tasks of a leaving node does not count."""

_started: list[Process] = []
"""Supervisors that this process has started: collected when they have ended, so that they are no zombies of ours."""
_collecting = threading.Lock()
_meanwhile: Final[ContextVar[Callable[[], object]]] = ContextVar("meanwhile", default=lambda: None)


@contextmanager
def while_starting(work: Callable[[], object]) -> Iterator[None]:
    """Within the block, let this thread call `work` after it has spawned a supervisor, before it waits for that."""
    token = _meanwhile.set(work)
    try:
        yield
    finally:
        _meanwhile.reset(token)


def spawn_supervisor(
    directory: Path, *, owner: str | None = None, commands: Commands | None = None, successor: bool = False
) -> Process:
    """Start a supervisor and return once it answers; its children are starting then.

    A cluster that stays gets the release that is installed now. A private cluster gets the release of this process.

    Args:
        owner: see `process.owner_text`; None: a cluster that stays.
        commands: by default `COMMANDS`.
        successor: this process is the cluster's supervisor, and passes its release on.

    Raises:
        Conflict: There is one already.
        Exception: Whatever else the supervisor reports.
        Error: Raised with its last words.
    """
    collect_supervisors()
    try:
        for part in ("run", "logs"):
            (directory / part).mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise run_files.unwritable(directory, error) from None
    arguments = ["-m", "zcluster.supervisor.main", str(directory)]
    if owner is not None:
        arguments += ["--owner", owner]
    commands = commands or COMMANDS
    if commands != DEFAULT_COMMANDS:
        arguments += ["--commands", msgspec.json.encode(commands).decode()]
    read_end, write_end = os.pipe()
    log = directory / "logs" / "supervisor.log"
    try:
        arguments += ["--ready-fd", "3"]
        environment = system.child_environment(ZCLUSTER_DIRECTORY=str(directory), ZCLUSTER_PROCESS="supervisor")
        is_private = owner is not None or (directory / "run" / "owner").exists()
        process = system.spawn(
            "supervisor",
            "supervisor",
            arguments,
            environment=environment,
            log=log,
            pass_descriptor=write_end,
            installed=not (is_private or successor),
        )
    finally:
        os.close(write_end)
    try:
        _meanwhile.get()()
        text = ""
        if system.readable(read_end, START_TIMEOUT_S):
            text = os.read(read_end, 4096).decode(errors="replace")
    finally:
        os.close(read_end)
    if text == "ready":
        _started.append(process)
        return process
    system.kill_pid(process.pid)
    process.exited(5.0)
    code = process.reap()
    if text:
        raise typed_error(*text.split(": ", 1))
    if blames_threads(run_files.log_tail(log, 1)):
        raise errors.LimitReached(f"the supervisor cannot start: {SHORTAGES[errno.EAGAIN]}")
    raise Error(
        f"the supervisor did not start ({system.describe_exit(code)}); the end of {log}:\n{run_files.log_tail(log, 5)}"
    )


def collect_supervisors() -> None:
    """Reap the supervisors that this process has started and that have exited.

    Return at once if another thread is doing so. Not waiting also keeps a forked child from hanging on the lock.
    """
    if not _collecting.acquire(blocking=False):
        return
    try:
        for process in list(_started):
            if process.exited():
                _started.remove(process)
                process.reap()
    finally:
        _collecting.release()


def typed_error(name: str, text: str) -> Error:
    """The error that the supervisor reported by class name."""
    kind = getattr(errors, name, None)
    if isinstance(kind, type) and issubclass(kind, Error) and kind not in (errors.NotLeader, errors.Corrupt):
        return kind(text)
    return Error(f"{name}: {text}")


def report_ready(descriptor: int, text: str = "ready") -> None:
    """Send "ready" or "ErrorClass: text" to the parent process, if it passed a pipe."""
    if descriptor >= 0:
        with suppress(OSError):
            os.write(descriptor, text.encode()[:4000])
            os.close(descriptor)

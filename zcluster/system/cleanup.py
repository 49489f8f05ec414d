"""Ending a cluster without a supervisor's help.

`python -m zcluster.system.cleanup CLUSTER_DIRECTORY` is the last line of defence: a child of a private cluster turns
into it (exec) when it finds that the owner is gone and the supervisor has not ended it in time. The first one to get
the cluster's lock ends all the others, stopped processes included, and removes the files; the others just exit.
"""

import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from zcluster.config import ClusterSpec, load_spec
from zcluster.errors import Conflict, Error, StorageError
from zcluster.host.platform.clock import monotonic
from zcluster.system import process as system
from zcluster.system import run_files

LOCK_S = 2.0


def force_cleanup(spec: ClusterSpec, *, spare: int | None = None) -> None:
    """Kill a cluster's processes with SIGKILL, and remove its sockets and run files, without a supervisor's help.

    An ephemeral cluster loses all its files. The process with the pid `spare` is not killed.

    `spare`: a pid left alone.
    """
    end_processes(spec.path, spare=spare, strays=spec.ephemeral)
    with suppress(StorageError):  # for example a read-only disk; there is no client to notify
        run_files.remove_traces(spec.path, spec.socket_directory, everything=spec.ephemeral)


def end_processes(directory: Path, *, spare: int | None = None, strays: bool = True) -> None:
    """SIGKILL whatever lives of the cluster in a directory, and wait until it is dead.

    Args:
        spare: a pid left alone.
        strays: also the processes that no run file names, such as zygotes and runners, with their groups.
    """
    found = [system.Process.adopt(i) for i in run_files.read_run_files(directory).values() if i.pid != spare]
    processes = [p for p in found if p is not None]
    processes.sort(key=lambda p: p.identity.kind != "supervisor")  # first: it would start the others again
    for process in processes:
        system.kill_pid(process.pid)
    if strays:
        system.kill_all(directory, spare=spare)
    give_up = monotonic() + 5
    for process in processes:
        process.exited(give_up - monotonic())
        process.close()


def main(arguments: list[str]) -> int:
    """Kill a private cluster and clean up after it, unless its owner is alive or another process is doing so."""
    if not arguments:
        sys.stderr.write("this is an internal process of zcluster; use: zcluster down\n")
        return 2
    directory = Path(arguments[0]).absolute()
    try:
        owner = system.open_owner((directory / "run" / "owner").read_text("utf-8"))
        spec = load_spec(directory)
    except OSError, ValueError, Error:
        return 0  # another process was faster
    if owner is not None:
        return 0  # the owner lives: nothing to do here
    try:
        held = _take_lock(directory)
    except Conflict:
        return 0
    force_cleanup(spec, spare=os.getpid())
    run_files.unlock(held)
    return 0


def _take_lock(directory: Path) -> int:
    """Take the cluster's lock and return its descriptor. A supervisor that still holds the lock is killed.

    Raises:
        Conflict: Another process than the supervisor still holds the lock after LOCK_S.
    """
    give_up = monotonic() + LOCK_S
    while True:
        try:
            return run_files.lock(directory / "lock")
        except Conflict:
            if monotonic() > give_up:
                raise
        identity = run_files.read_run_file(directory, "supervisor")
        supervisor = system.Process.adopt(identity) if identity is not None else None
        if supervisor is not None:
            system.kill_pid(supervisor.pid)
            supervisor.exited(None)  # it may be in a long sync, and no other process would clean up later
            supervisor.close()
        else:
            time.sleep(0.02)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""Liveness locks (*marks*): proof that a process of another PID namespace is alive, where its pid is meaningless.

    <cluster>/run/NAMESPACE.PID.TICKS.alive     an empty file, which that process has locked

The supervisor, the replicas, the router, the workers and the deployed job runners each hold such a lock. So do the
members of consumer groups, and a task client that the router cannot see. It is a POSIX record lock: the kernel releases
it when the process dies, a forked child does not inherit it, and other processes can test it without acquiring it. A
process also loses the lock by closing any descriptor of the file, so a process never opens its own lock file a second
time.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from operator import call
from pathlib import Path
from typing import Final

from zcluster.base.permissions import share
from zcluster.host import platform
from zcluster.host.guest.unfaked import os
from zcluster.host.platform import Life
from zcluster.transport.liveness import ProcessWatch, start_ticks

SUFFIX: Final = ".alive"

# The descriptors of this process's lock files, including those inherited through a fork.
_held: Final[dict[Path, int]] = {}


def path_of(directory: Path | str, pid: int, ticks: int, namespace: str) -> Path:
    return Path(directory, "run", f"{namespace}.{pid}.{ticks}{SUFFIX}")


def own_id() -> tuple[int, int, str]:
    """Return this process's id, start time and PID namespace."""
    return os.getpid(), start_ticks(os.getpid()) or 0, platform.pid_namespace()


def is_foreign(namespace: str) -> bool:
    """Return whether `namespace` is another PID namespace than ours.

    An empty namespace, as in the files of an early release, counts as ours.
    """
    return namespace not in ("", platform.pid_namespace())


def hold(directory: Path | str) -> None:
    """Take this process's liveness lock in a cluster, and hold it until the process exits. Idempotent.

    Errors are ignored. Without the lock, other PID namespaces cannot tell whether this process is alive.
    """
    path = path_of(directory, *own_id())
    temporary = path.with_name(f".{path.stem}.{threading.get_ident()}")
    with suppress(OSError):
        if path.exists():
            return
        descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            os.lockf(descriptor, os.F_TLOCK, 0)
            share(temporary)
            # The file is already locked when it appears, and never replaces one that another thread has created.
            os.link(temporary, path)
        except OSError:
            os.close(descriptor)
            raise
        finally:
            temporary.unlink()
        if path in _held:  # the cluster removed the earlier file when it stopped
            os.close(_held[path])
        _held[path] = descriptor


def life(path: Path) -> Life:
    """Return whether the process of this liveness lock is alive.

    A missing file means DEAD, because a running cluster removes a file only after its process has died.
    """
    if path.name == path_of("", *own_id()).name:
        return Life.ALIVE
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except FileNotFoundError:
        return Life.DEAD
    except OSError:
        return Life.UNKNOWN
    try:
        return Life.ALIVE if _is_locked(descriptor) else Life.DEAD
    finally:
        os.close(descriptor)


def is_held_anywhere(directory: Path, pid: int, ticks: int) -> bool:
    """Return whether a process with this id and start time, in any PID namespace, holds its liveness lock."""
    return any(life(path) is Life.ALIVE for path in directory.glob(f"run/*.{pid}.{ticks}{SUFFIX}"))


def _is_locked(descriptor: int) -> bool:
    try:
        os.lockf(descriptor, os.F_TEST, 0)
    except OSError:
        return True
    return False


def remove_dead(directory: Path) -> None:
    with suppress(OSError):
        for path in (directory / "run").glob(f"*{SUFFIX}"):
            if life(path) is Life.DEAD:
                path.unlink(missing_ok=True)


class MarkWatch(ProcessWatch):
    """Watches a process through its liveness lock. There is no `fd`, so the caller must poll with `check`.

    Only `check` uses the disk, and any thread may call it.
    """

    def __init__(self, directory: Path, pid: int, ticks: int, namespace: str) -> None:
        super().__init__(pid, ticks, namespace)
        self._path = path_of(directory, pid, ticks, namespace)
        self._has_mark: bool | None = None

    def check(self) -> bool:
        if self._has_mark is None:
            self._has_mark = os.path.exists(self._path)  # a client on a read-only volume has no lock file
        self.dead = self.dead or (self._has_mark and life(self._path) is Life.DEAD)
        return self.dead


def watch(
    directory: Path, pid: int, ticks: int, namespace: str, run: Callable[[Callable[[], bool]], object] = call
) -> ProcessWatch:
    """Watch a process of any PID namespace that uses the cluster in `directory`.

    Args:
        run: runs the first check, if that needs the disk.
    """
    if not is_foreign(namespace):
        return ProcessWatch(pid, ticks)
    marked = MarkWatch(directory, pid, ticks, namespace)
    run(marked.check)
    return marked

"""Start a cluster's first processes as forks of the new supervisor, so that their common code is imported only once.

    Forker.fork --fork--> child: takes its session, files, signals, command line and environment; reports that
         |                  `--raise Forked--> the top of the supervisor's stack --> `Forked.run`: as `python -m`
         `--> the child's `Process`, or None: then the caller uses `process.spawn`

Nothing outside can tell such a child from one that `spawn` has started. It runs the same release, and it ends through
the interpreter's normal exit. Forks do share the supervisor's hash seed; `PYTHONHASHSEED=random` turns them off.

A supervisor forks only while it has one thread, which is until it opens its control socket. Every later start is an
exec. Not here: forks for users' code (`tasks.worker.zygote`). Those die with their parent and keep its identity.
"""

import gc
import importlib
import os
import runpy
import signal
import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from zcluster.host import platform
from zcluster.host.guest import modules as kept_modules
from zcluster.host.release.starting import interpreter_options, is_snapshot_file
from zcluster.system import process as system
from zcluster.system.process import Process

FORKED_MODULES: Final = {
    "zcluster.node": ("zcluster.consensus.raft", "zcluster.node.streams.feature"),
    "zcluster.tasks.router": (),
    "zcluster.tasks.worker": (),
}
"""The entry points that may run in a fork, each with the modules that it would import late in its start."""
COMMON_MODULES: Final = (
    "ctypes",
    "zcluster.host.platform.libc",
    "zcluster.transport.reactor",
    "zcluster.transport.sockets",
)
"""Slow imports that every child needs, and that the supervisor has not made yet when it forks."""


class Forked(BaseException):
    """Raised in a new child, to leave the supervisor's stack. The handlers on the way up must not clean up."""

    def __init__(self, module: str) -> None:
        super().__init__(module)
        self.module = module

    def run(self) -> None:
        """Run the child's entry point. Call this outside the `except` block, or each traceback would show this one."""
        self.__traceback__ = None
        runpy.run_module(self.module, run_name="__main__", alter_sys=True)


class Forker:
    """Forks children for as long as that is safe. Create it before this process opens a file or handles a signal.

    Args:
        own_descriptors: the open descriptors above 2 that belong to the caller. A child closes them.
    """

    def __init__(self, own_descriptors: Collection[int]) -> None:
        self._handlers = {number: signal.getsignal(number) for number in signal.valid_signals()}
        self._imported: set[str] = set()
        self._is_safe = not platform.PORTABLE and os.environ.get("PYTHONHASHSEED") != "random"
        if "gevent.monkey" in sys.modules:  # its `fork`, `close` and signals depend on an event loop
            self._is_safe = False
        # A hook of the interpreter, such as `sitecustomize`, may keep a file open. If a child closed that descriptor,
        # the hook would write to the next file that gets its number.
        if self._is_safe and not _closable_descriptors() <= set(own_descriptors):
            self._is_safe = False

    def fork(
        self, name: str, kind: str, arguments: Sequence[str], *, environment: Mapping[str, str], log: Path, alone: bool
    ) -> Process | None:
        """Start a child as `process.spawn` would, with the same arguments.

        Args:
            alone: no other child has this entry point. The child then imports its own code, on another processor.

        Returns:
            The child, or None if it has to be started by an exec. After one failure, all later children have to.

        Raises:
            Forked: This process is the child.
        """
        if not self._is_safe or arguments[0] != "-m" or arguments[1] not in FORKED_MODULES:
            return None
        modules = list(COMMON_MODULES)
        if not alone:
            modules += [f"{arguments[1]}.__main__", *FORKED_MODULES[arguments[1]]]
        self._is_safe = self._import(modules) and _has_one_thread()
        if not self._is_safe:
            return None
        run_id = system.new_run_id()
        try:
            pid = self._fork(arguments, {**environment, "ZCLUSTER_RUN_ID": run_id}, log)
        except OSError:  # the exec reports the cause if it fails too
            self._is_safe = False
            return None
        return system.own_child(pid, name, kind, run_id)

    def _import(self, modules: Sequence[str]) -> bool:
        """Import modules for the children, and return whether that has worked and has left no file open."""
        if self._imported.issuperset(modules):
            return True
        gc.disable()
        try:
            descriptors = _closable_descriptors()
            for module in modules:
                importlib.import_module(module)
                if module.endswith(".__main__"):
                    del sys.modules[module]  # a child runs it again, under the name `__main__`
            kept_modules.restore()  # or each child would visit all modules after that removal, and copy their pages
            self._imported.update(modules)
            return _closable_descriptors() == descriptors
        except Exception:  # after an exec, the child writes the traceback to its own log
            return False
        finally:
            gc.freeze()  # a collection in a child would copy every page that the children share
            gc.enable()

    def _fork(self, arguments: Sequence[str], environment: Mapping[str, str], log: Path) -> int:
        """Fork a child, and return its pid once it can be recognized as that child.

        Raises:
            OSError: The fork has failed, or the child has not reported in time. No child is left then.
            Forked: This process is the child.
        """
        sys.stdout.flush()
        sys.stderr.flush()
        read_end, write_end = os.pipe()
        # A signal for the child must wait for the child's handlers. The supervisor's would wake the supervisor.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            pid = platform.fork()
        except OSError:
            os.close(read_end)
            os.close(write_end)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            raise
        if pid == 0:
            self._become_child(arguments, environment, log, write_end)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(write_end)
        has_reported = system.readable(read_end, system.SETTLE_S) and os.read(read_end, 1)
        os.close(read_end)
        if not has_reported:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            raise ChildProcessError(f"the fork for {arguments[1]} has not started")
        return pid

    def _become_child(
        self, arguments: Sequence[str], environment: Mapping[str, str], log: Path, report: int
    ) -> NoReturn:
        """Give this fork what `process.spawn` gives a new process, and write a byte to `report`. Exit on an error.

        Raises:
            Forked: Always.
        """
        try:
            python = sys.orig_argv[0]  # `sys.executable` may be another spelling
            sys.orig_argv = [python, *interpreter_options(), "-P", *arguments]
            sys.argv[:] = ["-m", *arguments[2:]]
            platform.relabel(sys.orig_argv, environment)
            os.setsid()
            self._restore_signal_handlers()
            _replace_environment(environment)
            output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            os.dup2(output, 1)
            os.dup2(output, 2)
            for descriptor in _closable_descriptors() - {report}:
                os.close(descriptor)
            os.write(report, b"\1")
            os.close(report)
            signal.pthread_sigmask(signal.SIG_SETMASK, ())
        except BaseException:
            os._exit(1)
        raise Forked(arguments[1])

    def _restore_signal_handlers(self) -> None:
        signal.set_wakeup_fd(-1)
        for number, handler in self._handlers.items():
            if signal.getsignal(number) != handler:
                signal.signal(number, handler)


def _has_one_thread() -> bool:
    """Ask the kernel, which also knows the threads of ZeroMQ and of other C libraries."""
    try:
        return len(platform.list_threads()) == 1
    except OSError:
        return False


def _closable_descriptors() -> set[int]:
    """Return the open descriptors, except for the standard streams and the release's snapshot, which a child keeps."""
    found = set()
    for descriptor in map(int, os.listdir(platform.DESCRIPTORS)):
        with suppress(OSError):  # the listing's own descriptor is closed by now
            if descriptor > 2 and not is_snapshot_file(os.fstat(descriptor)):
                found.add(descriptor)
    return found


def _replace_environment(environment: Mapping[str, str]) -> None:
    """Change only the variables that differ: `setproctitle` finds the command line by the address of the first one."""
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    for name, value in environment.items():
        if os.environ.get(name) != value:
            os.environ[name] = value

"""The operating system's processes: their identity, starting, signalling, collecting.

What is written about them lies in `run_files`; no other file of this package calls the system. A process is named by
(boot id, pid, start ticks): the pid alone may have been given to a stranger. A zombie is dead. Every child leads a
session and a process group of its own, so a signal to the group reaches what the user's code has started, and stopped
ones too.

Threads: functions are safe from any; a `Process` belongs to its creator.
"""

import errno
import signal
import site
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import msgspec

from zcluster.errors import Error, InvalidInput, NotSupported
from zcluster.host import platform
from zcluster.host.guest import fakes, modules
from zcluster.host.guest.unfaked import os
from zcluster.host.platform import Stat
from zcluster.host.platform.clock import monotonic
from zcluster.host.release.starting import own_executable, same_release
from zcluster.transport import marks
from zcluster.transport.limits import SHORTAGES, check_closable
from zcluster.transport.liveness import works_in

boot_id, poll_ms, read_stat, readable = platform.boot_id, platform.poll_ms, platform.read_stat, platform.readable

_RUN_USER_CODE: Final = ("worker", "jobs")
"""The kinds of processes that may change their working directory and overwrite their environment block."""
SETTLE_S: Final = 3.0
"""The time limit for normally instant process operations, on a machine whose CPU or disk is saturated."""


def require_real_files() -> None:
    """Raise NotSupported under pyfakefs, where no process can be started and no cluster's files can be changed."""
    modules.restore()
    if fakes.are_files_faked():
        raise NotSupported(
            "a cluster cannot be started or managed while pyfakefs fakes the file system. Do that outside the "
            "test, or between fs.pause() and fs.resume(). Clients work under pyfakefs"
        )


def require_platform() -> None:
    """Raise an `Error` with a one-line message if zcluster cannot run on this platform."""
    if sys.platform not in ("linux", "darwin"):
        raise Error(f"zcluster runs on Linux and macOS; this is {sys.platform}. Use a container, a VM or WSL2")
    require_real_files()
    if (mode := os.environ.get(platform.VARIABLE, "")) not in ("", "portable"):
        raise InvalidInput(f"{platform.VARIABLE} is {mode!r}; set it to portable, or unset it")
    with suppress(OSError):  # a lack of descriptors is explained by `transport.limits`
        if read_stat(os.getpid()) is None:
            raise Error("zcluster cannot see its own process; mount /proc for this PID namespace")


# -- identity ---------------------------------------------------------------------------------------------------------
class Identity(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One run of one process; the content of its run file. `started_ms` is wall-clock time."""

    name: str
    kind: str
    pid: int
    start_ticks: int
    boot_id: str
    run_id: str
    started_ms: int
    namespace: str = ""  # the PID namespace; an early release's run file has neither this nor the user
    user: int = -1
    version: str = ""  # of the supervisor that started it; early releases record none
    mark: str = ""  # never stored: `read_run_file` names the mark of a process that this one cannot inspect

    @property
    def age_seconds(self) -> float:
        return max(0.0, time.time() - self.started_ms / 1000)


def read_usage(pid: int, *, children: bool = False) -> tuple[float, int]:
    """Return a process's processor time in seconds and resident memory in bytes, or zeros once it is gone.

    Args:
        children: add the processor time of those that have ended.
    """
    import psutil  # takes as long as a good part of a cluster's start: only for who wants to see these

    try:
        process = psutil.Process(pid)
        cpu = process.cpu_times()
        ended_s = cpu.children_user + cpu.children_system if children else 0.0
        return cpu.user + cpu.system + ended_s, process.memory_info().rss
    except psutil.Error:
        return 0.0, 0


def living(identity: Identity) -> Stat | None:
    """Return the state of exactly this run of a process, or None if it is dead or its pid has been reused.

    A process of another user or container cannot be inspected. Its `mark` tells whether it lives, and it is never
    reported as paused.
    """
    if identity.mark:
        if marks.life(Path(identity.mark)) is platform.Life.DEAD:
            return None
        return Stat(dead=False, paused=False, session=identity.pid, start_ticks=identity.start_ticks)
    if identity.boot_id != boot_id():
        return None
    stat = read_stat(identity.pid)
    if stat is None or stat.dead or stat.start_ticks != identity.start_ticks:
        return None
    run_id = read_environment(identity.pid).get("ZCLUSTER_RUN_ID", "")
    # A user's code may overwrite the environment block (to set a process title): there absence proves nothing.
    unmarked = identity.kind in _RUN_USER_CODE and not run_id
    return stat if unmarked or run_id == identity.run_id else None


def runs_elsewhere(identity: Identity, directory: Path) -> bool:
    """Whether the process behind a run file lives, but for another cluster: the file was copied with its directory.

    Every process of a cluster works in the cluster's directory, whatever that is called by now, except for those that
    run a user's code. Their logs are there all the same.
    """
    if identity.pid == os.getpid() or works_in(identity.pid, directory) is not False:
        return False
    log = log_path(directory, identity.name)
    return identity.kind not in _RUN_USER_CODE or not any(_is_open(identity.pid, number, log) for number in (1, 2))


def log_path(directory: Path, name: str) -> Path:
    """Return the log of a process of the cluster in `directory`. All job runners share one."""
    return directory / "logs" / ("jobs.log" if name.startswith("jobs.") else f"{name}.log")


def _is_open(pid: int, descriptor: int, path: Path) -> bool:
    """Whether this descriptor of a process is this very file."""
    try:
        return os.path.samestat(os.stat(platform.open_file(pid, descriptor)), path.stat())
    except OSError:
        return False


def read_environment(pid: int, prefix: bytes = b"ZCLUSTER_") -> dict[str, str]:
    """Return the variables with a prefix that a process was started with; none if they cannot be read."""
    return platform.environment_of(pid, prefix.decode())


def runs_other_installation(pid: int) -> bool:
    """Whether the children of a zcluster process would use another Python environment or zcluster than ours would."""
    arguments, environment = platform.command_line(pid), platform.environment_of(pid)
    if not (arguments and environment):
        return False
    return _installation(arguments[0], environment) != _installation(own_executable(), child_environment())


def _installation(executable: str, environment: dict[str, str]) -> list[str]:
    """Return the directory of the interpreter, and the first directory of PYTHONPATH that has zcluster, if any.

    Two environments may share one clone of zcluster, so that directory alone does not tell them apart.
    """
    paths = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    roots = [path for path in paths if os.path.exists(f"{path}/zcluster/__init__.py")]
    return [os.path.realpath(path) for path in (os.path.dirname(executable), *roots[:1])]


def find_processes(directory: Path | str) -> list[tuple[int, dict[str, str]]]:
    """Find the pid and environment of each live process started, even indirectly, for the cluster in `directory`.

    The list is complete before a caller kills any of them. A runner dies with its parent, and if it were missed for
    that reason, its process group would survive.
    """
    found = []
    for pid in platform.process_ids():
        if pid != os.getpid():
            variables = read_environment(pid)
            if "ZCLUSTER_RUN_ID" in variables and _is_for(pid, variables, directory):
                stat = read_stat(pid)
                if stat is not None and not stat.dead:
                    found.append((pid, variables))
    return found


def kill_all(directory: Path | str, *, spare: int | None = None) -> None:
    """SIGKILL the processes that `find_processes` lists, except `spare`, and the process groups of their dead children.

    A parent kills a child's group when it reaps the child. If the parent were killed just before, the group would
    survive, and its processes need not carry the cluster's marks.

    A process may start another between the search and its death, so the search is repeated until it finds no new one.
    """
    handled = {spare}
    while True:
        found = [(marks.get("ZCLUSTER_PROCESS") != "supervisor", pid) for pid, marks in find_processes(directory)]
        living = [pid for _, pid in sorted(found) if pid not in handled]  # supervisors first: they restart the others
        if not living:
            return
        unreaped = []
        for pid in platform.process_ids():
            with suppress(OSError):  # hidden from this user
                if (stat := read_stat(pid)) is not None and stat.dead and stat.parent in living:
                    unreaped.append(pid)
        for pid in (*unreaped, *living):
            kill_pid(pid)
        handled.update(living)


def _is_for(pid: int, variables: Mapping[str, str], directory: Path | str) -> bool:
    """Whether a process belongs to the cluster in `directory`.

    It does if that is its working directory. It also does if its environment names that path, unless it works in
    another cluster's directory, as it does after its own cluster has been moved.
    """
    if works_in(pid, directory):
        return True
    named = variables.get("ZCLUSTER_DIRECTORY", "")
    if named != str(directory):
        try:
            if not named or not os.path.samefile(named, directory):
                return False
        except OSError:
            return False
    return not os.path.exists(f"{platform.working_directory(pid)}/cluster.json")


def owner_text(pid: int | None = None) -> str:
    """Return "PID:STARTTICKS", which identifies a living process even if pids are reused. The default is this one."""
    pid = os.getpid() if pid is None else pid
    stat = read_stat(pid)
    if stat is None:
        raise Error(f"process {pid} has already exited")
    return f"{pid}:{stat.start_ticks}"


def open_owner(text: str) -> int | None:
    """A pidfd of the process that `owner_text` named, or None when it is gone."""
    pid, _, ticks = text.partition(":")
    return _open_pidfd(int(pid), int(ticks))


def _open_pidfd(pid: int, start_ticks: int) -> int | None:
    """A pidfd that certainly belongs to the process meant: opened first, verified after that."""
    try:
        descriptor = platform.open_process(pid)
    except OSError as error:
        if error.errno in platform.NO_PROCESS:
            return None
        raise
    stat = read_stat(pid)
    if stat is None or stat.dead or stat.start_ticks != start_ticks:
        os.close(descriptor)
        return None
    return descriptor


# -- processes --------------------------------------------------------------------------------------------------------
class Process:
    """A process that we have started, or one found running (`own` False: its exit code cannot be known)."""

    __slots__ = ("identity", "own", "pidfd")

    def __init__(self, identity: Identity, pidfd: int, *, own: bool) -> None:
        self.identity = identity
        self.pidfd = pidfd
        self.own = own

    @classmethod
    def adopt(cls, identity: Identity) -> Process | None:
        """A handle on a living process known from its run file; None when it is dead, or cannot be signalled."""
        if identity.mark or living(identity) is None:
            return None
        pidfd = _open_pidfd(identity.pid, identity.start_ticks)
        return None if pidfd is None else cls(identity, pidfd, own=False)

    @property
    def pid(self) -> int:
        return self.identity.pid

    def exited(self, timeout_s: float | None = 0.0) -> bool:
        """Return whether the process has exited, waiting up to `timeout_s`. A closed handle counts as exited."""
        return self.pidfd < 0 or platform.has_exited(self.pidfd, timeout_s)

    def stat(self) -> Stat | None:
        return living(self.identity)

    def signal(self, number: int) -> None:
        """Send a signal to the process's whole group. Do nothing if the process itself has exited."""
        if not self.exited():
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, number)

    def signal_leader(self, number: int) -> None:
        """Like `signal`, but spare the rest of the group."""
        if not self.exited():
            with suppress(ProcessLookupError, PermissionError):
                platform.signal_process(self.pidfd, number)

    def reap(self) -> int | None:
        """Kill the rest of the process's group, and collect its exit status. Call this after `exited`.

        Returns:
            The exit code, negative for a signal; None (unknown) for an adopted process.
        """
        stat = read_stat(self.pid)
        if (
            stat is None or stat.start_ticks == self.identity.start_ticks
        ):  # else: an adopted one, its pid reused already
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(
                    self.pid, signal.SIGKILL
                )  # before reaping it: until then no other process can get this group id
        code: int | None = None
        if self.own:
            with suppress(ChildProcessError):
                code = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        self.close()
        return code

    def close(self) -> None:
        """Release the pidfd. The process is neither signalled nor reaped."""
        if self.pidfd >= 0:
            os.close(self.pidfd)
            self.pidfd = -1


def spawn(
    name: str,
    kind: str,
    arguments: Sequence[str],
    *,
    environment: Mapping[str, str],
    log: Path,
    pass_descriptor: int | None = None,
    python: str = "",
    installed: bool = False,
    options: Sequence[str] = (),
) -> Process:
    """Start `python options... arguments...` in a session of its own, by default with the Python of this process.

    Standard input is /dev/null, both outputs are appended to `log`; `pass_descriptor` becomes descriptor 3; every other
    descriptor is closed, also those that our own parent left open. Signal mask and dispositions are the defaults,
    whatever the user's program has set. `posix_spawn` takes half a millisecond and needs no import of `subprocess`.

    A module (-m) gets this process's release of zcluster, through one more descriptor. With `python` or `installed`,
    it gets the release that is installed now.
    """
    executable = own_executable()
    if not executable:
        raise Error("zcluster cannot start processes, because sys.executable is empty in this Python")
    if getattr(sys, "frozen", False):  # each child would run the program itself again
        raise Error("a frozen program cannot start a cluster; start one with `zcluster up`, and connect to it")
    run_id = new_run_id()
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    actions: list[tuple[int, ...] | tuple[int, int, str, int, int]] = []
    if pass_descriptor is not None:
        actions.append((os.POSIX_SPAWN_DUP2, pass_descriptor, 3))
    actions += [
        (os.POSIX_SPAWN_OPEN, 0, "/dev/null", os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, str(log), flags, 0o600),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    kept = 2 if pass_descriptor is None else 3
    inherited = [descriptor for descriptor in inheritable_descriptors() if descriptor > kept]
    check_closable(inherited)
    actions += [(os.POSIX_SPAWN_CLOSE, descriptor) for descriptor in inherited]
    try:
        with ExitStack() as opened:
            if arguments[0] == "-m" and not (python or installed):
                start = opened.enter_context(same_release(arguments))
                arguments = start.arguments
                actions += start.spawn_actions
            # -P: never import from the directory that happens to be current.
            command = [python or executable, *options, "-P", *arguments]
            pid = platform.spawn_session(command, {**environment, "ZCLUSTER_RUN_ID": run_id}, actions)
    except BlockingIOError:
        raise BlockingIOError(errno.EAGAIN, f"{name} cannot start: {SHORTAGES[errno.EAGAIN]}") from None
    except FileNotFoundError:
        if not log.parent.is_dir():  # the system's error would name the Python
            raise Error(f"{name} cannot start, because the directory of its log is missing: {log.parent}") from None
        if python or os.path.exists(executable):
            raise
        raise Error(
            f"{executable} no longer exists: the virtual environment that started this cluster was moved or "
            "deleted. Restore it, or run zcluster from another environment, which then takes over the cluster"
        ) from None
    process = own_child(pid, name, kind, run_id)
    _wait_recognizable(process)
    return process


def new_run_id() -> str:
    return os.urandom(8).hex()


def own_child(pid: int, name: str, kind: str, run_id: str) -> Process:
    """Return the handle of a child that this process has just started."""
    stat = read_stat(pid)
    assert stat is not None, "a child that has not been reaped can be seen"
    return Process(_identity(pid, stat, name, kind, run_id), platform.open_process(pid), own=True)


def lacks_interpreter(pid: int) -> bool:
    """Whether the Python that a process of ours was started with is gone, so that it can start nothing with it."""
    program = next(iter(platform.command_line(pid)), "")
    return program.startswith("/") and not os.path.exists(platform.root_directory(pid) + program)


def removed_sockets(directory: Path | str, pids: Collection[int]) -> set[str]:
    """Return the sockets in a directory that have a listener but no file, and so are unreachable.

    Empty if the system does not provide this information.

    Args:
        pids: the cluster's processes. Where each process must be asked separately, only these are.
    """
    listening = map(Path, platform.listening_sockets(str(directory), pids))
    return {path.name for path in listening if not path.exists()}


def _wait_recognizable(process: Process) -> None:
    """Wait until a new child's environment can be read, which may be a moment after `posix_spawn` has returned.

    Until then `living` would not find its run id, and would report it as dead.
    """
    give_up = monotonic() + SETTLE_S
    while not read_environment(process.pid) and not process.exited() and monotonic() < give_up:
        time.sleep(0.0005)


def inheritable_descriptors() -> list[int]:
    found = []
    for entry in os.listdir(platform.DESCRIPTORS):
        with suppress(OSError):
            if os.get_inheritable(int(entry)):
                found.append(int(entry))
    return found


def _named_by_pth_files(sites: set[str]) -> set[str]:
    """Return the directories that `.pth` files add. On PYTHONPATH they would reach a deploy of another environment."""
    return {
        os.path.realpath(file.parent / line.rstrip())
        for directory in sites
        for file in Path(directory).glob("*.pth")
        if os.access(file, os.R_OK)
        for line in file.read_text("utf-8", errors="replace").splitlines()
        if line.strip() and not line.startswith(("#", "import"))
    }


def _added_import_paths(package_root: str) -> list[str]:
    """Return the `sys.path` of a program that brings its own libraries, as pex does; empty for an installed zcluster.

    The standard library is left out. So is the script's directory, whose files could hide a library, unless it holds
    zcluster or its libraries.
    """
    libraries = str(Path(msgspec.__file__).resolve().parents[1])
    needed = {libraries, package_root} if "site-packages" in package_root else {libraries}
    sites = {os.path.realpath(path) for path in (*site.getsitepackages(), site.getusersitepackages())}
    if needed <= sites or needed <= sites | _named_by_pth_files(sites):
        return []
    standard = os.path.realpath(os.path.dirname(os.__file__))
    script = os.path.dirname(os.path.realpath(getattr(sys.modules.get("__main__"), "__file__", None) or "-"))
    left_out = {standard, f"{standard}/lib-dynload", script} - {libraries, package_root}
    paths = (os.path.realpath(path) for path in sys.path if isinstance(path, str))
    return [path for path in paths if path not in left_out and os.path.exists(path)]


def child_environment(**variables: str) -> dict[str, str]:
    """Our environment for a child: without another cluster's marks, and able to import the zcluster that runs here."""
    environment = {k: v for k, v in os.environ.items() if k not in MARKS}
    paths = [os.path.abspath(p) for p in environment.get("PYTHONPATH", "").split(os.pathsep) if p]
    package_root = str(Path(__file__).resolve().parents[2])
    if "site-packages" not in package_root and package_root in {os.path.realpath(p or ".") for p in sys.path}:
        paths.append(package_root)
    paths += _added_import_paths(package_root)
    if paths:
        environment["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(paths))
    if "ZCLUSTER_COMMAND" in environment:  # it will be named from any directory
        environment["ZCLUSTER_COMMAND"] = os.path.abspath(environment["ZCLUSTER_COMMAND"])
    return {**environment, **variables}


MARKS: Final = frozenset(f"ZCLUSTER_{name}" for name in ("RUN_ID", "DIRECTORY", "TASK", "PROCESS", "OWNER", "CLEANUP"))


def identify(pid: int, name: str, run_id: str) -> Identity | None:
    """The identity of a living process, for a run file; its kind is its name. None: it is dead."""
    stat = read_stat(pid)
    if stat is None or stat.dead:
        return None
    return _identity(pid, stat, name, name, run_id)


def _identity(pid: int, stat: Stat, name: str, kind: str, run_id: str) -> Identity:
    return Identity(
        name=name,
        kind=kind,
        pid=pid,
        start_ticks=stat.start_ticks,
        boot_id=boot_id(),
        run_id=run_id,
        namespace=platform.pid_namespace(),
        user=os.geteuid(),
        started_ms=(time.time_ns() // 1_000_000) - int(stat.age_seconds * 1000),
    )


def identify_self(name: str) -> Identity:
    identity = identify(os.getpid(), name, os.environ.get("ZCLUSTER_RUN_ID", ""))
    assert identity is not None, "this process is alive"
    return identity


def wait_paused(process: Process, *, paused: bool) -> None:
    """Wait up to SETTLE_S for a SIGSTOP or SIGCONT to take effect. That takes microseconds, except during a sync."""
    give_up = monotonic() + SETTLE_S
    while (stat := process.stat()) is not None and stat.paused != paused and monotonic() < give_up:
        time.sleep(0.0005)


def kill_pid(pid: int) -> None:
    """SIGKILL to one process and, if it leads one, its group."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
    with suppress(OSError):  # by pidfd: kill(2) would end a stranger, one of whose threads has got this id meanwhile
        descriptor = platform.open_process(pid)
        try:
            platform.signal_process(descriptor, signal.SIGKILL)
        finally:
            os.close(descriptor)


def describe_exit(code: int | None) -> str:
    """Describe an exit code as "exit 1", "SIGKILL", or "unknown" for an adopted process."""
    if code is None:
        return "unknown"
    if code >= 0:
        return f"exit {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"


def signal_names() -> frozenset[str]:
    """All signals by name: "SIGKILL", ..."""
    return frozenset(s.name for s in signal.Signals)

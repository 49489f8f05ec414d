"""`python -m zcluster.tasks.worker.zygote`: the process of a node that homes are forked from, in a millisecond or two
each.

    zygote    clean and single-threaded: only what every home needs is imported
      `- template     one a program: it has imported the third-party modules that the program uses
           `- home    one a worker and program; see `home`

The homes of a program that has a fork server are forked there (see `forked`); its template passes the requests on.

A worker starts the zygote when it first needs a home (`connect`), and hands it a listening socket; the other workers of
the node find that one. It ends with the last worker, or when it was not needed for IDLE_S.

Modules that leave threads running cannot be forked safely, unless they end those by themselves before a fork, as
numerical libraries do: that is tried. Where it fails a template begins anew without the module, and homes import it.

Who ends whom: a home dies with its worker's end of the link, a template with the zygote; the kernel sees to it even if
all are killed. Before a home is collected, whatever it has started in its process group is killed too.

Threads: one, in every process here. Not here: anything of a task.
"""

from __future__ import annotations

import array
import ctypes
import fcntl
import gc
import importlib
import os
import select
import signal
import socket
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from zcluster import syscalls
from zcluster.tasks import peers
from zcluster.tasks.worker import runner, startup
from zcluster.transport.limits import restore_open_files

IDLE_S: Final = 60.0
TEMPLATE_IDLE_S: Final = 5.0
"""A template without a home for so long ends, with all that it has imported: its program has gone, for workers keep the
homes of those that are there."""
REQUEST_MAX: Final = 4096
DESCRIPTORS: Final = 7
_FD_BYTES: Final = socket.CMSG_SPACE(DESCRIPTORS * array.array("i").itemsize)
_PR_SET_PDEATHSIG: Final = 1


class Request(msgspec.Struct, array_like=True, frozen=True):
    """A worker wants a home. Along come, as descriptors: the program (a file in memory), the home's end of the link,
    the library, the board, the running-task record, and where its standard output and error go."""

    program: bytes  # its key
    marks: dict[str, str]
    sockets: str


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Request).decode


def ask(zygote: socket.socket, request: Request, descriptors: list[int]) -> None:
    """From a worker: ask for a home. Raises: OSError (the zygote is gone)."""
    assert len(descriptors) == DESCRIPTORS
    rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))
    zygote.sendmsg([_encode(request)], [rights])


def _receive(link: socket.socket) -> tuple[bytes, list[int]]:
    """(message, descriptors); an empty one when nobody is there any more."""
    message, ancillary, _, _ = link.recvmsg(REQUEST_MAX, _FD_BYTES, socket.MSG_CMSG_CLOEXEC)
    descriptors = array.array("i")
    for _, _, data in ancillary:
        descriptors.frombytes(data[: len(data) - len(data) % descriptors.itemsize])
    return message, list(descriptors)


# -- what forks --------------------------------------------------------------------------------------------------------
def _die_with_parent(parent: int) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(0)


def fork_child(run: Callable[[], None]) -> tuple[int, int]:
    """Run something in a child, which ends with it. Returns: (pid, a pidfd)."""
    parent = os.getpid()
    pid = os.fork()
    if pid:
        return pid, syscalls.pidfd_open(pid)
    code = 1
    try:
        _die_with_parent(parent)
        run()
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 1
    except BaseException:
        import traceback

        traceback.print_exc()
    finally:
        with suppress(BaseException):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code)


def _collect(pid: int) -> int:
    """The exit code of a child that has exited, negative for a signal. What it has left in its group is killed first:
    until it is collected nobody else can have that group."""
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


class Watch:
    """Descriptors that a loop waits for, and what to do about them."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self._react: dict[int, Callable[[], None]] = {}

    def add(self, descriptor: int, react: Callable[[], None], events: int = select.POLLIN) -> None:
        self._react[descriptor] = react
        self._poll.register(descriptor, events)

    def remove(self, descriptor: int) -> None:
        if self._react.pop(descriptor, None) is not None:
            self._poll.unregister(descriptor)

    def wait(self, timeout_s: float) -> bool:
        """Returns: whether anything happened."""
        found = self._poll.poll(max(0.0, timeout_s) * 1000)
        for descriptor, _ in found:
            react = self._react.get(descriptor)
            if react is not None:
                react()
        return bool(found)


# -- the node's process ------------------------------------------------------------------------------------------------
class _TemplateOf:
    """What the zygote knows about the template of a program. It keeps both ends of the link: what a template that has
    ended did not read, the next one does."""

    def __init__(self, program: int) -> None:
        self.program = program  # a file in memory
        self.ours, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.pid = 0
        self.pidfd = -1
        self.left_out: list[str] = []  # modules that leave threads running
        self.imports = True  # whether it imports any

    def close(self) -> None:
        os.close(self.program)
        self.ours.close()
        self.theirs.close()


class Zygote:
    """Forks templates, and passes requests for homes on to them."""

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self._watch = Watch()
        self._workers: dict[int, socket.socket] = {}
        self._templates: dict[bytes, _TemplateOf] = {}
        self._watch.add(listener.fileno(), self._accept)

    def run(self) -> None:
        idle_since = time.monotonic()
        while True:
            if self._templates:
                idle_since = time.monotonic()
            left_s = idle_since + IDLE_S - time.monotonic() if not self._templates else IDLE_S
            if not self._watch.wait(left_s) and not self._templates and time.monotonic() >= idle_since + IDLE_S:
                return
            if not self._workers and not self._watch.wait(0):
                return

    def _accept(self) -> None:
        worker, _ = self._listener.accept()
        self._workers[worker.fileno()] = worker
        self._watch.add(worker.fileno(), lambda: self._request(worker))

    def _request(self, worker: socket.socket) -> None:
        try:
            message, descriptors = _receive(worker)
        except OSError:
            message, descriptors = b"", []
        if not message:
            self._watch.remove(worker.fileno())
            del self._workers[worker.fileno()]
            worker.close()
            return
        request = _decode(message)
        template = self._templates.get(request.program)
        is_new = template is None
        if template is None:
            template = self._templates[request.program] = _TemplateOf(os.dup(descriptors[0]))
        ask(template.ours, request, descriptors)
        for descriptor in descriptors:
            os.close(descriptor)
        if is_new:  # now that it does not inherit what belongs to its first home
            self._fork(request.program, template)

    def _fork(self, key: bytes, template: _TemplateOf) -> None:
        template.pid, template.pidfd = fork_child(lambda: self._become(template))
        self._watch.add(template.pidfd, lambda: self._ended(key, template))

    def _become(self, template: _TemplateOf) -> None:
        """In the child."""
        self._listener.close()
        for worker in self._workers.values():
            worker.close()
        for other in self._templates.values():
            if other is not template:
                other.close()
                os.close(other.pidfd)
        template.ours.close()
        restore_open_files()  # the worker and the zygote need many: several for each program
        program = _read_all(template.program)
        os.close(template.program)
        Template(template.theirs, program, template.left_out if template.imports else None).run()

    def _ended(self, key: bytes, template: _TemplateOf) -> None:
        self._watch.remove(template.pidfd)
        os.close(template.pidfd)
        code = _collect(template.pid)
        unread = select.poll()
        unread.register(template.theirs, select.POLLIN)
        if code == EXIT_THREADS:
            message, _ = _receive(template.ours)
            template.left_out.append(message.decode())
        elif not unread.poll(0) or not (template.imports or code == EXIT_IDLE):
            # With the requests that it has not read their descriptors are closed: so the workers hear of it.
            del self._templates[key]
            template.close()
            return
        elif code != EXIT_IDLE:
            template.imports = False  # perhaps one of them ends the process: the next template finds out which
        self._fork(key, template)


# -- a program's process -----------------------------------------------------------------------------------------------
EXIT_THREADS: Final = 70
"""A template has found a module that leaves threads running; it has said which."""
EXIT_IDLE: Final = 71
"""It was not needed; what has been asked of it meanwhile is for the next one."""


class Forker(ABC):
    """Forks homes, and reports their ends to their workers."""

    def __init__(self) -> None:
        self._watch = Watch()
        self._runners: dict[socket.socket, int] = {}  # each home's end of its link -> its pid, 0 once it is collected

    @abstractmethod
    def _enter_child(self) -> None:
        """In a new home: close what belongs to its parent."""

    def _fork_runner(self, requests: socket.socket) -> bool:
        """Serve one request. False: the connection has ended."""
        try:
            message, descriptors = _receive(requests)
        except ConnectionError:
            return False
        if not message:
            return False
        request, program = _decode(message), _read_all(descriptors[0])
        os.close(descriptors[0])
        end = socket.socket(fileno=descriptors[1])
        end.setblocking(True)
        try:
            pid, pidfd = fork_child(lambda: self._become(request, program, end, *descriptors[2:]))
        except OSError as error:
            _complain(descriptors, f"no process can be forked for a task: {error}")
            end.close()
            return True
        finally:
            for descriptor in descriptors[2:]:
                os.close(descriptor)
        self._runners[end] = pid
        # Readiness is the home's business; we are told only when the worker's end is gone.
        self._watch.add(end.fileno(), lambda: self._abandoned(pid, end), 0)
        self._watch.add(pidfd, lambda: self._ended(pid, pidfd, end))
        return True

    def _kill_runners(self) -> None:
        """Kill all homes with what they have started, and collect them."""
        running = [pid for pid in self._runners.values() if pid]
        for pid in running:
            os.kill(pid, signal.SIGKILL)
        for pid in running:
            _collect(pid)

    def _abandoned(self, pid: int, end: socket.socket) -> None:
        """The worker has closed the link, or is dead."""
        self._watch.remove(end.fileno())
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)  # it may not lead its group yet

    def _ended(self, pid: int, pidfd: int, end: socket.socket) -> None:
        self._watch.remove(pidfd)
        os.close(pidfd)
        self._runners[end] = 0
        self._tell(end, runner.NOTICE + runner.encode(runner.Exited(_collect(pid))))

    def _tell(self, end: socket.socket, message: bytes) -> None:
        """The last word about a home, as soon as its worker has room for it."""
        self._watch.remove(end.fileno())
        try:
            end.send(message, socket.MSG_DONTWAIT)
        except BlockingIOError:
            self._watch.add(end.fileno(), lambda: self._tell(end, message), select.POLLOUT)
            return
        except OSError:
            pass  # the worker is gone
        del self._runners[end]
        end.close()

    def _become(self, request: Request, program: bytes, end: socket.socket, *descriptors: int) -> None:
        """In the child: a home."""
        library, board, record, output, errors = descriptors
        os.setsid()
        self._enter_child()
        for other in self._runners:
            other.close()
        os.dup2(output, 1)
        os.dup2(errors, 2)
        os.close(output)
        os.close(errors)
        runner.main(end, library, board, record, program, request.marks, request.sockets)


class Template(Forker):
    """Imports what the program's homes will need, and forks them; or passes requests on to the program's fork server.

    Templates of older versions call the constructor and `run`: see `startup`.
    """

    def __init__(self, link: socket.socket, program: bytes, left_out: list[str] | None) -> None:
        super().__init__()
        self._link = link
        self._program = program
        self._left_out = left_out
        self._fork_address = startup.read(program).fork_address
        self._fork_server: socket.socket | None = None

    def run(self) -> None:
        if self._fork_address:
            self._watch.add(self._link.fileno(), self._pass_on)
        else:
            self._import_modules()
            gc.collect()
            gc.freeze()  # collections in a home do not touch, and so copy, what all share
            self._watch.add(self._link.fileno(), self._request)
        while self._watch.wait(TEMPLATE_IDLE_S) or self._runners or self._fork_server is not None:
            pass
        sys.exit(EXIT_IDLE)

    def _import_modules(self) -> None:
        from zcluster.tasks.shipping.namespace import modules_to_preload, use_path
        from zcluster.tasks.shipping.preparation import fatal_imports

        use_path(self._program)
        if self._left_out is None:  # an import has ended the template before this one
            fatal_imports.update(filter(_ends_its_importer, modules_to_preload(self._program)))
            return
        for name in modules_to_preload(self._program):
            if name in sys.modules or name in self._left_out:
                continue
            with suppress(BaseException):  # it will fail where it is used, and say so there
                importlib.import_module(name)
            if _threads() > 1 and not _threads_end_before_a_fork():
                self._link.send(name.encode())
                os._exit(EXIT_THREADS)

    def _request(self) -> None:
        if not self._fork_runner(self._link):
            os._exit(0)  # no zygote any more; the homes end with us

    def _enter_child(self) -> None:
        self._link.close()

    def _pass_on(self) -> None:
        message, descriptors = _receive(self._link)
        if not message:
            os._exit(0)
        try:
            if self._fork_server is None:
                self._fork_server = peers.connect(self._fork_address)
                self._watch.add(self._fork_server.fileno(), self._fork_server_gone)
            ask(self._fork_server, _decode(message), descriptors)
        except OSError as error:
            _complain(
                descriptors,
                f"the fork of the program that starts its workers' processes cannot be reached ({error}). If it was "
                "killed, create a new executor; if the cluster runs in another container, leave out mp_context",
            )
        for descriptor in descriptors:
            os.close(descriptor)

    def _fork_server_gone(self) -> None:
        assert self._fork_server is not None
        self._watch.remove(self._fork_server.fileno())
        self._fork_server.close()
        self._fork_server = None


def _ends_its_importer(module: str) -> bool:
    """Try an import in a child process."""

    def attempt() -> None:
        with suppress(BaseException):
            importlib.import_module(module)

    pid, pidfd = fork_child(attempt)
    os.close(pidfd)
    return _collect(pid) != 0


def _complain(descriptors: list[int], text: str) -> None:
    """Write to the standard error of a home that cannot be started. The worker logs it and sends it to the program."""
    with suppress(OSError):
        os.write(descriptors[-1], f"zcluster: {text}\n".encode())


def _read_all(file: int) -> bytes:
    """What a file holds, without moving its position."""
    size = os.fstat(file).st_size
    found = b""
    while len(found) < size:
        found += os.pread(file, size - len(found), len(found))
    return found


def _threads() -> int:
    return len(os.listdir("/proc/self/task"))


def _threads_end_before_a_fork() -> bool:
    """Fork, and look whether the threads were ended for it."""
    pid = os.fork()
    if not pid:
        os._exit(0)
    os.waitpid(pid, 0)
    return _threads() == 1


# -- from a worker -----------------------------------------------------------------------------------------------------
LOCK_S: Final = 0.1


def connect(path: str) -> socket.socket:
    """A connection to the node's zygote, which listens at `path` and is started if there is none.

    Raises: OSError.
    """
    found = _try(path)
    if found is not None:
        return found
    with open(f"{path}.lock", "w") as file:
        locked = _lock(file.fileno())
        try:
            found = _try(path)
            if found is None:
                _start(path)
                found = _try(path)
            if found is None:
                raise ConnectionRefusedError(f"{path} is gone")
            return found
        finally:
            if locked:
                fcntl.flock(file, fcntl.LOCK_UN)


def _lock(descriptor: int) -> bool:
    """Who holds the lock is done in a millisecond, or stopped: then two zygotes do no harm."""
    give_up = time.monotonic() + LOCK_S
    while time.monotonic() < give_up:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        except BlockingIOError:
            time.sleep(0.001)
    return False


def _try(path: str) -> socket.socket | None:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        connection.connect(path)
    except (FileNotFoundError, ConnectionRefusedError):
        connection.close()
        return None
    return connection


def _start(path: str) -> None:
    """Start a zygote that serves `path`. Requests may be sent at once: they wait until it is there."""
    with _listen(path) as listener:
        syscalls.spawn_session(
            [sys.executable, "-P", "-m", "zcluster.tasks.worker.zygote"],
            os.environ,
            [(os.POSIX_SPAWN_DUP2, listener.fileno(), 3)],
        )


def _listen(path: str) -> socket.socket:
    """In the place of a zygote that is gone, if there was one."""
    temporary = f"{path}.{os.getpid()}"
    with suppress(FileNotFoundError):
        os.unlink(temporary)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(temporary)
    listener.listen(256)
    os.rename(temporary, path)
    return listener


def fork_early(path: str) -> socket.socket:
    """For a worker that will soon need homes, before it opens anything or has a thread: the zygote is a copy of it,
    which saves starting Python. Returns: a connection to it. Raises: OSError."""
    listener = _listen(path)
    if os.fork():
        listener.close()
        connection = _try(path)
        if connection is None:
            raise ConnectionRefusedError(f"{path} is gone")
        return connection
    os.setsid()
    _serve(listener)
    os._exit(0)


def _serve(listener: socket.socket) -> None:
    importlib.import_module("zcluster.tasks.shipping.namespace")  # once for all homes
    Zygote(listener).run()


if __name__ == "__main__":
    os.set_inheritable(3, False)
    _serve(socket.socket(fileno=3))

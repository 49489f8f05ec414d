"""A user's balancing policy, `balance="module:function"`: the records that it sees, and the process that runs it.

    def choose(task: TaskInfo, workers: list[WorkerInfo]) -> WorkerInfo:
        return min(workers, key=lambda worker: worker.load)

The function never runs in the router or in `zcluster up`, so it cannot block or crash those processes. A
`PolicyProcess` imports the function, and answers one question at a time over a socket:

    process --Reply--> parent      once, after the import: an error, or an empty reply
    parent  --Question--> process --Reply--> parent

`check_policy` tries the import before a cluster starts. `router.user_policy` asks the questions.

The function is asked about the next task whenever a worker is idle:
  * It gets the workers in the order of their names, without those that are paused or shutting down.
  * If it chooses a busy worker, the task waits for that worker. If that worker already holds 128 tasks, the whole queue
    waits.
  * For a `map`, the function places whole chunks, as every policy does. So the workers may get different numbers of
    calls.
  * If it raises an exception or returns no worker, `least_loaded` places that task.
  * If it takes more than 5 s, dies or cannot be imported, `least_loaded` places all tasks until the router restarts.
  * Its printed output goes to `zcluster logs router`.
"""

import importlib
import inspect
import os
import reprlib
import subprocess
import sys
import sysconfig
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

import msgspec

from zcluster.base.signatures import read_signature
from zcluster.errors import InvalidInput
from zcluster.host.platform import peers
from zcluster.host.release.starting import same_release

IMPORT_S: Final = 30
MESSAGE_BYTES_MAX: Final = 1 << 20
TEXT_MAX: Final = 200
"""Function names, and the messages of a policy's own exceptions, are truncated to this many characters."""
_is_policy_process = False
_PACKAGE_ROOT: Final = os.path.abspath(__file__).rsplit(os.sep, 3)[0]
_MAIN: Final = f"import sys; sys.path.append({_PACKAGE_ROOT!r}); from {__name__} import main; main(*sys.argv[1:])"


class TaskInfo(msgspec.Struct, frozen=True, array_like=True):
    """The task that needs a worker.

    Attributes:
        function: its name as `zcluster tasks` shows it: "module:function", or the option `name`.
        expected_s: the moving average of the function's run time, in seconds; 0.001 until a run has finished.
        priority: the task's option `priority`.
        attempt: the number of this attempt, which is 1 for the task's first run.
        queued: the number of tasks that are waiting in the router, including this one.
    """

    function: str
    expected_s: float
    priority: int
    attempt: int
    queued: int


class WorkerInfo(msgspec.Struct, frozen=True, array_like=True):
    """A worker that can be given the task.

    Attributes:
        name: the worker's name, such as "n1.w2".
        node: the name of its node, such as "n1".
        load: the number of tasks that it holds, including the running one; 0 if it is idle.
        expected_s: the sum of `expected_s` of those tasks.
        done: the number of tasks that it has finished.
        last_function: the function of the task that it was given last; empty if there is none.
    """

    name: str
    node: str
    load: int
    expected_s: float
    done: int
    last_function: str


class Question(msgspec.Struct, array_like=True):
    task: TaskInfo
    workers: list[WorkerInfo]


class Reply(msgspec.Struct, array_like=True):
    """The name of the chosen worker, or an error in one line with its traceback."""

    worker: str = ""
    error: str = ""
    traceback: str = ""


# -- the parent's side ------------------------------------------------------------------------------------------------
class PolicyProcess:
    """A child process that runs a policy.

    Args:
        policy: "module:function".
        paths: the directories in which to look for the module; the first is also the working directory.
        quiet: discard what the module prints. Otherwise it goes to this process's output.

    Raises:
        OSError: The process or its socket cannot be created.
    """

    def __init__(self, policy: str, paths: Sequence[str], *, quiet: bool = False) -> None:
        self.socket, theirs = peers.message_pair()
        output = subprocess.DEVNULL if quiet else None
        try:
            with same_release(["-c", _MAIN, str(theirs.fileno()), policy, *paths]) as start:
                self._process = subprocess.Popen(
                    [sys.executable, "-P", "-u", *start.arguments],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    pass_fds=[theirs.fileno(), *start.descriptors],
                )
        except OSError:
            self.socket.close()
            raise
        finally:
            theirs.close()

    def ask(self, question: Question) -> None:
        """Send a question to the policy's process.

        Raises:
            OSError: The process has ended, or takes no more questions.
        """
        self.socket.send(msgspec.msgpack.encode(question))

    def receive(self) -> Reply | None:
        """Return the next reply, or None if the process has ended.

        Raises:
            BlockingIOError: No reply is waiting, and the socket does not block.
            TimeoutError: No reply came within the socket's timeout.
        """
        try:
            return msgspec.msgpack.decode(self.socket.recv(1 << 16), type=Reply)
        except ConnectionError, msgspec.DecodeError:
            return None

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        self.socket.close()


def search_paths(earlier: Iterable[str] = ()) -> tuple[str, ...]:
    """Return the working directory, the directories of this program's own modules, and then the `earlier` ones.

    Python's own directories are left out, so that the list stays valid when the cluster moves to another Python
    installation.
    """
    python = tuple(os.path.join(sysconfig.get_path(name), "") for name in ("stdlib", "purelib", "platlib", "scripts"))
    paths: list[str] = []
    for path in (".", *sys.path):
        with suppress(OSError, UnicodeEncodeError):  # the directory has been removed, or JSON cannot hold its name
            absolute = os.path.abspath(path).encode().decode()
            if path == "." or (os.path.isdir(absolute) and not os.path.join(absolute, "").startswith(python)):
                paths.append(absolute)
    return tuple(dict.fromkeys((*paths, *earlier)))


def check_policy(policy: str, paths: Sequence[str]) -> None:
    """Import a policy in a process of its own, and check its signature.

    Raises:
        InvalidInput: The import fails or takes too long, or the policy is not a plain function of two arguments.
    """
    if _is_policy_process:
        raise InvalidInput('the module starts a cluster when it is imported; put that under if __name__ == "__main__"')
    process = PolicyProcess(policy, paths, quiet=True)
    try:
        process.socket.settimeout(IMPORT_S)
        reply = process.receive() or Reply(error="the process that imported it has died")
    except TimeoutError:
        reply = Reply(error=f"importing it takes more than {IMPORT_S} s")
    finally:
        process.close()
    if reply.error:
        raise InvalidInput(f"balance {policy!r} cannot be used: {reply.error}")


# -- the policy's process ---------------------------------------------------------------------------------------------
Policy = Callable[[TaskInfo, list[WorkerInfo]], object]


def _load(policy: str, paths: Sequence[str]) -> Policy:
    """Import the policy that `module:name` names.

    Raises:
        InvalidInput: There is no such policy.
        Exception: The module raised an exception while it was imported.
    """
    module_name, _, name = policy.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):
            raise
        place = f" in {paths[0]} or" if paths else ""
        raise InvalidInput(f"there is no module {module_name}{place} on Python's path") from None
    try:
        function: Policy = attrgetter(name)(module)
    except AttributeError:
        raise InvalidInput(f"{getattr(module, '__file__', None) or module_name} has no function {name}") from None
    try:
        with suppress(ValueError):  # a compiled function may have no signature
            read_signature(function).bind("task", "workers")
        usable = not inspect.iscoroutinefunction(function)
    except TypeError:
        usable = False
    if not usable:
        raise InvalidInput(f"{name} must be a plain function of two arguments: def {name}(task, workers)")
    return function


def _answer(function: Policy, question: Question) -> Reply:
    chosen = function(question.task, list(question.workers))
    if isinstance(chosen, WorkerInfo) and chosen in question.workers:
        return Reply(chosen.name)
    raise InvalidInput(f"it returned {reprlib.repr(chosen)}, which is not one of the workers that it was given")


def _failure(error: BaseException) -> Reply:
    """Describe an error as a `Reply`. An error in the user's code is given with its file, line and traceback."""
    if isinstance(error, InvalidInput):
        line, trace = str(error)[: 5 * TEXT_MAX], ""
    else:
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename != __file__]
        frames = [frame for frame in frames if "importlib" not in frame.filename]
        place = f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else ""
        line = f"{type(error).__name__}: {str(error)[:TEXT_MAX]}{place}"
        trace = "".join(traceback.format_exception(error))[-8000:]
    line, trace = (text.encode(errors="replace").decode() for text in (" ".join(line.split()), trace))
    return Reply(error=line, traceback=trace)


def main(descriptor: str, policy: str, *paths: str) -> None:
    """Import the policy, and answer questions until the parent closes the socket."""
    global _is_policy_process
    _is_policy_process = True
    parent = peers.message_socket(int(descriptor))
    parent.set_inheritable(False)
    encode, decode = msgspec.msgpack.encode, msgspec.msgpack.Decoder(Question).decode
    sys.path[:0] = paths
    with suppress(OSError, IndexError):
        os.chdir(paths[0])
    with parent, suppress(ConnectionError):
        try:
            function = _load(policy, paths)
        except BaseException as error:
            parent.send(encode(_failure(error)))
            return
        parent.send(encode(Reply()))
        while question := parent.recv(MESSAGE_BYTES_MAX):
            try:
                reply = _answer(function, decode(question))
            except BaseException as error:
                reply = _failure(error)
            parent.send(encode(reply))

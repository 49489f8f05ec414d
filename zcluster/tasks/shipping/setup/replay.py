"""Repeat in a runner a library call that `replay_plan` has chosen from the top of the script.

The call has already had its effect on the outside world, in the program. So while it is repeated, it may not write
files, use connections or a cluster, or start processes or threads. This guards against accidents; it is no sandbox.
"""

import copy
import importlib
import logging
import os
import re
import sys
import threading
import types
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals import merging
from zcluster.tasks.shipping.globals.changes import Snapshot, all_unchanged, snapshot
from zcluster.tasks.shipping.pickling import rebuild
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.pickler import FINGERPRINT, Pickler
from zcluster.tasks.shipping.pickling.placeholders import is_unavailable
from zcluster.tasks.shipping.pickling.plain import Keep
from zcluster.tasks.shipping.pickling.value_types import is_frozen

_OUTSIDE_EFFECTS: Final = re.compile(
    r"os\.(remove|rename|rmdir|mkdir|truncate|link|symlink|chmod|system|fork|exec|spawn|posix_spawn|kill)|shutil\..*"
    r"|socket\.(connect|bind|sendto)|subprocess\.Popen|sqlite3\.connect|builtins\.input|_thread\.start_\w+"
)
_REQUESTS: Final = frozenset(("send", "sendall", "sendmsg", "execute", "executemany", "executescript", "_connect"))
_CLIENTS: Final = ("zcluster.api", "zcluster.executor", "zcluster.client.", "zcluster.tasks.client.")
_DONE: Final = re.compile(r"already|duplicate|\bexists|\bonce\b|\btwice\b", re.IGNORECASE)
CALLEES: Final = "_zcluster_callees"
"""The parameter whose default gives an excerpt the excerpts of the functions that it calls."""


class Step(NamedTuple):
    """An import (`data` is empty and `text` is the module), or a call to repeat.

    Attributes:
        turn: tells apart the calls that one line makes.
        data: the pickle of a module's name and of operations, each of which applies to the result of the one before.
        reads: the globals of the script that `data` refers to.
        tolerant: the script catches the call's exceptions.
        library: the package that lacks the program's set-up if the call fails. Empty if that is not certain.
    """

    line: int
    text: str
    turn: int = 0
    data: bytes = b""
    reads: tuple[GlobalName, ...] = ()
    tolerant: bool = False
    library: str = ""


def run(step: Step) -> None:
    """Repeat a call.

    Raises:
        Exception: Its exception, or PermissionError if it tries to act outside the process.
    """
    _Guard.has_stopped = False
    module, operations = rebuild.load(step.data)
    value = importlib.import_module(module)
    try:
        for operation in operations:
            if isinstance(operation, Excerpt):
                operation.run()
            else:
                value = _guarded(operation, value)
    except Exception as error:
        if not step.tolerant or isinstance(error, PermissionError):
            raise


def is_needless(error: BaseException) -> bool:
    """Return whether a call was stopped, or says that its work is done. Tasks may then lack nothing."""
    return _Guard.has_stopped or isinstance(error, FileExistsError) or bool(_DONE.search(str(error)))


class Excerpt(NamedTuple):
    """A function that `excerpts` has cut from the script, and the script's variables that it may change."""

    function: Any
    variables: list[str]

    def run(self) -> None:
        """Call the function. The program has its output and its changes to the variables already, so drop those."""
        _check_globals(self.function)
        namespace = self.function.__globals__
        with ExitStack() as undo:
            bindings = namespace.copy()
            undo.callback(namespace.update, bindings)
            for name in self.variables:
                value = namespace.get(name)
                if not is_frozen(value):
                    with suppress(Exception):  # a lock, for example, has no copy
                        undo.callback(_restore, bindings, name, copy.deepcopy(value), snapshot(value, _fingerprint))
            _silence(undo)
            _guarded(self.function)


def _check_globals(function: Any) -> None:
    """Raise LookupError rather than hand a placeholder to a library, which would then fail in every task."""
    for name in analyze(function.__code__).reads:
        if is_unavailable(function.__globals__.get(name)):
            raise LookupError(f"`{name}` cannot be pickled")
    for callee in function.__kwdefaults__[CALLEES]:
        _check_globals(callee)


def _fingerprint(value: Any, keep: Keep | None) -> bytes:
    return Pickler(FINGERPRINT, {}, keep, lenient=True).dumps(value)


def _restore(bindings: dict[str, Any], name: str, original: Any, taken: Snapshot) -> None:
    if not all_unchanged([taken]):
        bindings[name] = merging.refill(bindings[name], original)


def _silence(undo: ExitStack) -> None:
    """Discard log records and output. `sys.stdout` stays the same object, because a library may keep it."""
    undo.callback(logging.disable, logging.root.manager.disable)
    logging.disable()
    for descriptor, stream in ((1, sys.stdout), (2, sys.stderr)):
        stream.flush()
        saved = os.dup(descriptor)
        undo.callback(os.close, saved)
        undo.callback(os.dup2, saved, descriptor)
        undo.callback(stream.flush)
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), descriptor)


def _guarded(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of a call, or raise PermissionError if it tries to act outside the process."""
    if not _Guard.installed:  # a hook cannot be removed, so only runners with such calls get one
        _Guard.installed = True
        sys.addaudithook(_Guard.hook)
    _Guard.thread, profile = threading.get_ident(), sys.getprofile()
    try:
        if profile is None:  # a profiler that is written in C could not be restored
            sys.setprofile(_refuse_requests)
        return function(*arguments)
    except _Request as request:
        _Guard.has_stopped = True
        raise PermissionError(f"repeating it would act outside the worker's process: {request}") from None
    finally:
        _Guard.thread = 0
        if profile is None:
            sys.setprofile(None)


class _Guard:
    """An audit hook that refuses effects outside the process while a call is repeated. Imports are exempt."""

    thread = 0
    installed = False
    has_stopped = False  # a library may raise another exception in place of the guard's

    @staticmethod
    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if not _Guard.thread or _Guard.thread != threading.get_ident():
            return
        writes = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        if (writes or _OUTSIDE_EFFECTS.fullmatch(event)) and not _is_importing():
            _Guard.has_stopped = True
            effect = "writing a file" if writes else event
            raise PermissionError(f"repeating it would act outside the worker's process: {effect}")


class _Request(BaseException):
    """Aborts a request. It is no Exception, so that a library cannot catch it and retry."""


def _refuse_requests(frame: types.FrameType, event: str, function: Any) -> None:
    """Refuse requests on a connection that an import has opened. They raise no audit event, hence a profile hook."""
    if event == "c_call":
        owner = type(getattr(function, "__self__", None)).__name__
        sends = function.__name__ in _REQUESTS and owner not in ("generator", "coroutine")
        if (sends or (function.__name__, owner) == ("write", "_SSLSocket")) and not _is_importing():
            raise _Request(function.__name__)
    elif event == "call" and str(frame.f_globals.get("__name__")).startswith(_CLIENTS) and not _is_importing():
        raise _Request("using a cluster")  # a client may leave the sending to its thread


def _is_importing() -> bool:
    frame: types.FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not run.__code__:
        if "importlib._bootstrap" in frame.f_code.co_filename:
            return True
        frame = frame.f_back
    return False

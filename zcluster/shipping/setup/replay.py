"""Repeat in a runner a library call that `replay_plan` has chosen from the top of the script.

The call has already had its effect on the outside world, in the program. So while it is repeated, it may not write
files, use connections, or start processes or threads. This guards against accidents; it is no sandbox.
"""

from __future__ import annotations

import importlib
import os
import re
import sys
import threading
import types
from typing import Any, Final, NamedTuple

from zcluster.shipping.definitions import GlobalName
from zcluster.shipping.pickling import rebuild

_OUTSIDE_EFFECTS: Final = re.compile(
    r"os\.(remove|rename|rmdir|mkdir|truncate|link|symlink|chmod|system|fork|exec|spawn|posix_spawn|kill)|shutil\..*"
    r"|socket\.(connect|bind|sendto)|subprocess\.Popen|sqlite3\.connect|builtins\.input|_thread\.start_\w+"
)
_REQUESTS: Final = frozenset(("send", "sendall", "sendmsg", "execute", "executemany", "executescript", "_connect"))


class Step(NamedTuple):
    """An import (`data` is empty and `text` is the module), or a call to repeat.

    Attributes:
        turn: tells apart the calls that one line makes.
        data: the pickle of a module's name and of operations, each of which applies to the result of the one before.
        reads: the globals of the script that `data` refers to.
        tolerant: the script catches the call's exceptions.
    """

    line: int
    text: str
    turn: int = 0
    data: bytes = b""
    reads: tuple[GlobalName, ...] = ()
    tolerant: bool = False


def run(step: Step) -> None:
    """Repeat a call.

    Raises:
        Exception: Its exception, or PermissionError if it tries to act outside the process.
    """
    module, operations = rebuild.load(step.data)
    value = importlib.import_module(module)
    if not _Guard.installed:  # a hook cannot be removed, so only runners with such calls get one
        _Guard.installed = True
        sys.addaudithook(_Guard.hook)
    _Guard.thread, profile = threading.get_ident(), sys.getprofile()
    try:
        if profile is None:  # a profiler that is written in C could not be restored
            sys.setprofile(_refuse_requests)
        for operation in operations:
            value = operation(value)
    except _Request as request:
        raise PermissionError(f"repeating it would act outside the worker's process: {request}") from None
    except Exception as error:
        if not step.tolerant or isinstance(error, PermissionError):
            raise
    finally:
        _Guard.thread = 0
        if profile is None:
            sys.setprofile(None)


class _Guard:
    """An audit hook that refuses effects outside the process while a call is repeated. Imports are exempt."""

    thread = 0
    installed = False

    @staticmethod
    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if not _Guard.thread or _Guard.thread != threading.get_ident():
            return
        writes = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        if (writes or _OUTSIDE_EFFECTS.fullmatch(event)) and not _is_importing():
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


def _is_importing() -> bool:
    frame: types.FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not run.__code__:
        if "importlib._bootstrap" in frame.f_code.co_filename:
            return True
        frame = frame.f_back
    return False

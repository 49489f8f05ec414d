"""The stacks of jobs: where one was at its timeout, and which frames of an exception are its own.

The job's process describes the stack in the format of `faulthandler`, which works even while C code blocks the
interpreter. The job runner turns that into a traceback.
"""

from __future__ import annotations

import os
import re
import traceback
from collections.abc import Iterable
from itertools import takewhile
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

import zcluster

if TYPE_CHECKING:
    import asyncio

_FRAME: Final = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
_CALLERS: Final = tuple(
    os.path.join("zcluster", "jobs", name) for name in ("execute.py", "hooks.py", "workflow/branches/loop.py")
)
"""The files that call a job's own code."""
_BETWEEN: Final = ("/jobs/workflow/event_loop.py", "/concurrent/futures/_base.py", "/contextlib.py")


def of_frame(frame: FrameType | None) -> str:
    """Describe the stack of a thread, given its innermost frame."""
    return "" if frame is None else _describe(outer for outer, _ in traceback.walk_stack(frame))


def of_task(task: asyncio.Task[Any]) -> str:
    """Describe the chain of coroutines in which a task waits."""
    frames: list[FrameType] = []
    awaited: object = task.get_coro()
    while frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None):
        frames.append(frame)
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
    return _describe(reversed(frames))


def _describe(frames: Iterable[FrameType]) -> str:
    return "".join(f'  File "{f.f_code.co_filename}", line {f.f_lineno} in {f.f_code.co_name}\n' for f in frames)


def count_callers(error: BaseException) -> int:
    """Return the number of frames at the top of an exception's traceback that come before the job's own."""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    is_machinery = (file.endswith((*_CALLERS, *_BETWEEN)) or "/asyncio/" in file for file in files)
    return sum(1 for _ in takewhile(bool, is_machinery))


def without_own_frames(text: str) -> str:
    """Remove the frames of zcluster and of the standard library's wrappers from a formatted traceback."""
    own = "|".join(map(re.escape, (os.path.dirname(zcluster.__file__), os.path.dirname(os.__file__) + "/contextlib")))
    return re.sub(rf'(?m)^  File "(?:{own}).*\n(?:    .*\n)*', "", text)


def as_traceback(stack: str, error: str) -> str:
    """Return a described stack as the traceback of an error, or an empty string if it has no frame of the job."""
    frames = []
    for file, line, function in _FRAME.findall(stack):
        if file.endswith(_CALLERS):
            break
        frames.append(traceback.FrameSummary(file, int(line), function))
    else:
        if not stack.endswith("  ...\n"):  # it is not a deep stack that was cut off, but that of another thread
            return ""
    if not frames:
        return ""
    return "".join(["Traceback (most recent call last):\n", *traceback.format_list(frames[::-1]), error, "\n"])

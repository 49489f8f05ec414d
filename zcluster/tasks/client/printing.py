"""Write the output of tasks to this program's `sys.stdout` and `sys.stderr`.

The streams are looked up for every write, so that notebooks and `redirect_stdout` receive the output too.
"""

import io
import select
import sys
from contextlib import suppress
from typing import Any


def room_in(stream: int, timeout_s: float) -> int:
    """Return how many bytes a stream of this program takes without blocking. Wait up to `timeout_s` for its reader."""
    target = {1: sys.stdout, 2: sys.stderr}.get(stream)
    with suppress(OSError, ValueError):  # the stream is closed, or has no descriptor
        if type(target) is io.TextIOWrapper and not target.seekable():
            poll = select.poll()
            poll.register(target.fileno(), select.POLLOUT)
            return select.PIPE_BUF if poll.poll(timeout_s * 1000) else 0
    return sys.maxsize


def show_output(worker: str, stream: int, lines: bytes) -> None:
    """Write whole lines of a task's output to the corresponding stream of this program."""
    _write(sys.stdout if stream == 1 else sys.stderr, lines)


def show_output_on_stderr(worker: str, stream: int, lines: bytes) -> None:
    """Write whole lines of a task to standard error, whichever stream the task used."""
    _write(sys.stderr, lines)


def _write(target: Any, lines: bytes) -> None:
    if target is None:  # the stream is None under pythonw, or after a daemon has closed it
        return
    try:
        target.write(lines.decode())
    except UnicodeEncodeError:  # the stream's encoding lacks a character
        target.write(lines.decode().encode(target.encoding, "backslashreplace").decode(target.encoding))
    except UnicodeDecodeError:  # a task has written binary data, or text in another encoding
        if hasattr(target, "buffer"):
            target.flush()
            target.buffer.write(lines)
        else:
            target.write(lines.decode(errors="replace"))
    target.flush()

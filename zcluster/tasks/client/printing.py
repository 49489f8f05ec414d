"""Write the output of tasks to this program's `sys.stdout` and `sys.stderr`.

The streams are looked up for every write, so that notebooks and `redirect_stdout` receive the output too.
"""

from __future__ import annotations

import sys
from typing import Any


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
    except UnicodeDecodeError:  # a task has written binary data, or text in another encoding
        if hasattr(target, "buffer"):
            target.flush()
            target.buffer.write(lines)
        else:
            target.write(lines.decode(errors="replace"))
    target.flush()

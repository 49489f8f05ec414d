"""A job's exception as text for people. `replay` has the copy that a workflow raises again.

An exception may hold anything, such as invalid Unicode or an open connection. None of that may keep it from being
stored.
"""

import traceback
from typing import Final

from zcluster.jobs.model.transitions import Raised

ERROR_LENGTH_MAX: Final = 300
TRACEBACK_LENGTH_MAX: Final = 16_000


def describe(error: BaseException, *, skipped_frames: int | None = None, final: bool = False) -> Raised:
    """Return the outcome of a run that ended with this exception.

    Args:
        skipped_frames: the frames at the top of the traceback to leave out; None leaves out the traceback.
    """
    kind, summary, text = type(error), summary_of(error), ""
    if skipped_frames is not None:
        frames = error.__traceback__
        for _ in range(skipped_frames):
            frames = frames and frames.tb_next
        try:
            text = "".join(traceback.format_exception(kind, error, frames))
        except Exception:  # such as from a `__getattr__` that raises KeyError
            text = "".join(["Traceback (most recent call last):\n", *traceback.format_tb(frames), summary, "\n"])
    if len(summary) > ERROR_LENGTH_MAX:
        text, summary = text or summary, summary[: ERROR_LENGTH_MAX - 3] + "..."
    if len(text) > TRACEBACK_LENGTH_MAX:
        text = f"{text[: TRACEBACK_LENGTH_MAX // 2]}\n[...]\n{text[-TRACEBACK_LENGTH_MAX // 2 :]}"
    return Raised(summary, _storable(f"{kind.__module__}.{kind.__qualname__}"), _storable(text), final)


def summary_of(error: BaseException) -> str:
    """Return an exception as "ValueError: text", even if its `__str__` raises."""
    try:
        message = str(error)
    except Exception:
        message = "<str() of the exception failed>"
    return _storable(f"{type(error).__name__}: {message}" if message else type(error).__name__)


def _storable(text: str) -> str:
    """Escape the characters that UTF-8 cannot encode, which are lone surrogates."""
    return text.encode(errors="backslashreplace").decode()

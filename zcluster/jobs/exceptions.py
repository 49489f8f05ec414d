"""The stored forms of a job's exceptions: text for people, and a copy for the replay of a failed step.

An exception may hold anything, such as invalid Unicode or an open connection. None of that may keep it from being
stored.
"""

from __future__ import annotations

import traceback
from contextlib import suppress
from typing import Final

from zcluster.jobs.records import encode
from zcluster.jobs.transitions import Raised
from zcluster.jobs.values import decode_plain

ERROR_LENGTH_MAX: Final = 300
TRACEBACK_LENGTH_MAX: Final = 16_000
PICKLE_BYTES_MAX: Final = 64 << 10


def describe(error: BaseException, *, skipped_frames: int | None = None, final: bool = False) -> Raised:
    """Return the outcome of a run that ended with this exception.

    Args:
        skipped_frames: the frames at the top of the traceback to leave out; None leaves out the traceback.
    """
    kind, summary, text = type(error), _summary(error), ""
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


def _summary(error: BaseException) -> str:
    try:
        message = str(error)
    except Exception:
        message = "<str() of the exception failed>"
    return _storable(f"{type(error).__name__}: {message}" if message else type(error).__name__)


def _storable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()


def dump_exception(error: Exception) -> bytes:
    """Encode an exception as [text, pickle]. The pickle has its class, and those of its parts that can be pickled."""
    from zcluster.coordination import values

    def can_store(part: object) -> bool:
        with suppress(Exception):
            data = values.dump(part)
            values.load(data)
            return len(data) < PICKLE_BYTES_MAX
        return False

    text = _summary(error)[:ERROR_LENGTH_MAX]
    if can_store(error) and _summary(values.load(values.dump(error))) == _summary(error):
        return encode((text, values.dump(error)))
    attributes = {name: value for name, value in vars(error).items() if can_store(value)}
    parts = (type(error), error.args if can_store(error.args) else (text,), attributes)
    return encode((text, values.dump(parts) if can_store(parts) else b""))


def load_exception(stored: bytes) -> Exception:
    from zcluster.coordination import values

    text, data = decode_plain(stored)
    try:
        loaded = values.load(data)
        if isinstance(loaded, Exception):
            return loaded
        kind, args, attributes = loaded
        error: Exception = kind.__new__(kind, *args)  # its constructor may take other arguments than `args`
        vars(error).update(attributes)
    except Exception:  # the class may have been removed since
        return RuntimeError(f"this step failed in an earlier run, with {text}")
    return error

"""Tell the user of a program something that is no error."""

from __future__ import annotations

import sys
from contextlib import suppress


def notify(text: str) -> None:
    """Write a notice to standard error. Unlike a warning, no filter hides it, and `-W error` does not raise it."""
    with suppress(AttributeError, OSError, ValueError):  # the stream is closed or gone
        sys.stderr.write(f"zcluster: {text}.\n")

"""Tell the user of a program something that is no error."""

import sys
from contextlib import suppress

_written: dict[str, object] = {}


def notify(text: str) -> None:
    """Write a notice to standard error. Unlike a warning, no filter hides it, and `-W error` does not raise it."""
    with suppress(AttributeError, OSError, ValueError):  # the stream is closed or gone
        sys.stderr.write(f"zcluster: {text}.\n")


def notify_once(template: str, **fields: object) -> None:
    """Format and write a notice, unless this process has written one from the same template."""
    mark = object()
    if _written.setdefault(template, mark) is mark:
        notify(template.format_map(fields))

"""A failing window as lines of text, for `zcluster check`, `zcluster chaos` and `assert_linearizable`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from zcluster.checker.draw import draw_lanes
from zcluster.checker.verdict import Window, explanation, span_text
from zcluster.text.escaping import escape
from zcluster.text.formatting import plain_table

PICTURE_COLUMNS_MAX: Final = 120
"""A wider picture is left out; the table has the same facts."""
KEYS_SHOWN: Final = 8


def key_list(keys: Sequence[str]) -> str:
    """Quote the first KEYS_SHOWN keys and count the rest.

    >>> key_list(["a", "b"]), key_list(list("abcdefghij"))[-14:]
    ("'a', 'b'", "'h' and 2 more")
    """
    text = ", ".join(map(repr, keys[:KEYS_SHOWN]))
    return text + (f" and {len(keys) - KEYS_SHOWN} more" if len(keys) > KEYS_SHOWN else "")


def window_lines(window: Window) -> list[str]:
    """Return a heading, a picture, a table with the longest valid order, and the reason why that order ends."""
    count = len(window.operations)
    lines = [
        f"{'Key' if len(window.keys) == 1 else 'Keys'} {key_list(window.keys)}: no order explains "
        f"{'this operation' if count == 1 else f'these {count} operations'}."
    ]
    picture = draw_lanes(window)
    if max(map(len, picture)) <= PICTURE_COLUMNS_MAX:
        lines += ["", *picture]
    shown = sorted([*window.operations, *window.maybe], key=lambda o: o.call)
    begin = shown[0].call
    position_by_line = {operation.line: number for number, operation in enumerate(window.order, 1)}
    rows = [
        [
            "✗" if operation.line == window.stuck.line else str(position_by_line.get(operation.line, "")),
            str(operation.line),
            str(operation.client),
            span_text(operation, begin),
            window.describe(operation) + ("   (may have taken effect)" if operation.status != "ok" else ""),
        ]
        for operation in shown
    ]
    lines += ["", *plain_table(["ORDER", "LINE", "CLIENT", "TIME", "OPERATION"], rows), ""]
    return [escape(line) for line in (*lines, *explanation(window))]

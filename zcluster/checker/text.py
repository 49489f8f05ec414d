"""A failing window as lines of text, for `zcluster check`, `zcluster chaos` and `assert_linearizable`."""

from collections.abc import Sequence
from typing import Final

from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import plain_table
from zcluster.checker.draw import draw_lanes
from zcluster.checker.verdict import Window, explanation, span_text

PICTURE_COLUMNS_MAX: Final = 120
"""A wider picture is left out; the table has the same facts."""
KEYS_SHOWN: Final = 8


def key_list(keys: Sequence[str]) -> str:
    """Quote the first KEYS_SHOWN keys and count the rest.

    >>> key_list(["a", "b"]), key_list(list("abcdefghij"))[-14:]
    ("'a', 'b'", "'h' and 2 more")
    """
    text = ", ".join(map(repr, keys[:KEYS_SHOWN]))
    if len(keys) > KEYS_SHOWN:
        text += f" and {len(keys) - KEYS_SHOWN} more"
    return text


def window_lines(window: Window) -> list[str]:
    """Return a heading, a picture, a table with the longest valid order, and the reason why that order ends."""
    lines = [_heading(window)]
    picture = draw_lanes(window)
    if max(map(len, picture)) <= PICTURE_COLUMNS_MAX:
        lines += ["", *picture]
    lines += ["", *_table(window), "", *explanation(window)]
    return [escape(line) for line in lines]


def _heading(window: Window) -> str:
    noun = "Key" if len(window.keys) == 1 else "Keys"
    count = len(window.operations)
    operations = "this operation" if count == 1 else f"these {count} operations"
    return f"{noun} {key_list(window.keys)}: no order explains {operations}."


def _table(window: Window) -> list[str]:
    """List the operations by call time, each with its position in the longest valid order."""
    shown = sorted([*window.operations, *window.maybe], key=lambda operation: operation.call)
    begin = shown[0].call
    mark_by_line = {operation.line: str(number) for number, operation in enumerate(window.order, 1)}
    mark_by_line[window.stuck.line] = "✗"
    rows = []
    for operation in shown:
        description = window.describe(operation)
        if operation.status != "ok":
            description += "   (may have taken effect)"
        mark = mark_by_line.get(operation.line, "")
        rows.append([mark, str(operation.line), str(operation.client), span_text(operation, begin), description])
    return plain_table(["ORDER", "LINE", "CLIENT", "TIME", "OPERATION"], rows)

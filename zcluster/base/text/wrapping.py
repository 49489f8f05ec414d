"""Wrap prose between words, for a terminal that would break it inside them.

Text that people copy stays on one line, even on one that is too long: a terminal's own break is not copied. That is:

    quoted text   between a pair of ', " or `
    a command     `zcluster` with a verb or an option, or one of `_OTHER_COMMANDS`, to the end of its clause
    a path        from /, ./, ../ or ~/ to the end of its clause or to a colon, since it may contain spaces

A clause ends at a semicolon, comma, full stop, parenthesis or `·` that is outside quotes and has a space beside it.
`textwrap` and rich know none of this; the former also miscounts colour codes and wide characters.
"""

import re
from collections.abc import Collection
from itertools import pairwise
from typing import Final

from zcluster.base.text.formatting import width

_CELL_COLUMNS_MIN: Final = 20
_COLOR: Final = re.compile(r"\x1b\[[\d;]*m")
_NO_WIDTH: Final = "\u200b"
_OTHER_COMMANDS: Final = r"\b(?:pip install|chmod \+x|ulimit -|sudo -u|sysctl |etcdctl )"
_QUOTED: Final = "|".join(rf"(?<!\w){quote}.*?{quote}(?!\w)" for quote in "'\"`")
_CLAUSE_END: Final = r"[;,)] (?!-)|\. [A-Z]| \(| · |$"
_PATH: Final = rf"(?<![^ (])(?:~|\.\.?)?/[^ ](?:{_QUOTED}|.)*?(?=: |{_CLAUSE_END})"


def wrap(text: str, columns: int, verbs: Collection[str]) -> str:
    """Break each line that is wider than `columns`. `verbs` are zcluster's commands.

    A line continues below its indentation, or below its last cell if double spaces divide it into cells. If that cell
    has too little room, a line of two cells is prose, and one of more is a table's row, which stays as it is.

    >>> print(wrap("Fix  it is not running; start it: zcluster -c blue up", 26, ["up"]))
    Fix  it is not running;
         start it:
         zcluster -c blue up
    """
    own = "|".join(["-", *(rf"{verb}\b" for verb in verbs)])
    command = rf"(?:(?:(?<=zcluster)|(?<=zcluster')) (?:{own})|{_OTHER_COMMANDS})(?:{_QUOTED}|.)*?(?={_CLAUSE_END})"
    unbroken = rf"(?:{_QUOTED}|{command}|{_PATH}|[^ ])+"
    return "\n".join(_wrap_line(line, columns, unbroken) for line in text.split("\n"))


def _wrap_line(line: str, columns: int, unbroken: str) -> str:
    """Break one line between the matches of the pattern `unbroken`."""
    visible = _COLOR.sub(lambda code: _NO_WIDTH * len(code[0]), line)  # with the same offsets
    if width(visible) <= columns or "\t" in line or line.isspace():
        return line
    pieces = list(re.finditer(unbroken, visible))
    cells = [pieces[0].start()]
    cells += [piece.start() for before, piece in pairwise(pieces) if piece.start() - before.end() > 1]
    hanging = cells[-1]
    if columns - width(visible[:hanging]) < _CELL_COLUMNS_MIN:
        if len(cells) > 2:
            return line
        hanging = cells[0]
    indentation = " " * width(visible[:hanging])
    lines = [line[: pieces[0].end()]]
    used = width(visible[: pieces[0].end()])
    for before, piece in pairwise(pieces):
        used += width(visible[before.end() : piece.end()])
        if used <= columns or piece.start() <= hanging:
            lines[-1] += line[before.end() : piece.end()]
        else:
            lines.append(indentation + line[piece.start() : piece.end()])
            used = len(indentation) + width(piece[0])
    return "\n".join(lines)

"""Read the descriptions in a dictionary of the source, such as the events or the status codes.

    #: a process exited
    #: Fields: `exit_code`
    "died": ...,
    #: paused, resumed: a process got SIGSTOP or SIGCONT
    "paused": ...,
    "resumed": ...,

A comment that describes several entries begins with their keys, so a new entry cannot pass without a description.
"""

from __future__ import annotations

import ast
import re

from tables import ROOT
from tables.markdown import names


def described_rows(path: str, dictionary: str, label: str = "") -> list[list[str]]:
    """Return a row for each comment: the keys and their description. The text after `label` is a third cell."""
    source = (ROOT / path).read_text()
    assignments = [node for node in ast.parse(source).body if isinstance(node, ast.AnnAssign)]
    declaration = next(node for node in assignments if ast.unparse(node.target) == dictionary)
    body = "\n".join(source.splitlines()[declaration.lineno : declaration.end_lineno])
    before, *parts = re.split(r"((?:^    #: .*\n)+)", body, flags=re.MULTILINE)
    if before.strip():
        raise ValueError(f"{path}: the first entry of {dictionary} needs a comment that begins with `#:`")
    rows = []
    for comment, entries in zip(parts[::2], parts[1::2], strict=True):
        keys = re.findall(r'^    "(\w+)":', entries, re.MULTILINE)
        text = " ".join(line.removeprefix("    #: ") for line in comment.splitlines())
        prefix = f"{', '.join(keys)}: "
        if len(keys) > 1 and not text.startswith(prefix):
            raise ValueError(f"{path}: each of {keys} needs a `#:` comment, or theirs must begin with {prefix!r}")
        cells = [text.removeprefix(prefix)]
        if label:
            meaning, _, more = cells[0].partition(f" {label} ")
            cells = [meaning, more]
        rows.append([names(keys), *cells])
    return rows

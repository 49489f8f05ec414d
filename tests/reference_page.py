"""docs/reference.md as data: its tables, and what they say of the fields that `--json` prints."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final

PAGE: Final = (Path(__file__).parents[1] / "docs" / "reference.md").read_text()

BOLD: Final = re.compile(r"\*\*`?(.+?)`?\*\*")

Row = list[str]


def section(title: str) -> str:
    """The text below a heading of the second order."""
    return PAGE.split(f"\n## {title}\n")[1].split("\n## ")[0]


def rows(text: str) -> list[Row]:
    """The rows of all its tables, without their heads."""
    lines = [line for line in text.splitlines() if line.startswith("|")]
    cells = [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]
    return [
        row for i, row in enumerate(cells) if row[0] != "---" and not (i + 1 < len(cells) and cells[i + 1][0] == "---")
    ]


def code(text: str) -> list[str]:
    """What stands in backticks."""
    return re.findall(r"`([^`]+)`", text)


class Fields:
    """What the page says of each command's object, and of the objects in it that have a table of their own.

    A field whose meaning names an object in **bold** holds one, or a list or map of them. A table below a sentence that
    names one adds to its fields.
    """

    def __init__(self) -> None:
        self.seen: set[str] = set()
        self.known: dict[str, dict[str, str]] = {}
        first, *others = section("JSON output").split("\n### ")
        owner = ""
        for commands, fields, meaning in rows(first):
            owner = code(commands)[0] if commands else owner
            self.known.setdefault(owner, {}).update(dict.fromkeys(code(fields), meaning))
        more: dict[str, str] = {}
        for part in others:
            title, _, text = part.partition("\n")
            found = {field: meaning for fields, meaning in rows(text) for field in code(fields)}
            for owner in code(title) or BOLD.findall(title):
                self.known[owner] = found
                if also := BOLD.search(text.split("\n|")[0]):
                    more[owner] = also[1]
        for owner, other in more.items():
            self.known[owner] = self.known[other] | self.known[owner]

    def missing(self, owner: str, found: Any, prefix: str = "") -> set[str]:
        """Fields of `found` that the page does not tell of. It looks as deep as the page goes."""
        if isinstance(found, list):
            return {name for each in found for name in self.missing(owner, each, prefix)}
        if not isinstance(found, dict):
            return set()
        known = self.known[owner]
        lacking: set[str] = set()
        for key, value in found.items():
            name = prefix + key
            if name == "version":  # every object has it
                continue
            self.seen.add(name)
            inside = f"{name}[]." if isinstance(value, list) else f"{name}."
            if any(other.startswith(inside) for other in known):
                lacking |= self.missing(owner, value, inside)
            elif name not in known:
                lacking.add(f"{owner}: {name}")
            else:
                for kind in BOLD.findall(known[name]):
                    lacking |= self._objects(kind, value)
        return lacking

    def unseen(self) -> set[str]:
        """Fields that the page tells of and no object had so far."""
        return {name for known in self.known.values() for name in known} - self.seen

    def _objects(self, kind: str, value: Any) -> set[str]:
        """One of that kind, or a list or map of them."""
        is_map = isinstance(value, dict) and all(isinstance(each, dict) for each in value.values())
        return self.missing(kind, list(value.values()) if is_map else value)

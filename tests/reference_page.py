"""Parse the sections of docs/reference/settings.md and the fields of docs/reference/json.md."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final

DOCS: Final = Path(__file__).parents[1] / "docs" / "reference"
PAGE: Final = (DOCS / "settings.md").read_text()
JSON_PAGE: Final = (DOCS / "json.md").read_text()

BOLD: Final = re.compile(r"\*\*`?(.+?)`?\*\*")

Row = list[str]


def section(title: str) -> str:
    """Return the text below a second-level heading."""
    return PAGE.split(f"\n## {title}\n")[1].split("\n## ")[0]


def rows(text: str) -> list[Row]:
    """Return the rows of all tables in `text`, without their headers."""
    lines = [line for line in text.splitlines() if line.startswith("|")]
    cells = [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]
    return [
        row for i, row in enumerate(cells) if row[0] != "---" and not (i + 1 < len(cells) and cells[i + 1][0] == "---")
    ]


def code(text: str) -> list[str]:
    """Return the parts of `text` that are in backticks."""
    return re.findall(r"`([^`]+)`", text)


class Fields:
    """The documented fields of each command's object, and of the nested objects that have their own table.

    A field whose meaning names an object in **bold** holds one, or a list or map of them. A table below a sentence that
    names one adds to its fields.
    """

    def __init__(self) -> None:
        self.seen: set[str] = set()
        self.known: dict[str, dict[str, str]] = {}
        first, *others = JSON_PAGE.split("\n## ")
        owner = ""
        for commands, fields, meaning in rows(first):
            owner = code(commands)[0] if commands else owner
            self.known.setdefault(owner, {}).update(dict.fromkeys(code(fields), meaning))
        more: dict[str, str] = {}
        for part in others:
            title, _, text = part.partition("\n")
            table = {field: meaning for fields, meaning in rows(text) for field in code(fields)}
            for owner in code(title) or BOLD.findall(title):
                self.known[owner] = table
                if also := BOLD.search(text.split("\n|")[0]):
                    more[owner] = also[1]
        for owner, other in more.items():
            self.known[owner] = self.known[other] | self.known[owner]

    def missing(self, owner: str, printed: Any, prefix: str = "") -> set[str]:
        """Return the fields of `printed` that the page lacks, descending as deep as the page does."""
        if isinstance(printed, list):
            return {name for each in printed for name in self.missing(owner, each, prefix)}
        if not isinstance(printed, dict):
            return set()
        known = self.known[owner]
        lacking: set[str] = set()
        for key, value in printed.items():
            name = prefix + key
            self.seen.add(name)
            if name == "version":  # every object has it
                continue
            inside = f"{name}[]." if isinstance(value, list) else f"{name}."
            if any(other.startswith(inside) for other in known):
                lacking |= self.missing(owner, value, inside)
            elif name not in known:
                lacking.add(f"{owner}: {name}")
            else:
                for kind in BOLD.findall(known[name]):
                    lacking |= self._objects(kind, value)
        return lacking

    def unseen(self, absent: tuple[str, ...]) -> set[str]:
        """Return the documented fields that no object has had so far, except those of the `absent` objects."""
        return {name for owner, known in self.known.items() if owner not in absent for name in known} - self.seen

    def _objects(self, kind: str, value: Any) -> set[str]:
        """Check one object of that kind, or a list or map of them."""
        is_map = isinstance(value, dict) and all(isinstance(each, dict) for each in value.values())
        return self.missing(kind, list(value.values()) if is_map else value)


SLOW_FIELDS: Final = {
    "demo": set(Fields().known["demo"]),
    "bench kv": {"engines", "failover", "power_cut", "restart_ms", "rounds", "variants"},
    "bench streams": {"checkpoints"},
    "bench sweep": {"curves"},
    "bench tasks": {"policies", "policy_error", "round_trip"},
    "actors": {*Fields().known["actors"], *Fields().known["actor"]},
    "actors end": set(Fields().known["actors end"]),
    "mapreduce": set(Fields().known["mapreduce"]),
}
"""Fields that take clusters of their own to print. The tests of these commands check them with `assert_documented`."""


def assert_documented(command: str, printed: dict[str, Any]) -> None:
    """Check that the page has every field that `command` has printed, and that its SLOW_FIELDS were among them."""
    fields = Fields()
    assert fields.missing(command, printed) == set()
    assert SLOW_FIELDS[command] <= fields.seen

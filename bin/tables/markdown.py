"""Markdown for the generated tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def names(words: Iterable[str]) -> str:
    """Return the words in backticks, with commas between them."""
    return ", ".join(f"`{word}`" for word in words)

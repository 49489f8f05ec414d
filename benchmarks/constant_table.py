"""A program's own module with a table that nothing changes, for tasks.py."""

from __future__ import annotations

RANKS = {f"word {number}": number for number in range(30_000)}


def length_of(word: str) -> int:
    return len(word)


def rank_of(word: str) -> int:
    return RANKS[word]

"""A program's own module with a list that the program fills and its tasks read, for tasks.py."""

from __future__ import annotations

prices: list[int] = []


def last_price() -> int:
    return prices[-1]


def last_of(given: list[int]) -> int:
    return given[-1]

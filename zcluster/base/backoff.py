"""Exponential back-off: the pause before another attempt."""

from typing import Final

_DOUBLINGS_MAX: Final = 64
"""More than any limit needs. It keeps the arithmetic small after very many failures."""


def backoff[Duration: (int, float)](first: Duration, doublings: int, limit: Duration) -> Duration:
    """Return `first`, doubled so many times, but at most `limit`.

    >>> [backoff(50, failures, 300) for failures in range(5)]
    [50, 100, 200, 300, 300]
    """
    return min(first * (1 << min(doublings, _DOUBLINGS_MAX)), limit)

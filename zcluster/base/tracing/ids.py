"""The ids of zcluster's spans.

The SDK draws ids from `random`. A job that seeds it would repeat them, and each step would shift its numbers.
"""

import hashlib
import os
from contextvars import ContextVar
from typing import Final, NamedTuple


class Ids(NamedTuple):
    trace_id: int
    span_id: int


chosen: Final[ContextVar[Ids | None]] = ContextVar("zcluster.base.tracing.chosen", default=None)
"""The ids of the span that is being started, if they must not be random."""


def derive(seed: str) -> Ids:
    """Return ids on which all processes agree without storing them."""
    digest = hashlib.sha256(seed.encode()).digest()
    return Ids(int.from_bytes(digest[:16]), int.from_bytes(digest[16:24]))


class IdGenerator:
    """Implements the SDK's interface of that name."""

    def generate_trace_id(self) -> int:
        ids = chosen.get()
        return int.from_bytes(os.urandom(16)) if ids is None else ids.trace_id

    def generate_span_id(self) -> int:
        ids = chosen.get()
        return int.from_bytes(os.urandom(8)) if ids is None else ids.span_id

    def is_trace_id_random(self) -> bool:
        return True

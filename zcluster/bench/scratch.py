"""The keys of one measurement: under a prefix of their own, and removed however the measurement ends."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from zcluster.client.kv.bulk import delete_all
from zcluster.config import command
from zcluster.errors import Error

LOGGER: Final = logging.getLogger("zcluster.bench")
PREFIX: Final = "zcluster-bench/"
KEY_BYTES: Final = len(PREFIX) + len("12345678/12345678")


@contextmanager
def scratch_prefix(client: Any) -> Iterator[str]:
    """Yield a prefix that no other program or run uses. If its keys cannot be removed, a warning says how to."""
    prefix = f"{PREFIX}{secrets.token_hex(4)}/"
    try:
        yield prefix
    finally:
        try:
            while delete_all(client.kv, prefix):  # again, for a write whose outcome was unknown
                pass
        except (Error, KeyboardInterrupt) as error:
            remedy = f"{command(client.spec.path)} del --prefix {prefix}"
            reason = str(error) or "interrupted"
            LOGGER.warning("some benchmark keys may remain (%s); remove them: %s", reason, remedy)
            if isinstance(error, KeyboardInterrupt):
                raise

"""Keep a load within the room that a cluster's limits leave, so that an application's writes still succeed."""

import math
from typing import Final

from msgspec.structs import replace

from zcluster.base.text.formatting import size_text
from zcluster.bench.loops import Load
from zcluster.bench.scratch import KEY_BYTES, LOGGER
from zcluster.bench.streams import StreamWork
from zcluster.bench.workload import KvWork
from zcluster.errors import InvalidInput
from zcluster.machines.kv import quota

SHARE: Final = 0.8
"""Of the free room. The rest is the application's."""
AMPLE_BYTES: Final = 256 << 20
"""A short run may not fill this much room, so it gets fewer keys instead of a refusal."""


def fit_keys(work: KvWork, load: Load, free_bytes: int, *, may_use_fewer: bool) -> KvWork:
    """Return the work, if need be with fewer keys and a warning. Raise InvalidInput if it does not fit."""
    keys = work.key_space
    if load.rate is not None and not work.is_filled:
        keys = min(keys, math.ceil(load.rate * load.warmup_s + (load.requests or load.rate * load.duration_s)))
    key_bytes = KEY_BYTES + quota.KEY_BYTES + work.value_size
    fitting = int(SHARE * free_bytes / key_bytes)
    if keys <= fitting:
        return work
    problem = _too_much(f"{keys:,} keys", keys * key_bytes, free_bytes, "quota_bytes")
    if may_use_fewer and (free_bytes >= AMPLE_BYTES or fitting >= keys / 2):
        fitting -= fitting % 10 ** (len(str(fitting)) - 1)  # a round number, so that later runs compare with this one
        LOGGER.warning("warning: %s; using --keys %d", problem, fitting)
        return replace(work, key_space=fitting)
    advice = f"use --keys {fitting} or a smaller --value-size" if fitting > 0 else "delete keys"
    raise InvalidInput(f"{problem}; {advice}, or raise the quota")


def fit_stream(work: StreamWork, free_bytes: int) -> StreamWork:
    """Return the work with a retention that fits. Raise InvalidInput if the latest append, which stays, does not."""
    if work.request_bytes > SHARE * free_bytes:
        problem = _too_much(f"{work.batch:,} records", work.request_bytes, free_bytes, "streams_bytes_max")
        raise InvalidInput(f"{problem}; use a smaller --batch or --value-size, or raise that limit")
    return replace(work, kept_bytes=min(work.kept_bytes, free_bytes // 4))


def _too_much(subject: str, needed_bytes: int, free_bytes: int, setting: str) -> str:
    room = f"{SHARE:.0%} of the {size_text(max(0, free_bytes))} that {setting} leaves"
    return f"{subject} need {size_text(needed_bytes)}, but a benchmark may take {room}"

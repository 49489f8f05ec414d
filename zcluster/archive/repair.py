"""Changes a head so that it names only what exists. Lost logs become an ordinary gap. This module does no I/O."""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.archive.format import Chain, Head, Loss
from zcluster.base.types import Index

LOSSES_MAX: Final = 20


class Hole(NamedTuple):
    """Entries whose logs are lost. `before_ms` and `before_digest` describe the end of the log before them."""

    first_index: Index
    last_index: Index
    reason: str
    before_ms: int = 0
    before_digest: str = ""


def without(head: Head, hole: Hole) -> Head:
    """Return the head with a gap in place of the hole. The history's end stays the same."""
    chains: list[Chain] = []
    for chain in head.chains:
        if max(chain.first_index, hole.first_index) > min(chain.last_index, hole.last_index):
            chains.append(chain)
            continue
        if hole.first_index >= chain.first_index:
            chains.append(_before(chain, hole))
        rest = _after(chain, hole)
        has_base = any(rest.first_index - 1 <= base.index <= rest.last_index for base in head.bases)
        if has_base or chain is head.chains[-1]:
            chains.append(rest)
    return replace(head, chains=tuple(chains))


def _before(chain: Chain, hole: Hole) -> Chain:
    return Chain(
        first_index=chain.first_index,
        last_index=hole.first_index - 1,
        last_ms=hole.before_ms,
        digest=hole.before_digest,
        setbacks=tuple(setback for setback in chain.setbacks if setback.index < hole.first_index),
    )


def _after(chain: Chain, hole: Hole) -> Chain:
    setbacks = tuple(setback for setback in chain.setbacks if setback.index > hole.last_index)
    return replace(chain, first_index=min(hole.last_index, chain.last_index) + 1, setbacks=setbacks)


def with_loss(head: Head, loss: Loss) -> Head:
    return replace(head, losses=(*head.losses, loss)[-LOSSES_MAX:])


def count_gaps(head: Head) -> int:
    """Count the spans of time that cannot be restored: those between chains, and a start that was lost."""
    has_lost_start = any(loss.index <= base.index for loss in head.losses for base in head.bases[:1])
    return len(head.chains) - 1 + has_lost_start

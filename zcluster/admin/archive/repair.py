"""Changes a head so that it names what exists. Lost logs become an ordinary gap until they are back. No I/O here."""

from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from zcluster.admin.archive.format import Base, Chain, Head, Loss
from zcluster.base.types import Index


class Hole(NamedTuple):
    """Entries whose logs are lost. `before_ms` and `before_digest` describe the end of the log before them."""

    first_index: Index
    last_index: Index
    reason: str
    before_ms: int = 0
    before_digest: str = ""


class Patch(NamedTuple):
    """Intact logs that were found in the gap between the chain `before` and the one that starts at `next_index`.

    Attributes:
        chains: take the place of `before`.
        closes: the last of them leads into the chain after the gap.
    """

    before: Chain
    next_index: Index
    chains: list[Chain]
    closes: bool


def without(head: Head, hole: Hole) -> Head:
    """Return the head with a gap in place of the hole. The history's end stays the same."""
    chains: list[Chain] = []
    for chain in head.chains:
        if max(chain.first_index, hole.first_index) > min(chain.last_index, hole.last_index):
            chains.append(chain)
            continue
        if hole.first_index >= chain.first_index:
            chains.append(_before(chain, hole))
        chains.append(_after(chain, hole))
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
    others = (other for other in head.losses if loss.base is None or other.base != loss.base)
    return replace(head, losses=(*others, loss))


def loss_of(head: Head, hole: Hole, found_ms: int) -> Loss:
    """Describe a hole that the head still covers."""
    first, last = hole.first_index, hole.last_index
    setbacks = tuple(setback for chain in head.chains for setback in chain.setbacks if first <= setback.index <= last)
    return Loss(index=first, found_ms=found_ms, reason=hole.reason, last_index=last, setbacks=setbacks)


def with_base(head: Head, base: Base) -> Head:
    """Return the head with a lost base in its place again."""
    bases = list(head.bases)
    if base not in bases:
        bases.insert(sum((one.index, one.created_ms) < (base.index, base.created_ms) for one in bases), base)
    return replace(head, bases=tuple(bases), losses=tuple(loss for loss in head.losses if loss.base != base))


def with_logs(head: Head, patch: Patch) -> Head:
    """Return the head with lost logs in their place again, unless their gap has changed meanwhile."""
    gaps = [(before, after.first_index) for before, after in pairwise(head.chains)]
    if (patch.before, patch.next_index) not in gaps:
        return head
    place = gaps.index((patch.before, patch.next_index))
    found, later = [_with_setbacks(chain, head) for chain in patch.chains], list(head.chains[place + 1 :])
    if patch.closes:
        last, after = found.pop(), later[0]
        joined = replace(after, first_index=last.first_index, setbacks=last.setbacks + after.setbacks)
        later[0] = replace(joined, last_ms=after.last_ms or last.last_ms, digest=after.digest or last.digest)
    chains = (*head.chains[:place], *found, *later)
    losses = tuple(loss for loss in head.losses if not _is_covered(loss, chains))
    return replace(head, chains=chains, losses=losses)


def _with_setbacks(chain: Chain, head: Head) -> Chain:
    """Add the lost setbacks, since the logs alone do not show one that lies right after a gap."""
    lost = (setback for loss in head.losses for setback in loss.setbacks)
    setbacks = {
        one.index: one for one in (*chain.setbacks, *lost) if chain.first_index <= one.index <= chain.last_index
    }
    return replace(chain, setbacks=tuple(setbacks[index] for index in sorted(setbacks)))


def _is_covered(loss: Loss, chains: tuple[Chain, ...]) -> bool:
    first = max(loss.index, chains[0].first_index)
    return any(chain.first_index <= first <= loss.last_index <= chain.last_index for chain in chains)


def count_gaps(head: Head) -> int:
    """Count the spans of time that cannot be restored: those between chains, and a start that was lost."""
    has_lost_start = any(loss.index <= base.index for loss in head.losses for base in head.bases[:1])
    remnants = [  # logs after a loss that no base leads into: the gaps on their two sides are one
        chain
        for chain in head.chains[1:-1]
        if any(loss.last_index + 1 == chain.first_index for loss in head.losses)
        and not any(chain.first_index - 1 <= base.index <= chain.last_index for base in head.bases)
    ]
    return len(head.chains) - 1 - len(remnants) + has_lost_start

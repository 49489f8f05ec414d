"""Decides what a history no longer needs, and deletes that. Nothing else leads to a deletion, not even a loss.

A base must be older than the retention by two clocks before it replaces what lies before it: the wall clock, and the
time for which archivers have run. So neither a jump of the clock nor a long stop removes anything early.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from zcluster.admin.archive.format import Base, Chain, Expiry, Head, base_name, log_name
from zcluster.admin.archive.ledger import Ledger
from zcluster.admin.archive.reading import base_names, log_indices
from zcluster.admin.archive.target import Target
from zcluster.base.types import Index

SWEEP_MAX: Final = 1000


def next_oldest_base(head: Head, ledger: Ledger, wall_ms: int, keep_ms: int) -> Base | None:
    """Return the newest base that makes earlier bases needless."""
    for base in reversed(head.bases[1:]):
        if lies_in_loss(head, base):
            continue
        added_at = ledger.added_at.get(base_name(head.history, base))
        wall_age_ms = wall_ms - max(base.created_ms, base.time_ms)
        if added_at is not None and min(ledger.running_ms - added_at, wall_age_ms) >= keep_ms:
            return base
    return None


def lies_in_loss(head: Head, base: Base) -> bool:
    """Return whether logs on both sides of a base are lost. Taking them back needs the chain before them."""
    return any(loss.index <= base.index < loss.last_index for loss in head.losses)


def starting_at(head: Head, base: Base, logs: Sequence[Index]) -> Head:
    """Return the head without what lies before a base. `logs` has the first index of each log."""
    chains = [chain for chain in head.chains[:-1] if chain.last_index >= base.index]
    chains.append(head.chains[-1])
    chains[0] = _chain_after(chains[0], base.index, logs)
    setups = head.setups
    while len(setups) > 1 and setups[1].time_ms <= base.time_ms:
        setups = setups[1:]
    losses = tuple(loss for loss in head.losses if max(loss.index, loss.last_index) > base.index)
    first_index = max((first for first in (*logs, chains[0].first_index) if first <= base.index + 1), default=0)
    expiry = Expiry(base=base, first_index=min(first_index, chains[0].first_index))
    bases = head.bases[head.bases.index(base) :]
    return replace(head, bases=bases, chains=tuple(chains), setups=setups, losses=losses, expiry=expiry)


def _chain_after(chain: Chain, index: Index, logs: Sequence[Index]) -> Chain:
    starts = [first for first in (*logs, chain.last_index + 1) if first <= min(index, chain.last_index) + 1]
    setbacks = tuple(setback for setback in chain.setbacks if setback.index > index)
    return replace(chain, first_index=max([chain.first_index, *starts]), setbacks=setbacks)


def sweep(target: Target, head: Head) -> bool:
    """Delete objects that have expired. Return whether none of them is left."""
    history, expiry = head.history, head.expiry
    if expiry is None:
        return True
    kept = (expiry.base, *head.bases, *(loss.base for loss in head.losses if loss.base))
    oldest_base = min(base_name(history, base) for base in kept)
    names = [name for name in base_names(target, history) if name < oldest_base]
    names += [log_name(history, first) for first in log_indices(target, history) if first < expiry.first_index]
    for name in names[:SWEEP_MAX]:
        target.delete(name)
    return len(names) <= SWEEP_MAX

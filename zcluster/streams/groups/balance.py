"""Sharing partitions among members, without a coordinator and without a moment in which all of them stop.

Each member reads the group's keys between batches and decides for itself. The free partitions are dealt to the members
below their share, oldest first, so that no two compete for one while others join. A member that stays below its share
asks for more, and members above theirs give partitions up. A member can be busy with one batch for any time, so two
rules keep partitions from waiting for it:

  * Each request is answered once. A member that has stopped asking gets nothing more.
  * A partition that stays free for `GRACE_S` goes to any member, whatever its share.

The partitions that a busy member already holds are not this module's concern; see `layout.SlowBatch`.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

GRACE_S: Final = 2.0


class Plan(NamedTuple):
    """A member's next moves. `ask`: it stays below its share, and should renew its request."""

    take: list[int]
    give_up: list[int]
    ask: bool


def shares(partitions: int, held: Mapping[int, int]) -> dict[int, int]:
    """Divide the partitions among the members, given how many each holds. The remainder stays where it is.

    >>> shares(5, {7: 0, 8: 5})
    {8: 3, 7: 2}
    """
    even, remainder = divmod(partitions, len(held))
    ranking = sorted(held, key=lambda member: (-held[member], member))
    return {member: even + (rank < remainder) for rank, member in enumerate(ranking)}


class Balancer:
    """The decisions of one member."""

    def __init__(self) -> None:
        self._free_since: dict[int, float] = {}
        self._answered: dict[int, int | None] = {}  # each member's last request that needs no further answer

    def plan(self, me: int, requests: Mapping[int, int], holders: Sequence[int | None], now: float) -> Plan:
        """Decide what the member `me` does.

        Args:
            requests: The request counter of each live member, including this one, oldest first.
            holders: The member of each partition.
        """
        counts = Counter(holders)
        share = shares(len(holders), {member: counts[member] for member in requests})
        missing = {member: share[member] - counts[member] for member in requests}
        free = [number for number, holder in enumerate(holders) if holder is None]
        self._free_since = {number: self._free_since.get(number, now) for number in free}
        self._answered = {
            member: request if missing[member] <= 0 else self._answered.get(member)
            for member, request in requests.items()
        }

        dealt = {member: count for member, count in missing.items() if count > 0}
        newcomers = [member for member in dealt if not counts[member] and not requests[member]]
        if len(newcomers) > 1:  # more may be on their way, and would have to ask for what these take now
            dealt.update(dict.fromkeys(newcomers, 1))
        first = sum(dealt[member] for member in takewhile(lambda member: member != me, dealt))
        mine = range(first, first + dealt.get(me, 0))
        take = [number for rank, number in enumerate(free) if rank in mine or now - self._free_since[number] >= GRACE_S]
        asking = [member for member in requests if missing[member] > 0 and self._answered[member] != requests[member]]
        surplus = min(-missing[me], sum(missing[member] for member in asking) - len(free))
        if take or surplus <= 0:
            return Plan(take, [], ask=dealt.get(me, 0) > len(take))
        self._answered.update({member: requests[member] for member in asking})
        held = [number for number, holder in enumerate(holders) if holder == me]
        return Plan([], held[-surplus:], ask=False)

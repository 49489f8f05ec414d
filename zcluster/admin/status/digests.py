"""Compare the digests that replicas have computed of their states."""

from collections import Counter
from collections.abc import Mapping

from msgspec import Struct

from zcluster.admin.status.replies import NodeReply


class Comparison(Struct):
    """The states of the nodes at one log index.

    Attributes:
        nodes, odd: the nodes that were compared; those that differ from the majority.
    """

    index: int
    equal: bool
    nodes: list[str]
    odd: list[str]


def compare_digests(replies: Mapping[str, NodeReply]) -> Comparison | None:
    """Return the latest comparison that found a difference, or else the latest; None if no index has two digests."""
    by_index: dict[int, dict[str, str]] = {}
    for name, reply in replies.items():
        for index, digest in reply.digests.items():
            by_index.setdefault(int(index), {})[name] = digest
    compared = {
        index: digests
        for index, digests in by_index.items()
        if len(digests) > 1 and not _is_undecided(index, digests, replies)
    }
    if not compared:
        return None
    differing = [index for index, digests in compared.items() if len(set(digests.values())) > 1]
    latest = max(differing or compared)
    odd = odd_ones(compared[latest])
    return Comparison(latest, not odd, sorted(compared[latest]), odd)


def _is_undecided(index: int, digests: Mapping[str, str], replies: Mapping[str, NodeReply]) -> bool:
    """Whether the digests have no majority, and another replica that follows the leader is about to add its own."""
    return len(odd_ones(digests)) == len(digests) and any(
        reply.leader and (reply.last_applied < index or reply.digesting == index)
        for name, reply in replies.items()
        if name not in digests
    )


def odd_ones(digests: Mapping[str, str]) -> list[str]:
    """Return the nodes whose digest differs from the majority's, or all nodes if no digest has a majority."""
    counts = Counter(digests.values())
    digest, count = counts.most_common(1)[0]
    if count * 2 <= len(digests):
        return sorted(digests) if len(counts) > 1 else []
    return sorted(name for name, other in digests.items() if other != digest)

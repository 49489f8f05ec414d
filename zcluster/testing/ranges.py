"""Turn recorded listings, which come in pages, into reads of single keys or into one count."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from copy import copy
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from zcluster.base import wire
from zcluster.client.requests import Op

if TYPE_CHECKING:
    from zcluster.testing.recording import Entry


def join_scans(entries: Sequence[Entry]) -> list[Entry]:
    """Replace the pages of each OP_SCAN by one OP_LIST or OP_COUNT.

    All pages show the moment of the first one, so the result has that page's times and consistency. A count that lacks
    a page says nothing, and is marked as failed.
    """
    joined: list[Entry] = []
    scans: dict[tuple[int, int], Entry] = {}  # by client and scan id
    for entry in entries:
        if entry.op[0] != wire.OP_SCAN:
            joined.append(entry)
            continue
        _, prefix, after, limit, scan_id, revision, with_values = entry.op
        if revision is None:
            first = copy(entry)
            first.status = "fail"
            if with_values:
                first.op = (wire.OP_LIST, prefix, after, limit)
                first.answer = [[], True]  # the pairs, and whether more may follow
            else:
                first.op = (wire.OP_COUNT, prefix)
                first.answer = 0
            scans[entry.client, scan_id] = first
            joined.append(first)
        whole = scans.get((entry.client, scan_id))  # None: it began in an earlier test
        if whole is None or entry.status != "ok":
            continue
        content, cursor, *_ = entry.answer
        if with_values:
            whole.answer[0] += content
            whole.answer[1] = cursor is not None or len(content) // 2 == limit
            whole.status = "ok"
        else:
            whole.answer += content
            whole.status = "ok" if cursor is None else "fail"
    return joined


def keys_under(prefix: str, after: str | None, known: Sequence[str]) -> Iterator[str]:
    """Return the keys that have `prefix` and follow `after`. `known` holds all keys of the history, sorted."""
    first = bisect_left(known, prefix)
    if after is not None:
        first = max(first, bisect_right(known, after))
    return takewhile(lambda key: key.startswith(prefix), (known[i] for i in range(first, len(known))))


def listed_values(op: Op, answer: Sequence[Any], known: Sequence[str]) -> Iterator[tuple[str, bytes | None]]:
    """Yield the pairs of an OP_LIST, and None for each known key that it would have listed had it existed."""
    _, prefix, after, _ = op
    pairs, more = answer
    listed = dict(zip(pairs[::2], pairs[1::2], strict=True))
    yield from listed.items()
    for key in keys_under(prefix, after, known):
        if more and (not pairs or key > pairs[-2]):
            return
        if key not in listed:
            yield key, None

"""The requests of one `kv.list` or `kv.count`, page after page. Pure: no clock, no sockets.

    first page (the caller's consistency) --> the answering replica pins its revision
    further pages --> that replica, that revision --> it has lost the revision: start again

This is a *scan* (OP_SCAN). A cluster older than version 4 cannot pin a revision. On such a cluster a listing uses
*plain* pages (OP_LIST), and each page may be read at a different revision.
"""

from typing import Any, Final

from zcluster.base import wire
from zcluster.client.kv.operations import checked_range, list_page, take_page
from zcluster.client.requests import AtReplica, Consistency, Op, ScanLost, consistency_code
from zcluster.errors import NotSupported
from zcluster.transport.cached_reads.table import LISTED_PREFIX

ONE_PAGE_KEYS: Final = 1_000
"""A listing with a limit up to this first tries a single OP_LIST page, which every cluster version answers."""


class Listing:
    """The state of one paged listing.

    Until `done` is true, the caller sends `op` with `consistency`, and passes the page to `take` or the error to
    `failed`.

    Attributes:
        pairs: the result; empty if only keys are counted.
        count: the number of keys.
    """

    def __init__(
        self,
        prefix: str,
        after: str | None,
        limit: int | None,
        consistency: Consistency,
        scan_id: int,
        *,
        with_values: bool = True,
    ) -> None:
        """Check the arguments of a listing, and prepare its first page.

        Raises:
            WrongType: `prefix` or `after` is not a str, or `limit` is not a whole number.
            InvalidInput: The limit or the consistency is invalid.
        """
        self._prefix, self._after, self._limit = checked_range(prefix, after, limit)
        consistency_code(consistency)
        self._asked_consistency = consistency
        self._scan_id = scan_id
        self._with_values = with_values
        self._can_scan = True
        is_short = self._limit is not None and self._limit <= ONE_PAGE_KEYS
        may_have_copy = consistency == "cached" and with_values and self._prefix.startswith(LISTED_PREFIX)
        self._start(scan=not (is_short or may_have_copy))  # only plain pages are cached
        self.done = self._limit == 0

    def _start(self, *, scan: bool) -> None:
        self.pairs: dict[str, bytes] = {}
        self.count = 0
        self.consistency: Consistency | AtReplica = self._asked_consistency
        self._scans = scan
        self._cursor = self._after
        self._revision: int | None = None

    @property
    def op(self) -> Op:
        missing = None if self._limit is None else self._limit - self.count
        if not self._scans:
            return list_page(self._prefix, self._cursor, missing)
        return wire.OP_SCAN, self._prefix, self._cursor, missing, self._scan_id, self._revision, self._with_values

    def take(self, page: list[Any]) -> None:
        if not self._scans:
            self._take_plain(page)
            return
        content, self._cursor, self._revision, replica = page  # the session adds the replica that answered
        if self._with_values:
            self.pairs.update(zip(content[::2], content[1::2], strict=True))
        self.count = len(self.pairs) if self._with_values else self.count + content
        self.consistency = AtReplica(replica)
        self.done = self._cursor is None

    def _take_plain(self, page: list[Any]) -> None:
        """Add a page of OP_LIST. If more pages follow and the cluster may support scans, restart as a scan instead."""
        self._cursor = take_page(self.pairs, page)
        self.count = len(self.pairs)
        self.done = self._cursor is None or self.count == self._limit
        if not self.done and self._can_scan:
            self._start(scan=True)

    def failed(self, error: ScanLost | NotSupported) -> None:
        """Start again, with plain pages if the cluster cannot scan.

        Raises:
            NotSupported: The listing cannot fall back to plain pages, because a plain page has failed or because the
                listing only counts keys.
        """
        if isinstance(error, NotSupported):
            if not self._scans:  # every cluster knows plain pages, so this error has another cause
                raise error
            if not self._with_values:
                self._start(scan=True)
                raise error
            self._can_scan = False
        self._start(scan=self._can_scan)

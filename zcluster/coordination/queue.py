"""The queues in the store: each caller puts a key of its own, bound to its lease, and waits for the earlier keys to go.

    zcluster/lock/NAME/ID              ordered by revision; the first key holds the lock. Elections are the same
    zcluster/read-lock/NAME/ID         a reader waits for earlier writers
    zcluster/write-lock/NAME/ID        a writer waits for earlier readers and writers
    zcluster/semaphore/NAME/ID         the holders of a semaphore
    zcluster/semaphore-queue/NAME/ID   its waiters

Why it is safe:
  * A key's revision never changes, and no key with a lower revision can appear. A waiter that has seen every earlier
    key gone has its turn. Until then it watches only the latest one: one waiter wakes for each that leaves.
  * A key lives as long as its lease. While it has the same revision no later caller has had a turn: comparing that is
    the fence, and the revision is the token.
  * Each turn has a lease of its own. A holder that cannot reach the cluster to release only has to stop renewing; a
    shared lease would keep the key for as long as the program runs.

Why a free lock is not refused: a key stands in the way even while its waiter gives up, so callers that keep trying
could refuse each other without end. A caller that will not wait therefore looks before it puts a key. A waiter whose
time is up deletes its key only while the key ahead still exists, in one transaction; otherwise its turn may have come.

Why it is cheap: an ID begins with a number that falls as the clock advances, so the predecessor is normally the next
key in a listing, and a waiter reads one short page however long the queue is. The clock affects only the cost: earlier
keys that sort on the wrong side (a slow sender, a clock set back) are noted on joining.

Steps only (see `steps`): no clock, no thread, no socket.
"""

import math
from collections.abc import Collection, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from zcluster.base.raising import copy_error
from zcluster.client.requests import text
from zcluster.client.steps import CALL_S_MIN, Change, EitherKV, Steps, current_revision
from zcluster.errors import InvalidInput, LeaseExpired, TooLarge

PAGE_KEYS: Final = 4
"""Keys in the first page of a listing. Further pages double, up to BATCH_KEYS."""
BATCH_KEYS: Final = 2_000
RECOUNT_S: Final = 1.0
"""A semaphore's waiter counts again this often while earlier waiters, which may have died, reserve places."""


class Ticket(NamedTuple):
    """A place in a queue.

    Attributes:
        token: the revision of the queue's key.
        misplaced: earlier keys that a listing after `id` does not show.
        admitted: the answer to joining showed that there is nothing to wait for.
    """

    lease: Any
    id: str
    token: int
    value: str
    misplaced: Sequence[str]
    admitted: bool


class Claim(NamedTuple):
    """A turn that has begun. `token`: the revision of `key`."""

    lease: Any
    key: str
    token: int


class Entry(NamedTuple):
    token: int
    key: str
    value: str


def path(kind: str, name: str) -> str:
    """The prefix of all keys of this lock, dictionary or service, and of no other.

    Raises:
        WrongType: The name is not a str.
        InvalidInput: UTF-8 cannot encode the name.

    >>> path("lock", "jobs/nightly")
    'zcluster/lock/jobs%2Fnightly/'
    """
    return f"zcluster/{kind}/{text(name, 'a name').replace('%', '%25').replace('/', '%2F')}/"


def execute(pipeline: Any) -> Steps[list[Any]]:
    return list((yield lambda kv, seconds: pipeline.execute(seconds)))


def _read_keys(keys: Sequence[str], kv: EitherKV, seconds: float) -> object:
    pipeline = kv.pipeline()
    for key in keys:
        pipeline.get(key, meta=True)
    return pipeline.execute(seconds)


def _checked(result: Any) -> Any:
    """Raise the error that stands in place of a pipeline's result."""
    if isinstance(result, Exception):
        raise copy_error(result)
    return result


def in_order(keys: Collection[str]) -> Steps[list[Entry]]:
    """Read the keys that still exist, in order of arrival."""
    wanted = list(keys)
    entries = []
    for start in range(0, len(wanted), BATCH_KEYS):
        batch = wanted[start : start + BATCH_KEYS]
        results = yield partial(_read_keys, batch)
        for key, stored in zip(batch, map(_checked, results), strict=True):
            if stored.revision:
                entries.append(Entry(stored.revision, key, stored.value.decode(errors="replace")))
    return sorted(entries)


def _page(prefix: str, after: str | None, limit: int | None, result: Any = None) -> Steps[list[str]]:
    """List keys, unless `result`, a pipeline's answer to the same question, has them."""
    if result is None or isinstance(result, TooLarge):
        result = yield lambda kv, seconds: kv.list(prefix, after=after, limit=limit, timeout=seconds)
    return list(_checked(result))


def _listed(results: Sequence[Any]) -> list[str]:
    """Return the keys of a pipeline's listings. A listing that has failed adds none."""
    return list(chain.from_iterable(page for page in results if isinstance(page, dict)))


def _all_entries(prefixes: Sequence[str]) -> Steps[list[Entry]]:
    """Read whole queues, in order of arrival."""
    while True:
        keys: list[str] = []
        for prefix in prefixes:
            keys += yield from _page(prefix, None, None)
        entries = yield from in_order(keys)
        if entries or not keys:  # otherwise all have left since the listing, and others may have come
            return entries


class Queue:
    """One holder at a time. A turn is `join`, then `wait` unless the ticket is admitted, then `take`.

    Attributes:
        name: for messages.
        prefix: of the holders' keys.
        capacity: the most holders at a time.
        rivals: prefixes of the keys that a waiter waits for.
    """

    def __init__(self, kind: str, name: str) -> None:
        self.name = f"{kind.replace('-', ' ')} {name!r}"
        self.prefix = self._queue_prefix = path(kind, name)
        self.capacity: float = 1
        self.rivals: tuple[str, ...] = (self.prefix,)

    def is_taken(self, pipeline: Any) -> Steps[bool]:
        """Return whether a newcomer would have to wait. This only reads."""
        for prefix in self.rivals:
            pipeline.list(prefix, limit=1)
        return bool(_listed((yield from execute(pipeline))))

    def join(self, pipeline: Any, lease: Any, value: str, clock_ns: int) -> Steps[Ticket]:
        """Put a key into the queue. `pipeline` grants the lease; `clock_ns` is the time of day."""
        ticket, _ = yield from self._join(pipeline, lease, value, clock_ns)
        return ticket

    def _join(
        self, pipeline: Any, lease: Any, value: str, clock_ns: int, *counted: str
    ) -> Steps[tuple[Ticket, list[Any]]]:
        """Put the waiter's key into the store's queue.

        Returns:
            The ticket, and the first page of each `counted` prefix.
        """
        ticket_id = f"{(1 << 63) - clock_ns:016x}-{lease.id:016x}"
        key = self._queue_prefix + ticket_id
        pipeline.put(key, value.encode(), lease=lease)
        for prefix in (*self.rivals, *counted):
            pipeline.list(prefix, limit=PAGE_KEYS)
        granted, token, *pages = yield from execute(pipeline)
        _checked(granted)
        _checked(token)
        misplaced: list[str] = []
        alone = True
        for prefix, result in zip(self.rivals, pages, strict=False):
            limit = PAGE_KEYS
            page = yield from _page(prefix, None, limit, result)
            alone = alone and page == ([key] if prefix == self._queue_prefix else [])
            while True:
                misplaced += [other for other in page if other < prefix + ticket_id]
                if len(page) < limit or page[-1] >= prefix + ticket_id:
                    break
                limit = min(2 * limit, BATCH_KEYS)
                page = yield from _page(prefix, page[-1], limit)
        return Ticket(lease, ticket_id, token, value, misplaced, alone), pages[len(self.rivals) :]

    def wait(self, ticket: Ticket) -> Steps[int]:
        """Wait for the ticket's turn.

        Returns:
            The highest token whose turn has come as well.

        Raises:
            LeaseExpired: If the ticket's key is gone.
        """
        while True:
            revision, ahead = yield from self._ahead(ticket, 1)
            if not ahead:
                return ticket.token
            yield Change(ahead[-1].key, revision, key_ahead=ahead[-1].key)

    def give_up(self, ticket: Ticket, key_ahead: str) -> Steps[bool]:
        """Delete the ticket's key unless `key_ahead` is gone, and return whether it was deleted."""

        def leave(kv: EitherKV, _: float) -> object:
            transaction = kv.transaction()
            transaction.compare(key_ahead, None)
            transaction.otherwise.delete(self.key_of(ticket))
            return transaction.commit(CALL_S_MIN)

        return not (yield leave)

    def _ahead(self, ticket: Ticket, enough: float) -> Steps[tuple[int, list[Entry]]]:
        """Find the earlier keys, in order of arrival: all, or at least `enough`.

        Returns:
            A revision from before they were read (0 if there is none to read), and the keys.
        """

        def read(kv: EitherKV, seconds: float) -> object:
            pipeline = kv.pipeline()
            pipeline.get(self._queue_prefix + ticket.id, meta=True)
            for prefix in self.rivals:
                pipeline.list(prefix, after=prefix + ticket.id, limit=PAGE_KEYS)
            return pipeline.execute(seconds)

        def earlier(keys: list[str]) -> Steps[list[Entry]]:
            return [entry for entry in (yield from in_order(keys)) if entry.token < ticket.token]

        own, *results = yield read
        if _checked(own).revision != ticket.token:
            raise self._place_lost()
        pages = []
        for prefix, result in zip(self.rivals, results, strict=True):
            pages.append((yield from _page(prefix, prefix + ticket.id, PAGE_KEYS, result)))
        candidates = [*ticket.misplaced, *(key for page in pages for key in page)]
        if not candidates:
            return 0, []
        revision = yield from current_revision()
        ahead = yield from earlier(candidates)
        for prefix, first_page in zip(self.rivals, pages, strict=True):
            page, limit = first_page, PAGE_KEYS
            while len(page) == limit and len(ahead) < enough:
                limit = min(2 * limit, BATCH_KEYS)
                page = yield from _page(prefix, page[-1], limit)
                ahead += yield from earlier(page)
        return revision, sorted(ahead)

    def take(self, ticket: Ticket) -> Steps[Claim]:
        """Return the claim for a ticket whose turn has come. Only a semaphore needs a request for that.

        Raises:
            LeaseExpired: A semaphore's waiter has lost its key or its lease.
        """
        yield from ()
        return Claim(ticket.lease, self.prefix + ticket.id, ticket.token)

    def key_of(self, ticket: Ticket) -> str:
        """The ticket's key in the queue."""
        return self._queue_prefix + ticket.id

    def holders(self) -> Steps[list[Entry]]:
        """The keys whose turn it is, in order of arrival."""
        return [entry for entry in (yield from self.obstacles()) if entry.key.startswith(self.prefix)]

    def obstacles(self) -> Steps[list[Entry]]:
        """The holders that a newcomer may have to wait for, in order of arrival."""
        return (yield from _all_entries(self.rivals))[:1]

    def _place_lost(self) -> LeaseExpired:
        return LeaseExpired(f"the place in the queue of {self.name} is gone")


def leader(queue: Queue) -> Steps[str | None]:
    """The value of the first key."""
    holders = yield from queue.holders()
    return holders[0].value if holders else None


class ReadWriteQueue(Queue):
    """The readers' or the writers' side of a read-write lock."""

    def __init__(self, name: str, *, writes: bool) -> None:
        super().__init__("write-lock" if writes else "read-lock", name)
        self._readers, self._writers = path("read-lock", name), path("write-lock", name)
        self.capacity = 1 if writes else math.inf
        self.rivals = (self._writers, self._readers) if writes else (self._writers,)

    def obstacles(self) -> Steps[list[Entry]]:
        entries = yield from _all_entries((self._readers, self._writers))
        readers = next((i for i, entry in enumerate(entries) if entry.key.startswith(self._writers)), len(entries))
        return entries[: readers or 1]


def _count_ids(keys: Sequence[str]) -> int:
    """Count callers: one that has just moved may be listed both as a waiter and as a holder."""
    return len({key.rpartition("/")[2] for key in keys})


class SemaphoreQueue(Queue):
    """`limit` holders at a time. A waiter has its turn when the holders and the earlier waiters are fewer than `limit`
    together; then it moves its key from the queue to the holders in one step."""

    def __init__(self, name: str, limit: int) -> None:
        if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
            raise InvalidInput(f"limit must be a whole number of at least 1, not {limit!r}")
        super().__init__("semaphore", name)
        self.capacity = self._limit = min(limit, 1 << 30)
        self._queue_prefix = path("semaphore-queue", name)
        self.rivals = (self._queue_prefix,)

    def is_taken(self, pipeline: Any) -> Steps[bool]:
        for prefix in (self._queue_prefix, self.prefix):
            pipeline.list(prefix, limit=self._limit)
        return _count_ids(_listed((yield from execute(pipeline)))) >= self._limit

    def join(self, pipeline: Any, lease: Any, value: str, clock_ns: int) -> Steps[Ticket]:
        ticket, (holders,) = yield from self._join(pipeline, lease, value, clock_ns, self.prefix)
        has_room = isinstance(holders, dict) and len(holders) < min(self._limit, PAGE_KEYS)
        return ticket._replace(admitted=ticket.admitted and has_room)

    def wait(self, ticket: Ticket) -> Steps[int]:
        spare = yield from self._estimate_spare(ticket)
        while spare < 0:
            revision, ahead = yield from self._ahead(ticket, self._limit)
            if len(ahead) >= self._limit:
                yield Change(ahead[-1].key, revision, key_ahead=ahead[-1].key)
                continue
            spare = self._limit - 1 - (yield from self._count_occupied(ahead))
            if spare < 0 and not revision:  # count again, now with a revision to watch from
                revision = yield from current_revision()
                spare = self._limit - 1 - (yield from self._count_occupied(ahead))
            if spare < 0 and ahead:
                yield Change(self.prefix, revision, removal=True, seconds=RECOUNT_S, key_ahead=ahead[-1].key)
            elif spare < 0:
                yield Change(self.prefix, revision, removal=True)
        return ticket.token + spare  # at most one waiter joins with each revision

    def _estimate_spare(self, ticket: Ticket) -> Steps[int]:
        """A lower bound of the places that are left beside this ticket's, in one round trip."""

        def read(kv: EitherKV, seconds: float) -> object:
            pipeline = kv.pipeline()
            pipeline.list(self._queue_prefix, after=self.key_of(ticket), limit=self._limit)
            pipeline.list(self.prefix, limit=self._limit)
            return pipeline.execute(seconds)

        waiting, holders = yield read
        if isinstance(waiting, Exception) or isinstance(holders, Exception):
            return -1
        return self._limit - 1 - _count_ids([*ticket.misplaced, *waiting, *holders])

    def _count_occupied(self, ahead: list[Entry]) -> Steps[int]:
        """Count the holders and the remaining waiters of `ahead`. The waiters are read first, so that one that moves to
        the holders in between is not missed."""
        waiting = ahead[:BATCH_KEYS]

        def read(kv: EitherKV, seconds: float) -> object:
            pipeline = kv.pipeline()
            for entry in waiting:
                pipeline.get(entry.key, meta=True)
            pipeline.list(self.prefix, limit=self._limit)
            return pipeline.execute(seconds)

        *results, holders = yield read
        keys = [entry.key for entry, stored in zip(waiting, results, strict=True) if _checked(stored).revision]
        keys += [entry.key for entry in ahead[BATCH_KEYS:]]
        keys += yield from _page(self.prefix, None, self._limit, holders)
        return _count_ids(keys)

    def take(self, ticket: Ticket) -> Steps[Claim]:
        """Move the ticket's key from the waiters to the holders. The new key's revision is the claim's token."""
        key = self.prefix + ticket.id

        def move(kv: EitherKV, seconds: float) -> object:
            transaction = kv.transaction()
            transaction.compare_revision(self.key_of(ticket), ticket.token)
            transaction.put(key, ticket.value.encode(), lease=ticket.lease)
            transaction.delete(self.key_of(ticket))
            return transaction.commit(seconds)

        moved = yield move
        if not moved:
            raise self._place_lost()
        return Claim(ticket.lease, key, int(moved.results[0]))

    def obstacles(self) -> Steps[list[Entry]]:
        return (yield from _all_entries((self.prefix,)))

"""Simulated clients that hold leases and watches, and the checks of their guarantees.

A tenant lives on the session of one client, beside its callers:

    lease   granted --> kept alive, with a key of its own --> revoked; or dropped, and left to end by itself
    watch   of a prefix, from now or from some revision on --> read at leisure --> closed, and another one

The client's side is production code: `HeldLease`, `Reader`, and what the session does with them. The promises:

    no lease, and no key with a ttl, ends before its time has passed since the entry that gave it was applied
    a lease that its client believes in exists, whatever clocks, pauses and leaders do
    once the faults have healed, every abandoned lease and ttl expires
    a watch tells every change of its keys once and in order, or says `Compacted` and from where to go on

The model of the log supplies the truth (`applied`). Where a power cut may have taken acknowledged entries, and where
another cluster takes the place of this one, tenants begin anew.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from zcluster.base import wire
from zcluster.base.types import MS, Index, Nanoseconds
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.standing import SessionFeed, keep_alive
from zcluster.client.kv.watch import Change, Reader
from zcluster.errors import Compacted, NotSupported, Timeout
from zcluster.sim.checkers.applied import AppliedLog, KeyValueModel, Ttl
from zcluster.sim.checkers.promises import PASSING, Promises
from zcluster.sim.workloads.clients import Ask, SimulatedClient
from zcluster.sim.world import Violation, World

CALLER: Final = 90
"""The number that tenants have among the callers of their client."""
TTLS_S: Final = (0.1, 0.3, 1, 3)
PAUSES_MS: Final = (0, 0, 10, 300, 3000)


class SimulatedLease(HeldLease):
    """A lease that uses the world's clock."""

    def __init__(self, world: World, client: SimulatedClient, number: int, ttl: float) -> None:
        super().__init__(ttl)
        self.id = number
        self._world = world
        self._client = client

    @property
    def alive(self) -> bool:
        return not self.ended and self._world.now < self.valid_until

    def _keep_alive(self) -> None:
        self._client.tell_session(lambda session, _: keep_alive(session, self))

    def receive(self, answer: None) -> None:
        super().receive(answer)
        self._call_back()

    def give_up(self) -> None:
        self._end()


class SimulatedWatch(Reader):
    """A watch that passes each answer to `take`. The changes up to the revision `told` have been checked."""

    def __init__(
        self,
        client: SimulatedClient,
        prefix: str,
        revision: int,
        take: Callable[[SimulatedWatch, Any], None],
        previous: bool = False,
    ) -> None:
        super().__init__(SessionFeed(client.tell_session), prefix, revision, previous)
        self.told = revision
        self._take = take

    def receive(self, answer: Any) -> None:
        if answer is not None:
            self._take(self, answer)

    def ask(self) -> None:
        if not self.closed:
            self._ask()

    def changes(self, answer: Any) -> list[Change]:
        """Return the changes that an answer of the watch reports.

        Raises:
            Exception: The error that the answer carries.
        """
        return list(self._changes) if self._open(answer) else []


class Holder(ABC):
    """Holds a lease, abandons it, and takes another.

    Attributes:
        name: makes its values unique.
        lost: the number of leases that ended although they were kept alive.
    """

    def __init__(
        self, world: World, client: SimulatedClient, promises: Promises, name: bytes, ttls_s: Sequence[float]
    ) -> None:
        self.name = name
        self.lease: SimulatedLease | None = None
        self.lost = 0
        self._world = world
        self._client = client
        self._promises = promises
        self._ttls_s = ttls_s
        self._random = world.random(f"holder {name.decode()}")
        self._life = promises.life
        self._era = promises.floors.era
        self._serial = 0
        self._leaves = False

    @property
    def model(self) -> KeyValueModel:
        return self._life.model

    @property
    def is_content(self) -> bool:
        """Whether its watch has received every change. A holder without a watch always has."""
        return True

    def begin(self) -> None:
        self._later(self._take_lease)

    def leave(self) -> None:
        """Take no new lease. A current lease is kept or abandoned."""
        self._leaves = True
        if self._random.random() < 0.5:
            self._forget()

    def end(self) -> None:
        """Stop, because the cluster has been replaced."""
        self._leaves = True
        self._forget()

    def _forget(self) -> None:
        """Abandon the lease, so that it expires."""
        self.lease = None

    def check(self) -> None:
        """Compare the holder's view of its lease with the model.

        Raises:
            Violation: The holder believes in a lease that has ended.
        """
        if self._era != self._promises.floors.era:
            self._era = self._promises.floors.era
            self._forget()
        lease = self.lease
        if lease is not None and lease.alive and lease.id not in self.model.ttls:
            raise Violation("lease", f"{lease.id}, of {lease.ttl:g} s, is gone, and its holder believes in it")

    def _later(self, action: Callable[[], None]) -> None:
        self._world.after(self._random.choice((10, 200, 1000, 4000)) * MS, action)

    def _value(self) -> bytes:
        """Return a new, unique value."""
        self._serial += 1
        return b"%s.%d;" % (self.name, self._serial)

    def _ask(self, op: tuple[Any, ...], then: Callable[[Any], None] | None = None) -> None:
        self._client.ask(Ask((op,)), CALLER, then=then or _nothing)

    def _take_lease(self) -> None:
        if not self._leaves:
            number, ttl = self._random.getrandbits(62) + 1, self._random.choice(self._ttls_s)
            self._take(SimulatedLease(self._world, self._client, number, ttl))

    @abstractmethod
    def _take(self, lease: SimulatedLease) -> None:
        """Request a lease and use it. `_leave_lease` must follow later, whatever the outcome."""

    def _hold(self, lease: SimulatedLease, asked_at: Nanoseconds) -> SimulatedLease:
        """Start to hold a granted lease.

        Raises:
            Timeout: If it has expired already.
        """
        lease.granted(asked_at)
        self.lease = lease
        lease.on_lost(self._count_loss)
        return lease

    def _count_loss(self) -> None:
        self.lost += 1

    def _leave_lease(self) -> None:
        """Revoke or abandon the lease, and take another later. After `leave` or `end`, this does nothing."""
        if self._leaves:
            return
        lease = self.lease
        self._forget()
        if lease is not None and self._random.random() < 0.5:
            lease.give_up()
            self._ask((wire.OP_REVOKE, lease.id))
        self._later(self._take_lease)


class Tenant(Holder):
    """A holder of leases that also watches keys."""

    def __init__(self, world: World, client: SimulatedClient, promises: Promises, history_changes: int) -> None:
        super().__init__(world, client, promises, client.identity, TTLS_S)
        self.watch: SimulatedWatch | None = None
        self._history_changes = history_changes
        self._is_ahead = False  # the watch has told of a revision that the model has not reached

    @property
    def is_content(self) -> bool:
        watch = self.watch
        if self._is_ahead:
            return False
        return watch is None or not self.model.changed_between(watch.prefix, watch.told, self.model.revision)

    def begin(self) -> None:
        super().begin()
        self._later(self._open_watch)

    def end(self) -> None:
        super().end()
        self._close()

    def check(self) -> None:
        if self._era != self._promises.floors.era:
            self._close()
            self._later(self._open_watch)
        super().check()

    def _take(self, lease: SimulatedLease) -> None:
        self._ask(tuple(lease.request()), partial(self._granted, lease, self._world.now))

    def _granted(self, lease: SimulatedLease, asked_at: Nanoseconds, answer: Any) -> None:
        if self._leaves:
            return
        if not isinstance(answer, Exception):
            with suppress(Timeout):
                self._hold(lease, asked_at)
                self._ask((wire.OP_PUT_LEASE, f"{PASSING}/{self.name.decode()}", self._value(), lease.id))
        self._world.after(self._random.choice((300, 3_000, 10_000)) * MS, self._leave_lease)

    # -- a watch ------------------------------------------------------------------------------------------------------

    def _open_watch(self) -> None:
        if self._leaves or self.watch is not None:
            return
        draw, model = self._random, self.model
        since = model.revision
        if draw.random() < 0.3:
            since = draw.choice([model.first_revision, *model.revisions])
        elif model.gaps and draw.random() < 0.5:  # as a program would that has saved its revision before a rollback
            since = draw.choice(model.gaps).start - draw.choice((0, 1))
        self._watch_from(draw.choice(("", PASSING, f"{PASSING}0", "k")), since, previous=draw.random() < 0.4)
        if draw.random() < 0.5:
            self._later(self._reopen_watch)

    def _watch_from(self, prefix: str, revision: int, *, previous: bool) -> None:
        self.watch = SimulatedWatch(self._client, prefix, revision, self._take_changes, previous)
        self.watch.ask()

    def _close(self) -> None:
        watch, self.watch = self.watch, None
        if watch is not None:
            watch.close()

    def _reopen_watch(self) -> None:
        if not self._leaves:
            self._close()
            self._later(self._open_watch)

    def _take_changes(self, watch: SimulatedWatch, answer: Any) -> None:
        self.check()
        if watch is not self.watch:
            return
        try:
            changes = watch.changes(answer)
        except Compacted as gap:
            self._once_applied(watch, gap.revision, partial(self._skip_gap, watch, gap.revision))
        except NotSupported:  # not yet
            self.watch = None
            self._later(self._open_watch)
        else:
            self._once_applied(watch, watch.revision, partial(self._read_on, watch, changes))

    def _once_applied(self, watch: SimulatedWatch, revision: int, judge: Callable[[], None]) -> None:
        """Call `judge` once the model has reached `revision`.

        Watchers hear of a long deletion slice by slice, while the model learns of it only when it is complete.
        """
        self.check()
        self._is_ahead = watch is self.watch and revision > self.model.revision
        if self._is_ahead:
            self._world.after(10 * MS, self._once_applied, watch, revision, judge)
        elif watch is self.watch:
            judge()

    def _skip_gap(self, watch: SimulatedWatch, revision: int) -> None:
        """Check that `Compacted` was justified, and watch again from the revision that it names."""
        self._judge(watch, [])
        self._check_gap(watch, revision)
        self._watch_from(watch.prefix, revision, previous=watch.previous)

    def _read_on(self, watch: SimulatedWatch, changes: Sequence[Change]) -> None:
        self._judge(watch, changes)
        pause = 0 if self._leaves else self._random.choice(PAUSES_MS)
        self._world.after(pause * MS, watch.ask)

    def _judge(self, watch: SimulatedWatch, changes: Sequence[Change]) -> None:
        """Check that a watch has reported exactly the model's changes since `told`, and advance `told`."""
        if self.model.is_lost(watch.told) and watch.revision != watch.told:
            raise Violation("watch", f"it has gone on from revision {watch.told}, which a jump has passed over")
        right = self.model.changed_between(watch.prefix, watch.told, watch.revision)
        if changes != right:
            where = f"{watch.prefix!r} from {watch.told} to {watch.revision}"
            raise Violation("watch", f"{where}: told {list(map(tuple, changes))}, right is {right}")
        for change in changes if watch.previous else ():
            if change.previous != (replaced := self.model.replaced[change.revision]):
                raise Violation("watch", f"revision {change.revision} replaced {replaced!r}, not {change.previous!r}")
        watch.told = watch.revision

    def _check_gap(self, watch: SimulatedWatch, revision: int) -> None:
        """Check that only a watcher that is far behind, or in a gap, gets `Compacted`.

        Less than half the history is dropped at a time.
        """
        model, since = self.model, watch.revision
        oldest = max(model.first_revision, model.previous_after if watch.previous else model.oldest)
        behind = len(model.changed_between("", since, model.revision))
        far = since < oldest or model.is_lost(since) or behind >= self._history_changes // 2
        if not far or not since < revision <= model.revision:
            raise Violation("watch", f"compacted up to {revision}, asked from {since}, the last is {model.revision}")


TtlStarts = dict[tuple[int | str, Ttl], Nanoseconds]
"""When each ttl started. Shared by all clusters of a world, since a restore keeps the progress of a ttl."""


class Terms:
    """Checks that no lease or ttl of one cluster expires early, and that `holders` agree."""

    def __init__(self, world: World, log: AppliedLog, holders: Sequence[Holder], starts: TtlStarts) -> None:
        self._world = world
        self._log = log
        self._holders = holders
        self._begun = world.now
        self._starts = starts
        log.on_first.append(self._applied)

    def _applied(self, index: Index) -> None:
        """Note when ttls began, and check expiries and holders. Called when the first replica applies an entry."""
        model, now = self._log.model, self._world.now
        assert isinstance(model, KeyValueModel)
        for lease, ttl in model.ttls.items():
            self._starts.setdefault((lease, ttl), now if ttl.begun == index else self._begun)
        for lease, ttl in model.expired.get(index, ()):
            lasted = now - self._starts.get((lease, ttl), now if ttl.begun == index else self._begun)
            if lasted < ttl.ms * MS:
                raise Violation("lease", f"{lease}, of {ttl.ms} ms, ended after {lasted // MS} ms, at {index}")
        for holder in self._holders:
            holder.check()


def is_nothing_left(model: KeyValueModel, holders: Sequence[Holder]) -> bool:
    """Return whether all abandoned leases and keys have expired."""
    held = {holder.lease.id for holder in holders if holder.lease is not None and holder.lease.alive}
    return held.issuperset(model.ttls)


def _nothing(answer: Any) -> None:
    """Ignore an answer that `promises` has already checked."""

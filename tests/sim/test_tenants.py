"""Simulated transactions, revisions, leases and watches keep their guarantees, and planted bugs are found."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.client.kv.lease import HeldLease
from zcluster.client.kv.standing import LongPoll
from zcluster.client.steps import Steps
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.raft import Raft
from zcluster.coordination.queue import Queue, Ticket
from zcluster.machines.kv.leases import Leases
from zcluster.machines.kv.quota import Quota
from zcluster.machines.kv.scans import Scan
from zcluster.node.kv.feeds import Feed
from zcluster.node.kv.leases import LeaseClock
from zcluster.node.kv.ttl_clock import TtlClock
from zcluster.sim.checkers.applied import KeyValueModel
from zcluster.sim.run import Case, Run, run_case
from zcluster.sim.workloads.locks import GUARDED, Contender, check_tokens
from zcluster.sim.world import START, Violation
from zcluster.sim.world.faults import GROUPS, NETWORK, Fault

Patch = pytest.MonkeyPatch


@pytest.mark.shows(mistake="a watch misses changes, or tells them twice, when the leader changes")
@pytest.mark.parametrize("engine", [pytest.param(Raft, id="raft"), pytest.param(Paxos, id="paxos")])
@pytest.mark.parametrize("first", [1, 9])
@pytest.mark.deep(keep=["1-raft", "1-paxos"])
def test_transactions_leases_and_watches_hold_under_faults(engine: type[Raft] | type[Paxos], first: int) -> None:
    for seed in range(first, first + 8):
        outcome = run_case(Case(seed=seed, span=2_000 * MS, core_class=engine, later=True))
        assert not outcome.property, f"seed {seed}: {outcome.property}: {outcome.detail}"


@pytest.fixture(scope="module")
def calm() -> Run:
    """Nothing went wrong in it."""
    run = Run(Case(seed=1, nodes=3, groups=(), span=10_000 * MS, later=True))
    outcome = run.run()
    assert (outcome.property, outcome.detail) == ("", "")
    return run


def test_without_faults_no_lease_is_lost(calm: Run) -> None:
    assert not [tenant for tenant in calm.tenants if tenant.lost]


def test_clients_ask_for_all_that_the_store_has_learned(calm: Run) -> None:
    """What is never asked for proves nothing."""
    model = calm.promises.model
    assert model.version == wire.VERSION
    assert model.expired, "leases and keys have ended by themselves"
    asked = {operation[0] for operation in model.unnamed}
    asked |= {execution.ops[execution.place][0] for execution in model.executed.values()}
    assert asked >= {wire.OP_TRANSACT, wire.OP_GRANT, wire.OP_REVOKE, wire.OP_PUT_LEASE, wire.OP_PUT_TTL}
    assert asked >= {wire.OP_DELETE_PREFIX, wire.OP_RENEW, wire.OP_INCREMENT_TTL, wire.OP_TICK}


@pytest.mark.shows(mistake="a lock's slow holder writes after its lease has expired")
def test_a_write_by_a_former_lock_holder_is_refused(calm: Run) -> None:
    contenders = [one for one in calm.tenants if isinstance(one, Contender)]
    assert sum(one.turns for one in contenders) > 2 and sum(one.refused for one in contenders) > 0


def test_worlds_without_them_are_as_they_were() -> None:
    drawn = [Run(Case(seed=seed, storm=False)).uses_later for seed in range(12)]
    assert True in drawn and False in drawn
    seed = drawn.index(False)
    assert run_case(Case(seed=seed, storm=False)).trace_hash == run_case(Case(seed=seed, later=False)).trace_hash


# -- planted mistakes -------------------------------------------------------------------------------------------------


def half_undone(patch: Patch) -> None:
    """A transaction that fails leaves its keys without the leases that they had."""
    patch.setattr(Leases, "tie_again", lambda self, key, tie: None)


def short_ttl(patch: Patch) -> None:
    """A leader counts leases from some time before they were granted."""
    take_granted = LeaseClock._take_granted
    patch.setattr(LeaseClock, "_take_granted", lambda self, granted, now: take_granted(self, granted, now - 500 * MS))


def not_renewed(patch: Patch) -> None:
    """A keep-alive is answered, and changes nothing."""
    patch.setattr(LeaseClock, "keep", lambda self, granted, asked, now: [lease in granted.ttls for lease in asked])


def old_count(patch: Patch) -> None:
    """A new leader goes on with what it counted when it led before."""
    update = LeaseClock.update

    def goes_on(self: LeaseClock, granted: Leases, term: int, *rest: int) -> None:
        self._grants = min(self._grants, granted.grants)  # a received checkpoint starts this count again
        update(self, granted, 1, *rest)

    patch.setattr(LeaseClock, "stop", lambda self: None)
    patch.setattr(LeaseClock, "update", goes_on)


def believes_too_long(patch: Patch) -> None:
    """A client counts a lease from some time after it asked."""
    confirm = HeldLease.confirm
    patch.setattr(HeldLease, "confirm", lambda self, asked_at: confirm(self, asked_at + self.ttl_ns // 2))


def told_twice(patch: Patch) -> None:
    """A watch goes on from where it asked, not from where the answer ended."""
    changed = LongPoll.handle_answer

    def forgets(poll: LongPoll, answer: Any, number: int, now: int) -> LongPoll | None:
        before = None if poll.reader is None else poll.reader.revision
        again = changed(poll, answer, number, now)
        if answer[1] and poll.reader is not None and before is not None:
            poll.reader.revision = before
        return again

    patch.setattr(LongPoll, "handle_answer", forgets)


def missed(patch: Patch) -> None:
    """An answer with several changes begins one change too late."""
    answer = Feed.answer

    def skips_one(self: Feed, start: int, last: int) -> Any:
        return answer(self, min(start + 1, len(self.records) - 1), last)

    patch.setattr(Feed, "answer", skips_one)


def silent_gap(patch: Patch) -> None:
    """A watcher that has fallen behind the history gets the remaining changes, with no notice of the gap."""
    add = Feed.add

    def keeps_few(self: Feed, record: Any) -> None:
        add(self, record)
        del self.records[:-3]

    patch.setattr(Feed, "add", keeps_few)


def unguarded_put(patch: Patch) -> None:
    """A key that is put again still goes with its old lease."""
    patch.setattr(Leases, "release", lambda self, key: None)


def impatient(patch: Patch) -> None:
    """Every waiter in a lock's queue believes that it holds the lock."""

    def wait(self: Queue, ticket: Ticket) -> Steps[int]:
        yield from ()
        return ticket.token

    patch.setattr(Queue, "wait", wait)


def listing_of_many_moments(patch: Patch) -> None:
    """The later pages of a listing show the present values."""
    patch.setattr(Scan, "rewind", lambda self, keys, current: current)


def quota_ignored(patch: Patch) -> None:
    """Writes go on beyond the quota."""
    patch.setattr(Quota, "refusal", lambda self, growth_bytes, version: None)


def progress_overstated(patch: Patch) -> None:
    """The recorded ttl clock runs fast, so a new leader takes too much of each ttl for spent."""
    tick = TtlClock.tick

    def hasty(self: TtlClock, granted: Leases, now: int) -> list[Any]:
        self._zero_at -= 2_000 * MS
        return tick(self, granted, now)

    patch.setattr(TtlClock, "tick", hasty)


MISTAKES: dict[Callable[[Patch], None], int] = {
    half_undone: 13,
    unguarded_put: 1,
    short_ttl: 1,
    not_renewed: 1,
    believes_too_long: 43,
    told_twice: 1,
    missed: 1,
    silent_gap: 1,
    impatient: 1,
    listing_of_many_moments: 1,
    quota_ignored: 1,
    progress_overstated: 7,
}
"""Where the search for each begins: the seeds before were seen to find nothing, or only a stuck run."""
SEEDS_MAX = 20
NEED_PARTITIONS = (believes_too_long,)
"""These show only when a holder is cut off, which is rare among all other faults."""


@pytest.mark.parametrize("plant", MISTAKES, ids=lambda plant: plant.__name__)
def test_a_planted_mistake_is_found(plant: Callable[[Patch], None], monkeypatch: Patch) -> None:
    plant(monkeypatch)
    first = MISTAKES[plant]
    for seed in range(first, first + SEEDS_MAX):
        groups = (NETWORK,) if plant in NEED_PARTITIONS else GROUPS
        outcome = run_case(Case(seed=seed, nodes=3, groups=groups, later=True))
        if outcome.property:
            break
    assert outcome.property in ("results", "lease", "watch", "lock", "stale read"), outcome.detail


def test_a_leader_that_returns_with_its_old_count_is_found(monkeypatch: Patch) -> None:
    def with_many_hand_overs(seed: int) -> str:
        run = Run(Case(seed=seed, nodes=3, groups=(), span=10_000 * MS, later=True))
        for number in range(1, 20):
            fault = Fault(number * 500 * MS, "transfer", 0, number)
            run.world.at(START + fault.at, run._do, fault)
        return run.run().property

    with monkeypatch.context() as patch:
        old_count(patch)
        first = 6  # the seeds before were seen to find nothing
        seed = next(seed for seed in range(first, first + SEEDS_MAX) if with_many_hand_overs(seed) == "lease")
    assert with_many_hand_overs(seed) == ""


def test_an_earlier_holder_that_writes_behind_a_later_one_is_found() -> None:
    model = KeyValueModel()
    model.changes = [(GUARDED, b"5 a"), (GUARDED, b"7 b"), (GUARDED, None), ("k0", b"6 c"), (GUARDED, b"7 d")]
    check_tokens(model)
    model.changes.append((GUARDED, b"5 e"))
    with pytest.raises(Violation, match="5 has written after that with 7"):
        check_tokens(model)

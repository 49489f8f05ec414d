"""Streams keep their promises under all faults, and the simulator finds the bugs that are planted in them."""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec
import pytest

from tests.depth import deep
from zcluster.base.types import MS, PAXOS, RAFT
from zcluster.consensus import engine_class
from zcluster.machines import api
from zcluster.machines.service import Journal
from zcluster.machines.streams.service import Streams
from zcluster.machines.streams.state import StreamState
from zcluster.node.files.repairs import Repairs
from zcluster.node.files.sweeper import Sweeper
from zcluster.node.replica import Replica
from zcluster.node.streams import fetches
from zcluster.sim.run import Case, Run
from zcluster.sim.world.faults import CLOCK, CRASH, DISK, GROUPS
from zcluster.storage.files import FileDirectory

FIRST = 1
SEEDS_MAX = 300


def world(seed: int, groups: tuple[str, ...] = GROUPS, engine: str = RAFT) -> Run:
    return Run(Case(seed=seed, nodes=3, groups=groups, span=3_000 * MS, core_class=engine_class(engine), streams=True))


@pytest.mark.parametrize("engine", [RAFT, PAXOS])
@pytest.mark.parametrize("seed", range(FIRST, FIRST + deep(1)))
def test_streams_keep_their_promises(engine: str, seed: int) -> None:
    run = world(seed, engine=engine)
    outcome = run.run()
    assert (outcome.property, outcome.detail) == ("", "")
    assert seed != FIRST or run.readers[0].records_read > 0


@pytest.mark.parametrize("seed", range(FIRST, FIRST + deep(2)))
def test_streams_keep_their_promises_while_clocks_jump(seed: int) -> None:
    outcome = world(seed, (CLOCK, CRASH)).run()
    assert (outcome.property, outcome.detail) == ("", "")


class Bug(NamedTuple):
    """`replacement` takes the place of `owner.name`. The search begins at `seed`, and must end with `violation`."""

    owner: Any
    name: str
    replacement: object
    groups: tuple[str, ...]
    violation: str
    seed: int = 1


def publish_at_once(replica: Replica) -> None:
    if replica._held_capture is not None:
        replica._out.capture, replica._held_capture = replica._held_capture, None


def keep_one_too_few(stream: StreamState, *time: Any, right: Any = StreamState.first_to_keep) -> int:
    first = right(stream, *time)
    return min(first + 1, stream.head.end) if first > stream.head.first else first


def skip_trimmed(head: Any, fetch: Any, right: Any = fetches.is_gone) -> bool:
    if fetch.offset is not None and fetch.offset < head.first:
        msgspec.structs.force_setattr(fetch, "offset", head.first)
    return bool(right(head, fetch))


def skip_barrier(duty: fetches.Fetches, replica: Replica, *request: Any, right: Any = fetches.Fetches.take) -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Replica, "after_barrier", lambda _, __, parked: replica._send_for_duty(parked.answer()))
        return right(duty, replica, *request)


BUGS = {
    "aborted append stays": Bug(Streams, "_undo_append", lambda *_: None, (), "results"),
    "aborted transaction trims": Bug(Journal, "on_commit", lambda _, work: work(), (), "retention", 2),
    "retention removes too much": Bug(StreamState, "first_to_keep", keep_one_too_few, (), "retention", 14),
    "trimmed records are skipped": Bug(fetches, "is_gone", skip_trimmed, (), "stream read"),
    "read without a barrier": Bug(fetches.Fetches, "take", skip_barrier, (CRASH,), "stream read"),
    "checkpoint before its files": Bug(Replica, "_release_capture", publish_at_once, (CRASH, DISK), "files", 20),
    "checkpoint loses its files": Bug(FileDirectory, "_named_by_checkpoints", lambda *_: set(), (CRASH,), "files", 14),
    "transfer without files": Bug(FileDirectory, "lacking", lambda *_: [], (CRASH,), "files", 14),
    "damage is not repaired": Bug(Repairs, "note_damage", lambda *_: False, (DISK,), "liveness"),
    "log time never falls": Bug(api, "SETBACKS_SINCE", 1_000, (CLOCK,), "log time"),
    "files are never deleted": Bug(Sweeper, "sweep_within", lambda *_: None, (), "liveness"),
}


@pytest.mark.deep(keep=["aborted append stays", "log time never falls"])
@pytest.mark.parametrize("name", BUGS)
def test_planted_bug_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    monkeypatch.setattr(bug.owner, bug.name, bug.replacement)
    outcomes = (world(seed, bug.groups).run() for seed in range(bug.seed, bug.seed + SEEDS_MAX))
    failure = next(outcome for outcome in outcomes if outcome.property)
    assert failure.property == bug.violation, failure.detail

"""No crash and no single media fault makes a stream lose, double, move or falsify a record (see `stream_walk`)."""

from __future__ import annotations

import pytest

from tests.crash.stream_walk import STREAM_WORKLOADS, inject_segment, walk_streams
from tests.crash.walk import INNER
from tests.depth import deep


@pytest.mark.parametrize("durability", ["fsync", "buffered", "none"])
@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.parametrize("name", STREAM_WORKLOADS)
@pytest.mark.deep(keep=["sealing-raft-fsync", "trimming-paxos-fsync", "transfer-raft-fsync", "transfer-paxos-fsync"])
def test_power_cut_at_each_step_loses_no_record(name: str, engine: str, durability: str) -> None:
    tally = walk_streams(name, engine, durability, INNER, limit=deep(12))
    print(f"\n{tally}")
    assert not tally.bad, "\n".join(tally.bad)
    assert tally.states > 30 and tally.continued >= 10


def test_every_fault_in_every_region_of_a_file_is_noticed() -> None:
    tally = inject_segment()
    assert not tally.bad, "\n".join(tally.bad)
    assert {kind for kind, _ in tally.verdicts} == {"flipped", "zeroed", "misdirected", "lost", "truncated", "missing"}

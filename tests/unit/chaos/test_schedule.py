"""Chaos faults depend only on the seed, come one at a time, and affect a majority only on request."""

from __future__ import annotations

from pathlib import Path

import pytest

from zcluster.admin import directory
from zcluster.admin.cluster import Cluster
from zcluster.admin.faults import links_of_isolation, links_of_partition
from zcluster.admin.status.network import in_touch
from zcluster.chaos.run import Chaos
from zcluster.chaos.schedule import (
    DEFAULT_KINDS,
    KINDS,
    LEADER,
    STOPPING,
    Fault,
    draw_schedule,
    halves,
    parse_kinds,
    usable_kinds,
)
from zcluster.config import LEAVING, make_settings, save_spec
from zcluster.errors import InvalidInput
from zcluster.supervisor.plan import Enter, after

NODES = [f"n{i}" for i in range(1, 10)]


def draw(seed: int, nodes: int = 3, kinds: tuple[str, ...] = DEFAULT_KINDS) -> list[Fault]:
    return draw_schedule(seed, NODES[:nodes], every_s=5, for_s=60, kinds=kinds)


def test_the_same_seed_gives_the_same_faults() -> None:
    assert draw(7) == draw(7)
    assert draw(7) != draw(8)


def test_removed_node_gets_no_faults(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    spec = directory.create("c", make_settings(nodes=4))
    save_spec(after(spec, Enter("n4", LEAVING)))
    schedule = Chaos(Cluster(spec.path), seed=7, every_s=5, for_s=60).schedule
    assert schedule == draw(7)


def test_a_schedule_is_what_it_was() -> None:
    """A seed that somebody has noted still means the same; change this only on purpose."""
    assert [str(fault) for fault in draw(7)][:4] == [
        "partition: n1 cannot send",
        "kill n1",
        "pause n1",
        "flaky leader: 5% lost, 10% twice",
    ]


@pytest.mark.parametrize("seed", range(20))
def test_faults_do_not_overlap(seed: int) -> None:
    faults = draw(seed)
    assert [fault.number for fault in faults] == list(range(1, 13))
    for fault in faults:
        begin, end = 5 * (fault.number - 1), 5 * fault.number
        assert begin < fault.at_s < fault.at_s + fault.lasts_s <= end - 5 * 0.3 + 0.002


@pytest.mark.parametrize("nodes", [3, 4, 5, 7, 9])
def test_default_faults_keep_a_majority(nodes: int) -> None:
    names = NODES[:nodes]
    seen = set()
    for seed in range(40):
        for fault in draw(seed, nodes):
            whom = ["n1"] if fault.whom == (LEADER,) else list(fault.whom)
            seen.add((fault.kind, fault.shape))
            if fault.kind in ("kill", "pause"):
                assert nodes - len(whom) > nodes // 2
            elif fault.kind == "partition":
                if fault.shape == "bridge":
                    links = links_of_partition(names, halves(names, whom[0]), whom)
                elif fault.shape == "minority":
                    links = links_of_partition(names, [whom])
                else:
                    links = links_of_isolation(names, whom)
                assert in_touch(names, links) > nodes // 2
    assert {kind for kind, _ in seen} == set(DEFAULT_KINDS)
    assert (("partition", "bridge") in seen) == (nodes >= 5)


def test_the_majority_is_lost_only_on_request() -> None:
    assert not {fault.kind for seed in range(40) for fault in draw(seed)} & set(STOPPING)
    assert {fault.kind for seed in range(40) for fault in draw(seed, kinds=KINDS)} == set(KINDS)


def test_one_node_has_no_network() -> None:
    assert usable_kinds(DEFAULT_KINDS, 1) == ("kill", "pause")
    assert usable_kinds(DEFAULT_KINDS, 2) == ("kill", "pause", "slow", "flaky")
    assert {fault.kind for fault in draw(3, nodes=1)} == {"kill", "pause"}
    with pytest.raises(
        InvalidInput, match=r"1 node does not support partition, slow; it supports kill, pause, kill-all"
    ):
        usable_kinds(("partition", "slow"), 1)


@pytest.mark.parametrize(("every_s", "for_s"), [(0.5, 60), (5, 4), (1, 1e9)])
def test_times_that_do_not_fit_are_refused(every_s: float, for_s: float) -> None:
    with pytest.raises(InvalidInput):
        draw_schedule(1, NODES[:3], every_s=every_s, for_s=for_s)


@pytest.mark.parametrize("text", ["", ",", "kill,burn"])
def test_kinds_that_are_none_are_refused(text: str) -> None:
    with pytest.raises(InvalidInput, match="kill, pause, partition"):
        parse_kinds(text)


def test_kinds_are_ordered() -> None:
    assert parse_kinds("slow, kill") == parse_kinds("kill,slow") == ("kill", "slow")

"""A `Cluster` handle copes with nodes that are stopped, leaving, removed or replaced."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.unit.cli.conftest import a_node, a_status
from zcluster.admin import directory
from zcluster.admin.access import Control
from zcluster.admin.cluster import Cluster, ProcessHandle
from zcluster.admin.faults import Seen
from zcluster.admin.operations import check_hopeless
from zcluster.config import LEAVING, MEMBER, make_settings, save_spec
from zcluster.errors import Degraded, InvalidInput, NoQuorum
from zcluster.supervisor.plan import Drop, Enter, after
from zcluster.system import process as system


@pytest.fixture
def dead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Its supervisor answers, but all nodes are down."""

    def call(control: Control, verb: str, **_: Any) -> dict[str, Any]:
        return {}

    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path))
    monkeypatch.setattr(Control, "call", call)
    return Cluster(directory.create("two", make_settings()).path)


def test_resume_leaves_out_dead_nodes(dead: Cluster) -> None:
    assert dead.resume("all") == []


def test_checkpoint_without_nodes(dead: Cluster) -> None:
    with pytest.raises(NoQuorum, match="no node of 'two' has written a checkpoint; see: zcluster -c two status"):
        dead.checkpoint()


def leaves(cluster: Cluster, node: str) -> None:
    save_spec(after(cluster.spec, Enter(node, LEAVING)))


@pytest.mark.medium
def test_restart_all_leaves_out_leaving_nodes(dead: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "wait", lambda *_, **__: None)
    monkeypatch.setattr("zcluster.admin.readiness.wait_ready", lambda *_: None)
    monkeypatch.setattr("zcluster.admin.cluster.read_status", lambda *_, **__: a_status(quorum=False))
    monkeypatch.setattr(dead.control, "take_over_from_other_installation", lambda: None)
    monkeypatch.setattr(dead.control, "take_over_from_older_release", lambda: False)
    up = {name: Seen("up", 1, 1) for name in dead.nodes}
    monkeypatch.setattr(Cluster, "replicas", lambda _: up)
    still = dead.still_answering()
    assert (still(), dead.restart()) == (["n1", "n2", "n3"], ["n1", "n2", "n3"])
    told: list[tuple[str, bool]] = []
    dead.restart("n2,n1", progress=lambda name, seconds: told.append((name, seconds is not None)))
    assert told == [("n2", False), ("n2", True), ("n1", False), ("n1", True)], "one after the other"
    leaves(dead, "n3")
    assert (still(), dead.restart()) == (["n1", "n2"], ["n1", "n2"])
    assert dead.restart("n3") == ["n3"], "the supervisor says what is wrong with that"


def test_heal_while_node_is_removed(dead: Cluster) -> None:
    network = dead._network(persist=False)
    save_spec(after(dead.spec, Drop("n3")))
    assert network.heal() == {"healed": []}


def test_kill_worker_of_removed_node(dead: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def call(*_: Any, **__: Any) -> None:
        raise InvalidInput("no process 'n4.w1'")

    monkeypatch.setattr(Control, "call", call)
    me = system.identify_self("n4.w1")
    ProcessHandle(dead, msgspec.structs.replace(me, start_ticks=0)).kill()
    with pytest.raises(InvalidInput):
        ProcessHandle(dead, me).kill()


def test_failed_leaving_node_is_not_hopeless(dead: Cluster) -> None:
    failure = "its data are missing"
    check_hopeless(dead.spec, a_status(nodes=[a_node("n3", failure=failure, phase=LEAVING)]), [])
    with pytest.raises(Degraded):
        check_hopeless(dead.spec, a_status(nodes=[a_node("n3", failure=failure, phase=MEMBER)]), [])


@pytest.mark.parametrize("refusals", [1, 1000])
def test_retry_when_node_is_replaced(dead: Cluster, monkeypatch: pytest.MonkeyPatch, refusals: int) -> None:
    asked = []

    def call(control: Control, verb: str, *, targets: list[str], **_: Any) -> dict[str, Any]:
        asked.append(targets)
        if len(asked) <= refusals:
            raise InvalidInput("no process 'n2' in cluster 'two': n1, n3, router")
        return {}

    monkeypatch.setattr(Control, "call", call)
    if refusals == 1:
        assert dead.start("all") == ["n1", "n2", "n3"]
        assert asked == [["n1", "n2", "n3"]] * 2
    else:  # the description and the supervisor differ for good
        with pytest.raises(InvalidInput, match="no process 'n2'"):
            dead.start("all")

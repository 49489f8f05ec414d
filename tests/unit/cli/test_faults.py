"""`partition`, `slow`, `flaky` and `heal` send the right request, and report it as text and JSON."""

from __future__ import annotations

import json

import pytest

from tests.unit.cli.conftest import FakeCluster, Run, a_status
from zcluster.admin.status.network import Network
from zcluster.base.problems import Problem
from zcluster.cli.observe.status import status_text
from zcluster.errors import Conflict

pytestmark = pytest.mark.medium


def test_partition(run: Run, cluster: FakeCluster) -> None:
    result = run("partition", "n1", "n2", "--bridge", "n3", "--for", "10s")
    assert result.exit_code == 0
    options = {"bridge": ("n3",), "direction": "both", "seconds": 10.0, "persist": True}
    assert cluster.calls == [("partition", "n1,n2", options)]
    assert "n1 | n2 cut off from each other" in result.stderr
    assert "heals automatically in 10.0s" in result.stderr
    assert "could not be reached, so only their peers enforce the cut: n2" in result.stderr


def test_isolate_json(run: Run, cluster: FakeCluster) -> None:
    result = run("partition", "--isolate", "leader", "--direction", "in", "--no-persist", "--json")
    assert cluster.calls == [("isolate", "leader", {"direction": "in", "seconds": None, "persist": False})]
    found = json.loads(result.stdout)
    assert found["cuts"] == [["n1", "n2"], ["n2", "n1"]]
    assert found["untold"] == ["n2"]


@pytest.mark.parametrize(
    "arguments",
    [
        ("partition",),
        ("partition", "n1", "--isolate", "n2"),
        ("partition", "--isolate", "n2", "--bridge", "n1"),
        ("partition", "n1", "--direction", "sideways"),
        ("partition", "n1", "--for", "soon"),
        ("slow", "n1"),
        ("slow", "n1", "much"),
        ("flaky", "n1"),
        ("flaky", "n1", "5"),
        ("flaky", "n1", "101%"),
        ("flaky", "n1", "-5%"),
        ("flaky", "n1", "5%", "--duplicate", "x"),
        ("chaos", "--faults", "burn"),
        ("chaos", "--every", "100ms"),
        ("chaos", "--for", "1s"),
        ("chaos", "--seed", "-1"),
        ("chaos", "--callers", "0"),
        ("chaos", "--rate", "0"),
    ],
)
def test_invalid_arguments_are_2(run: Run, cluster: FakeCluster, arguments: tuple[str, ...]) -> None:
    result = run(*arguments)
    assert result.exit_code == 2, result.output
    assert result.stderr.startswith("error: ")
    assert not cluster.calls


@pytest.mark.parametrize(("text", "share"), [("5%", 0.05), ("0.05", 0.05), (".5", 0.5), ("12.5%", 0.125), ("0", 0.0)])
def test_share_formats(run: Run, cluster: FakeCluster, text: str, share: float) -> None:
    assert run("flaky", "n1", text, "--duplicate", "100%", "--for", "2s").exit_code == 0
    assert cluster.calls == [("flaky", "n1", share, 1.0, 2.0)]


def test_slow_output(run: Run, cluster: FakeCluster) -> None:
    result = run("slow", "followers", "50ms")
    assert cluster.calls == [("slow", "followers", 50.0, None)]
    assert result.stderr.splitlines() == [
        "slow by 50 ms each way: n1 n2",
        "a message between two of them is delayed twice, by 100 ms in all",
        "end it: zcluster heal",
    ]
    assert run("slow", "n1", "0").stderr == "no longer slow: n1\n"


def test_heal_json(run: Run, cluster: FakeCluster) -> None:
    result = run("heal", "--json")
    assert json.loads(result.stdout)["healed"] == ["n1", "n2", "n3"]


def test_refused_fault(run: Run, cluster: FakeCluster) -> None:
    cluster.raises = Conflict("n1 is down. First: zcluster start n1")
    result = run("slow", "n1", "5ms")
    assert (result.exit_code, result.stderr) == (6, "error: n1 is down. First: zcluster start n1\n")


def test_status_shows_network_faults() -> None:
    problem = [Problem("network_slow", ("n2",), {"delay_ms": 50.0})]
    shown = status_text(a_status(state="degraded", network=Network(seconds_left=7.4), problem_details=problem))
    assert "Network: n2 slow: 50 ms each way (7s left)" in shown.splitlines()

"""`bench` answers the question that was asked, with the same figures in its table, CSV, JSON and picture.

Only the clusters and the clock are fakes, so the true figures are known.
"""

from __future__ import annotations

import asyncio
import csv
import json
import math
import re
import signal
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.unit.bench.clock import Clock
from tests.unit.bench.fakes import Temporary, World
from tests.unit.bench.labels import assert_labels_have_room
from tests.unit.cli.conftest import Run
from zcluster.bench.power_cut import Loss

pytestmark = pytest.mark.medium

BRIEFLY = "--callers 1 --duration 0.3 --warmup 0"
SEARCH = "sweep --duration 0.5 --warmup 0.1"


@pytest.fixture(autouse=True)
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    def time_restart(cluster: Temporary) -> float:
        world.story.append("restarted")
        return 300 + cluster.settings.checkpoint_bytes / 2**20

    world = World(Clock().install(monkeypatch), tmp_path, monkeypatch)
    monkeypatch.setattr("zcluster.bench.rounds.time_restart", time_restart)
    monkeypatch.setattr("zcluster.bench.rounds.cut_under_load", lambda cluster, *_: Loss(900, cluster.lost, 4))
    monkeypatch.setattr(
        Temporary, "lost", property(lambda cluster: 70 * (cluster.settings.durability != "fsync")), False
    )
    return world


class Outputs:
    """All outputs of one command. `labels` are the lines of text in its picture."""

    def __init__(self, run: Run, words: str, code: int = 0) -> None:
        done = run("bench", *f"{words} -o a.json --csv a.csv --svg a.svg".split(), catch_exceptions=False)
        assert done.exit_code == code, done.stderr
        self.text = done.stdout + done.stderr
        self.saved = json.loads(Path("a.json").read_text())
        self.rows = list(csv.DictReader(Path("a.csv").read_text().splitlines()))
        self.picture = ElementTree.parse("a.svg").getroot()
        self.labels = [element.text for element in self.picture.findall("{*}text")]
        assert_labels_have_room(Path("a.svg").read_text())

    def column(self, name: str) -> list[str]:
        return [row[name] for row in self.rows]


def serve(cluster: Temporary, seconds: Callable[[], float]) -> None:
    """Let the cluster answer one write at a time, each after so many seconds."""
    free_at = 0.0

    async def put(key: str, value: bytes) -> int:
        nonlocal free_at
        now = asyncio.get_running_loop().time()
        free_at = max(free_at, now) + seconds()
        await asyncio.sleep(free_at - now)
        return 1

    cluster.client.aio.kv.put = put


def test_restart_stands_beside_throughput_and_checkpoints(run: Run, world: World) -> None:
    world.prepare = lambda cluster: cluster.settings.checkpoint_bytes == 1 << 20 and cluster.log("checkpoint", 0.1)
    found = Outputs(run, f"kv --vary checkpoint_bytes=1M,302M --restart --rounds 2 {BRIEFLY}")
    assert world.story == ["restarted", "up", "raft gone"] * 4
    assert re.search(r"\ncheckpoint_bytes 1M +301 \(301 to 301\) +- +- +- +33 +2\n", found.text)
    assert re.search(r"\ncheckpoint_bytes 302M +602 \(602 to 602\) +2.00 +1.98 to 2.02 +slower +33 +0\n", found.text)
    second = found.saved["variants"][1]
    assert (second["restart_ms"], second["verdicts"]["restart_ms"]) == (602, "slower")
    assert second["intervals"]["restart_ms"] == pytest.approx([1.98, 2.02], abs=0.001)
    assert found.column("restart_ms") == ["301.0", "301.0", "602.0", "602.0"]
    assert found.column("checkpoints") == ["1", "1", "0", "0"]
    assert "checkpoint_bytes 1M: 301 ms · 2 checkpoints" in found.labels


def test_slower_restart_fails_a_comparison(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    words = f"kv --engine raft --restart --rounds 2 {BRIEFLY}"
    found = Outputs(run, words)
    assert "restart 308 (308 to 308) ms · 0 checkpoints" in found.text and found.saved["caveats"] == []
    Path("a.json").rename("before.json")
    monkeypatch.setattr("zcluster.bench.rounds.time_restart", lambda _: 616)
    Outputs(run, words)
    done = run("bench", "compare", "before.json", "a.json", "--established")
    assert done.exit_code == 8 and "restart ms: 2.00 of A's" in done.stderr
    assert "only --established" in run("bench", "compare", "before.json", "a.json", "--tolerance", "5%").stdout


def test_interrupted_restart_keeps_the_load(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    times = [500.0]
    monkeypatch.setattr(
        "zcluster.bench.rounds.time_restart", lambda _: (times or signal.default_int_handler(2, None)).pop()
    )
    found = Outputs(run, f"kv --vary nodes=3,5 --restart {BRIEFLY}", code=130)
    assert (found.column("restart_ms"), found.column("partial")) == (["500.0", ""], ["True", "True"])


def test_each_fault_has_a_row(run: Run, world: World) -> None:
    found = Outputs(run, f"kv --vary fault=kill,pause --rounds 1 {BRIEFLY}")
    assert [each["failover"]["each_ms"] for each in found.saved["variants"]] == [[60] * 5, [600] * 5]
    assert (world.story.count("raft killed"), world.story.count("paused")) == (5, 5)
    assert re.search(r"\nfault pause +600 \(600 to 600\) +10.00 .* slower\n", found.text)
    assert found.column("fault") == ["kill", "pause"]
    assert not any("throughput" in label for label in found.labels), "both have had the same load"
    runs = json.loads(run("bench", "compare", "a.json", "a.json", "--json").stdout)["runs"]
    assert [pair["recovery_ratio"] for pair in runs] == [1, 1]


@pytest.mark.parametrize(
    ("words", "title", "first_panel"),
    [
        ("nodes=3,6", "6 nodes is slower than 3 nodes: 0.50 times the throughput", "throughput"),
        ("nodes=3,6 --rate 10", "6 nodes answers slower than 3 nodes: 2.00 times the p99", "throughput"),
        (
            "election_timeout_ms=600,1800 --fault pause --failover 1",
            "election_timeout_ms 1800 recovers slower than 600: 3.00 times the outage",
            "outage",
        ),
        (
            "checkpoint_bytes=1M,302M --restart",
            "checkpoint_bytes 302M restarts slower than 1M: 2.00 times as long",
            "restart",
        ),
        ("durability=fsync,none --power-cut", "Lost writes: 0 with durability fsync; 140 with none", "lost writes"),
    ],
    ids=["load", "rate", "fault", "restart", "power cut"],
)
def test_picture_opens_with_what_its_run_is_about(run: Run, words: str, title: str, first_panel: str) -> None:
    found = Outputs(run, f"kv --vary {words} --rounds 2 {BRIEFLY}")
    assert [element.text for element in found.picture.findall("{*}text[@class='title']")] == [f"{title}."]
    assert found.picture.find("{*}text[@class='name curve5']").text.startswith(first_panel)
    assert found.saved["conclusion"].startswith(title) and f"\n{found.saved['conclusion']}\n" in found.text


def test_tail_is_drawn_on_logarithmic_axes(run: Run, world: World) -> None:
    """Of 1,000 writes, one in so many takes at least so many milliseconds, which is a straight line on those axes."""
    waits = iter([1 / slower for slower in range(1000, 0, -1)])
    world.prepare = lambda cluster: serve(cluster, waits.__next__)
    found = Outputs(run, "kv --engine raft --callers 1 --requests 1000 --warmup 0")
    tail = found.saved["tail_us"]
    assert list(tail)[-2:] == ["p999", "max"], "1,000 requests have no p99.95"
    assert [tail[name] for name in ("p50", "p95", "p99.5", "max")] == pytest.approx(
        [1e6 / n for n in (501, 51, 6, 1)], abs=1
    )
    line = found.picture.find("{*}polyline[@class='tail curve0']").get("points").split()
    (x50, y50), _, (x90, y90), _, _, (x99, y99), *_ = (map(float, point.split(",")) for point in line)
    assert (x99 - x90) / (x90 - x50) == pytest.approx(math.log(10) / math.log(5), rel=0.01)
    assert (y99 - y90) / (y90 - y50) == pytest.approx(math.log(101 / 11) / math.log(501 / 101), rel=0.01)


def test_no_two_tails_of_a_panel_share_a_colour(run: Run) -> None:
    found = Outputs(run, f"kv --vary nodes=1,2,3,4,5,6,7 --rounds 1 {BRIEFLY}")
    curves = [line for line in found.picture.findall("{*}polyline") if "tail" in line.get("class")]
    assert (len(curves), found.labels.count("latency by percentile, ms")) == (7, 2)


def test_csv_has_the_verdicts_and_marks_a_busy_machine(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.bench.other_work.OtherWork.cores", lambda *_: 500.0)
    found = Outputs(run, f"kv --vary nodes=3,6 --rounds 2 --failover 1 --restart {BRIEFLY}")
    printed = [re.split(r"  +", line)[1:5] for line in found.text.splitlines() if line.startswith("6 nodes  ")]
    last = found.rows[-1]
    for name, (figure, *judgement) in zip(("throughput", "p99", "restart", "recovery"), printed, strict=True):
        mean = last.get(f"{name}_geometric_mean_ms") or last[f"{name}_geometric_mean_per_s"]
        ratio, low, high = (f"{float(last[f'{name}_ratio{end}']):.2f}" for end in ("", "_low", "_high"))
        assert float(figure.split()[0]) == round(float(mean))
        assert judgement == [ratio, f"{low} to {high}", last[f"{name}_verdict"]]
    for outputs in (found, Outputs(run, "sweep --engine raft --callers-max 1 --duration 0.1")):
        assert set(outputs.column("machine_busy")) == {"True"}


def test_csv_of_policies_has_their_round_trips(run: Run) -> None:
    found = Outputs(run, f"tasks --balance random,auto {BRIEFLY}")
    assert found.column("round_trip_latency_p50_us") == ["10000.0"] * 2


def test_search_finds_the_rate_of_each_curve(run: Run, world: World) -> None:
    world.prepare = lambda cluster: serve(cluster, lambda: cluster.settings.nodes / 1500)
    found = Outputs(run, f"{SEARCH} --nodes 3,5 --slo p95=5ms")
    for (label, curve), capacity in zip(found.saved["curves"].items(), (500, 300), strict=True):
        assert capacity / 1.05 <= curve["rate_max"] <= capacity * 1.01
        assert curve["settings"]["rate"] == curve["rate_max"] and curve["latency_us"]["p95"] <= 5000
        assert all(bool(step["missed"]) == (step["offered_per_s"] > curve["rate_max"]) for step in curve["steps"])
        assert len(re.findall(rf"\n +{curve['rate_max']} .* met +{label}", found.text)) == 2, "it is confirmed"
        answer = f"{label}: {curve['conclusion']}"
        assert answer.startswith(f"{label}: rate_max {curve['rate_max']}/s") and answer in found.labels
        assert f"\n{answer}\n" in found.text and str(curve["rate_max"]) in found.column("rate_max_per_s")
    assert found.saved["caveats"] == [] and len(found.picture.findall("{*}circle")) == 2 * 3


def test_rate_with_a_growing_backlog_meets_no_objective(run: Run, world: World) -> None:
    world.prepare = lambda cluster: serve(cluster, lambda: 1 / 150)
    assert 140 <= Outputs(run, f"{SEARCH} --engine raft --slo p50=10s").saved["rate_max"] <= 160


@pytest.mark.parametrize(("slow_s", "lowest", "highest"), [((0, 0.3), 285, 303), ((4, 99), 140, 152)])
def test_one_measurement_settles_no_rate(
    run: Run, world: World, slow_s: tuple[float, float], lowest: int, highest: int
) -> None:
    """The cluster takes half as much for a moment at the start, or for good once it has met a rate near its limit."""
    world.prepare = lambda cluster: serve(cluster, lambda: (1 + (slow_s[0] <= world.clock.seconds < slow_s[1])) / 300)
    objective = "max=6ms" if slow_s[0] == 0 else "max=9ms"
    assert lowest <= Outputs(run, f"{SEARCH} --engine raft --slo {objective}").saved["rate_max"] <= highest


@pytest.mark.parametrize("kind", ["kv", "tasks"])
def test_search_fails_if_no_rate_meets_the_objective(run: Run, kind: str) -> None:
    found = Outputs(run, f"{SEARCH} {kind} --engine raft --slo p99=9ms", code=8)
    assert (found.saved["rate_max"], found.column("offered_per_s")) == (None, ["20", "25", "100"])
    assert "error: no rate tried meets the objective, not even 20/s (p99=9ms: reached" in found.text


def test_tasks_are_searched_within_the_limit_of_callers(run: Run) -> None:
    found = Outputs(run, f"{SEARCH} tasks --engine raft --slo p90=15ms --callers-max 2")
    assert 190 <= found.saved["rate_max"] <= 203, "two at a time, of 10 ms each"


def test_interrupted_search_claims_no_rate(run: Run, world: World) -> None:
    def seconds() -> float:
        if world.clock.seconds > 0.9:
            signal.default_int_handler(signal.SIGINT, None)
        return 0.001

    world.prepare = lambda cluster: serve(cluster, seconds)
    found = Outputs(run, f"{SEARCH} --engine raft --slo p99=9ms", code=130)
    assert found.saved["rate_max"] is None and "100/s has met p99=9ms, but was not confirmed" in found.labels


def test_lower_rate_max_fails_a_comparison(run: Run, world: World) -> None:
    def search(capacity: int, name: str, objective: str = "p50=9ms") -> None:
        world.prepare = lambda cluster: serve(cluster, lambda: 1 / capacity)
        Outputs(run, f"{SEARCH} --engine raft --slo {objective}")
        Path("a.json").rename(name)

    search(390, "fast")
    search(250, "slow")
    search(250, "other", "p90=9ms")
    done = run("bench", "compare", "fast", "slow", "--tolerance", "20%")
    assert done.exit_code == 8 and re.search(r"B is worse: rate_max: 2\d\d/s, against 3\d\d/s", done.stderr)
    assert run("bench", "compare", "slow", "fast", "--tolerance", "20%").exit_code == 0
    assert "settings differ (slo)" in run("bench", "compare", "slow", "other", "--tolerance", "20%").stderr

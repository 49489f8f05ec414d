"""`bench` builds a load from its options, prints a table or JSON, and exits with 8 if an objective is missed."""

from __future__ import annotations

import csv
import json
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from tests.unit.bench.clock import Clock
from tests.unit.bench.fakes import World, quiet_machine
from tests.unit.bench.results import CURVE, measured_as, step
from tests.unit.cli.conftest import FakeCluster, Run, a_status
from zcluster.admin.status.records import Capacity
from zcluster.bench import Summary
from zcluster.bench.failover import Outage
from zcluster.bench.loops import Load, Progress, Result
from zcluster.bench.recorder import PERCENTILES
from zcluster.bench.rounds import Measured, Plan
from zcluster.bench.sweep import Curve, Measure
from zcluster.bench.variants import OwnTasks, Work
from zcluster.bench.workload import KvWork
from zcluster.config import BALANCERS, Settings
from zcluster.errors import Timeout

pytestmark = pytest.mark.medium

SETTINGS = {
    "engine": "raft",
    "nodes": 3,
    "workers": 1,
    "durability": "fsync",
    "transport": "ipc",
    "balance": "round_robin",
    "rate": None,
    "warmup_s": 1.0,
    "value_size": 256,
    "read_ratio": 0.0,
    "key_space": 10_000,
    "cores": 2,
    "python": "3.11",
    "libzmq": "4.3",
}


@pytest.fixture(autouse=True)
def quiet(monkeypatch: pytest.MonkeyPatch) -> None:
    quiet_machine(monkeypatch)


class FakeBench:
    """Stands for `run_kv` and `run_tasks`."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.operations = 1000
        self.ends_with: BaseException | None = None

    def kv(self, client: Any, load: Load, work: KvWork, on_progress: Any) -> Result:
        self.calls.append(("kv", load, work))
        return self._result("kv", load, on_progress)

    def tasks(self, client: Any, load: Load, on_progress: Any) -> Result:
        self.calls.append(("tasks", load))
        return self._result("tasks", load, on_progress)

    def _result(self, kind: str, load: Load, on_progress: Any) -> Result:
        if self.ends_with is not None:
            raise self.ends_with
        on_progress(Progress(1.0, 500, 500.0, 2100.0, 5000.0, 11_000.0, 0))
        values = dict.fromkeys(("count", "mean", *PERCENTILES), 2100.0)
        return Result(
            kind=kind,
            mode="closed",
            callers=load.callers,
            seconds=2.0,
            operations=self.operations,
            errors=0,
            latency=Summary(**values),  # type: ignore[arg-type]
            settings=SETTINGS,
        )


@pytest.fixture
def bench(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeBench:
    fake = FakeBench()
    monkeypatch.setattr("zcluster.bench.workload.run_kv", fake.kv)
    monkeypatch.setattr("zcluster.bench.workload.run_tasks", fake.tasks)
    return fake


def test_options_become_the_load_and_the_work(run: Run, bench: FakeBench) -> None:
    arguments = ["--callers", "64", "--rate", "500", "--duration", "2s", "--warmup", "500ms"]
    assert run("bench", "kv", *arguments, "--read-ratio", "0.5", "--value-size", "16").exit_code == 0
    load = Load(callers=64, rate=500.0, duration_s=2.0, warmup_s=0.5)
    assert bench.calls == [("kv", load, KvWork(read_ratio=0.5, value_size=16))]
    assert run("bench", "tasks").exit_code == 0
    assert bench.calls[1] == ("tasks", Load())


def test_processes_become_the_callers(run: Run, bench: FakeBench) -> None:
    assert "4 callers, each in its own process" in run("bench", "kv", "--processes", "4").stdout
    assert bench.calls == [("kv", Load(callers=4, in_processes=True), KvWork())]


@pytest.mark.parametrize("words", ["0", "257", "4 --callers 16", "4 --rate 10", "4 --engine raft --failover"])
def test_impossible_loads_of_processes_are_refused(run: Run, bench: FakeBench, words: str) -> None:
    assert run("bench", "kv", "--processes", *words.split()).exit_code == 2
    assert bench.calls == []


@pytest.mark.parametrize(("cores", "is_busy"), [(None, False), (0.05, False), (500.0, True)])
def test_a_busy_machine_is_reported_and_saved(
    run: Run, bench: FakeBench, monkeypatch: pytest.MonkeyPatch, cores: float | None, is_busy: bool
) -> None:
    monkeypatch.setattr("zcluster.bench.other_work.OtherWork.cores", lambda *_: cores)
    for words in ("kv -o a.json", "tasks", "compare a.json a.json"):
        done = run("bench", *words.split(), "--json")
        assert done.exit_code == 0
        assert json.loads(done.stdout)["machine_busy"] == is_busy
        assert ("machine was busy" in done.stderr) == is_busy
    assert json.loads(Path("a.json").read_text())["other_cpu"] == cores


def test_table_on_stdout_progress_on_stderr(run: Run, bench: FakeBench) -> None:
    done = run("bench", "kv")
    assert done.stdout.startswith("raft n=3 · durability fsync")
    assert "throughput 500/s" in done.stdout
    assert "500/s  p50 2.10" in done.stderr


@pytest.mark.parametrize("kind", ["kv", "tasks"])
def test_bench_json(run: Run, bench: FakeBench, kind: str) -> None:
    found = json.loads(run("bench", kind, "--json", "-o", "out.json").stdout)
    promised = {
        "kind",
        "mode",
        "callers",
        "seconds",
        "operations",
        "errors",
        "throughput_per_s",
        "latency_us",
        "settings",
    }
    assert promised <= set(found)
    assert {"p50", "p90", "p99", "p999", "max"} <= set(found["latency_us"])
    assert (found["version"], found["kind"]) == (1, kind)
    assert json.loads(Path("out.json").read_text()) == found


@pytest.mark.parametrize("kind", ["kv", "tasks"])
def test_header_comes_first(run: Run, bench: FakeBench, kind: str) -> None:
    bench.ends_with = KeyboardInterrupt()
    done = run("bench", kind, "--callers", "3")
    assert done.exit_code == 130
    assert done.stdout.startswith("raft n=3 · durability fsync · ipc · ")
    assert "CLOSED loop, 3 callers" in done.stdout


def test_missed_objective_is_8(run: Run, bench: FakeBench) -> None:
    assert run("bench", "kv", "--slo", "p99=20ms").exit_code == 0
    done = run("bench", "kv", "--slo", "p99=20ms,p50=1ms")
    assert done.exit_code == 8
    assert done.stderr.endswith("error: missed p50=1ms: reached 2.10 ms\n")
    asked = run("bench", "kv", "--slo", "p50=1ms", "--json")
    assert asked.exit_code == 8
    assert json.loads(asked.stdout)["slo"] == {"objectives": ["p50=1ms"], "missed": ["p50=1ms: reached 2.10 ms"]}


def test_measuring_nothing_is_8(run: Run, bench: FakeBench) -> None:
    bench.operations = 0
    Path("earlier.json").write_text("kept")
    done = run("bench", "kv", "-o", "earlier.json")
    assert done.exit_code == 8
    assert done.stderr.endswith("raise --duration; see: zcluster status\n")
    assert "no result" in done.stdout and "p50" not in done.stdout
    assert Path("earlier.json").read_text() == "kept"
    Path("empty.json").write_text(run("bench", "kv", "--json").stdout)
    assert json.loads(Path("empty.json").read_text())["error"]["type"] == "NoResult"
    compared = run("bench", "compare", "empty.json", "empty.json")
    assert (compared.exit_code, compared.stdout) == (2, "")


@pytest.mark.parametrize(
    "arguments",
    [
        "--slo p99",
        "--callers 0",
        "--rate -1",
        "--read-ratio 2",
        "--value-size -1",
        "--duration 0",
        "-o absent/o.json",
        "-o .",
    ],
)
def test_wrong_options_are_2_before_anything_runs(run: Run, bench: FakeBench, arguments: str) -> None:
    assert run("bench", "kv", *arguments.split()).exit_code == 2
    assert bench.calls == []


class FakeRounds:
    """Stands for `run_rounds`: three rounds an engine, or fewer."""

    def __init__(self) -> None:
        self.plans: list[Plan] = []
        self.ends_with: BaseException | None = None
        self.ends_after = 2

    def __call__(self, plan: Plan, measured: list[Measured], watcher: Any) -> None:
        self.plans.append(plan)
        for variant in plan.variants[: self.ends_after]:
            done = measured_as(variant.label, 1000, 2000.0, (4.0, 5.0) if plan.kills else ())
            watcher.starts(1, variant)(Progress(1.0, 500, 500.0, 2100.0, 5000.0, 11_000.0, 0))
            watcher.measured(done.results[0])
            for kill, outage in enumerate(done.outages, start=1):
                watcher.killed(kill, Outage(outage.ms, outage.result))
            measured.append(done)
        if self.ends_with is not None:
            raise self.ends_with


@pytest.fixture
def rounds(monkeypatch: pytest.MonkeyPatch) -> FakeRounds:
    fake = FakeRounds()
    monkeypatch.setattr("zcluster.bench.rounds.run_rounds", fake)
    monkeypatch.setattr("signal.signal", lambda number, handler: None)
    return fake


def test_options_become_a_plan(run: Run, rounds: FakeRounds) -> None:
    assert run("bench", "kv", "--engine", "both").exit_code == 0
    options = (
        "-n 5 --durability none --transport tcp --rounds 7 --failover 4 --callers 64 --duration 2s --read-ratio 0.9"
    )
    assert run("bench", "kv", "--engine", "paxos", *options.split()).exit_code == 0
    usual, chosen = rounds.plans
    assert (usual.rounds, usual.kills, chosen.rounds, chosen.kills) == (3, 0, 7, 4)
    assert [(each.settings, each.load) for each in usual.variants] == [
        (Settings(engine=engine, nodes=3, workers=0, durability="fsync"), Load()) for engine in ("raft", "paxos")
    ]
    (variant,) = chosen.variants
    assert (variant.load, variant.work) == (Load(callers=64, duration_s=2.0), KvWork(read_ratio=0.9))
    assert variant.settings == Settings(engine="paxos", nodes=5, workers=0, durability="none", transport="tcp")


def test_a_repeated_option_is_never_dropped_in_silence(run: Run, rounds: FakeRounds) -> None:
    done = run("bench", "kv", "--engine", "raft", "--engine", "paxos", "-n", "3", "-n", "5")
    assert [(each.label, each.settings.nodes) for each in rounds.plans[0].variants] == [("raft", 5), ("paxos", 5)]
    assert "to compare: --vary nodes=3,5" in done.stderr


def test_defaults_of_one_engine(run: Run, rounds: FakeRounds) -> None:
    assert run("bench", "kv", "--engine", "raft", "--failover", "--json").exit_code == 0
    assert (rounds.plans[0].rounds, rounds.plans[0].kills) == (1, 5)


@pytest.mark.parametrize("option", ["-n 5", "--durability fsync", "--transport ipc", "--rounds 2", "--failover"])
def test_private_options_need_engine(run: Run, cluster: FakeCluster, rounds: FakeRounds, option: str) -> None:
    done = run("bench", "kv", *option.split())
    assert done.exit_code == 2
    assert f"{option.split(maxsplit=1)[0]} applies only to temporary clusters" in done.stderr
    assert "Without --engine, the running cluster 'default' is measured" in done.stderr


def test_engine_excludes_cluster(run: Run, rounds: FakeRounds) -> None:
    done = run("-c", "mine", "bench", "kv", "--engine", "both")
    assert done.exit_code == 2
    assert "--engine and -c contradict each other" in done.stderr
    assert run("bench", "kv", "--engine", "raft", env={"ZCLUSTER_NAME": "mine"}).exit_code == 0
    assert len(rounds.plans) == 1


@pytest.mark.parametrize("options", ["--engine zab", "--engine both -n 2 --failover", "--engine both --rounds 0"])
def test_wrong_options_are_2_before_anything_runs_of_engines(run: Run, rounds: FakeRounds, options: str) -> None:
    assert run("bench", "kv", *options.split()).exit_code == 2
    assert rounds.plans == []


def test_both_engines_side_by_side(run: Run, rounds: FakeRounds) -> None:
    done = run("bench", "kv", "--engine", "both", "--failover")
    assert (
        done.stdout == run("bench", "kv", "--vary", "engine=both", "--failover", "--rounds=3", "--duration=10").stdout
    )
    assert done.stdout.splitlines()[-1].startswith("paxos against raft is undecided: 1.00 times the outage")
    assert "recovery ms" in done.stdout
    assert "round 1/3 paxos" in done.stderr
    assert "5.0 ms without service (proposer killed)" in done.stderr


def test_one_engine_table(run: Run, rounds: FakeRounds) -> None:
    done = run("bench", "kv", "--engine", "paxos", "--rounds", "3", "--failover")
    assert done.stdout.startswith("paxos n=3 · durability fsync")
    assert "3 rounds, each on a new temporary cluster; medians" in done.stdout
    assert "throughput 1,000/s" in done.stdout
    assert "recovery 4.50 (4.00 to 5.00) ms · 2 × SIGKILL of the proposer" in done.stdout
    found = json.loads(run("bench", "kv", "--engine", "paxos", "--json").stdout)
    assert (found["version"], found["kind"], found["settings"]["engine"]) == (1, "kv", "paxos")


def test_objective_per_engine(run: Run, rounds: FakeRounds) -> None:
    done = run("bench", "kv", "--engine", "both", "--slo", "p50=1ms", "--json")
    assert done.exit_code == 8
    assert json.loads(done.stdout)["slo"]["missed"] == [
        "raft: p50=1ms: reached 2.00 ms",
        "paxos: p50=1ms: reached 2.00 ms",
    ]


@pytest.mark.parametrize(
    ("ends_with", "code", "kind"), [(KeyboardInterrupt(), 130, "Interrupted"), (Timeout("not ready"), 7, "Timeout")]
)
def test_interrupted_rounds_are_shown(
    run: Run, rounds: FakeRounds, ends_with: BaseException, code: int, kind: str
) -> None:
    rounds.ends_with, rounds.ends_after = ends_with, 1
    done = run("bench", "kv", "--engine", "both", "-o", "out.json")
    assert done.exit_code == code
    assert "\nraft " in done.stdout
    assert "paxos" not in done.stdout and "Only raft was measured, so there is no verdict." in done.stdout
    found = json.loads(run("bench", "kv", "--engine", "both", "--json").stdout)
    assert list(found["engines"]) == ["raft"]
    assert found["error"]["type"] == kind


def test_interrupted_first_round(run: Run, rounds: FakeRounds) -> None:
    rounds.ends_with, rounds.ends_after = Timeout("not ready within 60 s"), 0
    done = run("bench", "kv", "--engine", "both")
    assert (done.exit_code, done.stdout) == (7, "")
    assert "not ready within 60 s" in done.stderr


class FakeSweep:
    """Stands for `measurer`. `ends_with` is raised when the best step is to be measured again."""

    def __init__(self) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self.steps = CURVE
        self.ends_with: BaseException | None = None

    def __call__(self, curve: Curve, _: Path, client: Any, load: Load, work: Work, on_progress: Any) -> Measure:
        def measure(callers: int) -> Result:
            if self.ends_with is not None and callers < curve.next_callers:
                raise self.ends_with
            return self.steps[callers.bit_length() - 1]

        self.calls.append((load.duration_s, work, load.callers))
        return measure


@pytest.fixture
def sweep(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeSweep:
    fake = FakeSweep()
    monkeypatch.setattr("zcluster.bench.sweep.measurer", fake)
    return fake


def test_sweep_shows_writes_and_draws(run: Run, sweep: FakeSweep) -> None:
    done = run("bench", "sweep", "--value-size", "16", "--duration", "1s", "-o", "a.json", "--svg", "a.svg")
    assert done.exit_code == 0
    assert sweep.calls == [(1.0, KvWork(value_size=16), 4096)]
    assert "CLOSED loop, 1, 2, 4, … callers" in done.stdout
    assert "\nknee  4 callers: 300/s" in done.stdout
    assert Path("a.svg").read_text().startswith("<svg ")
    assert json.loads(run("bench", "sweep", "--json").stdout) == json.loads(Path("a.json").read_text())
    assert run("bench", "sweep", "tasks").exit_code == 0
    assert sweep.calls[-1] == (2.0, OwnTasks.NOOP, 4096)


def test_rounds_of_a_sweep_are_saved_but_establish_nothing(run: Run, sweep: FakeSweep) -> None:
    done = run("bench", "sweep", "--rounds", "3", "-o", "a.json", "--csv", "a.csv")
    assert "rounds: 310 to 310/s" in done.stdout
    assert [len(each["rounds"]) for each in json.loads(Path("a.json").read_text())["steps"]] == [3] * 5
    rows = list(csv.DictReader(Path("a.csv").read_text().splitlines()))
    assert [(row["callers"], row["rounds"], row["throughput_per_s"], row["latency_p50_us"]) for row in rows] == [
        (str(each.callers), "3", str(each.throughput_per_s), str(each.latency.p50)) for each in CURVE
    ]
    assert "get no interval" in run("bench", "compare", "a.json", "a.json", "--established").stderr


def test_interrupted_sweep_keeps_steps(run: Run, sweep: FakeSweep) -> None:
    sweep.ends_with = KeyboardInterrupt()
    done = run("bench", "sweep", "-o", "a.json", "--json")
    assert done.exit_code == 130
    found = json.loads(done.stdout)
    assert (len(found["steps"]), found["error"]["type"]) == (5, "Interrupted")
    assert found["partial"] is True
    assert json.loads(Path("a.json").read_text()) == found
    judged = run("bench", "compare", "a.json", "a.json", "--tolerance", "10%")
    assert (judged.exit_code, judged.stderr) == (8, "error: B is worse: it is incomplete: interrupted\n")


@pytest.mark.parametrize("steps", [[step(1, 0)], [step(1, 10), step(2, 0)]])
def test_sweep_without_success_is_8(run: Run, sweep: FakeSweep, steps: list[Result]) -> None:
    sweep.steps = steps
    done = run("bench", "sweep", "--svg", "a.svg")
    assert done.exit_code == 8
    assert f"error: with {len(steps)} caller{'s' * (len(steps) > 1)} no request " in done.stderr
    assert Path("a.svg").exists() == (len(steps) > 1)


@pytest.mark.parametrize(
    "arguments",
    [
        "other",
        "tasks --value-size 5",
        "--callers-max 0",
        "--duration 0",
        "--rounds 0",
        "--csv a -o a",
        "--svg absent/a.svg",
        "-n 5",
        "--read-ratio 2",
        "-n 3,x",
        "-n 3,10",
        "--engine both -n 1,3,5,7",
        "--balance random",
        "tasks --balance random,",
        "tasks -w 0,1",
        "-c mine -n 3,5",
    ],
)
def test_wrong_options_are_2_before_anything_runs_of_sweep(run: Run, sweep: FakeSweep, arguments: str) -> None:
    assert run("bench", "sweep", *arguments.split()).exit_code == 2
    assert sweep.calls == []


def test_clusters_take_turns_and_share_one_plot(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(settings: Settings) -> Any:
        return nullcontext(SimpleNamespace(directory=Path(), connect=lambda: nullcontext(settings)))

    def measurer(curve: Curve, directory: Path, settings: Settings, *_: Any) -> Measure:
        def measure(callers: int) -> Result:
            turns.append((settings.nodes, callers))
            found = CURVE[callers.bit_length() - 1] if settings.nodes == 5 else step(callers, 100 * callers)
            return replace(found, settings=found.settings | {"nodes": settings.nodes})

        return measure

    turns: list[tuple[int, int]] = []
    monkeypatch.setattr("zcluster.bench.variants.start_private", start)
    monkeypatch.setattr("zcluster.bench.sweep.measurer", measurer)
    done = run("bench", "sweep", "-n", "3", "-n", "5", "--callers-max", "8", "--svg", "a.svg", "-o", "a.json")
    assert done.exit_code == 0
    assert turns == [(3, 1), (5, 1), (5, 2), (3, 2), (3, 4), (5, 4), (5, 8), (3, 8), (3, 8), (5, 8)]
    assert done.stdout.count("replaces the earlier row") == 2
    assert done.stdout.startswith("raft n=3/5 · ")
    assert (
        "3 nodes: at least 800/s" in Path("a.svg").read_text()
        and "5 nodes: at least 310/s" in Path("a.svg").read_text()
    )
    curves = json.loads(Path("a.json").read_text())["curves"]
    assert {label: curve["knee"] for label, curve in curves.items()} == {"3 nodes": None, "5 nodes": {"callers": 4}}
    assert len(json.loads(run("bench", "compare", "a.json", "a.json", "--json").stdout)["runs"]) == 8


def test_compare_judges_with_tolerance(run: Run, sweep: FakeSweep) -> None:
    run("bench", "sweep", "-o", "a.json")
    sweep.steps = [step(each.callers, each.operations // 2, each.latency.p50) for each in CURVE]
    run("bench", "sweep", "-o", "b.json")
    assert run("bench", "compare", "a.json", "b.json").exit_code == 0
    assert run("bench", "compare", "b.json", "a.json", "--tolerance", "10%").exit_code == 0
    judged = run("bench", "compare", "a.json", "b.json", "--tolerance", "10%")
    assert (judged.exit_code, judged.stderr) == (8, "error: B is worse: raft operations/s: 0.50 of A's\n")
    asked = run("bench", "compare", "a.json", "b.json", "--tolerance", "10%", "--json")
    assert asked.exit_code == 8
    assert json.loads(asked.stdout)["worse"] == ["raft operations/s: 0.50 of A's"]


def test_compare_names_missing_steps(run: Run, sweep: FakeSweep) -> None:
    run("bench", "sweep", "-o", "a.json")
    run("bench", "sweep", "--callers-max", "1", "-o", "b.json")
    shown = run("bench", "compare", "a.json", "b.json").stdout.splitlines()
    assert shown[:2] == ["A  a.json   1 of its 5 runs", "B  b.json"]
    assert shown[3].split() == ["1", "CALLER", "A", "B", "B/A"]


def test_compare_refuses_other_files(run: Run) -> None:
    Path("a.txt").write_text("hello")
    done = run("bench", "compare", "a.txt", "a.txt")
    assert done.exit_code == 2
    assert done.stderr.startswith("error: a.txt is not a benchmark result")
    assert run("bench", "compare", "a.txt", "absent").exit_code == 2


def test_policies_are_compared(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def mix(client: Any, load: Load, on_progress: Any) -> Result:
        settings = client.spec.settings
        assert settings.workers == 3
        if settings.balance == "power_of_two" and load.callers == 1:
            raise KeyboardInterrupt
        world.clusters[-1].policy_error = "ValueError: \x1b[2J" if settings.balance == "mine:bad" else None
        return FakeBench().tasks(None, load, on_progress)

    world = World(Clock().install(monkeypatch), tmp_path, monkeypatch)
    monkeypatch.setattr("zcluster.bench.balancing.run_mix", mix)
    monkeypatch.setattr("zcluster.tasks.balancing.check_policy", lambda policy, paths: None)
    command = ("bench", "tasks", "-w", "3", "--balance")
    done = run(*command, "mine:good", "--json")
    report = json.loads(done.stdout)
    assert (done.exit_code, list(report["policies"])) == (0, ["mine:good", *BALANCERS])
    assert report["throughput_per_s"] == report["policies"]["mine:good"]["throughput_per_s"] == 500
    for two in (["random", "--balance", "round_robin"], ["random,round_robin"]):
        assert list(json.loads(run(*command, *two, "--json").stdout)["policies"]) == ["random", "round_robin"]
    failed = run(*command, "mine:bad")
    assert failed.exit_code == 8 and "mine:bad (failed)" in failed.stdout
    assert "partly those of least_loaded: ValueError" in failed.stderr and "\x1b" not in failed.stderr
    interrupted = run(*command, "random", "--callers", "1")
    assert interrupted.exit_code == 130 and "least_loaded" in interrupted.stdout
    assert run("bench", "tasks", "--balance", "random", "-w", "1").exit_code == 2


def test_all_policies_with_shares_and_round_trips(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def round_trips(client: Any, load: Load) -> Result:
        return replace(step(1, 100), direct_tasks=100 if client.spec.settings.balance == "auto" else 0)

    World(Clock(), tmp_path, monkeypatch)
    of_mix = replace(step(16, 100), tasks_by_worker={"n1.w1": 75, "n1.w2": 25}, direct_tasks=0)
    monkeypatch.setattr("zcluster.bench.balancing.run_mix", lambda *_: of_mix)
    monkeypatch.setattr("zcluster.bench.balancing.run_round_trips", round_trips)
    assert "`--callers 64`" in run("bench", "tasks", "--balance", "all", "-c", "64").stderr
    lines = run("bench", "tasks", "--balance", "all").stdout.splitlines()
    for policy in BALANCERS:
        mixed, round_trip = (line for line in lines if line.startswith(f"{policy} "))
        assert mixed.split()[-2:] == ["75%", "25%"]
        assert round_trip.endswith("  direct to a lent worker" if policy == "auto" else "  through the router")
    assert "path: through the router" in lines
    assert sum("draws long tasks takes fewer" in line for line in lines) == 1
    found = json.loads(run("bench", "tasks", "--balance", "round-robin,round_robin", "--json").stdout)["policies"]
    assert (next(iter(found)), len(found)) == ("round_robin", len(BALANCERS))
    assert found["auto"]["round_trip"]["direct_tasks"] == 100


def test_tasks_show_shares_path_and_a_hint(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    found = replace(step(1, 100), kind="tasks", tasks_by_worker={"n1.w1": 100, "n2.w1": 0}, direct_tasks=90)
    monkeypatch.setattr("zcluster.bench.workload.run_tasks", lambda *_: found)
    path = "90% direct to a lent worker, 10% through the router"
    assert run("bench", "tasks", "-o", "a.json").stdout.splitlines()[-3:] == [
        f"path       {path}",
        "workers    n1.w1 100% · n2.w1 0%",
        "To compare the balancing policies: zcluster bench tasks --balance all",
    ]
    assert f"path of B: {path}" in run("bench", "compare", "a.json", "a.json").stdout


def test_stall_is_reported_and_saved(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.bench.workload.run_kv", lambda *_: replace(step(1, 100), stall_s=4.0))
    done = run("bench", "kv", "--json", "-o", "a.json")
    (warning,) = json.loads(done.stdout)["stalls"]
    assert (done.exit_code, done.stderr) == (0, f"warning: {warning}\n")
    assert f"warning: B: {warning}" in run("bench", "compare", "a.json", "a.json").stderr
    monkeypatch.setattr("zcluster.bench.workload.run_kv", lambda *_: replace(step(1, 0), stall_s=4.0))
    paused = run("bench", "kv")
    assert paused.exit_code == 8 and "4.0 s" in paused.stderr and "raise --duration" not in paused.stderr


def test_stalls_of_rounds_and_kills_are_reported(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def rounds(plan: Plan, measured: list[Measured], watcher: Any) -> None:
        done = measured_as("raft", 1000, 2000.0, (4.0, 5.0))
        done.results[1] = replace(done.results[1], stall_s=2.0)
        done.outages.append(Outage(9000.0, step(1, 0), has_ended=False))
        measured.append(done)

    monkeypatch.setattr("zcluster.bench.rounds.run_rounds", rounds)
    stalls = json.loads(run("bench", "kv", "--engine", "raft", "--failover", "2", "--json").stdout)["stalls"]
    assert [warning.partition(":")[0] for warning in stalls] == ["raft, round 2", "raft, round 2, kill 1"]


def test_plot_carries_the_warnings_of_its_run(run: Run, sweep: FakeSweep, monkeypatch: pytest.MonkeyPatch) -> None:
    run("bench", "sweep", "--svg", "clean.svg")
    assert "Warning" not in Path("clean.svg").read_text()
    monkeypatch.setattr("zcluster.bench.other_work.OtherWork.cores", lambda *_: 500.0)
    sweep.steps = [CURVE[0], replace(CURVE[1], stall_s=1.5), step(4, 0)]
    assert "warning: 2 callers: a stall" in run("bench", "sweep", "--svg", "a.svg").stderr
    for beginning in ("2 callers: a stall", "the machine was busy", "with 4 callers no"):
        assert f"Warning: {beginning}" in Path("a.svg").read_text()
    sweep.steps, sweep.ends_with = CURVE, KeyboardInterrupt()
    run("bench", "sweep", "--svg", "a.svg")
    assert "Warning: the sweep is incomplete" in Path("a.svg").read_text()


def test_sweep_names_the_file_of_its_plot(run: Run, sweep: FakeSweep) -> None:
    assert "wrote the plot to a.svg\n" in run("bench", "sweep", "--svg", "a.svg").stderr
    assert "wrote" not in run("bench", "sweep", "--svg", "-").stderr
    assert "wrote" not in run("bench", "sweep").stderr


@pytest.mark.parametrize(
    ("words", "stall_s", "code", "is_warned"),
    [
        ("--slo p99=100ms", 4.0, 0, True),
        ("--slo p99=100ms", 0.0, 0, False),
        ("--slo p99=100ms --rate 10", 4.0, 0, False),
        ("--slo p99=0.001ms", 4.0, 8, False),
        ("--slo max=10s", 4.0, 0, False),
        ("", 4.0, 0, False),
    ],
)
def test_objective_met_by_a_stalled_closed_loop_gets_a_warning(
    run: Run,
    cluster: FakeCluster,
    monkeypatch: pytest.MonkeyPatch,
    words: str,
    stall_s: float,
    code: int,
    is_warned: bool,
) -> None:
    found = replace(step(1, 100), stall_s=stall_s, mode="open" if "--rate" in words else "closed")
    monkeypatch.setattr("zcluster.bench.workload.run_kv", lambda *_: found)
    done = run("bench", "kv", *words.split())
    assert (done.exit_code, "hides the stall" in done.stderr) == (code, is_warned)


@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("kv --keys 7", 0),
        ("kv --keys 9", 2),
        ("kv", 2),
        ("sweep", 2),
        ("streams --batch 9", 2),
        ("kv --rate 0.5", 0),
        ("kv --rate 0.5 --warmup 9 --keys 10000", 2),
        ("kv --rate 0.5 --read-ratio 0.5", 2),
    ],
)
def test_load_must_fit_the_free_room(run: Run, cluster: FakeCluster, bench: FakeBench, words: str, code: int) -> None:
    limits = {"store_bytes": "quota_bytes", "streams_bytes": "streams_bytes_max"}
    cluster.found = a_status(
        capacities=[Capacity(*names, used=99_000_000, limit=100_000_000) for names in limits.items()]
    )
    done = run("bench", *words.split(), "--value-size", "100000")
    assert (done.exit_code, bool(bench.calls), "may take 80%" in done.stderr) == (code, not code, bool(code))


def test_ample_room_gets_fewer_keys_unless_they_are_given(run: Run, cluster: FakeCluster, bench: FakeBench) -> None:
    cluster.found = a_status(capacities=[Capacity("store_bytes", "quota_bytes", 0, 500 << 20)])
    assert "using --keys 300" in run("bench", "kv", "--value-size", "1M").stderr
    assert run("bench", "kv", "--value-size", "1M", "--keys", "400").exit_code == 2
    assert [work.key_space for *_, work in bench.calls] == [300]


@pytest.mark.parametrize("kind", ["kv", "sweep"])
def test_caveats_reach_files_and_comparisons(
    run: Run, cluster: FakeCluster, bench: FakeBench, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    cluster.found = a_status(problems=["n2 is down"])
    monkeypatch.setattr("zcluster.bench.caveats.file_system", lambda _: "tmpfs")
    done = run("bench", kind, "-o", "a.json", "--svg", "a.svg")
    assert done.exit_code == 0
    for text in (done.stderr, Path("a.svg").read_text(), run("bench", "compare", "a.json", "a.json").stderr):
        assert "n2 is down" in text and "in memory (tmpfs)" in text

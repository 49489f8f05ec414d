"""`bench` says when a figure does not answer the question, and every output has the price of a gain.

Only the clusters and the clock are fakes.
"""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import pytest

from tests.unit.bench.clock import Clock
from tests.unit.bench.fakes import Temporary, World
from tests.unit.cli.conftest import Run
from zcluster.bench.power_cut import Loss
from zcluster.bench.relevance import MATTERS
from zcluster.config import Settings

pytestmark = pytest.mark.medium

BRIEFLY = "--callers 1 --duration 0.3 --warmup 0"


@pytest.fixture(autouse=True)
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr("zcluster.bench.function.plain_rate", lambda *_: 100)
    return World(Clock().install(monkeypatch), tmp_path, monkeypatch)


def bench(run: Run, words: str, code: int = 0) -> tuple[dict[str, Any], str]:
    """Return the saved result, and all that was printed."""
    done = run("bench", *words.split(), "-o", "out.json", catch_exceptions=False)
    assert done.exit_code == code, done.stderr
    return json.loads(Path("out.json").read_text()), done.stdout + done.stderr


def rows_of(name: str, *columns: str) -> list[tuple[str, ...]]:
    return [tuple(row[column] for column in columns) for row in csv.DictReader(Path(name).read_text().splitlines())]


def test_every_setting_has_a_class() -> None:
    assert sorted(MATTERS) == sorted(Settings.__struct_fields__)


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("kv --vary election_timeout_ms=600,8000", "add --fault pause"),
        ("kv --vary heartbeat_ms=50,150 --failover 1", "--fault pause"),
        ("kv --vary heartbeat_ms=50,150 --failover 0 --fault pause", "--fault pause"),
        ("kv --vary election_timeout_ms=600,800 --failover 1 --fault isolate", None),
        ("kv --vary election_timeout_ms=8000,8000", None),
        ("kv --vary heartbeat_ms=10,150 --read-ratio 0.5 --keys 1 --consistency bounded:50ms", None),
        ("kv --vary accept_quorum=1,3 --engine paxos --read-ratio 1 --keys 1", None),
        ("tasks --vary attempts_max=1,3 --function os:getpid", "unless your --function"),
        ("kv --vary checkpoint_bytes=64M,256M", "raise --duration"),
        ("tasks --vary checkpoint_bytes=64M,256M", "measure writes"),
        ("kv --vary verify_seconds=0,60", "raise --duration"),
        ("tasks --vary durability=fsync,none", "use kv"),
        ("tasks --vary durability=fsync,none --function os:getpid --callers 4 --duration 1", None),
        ("kv --vary durability=fsync,none --read-ratio 1 --keys 1", "--read-ratio"),
        ("streams --vary durability=fsync,none", None),
        ("kv --vary balance=random,round_robin", "bench tasks"),
        ("tasks --vary workers=1,2", None),
        ("kv --vary stream_segment_bytes=1M,2M", "bench streams"),
        ("kv --vary leases_max=10,1000", "--function"),
        ("kv --vary leases_max=10 --vary nodes=1,3", None),
    ],
)
def test_setting_that_the_load_does_not_use_gets_a_warning(run: Run, words: str, advice: str | None) -> None:
    kind, _, options = words.partition(" ")
    found, text = bench(run, f"{kind} {BRIEFLY} --rounds 1 {options}")
    name = words.split()[2].partition("=")[0]
    caveats = [caveat for caveat in found["caveats"] if name in caveat]
    assert [advice in caveat and f"warning: {caveat}" in text for caveat in caveats] == [True] * bool(advice)


def test_sweep_warns_of_an_unused_setting_too(run: Run) -> None:
    found, _ = bench(run, "sweep tasks --durability fsync,none --callers-max 1 --duration 0.1")
    assert "durability matters to the store" in found["caveats"][0]
    found, _ = bench(run, "sweep --engine both -n 1 --callers-max 1 --duration 0.1")
    assert found["caveats"][0].endswith("measure with --nodes 3"), "a sweep has no --vary"


@pytest.mark.parametrize(("after_s", "counts"), [(0.1, [2, 0]), (9, [0, 0])], ids=["during the load", "afterwards"])
def test_checkpoints_are_counted_beside_their_settings(
    run: Run, world: World, after_s: float, counts: list[int]
) -> None:
    def prepare(cluster: Temporary) -> None:
        if cluster.settings.checkpoint_bytes == 4096:
            cluster.log("checkpoint", after_s, took_ms=1)

    world.prepare = prepare
    found, text = bench(run, f"kv --vary checkpoint_bytes=4K,1G --rounds 2 {BRIEFLY}")
    assert [each["checkpoints"] for each in found["variants"]] == counts
    assert "errors  checkpoints\n" in text
    assert ("no checkpoint was written" in text) == (not any(counts))


@pytest.mark.parametrize(("fault", "story"), [("pause", ["paused", "resumed"]), ("isolate", ["isolated", "healed"])])
def test_silent_leader_is_probed_and_brought_back(run: Run, world: World, fault: str, story: list[str]) -> None:
    found, text = bench(run, f"kv --vary election_timeout_ms=600,8000 --rounds 1 --fault {fault} {BRIEFLY}")
    assert [each["failover"]["each_ms"] for each in found["variants"]] == [[600] * 5, [8000] * 5]
    assert found["failover"]["definition"] == f"{fault}_to_first_write" and f"leaders are {story[0]}" in text
    assert world.story == ([*story, "raft healthy"] * 5 + ["raft gone"]) * 2
    assert world.probed_after == story[:1] * 10
    assert [each.probe_limit_s for each in world.clusters] == [25, 40]
    assert found["variants"][1]["timeline"]["series"][-1]["end_s"] > 5 * 16, "the load outlasts each outage"


def test_pause_counts_from_its_signal(run: Run, world: World) -> None:
    world.prepare = lambda cluster: setattr(cluster, "signal_after_s", 0.2)
    found, text = bench(run, f"kv --engine raft --fault pause --failover 1 {BRIEFLY}")
    assert found["failover"]["each_ms"] == [600] and "1 × SIGSTOP of the leader" in text


def test_deposed_leader_that_wakes_has_not_taken_over(run: Run, world: World) -> None:
    world.prepare = lambda cluster: cluster.log("leader", after_s=0.5, node="n2", resumed=True)
    assert bench(run, f"kv --engine raft --fault pause --failover 1 {BRIEFLY}")[0]["stalls"] == []


def test_fault_without_a_new_leader_wins_no_verdict(run: Run) -> None:
    words = f"kv --vary accept_quorum=2,1 --engine paxos --fault isolate --failover 1 --rounds 2 {BRIEFLY}"
    found, _ = bench(run, words)
    assert [warning.partition(",")[0] for warning in found["stalls"] if "no other node" in warning] == [
        "accept_quorum 1"
    ] * 2
    assert found["variants"][1]["ratios"]["recovery_ms"] is None


def test_outages_of_different_faults_are_not_judged(run: Run) -> None:
    bench(run, f"kv --engine raft --failover 3 {BRIEFLY}")
    Path("out.json").rename("a.json")
    bench(run, f"kv --engine raft --failover 3 --fault pause {BRIEFLY}")
    done = run("bench", "compare", "a.json", "out.json", "--established")
    assert done.exit_code == 0 and "one --fault" in done.stderr


def test_fault_needs_a_temporary_cluster(run: Run) -> None:
    done = run("bench", "kv", "--fault", "pause")
    assert done.exit_code == 2 and "--fault applies only to temporary clusters" in done.stderr


@pytest.mark.parametrize("chosen", ["--engine raft --durability buffered", "--vary durability=buffered,none"])
def test_every_output_shows_lost_writes(run: Run, monkeypatch: pytest.MonkeyPatch, chosen: str) -> None:
    monkeypatch.setattr("zcluster.bench.rounds.cut_under_load", lambda *_: Loss(20_000, 17_296, 40))
    bench(run, f"kv {chosen} --rounds 1 {BRIEFLY}")
    Path("out.json").rename("a.json")
    _, text = bench(run, f"kv {chosen} --rounds 1 --power-cut --svg a.svg --timeline b.svg --csv a.csv {BRIEFLY}")
    compared = run("bench", "compare", "a.json", "out.json", "--tolerance", "10%")
    for output in (text, compared.stdout, Path("a.svg").read_text(), Path("b.svg").read_text()):
        assert "17,296" in output
    assert compared.exit_code == 0 and "A had no power cut" in compared.stdout and "does not judge" in compared.stdout
    assert set(rows_of("a.csv", "lost_writes", "acknowledged_writes")) == {("17296", "20000")}
    pair = json.loads(run("bench", "compare", "a.json", "out.json", "--json").stdout)["runs"][0]
    assert (pair["a"]["power_cut"], pair["b"]["power_cut"]["lost"]) == (None, 17_296)


@pytest.mark.parametrize(("objective", "code"), [("p80=31ms", 0), ("p85=31ms", 8), ("p85=91ms", 0)])
def test_any_percentile_is_judged(run: Run, world: World, objective: str, code: int) -> None:
    def prepare(cluster: Temporary) -> None:
        kv = cluster.client.aio.kv
        put = kv.put

        def put_every_fifth_slowly(key: str, value: bytes) -> Any:
            kv.write_s = 0.09 if len(kv.puts) % 5 == 4 else 0.03
            return put(key, value)

        kv.put = put_every_fifth_slowly

    world.prepare = prepare
    found, text = bench(
        run, f"kv --engine raft --rounds 2 --requests 20 --callers 1 --warmup 0 --slo {objective}", code
    )
    name = objective[:3]
    assert found["latency_us"][name] == pytest.approx(30_000 if name == "p80" else 90_000)
    assert f"p50      {name}      p90" in text and "needs" not in text


def test_percentile_of_too_few_requests_gets_a_warning(run: Run) -> None:
    assert "needs 10,000 requests" in bench(run, f"kv --engine raft --slo p99.99=1s {BRIEFLY}")[1]


def test_csv_has_a_row_for_each_variant_and_round(run: Run) -> None:
    found, _ = bench(run, f"kv --vary nodes=3,5 --vary value-size=1K --rounds 2 --failover 2 --csv a.csv {BRIEFLY}")
    columns = ("variant", "round", "nodes", "value_size_bytes", "latency_p99_us", "faults", "recovery_ms")
    assert rows_of("a.csv", *columns) == [
        (f"{nodes} nodes", number, f"{nodes}", "1024", f"{nodes}0000.0", "2", f"{nodes * 20}.0")
        for nodes in (3, 5)
        for number in "12"
    ]
    saved = [(str(each["throughput_per_s"]),) for variant in found["variants"] for each in variant["rounds"]]
    assert rows_of("a.csv", "throughput_per_s") == saved


def test_csv_on_standard_output_is_alone_there(run: Run) -> None:
    done = run("bench", *f"kv --engine raft --csv - {BRIEFLY}".split())
    assert [row["variant"] for row in csv.DictReader(done.stdout.splitlines())] == ["raft"]


def test_text_stays_text_in_a_spreadsheet(run: Run) -> None:
    words = ["--vary", "archive=,=1+1", "--vary", 'group=;"@SUM(A1)', "--rounds", "1", "--csv", "a.csv"]
    assert run("bench", "kv", *words, *BRIEFLY.split()).exit_code == 0
    for delimiter in ",;":
        cells = [
            cell for row in csv.reader(Path("a.csv").read_text().splitlines(), delimiter=delimiter) for cell in row
        ]
        assert [cell for cell in cells if cell.lstrip('"').startswith(tuple("=+-@"))] == []


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("kv -o x.csv", "--output writes JSON; for CSV, use --csv x.csv"),
        ("kv --svg x.PNG", "--svg writes SVG; for PNG, write x.svg and convert it"),
        ("kv --timeline x.pdf", "--timeline writes SVG; for PDF, write x.svg and convert it"),
        ("sweep --csv x.json", "--csv writes CSV; for JSON, use --output x.json"),
    ],
)
def test_name_of_another_format_is_refused_before_measuring(run: Run, world: World, words: str, said: str) -> None:
    done = run("bench", *words.split(), "--engine", "raft")
    assert (done.exit_code, world.clusters, list(Path().glob("x.*"))) == (2, [], [])
    assert said in done.stderr


def test_name_of_no_format_is_accepted(run: Run) -> None:
    assert run("bench", *f"kv --engine raft -o x.txt {BRIEFLY}".split()).exit_code == 0
    assert json.loads(Path("x.txt").read_text())["kind"] == "kv"


def test_throughput_never_exceeds_the_rate(run: Run) -> None:
    found, _ = bench(run, "kv --engine raft --rate 2 --duration 1.2")
    assert (found["operations"], found["throughput_per_s"]) == (3, 2)

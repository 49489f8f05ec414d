"""`bench` measures variants in rounds. Only the clusters and the clock are fakes, so the true figures are known."""

from __future__ import annotations

import itertools
import json
import re
import signal
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from xml.etree import ElementTree

import pytest

from tests.unit.bench.clock import Clock
from tests.unit.bench.fakes import Temporary, World
from tests.unit.cli.conftest import Run
from zcluster.bench.loops import Load
from zcluster.bench.power_cut import Loss
from zcluster.bench.quota import fit_keys
from zcluster.bench.workload import KvWork
from zcluster.config import BALANCERS, Settings

pytestmark = pytest.mark.medium

BRIEFLY = "--callers 1 --duration 0.3 --warmup 0"


@pytest.fixture(autouse=True)
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    yield World(Clock().install(monkeypatch), tmp_path, monkeypatch)
    signal.signal(signal.SIGINT, before)


def bench(run: Run, words: str, code: int = 0) -> tuple[dict[str, Any], str]:
    """Return the saved result, and all that was printed."""
    done = run("bench", *words.split(), "-o", "out.json", catch_exceptions=False)
    assert done.exit_code == code, done.stderr
    return json.loads(Path("out.json").read_text()), done.stdout + done.stderr


def column(found: dict[str, Any], name: str) -> list[Any]:
    return [variant[name] for variant in found["variants"]]


@pytest.mark.parametrize("kind", ["kv", "streams"])
def test_each_variant_is_judged_against_the_first(run: Run, world: World, kind: str) -> None:
    found, text = bench(run, f"{kind} --vary nodes=3,2,5,3 {BRIEFLY} --svg a.svg")
    assert [each.settings.nodes for each in world.clusters] == [3, 2, 5, 3, 3, 5, 2, 3] * 4
    assert column(found, "label") == ["3 nodes", "2 nodes", "5 nodes", "3 nodes (2)"]
    assert column(found, "verdict") == [None, "faster", "slower", "undecided"]
    assert column(found, "ratio") == pytest.approx([1, 1.5, 0.6, 1])
    assert found["throughput_per_s"] == 33.333 and "partial" not in found
    assert found["histogram"] == [{"up_to_us": (2**25 - 1) / 1000, "count": found["operations"]}]
    sentence = "/s · slower: 0.60 times the throughput (99% interval: 0.59 to 0.61)"
    assert sentence in Path("a.svg").read_text()
    assert re.search(r"\n5 nodes +[\d,]+ +0.60 +0.59 to 0.61 +slower ", text)
    assert "\nAgainst 3 nodes: 2 nodes is faster; 5 nodes is slower; 3 nodes (2) is undecided.\n" in text


def test_settings_and_options_are_combined(run: Run, world: World) -> None:
    found, text = bench(run, f"kv --vary engine=both --vary value-size=8,1K --vary nodes=5 --rounds 1 {BRIEFLY}")
    expected = [("raft", 8, 5), ("raft", 1024, 5), ("paxos", 8, 5), ("paxos", 1024, 5)]
    assert [
        (each.settings.engine, len(each.client.aio.kv.puts[0][1]), each.settings.nodes) for each in world.clusters
    ] == expected
    assert [tuple(values.values()) for values in column(found, "values")] == expected
    assert "; paxos, value_size 1K is undecided (one round cannot tell; use --rounds 8).\n" in text


@pytest.mark.parametrize("command", ["kv --vary nodes=3", "tasks --vary nodes=3", "sweep --engine raft -n 3"])
def test_configured_settings_apply_without_the_archive(
    run: Run, world: World, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    Path("zcluster.toml").write_text('nodes = 5\nworkers = 2\ndurability = "interval:5ms"\narchive = "real"')
    monkeypatch.setenv("ZCLUSTER_HEARTBEAT_MS", "50")
    words = f"{command} --duration 0.1 --warmup 0 {'--callers-max' if 'sweep' in command else '--rounds'} 1"
    for option in ("", "--use-settings"):
        found, text = bench(run, f"{words} {option}")
        assert [caveat.split()[0] for caveat in found["caveats"]] == ["archive"]
        assert world.clusters[-1].settings == Settings(workers=2, durability="interval:5ms", heartbeat_ms=50)
        assert found["settings"]["heartbeat_ms"] == 50 and "heartbeat_ms = 50 in environment" in text
    found, _ = bench(run, f"{words} --no-use-settings")
    assert (found["caveats"], world.clusters[-1].settings.heartbeat_ms) == ([], Settings().heartbeat_ms)


@pytest.mark.parametrize("text", ["nodes = ", 'engine = "paxos"\naccept_quorum = 2', 'preferred_leader = "n5"'])
def test_settings_that_do_not_fit_name_the_way_out(run: Run, text: str) -> None:
    Path("zcluster.toml").write_text(text)
    assert "add --no-use-settings" in run("bench", "kv", "--engine", "raft").stderr
    bench(run, f"kv --engine raft {BRIEFLY} --no-use-settings")


def test_policies_need_a_choice_with_configured_workers_too(run: Run, world: World) -> None:
    Path("zcluster.toml").write_text("workers = 1")
    assert "add -w 4" in run("bench", "tasks", "--balance", "all").stderr and not world.clusters


def test_delay_holds_for_each_kill_and_is_compared(run: Run, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.bench.variants.delay_messages", lambda _, ms: world.story.append(f"{ms:g} ms"))
    assert "delay 5 ms" in bench(run, f"kv --vary delay=5ms --rounds 1 --failover 1 {BRIEFLY}")[1]
    assert world.story == ["5 ms", "raft killed", "healed", "raft started again", "raft healthy", "5 ms", "raft gone"]
    Path("out.json").rename("a.json")
    bench(run, f"kv --vary delay=0ms --rounds 1 {BRIEFLY}")
    assert json.loads(run("bench", "compare", "a.json", "out.json", "--json").stdout)["compared"] == "delay_ms"


def test_p99_and_failover_get_verdicts(run: Run) -> None:
    found, text = bench(run, f"kv --vary nodes=3,8,3 --rounds 2 --failover 1 {BRIEFLY}")
    assert [each.get("p99") for each in column(found, "verdicts")] == [None, "slower", "undecided"]
    assert [each.get("recovery_ms") for each in column(found, "verdicts")] == [None, "slower", "undecided"]
    _, tails, recoveries, _ = text.split("\n\n")
    assert re.search(r"\n8 nodes +80.0 +2.67 .* slower\n", tails) and re.search(r"\n8 nodes .* slower\n", recoveries)


def test_failed_requests_do_not_win_a_verdict(run: Run, world: World) -> None:
    world.prepare = lambda cluster: setattr(cluster.client.aio.kv, "fail_every", 2 * (cluster.settings.nodes == 1))
    found, _ = bench(run, f"kv --vary nodes=3,1 --rounds 2 {BRIEFLY}")
    assert column(found, "verdicts")[1] == {"p99": "undecided"}


@pytest.mark.parametrize("load", ["--rate 1", "--callers 50"])
def test_outage_counts_from_the_logged_kill_under_any_load(run: Run, world: World, load: str) -> None:
    world.prepare = lambda cluster: setattr(cluster, "signal_after_s", 0.2)
    found, _ = bench(run, f"kv --engine raft --failover 2 --duration 1 --warmup 0 {load}")
    assert (found["failover"]["each_ms"], found["failover"]["definition"]) == ([60, 60], "kill_to_first_write")
    assert found["stalls"] == []


def test_kill_of_a_deposed_leader_gets_a_warning(run: Run, world: World) -> None:
    world.prepare = lambda cluster: cluster.log("leader", after_s=0.5, node="n2")
    assert "another node had taken over" in bench(run, f"kv --engine raft --failover 1 {BRIEFLY}")[1]


def test_recovery_is_not_judged_across_definitions(run: Run) -> None:
    found, _ = bench(run, f"kv --engine raft --rounds 2 --failover 2 {BRIEFLY}")
    for name, definition, code in (("new", {"definition": "kill_to_first_write"}, 8), ("old", {}, 0)):
        Path(name).write_text(json.dumps(found | {"failover": {"each_ms": [5, 6, 7], **definition}}))
        done = run("bench", "compare", name, "out.json", "--established", "--json")
        assert done.exit_code == code
    pair = json.loads(done.stdout)["runs"][0]
    assert (pair["recovery_ratio"], len(pair["intervals"]["recovery_ms"])) == (10, 2)
    assert pair["verdicts"]["recovery_ms"] == "undecided"
    assert "define the recovery time differently" in done.stderr


def test_failover_without_a_return_has_no_recovery_time(run: Run, world: World) -> None:
    def prepare(cluster: Temporary) -> None:
        cluster.recovers = cluster.settings.engine == "raft"

    words = f"kv --engine both --rounds 2 --failover 1 {BRIEFLY}"
    bench(run, words)
    Path("out.json").rename("a.json")
    world.prepare = prepare
    found, text = bench(run, words)
    failover = found["engines"]["paxos"]["failover"]
    assert (failover["recovery_ms"], failover["each_ms"], failover["unrecovered"]) == (None, [], 2)
    assert column(found, "verdicts")[1]["recovery_ms"] == "undecided" and "service did not return" in text
    assert run("bench", "compare", "a.json", "out.json", "--tolerance", "1%").exit_code == 0
    assert run("bench", "compare", "a.json", "out.json", "--established").exit_code == 8


def test_objective_says_that_it_leaves_the_kills_out(run: Run, world: World) -> None:
    def prepare(cluster: Temporary) -> None:
        cluster.wait_leader = lambda: setattr(cluster.client.aio.kv, "write_s", 0.4) or cluster

    world.prepare = prepare
    found, text = bench(run, f"kv --engine raft --failover 1 --slo max=50ms {BRIEFLY}")
    assert (found["slo"]["missed"], found["slo"]["max_during_kills_us"]) == ([], 800_000)
    assert found["failover"]["each_ms"] == [800], "the probe has waited longer than the load"
    assert found["stalls"] == []
    assert "--slo judges only the load before the failovers; the longest wait during them was 800 ms" in text
    assert "failovers" not in bench(run, f"kv --engine raft --slo max=50ms {BRIEFLY}")[1]


def test_power_cuts_stand_beside_the_throughput(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    losses = iter([Loss(10, 0, 0), Loss(2000, 1500, 40), Loss(30, 5, 2), Loss(10, 0, 0), Loss(9, 1, 0)])
    monkeypatch.setattr("zcluster.bench.rounds.cut_under_load", lambda *_: next(losses))
    found, text = bench(run, f"kv --vary durability=fsync,buffered --rounds 2 --power-cut {BRIEFLY}")
    assert [(each["cuts"], each["cuts_with_loss"], each["lost"]) for each in column(found, "power_cut")] == [
        (2, 0, 0),
        (2, 2, 1505),
    ]
    assert re.search(r"\ndurability fsync +33 +2 +0 +0 +-\ndurability buffered +33 +2 +2 +1,505 +40.0\n", text)
    _, text = bench(run, f"kv --engine raft --power-cut {BRIEFLY}", code=8)
    assert "lost 1 of 9 acknowledged writes, in 1 of 1 power cut" in text and "under fsync" in text


@pytest.mark.parametrize(
    ("words", "advice"),
    [
        ("tasks --function os:getpid", "--vary nodes=3 and --vary durability=fsync"),
        ("tasks --function os:getpid --vary nodes=3", "--vary durability=fsync"),
        ("tasks --vary nodes=3 --vary durability=fsync", "a --function that uses the store"),
        ("kv -n 1", "--vary nodes=3"),
        ("tasks --function os:getpid --vary nodes=3 --vary durability=fsync", None),
        ("kv --durability none", None),
    ],
)
def test_engines_with_nothing_to_do_get_a_warning(
    run: Run, monkeypatch: pytest.MonkeyPatch, words: str, advice: str | None
) -> None:
    monkeypatch.setattr("zcluster.bench.function.plain_rate", lambda *_: 100)
    found, _ = bench(run, f"{words} --vary engine=raft,paxos --rounds 1 {BRIEFLY}")
    advised = [caveat.partition("measure with ")[2] for caveat in found["caveats"] if "engines" in caveat]
    assert advised == list(filter(None, [advice]))


@pytest.mark.parametrize(
    "words",
    [
        "kv --vary durability=fsync,buffered:1s --vary value_size=1K,2K --read-ratio 0.5 --rate 50 --rounds 2",
        "tasks --balance all",
        "sweep --durability fsync,buffered:1s --nodes 3,5 --callers-max 2",
    ],
    ids=["variants", "policies", "sweep"],
)
def test_tables_fit_a_terminal(run: Run, monkeypatch: pytest.MonkeyPatch, words: str) -> None:
    def widest() -> list[int]:
        texts = [bench(run, f"{words} --duration 0.1 --warmup 0")[1], run("bench", "compare", *["out.json"] * 2).stdout]
        return [max(len(line) for line in text.splitlines() if "  " in line) for text in texts]

    assert min(widest()) > 80
    monkeypatch.setattr("zcluster.cli.shared.app._columns", lambda _: 80)
    assert max(widest()) <= 80


def test_streams_are_judged_by_records_and_keep_within_their_limit(run: Run, world: World) -> None:
    found, _ = bench(run, f"streams --vary batch=1,10 --vary streams_bytes_max=64M --rounds 2 {BRIEFLY}")
    assert column(found, "ratio") == pytest.approx([1, 10])
    world.clusters[0].stream.configure.assert_any_call(max_bytes=16 << 20)


def test_policies_are_varied_on_mixed_tasks(run: Run) -> None:
    found, _ = bench(run, f"tasks --vary balance=all --rounds 1 {BRIEFLY}")
    assert [(each["balance"], each["task"]) for each in column(found, "settings")] == [
        (name, "mixed") for name in BALANCERS
    ]


def test_engines_alternate_and_the_time_left_is_shown(run: Run, world: World) -> None:
    world.prepare = lambda cluster: world.clock.sleep(19.7)
    found, text = bench(run, f"kv --engine both {BRIEFLY}")
    assert [each.settings.engine for each in world.clusters] == ["raft", "paxos", "paxos", "raft", "raft", "paxos"]
    assert list(map(len, column(found, "rounds"))) == [3, 3]
    assert re.findall(r"(\S+) left", text)[1:] == ["1:20", "1:00", "0:40", "0:20", "0:00"]


def test_each_round_has_its_own_cluster_and_kills(run: Run, world: World) -> None:
    found, text = bench(run, f"kv --engine paxos -n 5 --transport tcp --rounds 2 --failover 2 {BRIEFLY}")
    assert world.story == (["paxos killed", "paxos started again", "paxos healthy"] * 2 + ["paxos gone"]) * 2
    assert [each.settings for each in world.clusters] == [
        Settings(nodes=5, workers=0, engine="paxos", transport="tcp")
    ] * 2
    assert found["failover"]["kills"] == text.count("without service") == 4
    assert [each["begin_s"] for each in found["timeline"]["events"]] == pytest.approx([0.8, 2.3])


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("kv --vary nodes=3 -o a --svg a", "a file of their own"),
        ("tasks --function math:sqrt --vary arg=", "NAME=a,b"),
        ("tasks --function math:sqrt --vary arg=[1,2],abc", "as JSON"),
        ("kv --vary delay=0,5", "election_timeout_ms"),
        ("kv --vary delay=soon", "soon"),
        ("kv --vary delay=0,5ms -n 1", "several nodes"),
        ("tasks --vary delay=0,5ms --vary nodes=3", "uses data"),
        ("kv --use-settings", "only to temporary clusters"),
        ("kv --no-use-settings", "only to temporary clusters"),
        ("kv --restart", "only to temporary clusters"),
        ("kv --restart --vary delay=0,5ms", "a restart ends the delay"),
        ("kv --vary fault=kill,flood", "isolate"),
        ("kv --vary fault=kill,pause --fault pause", "given twice"),
        ("tasks --vary fault=kill,pause", "cannot vary"),
        ("sweep --engine raft --slo p99", "p99=20ms"),
        ("sweep --engine raft --slo p99=1s --callers-max 0", "callers must be"),
        ("sweep --engine raft -o a --svg a", "a file of their own"),
        ("kv --vary election_timeout_ms=150", "150 and 150; set heartbeat_ms to at most 50, or election_timeout_ms to"),
        ("kv --engine paxos --vary accept_quorum=4", "not 3; lower accept_quorum"),
        ("kv --power-cut", "only to temporary clusters"),
        ("kv --engine raft --power-cut -c mine", "contradict"),
        ("kv --engine raft --power-cut --processes 2", "--power-cut with --callers"),
        ("kv --vary read_ratio=0,1 --power-cut", "no writes to lose"),
        ("kv --vary nodes", "NAME=a,b"),
        ("kv --vary node=1,3", "did you mean nodes?"),
        ("kv --vary batch=1,3", "read_ratio"),
        ("kv --vary engine=raft,zab", "paxos"),
        ("kv --vary distribution=zipf,normal", "uniform"),
        ("kv --vary nodes=3,10", "nodes must be"),
        ("kv --vary durability=none,maybe", "durability 'maybe'"),
        ("kv --vary callers=1,0", "callers must be"),
        ("kv --vary value_size=1,2M", "value_bytes_max"),
        ("kv --vary quota_bytes=1G,2M", "quota_bytes leaves"),
        ("kv --vary nodes=3,2 --failover", "needs 3 nodes or more"),
        ("kv --vary nodes=3 --rounds 0", "rounds must be from 1"),
        ("kv --vary nodes=3 --failover 1001", "fail-overs must be from 0"),
        ("kv --vary nodes=3 --vary nodes=5", "given twice"),
        ("kv --vary keys=1,2 --keys 3", "given twice"),
        ("kv --vary keys=1,2,3,4,5,6 --vary callers=1,2,3,4,5,6", "at most 32"),
        ("kv --vary nodes=3 -c mine", "leave out -c"),
        ("kv --vary consistency=lease,eventual", "--read-ratio"),
        ("tasks --vary workers=1,0", "at least 1"),
        ("tasks --vary balance=random,best", "round_robin"),
        ("tasks --vary arg=1,2", "needs --function"),
        ("tasks --vary delay=0,5ms --function os:getpid", "--vary nodes=3"),
        ("streams --vary batch=1,0", "batch must be"),
        ("kv --engine both --requests 0", "requests must be"),
        ("kv --engine both --requests -5", "requests must be"),
        ("kv --engine both --requests 1.5", "not a whole number"),
        ("kv --vary requests=10,10000000000", "requests must be"),
        ("sweep --engine raft --requests 10 --duration 1", "only one of them"),
        ("sweep --engine raft --requests 0", "requests must be"),
        ("kv --vary duration=1,2 --requests 10", "only one of them"),
        ("kv --vary callers=1,11 --requests 10", "11 callers need at least as many requests"),
    ],
)
def test_mistakes_are_refused_before_a_cluster_starts(run: Run, world: World, words: str, said: str) -> None:
    done = run("bench", *words.split())
    assert (done.exit_code, world.clusters) == (2, [])
    assert said in done.stderr


@pytest.mark.parametrize(("words", "under_way"), [("", 60), ("--callers 5", 5), ("--value-size 1M --keys 1", 32)])
def test_open_loop_has_as_many_under_way_as_needed(run: Run, world: World, words: str, under_way: int) -> None:
    bench(run, f"kv --engine raft --rate 1990 --duration 0.1 --warmup 0 {words}")
    assert world.clusters[0].client.aio.kv.outstanding_max == under_way


@pytest.mark.parametrize(
    ("words", "sent"),
    [
        ("kv --engine both --rounds 2 --requests 37", [37] * 4),
        ("kv --vary requests=1,200 --rounds 1", [1, 200]),
        ("kv --vary rate=30,9000 --callers 2 --rounds 1 --requests 37", [37, 37]),
        ("streams --vary batch=1,5 --rounds 1 --requests 37", [37, 37]),
        ("tasks --balance random,auto --requests 37", [37, 37]),
    ],
)
def test_each_run_has_the_number_of_requests(run: Run, world: World, words: str, sent: list[int]) -> None:
    found, text = bench(run, f"{words} --warmup 0")
    assert [len(each.client.aio.kv.puts) + each.client.aio.submitted for each in world.clusters] == sent
    assert sum(column(found, "operations")) == sum(sent)
    assert (found["settings"]["requests"], found["settings"]["duration_s"]) == (sent[0], None)
    assert f"{sent[-1]} requests" in text and "0 runs left" in text


def test_each_step_of_a_sweep_has_the_number_of_requests(run: Run, world: World) -> None:
    found, _ = bench(run, "sweep --engine raft --requests 8 --warmup 0")
    assert [(step["callers"], step["operations"]) for step in found["steps"]] == [(1, 8), (2, 8), (4, 8), (8, 8)]
    assert len(world.clusters[0].client.aio.kv.puts) == 40, "the best step is measured twice"


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("sweep --engine raft --requests 15 --callers-max 1024", "by 8 callers; raise --requests\n"),
        ("sweep --engine raft --requests 16 --callers-max 8", "by 8 callers; raise --callers-max\n"),
        ("kv --engine raft --requests 200 --timeline t.svg", "during the load; raise --requests,"),
        ("kv --engine raft --duration 1 --timeline t.svg", "during the load; raise --duration,"),
        ("tasks --function work:nap --vary workers=4 --rounds 1 --requests 2", "idle; raise --requests and --callers"),
    ],
)
def test_hint_names_the_option_that_was_the_limit(
    run: Run, world: World, work: ModuleType, words: str, hint: str
) -> None:
    work.nap = lambda: world.clock.sleep(0.01)
    assert hint in bench(run, f"{words} --warmup 0")[1]


@pytest.mark.parametrize("length", ["--duration 0.3", "--requests 10"])
def test_lines_of_the_rounds_line_up_within_80_columns(run: Run, length: str) -> None:
    _, text = bench(run, f"kv --vary durability=fsync,buffered --callers 1 --warmup 0 {length}")
    lines = [line for line in text.splitlines() if "✓ round" in line]
    assert len(lines) == 16 and max(map(len, lines)) <= 80
    assert len({(line.index("/s"), line.index("p99")) for line in lines}) == 1


def test_failover_keeps_its_own_length(run: Run, world: World) -> None:
    found, text = bench(run, "kv --engine raft --requests 5 --callers 1 --warmup 0 --failover 1")
    assert (found["operations"], len(world.clusters[0].client.aio.kv.puts)) == (5, 5 + 50)
    assert "completed  5 requests in 0.150 s" in text and "coarse; raise --requests" in text


def test_warm_up_of_a_function_keeps_its_own_length(run: Run, world: World, work: ModuleType) -> None:
    work.nap = lambda: world.clock.sleep(0.01)
    found, _ = bench(run, "tasks --function work:nap --vary workers=1 --rounds 1 --callers 1 --requests 7")
    assert (found["operations"], world.clusters[0].client.aio.submitted) == (7, 25 + 7)


def test_saved_runs_of_any_length_compare(run: Run) -> None:
    bench(run, f"kv --engine raft {BRIEFLY}")
    Path("out.json").rename("a.json")
    bench(run, "kv --engine raft --callers 1 --requests 20")
    assert run("bench", "compare", "a.json", "out.json", "--tolerance", "10%").exit_code == 0


def test_open_loop_that_keeps_up_blames_nobody(run: Run) -> None:
    found, _ = bench(run, "kv --engine raft --rate 200 --duration 1 --warmup 0")
    assert (found["operations"], found["unsent"], found["latency_us"]["max"]) == (200, 0, pytest.approx(30_000))
    assert found["caveats"] == []


@pytest.mark.parametrize("loop", ["", "--rate 30"])
def test_reads_and_writes_have_their_own_latencies(run: Run, loop: str) -> None:
    found, text = bench(run, f"kv --engine raft --rounds 2 --read-ratio 0.5 --keys 5 {BRIEFLY} {loop}")
    read, write = found["read_latency_us"], found["write_latency_us"]
    assert (read["max"], write["p50"], read["count"] + write["count"]) == pytest.approx(
        (2000, 30_000, found["operations"])
    )
    assert re.search(r"\nread +2.00 .*\nwrite +30.0 ", text)


def test_timeline_has_the_events_of_the_measured_time(run: Run, world: World) -> None:
    def prepare(cluster: Temporary) -> None:
        cluster.log("leader", 0.5)
        cluster.log("leader", 1.1, time_ms=1)  # of an earlier boot
        cluster.log("leader", 1.2)
        cluster.log("checkpoint", 1.5, took_ms=100)
        cluster.log("checkpoint", 2.5, took_ms=600)
        cluster.log("killed", 2.5)

    world.prepare = prepare
    found, text = bench(run, "kv --engine raft -n 1 --callers 1 --duration 1 --timeline a.svg")
    marks = [(each["kind"], each["begin_s"], each["end_s"]) for each in found["timeline"]["events"]]
    assert marks == [("election", 0.2, 0.2), ("checkpoint", 0.4, 0.5), ("checkpoint", 0.9, 1)]
    assert {(each["throughput_per_s"], each["mean_us"]) for each in found["timeline"]["series"][:-1]} == {(100, 10_000)}
    assert "checkpoints of all nodes: 2" in text and ">election n1<" in Path("a.svg").read_text()


def test_fault_is_named_with_its_variant(run: Run, world: World) -> None:
    world.prepare = lambda cluster: cluster.log("paused", 0.1 if cluster.settings.nodes == 5 else 9)
    found, _ = bench(run, f"kv --vary nodes=3,5 --rounds 2 {BRIEFLY}")
    assert found["caveats"] == ["5 nodes: during the measurement, n1 was paused"]


@pytest.mark.parametrize("words", ["kv", "kv --rate 30", "streams"])
@pytest.mark.parametrize(("turn", "rounds"), [(1, [1]), (3, [1, 1]), (4, [1, 2])])
def test_ctrl_c_saves_a_partial_result(run: Run, world: World, words: str, turn: int, rounds: list[int]) -> None:
    def prepare(cluster: Temporary) -> None:
        if len(world.clusters) == turn:
            cluster.client.aio.kv.interrupt_at = 3

    world.prepare = prepare
    found, _ = bench(run, f"{words} --vary engine=both {BRIEFLY} --svg a.svg", code=130)
    assert (found["partial"], found["error"]["type"], found.get("unsent", 0)) == (True, "Interrupted", 0)
    assert list(map(len, column(found, "rounds"))) == rounds
    assert len(world.story) == turn, "every cluster is gone"
    assert "the result is partial" in Path("a.svg").read_text()


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setitem(sys.modules, "work", ModuleType("work"))
    return sys.modules["work"]


def test_function_is_measured_beside_a_plain_loop(run: Run, world: World, work: ModuleType) -> None:
    def nap(seconds: float, text: str) -> None:
        print(text)
        world.clock.sleep(seconds)

    work.nap = nap
    words = f"bench tasks --function work:nap --arg 0.01 --arg hello --vary workers=2 {BRIEFLY}".split()
    found = json.loads(run(*words, "--json").stdout)
    assert (found["plain_loop_per_s"], found["throughput_per_s"]) == (100, 50)
    assert (found["settings"]["task"], found["settings"]["arguments"]) == ("work:nap", [0.01, "hello"])
    assert "plain loop 100/s in one process · the workers do 0.50 times that" in run(*words).stdout


def test_failures_of_a_function_are_counted_unless_they_come_first(run: Run, world: World, work: ModuleType) -> None:
    def tiring() -> None:
        world.clock.sleep(0.01)
        if world.clock.seconds > 0.3:
            raise ValueError("tired")

    work.tiring = tiring
    words = f"tasks --function work:tiring --vary workers=1 --rounds 1 {BRIEFLY}"
    assert list(bench(run, words)[0]["errors_by_type"]) == ["TaskRaised"]
    assert "work:tiring() failed in a plain loop: ValueError: tired" in bench(run, words, code=2)[1]


def test_first_error_of_a_function_is_shown_as_text(run: Run, world: World, work: ModuleType) -> None:
    calls = itertools.count()

    def failing() -> None:
        world.clock.sleep(0.01)
        if world.clusters[-1].client.aio.submitted % 10 == 3:
            raise LookupError(f"<b>\x1b[2J\udc80 {next(calls)}")

    work.failing = failing
    words = "tasks --function work:failing --vary workers=1,2 --rounds 2 --callers 1 --requests 20 --warmup 0.1"
    found, text = bench(run, f"{words} --svg a.svg")
    assert found["first_error"] == r"LookupError: <b>\x1b[2J\udc80 1", "not that of the warm-up"
    assert run("bench", "compare", "out.json", "out.json").exit_code == 0
    assert text.count("the first with LookupError: <b>") == 2 and "\x1b" not in text
    assert "LookupError: <b>" in "".join(ElementTree.parse("a.svg").getroot().itertext())


def test_slow_first_call_and_rare_failures_do_not_bend_the_plain_loop(run: Run, world: World, work: ModuleType) -> None:
    calls = itertools.count()

    def lazy() -> None:
        number = next(calls)
        world.clock.sleep(0.001 if number else 5)
        if number % 50 == 1:
            raise ValueError("rare")

    work.lazy = lazy
    found, _ = bench(run, f"tasks --function work:lazy --vary workers=1 --rounds 1 {BRIEFLY}")
    assert found["plain_loop_per_s"] == pytest.approx(980, abs=10)


def test_call_that_outlasts_the_run_is_measured_and_is_no_stall(run: Run, world: World, work: ModuleType) -> None:
    work.slow = lambda: world.clock.sleep(4)
    found, text = bench(run, "tasks --function work:slow --vary workers=1 --rounds 1 --callers 1")
    assert (found["throughput_per_s"], found["stalls"]) == (pytest.approx(0.25, abs=0.002), [])
    assert "raise --duration" in text


def test_large_results_limit_an_open_loop(run: Run, world: World, work: ModuleType) -> None:
    work.large = lambda size: world.clock.sleep(0.01) or bytes(size[0])
    found, _ = bench(run, "tasks --function work:large --vary arg=[1000000,0] --rate 10 --rounds 1")
    assert found["settings"]["under_way_max"] == 33


def test_unsent_requests_miss_an_objective(run: Run) -> None:
    _, text = bench(run, f"kv --engine raft --rate 1000 --slo p50=9s {BRIEFLY}", code=8)
    assert "of 300 requests were never sent" in text


def test_rates_that_both_variants_keep_give_no_verdict(run: Run) -> None:
    found, text = bench(run, "kv --vary rate=20,40 --rounds 3 --duration 1")
    assert column(found, "verdict") == [None, "undecided"]
    assert "\nrate 40 against 20 is undecided: 1.00 times the p99 " in text


def test_fault_of_the_warm_up_is_named(run: Run, world: World) -> None:
    world.prepare = lambda cluster: cluster.log("slow", 0.5)
    assert "links were slowed" in bench(run, "kv --engine raft --callers 1 --duration 0.1")[1]


def test_default_keys_yield_to_a_quota_that_holds_most_of_them() -> None:
    assert (
        fit_keys(KvWork(), Load(), 4 << 20, may_use_fewer=True).key_space == 7000
    )  # 80% holds 7,489 keys of 448 bytes


def test_weak_reads_do_not_hide_a_failover(run: Run, world: World) -> None:
    bench(run, f"kv --engine raft --failover 1 --read-ratio 1 --consistency eventual --keys 1 {BRIEFLY}")
    assert len(world.clusters[0].client.aio.kv.puts) == 50, "1.5 s of writes that take 30 ms"


def test_backlog_of_long_calls_is_awaited(run: Run, world: World, work: ModuleType) -> None:
    work.slow = lambda: world.clock.sleep(40)
    found, text = bench(run, "tasks --function work:slow --vary workers=3 --rounds 1 --callers 2")
    assert found["errors"] == 0 and "more workers than callers" in text


def test_kill_without_a_gap_does_not_hide_slower_failovers(run: Run) -> None:
    found, _ = bench(run, f"kv --engine raft {BRIEFLY}")
    for name, each_ms in (("a", [0, 20, 21, 22]), ("b", [400, 410, 420])):
        Path(name).write_text(json.dumps(found | {"failover": {"each_ms": each_ms}}))
    assert run("bench", "compare", "a", "b", "--established").exit_code == 8


def test_saved_variants_are_paired_by_their_values(run: Run) -> None:
    found, _ = bench(run, f"kv --vary checkpoint_bytes=1M,2M --rounds 2 {BRIEFLY}")
    assert [each["checkpoint_bytes"] for each in column(found, "settings")] == [1 << 20, 2 << 20]
    Path("out.json").rename("a.json")
    bench(run, f"kv --vary checkpoint_bytes=2M,1M --rounds 2 {BRIEFLY}")
    runs = json.loads(run("bench", "compare", "a.json", "out.json", "--established", "--json").stdout)["runs"]
    assert [(each["a"]["label"][-2:], each["b"]["label"][-2:]) for each in runs] == [("1M", "1M"), ("2M", "2M")]


@pytest.mark.parametrize(
    ("name", "words", "runs"),
    [
        ("kv", "kv --engine raft --failover 2", 1),
        ("engines", "kv --engine both --rounds 2", 2),
        ("sweep", "sweep --engine raft --callers-max 2", 2),
        ("policies", "tasks --balance random,round_robin -w 2", 2),
    ],
)
def test_files_of_0_7_0_compare(run: Run, monkeypatch: pytest.MonkeyPatch, name: str, words: str, runs: int) -> None:
    """That release wrote the files with these words, on two cores."""
    monkeypatch.setattr("zcluster.bench.workload.allowed_processors", lambda: 2)
    old = str(Path(__file__).parents[1] / "bench" / "saved_0_7_0" / f"{name}.json")
    new, _ = bench(run, f"{words} --duration 0.3 --warmup 0.1")
    assert json.loads(Path(old).read_text()).keys() - {"tasks_by_worker", "direct_tasks"} <= new.keys()
    found = json.loads(run("bench", "compare", old, "out.json", "--json").stdout)
    assert (found["alike"], len(found["runs"])) == (True, runs), found["differences"]
    assert run("bench", "compare", old, old, "--tolerance", "1%").exit_code == 0


def unpack_results(release: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.bench.workload.allowed_processors", lambda: 2)
    with tarfile.open(Path(__file__).parents[2] / "data" / f"bench-of-{release}.tar.gz") as saved:
        for member in saved:
            Path(member.name).write_bytes(saved.extractfile(member).read())


def test_files_of_0_12_0_compare(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """That release wrote the files on two cores. They have a paused leader, and a sweep of two rounds."""
    unpack_results("0.12.0", monkeypatch)
    (pair,) = json.loads(run("bench", "compare", "pause.json", "pause.json", "--json").stdout)["runs"]
    assert (pair["a"]["failover"]["each_ms"], pair["a"]["operations"]) == ([889.175], 528)

    bench(run, "sweep --engine raft --callers-max 2 --rounds 2 --duration 0.3")
    found = json.loads(run("bench", "compare", "sweep.json", "out.json", "--json").stdout)
    assert (found["alike"], [pair["a"]["operations"] for pair in found["runs"]]) == (True, [59, 82])
    assert all(pair["intervals"]["throughput_per_s"] for pair in found["runs"])


def test_saved_restarts_faults_and_searches_compare(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first commit with these measurements wrote the files."""
    unpack_results("restarts-and-searches", monkeypatch)
    runs = json.loads(run("bench", "compare", "restart.json", "restart.json", "--json").stdout)["runs"]
    assert [(pair["a"]["label"], pair["a"]["restart_ms"]) for pair in runs] == [
        ("fault kill", 1361.6),
        ("fault pause", 1151.538),
    ]
    assert "rate_max: 766/s, against 766/s of A" in run("bench", "compare", "search.json", "search.json").stdout


def test_files_of_0_11_0_compare(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """That release wrote the files on two cores. They have its new fields for kills, power cuts and failed calls."""
    unpack_results("0.11.0", monkeypatch)
    bench(run, "kv --engine raft --failover 2 --duration 0.3 --warmup 0.1")
    done = run("bench", "compare", "failover.json", "out.json", "--json")
    (pair,) = json.loads(done.stdout)["runs"]
    assert (pair["a"]["failover"]["each_ms"], pair["a"]["operations"]) == ([37.858, 51.019], 737)
    assert "differently" not in done.stderr

    bench(run, "kv --vary durability=fsync,buffered:1s --rounds 1 --duration 0.3 --warmup 0.1")
    found = json.loads(run("bench", "compare", "power-cut.json", "out.json", "--json").stdout)
    assert (found["alike"], [pair["a"]["operations"] for pair in found["runs"]]) == (True, [176, 1860])

    assert "ValueError: every fourth call fails" in run("bench", "compare", "errors.json", "errors.json").stderr


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--function math:absent -w 1", "has no 'absent'"),
        ("--function work.v2.py:f -w 1", "rename your file"),
        ("--use-settings", "no task would run with workers = 0 in"),
    ],
)
@pytest.mark.usefixtures("work")
def test_refusal_names_its_cause(run: Run, words: str, said: str) -> None:
    Path("work.v2.py").touch()
    Path("zcluster.toml").write_text("workers = 0")
    done = run("bench", "tasks", "--vary=nodes=1", *words.split())
    assert done.exit_code == 2 and said in done.stderr

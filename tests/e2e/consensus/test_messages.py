"""Recordings of real clusters: they agree with docs/internals/consensus.md, say what they lack, and leave nothing."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

import pytest

import zcluster
from tests.e2e.cli.commands import COMMAND, in_process, z
from tests.e2e.judging import wait_synced
from tests.polling import until
from zcluster.admin.messages import nodes, recording
from zcluster.admin.messages.recording import Messages
from zcluster.system import outsiders

PAGE = Path(__file__).parents[3] / "docs" / "internals" / "consensus.md"
CALM = {"workers": 0, "election_timeout_ms": 10_000}
"""A busy machine causes no election, and ends no recording before its time."""
GATED_SYNCS = """
import functools, os, pathlib, time

def gated(sync, descriptor):
    while pathlib.Path(__file__).with_name(f"gate.{os.getpid()}").exists():
        time.sleep(0.01)
    sync(descriptor)

for name in {"fsync", "fdatasync"}.intersection(dir(os)):
    setattr(os, name, functools.partial(gated, getattr(os, name)))
"""


@pytest.fixture(autouse=True)
def wait_for_every_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """A recording would otherwise leave out a node that a busy machine holds up."""
    monkeypatch.setattr(nodes, "ANSWER_S", 60)


@pytest.fixture(scope="module")
def single() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, transport="tcp", **CALM) as cluster:
        yield cluster


def documented(row: str, engine: str) -> tuple[list[str], int, int]:
    """Return the messages that a cell of the page's table names, its hops and its syncs."""
    line = next(line for line in PAGE.read_text().splitlines() if line.startswith(f"| {row}"))
    cell = line.split("|")[2 if engine == "raft" else 3]
    hops, syncs = re.findall(r"(\d) (?:hop|sync)", cell)
    return re.findall(r"[A-Z]\w+", cell), int(hops), int(syncs)


def pipes(cluster: zcluster.LocalCluster) -> list[Path]:
    return list(cluster.directory.glob("run/messages.*"))


def settle(cluster: zcluster.LocalCluster) -> None:
    with cluster.messages():
        pass


def syncs_before_the_result(seen: Messages) -> int:
    result = next(message for message in seen.messages if message.kind == "Result")
    return sum(mark.kind == "sync" and mark.at_ms <= result.at_ms for mark in seen.marks)


def check_failover(seen: Messages, engine: str) -> None:
    """Compare the winning term with the page. A busy machine may add attempts before it, and repeat messages."""
    commit = next(mark for mark in reversed(seen.marks) if mark.kind == "commit" and mark.detail == "leader")
    arrived = [one for one in seen.messages if one.term == commit.term and one.fate == "arrived"]
    agreeing = [one for one in arrived if one.detail != "refused" and one.kind != "Rejected"]
    hops = list(dict.fromkeys(one.kind for one in agreeing if one.at_ms < commit.at_ms))
    row = "from the first request" if "TrialPrepare" in hops else "from a proven death"
    requests, hop_count, sync_count = documented(row, engine)
    assert (hops[::2], len(hops)) == (requests, hop_count), str(seen)
    syncs = [mark for mark in seen.marks if mark.kind == "sync" and mark.term == commit.term]
    assert len({mark.node if mark.detail == "vote" else "no-op" for mark in syncs}) == sync_count, str(seen)
    assert commit.disks == 2


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_a_write_and_a_failover_take_the_documented_messages_and_syncs(engine: str) -> None:
    with zcluster.LocalCluster(engine=engine, heartbeat_ms=500, **CALM) as cluster, cluster.connect() as client:
        client.kv.put("first", b"")
        wait_synced(cluster)
        settle(cluster)
        with cluster.messages() as both:
            with cluster.messages() as write:
                client.kv.put("secret", b"secret")
                wait_synced(cluster)
            (killed,) = cluster.kill("leader")
        assert pipes(cluster) == []

    (request, reply), _, syncs = documented("one write", engine)
    links = {(one.kind, one.sender, one.receiver) for one in write.messages}  # a slow disk causes repetitions
    assert Counter(kind for kind, *_ in links) == {"Write": 1, request: 2, reply: 2, "Result": 1}
    assert write.syncs == dict.fromkeys(["n1", "n2", "n3"], syncs)
    assert syncs_before_the_result(write) >= 2

    check_failover(both, engine)
    assert request in {one.kind for one in both.messages if one.sender == killed and one.sent_ms is not None}
    assert [one.fate for one in both.messages if one.receiver == killed][-1] == "lost"
    assert both.warnings == []
    assert max(map(len, str(both).splitlines())) <= 80
    assert "secret" not in json.dumps(both.to_json())


def test_a_recording_awaits_the_election_after_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "ELECTIONS_MAX", 100)
    with zcluster.LocalCluster(engine="paxos", workers=0) as cluster:
        with cluster.messages() as seen:
            cluster.isolate(cluster.wait_leader().name)
        check_failover(seen, "paxos")
        assert seen.counts["TrialPrepare"]


@pytest.mark.small(guide="messages.md")
def test_a_buffered_write_is_answered_before_any_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(GATED_SYNCS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with zcluster.LocalCluster(nodes=1, durability="buffered:300ms", **CALM) as cluster, cluster.connect() as client:
        client.kv.put("first", b"")
        wait_synced(cluster)
        gate = tmp_path / f"gate.{cluster.nodes['n1'].pid}"
        with cluster.messages() as seen:
            gate.touch()
            client.kv.put("key", b"")
            gate.unlink()
    assert [(mark.kind, mark.disks) for mark in seen.marks] == [("buffer", None), ("commit", 0), ("sync", None)]
    assert syncs_before_the_result(seen) == 0
    assert "on NO disk" in seen._repr_svg_()


def test_a_recording_goes_on_through_a_power_cut() -> None:
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:
        client.kv.put("key", b"")
        with cluster.messages(settle=False) as seen:
            cluster.power_cut()
            cluster.up()
            client.kv.get("key", timeout=60)
    (cut,) = (mark for mark in seen.marks if mark.kind == "power_cut")
    assert {"VoteRequest", "Read"} <= {one.kind for one in seen.messages if one.at_ms > cut.at_ms}
    assert seen.warnings == []


def test_paused_restarted_stalled_and_cut_nodes_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sitecustomize.py").write_text(GATED_SYNCS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with zcluster.LocalCluster(**CALM) as cluster, cluster.connect() as client:
        paused, restarted = cluster.resolve("followers")
        cluster.pause(paused)
        cluster.kill(restarted)
        with cluster.messages(heartbeats=True) as seen:
            cluster.resume(paused)
            client.kv.put("key", b"")
            cluster.start(restarted, wait=True)
            gate = tmp_path / f"gate.{cluster.nodes[paused].pid}"
            gate.touch()
            with cluster.messages(heartbeats=True, settle=False) as stalled:
                for _ in range(3):
                    client.kv.put("key", b"")
                    cluster.ask_status([paused])  # the watchdog's thread answers
            gate.unlink()
            cluster.checkpoint()
            cluster.isolate(restarted)
        with cluster.messages(settle=False) as later:
            pass
    assert "cut off from each other" in " ".join(str(later).split())
    assert [one for one in stalled.messages if one.receiver == paused and one.detail == "" and one.received_ms]
    for node in (paused, restarted):
        assert all(one.sent_ms is not None for one in seen.messages if one.sender == node and one.index)
    marks = {mark.kind: mark for mark in seen.marks}
    assert {"resumed", "replica_started", "checkpoint", "partition"} <= marks.keys()
    assert marks["checkpoint"].size_bytes
    assert all(one.sent_ms > marks["resumed"].at_ms for one in seen.messages if one.sender == paused and one.sent_ms)
    assert "[" not in marks["partition"].detail
    before_the_cut = [one for one in seen.messages if one.at_ms < marks["checkpoint"].at_ms]
    assert {one.fate for one in before_the_cut if one.receiver == paused} == {"arrived"}
    assert [one.fate for one in seen.messages if one.receiver == restarted][-1] == "lost"


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_an_entry_from_before_the_recording_is_seen_to_be_discarded(engine: str) -> None:
    with zcluster.LocalCluster(engine=engine, **CALM) as cluster, cluster.connect() as client:
        client.kv.put("key", b"first")
        wait_synced(cluster)
        old = cluster.wait_leader().name
        cluster.isolate(old)
        last = cluster.ask_status([old]).nodes[old].last_index
        while cluster.ask_status([old]).nodes[old].last_index == last:
            with pytest.raises(zcluster.Error):
                client.kv.put("key", b"never committed", timeout=0.2)
        cluster.kill(old)
        cluster.wait_leader(timeout=60)
        with cluster.messages() as seen:
            cluster.start(old, wait=True)
            cluster.heal()
    discarded = next(mark for mark in seen.marks if mark.kind == "discard")
    assert (discarded.node, discarded.first_index) == (old, last + 1), str(seen)
    assert discarded.writes
    assert f"{old} discards" in str(seen)


def test_a_recording_awaits_a_slow_follower_and_its_checkpoint() -> None:
    with zcluster.LocalCluster(**CALM) as cluster, cluster.connect() as client:
        node = cluster.resolve("followers")[0]
        cluster.kill(node)
        for _ in range(24):  # more than the log that a leader keeps behind its checkpoint
            client.kv.put("key", bytes(1 << 18))
        cluster.checkpoint()
        with cluster.messages() as sent:
            cluster.start(node, wait=True)
        cluster.slow(node, ms=200)
        with cluster.messages() as slow:
            client.kv.put("key", b"")
    (size,) = {one.size_bytes for one in sent.messages if one.kind == "InstallSnapshot"}
    assert size and [(mark.node, mark.size_bytes) for mark in sent.marks if mark.kind == "install"] == [(node, size)]
    assert slow.syncs[node] and not slow.warnings
    assert {one.writes for one in slow.messages if one.kind == "AppendRequest" and one.first_index} == {1}


def test_quick_turns_are_recorded(single: zcluster.LocalCluster) -> None:
    with single.connect() as client:
        client.kv.put("first", b"")
        with single.messages() as seen:
            for _ in range(50):
                client.kv.put("key", b"")
    assert min(seen.counts["Write"], seen.counts["Result"], seen.syncs["n1"]) >= 50


def test_a_full_recording_says_so(single: zcluster.LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recording, "NOTES_MAX", 20)
    with single.connect() as client, single.messages() as seen:
        until(lambda: client.kv.put("key", b"") and seen._is_full)
        single.checkpoint()
        until(lambda: any(event["event"] == "checkpoint" for event in single.events()))
    times = {mark.kind: mark.at_ms for mark in seen.marks}
    assert times["commit"] <= times["recording_ended"] < times["checkpoint"]
    assert "are left out: the recording was full" in seen.warnings[0]


def test_a_full_recording_keeps_a_later_election(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recording, "NOTES_MAX", 2000)
    with zcluster.LocalCluster(**CALM) as cluster, cluster.connect() as client, cluster.messages() as seen:
        until(lambda: [client.kv.put("key", b"") for _ in range(20)] and seen._is_full)
        cluster.kill("leader")
        client.kv.put("key", b"", timeout=60)
    (full_at,) = (mark.at_ms for mark in seen.marks if mark.kind == "recording_ended")
    later = {(one.kind, one.fate) for one in seen.messages if one.at_ms > full_at}
    assert {("VoteRequest", "lost"), ("VoteRequest", "arrived"), ("VoteReply", "arrived")} <= later
    assert not {kind for kind, _ in later} & {"Write", "AppendRequest"}
    assert [one for one in seen.messages if one.at_ms <= full_at and one.fate == "lost"] == []
    assert "VoteReply" in str(seen)


def test_a_node_does_not_wait_for_its_reader(single: zcluster.LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recording, "READ_EVERY_S", 3600)
    monkeypatch.setattr(recording, "PIPE_BYTES", 1 << 16)
    with single.connect() as client, single.messages() as seen:
        until(lambda: [client.kv.get("key") for _ in range(200)] and not pipes(single))
    assert seen.counts["Read"] and "faster than this process could read" in seen.warnings[0]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_a_recording_ends_with_its_reader(single: zcluster.LocalCluster, number: int) -> None:
    child = [
        sys.executable,
        "-c",
        "import signal, time; signal.signal(2, signal.SIG_DFL); print(flush=True); time.sleep(600)",
    ]
    command = [*COMMAND, "-c", str(single.directory), "messages", "--", *child]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True) as reader:
        assert reader.stdout is not None
        reader.stdout.readline()
        os.killpg(reader.pid, number)
        printed = reader.stdout.read()
    if number == signal.SIGINT:
        assert reader.returncode == 130 and "syncs:" in printed
    with single.connect() as client:
        client.kv.put("key", b"")
    assert pipes(single) == []


def test_the_command_passes_on_the_output_and_the_exit_code(single: zcluster.LocalCluster, tmp_path: Path) -> None:
    options = ("-c", str(single.directory), "messages", "--json", "--svg", str(tmp_path / "a.svg"))
    done = z(*options, "--", *COMMAND, "get", "absent", "--json", code=9)
    assert '"found": false' in done.stderr
    first = json.loads(done.stdout)["messages"][0]
    assert (first["kind"], first["from"], first["to"]) == ("Read", "clients", "n1")
    assert "Read" in ElementTree.parse(tmp_path / "a.svg").getroot().itertext()
    assert in_process(*options, "--for", "1ms").returncode == 0
    (tmp_path / "b.svg").symlink_to("b.svg")
    failed = in_process(*options[:3], "--svg", str(tmp_path / "b.svg"), "--for", "1ms")
    assert failed.returncode and "syncs:" in failed.stdout
    for mistake in ([], ["--for", "1s", "true"], [str(tmp_path / "absent")]):
        assert in_process(*options, *mistake).returncode == 2
    assert pipes(single) == []


def test_outsiders_cannot_record(single: zcluster.LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outsiders, "owner_of", lambda directory: os.geteuid() + 1)
    with pytest.raises(zcluster.NoPermission):
        settle(single)
    assert pipes(single) == []

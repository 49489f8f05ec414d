"""The event file accepts concurrent writers, tolerates damaged lines, and is rendered as readable text."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.skips import needs_full_device
from zcluster.cli.observe.events import Teller, sentence
from zcluster.events import FILE, QUEUE_MAX, EventLog, encode, last_leader, new_event, parse, read, record


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "logs").mkdir()
    return tmp_path


def test_an_event_comes_back_with_both_clocks_and_its_facts(directory: Path) -> None:
    before = time.monotonic_ns()
    record(directory, "rolled_out", "n1", version="1.2", nothing=None)
    (event,) = read(directory)
    assert before <= event.pop("monotonic_ns") <= time.monotonic_ns()
    assert abs(event.pop("time_ms") - time.time() * 1000) < 60_000
    assert event == {"event": "rolled_out", "node": "n1", "version": "1.2"}


def test_whatever_is_no_event_is_passed_over(directory: Path) -> None:
    good = encode(new_event("good", "n1", {}))
    lines = [
        b"",
        b"\x00\xff",
        b"[1]",
        b"17",
        b'{"event": 3, "time_ms": 1}',
        b'{"event": "no time"}',
        b'{"time_ms":',
        good,
    ]
    (directory / FILE).write_bytes(b"\n".join(lines))
    assert [event["event"] for event in read(directory)] == ["good"]


def test_a_line_after_one_that_was_cut_short_is_not_lost(directory: Path) -> None:
    first, second, third = (encode(new_event(name, None, {"text": "x" * 20})) for name in ("first", "second", "third"))
    for cut in range(len(second)):
        (directory / FILE).write_bytes(first + second[:cut] + third)
        assert [event["event"] for event in read(directory)] == ["first", "third"], cut


def test_the_rotated_half_comes_first_and_only_the_last_ones_are_given(directory: Path) -> None:
    record(directory, "old")
    (directory / FILE).rename(directory / (FILE + ".1"))
    record(directory, "new")
    assert [event["event"] for event in read(directory)] == ["old", "new"]
    assert [event["event"] for event in read(directory, 1)] == ["new"]
    assert read(directory, 0) == []
    assert read(directory / "elsewhere") == []


def test_lines_of_many_processes_do_not_mix(directory: Path) -> None:
    program = (
        "import sys; from zcluster.events import record\nfor i in range(200): record(sys.argv[1], 'e', text='x' * 500)"
    )
    writers = [subprocess.Popen([sys.executable, "-c", program, str(directory)]) for _ in range(4)]
    assert [writer.wait() for writer in writers] == [0, 0, 0, 0]
    assert len(read(directory)) == 800


def test_a_log_that_serves_writes_in_order_and_all_of_it_when_closed(directory: Path) -> None:
    log = EventLog(directory)
    for number in range(500):
        log.record("count", "n1", number=number)
    log.close(10)
    assert [event["number"] for event in read(directory)] == list(range(500))


@needs_full_device
def test_a_full_disk_is_silent(directory: Path) -> None:
    (directory / FILE).symlink_to("/dev/full")
    record(directory, "lost")
    log = EventLog(directory)
    log.record("lost")
    log.close(10)
    record(directory / "elsewhere", "lost")


def test_a_file_that_blocks_for_ever_delays_nobody(directory: Path) -> None:
    os.mkfifo(directory / FILE)  # to open it waits for a reader, and there is none
    log = EventLog(directory)
    began = time.monotonic()
    for _ in range(3 * QUEUE_MAX):
        log.record("stuck")
    log.close(0.0)
    assert time.monotonic() - began < 30
    assert len(log._lines) <= QUEUE_MAX
    reader = os.open(directory / FILE, os.O_RDONLY)  # lets the thread go
    os.close(reader)


def note(directory: Path, event: str, node: str, at_ns: int, **facts: object) -> None:
    """An event of this start of the machine, at a moment of our own."""
    line = new_event(event, node, facts) | {
        "monotonic_ns": at_ns,
        "time_ms": (time.time_ns() - time.monotonic_ns() + at_ns) // 1_000_000,
    }
    with open(directory / FILE, "ab") as file:
        file.write(encode(line))


def test_the_file_gives_the_last_leader_and_when_it_stopped_serving(directory: Path) -> None:
    assert last_leader(directory) is None
    note(directory, "leader", "n1", 1_000_000)
    note(directory, "died", "n1", 2_000_000, process="n1.w1", reason="SIGKILL")
    note(directory, "died", "n2", 2_500_000, process="n2", reason="SIGKILL")
    assert last_leader(directory) == ("n1", None), "its worker is not its replica"
    note(directory, "died", "n1", 3_000_000, process="n1", reason="SIGKILL")
    note(directory, "died", "n1", 4_000_000, process="n1", reason="SIGKILL")
    assert last_leader(directory) == ("n1", 3_000_000)
    note(directory, "leader", "n2", 5_000_000)
    note(directory, "stepped_down", "n2", 905_000_000, unserved_ms=700.0)
    note(directory, "died", "n2", 990_000_000, process="n2", reason="SIGKILL")
    assert last_leader(directory) == ("n2", 205_000_000), "it had not served for a while"
    note(directory, "leader", "n3", 991_000_000)
    assert last_leader(directory) == ("n3", None)


def test_a_leader_from_before_the_last_boot_is_ignored(directory: Path) -> None:
    line = new_event("leader", "n1", {})
    line["time_ms"] -= 60_000  # a minute ago by one clock, now by the other
    (directory / FILE).write_bytes(encode(line))
    assert last_leader(directory) is None


def test_a_file_that_would_block_is_not_waited_for(directory: Path) -> None:
    os.mkfifo(directory / FILE)
    assert last_leader(directory) is None


def test_people_read_sentences() -> None:
    facts = {"term": 2, "previous": "n1", "since_exit_ms": 4.6, "without_service_ms": 31.1}
    told = sentence(new_event("leader", "n2", facts))
    assert told == "leads term 2 after n1, which exited 4.6 ms earlier; at most 31.1 ms without service"
    assert sentence(new_event("leader", "n1", {"term": 1})) == "leads term 1"
    assert sentence(new_event("killed", "n1", {"signal": "SIGKILL"})) == "fault: SIGKILL sent"
    ballot = new_event("leader", "n3", {"term": (2 << 16) + 3, "previous": "n1"})
    assert sentence(ballot, "paxos") == "proposes under ballot 2.3 after n1"
    facts = {"term": 2, "resumed": True, "without_service_ms": 412.3}
    assert sentence(new_event("leader", "n2", facts)) == "serves again in term 2; at most 412.3 ms without service"
    members = {"voters": ["n2", "n1"], "learners": ["n3"]}
    assert sentence(new_event("membership", "n1", members)) == "members: n1 n2; learners: n3"


def told(event: str, node: str | None = None, /, **facts: object) -> str:
    return sentence(new_event(event, node, facts))


def test_faults_of_the_network_read_as_they_were_ordered() -> None:
    cut = ["n1 | n2 are cut off from each other"]
    assert told("partition", text=cut) == "fault: n1 | n2 are cut off from each other, until a restart"
    assert (
        told("partition", text=cut, seconds=10.0, persistent=True)
        == "fault: n1 | n2 are cut off from each other, for 10 s"
    )
    assert told("slow", "n2", nodes=["n2"], delay_ms=50.0, persistent=True) == "fault: slow, 50 ms each way"
    assert told("slow", nodes=["n1", "n2"], delay_ms=0) == "n1 n2 no longer slow"
    flaky = told("flaky", nodes=["n1", "n2"], loss=0.05, duplicate=0.02, seconds=2.5, persistent=True)
    assert flaky == "fault: n1 n2 flaky, 5% lost, 2% twice, for 2.5 s"
    assert told("drop", text="n1 -> n2: drops Heartbeat") == "fault: n1 -> n2: drops Heartbeat"
    assert told("heal") == "the network is healed"
    assert told("heal", untold=["n3"]) == "the network is healed, but n3 could not be reached"
    over = "a network fault ended because"
    assert told("network_over", "n1", why="its time is over", left=0) == (
        f"{over} its time is over; no network faults remain"
    )
    assert told("network_over", "n1", why="n2 has exited", left=1) == f"{over} n2 has exited; 1 more remains"


def test_chaos_and_changes_read_as_a_story() -> None:
    assert told("chaos", faults=12, seconds=60.0, seed=7) == "chaos started: 12 faults in 60 s, seed 7"
    assert told("chaos_fault", number=2, text="kill n1", nodes=["n1"], lasts_s=1.3) == "chaos 2: kill n1 for 1.3 s"
    assert told("chaos_measured", number=2, without_write_ms=93.2) == "chaos 2: 93 ms without an acknowledged write"
    ended = told(
        "chaos_ended",
        faults=2,
        seconds=9.0,
        verdict="not_linearizable",
        operations=1200,
        stopped="interrupted",
        problems=["n1 may be down"],
    )
    assert ended == (
        "chaos ended: 2 faults in 9.0 s, interrupted; the client history is not linearizable, 1,200 operations; "
        "n1 may be down"
    )
    assert told("change_done", what="scale to 5", seconds=1.25) == "done: scale to 5, in 1.2 s"
    assert told("node_phase", "n4", phase="member") == "became a voter"
    assert told("transfer", "n2", previous="n1") == "was asked to take over from n1"
    assert told("resumed", "n2", paused_ms=1500.0) == "resumed, after 1.500 s"
    assert told("diverged", index=1200, odd=["n3"]) == "STATES DIFFER at entry 1,200: mismatch on n3"


def test_unknown_events_and_odd_facts_are_told_as_they_are() -> None:
    assert sentence(new_event("brand_new", "n1", {"size": 3, "of": ["a", "b"]})) == "brand new, size 3, of a b"
    assert sentence(new_event("leader", "n1", {"previous": "n2"})) == "leader, previous n2"
    assert sentence(new_event("checkpoint", "n1", {"index": "many", "bytes": 1})) == "checkpoint, index many, bytes 1"


def test_a_line_shows_who_what_and_how_long_after_the_one_before() -> None:
    teller = Teller()
    first = {"time_ms": 1_700_000_000_123, "monotonic_ns": 5_000_000_000, "event": "paused", "process": "n1.w1"}
    assert teller.line(first).split()[2:] == ["n1.w1", "fault:", "paused"]
    line = teller.line({**first, "monotonic_ns": 5_250_000_000, "event": "down", "process": None})
    assert "+0.250" in line
    assert line.endswith("the cluster is shutting down")
    assert "+" not in teller.line({**first, "monotonic_ns": 1}), "another start of the machine"


def test_lines_of_older_versions_are_read() -> None:
    event = parse('{"time_ms":1,"event":"started","process":"n1","pid":7}')
    assert event is not None
    assert sentence(event) == "started, pid 7"

"""Recordings of a real router: they agree with what the tasks themselves report, and hold nothing of their data."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from xml.etree import ElementTree

import pytest

import zcluster
from tests.e2e.cli.commands import in_process, z
from tests.polling import until
from zcluster.admin.messages import recording, tasks
from zcluster.host import platform

pytestmark = pytest.mark.medium

PROGRAM = """
import zcluster
with zcluster.connect() as client:
    client.submit(str.upper, "a secret").result()
"""


@pytest.fixture(autouse=True)
def wait_for_the_router(monkeypatch):
    """A busy machine must not end a recording before its time."""
    monkeypatch.setattr(tasks, "ANSWER_S", 60)
    monkeypatch.setattr(tasks, "SETTLE", 60 * 10**9)


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=2) as cluster:
        yield cluster


def worker_name():
    return f"n1.w{zcluster.worker_number() + 1}"


def wait_for_gate(folder):
    with (folder / "starts").open("a") as starts:
        print(worker_name(), file=starts)
    while not (folder / "gate").exists():
        time.sleep(0.01)


def starts_in(folder):
    return (folder / "starts").read_text().split() if (folder / "starts").exists() else []


def story_of(seen):
    """Return the kinds of all that concerns the first task. A worker repeats earlier results to a new router."""
    items = sorted([*seen.messages, *seen.marks], key=lambda item: item.at_ms)
    return [item.kind for item in items if item.kind != "started" and 1 in getattr(item, "tasks", [1])]


def test_a_killed_workers_task_is_seen_to_run_again(cluster, tmp_path):
    with cluster.connect() as client, cluster.messages(tasks=True) as seen:
        future = client.options(retries=1, name="<wait>\x1b[2J").submit(wait_for_gate, tmp_path)
        until(lambda: starts_in(tmp_path))
        (first,) = starts_in(tmp_path)
        cluster.kill(first)
        until(lambda: len(starts_in(tmp_path)) == 2)
        (tmp_path / "gate").touch()
        future.result()
    assert story_of(seen) == ["Submit", "Work", "killed", "requeue", "Work", "Done", "Result"]
    assert [one.receiver for one in seen.messages if one.kind == "Work"] == starts_in(tmp_path)
    assert [(mark.tasks, mark.detail) for mark in seen.marks if mark.kind == "requeue"] == [((1,), f"{first} died")]
    assert r"<wait>\x1b[2J" in str(seen)
    assert r"<wait>\x1b[2J" in "".join(ElementTree.fromstring(seen.svg()).itertext())


def test_a_recording_goes_on_with_the_next_router(cluster, tmp_path):
    with cluster.connect() as client, cluster.messages(tasks=True) as seen:
        future = client.options(retries=1).submit(wait_for_gate, tmp_path)
        until(lambda: starts_in(tmp_path))
        cluster.kill("router")
        cluster.start()
        until(lambda: (status := tasks.router_status(cluster)) and status["clients"] and status["running"])
        (tmp_path / "gate").touch()
        future.result()
    assert sorted(story_of(seen)) == ["Done", "Result", "Submit", "Submit", "Work", "killed"]
    assert seen.warnings == []


def test_each_task_passes_the_router_or_is_counted_as_loaned(cluster):
    with cluster.connect() as client, cluster.messages(tasks=True) as seen:
        names = [client.submit(worker_name).result() for _ in range(300)]
    chosen = {task: one.receiver for one in seen.messages if one.kind == "Work" for task in one.tasks}
    assert [chosen[task] for task in range(1, 5)] == names[:4]
    assert len(chosen) + seen.to_json()["bypassed"] == 300
    is_lent = bool(seen.counts["Loan"]) and not platform.PORTABLE  # in portable mode, a worker declines each loan
    assert is_lent == (len(chosen) < 300)


def test_loaned_tasks_are_counted_across_the_death_of_the_router(cluster):
    with cluster.connect() as client, cluster.messages(tasks=True) as seen:
        for text in ["1", "1", "x"] * 100:
            client.submit(int, text).exception()
        client.options(retries=1).submit(int, "1").result()  # the router has all earlier messages of this client
        until(lambda: not tasks.router_status(cluster)["running"])
        cluster.kill("router")
        cluster.start()
    routed = {task for one in seen.messages if one.kind == "Submit" for task in one.tasks}
    failed = {task for one in seen.messages if one.detail.startswith("raised") for task in one.tasks}
    assert len(routed) + seen.to_json()["bypassed"] == 301
    assert len(failed & routed) + seen.to_json()["bypassed_failed"] == 100


def test_a_full_recording_keeps_the_returns_to_the_queue(cluster, monkeypatch):
    monkeypatch.setattr(recording, "NOTES_MAX", 200)
    with cluster.connect() as client, cluster.messages(tasks=True) as seen:
        until(lambda: list(client.map(abs, range(20), chunksize=1)) and seen._is_full)
        assert client.options(retries=1).submit(int, "x").exception()
    assert "the recording was full" in seen.warnings[0]
    assert [mark.kind for mark in seen.marks].count("recording_ended") == 1
    assert seen.marks[-1].detail.startswith("raised an exception on")
    assert "only rare messages and events" in " ".join(str(seen).replace("│", "").split())


def test_the_command_shows_tasks_only_when_asked(cluster, tmp_path):
    options = ("-c", str(cluster.directory), "messages", "--json")
    shown = z(*options, "--tasks", "--svg", str(tmp_path / "a.svg"), "--", sys.executable, "-c", PROGRAM)
    ends = [(one["kind"], one["from"], one["to"]) for one in json.loads(shown.stdout)["messages"]]
    assert ends[0] == ("Submit", "clients", "router")
    assert ends[1] in [("Work", "router", "n1.w1"), ("Work", "router", "n1.w2")]
    assert "secret" not in (shown.stdout + Path(tmp_path / "a.svg").read_text()).lower()
    assert "--tasks" not in shown.stderr
    hidden = z(*options, "--", sys.executable, "-c", PROGRAM)
    assert "router" not in hidden.stdout
    assert "add --tasks" in hidden.stderr
    assert "--tasks" not in in_process(*options, "--for", "1ms").stderr
    assert in_process(*options, "--tasks", "--heartbeats", "--for", "1ms").returncode == 2


@pytest.mark.large
def test_recording_goes_on_through_a_power_cut():
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        with cluster.messages(tasks=True) as seen:
            cluster.power_cut()
            cluster.up()
            client.submit(pow, 2, 3).result()
        assert (seen.counts["Done"], seen.warnings) == (1, [])
    assert "the power is cut" in str(seen) and "the power is cut" in seen.svg()

"""Actors appear in the `actors` table, the status and the dashboard, and a command can end them."""

from __future__ import annotations

import json
import os
import time
from typing import Any

import pytest

from tests.reference_page import assert_documented
from tests.unit.cli.conftest import FakeCluster, Run
from zcluster.admin.status import overview
from zcluster.cli.observe.status import footer
from zcluster.tasks.actor_hosting.files import ActorFiles
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.tasks.hosting import ProcessId

CLEAR = "\x1b[2J"


@pytest.fixture
def ended(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Give the cluster three actors, one of them dead. Returns: the ids of those that the test ends."""
    (cluster.directory / "run" / "actors").mkdir(parents=True)
    cluster.spec.path = cluster.directory
    records: list[dict[str, Any]] = [
        {"id": "a1", "name": "model", "state": "running", "worker": "n2.w1", "pid": os.getpid(), "restarts": 3},
        {"id": "b2", "state": "restarting", "restarts": 2, "deaths": 1, "cause": f"it crashed {CLEAR}"},
        {"id": "c3", "name": f"old{CLEAR}", "state": "dead", "pid": os.getpid(), "cause": "it was ended"},
    ]
    for number, fields in enumerate(records):
        created_at = time.time() - 7300 + number
        record = ActorRecord(class_name="serve:Model", creator=ProcessId(7, 1), created_at=created_at, **fields)
        ActorFiles(cluster.directory).write(record)
    ids: list[str] = []
    monkeypatch.setattr("zcluster.actors.control.end_all", lambda spec, chosen, cause: ids.extend(chosen))
    return ids


def test_no_actors(run: Run, cluster: FakeCluster) -> None:
    assert run("actors").stdout.startswith("No actors. A program creates one")
    assert json.loads(run("actors", "--json").stdout)["actors"] == []


def test_list(run: Run, cluster: FakeCluster, ended: list[str]) -> None:
    _, model, unnamed, _, note = run("actors").stdout.splitlines()
    assert model.split()[:-1] == ["model", "a1", "serve:Model", "running", "n2.w1", str(os.getpid()), "0/3", "2h"]
    assert unnamed.split() == ["-", "b2", "serve:Model", "restarting", "-", "-", "1/2", "2h", "-"]
    assert note == "b2 lost its process: it crashed \\x1b[2J"
    assert run("actors", "--ended").stdout.endswith("old\\x1b[2J ended: it was ended\n")
    printed = json.loads(run("actors", "--ended", "--json").stdout)
    first, _, dead = printed["actors"]
    assert (first["node"], first["rss_bytes"] > 0, dead["pid"], dead["rss_bytes"]) == ("n2", True, None, None)
    assert_documented("actors", {"actors": printed["actors"]})
    cluster.found.actors = overview.actors(cluster.directory)
    assert "Actors: 1 restarting · 1 running" in footer(cluster.found, "zcluster")


def test_scale_names_the_actors_that_it_evicts(run: Run, ended: list[str]) -> None:
    assert "actor" not in run("scale", "2").stderr
    for arguments in (["1"], ["--workers", "0"]):
        assert run("scale", *arguments).stderr.startswith("the actor model on n2.w1 is constructed again")


def test_scale_says_that_a_replica_is_replaced(run, cluster, ended):
    replica = ActorRecord(id="d4", class_name="serve:Model", creator=ProcessId(7, 1), worker="n3.w1", service="embed")
    ActorFiles(cluster.directory).write(replica)
    assert "the replica of the service embed on n3.w1 is replaced on another worker" in run("scale", "2").stderr
    assert "on n3.w1 is replaced once the cluster has workers" in run("scale", "--workers", "0").stderr


def test_end(run: Run, ended: list[str]) -> None:
    unknown = run("actors", "end", "model", "c3")
    assert (unknown.exit_code, ended) == (9, []) and "no actor 'c3'; list them: zcluster actors" in unknown.stderr
    assert run("actors", "end").exit_code == run("actors", "end", "model", "--all").exit_code == 2
    assert run("actors", "end", "model", "a1").stdout == "Ended the actor 'model'\n"
    printed = json.loads(run("actors", "end", "--all", "--json").stdout)
    assert printed["ended"] == [{"id": "a1", "name": "model"}, {"id": "b2", "name": None}]
    assert_documented("actors end", {"ended": printed["ended"]})
    assert ended == ["a1", "a1", "b2"]

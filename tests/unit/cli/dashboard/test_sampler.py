"""The dashboard samples tasks and logs, and tolerates a silent router or replica."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.cli.dashboard import sampler
from zcluster.cli.dashboard.sampler import LogSampler, TaskSampler
from zcluster.config import ClusterSpec, NodeSpec, make_settings, save_spec
from zcluster.tasks import queries
from zcluster.tasks.protocol import RAISED, RETURNED

Map = dict[str, Any]
ROUTER = {"name": "router", "workers": [{"name": "n1.w1", "pid": 7}], "tasks": {}, "queue": [], "cancelled": None}


class Answering:
    """Processes that answer a status; who is not here is silent."""

    def __init__(self, **answers: Map) -> None:
        self.answers = answers
        self.questions: list[bytes] = []

    def __call__(self, spec: Any, names: list[str], kind: int, body: bytes, *, timeout_s: float) -> Map:
        self.questions.append(body)
        return {name: (wire.RESULT, wire.encode(self.answers[name])) for name in names if name in self.answers}


def timeline(**changes: Any) -> Map:
    found = {
        "now": 5_000 * MS,
        "since": 1_000 * MS,
        "next": 77,
        "bars": [],
        "ended": {},
        "unfinished": {},
        "loaned": {},
    }
    found |= changes
    return ROUTER | {"timeline": {"causes": [None] * len(found["bars"])} | found}


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of a two-node cluster. Samples are not cached."""
    monkeypatch.setattr(sampler, "FRESH_S", -1.0)
    spec = ClusterSpec(
        format=1,
        name="c",
        cluster_id="id",
        settings=make_settings(nodes=2),
        nodes=(NodeSpec("n1", 1), NodeSpec("n2", 2)),
        socket_directory=str(tmp_path),
        directory=str(tmp_path),
    )
    save_spec(spec)
    return tmp_path


def test_bars_reach_each_page_once(directory: Path) -> None:
    pid = os.getpid()
    bars = [["n1.w1", "m:f", pid, RETURNED, 1, 2_000 * MS, 2_500 * MS, 1], ["n1.w1", None, 0, RAISED, 2, 10, 20, 3]]
    router = Answering(router=timeline(bars=bars))
    tasks = TaskSampler(directory, router)
    first = tasks.sample(0)
    assert [(bar[1], bar[3], bar[4], bar[5], bar[6]) for bar in first["bars"]] == [
        ("m:f", "returned", 1, 2000.0, 2500.0),
        (None, "raised an exception", 2, 0.0, 0.0),
    ]
    assert str(pid) in first["bars"][0][2]
    router.answers["router"] = timeline(next=78, bars=[["n1.w1", "m:g", 0, RETURNED, 1, 10 * MS, 4_999 * MS, 1]])
    assert [bar[1] for bar in tasks.sample(first["next"])["bars"]] == ["m:g"]
    assert len(tasks.sample(0)["bars"]) >= 2  # of another page, which knows nothing yet
    assert [queries.decode(queries.QUERY, body)[-1] for body in router.questions if body] == [
        queries.GetTimeline(after) for after in (0, 77, 78)
    ]


def test_loaned_tasks_are_shown_as_sums(directory: Path) -> None:
    router = Answering(router=timeline(loaned={"n1.w1": ["m:f", 100, 0]}))
    tasks = TaskSampler(directory, router)
    assert tasks.sample(0)["bars"] == []  # nobody knows when these were
    router.answers["router"] = timeline(now=5_400 * MS, loaned={"n1.w1": ["m:f", 160, 2]})
    found = tasks.sample(0)
    (bar,) = found["bars"]
    assert (bar[0], bar[1], bar[5:]) == ("n1.w1", "m:f", [5000.0, 5400.0, 60])
    assert [(each["name"], each["returned"], each["failed"]) for each in found["functions"]] == [("m:f", 58, 2)]


def test_progress_tells_what_is_unfinished_first(directory: Path) -> None:
    ended = {"m:f": [8, 2, 1000 * MS], "m:done": [50, 0, 50 * MS]}
    found = timeline(ended=ended, unfinished={"m:f": 4}, chunked=["m:done"]) | {
        "tasks": {"n1.w1": {"id": 1, "function": "m:f", "client_pid": 0, "attempt": 1, "seconds": 0.5}}
    }
    first, second = TaskSampler(directory, Answering(router=found)).sample(0)["functions"]
    assert (first.pop("chunked"), second["chunked"]) == (False, True)
    assert first == {"name": "m:f", "returned": 8, "failed": 2, "running": 1, "waiting": 3, "mean_ms": 100.0}
    assert (second["name"], second["waiting"]) == ("m:done", 0)


def test_router_that_restarts_takes_nothing_away(directory: Path) -> None:
    router = Answering(router=timeline(bars=[["n1.w1", "m:f", 0, RETURNED, 1, 2_000 * MS, 2_500 * MS, 1]]))
    tasks = TaskSampler(directory, router)
    tasks.sample(0)
    del router.answers["router"]
    found = tasks.sample(0)
    assert found["problem"] and len(found["bars"]) == 1 and found["workers"] == ["n1.w1"]


@pytest.mark.parametrize("fate", ["silent", "removed", "replaced"])
def test_nothing_of_a_routers_last_answer_runs_on(directory: Path, fate: str) -> None:
    task = {"id": 1, "function": "m:f", "client_pid": 0, "attempt": 1, "seconds": 0.5}
    router = Answering(router=timeline(ended={"m:f": [1, 0, MS]}, unfinished={"m:f": 4}) | {"tasks": {"n1.w1": task}})
    tasks = TaskSampler(directory, router)
    tasks.sample(0)
    if fate == "silent":
        del router.answers["router"]
    elif fate == "removed":
        (directory / "cluster.json").unlink()
    else:
        router.answers["router"] = timeline(since=8_000 * MS, now=9_000 * MS)
    tasks.sample(0)
    found = tasks.sample(0)
    assert found["running"] == {} and not any(each["running"] + each["waiting"] for each in found["functions"])
    assert found["bars"] == [["n1.w1", "m:f", "", sampler.LAST_SEEN, 1, 4500.0, 5000.0, 1]]
    assert found["recorded"][0] == [1000.0, 5000.0] and found.get("now_ms") != 5000.0


def test_loaned_tasks_of_an_unrecorded_time_are_not_counted(directory: Path) -> None:
    router = Answering()
    tasks = TaskSampler(directory, router)
    for since_s, now_s, ended in ((1, 1, 0), (1, 2, 10), (60, 60, 500), (60, 61, 507)):
        loaned = {"n1.w1": ["m:f", ended, 0]}
        router.answers["router"] = timeline(since=since_s * 1000 * MS, now=now_s * 1000 * MS, loaned=loaned)
        found = tasks.sample(0)
    assert [bar[5:] for bar in found["bars"]] == [[1000.0, 2000.0, 10], [60_000.0, 61_000.0, 7]]
    assert [(each["returned"], each["mean_ms"]) for each in found["functions"]] == [(7, None)]


def test_logs_of_answering_and_of_silent_replicas(directory: Path) -> None:
    log = {"first": 1, "last": 9, "durable": 8, "runs": [[1, 9, 3]]}
    status = {"role": "leader", "term": 3, "leader": 1, "commit_index": 7, "last_applied": 6, "checkpoint_index": 2}
    found = LogSampler(directory, lambda: ["n1"], Answering(n1=status | {"log": log})).sample()
    assert found["terms"] == {3: "term 3"}
    assert [(node["name"], node["log"] is None) for node in found["nodes"]] == [("n1", False), ("n2", True)]
    assert found["nodes"][0]["log"] == log | {"committed": 7, "applied": 6, "checkpoint": 2}


def test_policy_is_that_of_the_running_router(directory: Path) -> None:
    def shown(**sent: Any) -> str:
        return TaskSampler(directory, Answering(router=timeline() | sent)).sample(0)["policy"]

    assert shown(queue_order="turns") == "auto · programs take turns"
    assert shown() == "auto · tasks start in order of arrival"
    assert shown(policy={"active": False, "failures": 1, "error": "broken"}).startswith("least_loaded, in place of")

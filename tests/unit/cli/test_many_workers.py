"""Commands stay short with many workers, and show w2 before w10."""

from __future__ import annotations

import json

from tests.unit.cli.conftest import a_status
from zcluster.admin.status.records import WorkerStatus
from zcluster.admin.status.replies import RouterReply
from zcluster.base.problems import ChangeStep, steps_text
from zcluster.cli.observe.status import status_text
from zcluster.cli.observe.top import shares_text

NAMES = [f"n{node}.w{number}" for node in (1, 2) for number in range(1, 65)]


def test_tasks_lists_workers_by_number_and_keeps_the_order_of_its_json(run, cluster, monkeypatch) -> None:
    reply = RouterReply.read({"workers": [{"name": name, "pid": 7} for name in sorted(NAMES)]})
    monkeypatch.setattr("zcluster.admin.inspect.tasks", lambda *_: reply)
    rows = run("tasks").stdout.splitlines()[2:]
    assert [row.split()[0] for row in rows] == NAMES
    workers = json.loads(run("tasks", "--json").stdout)["workers"]
    assert [worker["name"] for worker in workers] == sorted(NAMES)


def test_top_orders_few_shares_and_summarizes_many() -> None:
    assert shares_text({"n1.w10": 0.75, "n1.w2": 0.25}) == "n1.w2 25% · n1.w10 75%"
    shares = dict.fromkeys(NAMES, 0.007) | {"n1.w9": 0.001, "n2.w10": 0.117}
    assert shares_text(shares) == "128 workers, from 0.1% (n1.w9) to 11.7% (n2.w10)"


def test_status_orders_few_draining_workers_and_counts_many() -> None:
    def shown(names: list[str]) -> str:
        facts = {"pid": 7, "paused": False, "restarts": 0, "node": "n1", "registered": True, "draining": True}
        return status_text(a_status(workers=[WorkerStatus(name=name, **facts) for name in names]))

    assert "(n1.w2 n1.w10 draining)" in shown(["n1.w10", "n1.w2"])
    assert "(128 draining)" in shown(NAMES)


def test_a_change_counts_the_workers_that_are_at_the_same_step() -> None:
    steps = [ChangeStep("finishing_task", (name,)) for name in NAMES[1:]]
    steps.append(ChangeStep("finishing_once", ("n1.w1",)))
    assert steps_text(steps) == "n1.w1 finishing a task that must not run twice; 127 workers finishing a task"

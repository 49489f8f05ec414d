"""Deployed services and consumers appear in the status, its text, the metrics and the dashboard's data."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec import convert
from msgspec.structs import replace

from tests.unit.cli.conftest import a_status
from zcluster.admin import operations
from zcluster.admin.deploying.apps import describe_apps
from zcluster.admin.status.apps import describe_consumers, describe_services
from zcluster.admin.status.judge import explain_deployments, explain_open
from zcluster.admin.status.records import Status, StreamStatus
from zcluster.admin.status.replies import JobRunner
from zcluster.cli.dashboard import view
from zcluster.cli.observe.status import status_text
from zcluster.cli.work.apps import _lines
from zcluster.machines.streams.records import StreamInfo
from zcluster.metrics.collect import _of_apps, families
from zcluster.services import records
from zcluster.services.overview import ServiceInfo
from zcluster.streams.groups.info import Blocked, GroupInfo
from zcluster.system import deployments

SERVICE = ServiceInfo(
    name="Model",
    module="shop",
    replicas=2,
    starting=0,
    replicas_min=2,
    replicas_max=2,
    pids=(7, 8),
    load=3,
    calls=1200,
    errors=4,
    restarts=1,
    latency_p50_s=0.005,
    latency_p99_s=0.25,
    latency_counts=(1200,) + (0,) * len(records.LATENCY_MS),
    latency_sum_ns=10**9,
    problem="",
)
CONSUMER = {"stream": "orders", "group": "billing", "function": "shop:bill", "members": 2, "running": 2, "failures": 5}
GROUP = GroupInfo("billing", "orders", lag=70, offset=30, members=[], partitions=[], blocked=[], compacted=False)


def status_of(
    service: ServiceInfo | None = SERVICE, group: GroupInfo = GROUP, *, quorum: bool = True, **runner: Any
) -> Status:
    declared = {"services": ["Model"], "consumers": [CONSUMER]}
    runners = [
        JobRunner.read({"name": "jobs.1", "module": "shop", "deployed": True, "state": "running"} | declared | runner)
    ]
    infos = [service] if service else []
    streams = [StreamStatus(info=StreamInfo("orders"), records=100, groups=[group])]
    status = a_status(
        job_runners=runners,
        services=describe_services(runners, infos if quorum else None),
        consumers=describe_consumers(runners, streams if quorum else None),
    )
    status.problem_details, status.fix_details = explain_deployments(status)
    status.open_problem_details, status.open_fix_details = explain_open(status)
    return status


def samples_of(status: Status) -> dict[str, float]:
    return {sample.name: sample.value for family in families("c", _of_apps(status)) for sample in family.samples}


def test_the_status_looks_for_services_where_they_are_stored() -> None:
    assert operations.SERVICES_PREFIX == records.ROOT


def test_tables_and_metrics_show_the_same_figures() -> None:
    status = status_of()
    assert [line.split() for line in status_text(status).splitlines()[-4:]] == [
        ["SERVICE", "STATE", "REPLICAS", "CALLS", "P50", "P99", "ERRORS", "RESTARTS"],
        ["Model", "running", "2/2", "1,200", "≤5ms", "≤250ms", "4", "1"],
        ["CONSUMER", "STATE", "MEMBERS", "LAG", "ERRORS", "RESTARTS", "DEAD-LETTERS"],
        ["orders/billing", "running", "2/2", "70", "5", "0", "-"],
    ]
    expected = {
        "up": 1,
        "replicas": 2,
        "calls_total": 1200,
        "errors_total": 4,
        "restarts_total": 1,
        "call_seconds_sum": 1,
    }
    assert {name: samples_of(status)[f"zcluster_service_{name}"] for name in expected} == expected


@pytest.mark.parametrize(
    ("changes", "states", "codes"),
    [
        ({"service": replace(SERVICE, replicas=0, replicas_min=0)}, ("idle", "running"), []),
        ({"service": replace(SERVICE, replicas=0, starting=2)}, ("starting", "running"), []),
        ({"service": replace(SERVICE, problem="OSError")}, ("failing", "running"), ["service_failing"]),
        ({"service": None}, ("down", "running"), ["service_down"]),
        ({"quorum": False}, ("unknown", "running"), []),
        ({"consumers": [CONSUMER | {"problem": "it hangs"}]}, ("running", "failing"), ["consumer_failing"]),
        ({"group": GROUP._replace(blocked=[Blocked(0, 30, 3, "no")])}, ("running", "blocked"), ["consumer_blocked"]),
        ({"group": GROUP._replace(blocked=[Blocked(0, 30, 0, "no")])}, ("running", "failing"), ["consumer_failing"]),
        ({"state": "failed"}, ("down", "down"), ["job_runner_failed", "service_down", "consumer_down"]),
        ({"paused": True}, ("unknown", "unknown"), ["job_runner_paused"]),
        ({"paused": True, "service": None}, ("down", "unknown"), ["job_runner_paused", "service_down"]),
    ],
)
def test_a_service_or_consumer_that_cannot_run_is_a_problem(
    changes: dict[str, Any], states: tuple[str, str], codes: list[str]
) -> None:
    status = status_of(**changes)
    assert (status.services[0].state, status.consumers[0].state) == states
    assert [problem.code for problem in status.problem_details] == codes
    samples, lines = samples_of(status), status_text(status).splitlines()
    for kind in ("service", "consumer"):
        has_problem = any(code.startswith(kind) for code in codes)
        assert (samples.get(f"zcluster_{kind}_up") == 0) == has_problem
        assert any(line.startswith(f"{kind.title()}: ") for line in lines) == has_problem


def test_without_a_quorum_no_figure_is_made_up() -> None:
    status = status_of(quorum=False)
    assert (status.services[0].replicas, status.services[0].calls, status.consumers[0].lag) == (None, None, None)
    assert not any(name.startswith("zcluster_service") for name in samples_of(status))


@pytest.mark.parametrize(("stream", "quorum", "count"), [("orders", True, 100), ("new", True, 0), ("new", False, None)])
def test_dead_letters_are_counted_in_their_stream(stream: str, quorum: bool, count: int | None) -> None:
    status = status_of(quorum=quorum, consumers=[CONSUMER | {"dead_letters": stream}])
    assert status.consumers[0].dead_letter_count == count
    assert status_text(status).split()[-1] == ("-" if count is None else str(count))


@pytest.mark.parametrize(
    ("changes", "state", "line"),
    [
        ({}, "running", "Model: running, 2 replicas, 4 errors, 1 restart"),
        ({"service": replace(SERVICE, problem="OSError")}, "failing", "problem     OSError"),
        ({"group": GROUP._replace(blocked=[Blocked(0, 30, 3, "no")])}, "failing", "the record at offset 30 fails: no"),
        ({"state": "failed"}, "failed", "Model: down"),
    ],
)
def test_apps_shows_the_problems_of_the_status(changes: dict[str, Any], state: str, line: str, tmp_path: Path) -> None:
    declared = deployments.Declared(services=("Model",), consumers=(convert(CONSUMER, deployments.ConsumerReport),))
    deployments.save(tmp_path, [deployments.Deployment(module="shop", directory="/", number=1, declared=declared)])
    (app,) = describe_apps(Mock(directory=tmp_path, running=True, describe=lambda: status_of(**changes)))
    assert app.state == state and line in "\n".join(_lines(app, "zcluster"))


def test_a_retiring_job_runner_declares_nothing() -> None:
    status = status_of(None, deployed=False, state="retiring")
    assert (status.services, status.consumers, status.problem_details) == ([], [], [])


def test_control_characters_in_names_and_errors_are_escaped() -> None:
    evil = "a\x1b[2J\n\u202eb"
    status = status_of(replace(SERVICE, name=evil, problem=evil), GROUP._replace(blocked=[Blocked(0, 1, 3, evil)]))
    page = view.describe(status, view.Language("zcluster", lambda *_: ""))
    shown = json.dumps([page[part] for part in ("services", "consumers", "problems")], ensure_ascii=False)
    assert "\u202e" not in shown + status_text(status)
    assert "\x1b" not in status_text(status)

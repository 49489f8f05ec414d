"""The metrics endpoint checks the secret, negotiates the format, and tolerates replies from older nodes."""

from __future__ import annotations

import os
from http import HTTPStatus
from pathlib import Path

import pytest

from tests.unit.cli.conftest import a_status
from zcluster.admin.status.records import Status, Usage, WorkerStatus
from zcluster.admin.status.replies import Durations, NodeReply, RouterReply
from zcluster.config import ClusterSpec, Settings
from zcluster.errors import NotRunning
from zcluster.metrics import collect, serve
from zcluster.metrics.catalog import METRICS
from zcluster.metrics.collect import Sample, families

SPEC = ClusterSpec(
    format=1, name="mine", cluster_id="", settings=Settings(), nodes=(), socket_directory="", directory="/nowhere"
)


class Stopped:
    """A cluster that is stopped."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def describe(self) -> Status:
        return a_status(state="stopped", workers=[])


class Gone(Stopped):
    def describe(self) -> Status:
        raise NotRunning("there is none")


@pytest.fixture
def cluster(tmp_path: Path) -> Stopped:
    return Stopped(tmp_path)


def test_secret_outlives_restarts_and_is_for_its_owner_alone(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        secret = serve.read_secret(tmp_path)
    finally:
        os.umask(before)
    path = tmp_path / serve.SECRET_FILE
    assert path.stat().st_mode & 0o777 == 0o600
    path.chmod(0o644)
    assert serve.read_secret(tmp_path) == secret
    assert path.stat().st_mode & 0o777 == 0o600
    assert [each.name for each in tmp_path.iterdir()] == [serve.SECRET_FILE]


@pytest.mark.parametrize("damaged", ["", "\n", "short"])
def test_secret_that_anybody_could_guess_is_replaced(damaged: str, tmp_path: Path) -> None:
    (tmp_path / serve.SECRET_FILE).write_text(damaged)
    assert len(serve.read_secret(tmp_path)) > 30


@pytest.mark.parametrize("header", ["", "Bearer", "Bearer ", "Bearer wrong", "Basic SECRET", "SECRET", "Bearer é"])
def test_metrics_require_the_secret(header: str, cluster: Stopped) -> None:
    header = header.replace("SECRET", serve.read_secret(cluster.directory))
    status, body, _ = serve.answer(cluster, header, "")
    assert status == HTTPStatus.UNAUTHORIZED
    assert b"zcluster_state" not in body


def test_metrics_of_a_stopped_cluster_say_so(cluster: Stopped) -> None:
    status, body, kind = serve.answer(cluster, f"Bearer {serve.read_secret(cluster.directory)}", "")
    assert (status, kind.split(";")[0]) == (HTTPStatus.OK, "text/plain")
    assert f'zcluster_state{{cluster="{cluster.directory.name}",state="stopped"}} 1.0'.encode() in body.splitlines()


def test_openmetrics_is_served_if_the_caller_accepts_it(cluster: Stopped) -> None:
    body, kind = serve.expose(cluster, "application/openmetrics-text;version=1.0.0,text/plain;q=0.5")
    assert kind.startswith("application/openmetrics-text")
    assert body.endswith(b"# EOF\n")


def test_cluster_that_is_gone_has_no_metrics(tmp_path: Path) -> None:
    assert serve.samples(Gone(tmp_path)) == []


def test_histogram_counts_upwards_and_ends_with_everything() -> None:
    value = Durations([0.1, 2500], [1, 0, 2], 3_000_000_000)
    (family,) = families("mine", [Sample("zcluster_task_seconds", (), value)])
    found = {(sample.name.rpartition("_")[2], sample.labels.get("le")): sample.value for sample in family.samples}
    assert found == {
        ("bucket", "0.0001"): 1,
        ("bucket", "2.5"): 1,
        ("bucket", "+Inf"): 3,
        ("count", None): 3,
        ("sum", None): 3.0,
    }


def test_older_node_and_router_give_what_they_know() -> None:
    """They answer the question as one for their status."""
    numbers = dict.fromkeys(("term", "commit_index", "last_applied", "checkpoint_index", "leader"), 1)
    node = list(collect._of_node("n1", NodeReply.read(numbers | {"role": "leader", "bytes_written": 5})))
    router = list(collect._of_tasks(RouterReply.read({"queued": 3, "running": 1, "clients": 1})))
    assert Sample("zcluster_log_written_bytes", ("n1",), 5) in node
    assert Sample("zcluster_tasks_queued", (), 3) in router
    assert {sample.metric for sample in (*node, *router)} < set(METRICS)


def test_processes_that_run_tasks_have_a_counter_each(monkeypatch: pytest.MonkeyPatch) -> None:
    """A single sum for each worker would decrease when one of its processes ended."""
    worker = WorkerStatus(name="n1.w1", node="n1", pid=7, usage=Usage(cpu_seconds=1.0, rss_bytes=5))
    status = a_status(nodes=[], routers=[], workers=[worker])
    counted = {}
    for home, cpu_s in ((30, 100.0), (31, 2.0), (30, 101.0), (0, 0.0)):
        monkeypatch.setattr(collect, "_runner_of", lambda spec, worker, home=home: home)
        monkeypatch.setattr(collect, "read_usage", lambda pid, children, cpu_s=cpu_s: (cpu_s, 5))
        for metric, labels, value in collect._of_processes(SPEC, status):
            if metric == "zcluster_process_cpu_seconds":
                assert value >= counted.get(labels, 0.0)
                counted[labels] = value
    assert counted == {
        ("n1", "n1.w1", "worker"): 1.0,
        ("n1", "n1.w1/30", "tasks"): 101.0,
        ("n1", "n1.w1/31", "tasks"): 2.0,
    }


def test_scrape_configuration_names_the_secret_and_survives_odd_names(tmp_path: Path) -> None:
    odd = tmp_path / 'a "quoted" : name'
    odd.mkdir()
    job = serve.scrape_configuration(odd.name, odd, 9000)
    assert r'credentials_file: "' in job
    assert r"a \"quoted\" : name/metrics-secret" in job
    assert 'targets: ["127.0.0.1:9000"]' in job

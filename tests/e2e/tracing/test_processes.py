"""When a process traces, and what it exports at its end."""

from __future__ import annotations

import os
import random
import socket
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("opentelemetry.exporter.otlp.proto.http")

from opentelemetry.sdk.trace import TracerProvider

import zcluster
from tests.e2e.gateway.calling import Caller, free_port
from tests.e2e.tracing.collector import collecting
from tests.polling import until
from zcluster.admin.deploying.deploy import deploy, undeploy
from zcluster.base.tracing.spans import Spans

HERE = Path(__file__).parent
ONE_SPAN = """
from zcluster.base import tracing
tracing.use_environment()
if spans := tracing.active():
    spans.step("one", int).end()
tracing.flush()
"""


def test_every_orderly_end_flushes(monkeypatch, tmp_path):
    with collecting() as own, collecting() as of_variables:
        monkeypatch.setenv("OWN_COLLECTOR", own.url)
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", of_variables.url)
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")
        port = free_port()
        cluster = zcluster.LocalCluster(nodes=1, workers=1, gateway=port, data_dir=tmp_path / "data")
        with cluster, cluster.connect() as client:

            def work(jobs=1):
                for _ in range(jobs):
                    assert client.jobs.enqueue("traced:is_fork").result(60)
                client.service("Model").predict("1").result(60)

            def exported():
                return len(own.named("process traced:is_fork")), len(own.named("Model/predict"))

            deploy(cluster, "traced", directory=HERE, max_jobs=2)
            work(jobs=3)
            until(lambda: exported() == (2, 0))
            deploy(cluster, "traced", directory=HERE)
            until(lambda: exported() == (3, 1))
            work()
            cluster.scale_workers(0)
            until(lambda: exported() == (4, 2))
            cluster.scale_workers(1)
            work()
            undeploy(cluster, ["traced"])
            until(lambda: exported() == (5, 3))
            deploy(cluster, "traced", directory=HERE)
            work()
            Caller(port, None, "")("GET", "/health")
        until(lambda: exported() == (6, 4))
        assert len({span.id for span in own.spans}) == 10
        assert [span.name for span in of_variables.spans] == ["GET /health"]


def test_without_tracing_nothing_is_imported():
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        deploy(cluster, "traced", directory=HERE)
        assert client.jobs.enqueue("traced:imports").result(60) == []
        assert client.service("Model").imports().result(60) == []
    check = "import sys, zcluster.gateway.server; sys.exit('opentelemetry' in sys.modules)"
    subprocess.run([sys.executable, "-c", ONE_SPAN + check], check=True)


def test_a_span_takes_no_number_from_random():
    spans = Spans(TracerProvider(shutdown_on_exit=False))
    before = random.getstate()
    spans.step("one", int).end()
    assert random.getstate() == before


@pytest.mark.parametrize(
    ("variables", "warning"),
    [
        ({"OTEL_EXPORTER_OTLP_TIMEOUT": "3600"}, "has not answered"),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "smoke"}, "'smoke' is not supported"),
        ({"OTEL_PROPAGATORS": "smoke"}, "cannot trace"),
        ({"OTEL_SDK_DISABLED": "true"}, ""),
        ({"OTEL_TRACES_EXPORTER": "none"}, ""),
    ],
)
def test_a_silent_collector_or_a_wrong_variable_stops_no_process(variables, warning):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{silent.getsockname()[1]}"}
        environment = os.environ | endpoint | variables
        command = [sys.executable, "-c", ONE_SPAN]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=True)
    assert warning in done.stderr
    assert len(done.stderr.splitlines()) == bool(warning)

"""The traces of a cluster that has only the OTEL_ variables."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

pytest.importorskip("opentelemetry.exporter.otlp.proto.http")

import zcluster
from tests.e2e.gateway.calling import EVERYTHING, free_port, new_caller
from tests.e2e.tracing.collector import collecting
from tests.polling import until
from zcluster.admin.deploying.deploy import deploy

HERE = Path(__file__).parent
PARENT = "00f067aa0ba902b7"


@pytest.fixture(scope="module")
def collector():
    with collecting() as collector:
        yield collector


@pytest.fixture(scope="module")
def cluster(collector):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.url)
        patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "100")
        with zcluster.LocalCluster(nodes=1, workers=1, gateway=free_port()) as cluster:
            deploy(cluster, "traced", directory=HERE)
            yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.connect() as client:
        yield client


@pytest.fixture(scope="module")
def call(cluster, client):
    return new_caller(client, cluster.spec.settings.gateway, write=EVERYTHING)


def conventional_names() -> set[str]:
    modules = [f"attributes.{name}" for name in ("code", "error", "http", "network", "url")]
    modules += ["_incubating.attributes.messaging", "_incubating.attributes.rpc"]
    names = set()
    for module in modules:
        constants = vars(import_module(f"opentelemetry.semconv.{module}_attributes"))
        names.update(value for name, value in constants.items() if name.isupper())
    return names


@pytest.mark.medium(guide="monitoring.md")
def test_one_request_is_one_trace_without_secrets(collector, client, call):
    trace = os.urandom(16).hex()
    request = {"function": "traced:order", "args": ["open sesame"]}
    answer = call("POST", "/jobs", request, traceparent=f"00-{trace}-{PARENT}-01", baggage="large=" + "x" * 2000)
    until(lambda: len(collector.named("process traced:order")) == 2)
    client.jobs.get(answer.json["id"]).send("go", None)
    expected = [
        "POST /v1/jobs [server]",
        "  create traced:order [producer]",
        "    process traced:order [consumer] raised ValueError",
        "      step compute [internal]",
        "        task builtins.abs [consumer]",
        "      step ask [internal] ValueError",
        "        Model/predict [client] ValueError",
        "          Model/predict [server] ValueError",
        "    process traced:order [consumer] suspended",
        "      step ask [internal]",
        "        Model/predict [client]",
        "          Model/predict [server]",
        "      create traced:ship [producer]",
        "        process traced:ship [consumer] returned",
        "          step pack [internal]",
        "    process traced:order [consumer] returned",
    ]
    collector.expect(trace, PARENT, expected)
    spans = [span for span in collector.spans if span.trace == trace]
    assert "in predict" in str(spans)
    assert "sesame" not in str(spans) and call.token not in str(spans)
    names = {name for span in spans for name in span.attributes if not name.startswith("zcluster.")}
    assert names <= conventional_names()


def test_runs_of_an_untraced_job_share_a_trace_and_a_seed_repeats_no_id(collector, client):
    for _ in range(2):
        client.jobs.enqueue("traced:seeded").result(60)
    until(lambda: len(collector.named("process traced:seeded")) == 4)
    expected = [
        "process traced:seeded [consumer] raised ValueError",
        "  step nothing [internal]",
        "  process traced:seeded [consumer] returned",
        "    step draw [internal]",
    ]
    first, second = collector.named("step draw")
    assert first.id != second.id
    collector.expect(first.trace, "", expected)
    collector.expect(second.trace, "", expected)


def test_a_run_that_times_out_has_a_failed_span(collector, client):
    client.jobs.enqueue("traced:stuck")
    until(lambda: collector.named("process traced:stuck"))
    assert collector.named("process traced:stuck")[0].attributes["error.type"] == "stopped"


def test_calls_of_a_batch_are_linked(collector, client):
    futures = [client.service("Model").double(number) for number in (1, 2)]
    assert [future.result(60) for future in futures] == [2, 4]
    until(lambda: len(collector.named("Model/double")) == 2)
    first, second = collector.named("Model/double")
    assert [span.message.links[0].span_id.hex() for span in (first, second)] == [second.id, first.id]


def test_a_generator_has_one_span_to_its_end(collector, client):
    with pytest.raises(KeyError):
        list(client.service("Model").words())
    until(lambda: collector.named("Model/words"))
    assert [span.attributes["error.type"] for span in collector.named("Model/words")] == ["KeyError"]


def test_a_failed_call_through_the_gateway_fails_its_spans(collector, call):
    trace = os.urandom(16).hex()
    call("POST", "/services/Model/predict", {"args": ["x"]}, traceparent=f"00-{trace}-{PARENT}-01")
    expected = [
        "POST /v1/services/{name}/{method} [server]",  # by the conventions, a 4xx is no error of the server
        "  Model/predict [client] ValueError",
        "    Model/predict [server] ValueError",
    ]
    collector.expect(trace, PARENT, expected)


def test_a_refusal_fails_no_span_and_invented_names_name_none(collector, call):
    trace = os.urandom(16).hex()
    parent = f"00-{trace}-{PARENT}-01"
    call("POST", "/services/Model/refuse", traceparent=parent)
    call("POST", "/services/Model/invented", traceparent=parent)
    job = call("POST", "/jobs", {"function": "invented:job"}, traceparent=parent)
    call("DELETE", f"/jobs/{job.json['id']}")
    expected = [
        "POST /v1/services/{name}/{method} [server]",
        "  Model/refuse [client]",
        "    Model/refuse [server]",
        "POST /v1/services/{name}/{method} [server]",
        "  zcluster [client] AttributeError",
        "POST /v1/jobs [server]",
        "  create [producer]",
    ]
    collector.expect(trace, PARENT, expected)
    (unknown,) = collector.named("zcluster")
    assert (unknown.attributes["rpc.method"], unknown.attributes["rpc.method_original"]) == ("_OTHER", "Model/invented")
    assert [span.attributes["rpc.status_code"] for span in collector.named("Model/refuse")] == ["403", "403"]


def test_events_that_end_in_a_failure_fail_the_requests_span(collector, call):
    trace = os.urandom(16).hex()
    assert call("POST", "/services/Model/broken", traceparent=f"00-{trace}-{PARENT}-01").status == 200
    expected = [
        "POST /v1/services/{name}/{method} [server] 502",
        "  Model/broken [client]",
        "    Model/broken [server] zcluster.services.results.NoJsonForm",
    ]
    collector.expect(trace, PARENT, expected)


def test_an_unsampled_request_has_no_span_and_a_malformed_parent_is_ignored(collector, call):
    call("PUT", "/kv/unsampled", b"1", traceparent=f"00-{'a' * 32}-{PARENT}-00")
    call("PUT", "/kv/malformed", b"1", traceparent="\xff", baggage="\xff=%ff;;")
    until(lambda: collector.named("PUT /v1/kv/{key}"))
    (span,) = collector.named("PUT /v1/kv/{key}")
    assert (span.attributes["url.path"], span.parent) == ("/v1/kv/malformed", "")


def test_tasks_and_a_mounted_gateway_join_their_programs_trace(collector, cluster):
    only_at_the_end = os.environ | {"OTEL_BSP_SCHEDULE_DELAY": "3600000"}
    command = [sys.executable, HERE / "program.py", cluster.directory]
    done = subprocess.run(command, env=only_at_the_end, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    (root,) = collector.named("program")
    assert collector.tree(root.trace, root.id) == [
        "task builtins.bytes [consumer]",
        "task builtins.len [consumer]",
        "task __main__.outer [consumer]",
        "  task builtins.len [consumer]",
        "task builtins.abs [consumer]",
        "task builtins.int [consumer] ValueError",
        "task builtins.round [consumer]",
        "GET /api/v1/kv/a [internal]",
        "  GET /api/v1/kv/{key} [internal]",
    ]
    assert not collector.named("task builtins.hex")

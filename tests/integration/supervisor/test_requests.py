"""Requests on the control socket: their effects on the processes, and their replies."""

from __future__ import annotations

import errno
import os
import signal

import pytest

from tests.polling import until
from zcluster.base import wire
from zcluster.config import DueRestart, load_spec
from zcluster.supervisor.children import GONE
from zcluster.supervisor.requests import BATCH
from zcluster.system import deployments
from zcluster.system.deployments import Deployment

pytestmark = pytest.mark.medium

STUBBORN = ("-Sc", "import os, signal, time; signal.signal(15, signal.SIG_IGN); os.write(1, b'ready'); time.sleep(600)")


@pytest.fixture
def stepped(supervise):
    return supervise().begin()


def test_a_malformed_message_is_dropped_and_the_next_request_is_served(stepped):
    for body in (b"\xc1", wire.encode(7), wire.encode(["down"]), wire.encode(["down", []])):
        stepped.client.send(body)
    stepped.client.send_multipart([wire.encode(["down", {}]), b"another frame"])
    assert stepped.ask("ping")["pid"] == os.getpid()
    assert not stepped.fleet.closing


def test_a_flood_of_requests_is_taken_in_batches(stepped, monkeypatch):
    requests = stepped.supervisor.handlers.requests
    flood = [[b"client", wire.encode(["ping", {}])]] * (BATCH + 1)
    monkeypatch.setattr(requests.socket, "recv_multipart", lambda flags: flood.pop(), raising=False)
    assert len(list(requests.take())) == BATCH
    assert len(flood) == 1


def test_a_cluster_that_shuts_down_tells_its_status_but_starts_nothing(supervise):
    stepped = supervise(replica=STUBBORN).begin()
    until((stepped.path / "logs" / "n1.log").read_text)
    stepped.send("down", timeout_s=600)
    assert stepped.ask("start", targets=["router"]).startswith("Conflict: cluster 'c' is shutting down")
    assert stepped.states()["n1"] == "up"


def test_a_signal_that_is_not_deadly_is_delivered_and_keeps_no_node_down(stepped):
    node = stepped.fleet.children["n1"]
    first = node.process
    assert stepped.ask("kill", targets=["n1"], signal_name="SIGUSR1") == {}
    stepped.run(lambda: node.process not in (None, first))
    assert node.exit_code == -signal.SIGUSR1
    assert [len(stepped.events(kind)) for kind in ("signalled", "killed")] == [1, 0]


def test_a_kill_that_takes_too_long_is_answered_with_a_timeout(supervise):
    stepped = supervise(replica=STUBBORN).begin()
    until((stepped.path / "logs" / "n1.log").read_text)
    refusal = stepped.ask("kill", targets=["n1"], signal_name="SIGTERM", timeout_s=0)
    assert refusal == "Timeout: SIGTERM to n1 took too long; it is still in progress"
    assert stepped.supervisor.handlers.requests.deadlines() == []


def test_a_start_that_takes_too_long_says_why(stepped):
    stepped.ask("stop", targets=["n1"])
    (stepped.path / "logs" / "n1.log").unlink()
    (stepped.path / "logs" / "n1.log").mkdir()
    refusal = stepped.ask("start", targets=["n1"], timeout_s=0)
    assert refusal.startswith("Timeout: start took too long (cannot be started: ")
    assert os.strerror(errno.EISDIR) in refusal


def test_stopping_a_killed_node_keeps_the_reason_why_it_is_down(stepped):
    stepped.ask("kill", targets=["n1"])
    assert stepped.ask("stop", targets=["n1"]) == {}
    assert stepped.fleet.desired.down["n1"].reason == "SIGKILL"
    assert stepped.events("stop_asked") == []


def test_a_start_unless_down_leaves_a_stopped_node_down(stepped):
    stepped.ask("stop", targets=["n1"])
    assert stepped.ask("start", targets=["n1"], unless_down=True) == {}
    assert stepped.states()["n1"] == "down"
    stepped.ask("start", targets=["n1"])
    assert stepped.states()["n1"] == "up"


def test_a_node_that_died_while_paused_runs_again_after_a_start(stepped):
    node = stepped.fleet.children["n1"]
    stepped.ask("pause", targets=["n1"])
    node.process.signal(signal.SIGKILL)
    stepped.run(lambda: node.exit_code is not None)
    assert node.process is None
    assert stepped.ask("start", targets=["n1"]) == {}
    assert (stepped.states()["n1"], stepped.fleet.desired.paused) == ("up", set())


@pytest.mark.parametrize("verb", ["start", "restart"])
def test_a_node_that_is_being_dropped_cannot_be_started(stepped, verb):
    stepped.fleet.want_down(["n1"], GONE)
    assert stepped.ask(verb, targets=["n1"]).startswith("Conflict: n1: removed from the cluster")
    assert stepped.fleet.desired.down["n1"].reason == GONE


def test_new_variables_of_s3_are_kept_and_reported_as_changed_once(stepped):
    variables = {"AWS_REGION": "made-up"}
    assert [stepped.ask("archive_variables", variables=variables)["changed"] for _ in range(2)] == [True, False]
    assert stepped.ask("archive_variables", variables={"AWS_REGION": 5}).startswith("ValidationError")
    assert stepped.fleet.archive_variables == variables


def test_undeploy_retires_only_the_named_module(describe, supervise):
    spec = describe()
    shop, blog = Deployment(module="shop", directory="/", number=1), Deployment(module="blog", directory="/", number=2)
    deployments.save(spec.path, [shop, blog])
    stepped = supervise(spec).begin()
    runner = stepped.fleet.children[shop.name]
    pid = runner.process.pid

    assert stepped.ask("undeploy", modules=["shop"]) == {"modules": ["shop"], "retiring": [pid]}

    stepped.run(lambda: runner.process is None)
    assert deployments.read(spec.path) == (blog,)
    assert [child.name for child in stepped.fleet.job_runners()] == [blog.name]
    assert [event["module"] for event in stepped.events("undeployed")] == ["shop"]


def test_an_undeploy_that_cannot_be_saved_is_a_storage_error_and_changes_nothing(describe, supervise):
    spec = describe()
    shop = Deployment(module="shop", directory="/", number=1)
    deployments.save(spec.path, [shop])
    stepped = supervise(spec).begin()
    (spec.path / "deployments.tmp").mkdir()
    assert stepped.ask("undeploy", modules=["shop"]).startswith("StorageError: undeploy: ")
    assert stepped.fleet.deployments == deployments.read(spec.path) == (shop,)


def test_a_damaged_file_of_deployments_is_reported_and_the_nodes_run(describe, supervise):
    spec = describe()
    (spec.path / deployments.FILE).write_text("garbage")
    stepped = supervise(spec).begin()
    assert "deployments.json cannot be read" in stepped.ask("status")["deployments_ignored"]
    assert stepped.states() == {"n1": "up", "router": "up"}


def test_a_setting_that_is_given_again_keeps_its_due_restarts_and_is_one_event(stepped):
    for _ in range(2):
        assert stepped.ask("configure", setting="heartbeat_ms", value=37) == {}
        assert load_spec(stepped.path).due_restarts == (
            DueRestart("n1", stepped.fleet.children["n1"].process.pid, "heartbeat_ms"),
        )
    assert len(stepped.events("setting_changed")) == 1


@pytest.mark.parametrize(("setting", "value"), [("nodes", 3), ("transport", "tcp"), ("unheard_of", 1)])
def test_a_setting_that_a_running_cluster_cannot_follow_is_refused(stepped, setting, value):
    before = load_spec(stepped.path)
    assert stepped.ask("configure", setting=setting, value=value).startswith("Conflict: the supervisor cannot change")
    assert load_spec(stepped.path) == before


def test_a_setting_that_cannot_be_saved_does_not_take_effect(stepped):
    before = stepped.fleet.spec
    (stepped.path / "cluster.tmp").mkdir()
    assert stepped.ask("configure", setting="heartbeat_ms", value=37).startswith("StorageError: cannot write")
    assert stepped.fleet.spec == before

"""The dashboard's server checks access, serves the page's data and performs its actions. The cluster is a fake."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from tests.unit.cli.dashboard.serving import FakeCluster, ask
from zcluster import events
from zcluster.base.problems import FIRST, Fix
from zcluster.cli.dashboard.records import JOB_ACTIONS, QUEUE_ACTIONS
from zcluster.cli.dashboard.server import WORK, WRITE, Dashboard
from zcluster.cli.dashboard.view import ACTIONS, Language
from zcluster.errors import InvalidInput, NotRunning

pytestmark = pytest.mark.medium

Map = dict[str, Any]


@pytest.fixture
def cluster(tmp_path: Path) -> FakeCluster:
    (tmp_path / "logs").mkdir()
    return FakeCluster(tmp_path)


@pytest.fixture
def server(cluster: FakeCluster) -> Iterator[Dashboard]:
    language = Language("zcluster -c mine", lambda event, engine: f"{event['event']} ({engine})")
    with Dashboard(cluster, language) as made:
        thread = threading.Thread(target=made.serve_forever, args=(0.005,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


def test_page_needs_the_whole_address(server: Dashboard) -> None:
    path = server.url.removeprefix(f"http://127.0.0.1:{server.server_port}")
    status, page = ask(server, path, token="")
    assert status == 200 and b"<svg" in page
    assert b"http:" not in page.replace(b"http://www.w3.org/", b"") and b"https:" not in page  # nothing from outside
    assert ask(server, "/", token="")[0] == 403
    assert ask(server, "/?token=wrong", token="")[0] == 403
    assert ask(server, "/elsewhere")[0] == 404


def test_read_only_server_refuses_every_action(server: Dashboard, cluster: FakeCluster) -> None:
    server.read_only = True
    for verb in (*ACTIONS, *JOB_ACTIONS, *QUEUE_ACTIONS, WRITE, WORK):
        status, answer = ask(server, "/act", {"verb": verb, "selector": "n1"})
        assert status == 403 and "--read-only" in json.loads(answer)["error"]
    state = json.loads(ask(server, "/state")[1])
    assert (cluster.calls, state["read_only"], state["writing"], state["working"]) == ([], True, False, False)


def test_server_without_faults_allows_only_job_controls(server: Dashboard, cluster: FakeCluster) -> None:
    server.faults = False
    for verb in (*ACTIONS, WRITE, WORK):
        status, answer = ask(server, "/act", {"verb": verb, "selector": "n1"})
        assert status == 403 and "--no-faults" in json.loads(answer)["error"]
    assert cluster.calls == [] and not json.loads(ask(server, "/state")[1])["faults"]
    status, answer = ask(server, "/act", {"verb": "retry_all", "selector": "state=failed&eror=misspelled"})
    assert status == 409 and "select the jobs" in json.loads(answer)["error"]


def test_state_and_actions_need_token_header(server: Dashboard, cluster: FakeCluster) -> None:
    kill = {"verb": "kill", "selector": "n1"}
    for token in ("", "wrong", "\xe9"):
        for path in ("state", "tasks", "log", "replay"):
            assert ask(server, f"/{path}?token={server.token}", token=token)[0] == 403
        assert ask(server, f"/act?token={server.token}", kill, token=token)[0] == 403
    assert cluster.calls == []


@pytest.mark.parametrize("host", ["evil.example:80", "127.0.0.1.evil.example:80", ""])
def test_foreign_host_is_refused(server: Dashboard, host: str) -> None:
    assert ask(server, "/state", Host=host)[0] == 403


def test_another_page_is_refused(server: Dashboard, cluster: FakeCluster) -> None:
    own = f"http://127.0.0.1:{server.server_port}"
    heal = {"verb": "heal"}
    for origin in ("https://evil.example", "null", "http://127.0.0.1:1"):
        assert ask(server, "/act", heal, Origin=origin)[0] == 403
    assert cluster.calls == []
    assert ask(server, "/act", heal, Origin=own)[0] == 200
    assert ask(server, "/state", Host="localhost:8000", Origin="http://localhost:8000")[0] == 200  # through a tunnel


def test_the_page_gets_what_it_draws(server: Dashboard, cluster: FakeCluster) -> None:
    events.record(cluster.directory, "leader", "n1", term=3)
    state = json.loads(ask(server, "/state")[1])
    assert [(n["name"], n["condition"], n["role"], n["lag"]) for n in state["nodes"]] == [
        ("n1", "leader", "leader", 0),
        ("n2", "down", "killed", 7),
    ]
    assert (state["state"], state["term"], state["network"]["cuts"]) == ("degraded", "term 3", [["n1", "n2"]])
    assert state["workers"][0]["running"] == 1
    assert [(event["who"], event["text"]) for event in state["events"]] == [("n1", "leader (raft)")]
    assert state["commands"]["isolate"] == "zcluster -c mine partition --isolate {}"
    assert state["problems"] == ["n2 is down"]
    assert state["fix"] == [{"parts": ["", "zcluster -c mine start n2"], "verb": "start", "selector": "n2"}]


def test_events_are_in_the_order_of_their_times(server: Dashboard, cluster: FakeCluster) -> None:
    for kind in ("killed", "died"):
        events.record(cluster.directory, kind, "n1")
    file = cluster.directory / "logs" / "events.jsonl"
    file.write_text("".join(reversed(file.read_text().splitlines(keepends=True))))
    for path, field in (("/state", "events"), ("/replay", "steps")):
        assert [event["event"] for event in json.loads(ask(server, path)[1])[field]] == ["killed", "died"]


def test_advice_that_needs_thought_has_no_button(server: Dashboard, cluster: FakeCluster) -> None:
    cluster.found.open_fix_details = [
        Fix("start", ("n2", "--wipe")),
        Fix("start", ("n2",), "see_log", {"directory": "/c", "nodes": ["n2"]}),
        Fix("recover", ("--force-new", "n1")),
        Fix("heal"),
    ]
    assert [fix["verb"] for fix in json.loads(ask(server, "/state")[1])["fix"]] == [None, None, None, "heal"]


def test_each_command_of_a_fix_stands_apart_from_its_prose(server: Dashboard, cluster: FakeCluster) -> None:
    facts = {"directory": "/c", "nodes": ["n2", "n3"]}
    cluster.found.open_fix_details = [Fix("start", ("a b",), first, facts) for first in FIRST]
    fixes = [fix["parts"] for fix in json.loads(ask(server, "/state")[1])["fix"]]
    assert [prose for parts in fixes for prose in parts[::2] if " zcluster -c mine" in prose] == []
    commands = {command.removeprefix("zcluster -c mine ") for parts in fixes for command in parts[1::2]}
    assert commands == {"start 'a b'", "down", "logs router", "logs n2 n3"}


def test_scripts_run_only_if_they_came_with_the_page(server: Dashboard) -> None:
    nonces = set()
    for _ in range(2):
        connection = HTTPConnection("127.0.0.1", server.server_port, timeout=10)
        connection.request("GET", f"/?token={server.token}")
        answer = connection.getresponse()
        policy = answer.headers["Content-Security-Policy"]
        page = answer.read().decode()
        connection.close()
        nonce = policy.partition("script-src 'nonce-")[2].partition("'")[0]
        assert page.count(f'nonce="{nonce}"') == 2 and "unsafe" not in policy and "{" not in policy
        nonces.add(nonce)
    assert len(nonces) == 2


def test_questions_without_a_cluster_say_why(server: Dashboard) -> None:
    for path in ("/tasks?after=3", "/log"):
        assert "problem" in json.loads(ask(server, path)[1])
    for after in ("x", "-1", "9" * 30):
        assert ask(server, f"/tasks?after={after}")[0] == 400


def test_replay_has_a_step_for_each_event(server: Dashboard, cluster: FakeCluster) -> None:
    events.record(cluster.directory, "leader", "n1", term=3)
    events.record(cluster.directory, "paused", "n1")
    steps = json.loads(ask(server, "/replay")[1])["steps"]
    assert [step["then"]["nodes"][0]["condition"] for step in steps] == ["leader", "paused"]


def test_a_cluster_that_is_gone_is_shown_as_gone(server: Dashboard, cluster: FakeCluster) -> None:
    cluster.raises = NotRunning("there is none")
    status, body = ask(server, "/state")
    assert status == 200
    assert (json.loads(body)["cluster"], json.loads(body)["problems"]) == (None, ["there is none"])


def test_buttons_refresh_the_state(server: Dashboard, cluster: FakeCluster) -> None:
    assert json.loads(ask(server, "/state")[1])["state"] == "degraded"
    cluster.found.state = "no_quorum"
    assert ask(server, "/act", {"verb": "kill", "selector": "leader"}) == (200, b"{}")
    assert cluster.calls == [("kill", "leader")]
    assert json.loads(ask(server, "/state")[1])["state"] == "no_quorum"
    assert ask(server, "/act", {"verb": "write"})[0] == 200
    assert json.loads(ask(server, "/state")[1])["writing"] is True


def test_writes_stop_when_the_page_is_closed(server: Dashboard, monkeypatch: pytest.MonkeyPatch) -> None:
    ask(server, "/act", {"verb": "write"})
    server.service_actions()
    assert server.pulse.writing
    monkeypatch.setattr("zcluster.cli.dashboard.server.LEFT_S", -1.0)
    server.service_actions()
    assert not server.pulse.writing


def test_what_cannot_be_done_says_why(server: Dashboard, cluster: FakeCluster) -> None:
    assert b"no action 'erase'" in ask(server, "/act", {"verb": "erase"})[1]
    for body in (b"{", b"[]", {"verb": 5}, {"verb": "kill", "selector": None}, b"[" * 4000, b" " * 5000):
        assert ask(server, "/act", body)[0] == 400
    assert ask(server, "/elsewhere", {"verb": "heal"})[0] == 404
    cluster.raises = InvalidInput("no such node")
    assert ask(server, "/act", {"verb": "kill", "selector": "n9"}) == (409, b'{"error": "no such node"}')
    assert cluster.calls == []


def test_a_port_that_is_taken_is_named(server: Dashboard, cluster: FakeCluster) -> None:
    with pytest.raises(InvalidInput, match=str(server.server_port)):
        Dashboard(cluster, server.language, server.server_port)

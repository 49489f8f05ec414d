"""Users' text reaches no table, message, log line or JSON document with its control characters."""

from __future__ import annotations

import json

import pytest

from tests.unit.cli.conftest import FakeCluster, Run, a_node, a_status
from zcluster import events
from zcluster.admin.status.replies import RouterReply
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import plain_table
from zcluster.base.text.notebook import future_form

CONTROLS = "\x1b\x07\x08\x7f\x85\x9b\u061c\u200f\u2028\u202e\u2066"
TEXT = f"a\x1b[31m{CONTROLS}\nforged"


def assert_escaped(output: str) -> None:
    assert "forged" in output
    assert not set(output) & set(CONTROLS)
    assert "\nforged" not in output


@pytest.mark.parametrize("text", ["naïve 日本語 שלום", "می\u200cخواهم", "👩\u200d🔬", "back\\slash", "end\uffff"])
def test_ordinary_text_is_unchanged(text: str) -> None:
    assert escape(text) == text


def test_a_cell_keeps_to_its_row_and_column() -> None:
    assert plain_table(["A", "B"], [["x\ny", "1"], ["e\u0301", "2"]]) == ["A     B", "x\\ny  1", "e\u0301     2"]


@pytest.mark.parametrize("line", ["keys --values", "keys --values --json", "events", "events --json", "status"])
def test_output_is_escaped(run: Run, cluster: FakeCluster, line: str) -> None:
    cluster.client.kv.data[TEXT] = TEXT.encode()
    cluster.directory.mkdir(parents=True)
    events.record_first(cluster.directory, "died", TEXT, reason=TEXT)
    cluster.found = a_status(nodes=[a_node("n1", failure=TEXT)])
    assert_escaped(run(*line.split(), color=True).stdout)


def test_json_decodes_to_the_exact_text(run: Run, cluster: FakeCluster) -> None:
    cluster.client.kv.data[TEXT] = b""
    assert json.loads(run("keys", "--json").stdout)["keys"] == [{"key": TEXT}]
    assert json.loads(run("keys").stdout) == TEXT


def test_logs_have_only_our_own_colours(run: Run, cluster: FakeCluster) -> None:
    (cluster.directory / "logs").mkdir(parents=True)
    (cluster.directory / "logs" / "n1.w1.log").write_text(TEXT + "\n")
    first, second = run("logs", color=True).stdout.split("\n")[:2]
    assert first.startswith("\x1b[")
    assert_escaped(first.partition("|")[2] + second.partition("|")[2])


def test_error_messages_are_escaped(run: Run, cluster: FakeCluster) -> None:
    done = run("submit", "sys:exit", CONTROLS + "forged", "-v")
    assert done.exit_code == 10
    assert_escaped(done.stderr)


def test_values_are_exact_in_a_pipe_and_escaped_on_a_terminal(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.client.kv.data["k"] = b"\x1b[2J\xff\n"
    assert run("get", "k").stdout_bytes == b"\x1b[2J\xff\n"
    assert run("submit", "builtins:str", "\x1b[1m").stdout_bytes == b"\x1b[1m\n"
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda self: True)
    assert run("get", "k").stdout_bytes == b"\\x1b[2J\\xff\n"


def test_the_events_file_is_escaped_and_takes_any_path() -> None:
    line = events.encode(events.new_event("backup", None, {"file": TEXT, "other": "\udcff"}))
    assert_escaped(line.decode())
    assert (events.parse(line) or {})["file"] == TEXT


def test_metric_labels_are_escaped_and_stay_distinct() -> None:
    from zcluster.metrics.collect import _of_tasks  # the other tests run on the core alone

    functions = [{"function": name, "runs": 1, "seconds": 1.0} for name in (TEXT, escape(TEXT))]
    metrics = {"returned": 0, "failed": 0, "runs": {"bounds_ms": [], "counts": [0], "sum_ns": 0}}
    answer = {"queued": 0, "running": 0, "clients": 0, "metrics": metrics, "functions": functions}
    (runs,) = [sample for sample in _of_tasks(RouterReply.read(answer)) if sample.metric == "zcluster_function_runs"]
    assert_escaped(runs.labels[0])
    assert runs.value == 2


def test_notebook_forms_are_escaped() -> None:
    assert_escaped(future_form("raised", CONTROLS + "forged", "", ValueError(CONTROLS)))

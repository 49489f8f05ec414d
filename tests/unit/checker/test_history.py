"""A history reads back as it was written, and an invalid one is refused with its line and field."""

from __future__ import annotations

import io
import json
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.unit.checker.histories import run_clients
from tests.unit.cli.conftest import FakeKV
from zcluster.checker.history import (
    BadHistory,
    Kind,
    Operation,
    RecordedStore,
    Recorder,
    encode_operation,
    parse_history,
    write_history,
)
from zcluster.errors import NoQuorum, Timeout, Unknown

LINE: dict[str, Any] = {
    "client": 0,
    "op": "cas",
    "key": "x",
    "expect": "1",
    "value": "2",
    "output": True,
    "call": 31,
    "return": 40,
    "status": "ok",
}


def line(**changes: Any) -> str:
    fields = {name: value for name, value in (LINE | changes).items() if value is not ...}
    return json.dumps(fields)


def test_the_documented_line_is_read() -> None:
    assert parse_history([line()]) == [Operation(0, "cas", "x", 31, 40, "ok", "2", "1", True, 1)]


@pytest.mark.medium
def test_what_is_written_is_read_back(tmp_path: Path) -> None:
    history = run_clients(3, operations=300, keys=3, unknown=0.1, silent=0.5)
    history += run_clients(4, operations=100, kinds=("get", "increment"), unknown=0.1)
    history = [replace(operation, line=number) for number, operation in enumerate(history, 1)]
    path = tmp_path / "history.jsonl"
    with open(path, "w") as file:
        write_history(file, history)
    with open(path) as file:
        assert parse_history(file) == history


def test_transactions_are_written_as_they_are_read() -> None:
    kinds: tuple[Kind, ...] = ("put", "transact")
    lines = [encode_operation(o) for o in run_clients(5, operations=100, keys=3, kinds=kinds, unknown=0.1)]
    assert [encode_operation(o) for o in parse_history(lines)] == lines


TRANSACTION: dict[str, Any] = {
    "client": 1,
    "op": "transact",
    "compare": [["stock", "5"], ["lock", None], ["price", 17]],
    "then": [{"op": "put", "key": "stock", "value": "4"}, {"op": "get", "key": "price", "output": "8"}],
    "else": [{"op": "get", "key": "stock"}],
    "output": True,
    "call": 50,
    "return": 60,
    "status": "ok",
}


def test_documented_transaction_is_read() -> None:
    (found,) = parse_history([json.dumps(TRANSACTION)])
    assert found.keys == ("stock", "lock", "price")
    assert [(part.kind, part.output) for part in found.applied] == [("put", None), ("get", "8")]


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ({"compare": [["a"]]}, '"compare" has pairs of a key and a string, null or revision, not ["a"]'),
        ({"then": ["put"]}, '"then" has operations, not "put"'),
        ({"then": [{"op": "cas"}]}, '"op" is one of put, get, delete, append, increment, not "cas"'),
        ({"output": False}, '"output" is missing; it is a string or null'),
        ({"else": None}, '"else" is a list, not null'),
    ],
)
def test_bad_transaction_is_named_with_its_field(change: dict[str, Any], complaint: str) -> None:
    with pytest.raises(BadHistory) as caught:
        parse_history([json.dumps(TRANSACTION | change)])
    assert str(caught.value) == f"line 1: {complaint}"


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("{", "no JSON"),
        ("[" * 100_000, "no JSON"),
        ("[1]", "an operation is an object, not [1]"),
        (line(client="a"), '"client" is a whole number, not "a"'),
        (line(client=True), '"client" is a whole number, not true'),
        (
            line(op="swap"),
            '"op" is one of put, get, delete, cas, append, increment, transact, list, count, delete_prefix, not "swap"',
        ),
        (line(key=1), '"key" is a string, not 1'),
        (line(call=1.5), '"call" is a whole number of ns, not 1.5'),
        (line(**{"return": 30}), '"return" is 30, before call, 31'),
        (line(**{"return": ...}), '"return" is missing; it is a whole number of ns'),
        (line(**{"return": None}), '"return" is a whole number of ns, not null'),
        (line(status="maybe"), '"status" is one of ok, fail, unknown, not "maybe"'),
        (line(status=...), '"status" is missing'),
        (line(expect=...), '"expect" is missing; it is a string or null'),
        (line(output=None), '"output" is true or false, not null'),
        (line(output=...), '"output" is missing; it is true or false'),
        (line(op="put", value=None), '"value" is a string, not null'),
        (line(op="append", output=3), '"output" is a string, not 3'),
        (line(op="get", output=...), '"output" is missing; it is a string or null'),
        (line(op="increment", value="1"), '"value" is a whole number, not "1"'),
        (line(op="increment", value=1, output=None), '"output" is a whole number, not null'),
        (line(op="delete", output="yes"), '"output" is true or false, not "yes"'),
    ],
)
def test_a_bad_line_is_named_with_its_field(text: str, complaint: str) -> None:
    with pytest.raises(BadHistory) as caught:
        parse_history([line(), "\n", text])
    assert str(caught.value).startswith(f"line 3: {complaint}")
    assert caught.value.exit_code == 2


def test_optional_fields_may_be_left_out() -> None:
    texts = [
        line(op="put", output=..., expect=...),
        line(op="append", output=...),
        line(op="delete", output=None, value=...),
        line(status="unknown", output=..., **{"return": ...}),
        line(status="fail", output=..., more="ignored"),
    ]
    assert [o.status for o in parse_history(texts)] == ["ok", "ok", "ok", "unknown", "fail"]
    assert [o.output for o in parse_history(texts)] == [None] * 5


def test_times_increase_on_a_stopped_clock() -> None:
    recorder = Recorder(clock=lambda: 7)
    first = recorder.call(0, "put", "k", value="1")
    first.ok()
    second = recorder.call(0, "get", "k")
    second.ok("1")
    times = [(o.call, o.returned) for o in recorder.operations()]
    assert times == [(7, 8), (9, 10)]


@pytest.mark.shows(mistake="a time-out is reported as a failure")
def test_unfinished_call_is_recorded_unknown() -> None:
    stream = io.StringIO()
    with Recorder(stream) as recorder:
        call = recorder.call(0, "put", "k", value="1")
    call.ok()
    found = parse_history(stream.getvalue().splitlines())
    assert [(o.status, o.returned) for o in found] == [("unknown", None)]
    assert found == [Operation(0, "put", "k", found[0].call, None, "unknown", "1", line=1)]


class FailingKV(FakeKV):
    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error

    def put(self, key: str, value: bytes, timeout: float = 10) -> int:
        raise self.error

    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        raise self.error


class AppendingKV(FakeKV):
    def append(self, key: str, data: bytes, *, timeout: float = 10) -> bytes:
        self.data[key] = self.data.get(key, b"") + data
        return self.data[key]


@pytest.mark.parametrize(
    ("error", "status"), [(Unknown("?"), "unknown"), (NoQuorum("no"), "fail"), (Timeout("late"), "unknown")]
)
def test_client_errors_are_recorded_and_raised(error: Exception, status: str) -> None:
    recorder = Recorder()
    with pytest.raises(type(error)):
        RecordedStore(FailingKV(error), recorder, client=1).put("k", b"1")
    assert [o.status for o in recorder.operations()] == [status]


@pytest.mark.medium
def test_threads_record_a_readable_history() -> None:
    stream = io.StringIO()
    with Recorder(stream) as recorder:

        def work(client: int) -> None:
            store = RecordedStore(AppendingKV(), recorder, client)
            for number in range(50):
                store.put("k", b"\xff%d" % number)
                store.cas("k", b"\xff%d" % number, None)
                store.append("k", b"x")
                assert store.get("k") == b"x"
                assert store.delete("k")

        threads = [threading.Thread(target=work, args=(client,)) for client in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    found = parse_history(stream.getvalue().splitlines())
    assert len(found) == 4 * 50 * 5
    assert all(o.status == "ok" for o in found)
    moments = [moment for o in found for moment in (o.call, o.returned)]
    assert len(set(moments)) == len(moments)
    assert {o.value for o in found if o.kind == "put"} == {f"\udcff{number}" for number in range(50)}

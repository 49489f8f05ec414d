"""The plugin records clients' requests and replies as a history that can be checked for linearizability."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from zcluster.base import wire
from zcluster.checker.history import Operation
from zcluster.checker.verdict import check_record
from zcluster.errors import NoQuorum, Timeout, Unknown
from zcluster.testing.recording import EVER, WATCHED, Entry, Recording, history


def entry(
    op: Any, answer: Any, called: int, returned: int | None = None, *, client: int = 1, stale_ms: int = 0
) -> Entry:
    """`returned` None: it has not ended."""
    made = Entry(client, op, stale_ms, called, None)
    if returned is not None:
        made.end(answer)
        made.returned_ns = returned
    return made


def put(value: bytes, called: int, returned: int | None = None, key: str = "k") -> Entry:
    return entry((wire.OP_PUT, key, value), None, called, returned)


def get(value: bytes | None, called: int, returned: int, stale_ms: int = 0) -> Entry:
    return entry((wire.OP_GET, "k"), value, called, returned, client=2, stale_ms=stale_ms)


def told(operation: Operation) -> tuple[Any, ...]:
    return operation.kind, operation.key, operation.expect, operation.value, operation.output, operation.revision


@pytest.mark.parametrize(
    ("op", "answer", "expected"),
    [
        ((wire.OP_PUT, "k", b"v"), 7, ("put", "k", None, "v", None, 7)),
        ((wire.OP_GET, "k"), b"v", ("get", "k", None, None, "v", None)),
        ((wire.OP_GET, "k"), None, ("get", "k", None, None, None, None)),
        ((wire.OP_GET_META, "k"), [7, b"v"], ("get", "k", None, None, "v", 7)),
        ((wire.OP_DELETE, "k"), True, ("delete", "k", None, None, True, None)),
        ((wire.OP_CAS, "k", b"old", b"new"), False, ("cas", "k", "old", "new", False, None)),
        ((wire.OP_CAS, "k", None, b"new"), True, ("cas", "k", None, "new", True, None)),
        ((wire.OP_APPEND, "k", b"c"), b"abc", ("append", "k", None, "c", "abc", None)),
        ((wire.OP_INCREMENT, "k", -2), 40, ("increment", "k", None, "-2", "40", None)),
        ((WATCHED, "k"), [7, b"v"], ("get", "k", None, None, "v", 7)),
    ],
    ids=lambda value: str(value[0]) if isinstance(value, tuple) else "",
)
def test_operation_of_the_wire_is_told_as_one_of_a_history(op: Any, answer: Any, expected: tuple[Any, ...]) -> None:
    (operation,) = history([entry(op, answer, 10, 20)])
    assert told(operation) == expected
    assert (operation.client, operation.call, operation.returned, operation.status) == (1, 10, 20, "ok")


def test_transaction_has_the_answers_of_the_branch_that_was_applied() -> None:
    blob = wire.encode([[["a", b"1"], ["b", None], ["c", 5]], [[wire.OP_PUT, "a", b"2"], [wire.OP_GET_META, "b"]], []])
    (operation,) = history([entry((wire.OP_TRANSACT, blob), [True, [9, [4, b"x"]]], 10, 20)])
    assert operation.compare == (("a", "1"), ("b", None), ("c", 5))
    assert list(map(told, operation.then)) == [("put", "a", None, "2", None, 9), ("get", "b", None, None, "x", 4)]
    assert operation.output is True


def test_outcome_is_unknown_unless_the_error_rules_an_effect_out() -> None:
    entries = [
        entry((wire.OP_PUT, "k", b"v"), error, 10, 20) for error in (NoQuorum(""), Unknown(""), KeyboardInterrupt())
    ]
    assert [o.status for o in history([*entries, put(b"v", 10)])] == ["fail", "unknown", "unknown", "unknown"]
    assert history([entry((wire.OP_GET, "k"), Timeout(""), 10, 20)]) == []


def test_list_is_a_read_of_all_keys_that_it_covers() -> None:
    known = [put(b"1", 1, 2, key=key) for key in ("a/1", "a/2", "a/3", "b")]

    def reads(after: str | None, pairs: list[Any], more: bool) -> dict[str, Any]:
        found = history([*known, entry((wire.OP_LIST, "a/", after, 100), [pairs, more], 10, 20)])
        return {o.key: o.output for o in found if o.kind == "get"}

    assert reads(None, ["a/2", b"1"], False) == {"a/1": None, "a/2": "1", "a/3": None}
    assert reads(None, ["a/2", b"1"], True) == {"a/1": None, "a/2": "1"}
    assert reads("a/2", [], False) == {"a/3": None}
    assert reads(None, ["a/9", b"9"], False) == {"a/1": None, "a/2": None, "a/3": None, "a/9": "9"}


@pytest.mark.parametrize("op", [(wire.OP_PUT_TTL, "k", b"v", 100), (wire.OP_PUT_LEASE, "k", b"v", 1)])
def test_key_that_expires_may_be_gone_at_any_time(op: Any) -> None:
    expiring = entry(op, 1, 1, 2)
    assert check_record(history([expiring, get(b"v", 3, 4), get(None, 5, 6)])).result == "linearizable"
    assert check_record(history([expiring, get(None, 3, 4), get(b"v", 5, 6)])).result == "not_linearizable"
    assert check_record(history([put(b"v", 1, 2), get(None, 5, 6)])).result == "not_linearizable"


def test_stale_read_counts_as_old_only_where_that_is_allowed() -> None:
    writes = [put(b"1", 1, 2), put(b"2", 3_000_000, 3_000_001)]
    later = 10_000_000
    for stale_ms, allowed in ((EVER, True), (8, True), (5, False), (0, False)):
        entries = [*writes, get(b"1", later, later + 1, stale_ms)]
        assert check_record(history(entries)).result == "not_linearizable"
        assert (check_record(history(entries, stale_reads=True)).result == "linearizable") == allowed
    never_written = [*writes, get(b"3", later, later + 1, EVER)]
    assert check_record(history(never_written, stale_reads=True)).result == "not_linearizable"


def test_watch_may_tell_late_but_not_what_never_was() -> None:
    writes = [put(b"1", 1, 2), put(b"2", 3, 4)]
    assert check_record(history([*writes, entry((WATCHED, "k"), [1, b"1"], 9, 9)])).result == "linearizable"
    assert check_record(history([*writes, entry((WATCHED, "k"), [3, b"3"], 9, 9)])).result == "not_linearizable"


# -- several processes ------------------------------------------------------------------------------------------------
def test_operations_of_other_processes_are_part_of_the_recording(tmp_path: Path) -> None:
    here = Recording(tmp_path, os.getpid())
    away = Recording(tmp_path, os.getpid() + 1)  # as in a process that is not the test's
    here.begin(1, (wire.OP_PUT, "k", b"1")).end(1)
    ended = away.begin(1, (wire.OP_PUT, "k", b"2"))
    away.begin(1, (wire.OP_GET, "k"), EVER)
    ended.end(2)
    here.begin(1, (wire.OP_GET, "k")).end(b"2")

    found = here.entries()

    assert [(e.client, e.status, bool(e.place)) for e in found] == [
        (1, "ok", False),
        (2, "ok", True),
        (2, "unknown", True),
        (1, "ok", False),
    ]
    assert check_record(history(found)).result == "linearizable"


def test_record_that_was_cut_short_did_not_happen(tmp_path: Path) -> None:
    recording = Recording(tmp_path, os.getpid() + 1)
    recording.begin(1, (wire.OP_PUT, "k", b"1")).end(1)
    (file,) = tmp_path.iterdir()
    whole = file.read_bytes()
    seen = set()
    for size in range(len(whole) + 1):
        file.write_bytes(whole[:size])
        seen.add(tuple(e.status for e in recording.entries()))
    assert seen == {(), ("unknown",), ("ok",)}


def scan(content: Any, cursor: str | None, called: int, *, after: str | None = None, limit: int | None = None) -> Entry:
    """One page; without `after` the first. `content`: pairs, or their number."""
    op = (wire.OP_SCAN, "", after, limit, 77, None if after is None else 5, isinstance(content, list))
    return entry(op, [content, cursor, 5, 1], called, called + 1, client=2)


@pytest.mark.parametrize(
    ("pages", "result"),
    [
        ([scan(["a", b"old"], "a", 10), scan(["k", b"old"], None, 30, after="a")], "linearizable"),
        ([scan(["a", b"old"], "a", 10), scan(["k", b"new"], None, 30, after="a")], "not_linearizable"),
        ([scan(["a", b"old"], "a", 10), scan([], None, 30, after="a")], "not_linearizable"),
        ([scan(["a", b"old"], "a", 10)], "linearizable"),
        ([scan(["a", b"old"], None, 10, limit=1)], "linearizable"),
        ([scan(1, "a", 10), scan(1, None, 30, after="a")], "linearizable"),
        ([scan(1, "a", 10), scan(2, None, 30, after="a")], "not_linearizable"),
        ([scan(1, "a", 10)], "linearizable"),
    ],
)
def test_all_pages_of_a_listing_show_the_moment_of_the_first(pages: list[Entry], result: str) -> None:
    writes = [put(b"old", 1, 2, "a"), put(b"old", 3, 4), put(b"new", 20, 21), put(b"new", 22, 23, "z")]
    entries = sorted([*writes, *pages], key=lambda each: each.called_ns)
    assert check_record(history(entries), 60).result == result


@pytest.mark.parametrize(("after", "result"), [(None, "linearizable"), (b"v", "not_linearizable")])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_delete_prefix_deletes(in_transaction: bool, after: bytes | None, result: str) -> None:
    op = (wire.OP_DELETE_PREFIX, "k")
    deleting = entry((wire.OP_TRANSACT, wire.encode([[], [op], []])), [True, [1]], 3, 4)
    entries = [put(b"v", 1, 2), deleting if in_transaction else entry(op, 1, 3, 4), get(after, 5, 6)]
    assert check_record(history(entries), 60).result == result

"""The checker agrees with a brute-force search on `list`, `count` and `delete_prefix`."""

from __future__ import annotations

import json
from itertools import permutations
from random import Random

import pytest

from tests.depth import deep
from zcluster.checker import prefixes
from zcluster.checker.history import BadHistory, encode_operation, parse_history
from zcluster.checker.verdict import check_history, needs

KEYS = ("a/1", "a/2", "a/3", "b")


def record(op, call, returned, **fields):
    return {"client": 0, "op": op, "call": call, "return": returned, "status": "ok", **fields}


def verdict_on(records):
    return check_history(parse_history(map(json.dumps, records)))


def execute(store, one):
    """Apply a record to a dict, and return the right output."""
    if one["op"] == "put":
        store[one["key"]] = one["value"]
        return None
    if one["op"] == "cas":
        if store.get(one["key"]) != one["expect"]:
            return False
        execute(store, one | {"op": "put" if one["value"] else "delete"})
        return True
    if one["op"] == "delete":
        return store.pop(one["key"], None) is not None
    keys = sorted(key for key in store if key.startswith(one["prefix"]))
    if one["op"] == "list":
        return {key: store[key] for key in [key for key in keys if key > (one["after"] or "")][: one["limit"]]}
    if one["op"] == "delete_prefix":
        for key in keys:
            del store[key]
    return len(keys)


def has_an_order(records):
    """An unknown operation that never took effect is one that comes last."""
    for order in permutations(records):
        store = {}
        in_time = all(
            later["status"] != "ok" or later["return"] >= one["call"]
            for place, one in enumerate(order)
            for later in order[place:]
        )
        if in_time and all(execute(store, one) == one["output"] or one["status"] != "ok" for one in order):
            return True
    return False


def draw_history(draw, length=6, spread=30):
    """Outputs come from a serial run; shifting the times afterwards makes some histories wrong."""
    store, records = {}, []
    for step in range(length):
        op = draw.choice(("put", "put", "put", "cas", "delete", "list", "count", "delete_prefix"))
        call = 10 * step + draw.randint(-spread, spread)
        one = record(op, call, call + draw.randint(1, 25), key=draw.choice(KEYS), value=draw.choice("xy"))
        one |= {"prefix": draw.choice(("", "a/", "a/2", "c")), "after": draw.choice((None, None, "a/1"))}
        one |= {"limit": draw.choice((None, None, 0, 1, 2)), "status": "unknown" if draw.random() < 0.15 else "ok"}
        if op == "cas":
            one |= {"expect": draw.choice((None, "x")), "value": draw.choice((None, "y"))}
        records.append(one | {"output": execute(store, one)})
    return records


@pytest.mark.medium
@pytest.mark.parametrize("narrow_keys_max", [0, 2, 32])
def test_verdicts_agree_with_trying_every_order(monkeypatch, narrow_keys_max):
    monkeypatch.setattr(prefixes, "NARROW_KEYS_MAX", narrow_keys_max)
    results = []
    for seed in range(deep(400)):
        records = draw_history(Random(seed))
        results.append(has_an_order(records))
        assert verdict_on(records).result == ("linearizable" if results[-1] else "not_linearizable"), seed
    assert 0.2 < sum(results) / len(results) < 0.9


@pytest.mark.medium
def test_leaving_keys_out_changes_no_verdict_on_longer_histories(monkeypatch):
    histories = [draw_history(Random(seed), length=24, spread=14) for seed in range(deep(300))]
    assert len(KEYS) < prefixes.NARROW_KEYS_MAX
    with_all_keys = [verdict_on(records).result for records in histories]
    monkeypatch.setattr(prefixes, "NARROW_KEYS_MAX", 0)
    assert [verdict_on(records).result for records in histories] == with_all_keys
    assert 0.1 < with_all_keys.count("linearizable") / len(histories) < 0.9


def filling(keys):
    """Each key is put, and then all are counted."""
    for number in range(keys):
        yield record("put", 10 * number, 10 * number + 6, key=f"k{number}", value="x")
        yield record("count", 10 * number + 5, 10 * number + 9, prefix="k", output=number + 1)


def test_counts_of_many_keys_neither_enlarge_the_history_nor_join_its_keys():
    expanded = prefixes.expand_prefixes(parse_history(map(json.dumps, filling(300))))
    assert max(len(operation.keys) for operation in expanded) == 1


@pytest.mark.parametrize(("op", "output"), [("list", {f"k{n}": "x" for n in range(300)}), ("delete_prefix", 300)])
def test_a_last_operation_on_all_keys_does_not_join_them(op, output):
    records = [*filling(300), record(op, 9000, 9001, prefix="k", output=output)]
    expanded = prefixes.expand_prefixes(parse_history(map(json.dumps, records)))
    assert max(len(operation.keys) for operation in expanded) == 1
    verdict = verdict_on(records)
    assert (verdict.result, verdict.operations) == ("linearizable", len(records))


def test_a_wrong_count_of_many_keys_says_how_many_others_exist():
    window = verdict_on([*filling(40), record("count", 900, 901, prefix="k", output=39)]).window
    assert needs(window.stuck) == "needs exactly 39 of its keys to exist (besides k0, exactly 39 do at that time)"


def test_the_timeout_also_ends_the_work_on_prefixes():
    verdict = check_history(parse_history(map(json.dumps, filling(3))), timeout_s=-1)
    assert (verdict.result, verdict.undecided_keys) == ("undecided", ["k0", "k1", "k2"])


@pytest.mark.parametrize("narrow_keys_max", [0, 32])
def test_listing_with_half_a_transaction_is_refuted_and_shown_as_a_listing(monkeypatch, narrow_keys_max):
    monkeypatch.setattr(prefixes, "NARROW_KEYS_MAX", narrow_keys_max)
    puts = [{"op": "put", "key": key, "value": "x"} for key in ("a/1", "a/2")]
    both = record("transact", 0, 10, compare=[], then=puts, output=True) | {"else": []}
    assert verdict_on([both, record("list", 1, 9, prefix="a/", output={})]).result == "linearizable"
    window = verdict_on([both, record("list", 1, 9, prefix="a/", output={"a/2": "x"})]).window
    assert 'list "a/": a/2 = "x"' in [window.describe(operation) for operation in window.operations]


def test_count_of_keys_that_were_never_written_is_refuted():
    window = verdict_on([record("count", 0, 1, prefix="a/", output=2)]).window
    assert (window.describe(window.stuck), needs(window.stuck)) == (
        'count "a/": 2',
        "needs exactly 2 of its keys to exist",
    )


def test_records_survive_writing_and_reading():
    for seed in range(20):
        operations = parse_history(map(json.dumps, draw_history(Random(seed))))
        assert parse_history(map(encode_operation, operations)) == operations


@pytest.mark.parametrize(
    ("op", "fields", "complaint"),
    [
        ("count", {"output": 1}, '"prefix" is missing'),
        ("count", {"prefix": "", "output": -1}, "a number of keys"),
        ("increment", {"key": "a", "value": 9 * 10**4299, "output": 1}, "at most 64 bits"),
        ("list", {"prefix": "", "output": ["a"]}, "an object"),
        ("list", {"prefix": "", "output": {"a": 1}}, "strings as values"),
        ("list", {"prefix": "b", "output": {"a": "1"}}, "did not ask for"),
        ("list", {"prefix": "", "limit": 0, "output": {"a": "1"}}, "more than the limit"),
    ],
)
def test_malformed_records_are_refused(op, fields, complaint):
    with pytest.raises(BadHistory, match=complaint):
        verdict_on([record(op, 0, 1, **fields)])

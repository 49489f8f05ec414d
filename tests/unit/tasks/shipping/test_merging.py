"""A runner's changes to a global are combined with the program's."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from zcluster.tasks.shipping.globals import merging
from zcluster.tasks.shipping.globals.merging import alike, merge, refill
from zcluster.tasks.shipping.pickling.placeholders import Unavailable


@pytest.mark.parametrize(
    ("base", "ours", "theirs", "merged"),
    [
        ({"n": 0}, {"n": 0, "model": 1}, {"n": 1}, {"n": 1, "model": 1}),
        ({"a": 1, "b": 1}, {"a": 1}, {"b": 1, "c": 1}, {"c": 1}),
        ({"in": {"n": 0}}, {"in": {"n": 0, "m": 1}}, {"in": {"n": 1}}, {"in": {"n": 1, "m": 1}}),
        ({"n": 0}, {"n": 5}, {"n": 1}, {"n": 1}),
        ({"n": 1}, {"n": 1, "m": 1}, {"n": 1.0}, {"n": 1.0, "m": 1}),
        ([1], [1, "ours"], [1, 2], [1, "ours", 2]),
        ([1, 2], ["ours", 2], [1, 3], ["ours", 3]),
        ([1, 2], [1, 2, "ours"], [], ["ours"]),
        ({1, 2}, {1, 3}, {1, 2, 4}, {1, 3, 4}),
        (SimpleNamespace(n=0), SimpleNamespace(n=0, m=1), SimpleNamespace(n=1), SimpleNamespace(n=1, m=1)),
    ],
)
def test_both_changes_are_kept(base: Any, ours: Any, theirs: Any, merged: Any) -> None:
    assert repr(merge(ours, base, theirs)) == repr(merged)


def test_the_initializer_wins_a_conflict() -> None:
    assert merge({"a": 5, "b": 0}, {"a": 0, "b": 0}, {"a": 1, "b": 1}, keep_ours=True) == {"a": 5, "b": 1}


def test_unchanged_parts_stay_the_same_objects() -> None:
    ours = {"log": [], "file": object(), "n": 0}
    log, file = ours["log"], ours["file"]
    assert refill(ours, merge(ours, ours, {"log": [], "file": Unavailable("open"), "n": 1})) is ours
    assert (ours["log"] is log, ours["file"] is file, ours["n"]) == (True, True, 1)


def test_cycles_end() -> None:
    def ring(number: int) -> dict[str, Any]:
        made: dict[str, Any] = {"n": number}
        made["self"] = made
        return made

    assert alike(ring(0), ring(0))
    merged = merge(ring(0), ring(0), ring(1))
    assert merged["n"] == 1
    assert merged["self"] is merged


def test_floats_are_alike_if_no_calculation_tells_them_apart() -> None:
    for text in ("nan", "0.0", "-0.0", "1.5"):
        assert alike(float(text), float(text))
    assert not alike(0.0, -0.0)
    assert not alike(1.5, float("nan"))


@pytest.mark.parametrize(
    ("change", "first", "second"),
    [
        ("v['rows'].append(v['rows'][0])", "v['rows'][0]", "v['rows'][-1]"),
        ("v['rows'][1] = v['rows'][0]", "v['rows'][0]", "v['rows'][1]"),
        ("v['rows'].append({'up': v['rows'][0].cells})", "v['rows'][0].cells", "v['rows'][-1]['up']"),
        ("v['best'] = v['rows'][1]", "v['rows'][1]", "v['best']"),
        ("v['rows'].append(Row(cells=v['log']))", "v['log']", "v['rows'][-1].cells"),
    ],
)
def test_a_new_reference_to_an_old_part_shares_it(change: str, first: str, second: str) -> None:
    def make() -> dict[str, Any]:
        return {"rows": [SimpleNamespace(cells=[1]), SimpleNamespace(cells=[2])], "log": []}

    theirs, expected = make(), make()
    for value in theirs, expected:
        exec(change, {"v": value, "Row": SimpleNamespace})
    merged = merge(make(), make(), theirs)
    assert merged == expected
    assert eval(f"{first} is {second}", {"v": merged})


def test_a_new_reference_never_leads_to_another_row() -> None:
    row = [1]
    assert merge([[2]], [[1], [2]], [row, [2], row]) == [[2], [1]]


def many_keys_of_one_table(size: int, last: int) -> Any:
    table = [[number] for number in range(size)]
    return {**dict.fromkeys(range(size), table), "last": last}


def states_of_a_scanner(size: int, last: int) -> Any:
    states: list[dict[Any, Any]] = [{}, {}, {"last": last}]
    for state in states:
        state.update({key: states[key % 3] for key in range(size)})
    return states


def chain_of_tables(size: int, last: int) -> Any:
    chain: Any = {"last": last}
    for _ in range(size // 4):
        chain = {"rows": [[number] for number in range(8)], "next": chain}
    return chain


@pytest.mark.parametrize("make", [many_keys_of_one_table, states_of_a_scanner, chain_of_tables])
def test_a_merge_takes_steps_in_proportion_to_the_value(make: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []
    monkeypatch.setattr(merging, "alike", lambda *args: calls.append(1) or alike(*args))
    counts = []
    for size in 40, 160:
        calls.clear()
        merged = merge(make(size, 0), make(size, 0), make(size, 1))
        counts.append(len(calls))
        assert alike(merged, make(size, 1))
    assert counts[1] < 5 * counts[0]


def test_a_part_that_leads_back_to_a_change_is_not_taken_for_unchanged() -> None:
    def make(rate: int) -> dict[str, Any]:
        inner: dict[str, Any] = {}
        inner.update(row={"up": inner}, rate=rate)
        return {"inner": inner, "row": inner["row"]}

    assert merge(make(1), make(1), make(2))["row"]["up"]["rate"] == 2

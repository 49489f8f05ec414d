"""The search that executes operations agrees with known examples, real runs and a brute-force checker."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import replace

import pytest

from tests.depth import deep
from tests.unit.checker.examples import BAD, GOOD, append, delete, get, operation, put
from tests.unit.checker.histories import brute_force, is_proof, random_history, random_transactions, run_clients
from zcluster.checker.draw import draw_window
from zcluster.checker.history import KINDS, Kind, Operation, Status, by_component
from zcluster.checker.joint import JointSearch
from zcluster.checker.linearize import Search
from zcluster.checker.revisions import find_contradiction
from zcluster.checker.verdict import check_history, describe, explanation, new_search

pytestmark = pytest.mark.medium


def increment(by: int, call: int, returned: int | None, output: int | None = None) -> Operation:
    return operation("increment", (call, returned), None if output is None else str(output), value=str(by))


GOOD_COUNTS = {
    "a missing key is 0": [increment(2, 0, 1, 2), increment(-2, 2, 3, 0), get("0", 4, 5)],
    "a number that was put": [put("41", 0, 1), increment(1, 2, 3, 42)],
    "a number in other digits": [put("007", 0, 1), increment(1, 2, 3, 8), get("8", 4, 5)],
    "a number that was appended": [put("1", 0, 1), append("2", 2, 3, "12"), increment(1, 4, 5, 13)],
    "two at once": [increment(1, 0, 9, 3), increment(2, 0, 9, 2), get("2", 3, 4)],
    "unknown that took effect late": [increment(5, 0, None), increment(1, 1, 2, 1), increment(1, 3, 4, 7)],
    "unknown, several together": [*(increment(by, 0, None) for by in (3, 5, 9)), increment(1, 1, 2, 13)],
    "unknown on what is no number": [increment(5, 0, None), put("a", 1, 2), get("a", 3, 4)],
    "deleted between": [increment(1, 0, 1, 1), delete(2, 3, True), increment(1, 4, 5, 1)],
}
BAD_COUNTS = {
    "counted twice": [increment(1, 0, 1, 1), increment(1, 2, 3, 3)],
    "lost": [increment(1, 0, 1, 1), increment(1, 2, 3, 1)],
    "two got the same": [increment(1, 0, 9, 1), increment(1, 0, 9, 1)],
    "unknown used twice": [increment(5, 0, None), increment(1, 1, 2, 6), increment(1, 3, 4, 12)],
    "unknown in part": [increment(5, 0, None), increment(1, 1, 2, 4)],
    "what is no number": [put("a", 0, 1), increment(1, 2, 3, 1)],
}


@pytest.mark.parametrize("name", [*GOOD, *GOOD_COUNTS])
def test_linearizable_histories_have_a_valid_order(name: str) -> None:
    history = (GOOD | GOOD_COUNTS)[name]
    found = JointSearch(history).run()
    assert found.linearizable
    assert is_proof(history, found.order)


@pytest.mark.parametrize("name", [*BAD, *BAD_COUNTS])
def test_bad_histories_are_refused_and_say_where(name: str) -> None:
    history = (BAD | BAD_COUNTS)[name]
    found = JointSearch(history).run()
    assert not found.linearizable
    assert found.stuck in history


def check_a_small_history(seed: int) -> None:
    """The search that is chosen for it, and the general one."""
    generator = random.Random(seed)
    kinds = generator.choice([KINDS[:5], KINDS[:6], (*KINDS[:4], "increment"), ("get", "increment")])
    shape = {"values": generator.randint(1, 4), "times": generator.choice([4, 8, 12, 20])}
    unknown = generator.choice([0.0, 0.25, 0.6])
    history = random_history(generator, generator.randint(1, 7), unknown=unknown, kinds=kinds, **shape)
    expected = brute_force(history)
    for search in (new_search(history), JointSearch(history), JointSearch(history, look_ahead=False)):
        found = search.run()
        assert found.linearizable == expected, f"seed {seed}"
        assert not expected or is_proof(history, found.order), f"seed {seed}"


def test_small_histories_match_brute_force() -> None:
    for seed in range(600):
        check_a_small_history(seed)


def test_many_small_histories_match_brute_force() -> None:
    for seed in range(600, 600 + deep(1_500)):
        check_a_small_history(seed)


def test_counters_are_judged_by_the_fast_search_where_it_can() -> None:
    known = run_clients(1, operations=50, kinds=("get", "increment"))
    assert type(new_search(known)) is Search
    assert type(new_search([*known, increment(1, 0, None)])) is JointSearch


@pytest.mark.parametrize("unknown", [0.0, 0.02])
def test_long_counter_histories_are_decided(unknown: float) -> None:
    history = run_clients(1, operations=1500, clients=8, kinds=("get", "increment"), unknown=unknown)
    found = new_search(history).run(patience=2_000)
    assert is_proof(history, found.order)


@pytest.mark.parametrize("unknown", [0.0, 0.02])
def test_window_of_a_lost_increment_is_small(unknown: float) -> None:
    history = run_clients(2, operations=600, clients=6, kinds=("get", "increment"), unknown=unknown)
    late = next(i for i, o in enumerate(history) if i > 400 and o.kind == "increment" and o.status == "ok")
    history[late] = replace(history[late], output=str(int(history[late].output or 0) + 1))
    verdict = check_history(history)
    assert verdict.result == "not_linearizable"
    assert verdict.window is not None
    assert len(verdict.window.operations) <= 4
    assert explanation(verdict.window)


def test_increments_are_described_with_their_answer() -> None:
    window = check_history([increment(1, 0, 1, 1), increment(2, 2, 3, 9)]).window
    assert window is not None
    assert describe(window.stuck) in ("increment by 2: 9", "increment by 1: 1")
    assert 'it needs "7", and' in explanation(window)[-1]


# -- transactions -----------------------------------------------------------------------------------------------------


def transact(
    compare: dict[str, str | int | None],
    then: list[Operation],
    call: int,
    returned: int | None,
    *,
    succeeded: bool = True,
    otherwise: Sequence[Operation] = (),
) -> Operation:
    """`then` and `otherwise` are made by `on`."""
    status: Status = "unknown" if returned is None else "ok"
    about = {"call": call, "returned": returned}
    branches = [
        tuple(replace(part, status=status if applied or returned is None else "fail", **about) for part in branch)  # type: ignore[arg-type]
        for branch, applied in ((then, succeeded), (otherwise, not succeeded))
    ]
    output = succeeded if returned is not None else None
    made = Operation(0, "transact", "", call, returned, status, output=output, compare=tuple(compare.items()))
    return replace(made, then=branches[0], otherwise=branches[1])


def on(key: str, asked: Operation) -> Operation:
    return replace(asked, key=key)


MOVE = [on("a", put("1", 0, 1)), on("b", put("1", 0, 1))]
GOOD_TOGETHER = {
    "both are seen": [transact({}, MOVE, 0, 5), on("a", get("1", 6, 7)), on("b", get("1", 6, 7))],
    "neither is seen yet": [transact({}, MOVE, 0, 5), on("a", get(None, 1, 2)), on("b", get("1", 3, 4))],
    "compared and refused": [on("a", put("2", 0, 1)), transact({"a": "1"}, MOVE, 2, 3, succeeded=False)],
    "unknown that took effect": [transact({"a": None}, MOVE, 0, None), on("b", get("1", 1, 2))],
    "a revision that somebody knows": [
        replace(on("a", put("7", 0, 1)), revision=3),
        transact({"a": 3}, [on("b", put("1", 0, 1))], 2, 3),
        on("b", get("1", 4, 5)),
    ],
}
BAD_TOGETHER = {
    "half of it is seen": [transact({}, MOVE, 0, 5), on("a", get("1", 1, 2)), on("b", get(None, 3, 4))],
    "half of it is lost": [transact({}, MOVE, 0, 1), on("a", get("1", 2, 3)), on("b", get(None, 2, 3))],
    "half of an unknown one": [transact({}, MOVE, 0, None), on("a", get("1", 1, 2)), on("b", get(None, 3, 4))],
    "two that exclude each other": [
        transact({"a": None}, [on("b", put("1", 0, 1))], 0, 9),
        transact({"b": None}, [on("a", put("1", 0, 1))], 0, 9),
    ],
    "a read inside sees another state": [transact({"a": None}, [on("a", get("1", 0, 1))], 0, 5)],
    "refused without a reason": [transact({"a": None}, MOVE, 0, 1, succeeded=False)],
    "the value of another revision": [
        replace(on("a", put("7", 0, 1)), revision=3),
        replace(on("a", put("8", 2, 3)), revision=4),
        transact({"a": 3}, [on("b", put("1", 0, 1))], 4, 5),
    ],
}


@pytest.mark.parametrize("name", GOOD_TOGETHER)
def test_transactions_have_one_place_on_all_keys(name: str) -> None:
    assert check_history(GOOD_TOGETHER[name]).result == "linearizable"


@pytest.mark.parametrize("name", BAD_TOGETHER)
def test_transactions_that_have_no_place_are_explained(name: str) -> None:
    history = [replace(operation, line=line) for line, operation in enumerate(BAD_TOGETHER[name], 1)]
    verdict = check_history(history)
    assert verdict.result == "not_linearizable"
    assert verdict.window is not None
    assert explanation(verdict.window)
    assert "✗" in draw_window(verdict.window)
    assert set(verdict.failed_keys) <= {"a", "b"}


def check_small_transactions(seed: int) -> None:
    generator = random.Random(seed)
    history = random_transactions(generator, generator.randint(1, 6), unknown=generator.choice([0.0, 0.25, 0.6]))
    expected = brute_force(history)
    for look_ahead in (True, False):
        found = JointSearch(history, look_ahead=look_ahead).run()
        assert found.linearizable == expected, f"seed {seed}"
        assert not expected or is_proof(history, found.order), f"seed {seed}"


def test_small_transactions_match_brute_force() -> None:
    for seed in range(600):
        check_small_transactions(seed)


def test_many_small_transactions_match_brute_force() -> None:
    for seed in range(600, 600 + deep(1_200)):
        check_small_transactions(seed)


def test_only_joined_keys_are_judged_together() -> None:
    history = [transact({}, MOVE, 0, 5), on("c", put("1", 0, 1)), on("d", get(None, 0, 1)), on("a", get("1", 6, 7))]
    assert [keys for keys, _ in by_component(history)] == [("a", "b"), ("c",), ("d",)]


@pytest.mark.parametrize("unknown", [0.0, 0.01])
def test_window_of_a_stale_read_among_transactions_is_small(unknown: float) -> None:
    kinds: tuple[Kind, ...] = ("put", "get", "cas", "transact")
    history = run_clients(3, operations=600, clients=6, keys=3, kinds=kinds, unknown=unknown)
    assert check_history(history).result == "linearizable"
    late = next(i for i, o in enumerate(history) if i > 400 and o.kind == "get" and o.status == "ok")
    early = next(o for o in history if o.kind == "get" and o.key == history[late].key and o.output is not None)
    history[late] = replace(history[late], output=early.output)
    verdict = check_history(history)
    assert verdict.result == "not_linearizable"
    assert verdict.window is not None
    assert len(verdict.window.operations) <= 6


# -- revisions --------------------------------------------------------------------------------------------------------


def told(revision: int, operation: Operation) -> Operation:
    return replace(operation, revision=revision)


def test_revisions_that_cannot_be_right_are_found() -> None:
    right = [told(4, put("1", 0, 1)), told(4, get("1", 2, 3)), told(0, get(None, 0, 1)), told(9, put("2", 2, 3))]
    assert find_contradiction(right) is None
    for wrong in (
        told(4, put("3", 4, 5)),  # given before
        told(7, put("3", 4, 5)),  # lower than what was told before
        told(4, get("1", 4, 5)),  # the value before the last one
        told(9, get("3", 4, 5)),  # another value
        told(9, on("other", get("2", 4, 5))),
    ):
        found = find_contradiction([*right, wrong])
        assert found is not None
        assert found.second == wrong
    window = check_history([*right, told(7, put("3", 4, 5))]).window
    assert window is not None
    assert explanation(window) == ["Whatever the order: revision 9 of 'k' was reported before revision 7 of 'k'."]


def test_values_older_than_an_upgrade_share_a_revision() -> None:
    right = [told(1, put("1", 0, 1)), told(2, on("other", put("2", 2, 3))), told(2, get("1", 4, 5))]
    assert find_contradiction(right) is None
    assert find_contradiction([*right, told(2, get("3", 6, 7))]) is not None
    assert find_contradiction([*right, told(2, on("third", put("3", 2, 3)))]) is not None

"""The linearizability search agrees with known examples, real runs and a brute-force checker."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.depth import deep
from tests.unit.checker.examples import BAD, GOOD, get, put
from tests.unit.checker.histories import brute_force, is_proof, random_history, run_clients
from zcluster.checker.history import Kind
from zcluster.checker.linearize import Learned, Moves, Opened, OutOfTime, Reason, Search, find_order
from zcluster.checker.timeline import ABSENT, Configuration, Timeline


@pytest.mark.parametrize("name", GOOD)
def test_linearizable_histories_have_a_valid_order(name: str) -> None:
    found = find_order(GOOD[name])
    assert found.linearizable
    assert is_proof(GOOD[name], found.order)


@pytest.mark.parametrize("name", BAD)
def test_bad_histories_are_refused_and_say_where(name: str) -> None:
    found = find_order(BAD[name])
    assert not found.linearizable
    assert found.stuck in BAD[name]


@given(st.integers(0, 1 << 60), st.integers(1, 6), st.integers(1, 4), st.sampled_from([4, 8, 12, 20]))
@settings(max_examples=400)
@pytest.mark.medium
def test_small_histories_match_brute_force(seed: int, count: int, values: int, times: int) -> None:
    history = random_history(random.Random(seed), count, values=values, times=times)
    expected = brute_force(history)
    for look_ahead in (True, False):
        found = Search(history, look_ahead=look_ahead).run()
        assert found.linearizable == expected
        if expected:
            assert is_proof(history, found.order)


@given(st.integers(0, 1 << 60), st.integers(1, 5))
@settings(max_examples=150)
@pytest.mark.medium
def test_search_from_unknown_initial_value(seed: int, count: int) -> None:
    history = random_history(random.Random(seed), count)
    letters = ["a", "b", "c"]
    starts = [None, "", "other", *letters, *(x + y for x in letters for y in letters)]
    starts += [str(o.output)[:n] for o in history if isinstance(o.output, str) for n in range(len(o.output))]
    assert Search(history).run(from_start=False).linearizable == brute_force(history, starts)


@given(
    st.integers(0, 1 << 60),
    st.sampled_from([None, 2, 5]),
    st.sampled_from([0.0, 0.1]),
    st.sampled_from([0.0, 0.5]),
)
@settings(max_examples=60)
@pytest.mark.medium
def test_correct_store_is_linearizable(seed: int, values: int | None, unknown: float, silent: float) -> None:
    history = run_clients(seed, operations=120, clients=6, values=values, unknown=unknown, silent=silent)
    found = find_order(history)
    assert found.linearizable
    assert is_proof(history, found.order)


KINDS: tuple[tuple[Kind, ...], ...] = (
    ("put", "get"),
    ("put", "get", "cas"),
    ("put", "get", "cas", "delete"),
    ("cas", "get"),
    ("append", "get"),
    ("put", "get", "delete", "cas", "append"),
)


def check_a_right_history(seed: int) -> None:
    generator = random.Random(seed)
    history = run_clients(
        generator.randrange(1 << 30),
        operations=generator.randint(6, 60),
        clients=generator.randint(3, 16),
        kinds=generator.choice(KINDS),
        values=generator.choice([None, 2, 3, 4, 8]),
        unknown=generator.choice([0, 0.1, 0.3]),
        silent=generator.choice([0, 0, 0.5]),
    )
    found = Search(history).run(thrift=generator.choice([0, 3, 10, 30]))
    assert found.linearizable, f"seed {seed}"
    assert is_proof(history, found.order), f"seed {seed}"


def check_a_small_history(seed: int) -> None:
    generator = random.Random(seed)
    shape = {"values": generator.randint(1, 4), "times": generator.choice([4, 8, 12, 20])}
    history = random_history(generator, generator.randint(1, 7), unknown=generator.choice([0.25, 0.6]), **shape)
    found = Search(history).run(thrift=generator.choice([0, 10]))
    assert found.linearizable == brute_force(history), f"seed {seed}"


@pytest.mark.medium
def test_many_right_histories_are_accepted() -> None:
    for seed in range(500):
        check_a_right_history(seed)


@pytest.mark.medium
def test_very_many_right_histories_are_accepted() -> None:
    for seed in range(500, 500 + deep(200)):
        check_a_right_history(seed)


@pytest.mark.medium
def test_many_small_histories_match_brute_force() -> None:
    for seed in range(deep(1_500)):
        check_a_small_history(seed)


@pytest.mark.parametrize(
    ("seed", "operations", "clients", "kinds", "values", "unknown", "silent"),
    [
        (764984744, 37, 13, KINDS[5], 2, 0.0, 0.0),  # two alike must take effect; to know of one says nothing of both
        (659417539, 55, 7, KINDS[5], 8, 0.3, 0.5),  # a state is OTHER only as long as nobody can make use of it
        (704919569, 47, 4, KINDS[1], 2, 0.0, 0.5),  # the last chance to come back to a state that one must not see
    ],
)
def test_right_histories_that_were_once_refused(
    seed: int,
    operations: int,
    clients: int,
    kinds: tuple[Kind, ...],
    values: int,
    unknown: float,
    silent: float,
) -> None:
    history = run_clients(
        seed, operations=operations, clients=clients, kinds=kinds, values=values, unknown=unknown, silent=silent
    )
    assert all(Search(history).run(thrift=thrift).linearizable for thrift in (0, 3, 10, 30))


@pytest.mark.parametrize("values", [2, 4])
@pytest.mark.medium
def test_many_unknown_operations_stay_cheap(values: int) -> None:
    history = run_clients(1, operations=2000, values=values, unknown=0.2, kinds=("put", "get", "cas", "delete"))
    found = Search(history).run(patience=1000)
    assert is_proof(history, found.order)


@pytest.mark.medium
def test_reasons_refute_stale_read() -> None:
    """Configurations alone would be far too many: 16 writers, four values."""
    history = run_clients(1, operations=1000, values=4, kinds=("put", "get"))
    late = next(i for i, o in enumerate(history) if i > 700 and o.kind == "get")
    history[late] = replace(history[late], output="4")
    history = [replace(o, value="4") if i == 20 and o.kind == "put" else o for i, o in enumerate(history)]
    assert not Search(history, look_ahead=False).run(patience=20_000).linearizable


@pytest.mark.medium
def test_most_changed_outputs_are_refused() -> None:
    refused = 0
    for seed in range(60):
        generator = random.Random(seed)
        history = run_clients(seed, operations=150, clients=5)
        places = [i for i, o in enumerate(history) if o.kind == "get"]
        changed = generator.choice(places)
        others = {o.output for o in history if o.kind == "get"} - {history[changed].output}
        history[changed] = replace(history[changed], output=generator.choice(sorted(others, key=str)))
        refused += not find_order(history).linearizable
    assert refused >= 54


@pytest.mark.medium
def test_the_deadline_is_kept() -> None:
    history = run_clients(1, operations=3000, values=4, unknown=0.2)
    with pytest.raises(OutOfTime):
        Search(history, deadline=0.0).run()


@pytest.mark.medium
def test_a_hundred_running_writes_are_no_matter() -> None:
    history = [put(f"{i}", 0, 1000 + i) for i in range(100)]
    history += [get(f"{i}", 2000 + 2 * i, 2001 + 2 * i) for i in (50, 50)]
    assert not find_order([*history, get("51", 3000, 3001)]).linearizable
    found = find_order(history)
    assert found.linearizable
    assert is_proof(history, found.order)


# -- what failed once is not tried again, nor is anything that the same is true of ------------------------------------


A, B = 1, 2


def at(must: int, may: int) -> Configuration:
    """When both of two writes run."""
    return Configuration(2, ABSENT, must, may, 0, None)


def test_last_failed_move_fails_configuration() -> None:
    root = Opened(at(A | B, A | B), None, 0, 0)
    child = Opened(at(A, A), root, 0, B)
    root.left, child.left = 2, 2
    child.add(Reason(A, 0, 0), 0)
    child.fail()
    assert (child.left, root.left, root.must) == (1, 2, 0)
    child.add(Reason(0, B, 0), 0)
    child.fail()
    assert child.reason == Reason(A, B, 0)
    assert (root.left, root.must, root.lacks) == (1, A, 0), "to the root B was not lacking"


def test_dominated_configuration_is_refuted() -> None:
    timeline = Timeline([put("1", 0, 9), put("2", 0, 9)])
    learned = Learned(timeline, Moves(timeline))
    root = Opened(at(0, 0), None, 0, 0)
    opened = learned.open(at(A, A), root, 0)
    assert opened.absent == B
    assert learned.refuted(at(A, A)) == Reason(A, B, 0)
    assert learned.refuted(at(A, A | B)) is None
    assert learned.refuted(at(0, A)) is None
    opened.reason = Reason(A, 0, 0)  # it was of no matter that B could not take effect any more
    assert learned.refuted(at(A, A | B)) == Reason(A, 0, 0)

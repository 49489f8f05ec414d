"""Running a batch, and the checks of the two decorators."""

from __future__ import annotations

import asyncio
import copy
import sys
from typing import Any

import pytest

import zcluster
from zcluster.actors.client import Actors
from zcluster.services.batching import Batch, BatchedMethod, Batching, Result
from zcluster.tasks.protocol import DEFAULT

pytestmark = pytest.mark.medium


def answers(method: BatchedMethod, items: list[Any], is_async: bool = False) -> list[Result]:
    """Run a batch, and return copies of the results as they were when they were given."""
    results = {}
    batch = Batch(
        copy.deepcopy(items), items.__getitem__, lambda index, one: results.update({index: copy.deepcopy(one)})
    )
    if is_async:
        asyncio.run(method.run_async(batch))
    else:
        method.run(batch)
    return [results[index] for index in range(len(items))]


@pytest.fixture(params=["plain", "async"])
def run(request: pytest.FixtureRequest) -> Any:
    def run_batch(function: Any, *items: Any) -> list[Result]:
        method = BatchedMethod(function, "Model.embed", Batching(8, 0))
        return answers(method, [method.item([item], {}) for item in items], request.param == "async")

    return run_batch


def test_items_are_tried_alone_even_if_the_method_has_emptied_its_list(run: Any) -> None:
    def invert(numbers: list[int]) -> list[float]:
        return [1 / numbers.pop(0) for _ in range(len(numbers))]

    first, second, third = run(invert, 1, 0, 2)
    assert (first, third) == (Result(1.0), Result(0.5))
    assert isinstance(second.error, ZeroDivisionError)


def test_an_item_that_is_tried_again_has_its_original_argument(run: Any) -> None:
    good, bad = run(lambda requests: [request.pop("text") for request in requests], {"text": "a"}, {})
    assert good == Result("a")
    assert isinstance(bad.error, KeyError)


def test_an_item_is_answered_before_the_next_attempt_can_reuse_its_result(run: Any) -> None:
    output = [0]

    def into_one_buffer(numbers: list[int]) -> list[list[int]]:
        (output[0],) = numbers
        return [output]

    assert run(into_one_buffer, 1, 2) == [Result([1]), Result([2])]


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("second", [lambda items: items, lambda items: "the model's version"])
def test_a_tuple_of_columns_is_refused_for_any_number_of_items(run: Any, count: int, second: Any) -> None:
    results = run(lambda items: (items, second(items)), *range(count))
    assert [type(result.error) for result in results] == [zcluster.InvalidInput] * count
    assert "zip" in str(results[0].error)


def test_a_tuple_of_results_is_checked_once_and_then_split() -> None:
    sizes = []

    def pairs(numbers: list[int]) -> tuple[list[int], ...]:
        sizes.append(len(numbers))
        return tuple([number, -number] for number in numbers)

    method = BatchedMethod(pairs, "f", Batching(8, 0))
    for _ in range(2):
        assert answers(method, [(1,), (2,)]) == [Result([1, -1]), Result([2, -2])]
    assert sizes == [2, 1, 1, 2]


def test_a_table_whose_brackets_take_columns_is_not_split_by_them(run: Any) -> None:
    class Table(list):
        columns = ("label", "score")

    results = run(lambda items: Table([items, items]), 1, 2)
    assert [type(result.error) for result in results] == [zcluster.InvalidInput] * 2


def test_a_single_item_is_not_tried_twice(run: Any) -> None:
    batches: list[Any] = []
    (result,) = run(lambda items: batches.append(items) or sys.exit(3), "a")
    assert isinstance(result.error, SystemExit) and batches == [["a"]]


@pytest.mark.parametrize("returned", [[1], [1, 2, 3], None, "ab", {0: 1, 1: 2}, {1, 2}, iter([1, 2])])
def test_anything_but_one_result_for_each_item_fails_the_batch(run: Any, returned: Any) -> None:
    results = run(lambda items: returned, 1, 2)
    assert [type(result.error) for result in results] == [zcluster.InvalidInput] * 2
    assert "Model.embed() returned" in str(results[0].error)


def test_each_parameter_gets_a_list() -> None:
    method = BatchedMethod(lambda a, b=2, *, c=3: list(zip(a, b, c, strict=True)), "f", Batching(8, 0))
    items = [method.item([1], {}), method.item([], {"c": 6, "a": 4, "b": 5})]
    assert answers(method, items) == [Result((1, 2, 3)), Result((4, 5, 6))]


@pytest.mark.parametrize(
    "options",
    [
        {"replicas": 0},
        {"replicas": (2, 1)},
        {"replicas": (0, 0)},
        {"replicas": (1, 2, 3)},
        {"replicas": "2"},
        {"balance": "fastest"},
        {"retries": -1},
        {"max_calls": 0},
        {"max_ongoing": 0},
        {"threads": 0},
        {"timeout": 0},
        {"idle": float("nan")},
        {"name": ""},
    ],
    ids=str,
)
def test_bad_options_of_a_service_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(zcluster.InvalidInput):
        zcluster.service(**options)(type("Model", (), {}))


def test_what_cannot_be_served_is_refused_when_it_is_decorated() -> None:
    class NeedsArgument:
        def __init__(self, path: str) -> None: ...

        def generate(self, prompts: list[str]) -> Any:
            yield prompts

    with pytest.raises(zcluster.InvalidInput, match="path"):
        zcluster.service(NeedsArgument)
    with pytest.raises(zcluster.WrongType):
        zcluster.service(len)
    with pytest.raises(zcluster.WrongType):
        zcluster.batched(32)
    with pytest.raises(zcluster.InvalidInput, match="generator"):
        zcluster.batched(NeedsArgument.generate)
    with pytest.raises(zcluster.InvalidInput, match="named parameters"):
        zcluster.batched(lambda self, *texts: texts)


def test_batches_that_max_ongoing_would_never_let_fill_are_refused() -> None:
    class Model:
        @zcluster.batched(size=8)
        def embed(self, texts: list[str]) -> list[str]:
            return texts

    with pytest.raises(zcluster.InvalidInput, match="at least 8"):
        zcluster.service(max_ongoing=4)(Model)


def test_only_a_replica_has_a_number() -> None:
    with pytest.raises(zcluster.Conflict, match="constructor"):
        zcluster.replica_number()


def test_a_plain_actor_refuses_a_batched_method_which_would_take_an_item_for_a_list() -> None:
    class Model:
        @zcluster.batched
        def embed(self, texts: list[str]) -> list[int]:
            return list(map(len, texts))

    assert Model().embed(["ab"]) == [2]
    with pytest.raises(zcluster.NotSupported, match="service"):
        Actors(None, DEFAULT).create(Model)


@pytest.mark.parametrize("text", ["ab", b"ab"])
def test_a_direct_call_refuses_a_text_in_place_of_a_list(text: Any) -> None:
    class Model:
        @zcluster.batched
        def embed(self, texts: list[str]) -> list[str]:
            return texts

        @zcluster.batched
        async def embed_async(self, texts: list[str]) -> list[str]:
            return texts

    assert Model().embed([text]) == asyncio.run(Model().embed_async([text])) == [text]
    with pytest.raises(zcluster.WrongType, match=r"embed\(\) is batched"):
        Model().embed(text)
    with pytest.raises(zcluster.WrongType, match=r"embed_async\(\) is batched"):
        asyncio.run(Model().embed_async(texts=text))

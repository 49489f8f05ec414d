"""The arguments and the output of `zcluster call`."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import numpy as np
import pytest

from zcluster.cli.shared.app import App
from zcluster.cli.work.call import _show, _wrapped
from zcluster.cli.work.jobs_controls import parse_call
from zcluster.jobs.model.shell_arguments import convert

pytestmark = pytest.mark.medium


@dataclass
class Point:
    x: int


@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize(
    ("annotation", "text", "expected"),
    [
        (str, "12345", "12345"),
        (int, "12345", 12345),
        (int, "1" * 30, int("1" * 30)),
        (int, "many", "many"),
        (Decimal, "0.10", Decimal("0.10")),
        (date, "2030-01-31", date(2030, 1, 31)),
        (Point, '{"x": 1}', Point(1)),
        (np.ndarray, "[1, 2]", [1, 2]),
        ("OnlyForTypeCheckers", "[1]", [1]),
    ],
)
def test_an_argument_gets_its_annotated_type_if_it_fits(annotation, text, expected, is_batched) -> None:
    def method(value): ...

    method.__annotations__["value"] = list[annotation] if is_batched else annotation
    args, _ = parse_call([text], [])
    (value,) = convert(method, [_wrapped(args[0])], {}, is_batched).args
    assert repr(value) == repr(expected)


def test_a_long_array_is_printed_whole(capfd) -> None:
    _show(App(), "Model.embed", {"vector": np.arange(2000)})
    assert capfd.readouterr().out == f'{{"vector": {list(range(2000))}}}\n'

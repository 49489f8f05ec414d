"""Everything about a task option follows from its row in the table."""

import inspect

import pytest

import zcluster
from zcluster.tasks.options import CLUSTER, DASK, OPTIONS, RAY, TaskOption, TaskOptions, apply_options, count
from zcluster.tasks.protocol import DEFAULT, Options


@pytest.fixture
def toys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(OPTIONS, "weight", TaskOption("a toy", count, default=1))
    monkeypatch.setitem(OPTIONS, "colour", TaskOption("another toy", count, default=0, backends=(CLUSTER, DASK)))


@pytest.mark.parametrize(
    "wrong",
    [
        {"timeout": -1},
        {"timeout": "5"},
        {"timeout": float("nan")},
        {"retries": -1},
        {"retries": 1.5},
        {"backoff": True},
        {"priority": "high"},
        {"priority": 2**31},
        {"name": 5},
        {"output": "nowhere"},
        {"output": ["log"]},
    ],
)
def test_bad_value_is_refused(wrong: dict[str, object]) -> None:
    with pytest.raises(zcluster.InvalidInput, match=next(iter(wrong))):
        apply_options(DEFAULT, wrong)


def test_unknown_option_is_a_type_error_that_lists_the_known_ones() -> None:
    with pytest.raises(TypeError, match=r"'retry'.*retries"):
        apply_options(DEFAULT, {"retry": None})


def test_later_options_add_to_earlier_ones() -> None:
    first = apply_options(DEFAULT, {"timeout": 2, "name": "first"})
    second = apply_options(first, {"timeout": None, "retries": 3, "name": "second"})
    assert second == Options(timeout_ns=2 * 10**9, retries=3, name="second")


def test_declared_defaults_are_those_of_the_protocol() -> None:
    assert apply_options(DEFAULT, {name: option.default for name, option in OPTIONS.items()}) == DEFAULT


@pytest.mark.usefixtures("toys")
def test_option_without_a_field_travels_in_extra_until_it_is_reset() -> None:
    both = apply_options(DEFAULT, {"weight": 0, "colour": 2})
    assert both.extra == (("colour", 2), ("weight", 0))
    assert apply_options(both, {"weight": 1, "colour": 0}) == DEFAULT


@pytest.mark.usefixtures("toys")
def test_backend_refuses_an_option_that_does_not_name_it() -> None:
    assert apply_options(DEFAULT, {"colour": 2, "timeout": 0}, DASK).get("colour") == 2
    for backend, change in ((RAY, {"colour": 2}), (DASK, {"weight": 0}), (DASK, {"timeout": 1})):
        with pytest.raises(zcluster.NotSupported, match=f"{backend}.*{next(iter(change))}"):
            apply_options(DEFAULT, change, backend)


def test_help_shows_every_option() -> None:
    parameters = inspect.signature(zcluster.Client.options).parameters
    for name in TaskOptions.__annotations__:
        assert parameters[name].default is None
        assert f"{name}: {OPTIONS[name].description.splitlines()[0]}" in str(zcluster.Client.options.__doc__)

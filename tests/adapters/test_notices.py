"""A call for Dask or Ray gets one notice if it may miss a change of the program's modules, and otherwise none."""

from __future__ import annotations

import functools
import gc
import importlib
import sys
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from zcluster.adapters import notices
from zcluster.adapters.calls import pack
from zcluster.adapters.tasks import AdapterBackend
from zcluster.tasks.protocol import Options

RATES = """
from __future__ import annotations
import abc, logging
from dataclasses import dataclass

log = logging.getLogger(__name__)
RATE = 1
TABLE = {"tea": [2]}

@dataclass
class Order(abc.ABC):
    count: int = 1

def configure(rate):
    global RATE
    RATE = rate
"""
PRICING = """
import noticed_rates as rates

def price(amount):
    return amount * rates.RATE
"""
CHANGES = {
    "rates.RATE = 2": "RATE",
    "rates.configure(2)": "RATE",
    "rates.TABLE['tea'].append(3)": "TABLE",
    "rates.Order.count = 2": "Order.count",
    "rates.configure = lambda rate: None": "configure",
    "rates.NEW = 1": "NEW",
}


@pytest.fixture
def pricing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    (tmp_path / "noticed_rates.py").write_text(RATES)
    (tmp_path / "noticed_pricing.py").write_text(PRICING)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(notices, "_given", {notices.Difference.SETUP})  # other tests set up libraries
    monkeypatch.setattr(notices, "_unchanged", {})
    notices._own_packages.cache_clear()
    yield importlib.import_module("noticed_pricing")
    del sys.modules["noticed_pricing"], sys.modules["noticed_rates"]


@pytest.fixture
def told(capsys: pytest.CaptureFixture[str]) -> Callable[..., str]:
    client_notices = functools.cache(lambda: notices.Notices("Dask", shows_output=False))

    def examine(function: Any, *arguments: Any) -> str:
        client_notices().examine(function, pack("Dask", function, arguments, {}))
        return capsys.readouterr().err

    return examine


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_change_gets_one_notice(change: str, is_late: bool, pricing: Any, told: Callable[..., str]) -> None:
    if is_late:
        assert told(pricing.price, 10) == ""
    exec(change, {"rates": pricing.rates})
    assert told(abs, 10) == ""
    assert f"noticed_rates.{CHANGES[change]}. Pass" in told(pricing.price, 10)
    assert told(pricing.price, 10) == ""


@pytest.mark.parametrize("call", ["lambda: pricing.price(1),", "repr, pricing.rates.Order()"])
def test_module_is_found_through_globals_and_arguments(call: str, pricing: Any, told: Callable[..., str]) -> None:
    pricing.rates.RATE = 2
    assert "noticed_rates.RATE" in told(*eval(call, {"pricing": pricing, "__name__": "__main__"}))


def test_end_of_a_word_names_no_module(pricing: Any, told: Callable[..., str]) -> None:
    pricing.rates.RATE = 2
    assert told(len, "unnoticed_rates") == ""


@pytest.mark.usefixtures("pricing")
def test_changed_class_of_the_script_gets_a_notice(told: Callable[..., str]) -> None:
    config: Any = type("Config", (), {"__module__": "__main__", "rate": 1})
    task = eval("lambda: Config.rate", {"Config": config, "__name__": "__main__"})
    assert told(task) + told(task) == ""
    config.rate = 2
    assert "another value of Config.rate" in told(task)


@pytest.mark.usefixtures("pricing")
@pytest.mark.parametrize(
    "body", ["return TABLE[0]", "out = TABLE; out[0] = 1", "TABLE[0].append(1)", "TABLE[0] += out"]
)
def test_only_a_global_that_may_be_written_gets_a_notice(body: str, told: Callable[..., str]) -> None:
    script = {"TABLE": {0: [1]}, "__name__": "__main__"}
    exec(f"def task(out): {body}", script)
    assert ("globals (TABLE)" in told(script["task"], [])) != body.startswith("return")


def test_notices_can_be_hidden(pricing: Any, told: Callable[..., str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_ADAPTER_NOTICES", "0")
    pricing.rates.RATE = 2
    assert told(pricing.price, 10) == ""


def test_unchanged_constant_is_examined_once(pricing: Any, told: Callable[..., str]) -> None:
    told(pricing.price, 10)
    with mock.patch.object(notices, "is_light", wraps=notices.is_light) as is_light:
        told(pricing.price, 10)
    is_light.assert_called_once_with(pricing.rates.TABLE, plain=True)


@pytest.mark.parametrize("in_closure", [False, True])
def test_waiting_call_keeps_no_original_alive(in_closure: bool, pricing: Any) -> None:
    """A small pickle may stand for much memory, as that of a row of a large array does."""
    adapter = mock.Mock(notices=notices.Notices("Dask", shows_output=False))
    adapter.name = "Dask"

    def submit() -> tuple[Any, weakref.ref[Any]]:
        order = pricing.rates.Order()
        call = (lambda: order, ()) if in_closure else (repr, (order,))
        return AdapterBackend(adapter).submit(*call, {}, Options(), 0), weakref.ref(order)

    future, original = submit()
    gc.collect()
    assert not future.done()
    assert original() is None

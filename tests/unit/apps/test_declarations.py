"""The decorator `consumer`, and finding what a module declares."""

from __future__ import annotations

import functools
import threading
from types import ModuleType
from unittest.mock import Mock

import pytest

import zcluster
from zcluster.apps.application import Application
from zcluster.apps.contents import Contents


def module_with(name: str = "shop", **attributes: object) -> ModuleType:
    module = ModuleType(name)
    vars(module).update(attributes)
    return module


def new_consumer(group: str = "billing"):
    return zcluster.consumer("orders", group=group)(lambda batch: batch[0])


def generator(batch):
    yield


@pytest.mark.parametrize(
    ("options", "function", "message"),
    [
        ({"members": 2}, None, "needs partitions=2"),
        ({"members": 0}, None, "members"),
        ({"group": ""}, None, "name of a group"),
        ({"dead_letters": "orders"}, None, "another stream"),
        ({"timeout": -1}, None, "timeout"),
        ({}, generator, "is a generator"),
        ({}, lambda: None, "with one argument"),
        ({}, dict, "decorates a function"),
    ],
)
def test_a_consumer_that_could_not_run_is_refused(options, function, message) -> None:
    with pytest.raises((zcluster.InvalidInput, zcluster.WrongType), match=message):
        zcluster.consumer("orders", **{"group": "billing"} | options)(function or (lambda batch: None))


def test_a_function_stays_callable_and_is_one_consumer_only() -> None:
    function = new_consumer()
    assert function([1, 2]) == 1
    with pytest.raises(zcluster.InvalidInput, match="already the consumer 'orders/billing'"):
        zcluster.consumer("refunds", group="billing")(function)


def test_declarations_are_found_through_submodules_aliases_and_wrappers() -> None:
    bill, inner = new_consumer(), new_consumer("audit")
    traced = functools.wraps(inner)(lambda batch: inner(batch[1:]))
    contents = Contents(module_with(bill=bill, alias=bill, audit=module_with("shop.audit", traced=traced)))
    assert list(contents.declarations) == [bill, traced]
    assert contents.code is None and contents.names("consumer") == ("orders/audit", "orders/billing")


def test_two_functions_cannot_be_the_same_consumer() -> None:
    with pytest.raises(zcluster.Conflict, match="both the consumer 'orders/billing'"):
        Contents(module_with(first=new_consumer(), second=new_consumer()))


def test_a_declaration_that_the_module_does_not_lead_to_is_named() -> None:
    forgotten = new_consumer("forgotten")
    warnings = list(Contents(module_with(bill=new_consumer())).warnings())
    assert "The consumer orders/forgotten is not deployed; to run it, import it in shop" in warnings
    assert not any("forgotten" in warning for warning in Contents(module_with(forgotten=forgotten)).warnings())


def test_a_declaration_that_its_own_module_has_lost_is_an_error() -> None:
    new_consumer("lost").__module__ = "careless"
    Contents(module_with(bill=new_consumer())).require_complete()
    with pytest.raises(zcluster.InvalidInput, match="careless declares the consumer orders/lost"):
        Contents(module_with("careless", bill=new_consumer())).require_complete()


def test_a_module_must_declare_something() -> None:
    with pytest.raises(zcluster.InvalidInput, match="no job function, service or consumer in shop"):
        Contents(module_with())


def test_the_parts_that_are_still_starting_are_named() -> None:
    seen, is_alone = [], threading.Event()

    def on_progress(names: tuple[str, ...]) -> None:
        seen.append(names)
        if len(names) == 1:
            is_alone.set()

    contents = Contents(module_with(quick=new_consumer("quick"), slow=new_consumer("slow")))
    application = Application(Mock(**{"systems.tasks.spec": None}), contents)
    application.parts = [
        Mock(prepare=is_alone.wait if one.group == "slow" else Mock()) for one in contents.declarations.values()
    ]
    application.prepare(on_progress)
    assert seen == [("consumer orders/quick", "consumer orders/slow"), ("consumer orders/slow",)]

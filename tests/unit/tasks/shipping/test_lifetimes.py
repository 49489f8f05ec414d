"""Once the program has dropped an object, a new one with the same `id` does not pass for it."""

import io
import multiprocessing
import sys
import types
from multiprocessing import managers

from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals.exports import Exports
from zcluster.tasks.shipping.globals.inherited import Inheritance, find
from zcluster.tasks.shipping.globals.lifetimes import can_hold_weakly


class Box:
    pass


def test_a_dropped_object_of_a_module_loses_its_name(monkeypatch):
    module = types.ModuleType("boxes")
    monkeypatch.setitem(sys.modules, "boxes", module)
    module.box = Box()
    name, exports = GlobalName("boxes", "box"), Exports()
    exports.offer(name, module.box)
    exports.fix_own(lambda value: True)
    assert exports.name_of(module.box) == name
    module.box = None
    assert not exports.own


def test_an_inherited_resource_is_known_only_while_it_lives():
    inheritance, file, later = Inheritance("lifetimes", None), io.RawIOBase(), Box()
    reduction = inheritance.keep(file, opaque=True)
    inheritance.let_go()
    assert inheritance.reduction(file) == reduction and find(*reduction[1]) is file
    del file
    assert not inheritance.objects and not inheritance.weak_objects
    inheritance._opaque = {id(later)}  # as if it had got the file's address
    assert inheritance.reduction(later) is None and not inheritance.is_opaque(later)


def test_a_connection_or_a_proxy_is_kept_alive():
    reader, writer = multiprocessing.Pipe()
    with reader, writer:
        assert not can_hold_weakly(reader)
    assert not can_hold_weakly(object.__new__(type("OwnProxy", (managers.NamespaceProxy,), {})))
    assert can_hold_weakly(Box()) and not can_hold_weakly([])

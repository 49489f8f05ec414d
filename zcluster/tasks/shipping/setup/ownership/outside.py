"""The names of data that the script, a notebook's cells and tests use. Such data always follows the program.

Where the owner of an attribute is not known, the name alone counts, which errs towards following.

In cells and tests, the name alone always counts. Naming an object names all its fields, unless the script only takes
single fields from it, as in `audit.state.limit`. A script on standard input, or at a prompt, counts as naming all
public data of the modules that it imports.
"""

import re
import sys
import types
import weakref
from collections.abc import Callable
from typing import Any, Final

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.globals.changes import ChangeDetector
from zcluster.tasks.shipping.pickling.bytecode import names_in
from zcluster.tasks.shipping.pickling.value_types import ABSENT
from zcluster.tasks.shipping.setup import own_modules
from zcluster.tasks.shipping.setup.own_modules import OwnModule
from zcluster.tasks.shipping.setup.ownership import places
from zcluster.tasks.shipping.setup.ownership.data_flow import Mention, mentions_of_data
from zcluster.tasks.shipping.setup.ownership.places import Kind, Value

_names: Final[weakref.WeakKeyDictionary[OwnModule, set[str]]] = weakref.WeakKeyDictionary()
_unreached: Final[dict[str, OwnModule]] = {}
_mentions: Final[weakref.WeakKeyDictionary[script.Script, dict[str, set[Mention]]]] = weakref.WeakKeyDictionary()


def is_named_by_script(name: str, is_same: Callable[[Value], bool], *, or_a_field: bool = True) -> bool:
    """Return whether the script uses an attribute of this name.

    Args:
        is_same: decides, if it is known which attribute the script means.
        or_a_field: it also counts if the script only takes another attribute from it.
    """
    source = script.current()
    if source not in _mentions:
        _mentions[source] = mentions_of_data(source.body)
    for mention in _mentions[source].get(name, ()):
        value, path = Value(Kind.OBJECT), mention.owner
        if path:
            value = places.variable(sys.modules if mention.is_imported else script.namespace(), path[0])
        for step in path[1:]:
            value = places.attribute(value, step) if _is_known(value) else value
        is_meant = not _is_known(value) or is_same(places.attribute(value, name))
        if is_meant and (or_a_field or not mention.is_on_the_way):
            return True
    return False


def _is_known(value: Value) -> bool:
    return value.kind is Kind.OBJECT and value.thing is not ABSENT and value.thing is not None


def is_named_without_script(name: str) -> bool:
    """Return whether a cell, an interactive session or a test may name an attribute."""
    pattern = re.compile(rf"(\.|\bimport\b.*\b|[\"']){re.escape(name)}\b(?!\()")
    if any(name in cell and pattern.search(cell) for cell in cells()):
        return True
    if not script.current().body:
        main = script.namespace().copy()
        functions = [value for value in main.values() if own_modules.is_own_function(value)]
        if name in main or any(name in names_in(function.__code__) for function in functions):
            return True
    return any(name in _names_in_test(own) for own in modules() if is_test(own))


def is_source_hidden() -> bool:
    """Return whether the user writes the top level, but zcluster cannot read it: on standard input, or at a prompt."""
    source, file = script.current(), script.namespace().get("__file__")
    is_typed = file in (None, "<stdin>") or hasattr(sys, "ps1")
    return not source.body and not cells() and (source.edited or is_typed)


def cells() -> list[str]:
    history = _history()
    return [cell for cell in history or () if type(cell) is str]


def _history() -> list[Any] | None:
    history = script.namespace().get("In")
    return history if type(history) is list else None


def watch(detector: ChangeDetector) -> None:
    """Count it as a change when an interactive program may have named more."""
    history = _history()
    if history is not None:
        detector.add_length(history)
    elif not script.current().body:
        detector.add_length(script.namespace())


def moment() -> object:
    """Return a value that is equal for as long as no more can have been named."""
    return script.current(), len(_history() or ()), len(script.namespace()), len(sys.modules)


def modules() -> list[OwnModule]:
    """Return the own modules. Those that no task has reached, such as tests, stay unknown to `own_modules`."""
    loaded = own_modules.loaded()
    sent = own_modules.current(loaded)
    for name in _unreached.keys() - loaded.keys():
        del _unreached[name]
    found = []
    for name, module in loaded.items():
        own = sent.get(name) or own_modules.known().get(name) or _unreached.get(name)
        if own is None or own.spec is not module.__spec__:
            own = _unreached[name] = OwnModule(module, 0)
        found.append(own)
    return found


def is_test(own: OwnModule) -> bool:
    """Return whether pytest has loaded a module, or it defines a test case or test functions."""
    if not own.is_sent and "pytest" in type(own.spec.loader).__module__:
        return True
    case = getattr(sys.modules.get("unittest"), "TestCase", ())
    for name, value in vars(own.module).copy().items():
        is_case = issubclass(type(value), type) and issubclass(value, case)
        is_function = "pytest" in sys.modules and type(value) is types.FunctionType and name.startswith("test")
        if (is_case or is_function) and value.__module__ == own.spec.name:
            return True
    return False


def _names_in_test(own: OwnModule) -> set[str]:
    if own not in _names:
        _names[own] = {name.rpartition(".")[2] for name in names_in(own.code)}
    return _names[own]

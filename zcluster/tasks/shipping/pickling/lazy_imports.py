"""Send the lazy imports of Python 3.15 as statements, and find what they stand for without importing anything.

Until its first use, the name of a lazy import holds a `LAZY` object, whose repr has a dotted name. That is the same for
`import a.b` and `from a import b`, so the functions here also need the name of the variable.
"""

import sys
import weakref
from collections.abc import Container
from typing import Any

from zcluster.tasks.shipping.pickling.plain import Evaluated
from zcluster.tasks.shipping.pickling.value_types import LAZY, is_module, own_attributes


def dotted_name(lazy: Any) -> str:
    return repr(lazy).split("'")[1]


def peek(variable: str, value: Any) -> Any:
    """Return what a variable gives when it is used, or else a lazy import if that would need to import something."""
    seen = set()
    while type(value) is LAZY and value not in seen:  # a package may offer a name by a lazy import of its own
        seen.add(value)
        name = dotted_name(value)
        parent, _, last = name.rpartition(".")
        module = sys.modules.get(name, value)
        found = own_attributes(sys.modules.get(parent)).get(last, module)
        is_package = found is module and variable == name.partition(".")[0] != last
        variable, value = last, sys.modules.get(variable, value) if is_package else found
    return value


def is_or_gives(variable: str, before: Any, value: Any) -> bool:
    """Return whether a variable has its earlier value. Using a lazy import replaces that, but is no assignment."""
    return before is value or peek(variable, before) is value


def statement_of(variable: str, lazy: Any, aliases: Container[str]) -> Evaluated:
    """Return an object that unpickles as the same lazy import. See `Script.aliases`, which may be empty."""
    name = dotted_name(lazy)
    package, (parent, _, last) = name.partition(".")[0], name.rpartition(".")
    is_plain = variable == package and (name in aliases or (variable not in aliases and variable != last))
    statement = f"import {name}" if is_plain or not parent else f"from {parent} import {last}"
    return Evaluated(declare, f"lazy {statement}", waiting_in(package))


def is_waiting(owner: Any, name: str) -> bool:
    """Return whether reading a module's attribute would resolve a lazy import."""
    attributes = own_attributes(owner)
    if name in attributes:
        return type(attributes[name]) is LAZY
    return f"{attributes.get('__name__')}.{name}" in getattr(sys, "lazy_modules", ())


def waiting_in(package: str) -> list[str]:
    """Return the lazily imported submodules of a package. The interpreter keeps them, and no variable does."""
    return sorted(name for name in getattr(sys, "lazy_modules", set()).copy() if name.startswith(f"{package}."))


def declare(statement: str, submodules: list[str]) -> Any:
    """Import the submodules lazily, run an import statement, and return what it binds. Pickles call this."""
    exec("".join(f"lazy import {name}\n" for name in submodules), {})
    namespace: dict[str, Any] = {}
    # Python would take the attribute of a loaded module at once, which may be before the program's value is there.
    hidden = {name: sys.modules[name] for name in statement.split()[2:3] if is_module(sys.modules.get(name))}
    try:
        sys.modules.update({name: weakref.proxy(module) for name, module in hidden.items()})
        exec(statement, namespace)
    finally:
        sys.modules.update(hidden)
    return namespace.popitem()[1]

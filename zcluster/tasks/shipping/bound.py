"""Recognize a `partial`, a bound method or a callable object that is like one that was submitted before.

Such a callable carries data, and is often a new object at each submit. But if its pickle names the same code as an
earlier one, it needs the same context. If its data is the same too, it also has the same definition.

A callable object is recognized only if it is the same in both respects, and only without running any of its code.
"""

import io
import pickle
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Final

from zcluster.tasks.shipping.pickling import reducers
from zcluster.tasks.shipping.pickling.plain import plain_pickle
from zcluster.tasks.shipping.pickling.value_types import is_frozen, is_plain_instance

BOUND: Final = (partial, MethodType)
_HOOKS: Final = frozenset(
    ("__reduce_ex__", "__reduce__", "__getstate__", "__getnewargs__", "__getnewargs_ex__", "__getattribute__")
)


class _ObjectPickler(pickle.Pickler):
    """Pickles one object that holds only built-in data, functions and classes."""

    root: object

    def reducer_override(self, value: Any) -> Any:
        if value is not self.root and type(value) not in (FunctionType, type):
            raise pickle.PicklingError
        return NotImplemented


def is_bound(function: Any) -> bool:
    """Return whether a callable is of a kind that can be recognized."""
    return type(function) in BOUND or is_plain_object(function)


def is_plain_object(function: Any) -> bool:
    """Return whether this is a mutable instance of a class that has no pickling methods of its own."""
    kind = type(function)
    if kind in BOUND or type(kind) is not type or is_frozen(function) or not is_plain_instance(function):
        return False
    return all(_HOOKS.isdisjoint(vars(base)) for base in kind.__mro__[:-1]) and not reducers.is_registered(kind)


def bare_function(function: Any) -> Any:
    """Return the function inside a `partial` or a bound method, or a plain object's class, or else the callable."""
    if is_plain_object(function):
        return type(function)
    if type(function) is partial:
        function = function.func
    if type(function) is MethodType:
        function = function.__func__
    return function


def key_of_bound(function: Any) -> tuple[int, int]:
    """Return a key that is equal for the partials of one function, or for the objects of one class and method."""
    if type(function) not in BOUND:
        return id(type(function)), 0
    return id(bare_function(function)), id(type(function.__self__) if type(function) is MethodType else partial)


def fingerprint(function: Any) -> bytes:
    """Return the standard pickle, which is ten times faster than ours. Empty unless all bound data is built-in."""
    if type(function) not in BOUND:
        return _fingerprint_of_object(function)
    if type(function) is MethodType and reducers.is_registered(type(function.__self__)):
        return b""
    try:
        data = plain_pickle(function)
    except Exception:
        return b""
    # The two names are `partial` and the function, or `getattr` and the class.
    return data if data.count(pickle.STACK_GLOBAL + pickle.MEMOIZE) == 2 else b""


def _fingerprint_of_object(function: Any) -> bytes:
    file = io.BytesIO()
    pickler = _ObjectPickler(file, 5)
    pickler.root = function
    try:
        pickler.dump(function)
    except Exception:
        return b""
    return file.getvalue()

"""Reducers for objects of the standard library and of msgspec that neither `pickle` nor cloudpickle can write."""

from __future__ import annotations

import _thread
import contextvars
import dataclasses
import functools
import itertools
import operator
import os
import struct
import sys
import threading
import types
import typing
import weakref
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from zcluster.tasks.shipping.pickling import caches, cloudpickle_internals
from zcluster.tasks.shipping.pickling.modules import goes_by_value
from zcluster.tasks.shipping.pickling.value_types import SENTINEL

Reducer = Callable[[Any], Any]


def make_cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return caches.watch(functools.lru_cache(**parameters)(function))


def _reduce_cached(function: Any) -> Any:
    return make_cached, (function.__wrapped__, function.cache_parameters()), attributes_of(caches.watch(function))


def attributes_of(function: Any) -> dict[str, Any]:
    """Return a function's `__dict__`, without the lazy annotations that `functools.wraps` copies."""
    return {name: one for name, one in vars(function).items() if name != "__annotate__" and not caches.is_counter(one)}


def _reduce_weak(mapping: Any) -> Any:
    return type(mapping), (dict(mapping),)


def _reduce_reference(reference: weakref.ref[Any]) -> Any:
    """Reduce a weak reference. A dead one refers to a temporary set, so it is dead after unpickling too."""
    return weakref.ref, (set() if reference() is None else reference(),)


def make_context_variable(name: str, default: tuple[Any, ...], value: tuple[Any, ...] = ()) -> Any:
    """Rebuild a `ContextVar`. `default` and `value` each hold one item, or none if the variable lacks it."""
    variable = contextvars.ContextVar(name, default=default[0]) if default else contextvars.ContextVar(name)
    if value:
        variable.set(value[0])
    return variable


def _value_in(context: contextvars.Context, variable: contextvars.ContextVar[Any]) -> tuple[Any, ...]:
    """Return a variable's value in a context as a tuple of one item, or (). An empty context gives its default."""
    try:
        return (context.run(variable.get),)
    except LookupError:
        return ()


def _reduce_context_variable(variable: contextvars.ContextVar[Any]) -> Any:
    current = contextvars.copy_context()
    value = (current[variable],) if variable in current else ()
    return make_context_variable, (variable.name, _value_in(contextvars.Context(), variable), value)


def set_attributes(target: Any, attributes: dict[str, Any]) -> None:
    for name, value in attributes.items():
        setattr(target, name, value)


def _reduce_thread_local(local: threading.local) -> Any:
    """Reduce a `threading.local`. A subclass that takes arguments cannot be rebuilt, since they are hidden."""
    return type(local), (), dict(vars(local)), None, None, set_attributes


def _reduce_count(counter: itertools.count[Any]) -> Any:
    """Reduce an `itertools.count` to its current position and step, which are read from its repr."""
    import ast

    return itertools.count, ast.literal_eval(f"({repr(counter)[len('count(') : -1]},)")


# -- typing ------------------------------------------------------------------------------------------------------------
def make_new_type(name: str, supertype: Any, module: str, number: str) -> Any:
    """Return this process's NewType of that number, so that one that comes back from a task is the original."""
    make: Any = typing.NewType
    kind = make(name, supertype)
    kind.__module__ = module
    return cloudpickle_internals.give_number(kind, number)


def _reduce_new_type(kind: Any) -> Any:
    if _has_importable_name(kind):
        return kind.__name__
    return make_new_type, (kind.__name__, kind.__supertype__, kind.__module__, cloudpickle_internals.class_number(kind))


def _reduce_parameter(parameter: Any) -> Any:
    if _has_importable_name(parameter):
        return parameter.__name__
    return functools.partial(parameter.__class__, **_default_option(parameter)), (parameter.__name__,)


def _default_option(parameter: Any) -> dict[str, Any]:
    """Return the keyword argument for the default of a type parameter, if it has one."""
    if parameter.has_default():
        return {"default": _lazy_type(parameter, "__default__", Any)}
    return {}


def _lazy_type(owner: Any, attribute: str, fallback: Any) -> Any:
    """Return a lazily evaluated attribute, or `fallback` if it names a type that only type checkers import."""
    try:
        return getattr(owner, attribute)
    except NameError:
        return fallback


def _has_importable_name(value: Any) -> bool:
    module = sys.modules.get(value.__module__)
    return value.__module__ != "__main__" and getattr(module, value.__name__, None) is value


def make_alias(name: str, module: str, parameters: list[str]) -> Any:
    """Return a `type` alias whose value is set later, as it may refer to the alias."""
    namespace: dict[str, Any] = {"__name__": module}
    listed = f"[{', '.join(parameters)}]" if parameters else ""
    exec(f"type {name}{listed} = __value__", namespace)
    _unfinished_aliases[id(namespace[name])] = namespace
    return namespace[name]


def set_alias(alias: Any, value: tuple[Any]) -> None:
    """Give an alias from `make_alias` its value, which the alias reads lazily from its namespace."""
    _unfinished_aliases.pop(id(alias))["__value__"] = value[0]


_unfinished_aliases: Final[dict[int, dict[str, Any]]] = {}


def _reduce_alias(alias: Any) -> Any:
    if _has_importable_name(alias):
        return alias.__name__
    value = _lazy_type(alias, "__value__", Any)
    parameters = alias.__type_params__
    if parameters and f"{alias.__name__}[" not in repr(value):
        return functools.partial(alias.__class__, type_params=parameters), (alias.__name__, value)
    stars = {typing.TypeVarTuple: "*", typing.ParamSpec: "**"}
    names = [stars.get(type(parameter), "") + parameter.__name__ for parameter in parameters]
    return make_alias, (alias.__name__, alias.__module__, names), (value,), None, None, set_alias


def _reduce_forward_reference(reference: Any) -> Any:
    make = functools.partial(reference.__class__, module=reference.__forward_module__)
    return make, (reference.__forward_arg__,)


# -- sentinels ---------------------------------------------------------------------------------------------------------
_sentinels: Final[dict[str, Any]] = {}
"""Those that have been sent or received, by a token that all processes share. They allow no weak references."""
_tokens: Final[dict[Any, str]] = {}


def make_sentinel(name: str, shown: str, module: str, token: str) -> Any:
    """Return this process's sentinel with that token, so that one that comes back from a task is the original."""
    made = SENTINEL(name, repr=shown)
    made.__module__ = module
    _tokens.setdefault(_sentinels.setdefault(token, made), token)
    return _sentinels[token]


def _reduce_sentinel(value: Any) -> Any:
    if not goes_by_value(str(value.__module__)):
        return value.__name__
    token = _tokens.setdefault(value, os.urandom(8).hex())
    _sentinels[token] = value
    return make_sentinel, (value.__name__, repr(value), value.__module__, token)


# -- ctypes ------------------------------------------------------------------------------------------------------------
def derived_ctype(cls: Any) -> Any:
    """Return how to make a metaclass or an array, pointer or function type of `ctypes`; None for other classes."""
    ctypes = sys.modules.get("ctypes")
    if ctypes is None:
        return None
    for example in (ctypes.Structure, ctypes.Union, ctypes.Array, ctypes._Pointer, ctypes._CFuncPtr, ctypes.c_int):
        if cls is type(example):
            return type, (example,)
    if cls.__bases__ == (ctypes.Array,) and cls is cls._type_ * cls._length_:
        return operator.mul, (cls._type_, cls._length_)
    if cls.__bases__ == (ctypes._Pointer,) and cls.__name__.startswith("LP_"):
        return ctypes.POINTER, (cls._type_,)
    if cls.__qualname__ == "CFUNCTYPE.<locals>.CFunctionType":
        return ctypes.CFUNCTYPE, (cls._restype_, *cls._argtypes_)
    return None


def _signature(function: Any) -> dict[str, Any]:
    """Return the `restype`, and any `argtypes` and `errcheck`, of a `ctypes` function."""
    names = ("restype", "argtypes", "errcheck")
    return {name: getattr(function, name) for name in names if name == "restype" or getattr(function, name) is not None}


def set_signatures(library: Any, signatures: dict[str, dict[str, Any]]) -> None:
    for name, signature in signatures.items():
        set_attributes(getattr(library, name), signature)


def make_property(kind: type[property], *accessors: Any) -> property:
    made = property.__new__(kind)
    property.__init__(made, *accessors)
    return made


def set_dictionary(target: Any, attributes: dict[str, Any]) -> None:
    object.__getattribute__(target, "__dict__").update(attributes)


def reduce_to_dictionary(value: Any) -> Any:
    """Reduce an instance without calling `__new__`, `__getstate__`, `__setstate__` or `__getattr__` of its class."""
    return object.__new__, (type(value),), dict(vars(value)), None, None, set_dictionary


def reduce_decorated(value: Any) -> Any:
    """Reduce a decorator's instance to its attributes, including those in slots."""
    state = object.__getstate__(value)
    if type(state) is tuple:
        return object.__new__, (type(value),), attributes_of(value) | state[1], None, None, set_attributes
    return object.__new__, (type(value),), attributes_of(value), None, None, set_dictionary


def _reduce_type_variable(variable: Any) -> Any:
    """Reduce a type variable, including those of `class Box[T]`, which cloudpickle does not know."""
    if not getattr(variable, "__infer_variance__", False):
        return cloudpickle_internals.reducers()[typing.TypeVar](variable)
    bound = _lazy_type(variable, "__bound__", Any)
    make = functools.partial(variable.__class__, bound=bound, infer_variance=True, **_default_option(variable))
    return make, (variable.__name__, *_lazy_type(variable, "__constraints__", ()))


def reduce_by_base(value: Any) -> Any:
    """Reduce the objects whose exact type is not known in advance.

    Returns:
        NotImplemented for all others.
    """
    kind = type(value)
    if issubclass(kind, threading.local) and kind.__reduce__ is object.__reduce__:
        code = getattr(kind.__init__, "__code__", None)
        if code is None or code.co_argcount == 1:
            return _reduce_thread_local(value)
    if issubclass(kind, property) and kind is not property and kind.__reduce__ is object.__reduce__:
        return make_property, (kind, value.fget, value.fset, value.fdel), getattr(value, "__dict__", None)
    if kind.__module__ != "ctypes":
        return NotImplemented
    ctypes = sys.modules["ctypes"]
    if kind is ctypes.CDLL:
        signatures = {name: _signature(one) for name, one in vars(value).items() if type(one) is value._FuncPtr}
        make = functools.partial(kind, use_errno=bool(value._FuncPtr._flags_ & ctypes._FUNCFLAG_USE_ERRNO))
        return make, (value._name,), signatures, None, None, set_signatures
    if kind.__qualname__ == "CDLL.__init__.<locals>._FuncPtr" and hasattr(value, "__name__"):
        return operator.getitem, (value._objects["0"], value.__name__), _signature(value), None, None, set_attributes
    return NotImplemented


# -- msgspec -----------------------------------------------------------------------------------------------------------
_CODEC_OPTIONS: Final = (
    *("type", "strict", "dec_hook", "ext_hook", "float_hook"),
    *("enc_hook", "decimal_format", "uuid_format", "order"),
)


def _reduce_codec(codec: Any) -> Any:
    options = {name: getattr(codec, name) for name in _CODEC_OPTIONS if hasattr(codec, name)}
    return functools.partial(codec.__class__, **options), ()


UNNAMED_TYPES: Final[dict[type, Callable[[], Any]]] = {_thread.LockType: threading.Lock}
"""Types that have no importable name in some versions of Python, each with a function that makes an instance."""


def type_made_by(make: Callable[[], Any]) -> type:
    return type(make())


def _reduce_to_name(name: str, _singleton: object) -> str:
    return name


REDUCERS: Final[dict[type, Reducer]] = {
    **dict.fromkeys((msgspec.json.Encoder, msgspec.json.Decoder), _reduce_codec),
    **dict.fromkeys((msgspec.msgpack.Encoder, msgspec.msgpack.Decoder), _reduce_codec),
    functools._lru_cache_wrapper: _reduce_cached,
    weakref.WeakKeyDictionary: _reduce_weak,
    weakref.WeakValueDictionary: _reduce_weak,
    contextvars.ContextVar: _reduce_context_variable,
    struct.Struct: lambda layout: (struct.Struct, (layout.format,)),
    types.DynamicClassAttribute: lambda one: (types.DynamicClassAttribute, (one.fget, one.fset, one.fdel)),
    functools.partialmethod: reduce_to_dictionary,
    typing.TypeVar: _reduce_type_variable,
    typing.NewType: _reduce_new_type,
    typing.ParamSpec: _reduce_parameter,
    typing.TypeVarTuple: _reduce_parameter,
    typing.ParamSpecArgs: lambda one: (getattr, (one.__origin__, "args")),
    typing.ParamSpecKwargs: lambda one: (getattr, (one.__origin__, "kwargs")),
    typing.ForwardRef: _reduce_forward_reference,
    typing.TypeAliasType: _reduce_alias,
    SENTINEL: _reduce_sentinel,
}
for _name in ("MISSING", "KW_ONLY", "_HAS_DEFAULT_FACTORY"):
    _kind = type(vars(dataclasses)[_name])
    if _kind.__module__ == "dataclasses":  # the built-in `sentinel` of Python 3.15 pickles itself by name
        REDUCERS[_kind] = functools.partial(_reduce_to_name, _name)

GLOBAL_REDUCERS: Final[Mapping[type, Reducer]] = {
    _thread.LockType: lambda _: (threading.Lock, ()),
    _thread.RLock: lambda _: (threading.RLock, ()),
    itertools.count: _reduce_count,
    weakref.ref: _reduce_reference,
}
"""For globals only. A runner gets its own lock for each global lock, as a spawned child would. A lock as an argument
is refused, because its copy would exclude nothing."""

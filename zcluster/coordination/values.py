"""Pickling the values of a `Dict`.

cloudpickle stores a class of the main script along with its instance, so that any program can load the value. Loaded as
it is, that class would be a copy, and its instances unequal to the script's own. So `load` uses the class of the same
name in the running script, if there is one, as `pickle` would. The names of cloudpickle's functions below are part of
the stored format.
"""

from __future__ import annotations

import enum
import io
import pickle
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import cloudpickle

from zcluster.errors import Unpicklable

_SCRIPT_MODULES: Final = ("__main__", "__mp_main__")
"""The second is the script's name in a process that multiprocessing has spawned."""
_MAKE_CLASS: Final = "_make_skeleton_class"
_MAKE_ENUM: Final = "_make_skeleton_enum"
_FILL_CLASS: Final = "_class_setstate"


def dump(value: object) -> bytes:
    """Raises: Unpicklable."""
    file = io.BytesIO()
    try:
        _Pickler(file).dump(value)
    except Exception as error:
        with suppress(Exception):  # a class that cannot be copied can still be named
            return pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        raise Unpicklable(f"a value of a Dict (a {type(value).__name__}) cannot be pickled: {error}") from error
    return file.getvalue()


def load(data: bytes) -> Any:
    return _Unpickler(data).load()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no type hints
    """Adds the qualified name to a stored class: it tells nested and local classes from others of the same name."""

    def reducer_override(self, value: object) -> Any:
        reduced = super().reducer_override(value)
        if isinstance(value, type) and isinstance(reduced, tuple) and reduced[0].__name__ == _MAKE_CLASS:
            _, _, _, namespace, *_ = reduced[1]
            namespace["__qualname__"] = value.__qualname__
        return reduced


class _Unpickler(pickle.Unpickler):
    def __init__(self, data: bytes) -> None:
        super().__init__(io.BytesIO(data))
        self._own_classes: list[type] = []

    def find_class(self, module: str, name: str) -> Any:
        target = super().find_class("__main__" if module in _SCRIPT_MODULES else module, name)
        if module.partition(".")[0] == "cloudpickle" and name in _REPLACEMENTS:
            return partial(_REPLACEMENTS[name], self._own_classes, target)
        return target


def _make_class(own_classes: list[type], make_copy: Callable[..., type], *arguments: Any) -> type:
    _, name, _, namespace, *_ = arguments
    own = _script_class(namespace.get("__module__"), namespace.get("__qualname__", name))
    if own is None or issubclass(own, enum.Enum):
        return make_copy(*arguments)
    own_classes.append(own)
    return own


def _make_enum(own_classes: list[type], make_copy: Callable[..., type], *arguments: Any) -> type:
    _, _, qualified_name, _, module, *_ = arguments
    own = _script_class(module, qualified_name)
    if own is None or not issubclass(own, enum.Enum):
        return make_copy(*arguments)
    own_classes.append(own)
    return own


def _fill_class(own_classes: list[type], fill: Callable[..., type], target: type, state: object) -> type:
    """Keep the methods and attributes of the script's own class; the stored ones may be outdated."""
    return target if target in own_classes else fill(target, state)


_REPLACEMENTS: Final[dict[str, Callable[..., type]]] = {
    _MAKE_CLASS: _make_class,
    _MAKE_ENUM: _make_enum,
    _FILL_CLASS: _fill_class,
}


def _script_class(module: object, qualified_name: str) -> type | None:
    """The class that the running script defines under this name, if the stored class was a script's too."""
    if module not in _SCRIPT_MODULES:
        return None
    target: object = sys.modules.get("__main__")
    for part in qualified_name.split("."):
        target = getattr(target, part, None)
    return target if isinstance(target, type) and target.__module__ in _SCRIPT_MODULES else None

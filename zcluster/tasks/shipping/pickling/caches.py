"""Let the program's `cache_clear()` of a `functools.cache` reach its runners.

A cache keeps no trace of being cleared. So each one that is sent or described gets an attribute that hides the method,
and counts the calls. `setup.settings` sends the counts. Caches go by the module and qualified name of their function.
"""

import functools
import sys
import weakref
from contextlib import suppress
from typing import Any, Final

from zcluster.tasks.shipping.pickling.modules import attribute

CACHE: Final[Any] = type(functools.cache(int))
counts: Final[dict[str, int]] = {}
_watched: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def watch[T](value: T) -> T:
    """Count the clearing of a cache from here on. Any other value stays as it is."""
    if type(value) is CACHE:
        _watched.add(value)
        vars(value).setdefault("cache_clear", functools.partial(_clear_and_count, weakref.ref(value)))
    return value


def is_counter(value: Any) -> bool:
    return type(value) is functools.partial and value.func is _clear_and_count


def _name_of(cache: Any) -> str:
    return f"{cache.__module__}:{getattr(cache, '__qualname__', '')}"


def _clear_and_count(reference: weakref.ref[Any]) -> None:
    if (cache := reference()) is not None:
        CACHE.cache_clear(cache)
        counts[_name_of(cache)] = counts.get(_name_of(cache), 0) + 1


def clear(_: Any, name: str, count: int) -> None:
    """In a runner, clear the caches of this name, and pass that on to the tasks of its tasks."""
    module, _, path = name.partition(":")
    with suppress(AttributeError, KeyError):  # a module that is imported later starts with an empty cache
        found = attribute(sys.modules[module], path) if module != "__main__" else None
        while found is not None:
            found = getattr(watch(found), "__wrapped__", None) or getattr(found, "fget", None)
    for cache in [cache for cache in _watched if _name_of(cache) == name]:
        CACHE.cache_clear(cache)
    counts[name] = counts.get(name, 0) + 1

"""Running one method of the user's class, and copying its result."""

import copy
from collections.abc import Callable, ItemsView, Iterator, KeysView, ValuesView
from contextlib import suppress
from operator import methodcaller
from types import MappingProxyType
from typing import Any

import msgspec

from zcluster.base.raising import drop_tracebacks
from zcluster.client.shield import interruptible
from zcluster.errors import Unpicklable
from zcluster.objects import interrupts
from zcluster.objects.digest import ATOMS

Getter = Callable[[Any], Any]
"""A function of the state."""


class Result(msgspec.Struct):
    """A method's return value, or its exception.

    The exception's traceback leads to frames that hold this result, and a page of records. So a result ends with `take`
    or `discard`, which break that cycle.
    """

    value: Any
    error: BaseException | None = None

    def take(self) -> Any:
        """Return the value, or raise the exception. Call this only once."""
        if self.error is None:
            return self.value
        try:
            raise self.error
        finally:
            self.error = None

    def discard(self) -> None:
        """Note that the exception, if there is one, will not be raised."""
        if self.error is not None:
            drop_tracebacks(self.error)


def run_method(state: object, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Result:
    """Run a method that may change the state. An interruption is raised, but a shortage is returned as the result."""
    interrupts.thread.method = name
    try:
        return _invoke(methodcaller(name, *args, **kwargs), state)
    finally:
        interrupts.thread.method = None


def run_read(getter: Getter, state: object) -> Result:
    """Run a read of the state, and return its value or its exception.

    An interruption or a shortage is raised instead. Either may have left a temporary change in the state.
    """
    result = _invoke(getter, state)
    if result.error is not None and interrupts.shortage(result.error) is not None:
        raise result.error
    return result


def _invoke(getter: Getter, state: object) -> Result:
    """Run `getter` to its end. A lazy result may still change the state, so every copy evaluates it."""
    try:
        value = interruptible(getter, state)
        result = Result(value if type(value) in ATOMS or value is state else _materialized(value))
    except BaseException as error:  # `sys.exit()` ends the method in every copy, and concerns only its caller
        result = Result(None, error)
    interrupts.check()
    if result.error is not None and (interruption := interrupts.interruption(result.error)) is not None:
        raise interruption
    return result


def _materialized(value: Any) -> Any:
    """Replace a view of the state by its present contents."""
    if isinstance(value, Iterator):
        return iter(list(value))
    if isinstance(value, KeysView | ValuesView | ItemsView):
        return list(value)
    return dict(value) if isinstance(value, MappingProxyType) else value


def detached(result: Result, object_name: str, method: str) -> Result:
    """Copy a result, so that neither the caller nor later calls can change what the other sees."""
    value, error = result.value, result.error
    if error is not None:
        with suppress(Exception):  # many exceptions cannot be copied whole
            error.args = copy.deepcopy(error.args)
            vars(error).update(copy.deepcopy(vars(error)))
    if type(value) in ATOMS:
        return result
    try:
        return Result(copy.deepcopy(value))
    except Exception as cause:
        if interrupts.interruption(cause) is not None:
            raise
        return Result(
            None, Unpicklable(f"object {object_name!r}: {method} has run, but its result cannot be copied: {cause}")
        )

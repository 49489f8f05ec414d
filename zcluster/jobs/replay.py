"""The copy of an exception that a workflow stores, so that a failed step raises the same one in later runs.

Pickle alone is not enough. It calls an exception's constructor with `args`, drops its cause and its slots, and fails as
a whole for one open connection among the attributes.
"""

import logging
from contextlib import suppress
from types import MemberDescriptorType, MethodDescriptorType
from typing import Any, Final

from zcluster.coordination import values
from zcluster.jobs.model.exceptions import ERROR_LENGTH_MAX, summary_of
from zcluster.jobs.model.records import encode
from zcluster.jobs.values import decode_plain

PICKLE_BYTES_MAX: Final = 1 << 20
_DEPTH_MAX: Final = 6
"""The levels of attributes and causes below an exception that are taken apart to store what can be stored."""


def dump_exception(error: Exception, size_bytes_max: int = PICKLE_BYTES_MAX) -> bytes:
    """Encode an exception as [text, pickle], with its attributes and causes.

    The pickle holds [exception, the names of the parts that are left out]. A part is left out if it cannot be pickled,
    or is too large, and cannot be taken apart any further.
    """
    text = summary_of(error)[:ERROR_LENGTH_MAX]
    part_bytes_max = size_bytes_max
    while part_bytes_max:
        with suppress(Exception):
            copier = _Copier(part_bytes_max)
            stored = encode((text, values.dump([copier.copy(error, type(error).__name__, 0), copier.lost])))
            if len(stored) <= size_bytes_max:
                return stored
        part_bytes_max //= 8
    return encode((text, b""))


class _Recipe:
    """Is unpickled as the result of a call."""

    def __init__(self, *call: Any) -> None:
        self._call = call

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call[0], self._call[1:]


def rebuild(kind: Any, args: tuple[Any, ...], attributes: dict[str, Any]) -> Any:
    """Make an object without its constructor, which may take other arguments. Stored pickles name this function."""
    value = kind.__new__(kind, *args)
    return restore(value, {"args": args} | attributes if isinstance(value, BaseException) else attributes)


def restore(value: Any, attributes: dict[str, Any]) -> Any:
    """Set attributes, also those of a frozen class. Stored pickles name this function."""
    read_only = {}
    for name, attribute in attributes.items():
        if name.startswith("__") or name == "args" or name in _slots(type(value)):
            try:
                object.__setattr__(value, name, attribute)
            except AttributeError, TypeError:
                read_only[name] = attribute
        else:
            vars(value)[name] = attribute
    if read_only and isinstance(getattr(type(value), "__setstate__", None), MethodDescriptorType):
        with suppress(AttributeError, TypeError):  # a class written in C may take them so, as psycopg2 takes `pgcode`
            value.__setstate__(read_only)
    return value


def _slots(kind: type) -> list[str]:
    """Return the attributes that are not in an instance's `__dict__`, such as the `errno` of an OSError."""
    members = (item for base in kind.__mro__ for item in vars(base).items())
    return [name for name, member in members if type(member) is MemberDescriptorType and not name.startswith("__")]


class _Copier:
    """Finds what to pickle in place of an exception and its parts. `lost` names those that have no stand-in."""

    def __init__(self, part_bytes_max: int) -> None:
        self._part_bytes_max = part_bytes_max
        self._above: list[object] = []
        self.lost: list[str] = []

    def copy(self, value: Any, path: str, depth: int) -> Any:
        """Return a value itself if it survives pickling and holds no exception, and else a stand-in for it.

        Raises:
            ValueError: The value has no stand-in.
        """
        is_error, pickled = isinstance(value, BaseException), self._round_trip(value)
        if pickled and not is_error and not _holds_error(value):
            return value
        if depth > _DEPTH_MAX or any(value is above for above in self._above):
            raise ValueError(path)
        self._above.append(value)
        try:
            return self._take_apart(value, pickled, path, depth + 1)
        finally:
            self._above.pop()

    def _take_apart(self, value: Any, pickled: list[Any], path: str, depth: int) -> Any:
        """Return a stand-in for a container, exception or object, made of copies of its parts; or raise ValueError."""
        if type(value) in (list, tuple):
            return type(value)(self.copy(item, path, depth) for item in value)
        if type(value) is dict:
            return self._copies(value, path, depth)
        if isinstance(value, BaseException):
            return self._copy_error(value, pickled, path, depth)
        if type(value).__new__ is not vars(object)["__new__"] or not hasattr(value, "__dict__"):  # it has hidden state
            raise ValueError(path)
        return self._recipe(value, (), self._copies(self._attributes(value), path, depth))

    def _copy_error(self, error: BaseException, pickled: list[Any], path: str, depth: int) -> _Recipe:
        """Return the recipe for an exception with its attributes and causes. `pickled` is from `_round_trip`."""
        attributes = self._attributes(error)
        chain = {name: link for name in ("__cause__", "__context__") if (link := getattr(error, name)) is not None}
        attributes |= chain | {"__suppress_context__": error.__suppress_context__}
        if isinstance(error, BaseExceptionGroup):
            args: tuple[Any, ...] = (error.message, self.copy(list(error.exceptions), path, depth))
            return self._recipe(error, args, self._copies(attributes, path, depth))
        if pickled and type(pickled[0]) is type(error) and summary_of(pickled[0]) == summary_of(error):
            missing = {name: part for name, part in attributes.items() if name not in vars(error) or _holds_error(part)}
            return _Recipe(restore, error, self._copies(missing, path, depth))
        try:
            args = self.copy(error.args, f"{path}.args", depth)
        except ValueError:
            args = (summary_of(error).partition(": ")[2][:ERROR_LENGTH_MAX],)
            self.lost.append(f"{path}.args")
        return self._recipe(error, args, self._copies(attributes, path, depth))

    def _recipe(self, value: object, args: tuple[Any, ...], attributes: dict[str, Any]) -> _Recipe:
        """Return a recipe that rebuilds a value without its constructor. Raise ValueError if a trial of it fails."""
        recipe = _Recipe(rebuild, type(value), args, attributes)
        try:
            values.load(values.dump(recipe))
        except Exception as error:
            raise ValueError(type(value).__name__) from error
        return recipe

    def _attributes(self, value: object) -> dict[str, Any]:
        slots = {}
        for name in _slots(type(value)):
            with suppress(Exception):
                slots[name] = getattr(value, name)
        # A built-in exception tells a member that is None from one that was never set.
        kept = {name: part for name, part in slots.items() if part is not None or name not in _slots(OSError)}
        return kept | vars(value)

    def _copies(self, parts: dict[Any, Any], path: str, depth: int) -> dict[Any, Any]:
        """Copy each value of a dictionary. Those without a stand-in are left out, and noted in `lost`."""
        copies = {}
        for name, part in parts.items():
            try:
                copies[name] = self.copy(part, f"{path}.{name}", depth)
            except ValueError:
                self.lost.append(f"{path}.{name}")
        return copies

    def _round_trip(self, value: object) -> list[Any]:
        """Return a list with the unpickled copy, or an empty one."""
        with suppress(Exception):
            data = values.dump(value)
            if len(data) <= self._part_bytes_max:
                return [values.load(data)]
        return []


def _holds_error(value: Any) -> bool:
    """Whether this is an exception or a list with one. Pickle would drop its cause, or call its constructor wrongly."""
    return any(isinstance(item, BaseException) for item in (value if type(value) in (list, tuple) else (value,)))


def load_exception(stored: bytes) -> Exception:
    """Return the exception that `dump_exception` has encoded, or a RuntimeError with its text if it has no pickle.

    Raises:
        Exception: The pickle cannot be loaded, as when its class has been removed.
    """
    text, data = decode_plain(stored)
    if not data:
        return RuntimeError(f"this step failed in an earlier run, with {text}")
    loaded = values.load(data)
    if isinstance(loaded, tuple):  # this form and a bare exception are from an earlier release
        loaded = rebuild(*loaded)
    pair: list[Any] = loaded if isinstance(loaded, list) else [loaded, []]
    error: Exception = pair[0]
    lost = pair[1]
    if lost:
        logging.getLogger("zcluster.jobs").warning(
            "a step's exception is raised again without %s, which could not be stored; "
            "to use that, catch the exception inside the step",
            ", ".join(lost[:5]) + (" and more" if len(lost) > 5 else ""),
        )
    return error

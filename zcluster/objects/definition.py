"""The declarations of a replicated class, and the checks that it can be replicated."""

import inspect
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from zcluster.base.signatures import read_signature
from zcluster.errors import InvalidInput, WrongType
from zcluster.objects.digest import ATOMS

_READS_MARK: Final = "_zcluster_reads"
READING_OPERATORS: Final = (
    *("__len__", "__bool__", "__contains__", "__iter__", "__reversed__", "__getitem__"),
    *("__eq__", "__str__"),
)
WRITING_OPERATORS: Final = ("__setitem__", "__delitem__", "__call__")


def reads[F: Callable[..., Any]](method: F) -> F:
    """Mark a method of a replicated class as one that changes nothing. Its calls are not written to the stream."""
    if not inspect.isfunction(method):
        raise WrongType(
            f"@reads goes directly above the `def` of a method, not above a {type(method).__name__}; "
            "properties count as reads without it"
        )
    setattr(method, _READS_MARK, True)
    return method


def attributes(instance: object) -> dict[str, Any]:
    """An instance's attributes, whether they are in its `__dict__` or in slots."""
    state = object.__getstate__(instance)
    parts = state if isinstance(state, tuple) else (state,)
    return {name: value for part in parts if isinstance(part, dict) for name, value in part.items()}


class Definition:
    """A class that can be replicated.

    Attributes:
        methods: The names of its public methods and operators, each with whether it only reads.
    """

    def __init__(self, cls: type) -> None:
        """Examine a class, and check that its instances can be replicated.

        Raises:
            WrongType: `cls` is not a class.
            InvalidInput: The class cannot be replicated.
        """
        if not isinstance(cls, type):
            raise WrongType(f"Replicated needs a class, not an instance of {type(cls).__name__}")
        self.cls = cls
        self.name = cls.__qualname__
        self.version = _version(cls)
        self.methods: dict[str, bool] = {}
        self._is_plain: dict[str, bool] = {}
        for name in dir(cls):
            is_public = not name.startswith("_") or name in READING_OPERATORS + WRITING_OPERATORS
            if not is_public or name == "migrate":
                continue
            method = getattr(cls, name, None)
            if callable(method) and not isinstance(method, type) and method is not getattr(object, name, None):
                self.methods[name] = name in READING_OPERATORS or hasattr(method, _READS_MARK)
                self._check_method(name, method)

    def _check_method(self, name: str, method: object) -> None:
        if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
            raise WrongType(f"{self.name}.{name} is async, but a replicated method runs in one step; use plain `def`")
        if inspect.isgeneratorfunction(method) and not self.methods[name]:
            raise WrongType(f"{self.name}.{name} is a generator; mark it with @reads, or return a list")

    def is_plain_attribute(self, name: str) -> bool:
        """Whether getting this attribute of an instance runs none of the class's code."""
        if (is_plain := self._is_plain.get(name)) is None:
            declared = inspect.getattr_static(self.cls, name, None)
            has_hook = hasattr(self.cls, "__getattr__") or inspect.isfunction(self.cls.__getattribute__)
            is_stored = inspect.ismemberdescriptor(declared) or not hasattr(type(declared), "__get__")
            is_plain = self._is_plain[name] = is_stored and not has_hook and name not in self.methods
        return is_plain

    def new(self) -> Any:
        """Make the initial state.

        Raises:
            WrongType: The class cannot be called without arguments.
            Exception: Whatever the class's `__init__` raises.
        """
        try:
            read_signature(self.cls).bind()
        except TypeError as error:
            raise WrongType(f"{self.name}() must work without arguments ({error}); pass them to a method") from None
        except ValueError:  # a built-in class has no signature
            pass
        return self.cls()

    def class_data(self) -> list[object]:
        """The numbers, strings and containers among the class's own attributes, which are not part of any state."""
        values = (value for base in self.cls.__mro__ for name, value in vars(base).items() if not name.endswith("__"))
        return [value for value in values if type(value) in ATOMS or isinstance(value, list | dict | set | deque)]

    def declared_previous(self, version: int) -> Definition | None:
        """The class of this older version in the chain of `previous_class` attributes."""
        newer = self
        while (cls := getattr(newer.cls, "previous_class", None)) is not None:
            older = Definition(cls)
            if older.version >= newer.version:
                raise InvalidInput(f"{newer.name}.previous_class must have a version below {newer.version}")
            if older.version == version:
                return older
            newer = older
        return None

    def base(self, name: str, version: int) -> Definition | None:
        """The base class with this name and version."""
        matches = (cls for cls in self.cls.__mro__[1:] if cls.__qualname__ == name and _version(cls) == version)
        return next(map(Definition, matches), None)


def _version(cls: type) -> int:
    version = inspect.getattr_static(cls, "version", 0)
    if hasattr(version, "__get__"):  # a method, property or slot of that name
        return 0
    if type(version) is not int or not 0 <= version < 1 << 63:
        raise InvalidInput(f"{cls.__qualname__}.version must be a whole number of at least 0, not {version!r}")
    return version

"""In a runner, make a library refuse its use, because the program's set-up of it has failed here.

A module cannot be replaced by a placeholder, since other modules hold it. So it gets another class, under which reading
one of its attributes raises. Tasks that do not use the library are not affected.
"""

import sys
import types
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from zcluster.errors import Unpicklable

failures: Final[dict[str, tuple[str, str]]] = {}
"""The library and the message for each step or setting that has failed."""
_classes: Final[dict[types.ModuleType, type]] = {}
"""The refusing modules, with their own classes."""


@contextmanager
def lifted() -> Iterator[None]:
    """Let a block apply the set-up. Afterwards, the libraries in `failures` refuse."""
    while _classes:
        module, cls = _classes.popitem()
        module.__class__ = cls
    try:
        yield
    finally:
        for library, message in failures.values():
            for name, module in sys.modules.copy().items():
                if name.partition(".")[0] == library and issubclass(type(module), types.ModuleType):
                    _refuse(module, message)


def _refuse(module: types.ModuleType, message: str) -> None:
    cls = type(module)

    def read(self: types.ModuleType, name: str) -> Any:
        if not name.startswith("__") and name in vars(self):  # tools ask every module for other names
            raise Unpicklable(message)
        return cls.__getattribute__(self, name)

    if module not in _classes:
        _classes[module] = cls
        module.__class__ = type(cls.__name__, (cls,), {"__getattribute__": read, "__slots__": ()})

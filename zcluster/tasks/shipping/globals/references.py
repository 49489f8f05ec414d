"""Record which globals and scattered values a pickle refers to, so that the task's context can include them."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from zcluster.tasks.protocol import Definition
from zcluster.tasks.shipping.definitions import GlobalName, ResolvedContext
from zcluster.tasks.shipping.pickling.rebuild import find_scattered


class Scattered:
    """A handle for a value that is sent only once to each runner.

    Pass it to tasks as an argument: they receive the value itself, and always the same object. The value must not
    change afterwards. It is dropped everywhere when the last reference to this handle is gone.
    """

    __slots__ = ("__weakref__", "code", "contexts", "definition")

    def __init__(self, definition: Definition) -> None:
        self.definition = definition
        self.code: list[Any] = []
        self.contexts: dict[bytes, ResolvedContext] = {}

    def __reduce__(self) -> Any:
        if _pickling.references is not None:
            _pickling.references.handles.append(self)
        return find_scattered, (self.definition.key,)

    def __repr__(self) -> str:
        return f"<Scattered {self.definition.name}, {len(self.definition.blob)} bytes>"


class References:
    """The scattered values, the globals and the code (see `Pickler.code`) that a pickle refers to."""

    def __init__(self) -> None:
        self.handles: list[Scattered] = []
        self.reads: dict[GlobalName, None] = {}
        self.code: list[Any] = []
        self.reflective = False


class _Pickling(threading.local):
    """The references that the current thread is recording, if any."""

    references: References | None = None


_pickling = _Pickling()


@contextmanager
def recording() -> Iterator[References]:
    """Record the references of everything that this thread pickles inside the block."""
    before, _pickling.references = _pickling.references, References()
    try:
        yield _pickling.references
    finally:
        _pickling.references = before


def being_recorded() -> References | None:
    """Return the record of this thread's innermost `recording` block, or None outside any."""
    return _pickling.references

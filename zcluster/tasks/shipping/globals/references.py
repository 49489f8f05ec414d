"""x"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from zcluster.tasks.protocol import Definition
from zcluster.tasks.shipping.definitions import GlobalName, ResolvedContext
from zcluster.tasks.shipping.pickling.rebuild import find_scattered


class Scattered:
    """Data that is sent ahead, once for each home. Pass it to tasks: they get the value itself, always the same object.

    The value must not change any more. It is dropped everywhere when nothing refers to this handle.
    """

    __slots__ = ("__weakref__", "contexts", "definition")

    def __init__(self, definition: Definition) -> None:
        self.definition = definition
        self.contexts: dict[bytes, ResolvedContext] = {}

    def __reduce__(self) -> Any:
        if _pickling.references is not None:
            _pickling.references.handles.append(self)
        return find_scattered, (self.definition.key,)

    def __repr__(self) -> str:
        return f"<Scattered {self.definition.name}, {len(self.definition.blob)} bytes>"


class References:
    """What a pickle refers to: handles, and globals."""

    def __init__(self) -> None:
        self.handles: list[Scattered] = []
        self.reads: dict[GlobalName, None] = {}
        self.reflective = False


class _Pickling(threading.local):
    """This thread's pickling, if somebody wants to know what it refers to."""

    references: References | None = None


_pickling = _Pickling()


@contextmanager
def recording() -> Iterator[References]:
    """What is pickled meanwhile on this thread is noted."""
    before, _pickling.references = _pickling.references, References()
    try:
        yield _pickling.references
    finally:
        _pickling.references = before


def being_recorded() -> References | None:
    return _pickling.references

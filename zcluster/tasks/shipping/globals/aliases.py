"""Preserve the identity of an object that several globals contain, although each global is pickled separately.

    shared = []; left = {"log": shared}; right = [shared]; del shared

Each pickle holds a full copy of the object, with a token. A runner keeps the first copy that it loads under a token,
and uses it in all these globals. When the object changes it gets a new token, and all globals that contain it are
pickled again.
"""

from __future__ import annotations

import itertools
import types
from collections.abc import Callable
from typing import Any

from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals.changes import Snapshot, all_unchanged


class Aliases:
    """The objects in each global of one program, and the tokens of those that are in several.

    Attributes:
        tokens: by the id of the object.
    """

    def __init__(self, snapshot: Callable[[Any], Snapshot]) -> None:
        self.tokens: dict[int, int] = {}
        self._snapshot = snapshot
        self._numbers = itertools.count(1)
        self._contents: dict[GlobalName, dict[int, Any]] = {}
        self._shared: dict[GlobalName, tuple[list[int], Snapshot]] = {}

    def update(self, name: GlobalName, contents: dict[int, Any]) -> set[GlobalName]:
        """Note the objects that a global was just pickled with.

        Returns:
            The globals whose pickles have missing or outdated tokens; this one may be among them.
        """
        renewed: set[int] = set()
        if name in self._shared:
            keys, before = self._shared.pop(name)
            if not all_unchanged([before]):
                renewed.update(key for key in keys if key in self.tokens)
        previous = self._contents.pop(name, {})
        others = [(other, held) for other, held in self._contents.items() if held]
        for _, held in others if contents else ():
            renewed.update(key for key in contents.keys() & held.keys() if key not in self.tokens)
        self._contents[name] = contents
        self.tokens.update(zip(renewed, self._numbers, strict=False))
        self._drop_unused(previous)
        outdated = {other for other, held in (*others, (name, contents)) if not held.keys().isdisjoint(renewed)}
        for other in outdated:
            self._shared.pop(other, None)
        if name not in outdated and (keys := list(contents.keys() & self.tokens.keys())):
            self._shared[name] = keys, self._snapshot([_state(contents[key]) for key in keys])
        return outdated

    def forget(self, name: GlobalName) -> None:
        self._shared.pop(name, None)
        self._drop_unused(self._contents.pop(name, {}))

    def _drop_unused(self, released: dict[int, Any]) -> None:
        """Drop the tokens of objects that no global keeps alive, because their ids may be reused."""
        unused = released.keys() & self.tokens.keys()
        for held in self._contents.values() if unused else ():
            unused -= unused & held.keys()
        for key in unused:
            del self.tokens[key]


class _CellState:
    """Pickles as the current content of a cell."""

    def __init__(self, cell: types.CellType) -> None:
        self._cell = cell

    def __reduce__(self) -> Any:
        try:
            return tuple, ([self._cell.cell_contents],)
        except ValueError:
            return tuple, ()


def _state(value: Any) -> Any:
    return _CellState(value) if type(value) is types.CellType else value

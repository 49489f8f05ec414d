"""Preserve the sharing of objects among globals, although each is pickled separately. `pickling.links` receives them.

    shared = []; left = {"log": shared}; right = [shared]; del shared

Each pickle holds a full copy of the object, with a token. A runner keeps the first copy that it loads under a token,
and uses it in all these globals. When the object changes it gets a new token, and all globals that contain it are
pickled again. An attribute of a module counts as a global here.

An object that is itself a global is written as its name. A runner makes a new object of each new pickle, so the
globals that name it are then pickled again too.
"""

import itertools
import types
from collections import Counter
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Any, Final

from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals.changes import Snapshot, all_unchanged

ROUNDS_MAX: Final = 4
"""How often a submit pickles one global for its shared objects. Another thread may keep adding new ones."""


class Aliases:
    """The objects in each global of one program, and the tokens of those that are in several.

    Attributes:
        tokens: by the id of the object.
        outdated: the globals that must be pickled again before a task reads them.
    """

    def __init__(self, snapshot: Callable[[Any], Snapshot]) -> None:
        self.tokens: dict[int, int] = {}
        self.outdated: set[GlobalName] = set()
        self._snapshot = snapshot
        self._numbers = itertools.count(1)
        self._contents: dict[GlobalName, dict[int, Any]] = {}  # keeps the objects alive, so that no id is reused
        self._holders: dict[int, tuple[GlobalName, ...]] = {}
        self._shared: set[int] = set()  # the objects that have several holders
        self._named: dict[GlobalName, Iterable[GlobalName]] = {}
        self._namers: dict[GlobalName, set[GlobalName]] = {}
        self._snapshots: dict[GlobalName, Snapshot] = {}  # of each global's objects that have tokens
        self._compared: set[GlobalName] = set()  # those snapshots, during this submit
        self._pickled: set[GlobalName] = set()  # during this submit
        self._rounds: Counter[GlobalName] = Counter()

    def begin_submit(self) -> None:
        self._compared.clear()
        self._pickled.clear()
        self._rounds.clear()

    def update(self, name: GlobalName, contents: dict[int, Any], named: Iterable[GlobalName] = ()) -> None:
        """Note the objects that a global was just pickled with, and the mutable globals that its pickle names."""
        was_outdated = name in self.outdated
        self.outdated.discard(name)
        self.replace(name, contents, named)
        self._pickled.add(name)
        shared = contents.keys() & self._shared
        sharers = {other for key in shared for other in self._holders[key]}
        for other in (sharers - self._compared) | {name}:
            if other in self._snapshots and not all_unchanged([self._snapshots[other]]):
                self._outdate([other])
        self._compared |= sharers
        self._rounds[name] += 1
        if self._rounds[name] <= ROUNDS_MAX and (new := [key for key in shared if key not in self.tokens]):
            self.tokens.update(dict.fromkeys(new, 0))
            self._outdate([name])
        if not was_outdated:  # otherwise this was done at that time
            self._outdate(self._namers_of(name))
        self._snapshots.pop(name, None)
        if shared and name not in self.outdated:
            with suppress(Exception):  # such objects arrive as placeholders
                self._snapshots[name] = self._snapshot([_state(contents[key]) for key in shared])

    def _outdate(self, names: list[GlobalName]) -> None:
        """Mark globals and all that name them, and give their shared objects new tokens.

        Those objects may hold each other, so this spreads to each global that has one of them.
        """
        seen: set[GlobalName] = set()
        renewed: set[int] = set()
        for name in names:
            if name not in seen:
                seen.add(name)
                self._snapshots.pop(name, None)
                keys = (self._contents[name].keys() & self.tokens.keys()) - renewed
                renewed |= keys
                names += {*self._namers_of(name), *(other for key in keys for other in self._holders[key])}
        self.tokens.update(zip(renewed, self._numbers, strict=False))
        self.outdated |= seen
        self._pickled -= seen

    def _namers_of(self, name: GlobalName) -> list[GlobalName]:
        """Return the globals that name this one, unless a runner has yet to load all of their objects anyway."""
        namers = self._namers.get(name, set()) - {name}
        return [one for one in namers if one not in self._pickled or one in self._snapshots]

    def replace(self, name: GlobalName, contents: dict[int, Any], named: Iterable[GlobalName] = ()) -> None:
        """Only note what a global holds. That is enough before a fork, whose runners share the same objects."""
        before, holders = self._contents.get(name, {}), self._holders
        gone, added = before.keys() - contents.keys(), contents.keys() - before.keys()
        for key in gone - self._shared:
            del holders[key]
        for key in gone & self._shared:
            holders[key] = tuple(other for other in holders[key] if other != name)
            if len(holders[key]) == 1:
                self._shared.remove(key)
                self.tokens.pop(key, None)
        joined = {key: (*holders[key], name) for key in added & holders.keys()}
        holders.update(dict.fromkeys(added, (name,)) | joined)
        self._shared.update(joined)
        for other in self._named.get(name, ()):
            self._namers[other].discard(name)
        for other in named:
            self._namers.setdefault(other, set()).add(name)
        self._contents[name], self._named[name] = contents, named

    def extend(self, name: GlobalName, added: dict[int, Any]) -> bool:
        """Note further objects of a global. Return False instead if it, or any other, has one of them already."""
        if name in self._snapshots or any(key in self._holders for key in added):
            return False
        self._contents.setdefault(name, {}).update(added)
        self._holders.update(dict.fromkeys(added, (name,)))
        return True

    def forget_modules(self, gone: Container[str] | None = None) -> None:
        """Forget the globals of these modules, or all."""
        self.forget(*(name for name in self._contents if gone is None or name.module in gone))

    def forget(self, *names: GlobalName) -> None:
        for name in names:
            self.replace(name, {})
            self.outdated.discard(name)
            self._snapshots.pop(name, None)
            del self._contents[name], self._named[name]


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

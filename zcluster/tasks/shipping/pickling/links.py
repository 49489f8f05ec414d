"""The objects that one pickle shares with others, in the process that loads it. `globals.aliases` is the sending side.

A pickle leads to such an object by the name of a global, or by a token that stands beside a copy of the object.
"""

import types
import weakref
from collections.abc import Mapping
from typing import Any, Final

from zcluster.tasks.shipping.definitions import GlobalName


class Links:
    """What the names and tokens of one pickle stand for. Its tokens last as long as this object.

    Args:
        past: load a mere copy of an earlier value, in which these names stand for these objects. Such a copy has its
            own object for each token, and binds no global.

    Attributes:
        foreign: the `id` of each object that the pickle has not brought along. A merge leaves these as they are.
        pinned: the `id` of each further object that others refer to already. A merge may change, but not replace it.
        earlier: the `id` of each object that the value's previous pickle shared.
        filled_cells: the `id` of each foreign cell that has its content, which a task may have changed.
    """

    def __init__(self, past: Mapping[GlobalName, Any] | None = None) -> None:
        self.is_past = past is not None
        self.named: dict[GlobalName, Any] = dict(past or {})
        self.tokens: dict[int, Any] = {}
        self.foreign: set[int] = set()
        self.pinned: set[int] = set()
        self.earlier: set[int] = set()
        self.filled_cells: set[int] = set()

    def follow(self, *previous: Links) -> None:
        """Note the links of the value's previous pickle. The caller keeps them alive until it has merged the two."""
        self.earlier.update(id(value) for one in previous for value in (*one.named.values(), *one.tokens.values()))

    def borrow[T](self, value: T) -> T:
        """Note an object that the pickle has not brought along."""
        (self.pinned if id(value) in unmerged else self.foreign).add(id(value))
        return value

    def move(self, successors: Mapping[int, Any]) -> None:
        """Let the tokens stand for the objects that have taken the place of theirs, which are given by `id`."""
        self.tokens = {token: successors.get(id(value), value) for token, value in self.tokens.items()}

    def has_token(self, value: Any) -> bool:
        return any(one is value for one in self.tokens.values())

    def shared(self, token: int, copy: Any) -> Any:
        """Return the object that any pickle already has under this token, or else register and return `copy`."""
        if self.is_past:
            return copy
        if token not in self.tokens:
            if lender := next((one for one in _with_tokens if token in one.tokens), None):
                self.tokens[token] = self.borrow(lender.tokens[token])
                lender.pinned.add(id(self.tokens[token]))
            else:
                self.tokens[token] = copy
                unmerged.add(id(copy))
            _with_tokens.add(self)
        found = self.tokens[token]
        if found is not copy and type(found) is types.CellType and found != types.CellType():
            self.filled_cells.add(id(found))
        return found


unmerged: Final[set[int]] = set()
"""The `id` of each shared object that has arrived with the current context, and has none of the runner's changes yet.

It may have been an ordinary part of some global before, so the merge of that global may still put changes into it.
"""
_with_tokens: Final[weakref.WeakSet[Links]] = weakref.WeakSet()

"""The uncommitted writes of a block of code, and the rule that tells a write from a read."""

import re
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from zcluster.errors import Conflict

_COMMENTS_AND_TEXTS: Final = re.compile(r"""--[^\n]*|/\*.*?\*/|'[^']*'""", re.DOTALL)
_QUOTED_NAMES: Final = re.compile(r'"[^"]*"|`[^`]*`')
_FIRST_WORD: Final = re.compile(r"[\s(]*(\w*)")
_HARMLESS: Final = frozenset({"begin", "lock", "pragma", "release", "rollback", "savepoint", "set", "show", "start"})
_CHANGE: Final = re.compile(r"\b(into|delete|merge)\b|(?<!for )(?<!key )\bupdate\b")
_FROM_TABLE: Final = re.compile(r"\bfrom [( ]*[\w.]+(?![\w.]| ?\()")


class LeftUncommitted(Conflict):
    """A job, step, batch or call has returned although its SQL writes were not committed."""


def may_write(statement: object) -> bool:
    """Return False only for a statement that queries tables or controls the session.

    >>> may_write("SELECT count(*) FROM orders FOR UPDATE")
    False
    >>> may_write("SELECT book_payment(100)")
    True
    """
    if not isinstance(statement, str):
        return True
    text = _QUOTED_NAMES.sub("name", _COMMENTS_AND_TEXTS.sub(" ", statement))
    return any(map(_part_may_write, " ".join(text.lower().split()).split(";")))


def _part_may_write(statement: str) -> bool:
    """Do `may_write` for a single statement in lower case, without comments and texts.

    A SELECT with parentheses but without a table counts as a write, because it may call a function that writes.
    """
    match = _FIRST_WORD.match(statement)
    assert match is not None
    verb = match[1]
    if not statement.strip() or verb in _HARMLESS:
        return False
    if verb not in ("select", "with") or _CHANGE.search(statement):
        return True
    return "(" in statement and not _FROM_TABLE.search(statement)


def aborts_transaction(driver_error: BaseException | None) -> bool:
    """Return whether PostgreSQL has sent this error. Unless a savepoint undoes it, the next COMMIT rolls back."""
    is_postgresql = "psycopg" in type(driver_error).__module__ or "asyncpg" in type(driver_error).__module__
    return is_postgresql and bool(getattr(driver_error, "sqlstate", None) or getattr(driver_error, "pgcode", None))


class Write:
    """Changes in one transaction or savepoint, which are committed or rolled back together.

    Attributes:
        on_commit: functions to call after the commit, in the thread that commits. They must not raise.
    """

    def __init__(self) -> None:
        self.is_committed = False
        self.on_commit: list[Callable[[], None]] = []

    def is_open(self) -> bool:
        """Return whether the changes can still be committed."""
        return not self.is_committed

    def is_rolled_back(self) -> bool:
        return not self.is_committed and not self.is_open()

    def note_commit(self) -> None:
        self.is_committed = True
        for callback in self.on_commit:
            callback()


class Block:
    """A block of code whose writes are being recorded.

    Attributes:
        writes: in the order of their first statements. Once the block has ended, only those that were open then.
        unwatched: the connections of Django on which it has written with autocommit turned off. They report no commit.
    """

    def __init__(self, outer: Block | None) -> None:
        self.outer = outer
        self.writes: list[Write] = []
        self.unwatched: set[Any] = set()
        self.has_ended = False

    def add(self, write: Write) -> None:
        while self.writes and self.writes[-1].is_committed:  # a block may make any number of short transactions
            self.writes.pop()
        self.writes.append(write)

    def is_beside(self, other: Block | None) -> bool:
        """Return whether another block is running at the same time, without surrounding this one."""
        if other is None or other.has_ended or other is self:
            return False
        return self.outer is None or self.outer.is_beside(other)

    def last_write(self) -> Write | None:
        if self.writes:
            return self.writes[-1]
        return None


innermost_block: Final[ContextVar[Block | None]] = ContextVar("zcluster.jobs.databases.block", default=None)


def running_block() -> Block | None:
    """Return the caller's block. A task that a block has started may outlive it, and then has none."""
    block = innermost_block.get()
    if block is None or block.has_ended:
        return None
    return block

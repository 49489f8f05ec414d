"""Compare costly data only now and then if no code is seen to change it. That takes far longer than a submit.

Costly data is a long table, or other data whose pickle is above 1 MiB without its arrays. A long table is a list,
dictionary or set with more than 1,000 entries, counting those of its rows. It is a module's attribute, or a field of
one. Such data is compared at each submit, whatever its size, if it has changed before, or if code is seen to change it:
the code writes into it or one of its rows after the import, the script hands it to a library, or a cell or a test names
it.

Of other costly data, each submit checks the identity, and the length or the fields. All such data together is compared
in full within 5% of the time, and at shutdown. If that finds a change late, earlier tasks may have seen the old
content, so the submit or the shutdown raises `Conflict`. A change goes unreported if the program undoes it before that
comparison, or hides it behind a change that a submit finds at once.
"""

from typing import Any, Final

from zcluster.host.platform.clock import monotonic
from zcluster.tasks.shipping.globals.changes import LONG_ENTRIES, Snapshot, all_unchanged
from zcluster.tasks.shipping.pickling.value_types import own_attributes
from zcluster.tasks.shipping.setup.module_parts import Part
from zcluster.tasks.shipping.setup.ownership.places import COLLECTION_MODULES, COLLECTIONS

TIME_SHARE_MAX: Final = 0.05


def long_tables(value: Any) -> dict[Part, Any]:
    """Return the fields of a value that are long tables, or else the value if it is one."""
    fields = value if type(value) is dict and len(value) <= LONG_ENTRIES else own_attributes(value)
    tables: dict[Part, Any] = {}
    for name, field in fields.copy().items():
        if type(name) is str and _is_long(field):
            tables[name,] = field
    return tables or ({(): value} if _is_long(value) else {})


def _is_long(value: Any) -> bool:
    """Return whether a collection has more than LONG_ENTRIES entries, with those of the collections in it."""
    count, collections = 0, [value]
    for collection in filter(is_collection, collections):
        count += len(collection)
        if count > LONG_ENTRIES:
            return True
        collections += entries_of(collection)
    return False


def is_collection(value: Any) -> bool:
    return issubclass(type(value), COLLECTIONS) and type(value).__module__ in COLLECTION_MODULES


def entries_of(collection: Any) -> list[Any]:
    return list(collection.values() if isinstance(collection, dict) else collection)


def _outline(value: Any) -> list[Any]:
    """Return what each submit checks of costly data: the fields of an object or a short dictionary, or the length."""
    fields = value if type(value) is dict and len(value) <= LONG_ENTRIES else own_attributes(value)
    return [len(value) if is_collection(value) else 0, *map(id, fields.copy().values())]


class TimeShare:
    """The share of the time that all occasional checks of a program have together."""

    def __init__(self) -> None:
        self._spent_until = 0.0

    def spend(self, began: float) -> float:
        """Count the time since `began`, and return the moment at which it has been made up for."""
        self._spent_until = max(self._spent_until, began) + (monotonic() - began) / TIME_SHARE_MAX
        return self._spent_until


class OccasionalCheck:
    """Compares one snapshot within a share of the time.

    Args:
        subject: the table's name, with its module.
        remedy: a line of Python that has it compared at each submit.
        found_late: receives the message for an error. A detector would swallow an exception.
    """

    def __init__(self, taken: Snapshot, subject: str, remedy: str, found_late: list[str], share: TimeShare) -> None:
        self._share = share
        self._found_late = found_late
        self._taken = taken
        self._subject = subject
        self._remedy = remedy
        self._outline = _outline(taken.value)
        self._due = 0.0
        self._is_unchanged = True
        self._was_skipped = False

    def seems_unchanged(self) -> bool:
        began = monotonic()
        if self._is_unchanged and began < self._due:
            self._was_skipped = True
        elif self.is_unchanged():
            self._due = self._share.spend(began)
        return self._is_unchanged

    def is_unchanged(self) -> bool:
        if self._is_unchanged:
            began = monotonic()
            self._is_unchanged = all_unchanged([self._taken])
            self._due = max(self._due, began + (monotonic() - began) / TIME_SHARE_MAX)
            if self._was_skipped and not self._is_unchanged and _outline(self._taken.value) == self._outline:
                self._found_late.append(
                    f"the program has changed {self._subject} in a way that zcluster found late, so "
                    f"some tasks may have seen its earlier content. To have it compared at each submit, {self._remedy}"
                )
            self._was_skipped = False
        return self._is_unchanged

    def finish(self) -> None:
        """Compare the table if a submit has relied on it since the last comparison."""
        if self._was_skipped:
            self.is_unchanged()

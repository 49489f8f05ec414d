"""Read the value that a batched method returns as one result for each item. Pure; no library is imported."""

from collections.abc import Mapping, Sized
from collections.abc import Set as AbstractSet
from typing import Any

from zcluster.tasks.shipping.payload import ATOMS


def by_position(returned: Any) -> list[Any] | None:
    """Return the elements of a sequence or an array, or the rows of a table. Return None for any other value."""
    if type(returned) is list:
        return returned
    if not isinstance(returned, Sized) or isinstance(returned, Mapping | AbstractSet | str | bytes | bytearray):
        return None
    try:
        return _elements(returned)
    except Exception:
        return None


def _elements(returned: Any) -> list[Any]:
    positions = range(len(returned))
    if _is_pandas(returned):  # whose `[]` takes labels
        if returned.ndim == 2 and len(set(returned.dtypes)) > 1:
            returned = returned.astype(object)  # or a row would turn its integers into floats
        return [returned.iloc[position] for position in positions]
    if hasattr(type(returned), "columns"):  # a table of Arrow, whose `[]` takes columns, or of Polars
        return [returned.slice(position, 1) for position in positions]
    return [returned[position] for position in positions]


def may_be_columns(returned: Any, count: int) -> bool:
    """Return whether a value that fits a batch of `count` items may be a tuple such as `labels, scores`."""
    return isinstance(returned, tuple) and len(returned) == count and not ATOMS.issuperset(map(type, returned))


def has_shuffled_index(returned: Any, count: int) -> bool:
    """Return whether a pandas object has the positions of a batch's items as its index, but in another order.

    After `sort_values` the index says which row belongs to which item. After `table.loc[ids]` the order does.
    """
    if not _is_pandas(returned) or len(returned) != count or returned.index.inferred_type != "integer":
        return False
    labels = list(returned.index)
    positions = list(range(count))
    return set(labels) == set(positions) and labels != positions


def _is_pandas(value: Any) -> bool:
    return hasattr(type(value), "iloc")
